//! Repository lookup, locking and replication factor.
use super::rows::{self, ReplicaRow, RepositoryRow};
use super::transaction::{Tx, retrying, within};
use super::values::{Ids, Strings};
use super::{Database, DatabaseError, SqlContext, Engine, Result, on, on_writer, replicas};
use trued_model::Millis;
use trued_model::fleet::{Replica, Repository};
use trued_model::id::RepositoryId;
use std::collections::BTreeMap;

mod import;
mod removal;

pub use import::{Import, abandon_import, finish_import, import, plan_import, replan_import};
pub use removal::{remove, removed_by_name, removed_page, rename, undelete, had_name};

/// Maximum number of IDs per query.
const MAX_IDS: usize = 10_000;

/// Maximum replication factor.
pub const MAX_REPLICATION_FACTOR: u32 = 64;

/// Returns the repository with this name.
///
/// # Errors
/// Fails on a database error.
pub async fn by_name(db: &Database, name: &str) -> Result<Option<Repository>> {
    let row: Option<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::by_name */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE name = $1",
    )
    .bind(name).fetch_optional(p).await)
    .sql_context("looking up a repository")?;
    row.map(Repository::try_from).transpose()
}

/// Maps names to repository IDs, omitting unknown names.
///
/// # Errors
/// Fails on a database error.
pub async fn ids_by_name(db: &Database, names: &[String]) -> Result<BTreeMap<String, RepositoryId>> {
    let sql = db.engine().sql(
        "/* repositories::ids_by_name, sqlite */ SELECT name, id FROM repositories \
          WHERE name IN (SELECT value FROM json_each($1))",
        "/* repositories::ids_by_name, postgres */ SELECT name, id FROM repositories WHERE name = ANY($1)",
    );
    let names = Strings(names.to_vec());
    let rows: Vec<(String, RepositoryId)> =
        on!(db, p => sqlx::query_as(sql).bind(&names).fetch_all(p).await)
            .sql_context("looking up repositories by name")?;
    Ok(rows.into_iter().collect())
}

/// Returns the repository with this ID, even if it is removed.
///
/// # Errors
/// Fails on a database error.
pub async fn by_id(db: &Database, id: RepositoryId) -> Result<Option<Repository>> {
    // Avoids [`by_ids`]: PostgreSQL replans a statement with a short array on every call, and every
    // push and attempt calls this.
    let row: Option<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::by_id */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, checksum_key, \
                push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("looking up a repository")?;
    row.map(TryInto::try_into).transpose()
}

