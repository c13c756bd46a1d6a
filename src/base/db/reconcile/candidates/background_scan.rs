//! The background scan, which adds successive batches of repository IDs to the candidates.
//!
//! One full pass finds any error in the candidate set. A repository's cached replica and rack
//! counts are corrected when its batch starts. A violation that a goal finds in the batch but the
//! view missed is counted as drift, and its repository remains a candidate while it has an open
//! finding.
//!
//! The scan also applies a change of a rack's zone to `uneven_from`, and so paces the moves that
//! follow.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::finding::Subject;
use trued_model::id::EvaluationId;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::repository_lock::IN_ID_ORDER;
use crate::{Database, Engine, Result};

/// Upper bound of the last batch in a pass. It is open-ended so that it includes new IDs.
const UNBOUNDED: i64 = i64::MAX;
/// Repositories whose counts are corrected per transaction.
const CORRECTION_BATCH_SIZE: i64 = 1_000;
/// Maximum number of correction transactions per batch. The next pass corrects the rest.
const MAX_CORRECTION_BATCHES: usize = 100;

/// A range of repository IDs, and the number corrected when it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanBatch {
    /// Exclusive lower bound.
    pub after: i64,
    /// Inclusive upper bound.
    pub until: i64,
    /// Number of repositories whose counts were corrected.
    pub corrected: i64,
}

/// Returns the current batch, which is empty before the first one starts.
pub async fn current_batch(db: &Database) -> Result<ScanBatch> {
    let Position { after, until, .. } = read_position(db).await?;
    Ok(ScanBatch { after, until, corrected: 0 })
}

/// Returns the total drift found so far: violations that the view missed, plus incorrect counts.
pub async fn total_drift(db: &Database) -> Result<i64> {
    db.read(
        r"/* candidates::drift */
          SELECT value
            FROM counters
           WHERE name = 'scan_drift'",
    )
    .scalar()
    .await
}

/// Advances to the next batch of `size` IDs and corrects its repositories' counts. Returns `None`
/// if the current batch is younger than `period`. The next refresh adds the batch to the
/// candidates.
pub async fn advance(db: &Database, size: i64, period: Duration) -> Result<Option<ScanBatch>> {
    let current = read_position(db).await?;
    // A start time in the future predates a backward clock step.
    if current.started_at <= current.now && current.now.since(current.started_at) < period {
        return Ok(None);
    }

    let after = if current.until == UNBOUNDED { 0 } else { current.until };
    let until = find_batch_end(db, after, size.max(1)).await?;

    let mut corrected = 0;
    let mut checked_until = after;
    for _ in 0..MAX_CORRECTION_BATCHES {
        let incorrect = find_miscounted(db, checked_until, until).await?;
        let Some(&last) = incorrect.0.last() else { break };
        checked_until = last;
        corrected += retry_conflicts(|| correct_counts(db, &incorrect)).await?;
    }

    let batch = ScanBatch { after, until, corrected };
    retry_conflicts(|| store_batch(db, batch)).await?;
    Ok(Some(batch))
}

/// The bounds and the start of the current batch, and the database time.
#[derive(sqlx_macros::FromRow)]
struct Position {
    after: i64,
    until: i64,
    started_at: Timestamp,
    now: Timestamp,
}

async fn read_position(db: &Database) -> Result<Position> {
    db.read(
        r"/* candidates::position */
          SELECT (SELECT value FROM counters WHERE name = 'scan_after') AS after,
                 (SELECT value FROM counters WHERE name = 'scan_until') AS until,
                 (SELECT value FROM counters WHERE name = 'scan_at') AS started_at,
                 (SELECT now FROM clock) AS now",
    )
    .fetch_one()
    .await
}

async fn find_batch_end(db: &Database, after: i64, size: i64) -> Result<i64> {
    let last: Option<i64> = db
        .read(
            r"/* candidates::upper_bound */
              SELECT id
                FROM repositories
               WHERE id > $1
               ORDER BY id
               LIMIT 1
              OFFSET $2",
        )
        .bind(after)
        .bind(size - 1)
        .optional_scalar()
        .await?;
    Ok(last.unwrap_or(UNBOUNDED))
}

/// Returns repositories in the range whose cached counts differ from their replicas. Takes no
/// locks, so the result may be outdated. The view `zone_evenness` is too slow for a whole batch, so
/// the query repeats its formula.
async fn find_miscounted(db: &Database, after: i64, until: i64) -> Result<Ids> {
    db.read(
        r"/* candidates::miscounted */
          SELECT id
            FROM (SELECT p.id, p.replica_count, p.rack_count, p.uneven_from,
                         count(r.fileserver_id) AS in_zone,
                         count(DISTINCT f.rack_id) AS racks
                    FROM repositories p
                    LEFT JOIN replicas r
                      ON r.repository_id = p.id
                     AND r.repository_id > $1
                     AND r.repository_id <= $2
                    LEFT JOIN fileservers f ON f.id = r.fileserver_id
                    LEFT JOIN racks k ON k.id = f.rack_id
                   WHERE p.id > $1 AND p.id <= $2
                   GROUP BY p.id, k.zone) AS z
           GROUP BY id
          HAVING sum(in_zone) <> max(replica_count)
              OR sum(racks) <> max(rack_count)
              OR COALESCE(max(uneven_from), 0)
                   <> CASE
                        WHEN max(in_zone) < 2 THEN 0
                        WHEN NOT EXISTS (SELECT 1 FROM racks WHERE zone IS NOT NULL) THEN 0
                        WHEN max(in_zone) - min(in_zone) >= 2 THEN count(*)
                        ELSE count(*) + 1
                      END
           ORDER BY id
           LIMIT $3",
    )
    .bind(after)
    .bind(until)
    .bind(CORRECTION_BATCH_SIZE)
    .scalars()
    .await
    .map(Ids)
}

