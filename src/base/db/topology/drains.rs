//! Evacuation of fileservers, including permanently lost ones.
//!
//! An evacuation starts in the same transaction as its capacity check, so two evacuations never
//! rely on the same free space. A lost fileserver is never contacted again. Each of its replica
//! rows is deleted under the repository lock, and only if enough healthy replicas exist elsewhere.
//! For a removed repository, it is also deleted if it cannot be replaced.

use std::collections::{BTreeMap, BTreeSet};

use trued_model::finding::{Deferral, FindingState};
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{ByteSize, Timestamp};

use super::fileservers;
use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::events::outages;
use crate::storage::purges::tombstone_if_empty;
use crate::{Database, DatabaseError, Result, repository_lock, webhook_events};

/// Number of a fileserver's repositories processed per batch.
const BATCH_SIZE: i64 = 2_000;

/// Above this many replicas, drain progress uses the maintained counter. At or below it, rows are
/// counted, so that a wrong counter cannot complete a drain.
const EXACT_COUNT_LIMIT: i64 = 10_000;

/// Totals over the repositories that an evacuation would leave under-replicated.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct EvacuationTotals {
    pub repositories: i64,
    /// Number of replicas to create.
    pub replicas: i64,
    pub max_replication_factor: i64,
    /// Total size of all replicas to create.
    pub bytes: ByteSize,
    /// Total size of one replica of each repository.
    pub unique_bytes: ByteSize,
    /// Size of the largest repository.
    pub largest_bytes: ByteSize,
    /// Bytes stored on each evacuating fileserver.
    #[sqlx(skip)]
    pub bytes_by_fileserver: Vec<(FileserverId, ByteSize)>,
    /// How many of the repositories each remaining fileserver stores, and their size without bases.
    /// The flag is set for one replica of each repository in each rack.
    #[sqlx(skip)]
    pub already_stored: Vec<(FileserverId, bool, i64, ByteSize)>,
}

/// Progress of one fileserver's evacuation.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Drain {
    pub id: FileserverId,
    pub name: String,
    pub health: Health,
    /// Start time of the evacuation.
    pub since: Timestamp,
    /// Number of replicas at the start.
    pub replicas: i64,
    /// Number of replicas at the last check.
    pub left: i64,
    /// When that number last changed.
    pub moved_at: Timestamp,
    /// When an operator declared the fileserver lost.
    pub lost_at: Option<Timestamp>,
    /// Running Git processes in its last status report.
    pub processes: i64,
    /// Time of that report.
    pub seen_at: Option<Timestamp>,
    /// Whether an attempt is running on a repository that it stores.
    pub working: bool,
}

impl Drain {
    /// Whether the fileserver is empty, this has been recorded, and a later status report shows no
    /// running processes. A lost fileserver needs no status report.
    pub fn is_done(&self, remaining: i64) -> bool {
        let empty = remaining == 0 && self.left == 0;
        let idle = self.health == Health::Online
            && self.processes == 0
            && self.seen_at.is_some_and(|seen| seen > self.moved_at);
        empty && (idle || self.lost_at.is_some())
    }
}

/// A request to evacuate fileservers.
#[derive(Debug, Clone, Copy)]
pub struct Evacuation<'a> {
    pub fileservers: &'a [FileserverId],
    /// Also declares them permanently lost.
    pub lost: bool,
    /// Only asks for the decision.
    pub dry_run: bool,
}