/// Returns the repositories with these IDs in no particular order, omitting unknown IDs.
///
/// # Errors
/// Fails if there are more than 10,000 IDs, or on a database error.
pub async fn by_ids(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Repository>> {
    let ids = checked_ids(ids)?;
    let sql = db.engine().sql(
        "/* repositories::by_ids, sqlite */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id IN (SELECT value FROM json_each($1))",
        "/* repositories::by_ids, postgres */ SELECT id, name, object_format, bytes, wanted, seats, version, \
                checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = ANY($1)",
    );
    let rows: Vec<RepositoryRow> =
        on!(db, p => sqlx::query_as(sql).bind(&ids).fetch_all(p).await).sql_context("looking up repositories")?;
    rows::convert_all(rows)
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
    .sql_context("pinning the default branch")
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
    .sql_context("checking whether the default branch is pinned")
}

/// Returns the repository's creation time.
///
/// # Errors
/// Fails on a database error.
pub async fn created_at(db: &Database, id: RepositoryId) -> Result<Option<Millis>> {
    on!(db, p => sqlx::query_scalar(
        "/* repositories::created_at */ SELECT created_at FROM repositories WHERE id = $1",
    )
    .bind(id).fetch_optional(p).await)
    .sql_context("reading a repository's creation time")
}

/// Returns whether a repository created in the last `window_ms` milliseconds is under-replicated
/// and no evaluation of `goal` can have seen it yet. Examines only the newest 1,000 candidates.
/// Returns `false` while the goal is being evaluated, and afterwards for four times the
/// evaluation's duration.
///
/// # Errors
/// Fails on a database error.
pub async fn any_new_under_replicated(db: &Database, goal: &str, window_ms: Millis) -> Result<bool> {
    // A row becomes visible at its commit, shortly after its timestamp. Over-replicated
    // repositories share the index and may be numerous, so they count towards the limit.
    on!(db, p => sqlx::query_scalar(
        "/* repositories::any_new_under_replicated */ SELECT EXISTS (SELECT 1 FROM \
            (SELECT created_at, replica_count, wanted FROM repositories \
              WHERE miscounted ORDER BY id DESC LIMIT 1000) newest \
          WHERE newest.replica_count < newest.wanted \
            AND newest.created_at > COALESCE((SELECT evaluated_at - 1000 FROM goal_states WHERE goal = $1), 0) \
            AND newest.created_at > (SELECT now FROM clock) - $2 \
            AND NOT EXISTS (SELECT 1 FROM goal_states \
                             WHERE goal = $1 AND evaluated_at + 5 * took_ms > (SELECT now FROM clock)) \
            AND NOT EXISTS (SELECT 1 FROM leases WHERE name = 'goal:' || $1 AND until > (SELECT now FROM clock)))",
    )
    .bind(goal).bind(window_ms).fetch_one(p).await)
    .sql_context("checking for new under-replicated repositories")
}

/// Returns a page of repositories with names after `after`. Sorts by bytes, so that common prefixes
/// stay together under any collation. `under_replicated_only` selects under-replicated repositories
/// with an open finding, which reads nothing in a healthy fleet.
///
/// # Errors
/// Fails on a database error.
pub async fn page(db: &Database, after: &str, limit: i64, under_replicated_only: bool) -> Result<Vec<Repository>> {
    if under_replicated_only && let Some(page) = under_replicated_nearby(db, after, limit).await? {
        return Ok(page);
    }
    let sql = if under_replicated_only {
        // The unary plus stops SQLite from probing every fileserver for each repository.
        db.engine().sql(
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
        db.engine().sql(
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
        on!(db, p => sqlx::query_as(sql).bind(after).bind(limit).fetch_all(p).await)
            .sql_context("listing repositories")?;
    rows::convert_all(rows)
}

/// SQLite fast path: returns a full page of under-replicated repositories if the next few names
/// contain one. This avoids counting the replicas of all of them when there are many. PostgreSQL
/// chooses such a plan by itself.
async fn under_replicated_nearby(db: &Database, after: &str, limit: i64) -> Result<Option<Vec<Repository>>> {
    if db.engine() != super::Engine::Sqlite {
        return Ok(None);
    }
    let rows: Vec<RepositoryRow> = on!(db, p => sqlx::query_as(
        "/* repositories::under_replicated_nearby */ SELECT n.id, n.name, n.object_format, n.bytes, n.wanted, n.seats, \
                n.version, n.checksum, n.checksum_key, n.push_epoch, n.repair_epoch, n.write_lock_until, n.removed_at \
           FROM (SELECT * FROM repositories WHERE name > $1 AND removed_at IS NULL ORDER BY name LIMIT 10 * $2) n \
          WHERE EXISTS (SELECT 1 FROM findings f WHERE f.repository_id = n.id) \
            AND n.wanted > (SELECT count(*) FROM replicas r \
                 WHERE r.repository_id = n.id AND r.state = 'live' AND r.in_sync AND +r.fileserver_id IN \
                       (SELECT id FROM fileservers WHERE counts AND health <> 'offline' AND empty_since IS NULL)) \
          ORDER BY n.name LIMIT $2",
    )
    .bind(after).bind(limit).fetch_all(p).await)
    .sql_context("listing repositories")?;
    (i64::try_from(rows.len()) == Ok(limit)).then(|| rows::convert_all(rows)).transpose()
}

/// Returns all replicas of these repositories.
///
/// # Errors
/// Fails if there are more than 10,000 IDs, or on a database error.
pub async fn replicas_of(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Replica>> {
    let ids = checked_ids(ids)?;
    let sql = db.engine().sql(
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
        on!(db, p => sqlx::query_as(sql).bind(&ids).fetch_all(p).await).sql_context("reading replicas")?;
    rows::convert_all(rows)
}

fn checked_ids(ids: &[RepositoryId]) -> Result<Ids> {
    if ids.len() > MAX_IDS {
        return Err(DatabaseError::Rejected(format!("cannot query more than {MAX_IDS} repositories at once")));
    }
    Ok(Ids(ids.iter().map(|id| id.0).collect()))
}

/// Sets the replication factor and returns the updated repository. Lowers the voter count if it
/// exceeds the new factor, and raises it if enough replicas are already live and in sync.
///
/// # Errors
/// Fails if the voter count would drop during a push, the factor is 0 or above
/// [`MAX_REPLICATION_FACTOR`], or the repository does not exist, or on a database error.
pub async fn set_replication_factor(db: &Database, id: RepositoryId, replication_factor: u32) -> Result<Repository> {
    if replication_factor == 0 || replication_factor > MAX_REPLICATION_FACTOR {
        return Err(DatabaseError::Rejected(format!(
            "the replication factor must be between 1 and {MAX_REPLICATION_FACTOR}, not {replication_factor}"
        )));
    }
    retrying!(try_set_replication_factor(db, id, replication_factor).await)
}

async fn try_set_replication_factor(db: &Database, id: RepositoryId, replication_factor: u32) -> Result<Repository> {
    let context = "setting the replication factor";
    let mut tx = Tx::begin(db).await?;
    let before = lock(&mut tx, id)
        .await?
        .filter(|repository| repository.removed_at.is_none())
        .ok_or_else(|| DatabaseError::Rejected(format!("repository {id} does not exist")))?;
    if replication_factor < before.voter_count && push_is_open(&mut tx, id).await? {
        return Err(DatabaseError::Rejected(
            "cannot lower the voter count while a push is in progress; try again".to_owned(),
        ));
    }
    let voter_count = before.voter_count.min(replication_factor);
    within!(&mut tx, c => sqlx::query(
        "/* repositories::set_replication_factor */ UPDATE repositories SET wanted = $2, seats = $3 \
          WHERE id = $1 AND (wanted <> $2 OR seats <> $3)",
    )
    .bind(id).bind(i64::from(replication_factor)).bind(i64::from(voter_count))
    .execute(c).await.map(drop))
    .sql_context(context)?;
    if !push_is_open(&mut tx, id).await? {
        replicas::raise_voter_count(&mut tx, id).await?;
    }
    let after = lock(&mut tx, id).await?;
    tx.commit().await?;
    Ok(after.unwrap_or(before))
}

/// Locks and returns a repository row. Must precede any write to its replicas, epochs, version or
/// voter count.
pub(super) async fn lock(tx: &mut Tx, id: RepositoryId) -> Result<Option<Repository>> {
    let sql = tx.engine().sql(
        "/* repositories::lock, sqlite */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1",
        "/* repositories::lock, postgres */ SELECT id, name, object_format, bytes, wanted, seats, version, checksum, \
                checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at \
           FROM repositories WHERE id = $1 FOR NO KEY UPDATE",
    );
    let row: Option<RepositoryRow> = within!(tx, c => sqlx::query_as(sql).bind(id).fetch_optional(c).await)
        .sql_context("locking a repository")?;
    row.map(Repository::try_from).transpose()
}

/// Locks repository rows in ID order. Does nothing on SQLite, where the transaction already locks
/// the file.
pub(super) async fn lock_all(tx: &mut Tx, ids: &Ids) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    within!(tx, c => sqlx::query(
        "/* repositories::lock_all, postgres */ SELECT id FROM repositories WHERE id = ANY($1::bigint[]) \
          ORDER BY id FOR NO KEY UPDATE",
    )
    .bind(ids).execute(c).await.map(drop))
    .sql_context("locking repositories")
}

/// Returns whether a push is open. The result stays valid until the transaction ends if the
/// repository row is locked.
pub(super) async fn push_is_open(tx: &mut Tx, id: RepositoryId) -> Result<bool> {
    let open: i64 = within!(tx, c => sqlx::query_scalar(
        "/* repositories::push_is_open */ SELECT count(*) FROM pushes \
          WHERE repository_id = $1 AND state = 'open'",
    )
    .bind(id).fetch_one(c).await)
    .sql_context("checking for an open push")?;
    Ok(open > 0)
}
