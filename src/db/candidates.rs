//! Maintains the candidates table (`suspect`) as an incremental materialization of the `suspects`
//! view.
//!
//! Goals join the table instead of the view so that the planner knows its size. Only differences
//! are written, so a refresh in a quiet fleet writes nothing. The table also contains the current
//! background scan batch and any repositories that the scan found but the view missed. Neither kind
//! is marked single-fault, so every goal examines them.
use super::transaction::{Tx, retrying, within};
use super::{Database, SqlContext, Engine, Pools, Result};

pub mod background_scan;
pub mod populations;

/// Number of changed rows that justifies updating statistics.
const ANALYZE_THRESHOLD: u64 = 1_000;
const CONTEXT: &str = "refreshing candidates";

/// Changes made by a refresh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RefreshSummary {
    /// Rows inserted or updated.
    pub added: u64,
    /// Rows deleted.
    pub removed: u64,
}

/// Synchronizes the table with the view and the background scan batch in one transaction, and
/// analyzes it after large changes.
///
/// # Errors
/// Fails on a database error. Goals that use candidates then become unknown.
pub async fn refresh(db: &Database) -> Result<RefreshSummary> {
    let summary = retrying!(try_refresh(db).await)?;
    if summary.added + summary.removed >= ANALYZE_THRESHOLD {
        analyze(db).await?;
    }
    Ok(summary)
}