/// Starts evacuating fileservers if `decide` agrees, and returns its decision. `decide` receives
/// every fileserver that would then be leaving, and the capacity required. Concurrent evacuation
/// changes are blocked meanwhile.
pub async fn evacuate<T, E>(
    db: &dyn Transactional,
    evacuation: Evacuation<'_>,
    decide: impl FnOnce(&[FileserverId], &EvacuationTotals) -> std::result::Result<T, E>,
) -> Result<std::result::Result<T, E>> {
    let is_leaving = |id: &FileserverId, intent: Intent| {
        evacuation.fileservers.contains(id) || matches!(intent, Intent::Evacuate | Intent::Retire)
    };

    let mut expected: Vec<FileserverId> = fileservers::all(db.unaudited())
        .await?
        .into_iter()
        .filter(|fileserver| is_leaving(&fileserver.id, fileserver.intent))
        .map(|fileserver| fileserver.id)
        .collect();
    // Sorted like the result of `lock`, so that the two can be compared.
    expected.sort_unstable();

    let mut tx = Tx::begin(db).await?;
    // Sum before locking: this scans all replicas on these fileservers, and the lock would block
    // status updates for the whole fleet.
    let mut totals = compute_totals(&mut tx, &Ids::of(&expected)).await?;

    let intents = lock(&mut tx).await?;
    let leaving: Vec<FileserverId> = intents
        .into_iter()
        .filter(|(id, intent)| is_leaving(id, *intent))
        .map(|(id, _)| id)
        .collect();
    if leaving != expected {
        // An intent changed before the lock was taken.
        totals = compute_totals(&mut tx, &Ids::of(&leaving)).await?;
    }

    let decision = decide(&leaving, &totals);
    if decision.is_ok() && !evacuation.dry_run {
        mark_evacuating(&mut tx, evacuation).await?;
        tx.commit().await?;
    }
    Ok(decision)
}

/// Locks all fileserver rows until the transaction ends and returns their intents.
pub(crate) async fn lock(tx: &mut Tx) -> Result<Vec<(FileserverId, Intent)>> {
    let sql = r"/* drains::lock */
        SELECT id, intent
          FROM fileservers
         ORDER BY id
          {FOR NO KEY UPDATE}";
    tx.query(sql).fetch_all().await
}

const TOTALS: &str = r"/* drains::compute_totals */
    WITH leaving AS (SELECT {sqlite: value AS id FROM json_each($1)}
                            {postgres: unnest(CAST($1 AS BIGINT[])) AS id}),
    wanted AS (
      SELECT p.id, held.base_id, held.shared_bytes,
             p.bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                  WHERE l.repository_id = p.id), 0) AS bytes,
             p.removed_at IS NOT NULL AS is_removed,
             CASE
               WHEN p.removed_at IS NOT NULL AND s.remaining < p.replication_factor
               THEN s.remaining
               ELSE p.replication_factor
             END AS factor
        FROM (SELECT count(*) AS remaining
                FROM fileservers
               WHERE id NOT IN (SELECT id FROM leaving)) AS s
       CROSS JOIN (SELECT repository_id + 0 AS id,
                          max(base_id) AS base_id,
                          max(shared_bytes) AS shared_bytes
                     FROM replicas
                    WHERE fileserver_id {IN $1}
                      AND state <> 'creating'
                    GROUP BY repository_id + 0) AS held
       CROSS JOIN repositories p
       WHERE p.id = held.id
    ),
    short AS (
      SELECT w.bytes, w.base_id, w.shared_bytes, w.factor,
             w.factor - (SELECT count(*)
                           FROM replicas o
                           JOIN fileservers f ON f.id = o.fileserver_id
                          WHERE o.repository_id = w.id
                            AND f.counts_for_replication
                            AND (o.state = 'live' OR (w.is_removed AND o.in_sync))
                            AND f.id NOT IN (SELECT id FROM leaving)) AS missing
        FROM wanted w
    ),
    by_base AS (
      SELECT count(*) AS repositories,
             sum(missing) AS replicas,
             max(factor) AS factor,
             sum(missing * (bytes - shared_bytes)) + max(missing * shared_bytes) AS bytes,
             sum(bytes - shared_bytes) + max(shared_bytes) AS unique_bytes,
             max(bytes) AS largest_bytes
        FROM short
       WHERE missing > 0
       GROUP BY base_id
    )
    SELECT CAST(COALESCE(sum(repositories), 0) AS BIGINT) AS repositories,
           CAST(COALESCE(sum(replicas), 0) AS BIGINT) AS replicas,
           COALESCE(max(factor), 0) AS max_replication_factor,
           CAST(COALESCE(sum(bytes), 0) AS BIGINT) AS bytes,
           CAST(COALESCE(sum(unique_bytes), 0) AS BIGINT) AS unique_bytes,
           COALESCE(max(largest_bytes), 0) AS largest_bytes
      FROM by_base";

