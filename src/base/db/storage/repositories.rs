//! Repositories: lookup, replication factor, rename, removal and undelete.
//!
//! Removal is one transaction and touches no disk. It frees the name immediately and takes the
//! replicas out of service. The repository can be restored until a goal purges it at the end of its
//! retention period.

use std::collections::BTreeMap;
use std::time::Duration;

use trued_model::attempt::{Attempt, FactorChange};
use trued_model::fleet::{Replica, Repository};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::write_gate::{Configure, Permit, Remove, Rename, Undelete};
use trued_model::{Millis, Timestamp};

use super::backups::{self, BackupKind};
use super::purges::tombstone_if_empty;
use super::{records, replicas};
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::policy::fleet_settings;
use crate::repository_lock::{BY_ID, BY_IDS, lock, lock_live, push_is_open};
use crate::route_leases::RouteChange;
use crate::storage::guards::IS_LEASE_VALID;
use crate::{Database, DatabaseError, Result, webhook_events};
use import::ensure_name_unused;

#[cfg(any(test, feature = "test-util"))]
pub use import::plan_import;
pub use import::{
    Import, abandon_import, begin_import, finish_import, finish_restore, replan_import,
};
pub use lineage::{Descendant, descendants, parent_of};
pub use summary::{RepositorySummary, fork_summaries, set_description, summaries, summary};
pub use trued_model::fleet::MAX_REPLICATION_FACTOR;

pub mod forking;
mod import;
mod lineage;
pub mod requested;
mod summary;
pub mod unfinished;

/// Maximum number of IDs per query.
const MAX_IDS: usize = 10_000;

pub async fn by_name(db: &Database, name: &str) -> Result<Option<Repository>> {
    db.read(
        r"/* repositories::by_name */
          SELECT id, name, object_format, bytes, replication_factor, voter_count, version,
                 checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
                 record_version
            FROM repositories
           WHERE name = $1",
    )
    .bind(name)
    .fetch_optional()
    .await
}

/// Returns the repository with this ID, even if it is removed.
pub async fn by_id(db: &Database, id: RepositoryId) -> Result<Option<Repository>> {
    // Avoids `by_ids`: PostgreSQL replans a statement with a short array on every call, and every
    // push and attempt calls this.
    db.read(BY_ID).bind(id).fetch_optional().await
}

