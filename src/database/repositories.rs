//! Repositories: looking up, and how many copies are wanted.
use super::rows::{self, ReplicaRow, RepositoryRow};
use super::transaction::{Tx, retrying, within};
use super::values::{Ids, Words};
use super::{Database, DatabaseError, Doing, Engine, Result, on, on_writer, replicas};
use crate::model::Millis;
use crate::model::fleet::{Replica, Repository};
use crate::model::id::RepositoryId;
use std::collections::BTreeMap;

mod import;
mod removal;

pub use import::{Import, abandon_import, finish_import, import, plan_import, replan_import};
pub use removal::{remove, removed_by_name, removed_page, rename, undelete, was_called};

/// Most ids in one question.
const MOST_IDS: usize = 10_000;

/// Most copies that may be wanted of one repository.
pub const MOST_WANTED: u32 = 64;

/// One by its name.
///
/// # Errors
/// When the engine fails.
pub async fn by_name(db: &Database, name: &str) -> Result<Option<Repository>> {
    let row: Option<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::by_name */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE name = $1",
    )
    .bind(name).fetch_optional(p).await)
    .doing("looking up a repository")?;
    row.map(Repository::try_from).transpose()
}

/// The ids of these names; those that there are not are left out.
///
/// # Errors
/// When the engine fails.
pub async fn ids_of_names(db: &Database, names: &[String]) -> Result<BTreeMap<String, RepositoryId>> {
    let text = db.engine().text(
        "/* repositories::ids_of_names, sqlite */ SELECT name, id FROM repositories \
          WHERE name IN (SELECT value FROM json_each($1))",
        "/* repositories::ids_of_names, postgres */ SELECT name, id FROM repositories WHERE name = ANY($1)",
    );
    let names = Words(names.to_vec());
    let rows: Vec<(String, RepositoryId)> =
        on!(db, p => sqlx::query_as(text).bind(&names).fetch_all(p).await)
            .doing("looking up repositories by their names")?;
    Ok(rows.into_iter().collect())
}

/// The one with this id, removed or not.
///
/// # Errors
/// When the engine fails.
pub async fn by_id(db: &Database, id: RepositoryId) -> Result<Option<Repository>> {
    // Not `by_ids`: PostgreSQL plans a statement about a short list anew at every call, and every push and attempt asks this.
    let row: Option<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::by_id */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, checksum_key, \
                push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .doing("looking up a repository")?;
    row.map(TryInto::try_into).transpose()
}

/// Those with these ids, in no order; missing ones are left out. At most 10,000 ids a call.
///
/// # Errors
/// When there are more ids, or the engine fails.
pub async fn by_ids(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Repository>> {
    let ids = bounded(ids)?;
    let text = db.engine().text(
        "/* repositories::by_ids, sqlite */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id IN (SELECT value FROM json_each($1))",
        "/* repositories::by_ids, postgres */ SELECT id, name, object_format, bytes, wanted, seats, version, \
                checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = ANY($1)",
    );
    let rows: Vec<RepositoryRow> =
        on!(db, p => sqlx::query_as(text).bind(&ids).fetch_all(p).await).doing("looking up repositories")?;
    rows::all(rows)
}

/// Records that an operator chose the default branch, so that the first push does not move HEAD.
///
/// # Errors
/// Fails if the query fails.
pub async fn pin_head(db: &Database, id: RepositoryId) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* repositories::pin_head */ UPDATE repositories SET head_pinned = TRUE WHERE id = $1",
    )
    .bind(id).execute(p).await.map(drop))
    .doing("pinning the default branch")
}

/// Returns whether [`pin_head`] was called for the repository.
///
/// # Errors
/// Fails if the query fails.
pub async fn is_head_pinned(db: &Database, id: RepositoryId) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* repositories::is_head_pinned */ SELECT EXISTS (SELECT 1 FROM repositories WHERE id = $1 AND head_pinned)",
    )
    .bind(id).fetch_one(p).await)
    .doing("checking whether the default branch is pinned")
}