/// Sums the replicas that must be created if all `leaving` fileservers are evacuated. A removed
/// repository needs at most one replica on each remaining fileserver. The forks of a base can
/// share their destinations, so it counts once for each replica that one of them lacks.
async fn compute_totals(tx: &mut Tx, leaving: &Ids) -> Result<EvacuationTotals> {
    let totals: EvacuationTotals = tx.query(TOTALS).bind(leaving).fetch_one().await?;

    let sql = r"/* drains::bytes_by_fileserver */
        SELECT fileserver_id, CAST(sum(bytes) AS BIGINT)
          FROM (SELECT r.fileserver_id,
                       sum(r.bytes - r.shared_bytes
                           + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                        WHERE l.repository_id = r.repository_id), 0))
                         + max(r.shared_bytes) AS bytes
                  FROM replicas r
                 WHERE r.fileserver_id {IN $1}
                   AND r.state IN ('live', 'leaving')
                 GROUP BY r.fileserver_id, r.base_id) AS by_base
         GROUP BY fileserver_id";
    let bytes_by_fileserver = tx.query(sql).bind(leaving).fetch_all().await?;

    let sql = r"/* drains::already_stored */
        SELECT fileserver_id, is_first_in_rack, count(*), CAST(sum(bytes) AS BIGINT)
          FROM (SELECT o.fileserver_id,
                       f.id = min(f.id) OVER (PARTITION BY held.id, f.rack_id) AS is_first_in_rack,
                       CASE WHEN p.bytes > held.shared_bytes THEN p.bytes - held.shared_bytes
                            ELSE 0 END
                         + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                      WHERE l.repository_id = p.id), 0) AS bytes,
                       p.replication_factor - count(*) OVER (PARTITION BY held.id) AS missing
                  FROM (SELECT repository_id + 0 AS id, max(shared_bytes) AS shared_bytes
                          FROM replicas
                         WHERE fileserver_id {IN $1}
                           AND state <> 'creating'
                         GROUP BY repository_id + 0) AS held
                 CROSS JOIN repositories p
                 CROSS JOIN replicas o
                 CROSS JOIN fileservers f
                 WHERE p.id = held.id
                   AND p.removed_at IS NULL
                   AND o.repository_id = held.id
                   AND o.state = 'live'
                   AND f.id = o.fileserver_id
                   AND f.counts_for_replication
                   AND NOT (f.id {IN $1})) AS staying
         WHERE missing > 0
         GROUP BY fileserver_id, is_first_in_rack";
    let already_stored = tx.query(sql).bind(leaving).fetch_all().await?;
    Ok(EvacuationTotals { bytes_by_fileserver, already_stored, ..totals })
}

async fn mark_evacuating(tx: &mut Tx, evacuation: Evacuation<'_>) -> Result<()> {
    let sql = r"/* drains::mark_evacuating */
        UPDATE fileservers
           SET intent = 'evacuate',
               counts_for_replication = FALSE,
               lost_at = CASE WHEN $2 THEN (SELECT now FROM clock) ELSE lost_at END,
               (drain_since, drain_moved_at) = (SELECT now, now FROM clock),
               drain_replicas = (
                 SELECT count(*)
                   FROM replicas r
                  WHERE r.fileserver_id = fileservers.id),
               drain_left = (
                 SELECT count(*)
                   FROM replicas r
                  WHERE r.fileserver_id = fileservers.id)
         WHERE id {IN $1}";
    tx.query(sql).bind(Ids::of(evacuation.fileservers)).bind(evacuation.lost).execute().await?;
    Ok(())
}

/// Whether the fileserver is retired or lost, and so not expected to respond.
pub fn is_retired_or_lost(fileserver: &Fileserver, drains: &[Drain]) -> bool {
    fileserver.intent == Intent::Retire
        || drains.iter().any(|drain| drain.id == fileserver.id && drain.lost_at.is_some())
}