/// Returns the repositories with these IDs in no particular order, omitting unknown IDs.
///
/// # Errors
/// Fails if there are more than 10,000 IDs.
pub async fn by_ids(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Repository>> {
    let ids = checked_ids(ids)?;
    db.read(BY_IDS).bind(&ids).fetch_all().await
}

/// Returns the names to show for these IDs, omitting unknown ones. A removed repository has its
/// last name, which another repository may have taken since.
///
/// # Errors
/// Fails if there are more than 10,000 IDs.
pub async fn display_names(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, String>> {
    let ids = checked_ids(ids)?;
    let sql = r"/* repositories::display_names */
        SELECT id, COALESCE(removed_name, name)
          FROM repositories
         WHERE id {IN $1}";
    let rows: Vec<(RepositoryId, String)> = db.read(sql).bind(&ids).fetch_all().await?;
    Ok(rows.into_iter().collect())
}

/// Records that an operator chose the default branch, so that the first push does not move HEAD.
pub async fn pin_head(db: &Database, id: RepositoryId) -> Result<()> {
    let sql = r"/* repositories::pin_head */
        UPDATE repositories
           SET head_pinned = TRUE
         WHERE id = $1 AND NOT head_pinned";
    let mut tx = Tx::begin(db).await?;
    if tx.query(sql).bind(id).execute().await? > 0 {
        records::mark_changed(&mut tx, &[id]).await?;
    }
    tx.commit().await
}

/// Returns whether [`pin_head`] was called for the repository.
pub async fn is_head_pinned(db: &Database, id: RepositoryId) -> Result<bool> {
    db.read(
        r"/* repositories::is_head_pinned */
          SELECT EXISTS (SELECT 1 FROM repositories WHERE id = $1 AND head_pinned)",
    )
    .bind(id)
    .scalar()
    .await
}

pub async fn created_at(db: &Database, id: RepositoryId) -> Result<Option<Timestamp>> {
    db.read(
        r"/* repositories::created_at */
          SELECT created_at
            FROM repositories
           WHERE id = $1",
    )
    .bind(id)
    .optional_scalar()
    .await
}

/// Returns up to `limit` arbitrary repositories, and as many again from one fileserver. Includes
/// removed ones, so a result shorter than `limit` is the whole fleet.
pub async fn sample(
    db: &Database,
    fileserver: FileserverId,
    limit: i64,
) -> Result<Vec<RepositoryId>> {
    let rows: Vec<(RepositoryId,)> = db
        .read(
            r"/* repositories::sample */
              SELECT id
                FROM (SELECT id
                        FROM repositories
                       WHERE id > 0
                       ORDER BY id
                       LIMIT $2) AS anywhere
               UNION
              SELECT repository_id
                FROM (SELECT repository_id
                        FROM replicas
                       WHERE fileserver_id = $1
                       ORDER BY repository_id
                       LIMIT $2) AS held",
        )
        .bind(fileserver)
        .bind(limit)
        .fetch_all()
        .await?;
    Ok(rows.into_iter().map(|(id,)| id).collect())
}

/// Returns a page of repositories with names after `after`, omitting removed ones. Sorts by bytes,
/// so that common prefixes stay together under any collation.
pub async fn page(db: &Database, after: &str, limit: i64) -> Result<Vec<Repository>> {
    let sql = r#"/* repositories::page */
        SELECT id, name, object_format, bytes, replication_factor, voter_count, version,
               checksum, checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
               record_version
          FROM repositories
         WHERE name {postgres: COLLATE "C"} > $1 AND removed_at IS NULL
         ORDER BY name {postgres: COLLATE "C"}
         LIMIT $2"#;
    db.read(sql).bind(after).bind(limit).fetch_all().await
}

/// Returns all replicas of these repositories.
///
/// # Errors
/// Fails if there are more than 10,000 IDs.
pub async fn replicas_of(db: &Database, ids: &[RepositoryId]) -> Result<Vec<Replica>> {
    let ids = checked_ids(ids)?;
    let sql = r"/* repositories::replicas_of */
        SELECT repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync,
               out_of_sync_since, bytes, verified_at, corruption, copied_from, base_id,
               shared_bytes
          FROM replicas
         WHERE repository_id {IN $1}
         ORDER BY repository_id, fileserver_id";
    db.read(sql).bind(&ids).fetch_all().await
}

fn checked_ids(ids: &[RepositoryId]) -> Result<Ids> {
    if ids.len() > MAX_IDS {
        return Err(DatabaseError::Rejected(format!(
            "cannot query more than {MAX_IDS} repositories at once"
        )));
    }
    Ok(Ids::of(ids))
}

/// Sets the replication factor and returns the updated repository. Lowers the voter count if it
/// exceeds the new factor, and raises it if enough replicas are already live and in sync.
///
/// # Errors
/// Fails if the voter count would drop during a push, the factor is 0 or above
/// [`MAX_REPLICATION_FACTOR`], or the repository does not exist.
pub async fn set_replication_factor(
    db: &dyn Transactional,
    permit: Permit<Configure>,
    replication_factor: u32,
) -> Result<Repository> {
    update_replication_factor(db, permit.id(), replication_factor, None).await
}

/// Applies the assignment of a running `set-replication` attempt, under the rules of
/// [`set_replication_factor`]. Returns the updated repository.
///
/// # Errors
/// As [`set_replication_factor`]. Also returns [`DatabaseError::Rejected`] if the attempt has lost
/// its lease, the factor has changed since dispatch, or the goal may no longer return that value.
pub async fn apply_factor_change(
    db: &dyn Transactional,
    permit: Permit<Configure>,
    attempt: &Attempt,
) -> Result<Repository> {
    let Some(change) = attempt.assignment.factor_change else {
        return Err(DatabaseError::Rejected("the assignment has no replication factor".to_owned()));
    };
    update_replication_factor(db, permit.id(), change.to, Some((attempt, change))).await
}

async fn update_replication_factor(
    db: &dyn Transactional,
    id: RepositoryId,
    replication_factor: u32,
    assigned: Option<(&Attempt, FactorChange)>,
) -> Result<Repository> {
    check_replication_factor(replication_factor)?;
    retry_conflicts(|| try_set_replication_factor(db, id, replication_factor, assigned)).await
}

fn check_replication_factor(replication_factor: u32) -> Result<()> {
    if replication_factor == 0 || replication_factor > MAX_REPLICATION_FACTOR {
        return Err(DatabaseError::Rejected(format!(
            "the replication factor must be between 1 and {MAX_REPLICATION_FACTOR}, not \
             {replication_factor}"
        )));
    }
    Ok(())
}

/// Rejects an assigned change that is out of date. The caller must hold the repository's row lock,
/// which also blocks the claim of a later attempt.
async fn check_assignment_is_current(
    tx: &mut Tx,
    repository: &Repository,
    attempt: &Attempt,
    change: FactorChange,
) -> Result<()> {
    // The finding's desired factor, and whether the goal was edited since its last evaluation.
    let current: Option<(Option<i64>, bool)> = tx
        .query(
            r"/* repositories::check_assignment_is_current */
              SELECT CAST(f.evidence->>'desired_replicas' AS BIGINT),
                     EXISTS (SELECT 1
                               FROM goal_states g
                              WHERE g.goal = a.goal
                                AND g.completed_digest <> g.digest)
                FROM attempts a
                LEFT JOIN findings f ON f.id = a.finding_id
               WHERE a.id = $1
                 AND a.epoch = $2
                 AND a.state = 'running'
                 AND a.lease_until >= (SELECT now FROM clock)",
        )
        .bind(attempt.id)
        .bind(attempt.epoch)
        .fetch_optional()
        .await?;

    let reject = |reason: String| Err(DatabaseError::Rejected(reason));
    let Some((desired_factor, is_goal_edited)) = current else {
        return reject("the attempt has lost its lease".to_owned());
    };
    if is_goal_edited {
        return reject("the goal was edited and has not been evaluated since".to_owned());
    }
    if desired_factor != Some(change.to.into()) {
        return reject(format!("the goal no longer returns replication factor {}", change.to));
    }
    let minimum: i64 = tx.query(fleet_settings::MINIMUM).scalar().await?;
    if i64::from(change.to) < minimum {
        return reject(format!("the fleet's minimum replication factor is now {minimum}"));
    }
    if repository.replication_factor != change.from {
        return reject(format!("the replication factor is no longer {}", change.from));
    }
    Ok(())
}

/// Records that an attempt has raised a replication factor, so that it can be undone.
async fn record_raise(tx: &mut Tx, attempt: &Attempt, change: FactorChange) -> Result<()> {
    let sql = r"/* repositories::record_raise */
        INSERT INTO destructive_actions (finding_id, goal, digest, revision, subject, repository_id,
                                         step, previous_factor, raised_to, confirmed, at)
        SELECT $1, $2, COALESCE((SELECT digest FROM goal_states WHERE goal = $2), ''),
               COALESCE((SELECT max(number) FROM revisions), 0), $3, $4, $5, $6, $7, TRUE, now
          FROM clock
         WHERE TRUE
            ON CONFLICT (finding_id) DO UPDATE
           SET raised_to = $7
         WHERE destructive_actions.raised_to IS NOT NULL";
    tx.query(sql)
        .bind(attempt.finding_id)
        .bind(&attempt.goal)
        .bind(attempt.subject.to_string())
        .bind(attempt.assignment.repository_id)
        .bind(attempt.assignment.step.as_str())
        .bind(i64::from(change.from))
        .bind(i64::from(change.to))
        .execute()
        .await?;
    Ok(())
}

async fn try_set_replication_factor(
    db: &dyn Transactional,
    id: RepositoryId,
    replication_factor: u32,
    assigned: Option<(&Attempt, FactorChange)>,
) -> Result<Repository> {
    let mut tx = Tx::begin(db).await?;
    let before = lock_live(&mut tx, id).await?.ok_or_else(|| not_found(id))?;
    if let Some((attempt, change)) = assigned {
        check_assignment_is_current(&mut tx, &before, attempt, change).await?;
        if change.to > change.from {
            record_raise(&mut tx, attempt, change).await?;
        }
    }
    if replication_factor < before.voter_count && push_is_open(&mut tx, id).await? {
        return Err(DatabaseError::Rejected(
            "cannot lower the voter count while a push is in progress; try again".to_owned(),
        ));
    }

    let voter_count = before.voter_count.min(replication_factor);
    tx.query(
        r"/* repositories::set_replication_factor */
          UPDATE repositories
             SET replication_factor = $2, voter_count = $3
           WHERE id = $1 AND (replication_factor <> $2 OR voter_count <> $3)",
    )
    .bind(id)
    .bind(i64::from(replication_factor))
    .bind(i64::from(voter_count))
    .execute()
    .await?;
    if replication_factor != before.replication_factor {
        records::mark_changed(&mut tx, &[id]).await?;
    }
    if assigned.is_none() && replication_factor != before.replication_factor {
        // Repairs that follow an operator's decision must not look like a conflict of goals.
        tx.query(
            r"/* repositories::mark_factor_set */
              UPDATE repositories
                 SET factor_set_at = (SELECT now FROM clock)
               WHERE id = $1",
        )
        .bind(id)
        .execute()
        .await?;
    }

    // The voter count must not change during a push.
    if !push_is_open(&mut tx, id).await? {
        replicas::raise_voter_count(&mut tx, id).await?;
    }
    let after = lock(&mut tx, id).await?;
    tx.commit().await?;
    Ok(after.unwrap_or(before))
}

fn not_found(id: RepositoryId) -> DatabaseError {
    DatabaseError::Rejected(format!("repository {id} does not exist"))
}

/// How long a lost purge attempt blocks an undelete. Its worker may still be running, and its
/// grants are valid for a minute.
const LOST_PURGE_GRACE: Duration = Duration::from_mins(2);

/// Marks a repository and its replicas as removed, and deletes the rows of unfinished replicas. A
/// repository without replicas becomes a tombstone immediately. Returns its previous state.
///
/// # Errors
/// Fails if the repository does not exist.
pub async fn remove(db: &dyn Transactional, permit: Permit<Remove>) -> Result<Repository> {
    retry_conflicts(|| try_remove(db, permit.id(), None)).await
}

/// Like [`remove`], for an attempt whose goal returned the repository after `checked` was read.
///
/// # Errors
/// Also returns [`DatabaseError::Rejected`] if the repository was pushed to or renamed since, or
/// the attempt has lost its lease.
pub async fn remove_if_unchanged(
    db: &dyn Transactional,
    permit: Permit<Remove>,
    checked: &Repository,
    attempt: &Attempt,
) -> Result<Repository> {
    retry_conflicts(|| try_remove(db, permit.id(), Some((checked, attempt)))).await
}

/// The caller must hold the repository's row lock, which blocks pushes and later attempts.
async fn check_removal_is_current(
    tx: &mut Tx,
    current: &Repository,
    checked: &Repository,
    attempt: &Attempt,
) -> Result<()> {
    let has_lease: bool =
        tx.query(IS_LEASE_VALID).bind(attempt.id).bind(attempt.epoch).scalar().await?;
    let reason = if !has_lease {
        "the attempt has lost its lease"
    } else if current.version != checked.version || current.name != checked.name {
        "the repository was pushed to or renamed after the recheck"
    } else {
        return Ok(());
    };
    Err(DatabaseError::Rejected(reason.to_owned()))
}

async fn try_remove(
    db: &dyn Transactional,
    id: RepositoryId,
    assigned: Option<(&Repository, &Attempt)>,
) -> Result<Repository> {
    let mut tx = RouteChange::begin(db, id).await?;
    let before = lock_live(&mut tx, id).await?.ok_or_else(|| not_found(id))?;
    if let Some((checked, attempt)) = assigned {
        check_removal_is_current(&mut tx, &before, checked, attempt).await?;
    }
    // Otherwise the name would redirect to an earlier, unrelated repository that had it.
    record_former_name(&mut tx, id).await?;
    let removed_at = crate::clock_state::retention_start(&mut tx).await?;
    let remove = r"/* repositories::remove */
        UPDATE repositories
           SET removed_at = $2,
               removed_name = name,
               name = '@' || CAST(id AS TEXT)
         WHERE id = $1";
    tx.query(remove).bind(id).bind(removed_at).execute().await?;
    for sql in [
        r"/* repositories::delete_incomplete */
          DELETE FROM replicas
           WHERE repository_id = $1 AND state = 'creating'",
        // A replica that was already being removed may be deleted, so an undelete cannot use it.
        r"/* repositories::invalidate_removing */
          UPDATE replicas
             SET in_sync = FALSE,
                 checksum = NULL,
                 checksum_key = NULL
           WHERE repository_id = $1 AND state = 'removing'",
        r"/* repositories::remove_replicas */
          UPDATE replicas
             SET state = 'removing', state_since = (SELECT now FROM clock)
           WHERE repository_id = $1 AND state <> 'removing'",
    ] {
        tx.query(sql).bind(id).execute().await?;
    }

    if let Some((_, attempt)) = assigned {
        // Lets an undo tell this removal from one by an operator.
        tx.query(
            r"/* repositories::attribute_removal */
              UPDATE destructive_actions
                 SET removed_at = (SELECT p.removed_at FROM repositories p WHERE p.id = $1)
               WHERE finding_id = $2",
        )
        .bind(id)
        .bind(attempt.finding_id)
        .execute()
        .await?;
    }
    records::mark_changed(&mut tx, &[id]).await?;
    webhook_events::repositories::add_removed(&mut tx, id, &before.name).await?;
    backups::request_in_tx(&mut tx, id, BackupKind::Incremental).await?;
    tombstone_if_empty(&mut tx, id).await?;
    tx.commit().await?;
    Ok(before)
}

/// Restores a removed repository and all its replicas under the permit's name, and flags them for
/// verification. A replica that was being purged stays out of sync until it is rebuilt.
///
/// # Errors
/// Fails if the repository is not removed, the name is used by a repository or an import, a purge
/// may be running, or no healthy replica remains.
pub async fn undelete(
    db: &dyn Transactional,
    id: RepositoryId,
    permit: &Permit<Undelete>,
) -> Result<Repository> {
    retry_conflicts(|| try_undelete(db, id, permit.name())).await
}

/// Fails as [`undelete`] would, but changes nothing.
pub async fn check_undelete(db: &Database, id: RepositoryId, name: &str) -> Result<()> {
    begin_undelete(db, id, name).await.map(drop)
}

/// Locks the repository and checks the preconditions of [`undelete`].
async fn begin_undelete(
    db: &dyn Transactional,
    id: RepositoryId,
    name: &str,
) -> Result<RouteChange> {
    let mut tx = RouteChange::begin(db, id).await?;
    let is_removed = lock(&mut tx, id).await?.is_some_and(|row| row.removed_at.is_some());
    if !is_removed {
        return Err(DatabaseError::Rejected(format!(
            "repository {id} is not removed or was already purged"
        )));
    }
    ensure_name_available(&mut tx, name).await?;
    ensure_restorable(&mut tx, id).await?;
    Ok(tx)
}

async fn try_undelete(db: &dyn Transactional, id: RepositoryId, name: &str) -> Result<Repository> {
    let mut tx = begin_undelete(db, id, name).await?;

    webhook_events::repositories::add_created(&mut tx, id, name).await?;
    records::mark_changed(&mut tx, &[id]).await?;
    backups::request_in_tx(&mut tx, id, BackupKind::Incremental).await?;
    // The former name is read from a column that the update below clears.
    record_former_name(&mut tx, id).await?;
    tx.query(
        r"/* repositories::undelete */
          UPDATE repositories
             SET removed_at = NULL,
                 removed_name = NULL,
                 restriction_id = CASE WHEN removed_name = $2 THEN restriction_id ELSE 0 END,
                 last_used_at = (SELECT now FROM clock),
                 name = $2
           WHERE id = $1",
    )
    .bind(id)
    .bind(name)
    .execute()
    .await?;

    tx.query(
        r"/* repositories::undelete_replicas */
          UPDATE replicas
             SET state = 'live',
                 state_since = (SELECT now FROM clock),
                 out_of_sync_since = CASE
                                       WHEN in_sync THEN NULL
                                       ELSE COALESCE(out_of_sync_since, (SELECT now FROM clock))
                                     END
           WHERE repository_id = $1 AND state = 'removing'",
    )
    .bind(id)
    .execute()
    .await?;

    // Inventory comparisons skipped these replicas while the repository was removed.
    tx.query(
        r"/* repositories::mark_all_unverified */
          INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
          SELECT r.repository_id, r.fileserver_id, 'changed', f.inventory_generation,
                 (SELECT now FROM clock)
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
           WHERE r.repository_id = $1
              ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(id)
    .execute()
    .await?;

    let after = lock(&mut tx, id).await?;
    tx.commit().await?;
    after.ok_or_else(|| DatabaseError::Rejected(format!("repository {id} no longer exists")))
}

/// Fails if no healthy replica remains or a purge may be running.
async fn ensure_restorable(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    let (healthy, purging, lost): (i64, i64, i64) = tx
        .query(
            r"/* repositories::ensure_restorable */
              SELECT (SELECT count(*)
                        FROM replicas
                       WHERE repository_id = $1 AND in_sync),
                     (SELECT count(*)
                        FROM attempts
                       WHERE repository_id = $1
                         AND state = 'running'
                         AND step NOT IN (SELECT name
                                            FROM steps
                                           WHERE outlives_repository AND places_copy)),
                     (SELECT count(*)
                        FROM attempt_history
                       WHERE repository_id = $1
                         AND step IN (SELECT name FROM steps WHERE purges_replica)
                         AND outcome = 'lost'
                         AND finished_at > (SELECT now FROM clock) - $2)",
        )
        .bind(id)
        .bind(Millis::from(LOST_PURGE_GRACE))
        .fetch_one()
        .await?;
    if healthy == 0 {
        return Err(DatabaseError::Rejected(format!(
            "repository {id} has no healthy replica left"
        )));
    }
    if purging + lost > 0 {
        return Err(DatabaseError::Rejected(format!(
            "a replica of repository {id} is being purged, backed up or repaired; \
             try again in two minutes"
        )));
    }
    Ok(())
}

/// Renames a repository. Its former name redirects to it until another repository takes that name.
///
/// # Errors
/// Fails if the repository does not exist or the name is used by a repository or an import.
pub async fn rename(
    db: &dyn Transactional,
    id: RepositoryId,
    permit: &Permit<Rename>,
) -> Result<()> {
    retry_conflicts(|| try_rename(db, id, permit.name())).await
}

/// Fails as [`rename`] would, but changes nothing.
pub async fn check_rename(db: &Database, id: RepositoryId, name: &str) -> Result<()> {
    begin_rename(db, id, name).await.map(drop)
}

/// Locks the repository and checks the preconditions of [`rename`].
async fn begin_rename(db: &dyn Transactional, id: RepositoryId, name: &str) -> Result<RouteChange> {
    let mut tx = RouteChange::begin(db, id).await?;
    lock_live(&mut tx, id).await?.ok_or_else(|| not_found(id))?;
    ensure_name_available(&mut tx, name).await?;
    Ok(tx)
}

async fn try_rename(db: &dyn Transactional, id: RepositoryId, name: &str) -> Result<()> {
    let mut tx = begin_rename(db, id, name).await?;
    record_former_name(&mut tx, id).await?;
    // What the placement rules allowed under the old name says nothing about the new one.
    tx.query(
        r"/* repositories::rename */
          UPDATE repositories
             SET name = $2,
                 restriction_id = 0
           WHERE id = $1",
    )
    .bind(id)
    .bind(name)
    .execute()
    .await?;

    records::mark_changed(&mut tx, &[id]).await?;
    // A restore of an earlier time needs the name of that time, which only a point has.
    backups::request_in_tx(&mut tx, id, BackupKind::Incremental).await?;
    // Verification rewrites the name in each replica's identity.
    tx.query(
        r"/* repositories::flag_renamed */
          INSERT INTO inventory_drift (repository_id, fileserver_id, found, generation, since)
          SELECT r.repository_id, r.fileserver_id, 'changed', f.inventory_generation,
                 (SELECT now FROM clock)
            FROM replicas r
            JOIN fileservers f ON f.id = r.fileserver_id
           WHERE r.repository_id = $1 AND r.state IN ('live', 'leaving')
              ON CONFLICT (repository_id, fileserver_id) DO NOTHING",
    )
    .bind(id)
    .execute()
    .await?;
    tx.commit().await
}

/// Fails if a repository or an import in progress uses the name. Taking an import's name would
/// prevent it from finishing.
async fn ensure_name_available(tx: &mut Tx, name: &str) -> Result<()> {
    ensure_name_unused(tx, name).await?;
    let importing: i64 = tx
        .query(
            r"/* repositories::name_is_importing */
              SELECT count(*)
                FROM imports
               WHERE name = $1",
        )
        .bind(name)
        .scalar()
        .await?;
    if importing > 0 {
        return Err(DatabaseError::Rejected(format!("an import of {name} is in progress")));
    }
    Ok(())
}

/// Records the current name as a former name, for redirects and to recognize replicas that still
/// store it. A removed repository released its name earlier, so it does not become the name's
/// latest owner again.
async fn record_former_name(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    tx.query(
        r"/* repositories::record_former_name */
          INSERT INTO former_names (repository_id, name, generation)
          SELECT r.id,
                 COALESCE(r.removed_name, r.name),
                 COALESCE((SELECT max(n.generation) + 1
                             FROM former_names n
                            WHERE n.name = r.name),
                          0)
            FROM repositories r
           WHERE r.id = $1
              ON CONFLICT (repository_id, name) DO UPDATE
             SET generation = excluded.generation
           WHERE excluded.generation > former_names.generation",
    )
    .bind(id)
    .execute()
    .await?;
    Ok(())
}

/// Returns whether the repository formerly had this name.
pub async fn had_name(db: &Database, id: RepositoryId, name: &str) -> Result<bool> {
    let known: i64 = db
        .read(
            r"/* repositories::had_name */
              SELECT count(*)
                FROM former_names
               WHERE repository_id = $1 AND name = $2",
        )
        .bind(id)
        .bind(name)
        .scalar()
        .await?;
    Ok(known > 0)
}

/// Returns up to 100 removed repositories that had this name, most recently removed first, each
/// under that name.
pub async fn removed_by_name(db: &Database, name: &str) -> Result<Vec<Repository>> {
    db.read(
        r"/* repositories::removed_by_name */
          SELECT id,
                 removed_name AS name,
                 object_format, bytes, replication_factor, voter_count, version, checksum,
                 checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
                 record_version
            FROM repositories
           WHERE removed_name = $1 AND removed_at IS NOT NULL
           ORDER BY removed_at DESC
           LIMIT 100",
    )
    .bind(name)
    .fetch_all()
    .await
}

/// Returns a page of removed repositories with IDs above `after`, each under its last name.
pub async fn removed_page(
    db: &Database,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<Repository>> {
    db.read(
        r"/* repositories::removed_page */
          SELECT id,
                 COALESCE(removed_name, name) AS name,
                 object_format, bytes, replication_factor, voter_count, version, checksum,
                 checksum_key, push_epoch, repair_epoch, write_lock_until, removed_at,
                 record_version
            FROM repositories
           WHERE removed_at IS NOT NULL AND id > $1
           ORDER BY id
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .fetch_all()
    .await
}