/// When one was made here.
///
/// # Errors
/// When the engine fails.
pub async fn made_at(db: &Database, id: RepositoryId) -> Result<Option<Millis>> {
    on!(db, p => sqlx::query_scalar(
        "/* repositories::made_at */ SELECT created_at FROM repositories WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .doing("reading when a repository was made")
}

/// Whether a repository that was made within the last `lately` milliseconds lacks copies, and this goal was not evaluated
/// since, by an evaluation that can have seen it, nor is now. Of very many the last ones tell; and an evaluation that took
/// long has a rest of four times that.
///
/// # Errors
/// When the engine fails.
pub async fn any_short(db: &Database, goal: &str, lately: Millis) -> Result<bool> {
    // What was written is seen from its commit on, a moment after the time that it has. Those with too many copies are in the
    // same index, and may be very many: they count towards the limit.
    on!(db, p => sqlx::query_scalar(
        "/* repositories::any_short */ SELECT EXISTS (SELECT 1 FROM \
            (SELECT created_at, replica_count, wanted FROM repositories \
              WHERE miscounted ORDER BY id DESC LIMIT 1000) newest \
          WHERE newest.replica_count < newest.wanted \
            AND newest.created_at > COALESCE((SELECT evaluated_at - 1000 FROM goal_states WHERE goal = $1), 0) \
            AND newest.created_at > (SELECT now FROM clock) - $2 \
            AND NOT EXISTS (SELECT 1 FROM goal_states \
                             WHERE goal = $1 AND evaluated_at + 5 * took_ms > (SELECT now FROM clock)) \
            AND NOT EXISTS (SELECT 1 FROM leases WHERE name = 'goal:' || $1 AND until > (SELECT now FROM clock)))",
    )
    .bind(goal).bind(lately).fetch_one(p).await)
    .doing("looking for new repositories that lack copies")
}

/// A page by name, after a name, in the order of bytes: names that begin alike stand together, whatever the database's
/// language. `behind_only`: those with fewer good copies than wanted, of which a finding is open: in a whole fleet nothing
/// is read for it.
///
/// # Errors
/// When the engine fails.
pub async fn page(db: &Database, after: &str, limit: i64, behind_only: bool) -> Result<Vec<Repository>> {
    if behind_only && let Some(page) = behind_nearby(db, after, limit).await? {
        return Ok(page);
    }
    let text = if behind_only {
        // The plus keeps SQLite from looking up each repository's copy on each fileserver.
        db.engine().text(
            "/* repositories::page_behind, sqlite */ SELECT p.id, p.name, p.object_format, p.bytes, p.wanted, p.seats, \
                    p.version, p.checksum, p.checksum_key, p.push_epoch, p.repair_epoch, p.write_lock_until, p.removed_at \
               FROM repositories p \
              WHERE p.name > $1 AND p.removed_at IS NULL AND p.id IN (SELECT repository_id FROM findings) \
                AND p.wanted > (SELECT count(*) FROM replicas r \
                     WHERE r.repository_id = p.id AND r.state = 'live' AND r.in_sync AND +r.fileserver_id IN \
                           (SELECT id FROM fileservers WHERE counts AND health <> 'offline' AND empty_since IS NULL)) \
              ORDER BY p.name LIMIT $2",
            "/* repositories::page_behind, postgres */ SELECT p.id, p.name, p.object_format, p.bytes, p.wanted, p.seats, \
                    p.version, p.checksum, p.checksum_key, p.push_epoch, p.repair_epoch, p.write_lock_until, p.removed_at \
               FROM repositories p \
              WHERE p.name COLLATE \"C\" > $1 AND p.removed_at IS NULL AND p.id IN (SELECT repository_id FROM findings) \
                AND p.wanted > (SELECT count(*) FROM replicas r \
                     WHERE r.repository_id = p.id AND r.state = 'live' AND r.in_sync AND r.fileserver_id IN \
                           (SELECT id FROM fileservers WHERE counts AND health <> 'offline' AND empty_since IS NULL)) \
              ORDER BY p.name COLLATE \"C\" LIMIT $2",
        )
    } else {
        db.engine().text(
            "/* repositories::page, sqlite */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                    checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
               FROM repositories WHERE name > $1 AND removed_at IS NULL ORDER BY name LIMIT $2",
            "/* repositories::page, postgres */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                    checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
               FROM repositories WHERE name COLLATE \"C\" > $1 AND removed_at IS NULL \
              ORDER BY name COLLATE \"C\" LIMIT $2",
        )
    };
    let rows: Vec<RepositoryRow> =
        on!(db, p => sqlx::query_as(text).bind(after).bind(limit).fetch_all(p).await)
            .doing("listing repositories")?;
    rows::all(rows)
}

/// A full page of those that are behind, if the next names give one. Where very many are, that spares counting the copies
/// of all of them: PostgreSQL knows how many there are and chooses so by itself.
async fn behind_nearby(db: &Database, after: &str, limit: i64) -> Result<Option<Vec<Repository>>> {
    if db.engine() != super::Engine::Sqlite {
        return Ok(None);
    }
    let rows: Vec<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::behind_nearby */ SELECT n.id, n.name, n.object_format, n.bytes, n.wanted, n.seats, \
                n.version, n.checksum, n.checksum_key, n.push_epoch, n.repair_epoch, n.write_lock_until, n.removed_at \
           FROM (SELECT * FROM repositories WHERE name > $1 AND removed_at IS NULL ORDER BY name LIMIT 10 * $2) n \
          WHERE EXISTS (SELECT 1 FROM findings f WHERE f.repository_id = n.id) \
            AND n.wanted > (SELECT count(*) FROM replicas r \
                 WHERE r.repository_id = n.id AND r.state = 'live' AND r.in_sync AND +r.fileserver_id IN \
                       (SELECT id FROM fileservers WHERE counts AND health <> 'offline' AND empty_since IS NULL)) \
          ORDER BY n.name LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .doing("listing repositories")?;
    (i64::try_from(rows.len()) == Ok(limit)).then(|| rows::all(rows)).transpose()
}

/// All replica rows of these repositories.
///
/// # Errors
/// When there are more than 10,000 ids, or the engine fails.
pub async fn replicas_of(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Replica>> {
    let ids = bounded(ids)?;
    let text = db.engine().text(
        "/* repositories::replicas_of, sqlite */ SELECT repository_id, fileserver_id, state, version, checksum, \
                checksum_key, in_sync, out_of_sync_since, bytes, verified_at, damage, \
                copied_from \
           FROM replicas WHERE repository_id IN (SELECT value FROM json_each($1)) \
          ORDER BY repository_id, fileserver_id",
        "/* repositories::replicas_of, postgres */ SELECT repository_id, fileserver_id, state, version, checksum, \
                checksum_key, in_sync, out_of_sync_since, bytes, verified_at, damage, \
                copied_from \
           FROM replicas WHERE repository_id = ANY($1) ORDER BY repository_id, fileserver_id",
    );
    let rows: Vec<ReplicaRow> =
        on!(db, p => sqlx::query_as(text).bind(&ids).fetch_all(p).await).doing("reading replicas")?;
    rows::all(rows)
}

fn bounded(ids: &[RepositoryId]) -> Result<Ids> {
    if ids.len() > MOST_IDS {
        return Err(DatabaseError::Refused(format!("at most {MOST_IDS} repositories are asked for at once")));
    }
    Ok(Ids(ids.iter().map(|id| id.0).collect()))
}

/// Changes how many copies are wanted, and lowers the seats where fewer are wanted than there are seats
/// (only with no push open). They rise where enough copies are live and in sync already. Returns the repository
/// as it then is.
///
/// # Errors
/// When seats would fall while a push is open, the number is 0 or beyond [`MOST_WANTED`], there is no such
/// repository, or the engine fails.
pub async fn set_wanted(db: &Database, id: RepositoryId, wanted: u32) -> Result<Repository> {
    if wanted == 0 || wanted > MOST_WANTED {
        return Err(DatabaseError::Refused(format!(
            "from 1 to {MOST_WANTED} copies can be wanted, not {wanted}"
        )));
    }
    retrying!(try_set_wanted(db, id, wanted).await)
}

async fn try_set_wanted(db: &Database, id: RepositoryId, wanted: u32) -> Result<Repository> {
    let doing = "changing how many copies are wanted";
    let mut tx = Tx::begin(db).await?;
    let before = lock(&mut tx, id)
        .await?
        .filter(|repository| repository.removed_at.is_none())
        .ok_or_else(|| DatabaseError::Refused(format!("there is no repository {id}")))?;
    if wanted < before.seats && push_is_open(&mut tx, id).await? {
        return Err(DatabaseError::Refused(
            "a push is under way and its verdict needs the seats as they are: try again".to_owned(),
        ));
    }
    let seats = before.seats.min(wanted);
    within!(&mut tx, c => sqlx::query(
        "/* repositories::set_wanted */ UPDATE repositories SET wanted = $2, seats = $3 \
          WHERE id = $1 AND (wanted <> $2 OR seats <> $3)",
    )
    .bind(id).bind(i64::from(wanted)).bind(i64::from(seats))
    .execute(c).await.map(drop))
    .doing(doing)?;
    if !push_is_open(&mut tx, id).await? {
        replicas::raise_seats(&mut tx, id).await?;
    }
    let after = lock(&mut tx, id).await?;
    tx.commit().await?;
    Ok(after.unwrap_or(before))
}

/// Locks a repository's row against every other writer and reads it as it now is. Whoever writes replicas,
/// epochs, versions or seats does this first.
pub(super) async fn lock(tx: &mut Tx, id: RepositoryId) -> Result<Option<Repository>> {
    let text = tx.engine().text(
        "/* repositories::lock, sqlite */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1",
        "/* repositories::lock, postgres */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1 FOR NO KEY UPDATE",
    );
    let row: Option<RepositoryRow> = within!(tx, c => sqlx::query_as(text).bind(id).fetch_optional(c).await)
        .doing("locking a repository")?;
    row.map(Repository::try_from).transpose()
}

/// Locks many repositories' rows, in the order of their numbers. `SQLite` locks the file already.
pub(super) async fn lock_all(tx: &mut Tx, ids: &Ids) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    within!(tx, c => sqlx::query(
        "/* repositories::lock_all, postgres */ SELECT id FROM repositories WHERE id = ANY($1::bigint[]) \
          ORDER BY id FOR NO KEY UPDATE",
    )
    .bind(ids).execute(c).await.map(drop))
    .doing("locking repositories")
}

/// Whether a push is open. True to the end of the transaction if the repository's row is locked.
pub(super) async fn push_is_open(tx: &mut Tx, id: RepositoryId) -> Result<bool> {
    let open: i64 = within!(tx, c => sqlx::query_scalar(
        "/* repositories::push_is_open */ SELECT count(*) FROM pushes \
          WHERE repository_id = $1 AND state = 'open'",
    )
    .bind(id).fetch_one(c).await)
    .doing("looking for an open push")?;
    Ok(open > 0)
}