/// Returns all evacuations in progress.
pub async fn all(db: &Database) -> Result<Vec<Drain>> {
    // CROSS JOIN makes SQLite start from the few attempts instead of the fileserver's many
    // replicas.
    db.read(
        r#"/* drains::all */
           SELECT f.id, f.name, f.health,
                  f.drain_since AS since,
                  COALESCE(f.drain_replicas, 0) AS replicas,
                  COALESCE(f.drain_left, 0) AS "left",
                  COALESCE(f.drain_moved_at, f.drain_since) AS moved_at,
                  f.lost_at, f.processes, f.seen_at,
                  EXISTS (SELECT 1
                            FROM attempts a
                           CROSS JOIN replicas r
                           WHERE a.state = 'running'
                             AND r.repository_id = a.repository_id
                             AND r.fileserver_id = f.id) AS working
             FROM fileservers f
            WHERE f.intent = 'evacuate' AND f.drain_since IS NOT NULL
            ORDER BY f.name"#,
    )
    .fetch_all()
    .await
}

/// Updates each evacuation's remaining replica count and the time it last changed, and reports
/// those that are done to webhooks. Also sets the start time of evacuations begun by another
/// version. Returns the number of counts that changed.
pub async fn record_progress(db: &Database) -> Result<u64> {
    let evacuating: Vec<(FileserverId, bool)> = db
        .read(
            r"/* drains::evacuating */
              SELECT id, COALESCE(drain_left, 1) = 0 AND drain_reported IS DISTINCT FROM drain_since
                FROM fileservers
               WHERE intent = 'evacuate'",
        )
        .fetch_all()
        .await?;
    if evacuating.is_empty() {
        return Ok(0);
    }
    let changed = count_remaining(db).await?;
    if evacuating.iter().any(|&(_, is_unreported)| is_unreported) {
        for drain in all(db).await? {
            if evacuating.contains(&(drain.id, true)) && drain.is_done(drain.left) {
                let mut tx = Tx::begin(db).await?;
                webhook_events::fleet::add_drain_done(&mut tx, drain.id).await?;
                tx.commit().await?;
            }
        }
    }
    Ok(changed)
}

async fn count_remaining(db: &Database) -> Result<u64> {
    db.write(
        r"/* drains::record_progress */
          UPDATE fileservers
             SET drain_left = c.held,
                 (drain_since, drain_moved_at) =
                 (SELECT COALESCE(drain_since, now), now FROM clock),
                 drain_replicas = COALESCE(drain_replicas, c.held)
            FROM (SELECT f.id,
                         CASE
                           WHEN k.value > $1 THEN k.value
                           ELSE (SELECT count(*) FROM replicas r WHERE r.fileserver_id = f.id)
                         END AS held
                    FROM fileservers f
                    LEFT JOIN (SELECT name, CAST(sum(value) AS BIGINT) AS value
                                 FROM counters
                                GROUP BY name) k ON k.name = 'replicas@' || CAST(f.id AS TEXT)
                   WHERE f.intent = 'evacuate') AS c
           WHERE fileservers.id = c.id AND fileservers.drain_left IS DISTINCT FROM c.held",
    )
    .bind(EXACT_COUNT_LIMIT)
    .execute()
    .await
}

/// The number and total size of a fileserver's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ReplicaUsage {
    pub replicas: i64,
    /// Includes LFS objects. Each base counts once.
    pub bytes: ByteSize,
}

/// Reads every replica of the fileserver. For a large one, see [`approximate_replica_count`].
pub async fn replica_usage(db: &Database, id: FileserverId) -> Result<ReplicaUsage> {
    db.read(
        r"/* drains::replica_usage */
          SELECT CAST(COALESCE(sum(links), 0) AS BIGINT) AS replicas,
                 CAST(COALESCE(sum(bytes), 0) AS BIGINT) AS bytes
            FROM (SELECT count(*) AS links,
                         sum(bytes - shared_bytes
                             + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                          WHERE l.repository_id = r.repository_id), 0))
                           + max(shared_bytes) AS bytes
                    FROM replicas r
                   WHERE fileserver_id = $1
                   GROUP BY base_id) AS by_base",
    )
    .bind(id)
    .fetch_one()
    .await
}