async fn try_refresh(db: &Database) -> Result<RefreshSummary> {
    let mut tx = Tx::begin(db).await?;
    let RefreshSummary { added, removed } = match tx.engine() {
        Engine::Sqlite => sync_in_two_passes(&mut tx).await?,
        Engine::Postgres => sync_in_one_pass(&mut tx).await?,
    };
    let batch_added = within!(&mut tx, c => sqlx::query(
        "/* candidates::add_slice */ INSERT INTO suspect (repository_id) SELECT p.id FROM repositories p \
          WHERE p.id > (SELECT value FROM counters WHERE name = 'audit_after') \
            AND p.id <= (SELECT value FROM counters WHERE name = 'audit_until') \
            AND NOT EXISTS (SELECT 1 FROM suspect s WHERE s.repository_id = p.id AND NOT s.slight) \
             ON CONFLICT (repository_id) DO UPDATE SET slight = FALSE, amiss_on = NULL, wanted = NULL, replica_count = NULL",
    )
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context(CONTEXT)?;
    tx.commit().await?;
    Ok(RefreshSummary { added: added + batch_added, removed })
}

/// Synchronizes all rows outside the background scan batch.
async fn sync_in_two_passes(tx: &mut Tx) -> Result<RefreshSummary> {
    let added = within!(&mut *tx, c => sqlx::query(
        "/* candidates::add */ INSERT INTO suspect (repository_id, slight, amiss_on, wanted, replica_count) \
         SELECT * FROM \
           (SELECT repository_id, slight, amiss_on, wanted, replica_count FROM suspects \
             WHERE NOT (repository_id > (SELECT value FROM counters WHERE name = 'audit_after') \
                    AND repository_id <= (SELECT value FROM counters WHERE name = 'audit_until')) \
            EXCEPT SELECT repository_id, slight, amiss_on, wanted, replica_count FROM suspect) AS d \
          WHERE TRUE ORDER BY repository_id \
             ON CONFLICT (repository_id) DO UPDATE SET slight = excluded.slight, amiss_on = excluded.amiss_on, \
                wanted = excluded.wanted, replica_count = excluded.replica_count WHERE NOT suspect.drift",
    )
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context(CONTEXT)?;
    let removed = within!(&mut *tx, c => sqlx::query(
        "/* candidates::remove */ DELETE FROM suspect WHERE repository_id IN \
         (SELECT repository_id FROM suspect \
           WHERE NOT (repository_id > (SELECT value FROM counters WHERE name = 'audit_after') \
                  AND repository_id <= (SELECT value FROM counters WHERE name = 'audit_until')) \
             AND NOT (drift AND EXISTS (SELECT 1 FROM findings n WHERE n.repository_id = suspect.repository_id)) \
          EXCEPT SELECT repository_id FROM suspects)",
    )
    .execute(c).await.map(|result| result.rows_affected()))
    .sql_context(CONTEXT)?;
    Ok(RefreshSummary { added, removed })
}

/// PostgreSQL variant of [`sync_in_two_passes`] that uses a merge join. The planner always
/// estimates 200 rows for the view, and hash tables sized for that took twice as long on the
/// millions of rows after a rack failure. New rows, recognizable by a NULL `drift`, need no
/// conflict check because the table is locked.
async fn sync_in_one_pass(tx: &mut Tx) -> Result<RefreshSummary> {
    // Concurrent refreshes would insert the same rows. This lock does not block readers.
    for sql in [
        "/* candidates::alone, postgres */ LOCK TABLE suspect IN SHARE ROW EXCLUSIVE MODE",
        "/* candidates::plan, postgres */ SELECT set_config('work_mem', '64MB', true), \
                set_config('enable_hashagg', 'off', true), set_config('enable_hashjoin', 'off', true)",
    ] {
        within!(&mut *tx, c => sqlx::query(sql).execute(c).await.map(drop)).sql_context(CONTEXT)?;
    }
    let (added, removed): (i64, i64) = within!(tx, c => sqlx::query_as(
        "/* candidates::try_refresh, postgres */ WITH differing AS MATERIALIZED ( \
           SELECT repository_id, v.slight, v.amiss_on, v.wanted, v.replica_count, s.drift \
             FROM suspects v FULL JOIN suspect s USING (repository_id) \
            WHERE (v.slight, v.amiss_on, v.wanted, v.replica_count) \
                  IS DISTINCT FROM (s.slight, s.amiss_on, s.wanted, s.replica_count) \
              AND NOT (repository_id > (SELECT value FROM counters WHERE name = 'audit_after') \
                   AND repository_id <= (SELECT value FROM counters WHERE name = 'audit_until'))), \
         added AS (INSERT INTO suspect (repository_id, slight, amiss_on, wanted, replica_count) \
           SELECT repository_id, slight, amiss_on, wanted, replica_count FROM differing \
            WHERE drift IS NULL ORDER BY repository_id RETURNING 1), \
         changed AS (INSERT INTO suspect (repository_id, slight, amiss_on, wanted, replica_count) \
           SELECT repository_id, slight, amiss_on, wanted, replica_count FROM differing \
            WHERE slight IS NOT NULL AND NOT drift ORDER BY repository_id \
               ON CONFLICT (repository_id) DO UPDATE SET slight = excluded.slight, amiss_on = excluded.amiss_on, \
                  wanted = excluded.wanted, replica_count = excluded.replica_count RETURNING 1), \
         removed AS (DELETE FROM suspect WHERE repository_id = ANY(ARRAY( \
           SELECT d.repository_id FROM differing d WHERE d.slight IS NULL \
              AND NOT (d.drift AND EXISTS (SELECT 1 FROM findings n WHERE n.repository_id = d.repository_id)))) \
           RETURNING 1) \
         SELECT (SELECT count(*) FROM added) + (SELECT count(*) FROM changed), (SELECT count(*) FROM removed)",
    )
    .fetch_one(c).await)
    .sql_context(CONTEXT)?;
    Ok(RefreshSummary { added: added.unsigned_abs(), removed: removed.unsigned_abs() })
}

/// Updates PostgreSQL's statistics. SQLite plans these joins by primary key regardless of size.
async fn analyze(db: &Database) -> Result<()> {
    if let Pools::Postgres(server) = db.pools() {
        sqlx::query("/* candidates::analyze, postgres */ ANALYZE suspect, fileservers")
            .execute(&server.pool())
            .await
            .sql_context("analyzing candidates")?;
    }
    Ok(())
}