/// Recounts under the repository locks. All replica writers take these locks first, so the result
/// is exact.
async fn correct_counts(db: &Database, incorrect: &Ids) -> Result<i64> {
    let mut tx = Tx::begin(db).await?;
    // On SQLite, the transaction already holds the database's write lock.
    if tx.engine() == Engine::Postgres {
        tx.query_locking(IN_ID_ORDER, "FOR UPDATE").bind(incorrect).execute().await?;
    }

    let sql = r"/* candidates::correct_counts */
        UPDATE repositories
           SET replica_count = c.replicas, rack_count = c.racks
          FROM (SELECT j.value AS id,
                       count(r.fileserver_id) AS replicas,
                       count(DISTINCT f.rack_id) AS racks
                  FROM {sqlite: json_each($1) j}
                       {postgres: unnest(CAST($1 AS BIGINT[])) AS j (value)}
                  LEFT JOIN replicas r ON r.repository_id = j.value
                  LEFT JOIN fileservers f ON f.id = r.fileserver_id
                 GROUP BY j.value) c
         WHERE repositories.id = c.id AND (replica_count <> c.replicas OR rack_count <> c.racks)";
    let corrected = tx.query(sql).bind(incorrect).execute().await?;

    // This is not drift: no trigger updates the column when a rack changes its zone.
    let sql = r"/* candidates::correct_evenness */
        UPDATE repositories
           SET uneven_from = (SELECT u.uneven_from
                                FROM zone_evenness u
                               WHERE u.repository_id = repositories.id)
         WHERE id {IN $1}";
    tx.query(sql).bind(incorrect).execute().await?;
    tx.commit().await?;
    Ok(i64::try_from(corrected).unwrap_or(i64::MAX))
}

async fn store_batch(db: &Database, batch: ScanBatch) -> Result<()> {
    db.write(
        r"/* candidates::record_batch */
          UPDATE counters
             SET value = CASE name
                           WHEN 'scan_after' THEN $1
                           WHEN 'scan_until' THEN $2
                           WHEN 'scan_at' THEN (SELECT now FROM clock)
                           ELSE value + $3
                         END
           WHERE name IN ('scan_after', 'scan_until', 'scan_at')
              OR (name = 'scan_drift' AND $3 > 0)",
    )
    .bind(batch.after)
    .bind(batch.until)
    .bind(batch.corrected)
    .execute()
    .await?;
    Ok(())
}

/// Returns up to `limit` subjects in the batch for which an evaluation opened findings although the
/// view does not supply their repositories to the goal. `skips_single_fault` is set if the goal
/// ignores single-fault candidates. Some subjects may have been repaired since.
pub async fn missed_subjects(
    db: &Database,
    goal: &str,
    evaluation: EvaluationId,
    batch: ScanBatch,
    skips_single_fault: bool,
    limit: i64,
) -> Result<Vec<Subject>> {
    // EXCEPT reads each side once. With stale statistics, an anti-join would evaluate the view once
    // per finding.
    db.read(
        r"/* candidates::missed */
          WITH missed AS MATERIALIZED (
            SELECT repository_id
              FROM findings
             WHERE goal = $1
               AND opened_evaluation = $2
               AND repository_id > $3
               AND repository_id <= $4
            EXCEPT
            SELECT repository_id
              FROM live_candidates
             WHERE repository_id > $3
               AND repository_id <= $4
               AND NOT (single_fault AND $6)
             ORDER BY repository_id
             LIMIT $5
          )
          SELECT n.subject
            FROM missed m
           CROSS JOIN findings n
           WHERE n.repository_id = m.repository_id
             AND n.goal = $1
             AND n.opened_evaluation = $2
           ORDER BY n.id
           LIMIT $5",
    )
    .bind(goal)
    .bind(evaluation)
    .bind(batch.after)
    .bind(batch.until)
    .bind(limit)
    .bind(skips_single_fault)
    .scalars()
    .await
}

/// Counts these repositories as drift and keeps them as candidates while they have open findings.
pub async fn record_drift(db: &Database, repositories: &[i64]) -> Result<()> {
    retry_conflicts(|| try_record_drift(db, repositories)).await
}

async fn try_record_drift(db: &Database, repositories: &[i64]) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* candidates::mark_drift */
        UPDATE candidates
           SET drift = TRUE,
               single_fault = FALSE,
               faulty_fileserver_id = NULL,
               replication_factor = NULL,
               replica_count = NULL
         WHERE repository_id {IN $1}";
    let ids = Ids(repositories.to_vec());
    tx.query(sql).bind(&ids).execute().await?;
    count_drift(&mut tx, i64::try_from(repositories.len()).unwrap_or(i64::MAX)).await?;
    tx.commit().await
}

pub(super) async fn count_drift(tx: &mut Tx, count: i64) -> Result<()> {
    tx.query(
        r"/* candidates::count_drift */
          UPDATE counters
             SET value = value + $1
           WHERE name = 'scan_drift'",
    )
    .bind(count)
    .execute()
    .await?;
    Ok(())
}