/// Returns a fileserver's replica counter if it exceeds the threshold for exact counting.
pub async fn approximate_replica_count(db: &Database, id: FileserverId) -> Result<Option<i64>> {
    db.read(
        r"/* drains::approximate_replica_count */
          SELECT CAST(sum(value) AS BIGINT)
            FROM counters
           WHERE name = $1
          HAVING CAST(sum(value) AS BIGINT) > $2",
    )
    .bind(format!("replicas@{id}"))
    .bind(EXACT_COUNT_LIMIT)
    .optional_scalar()
    .await
}

/// Returns the next batch of repositories on a fileserver, ordered by ID.
async fn repositories_page(
    db: &Database,
    id: FileserverId,
    after: RepositoryId,
) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* drains::repositories_page */
          SELECT repository_id
            FROM replicas
           WHERE fileserver_id = $1 AND repository_id > $2
           ORDER BY repository_id
           LIMIT $3",
    )
    .bind(id)
    .bind(after)
    .bind(BATCH_SIZE)
    .scalars()
    .await
}

/// Confirms that a fileserver returned with an empty storage root. Marks its replicas as corrupt in
/// batches and only then adopts the new root, so that none is read or counted before it is rebuilt.
/// Safe to repeat after an interruption. Returns the number of replicas marked.
///
/// # Errors
/// Fails if the storage root has not changed.
pub async fn accept_empty(db: &Database, id: FileserverId) -> Result<u64> {
    let empty_since: Option<Option<Timestamp>> = db
        .read(
            r"/* drains::empty_since */
              SELECT empty_since
                FROM fileservers
               WHERE id = $1",
        )
        .bind(id)
        .optional_scalar()
        .await?;
    if empty_since.flatten().is_none() {
        return Err(DatabaseError::Rejected("its storage root has not changed".to_owned()));
    }

    let mut marked = 0;
    let mut after = RepositoryId(0);
    loop {
        let ids = repositories_page(db, id, after).await?;
        let Some(last) = ids.last().copied() else { break };
        let page = Ids::of(&ids);
        marked += retry_conflicts(|| try_invalidate(db, id, &page)).await?;
        after = last;
    }

    let mut tx = Tx::begin(db).await?;
    tx.query(
        r"/* drains::accept_root */
          UPDATE fileservers
             SET root_id = seen_root_id,
                 empty_since = NULL,
                 compared_start_id = NULL,
                 disk_token = NULL
           WHERE id = $1
             AND empty_since IS NOT NULL
             AND seen_root_id IS NOT NULL",
    )
    .bind(id)
    .execute()
    .await?;
    outages::update(&mut tx).await?;
    tx.commit().await?;
    Ok(marked)
}

/// Also marks replicas of removed repositories, which can no longer be used for an undelete.
async fn try_invalidate(db: &Database, id: FileserverId, page: &Ids) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    repository_lock::lock_all(&mut tx, page).await?;
    let sql = r"/* drains::invalidate_replicas */
        UPDATE replicas
           SET checksum = NULL,
               checksum_key = NULL,
               in_sync = FALSE,
               out_of_sync_since = COALESCE(out_of_sync_since, (SELECT now FROM clock))
         WHERE fileserver_id = $1
           AND repository_id {IN $2}
           AND state <> 'creating'";
    let marked = tx.query(sql).bind(id).bind(page).execute().await?;
    tx.commit().await?;
    Ok(marked)
}

/// A finding that blocks an evacuation because its repair cannot start or keeps failing.
#[derive(Debug, Clone, PartialEq, sqlx_macros::FromRow)]
pub struct DrainBlocker {
    pub repository: String,
    pub goal: String,
    pub state: FindingState,
    #[sqlx(json(nullable))]
    pub deferral: Option<Deferral>,
    /// The last failure message if attempts are failing; empty if its history has expired.
    pub failure: Option<String>,
}

/// Returns up to `limit` deferred or failing findings for the repositories on a fileserver.
/// Findings that need an operator come first. Findings of `ignored_repairs` are omitted.
///
/// Examines the fileserver's first `window` repositories, and those of the fleet's first `window`
/// stuck findings. Other replicas leave, so a blocked one eventually enters the window.
pub async fn blockers(
    db: &Database,
    id: FileserverId,
    ignored_repairs: &[&str],
    window: i64,
    limit: i64,
) -> Result<Vec<DrainBlocker>> {
    let ignored = Strings(ignored_repairs.iter().map(|&name| name.to_owned()).collect());
    let sql = r"/* drains::blockers */
        SELECT (SELECT COALESCE(p.removed_name, p.name)
                  FROM repositories p
                 WHERE p.id = f.repository_id) AS repository,
               f.goal, f.state, f.explanation AS deferral,
               CASE
                 WHEN f.tries > 0 AND f.repaired_at IS NULL
                 THEN COALESCE((SELECT h.message
                                  FROM attempt_history h
                                 WHERE h.finding_id = f.id AND h.outcome = 'failed'
                                 ORDER BY h.id DESC
                                 LIMIT 1),
                               '')
               END AS failure
          FROM explained_findings f
         WHERE f.repair IS NOT NULL
           AND f.repair {NOT IN $3}
           AND (f.state IN ('stuck', 'held')
                OR f.explanation IS NOT NULL
                OR f.tries > 0 AND f.repaired_at IS NULL)
           AND f.repository_id {IN (SELECT repository_id
                                      FROM (SELECT repository_id
                                              FROM replicas
                                             WHERE fileserver_id = $1
                                             ORDER BY repository_id
                                             LIMIT $4) a
                                     UNION
                                    SELECT repository_id
                                      FROM (SELECT repository_id
                                              FROM findings
                                             WHERE state = 'stuck'
                                             ORDER BY id
                                             LIMIT $4) b
                                     WHERE (SELECT TRUE
                                              FROM replicas r
                                             WHERE r.repository_id = b.repository_id
                                               AND r.fileserver_id = $1))}
         ORDER BY CASE
                    WHEN f.state = 'stuck' THEN 0
                    WHEN f.state = 'held' THEN 1
                    WHEN f.tries > 0 THEN 2
                    ELSE 3
                  END,
                  f.id
         LIMIT $2";
    db.read(sql).bind(id).bind(limit).bind(&ignored).bind(window).fetch_all().await
}

/// Returns the fileservers that were declared lost and are not retired yet.
pub async fn lost(db: &Database) -> Result<Vec<FileserverId>> {
    db.read(
        r"/* drains::lost */
          SELECT id
            FROM fileservers
           WHERE lost_at IS NOT NULL AND intent = 'evacuate'",
    )
    .scalars()
    .await
}

/// Deletes replica rows of lost fileservers for one batch of repositories with IDs above `after`. A
/// row is deleted only if the replication factor is met by live, in-sync, verified replicas on
/// countable online fileservers. The row of a removed repository stays while it is in sync and a
/// replacement is needed and possible. Returns the number deleted and the next cursor (`None` to
/// start over).
pub async fn delete_lost_replicas(
    db: &Database,
    after: RepositoryId,
) -> Result<(u64, Option<RepositoryId>)> {
    // Query each fileserver separately: a single query scanned all replicas, even though usually no
    // fileserver is lost.
    let mut stored = BTreeSet::new();
    for id in lost(db).await? {
        stored.extend(repositories_page(db, id, after).await?);
    }
    let batch_size = usize::try_from(BATCH_SIZE).unwrap_or(usize::MAX);
    let window: Vec<RepositoryId> = stored.into_iter().take(batch_size).collect();
    let Some(end) = window.last().copied() else { return Ok((0, None)) };
    let next_cursor = (window.len() >= batch_size).then_some(end);

    let deletable = select_deletable(db, &Ids::of(&window)).await?;
    if deletable.0.is_empty() {
        return Ok((0, next_cursor));
    }
    let deleted = retry_conflicts(|| try_delete(db, &deletable)).await?;
    Ok((deleted, next_cursor))
}

/// Selects, without locking, the repositories whose lost replica appears deletable. After a large
/// loss few qualify for days. Locking them all on every pass would delay pushes and write a row per
/// lock.
async fn select_deletable(db: &Database, ids: &Ids) -> Result<Ids> {
    let sql = r"/* drains::select_deletable */
        SELECT p.id
          FROM repositories p
         WHERE p.id {IN $1}
           AND (p.removed_at IS NOT NULL
                OR p.replication_factor <= (
                     SELECT count(*)
                       FROM replicas o
                       JOIN fileservers g ON g.id = o.fileserver_id
                      WHERE o.repository_id = p.id
                        AND o.state = 'live'
                        AND o.in_sync
                        AND o.verified_at IS NOT NULL
                        AND g.counts_for_replication
                        AND g.health = 'online'))";
    db.read(sql).bind(ids).scalars().await.map(Ids)
}

/// Rechecks the conditions of [`delete_lost_replicas`] under the repository locks and deletes.
async fn try_delete(db: &Database, ids: &Ids) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    repository_lock::lock_all(&mut tx, ids).await?;
    let sql = r"/* drains::delete_lost_replicas */
        DELETE FROM replicas
         WHERE repository_id {IN $1}
           AND fileserver_id IN (SELECT id
                                   FROM fileservers
                                  WHERE lost_at IS NOT NULL
                                    AND intent = 'evacuate'
                                    AND health <> 'online')
           AND (SELECT CASE
                         WHEN p.removed_at IS NULL
                         THEN NOT EXISTS (SELECT 1
                                            FROM pushes u
                                           WHERE u.repository_id = p.id AND u.state = 'open')
                              AND p.replication_factor <= (
                                    SELECT count(*)
                                      FROM replicas o
                                      JOIN fileservers g ON g.id = o.fileserver_id
                                     WHERE o.repository_id = p.id
                                       AND o.state = 'live'
                                       AND o.in_sync
                                       AND o.verified_at IS NOT NULL
                                       AND g.counts_for_replication
                                       AND g.health = 'online')
                         ELSE NOT replicas.in_sync
                              OR (SELECT count(*) = 0
                                         OR count(*) >= p.replication_factor
                                         OR count(CASE WHEN g.intent <> 'evacuate' THEN 1 END)
                                            >= (SELECT count(*)
                                                  FROM fileservers
                                                 WHERE intent IN ('serve', 'quiesce'))
                                    FROM replicas o
                                    JOIN fileservers g ON g.id = o.fileserver_id
                                   WHERE o.repository_id = p.id
                                     AND o.in_sync
                                     AND (g.lost_at IS NULL OR g.health = 'online'))
                       END
                  FROM repositories p
                 WHERE p.id = replicas.repository_id)
        RETURNING repository_id, fileserver_id";
    let deleted: Vec<(RepositoryId, FileserverId)> = tx.query(sql).bind(ids).fetch_all().await?;

    let mut by_fileserver: BTreeMap<FileserverId, Vec<RepositoryId>> = BTreeMap::new();
    for &(repository, fileserver) in &deleted {
        by_fileserver.entry(fileserver).or_default().push(repository);
    }
    for (fileserver, repositories) in by_fileserver {
        let sql = r"/* drains::record_lost_replicas */
            UPDATE repositories
               SET lost_replica_on = $2
             WHERE id {IN $1}";
        tx.query(sql).bind(Ids::of(&repositories)).bind(fileserver).execute().await?;
    }
    if !deleted.is_empty() {
        tombstone_empty_repositories(&mut tx, ids).await?;
    }
    tx.commit().await?;
    Ok(deleted.len() as u64)
}

/// Replaces removed repositories that have no replicas left with tombstones, as a purge does.
async fn tombstone_empty_repositories(tx: &mut Tx, ids: &Ids) -> Result<()> {
    let sql = r"/* drains::emptied */
        SELECT p.id
          FROM repositories p
         WHERE p.id {IN $1}
           AND p.removed_at IS NOT NULL
           AND NOT EXISTS (SELECT 1 FROM replicas r WHERE r.repository_id = p.id)";
    let emptied: Vec<RepositoryId> = tx.query(sql).bind(ids).scalars().await?;
    for id in emptied {
        tombstone_if_empty(tx, id).await?;
    }
    Ok(())
}
