//! The table `suspect`, kept equal to the view `suspects` by differences.
//!
//! Goals join the table and not the view, so that the planner knows its size. Only what
//! differs is written: in a quiet fleet a refresh writes nothing. Beside what the view
//! gives it holds the audit's slice, and what the audit found that the view does not give;
//! neither is ever slight, so that every goal looks at them.
use super::transaction::{Tx, retrying, within};
use super::{Database, Doing, Engine, Pools, Result};

pub mod audit;
pub mod populations;

/// Changed rows from which new statistics are worth their price.
const MUCH: u64 = 1_000;
const DOING: &str = "refreshing the suspects";

/// What a refresh did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Refreshed {
    /// Rows put in, or of which something else is to be said.
    pub added: u64,
    /// Rows taken out.
    pub removed: u64,
}

/// Makes the table equal to the view and the audit's slice, in one transaction; analyzes it when it changed much.
///
/// # Errors
/// When the engine fails; then goals over suspects are unknown.
pub async fn refresh(db: &Database) -> Result<Refreshed> {
    let refreshed = retrying!(change(db).await)?;
    if refreshed.added + refreshed.removed >= MUCH {
        analyze(db).await?;
    }
    Ok(refreshed)
}

async fn change(db: &Database) -> Result<Refreshed> {
    let mut tx = Tx::begin(db).await?;
    let Refreshed { added, removed } = match tx.engine() {
        Engine::Sqlite => in_two_passes(&mut tx).await?,
        Engine::Postgres => in_one_pass(&mut tx).await?,
    };
    let sliced = within!(&mut tx, c => sqlx::query(
        "/* suspects::add_slice */ INSERT INTO suspect (repository_id) SELECT p.id FROM repositories p \
          WHERE p.id > (SELECT value FROM counters WHERE name = 'audit_after') \
            AND p.id <= (SELECT value FROM counters WHERE name = 'audit_until') \
            AND NOT EXISTS (SELECT 1 FROM suspect s WHERE s.repository_id = p.id AND NOT s.slight) \
             ON CONFLICT (repository_id) DO UPDATE SET slight = FALSE, amiss_on = NULL, wanted = NULL, replica_count = NULL",
    )
    .execute(c).await.map(|done| done.rows_affected()))
    .doing(DOING)?;
    tx.commit().await?;
    Ok(Refreshed { added: added + sliced, removed })
}

/// All but the audit's slice.
async fn in_two_passes(tx: &mut Tx) -> Result<Refreshed> {
    let added = within!(&mut *tx, c => sqlx::query(
        "/* suspects::add */ INSERT INTO suspect (repository_id, slight, amiss_on, wanted, replica_count) \
         SELECT * FROM \
           (SELECT repository_id, slight, amiss_on, wanted, replica_count FROM suspects \
             WHERE NOT (repository_id > (SELECT value FROM counters WHERE name = 'audit_after') \
                    AND repository_id <= (SELECT value FROM counters WHERE name = 'audit_until')) \
            EXCEPT SELECT repository_id, slight, amiss_on, wanted, replica_count FROM suspect) AS d \
          WHERE TRUE ORDER BY repository_id \
             ON CONFLICT (repository_id) DO UPDATE SET slight = excluded.slight, amiss_on = excluded.amiss_on, \
                wanted = excluded.wanted, replica_count = excluded.replica_count WHERE NOT suspect.drift",
    )
    .execute(c).await.map(|done| done.rows_affected()))
    .doing(DOING)?;
    let removed = within!(&mut *tx, c => sqlx::query(
        "/* suspects::remove */ DELETE FROM suspect WHERE repository_id IN \
         (SELECT repository_id FROM suspect \
           WHERE NOT (repository_id > (SELECT value FROM counters WHERE name = 'audit_after') \
                  AND repository_id <= (SELECT value FROM counters WHERE name = 'audit_until')) \
             AND NOT (drift AND EXISTS (SELECT 1 FROM findings n WHERE n.repository_id = suspect.repository_id)) \
          EXCEPT SELECT repository_id FROM suspects)",
    )
    .execute(c).await.map(|done| done.rows_affected()))
    .doing(DOING)?;
    Ok(Refreshed { added, removed })
}

/// The same, by sorting and merging: the planner takes the view for 200 rows whatever it holds, and hashes that were made for
/// so few took twice as long for a dark rack's millions. New rows, which have no `drift` yet, go in without a look for
/// conflicts: there can be none under the lock.
async fn in_one_pass(tx: &mut Tx) -> Result<Refreshed> {
    // Two refreshes at once would put in the same rows. Readers do not wait for this.
    for text in [
        "/* suspects::alone, postgres */ LOCK TABLE suspect IN SHARE ROW EXCLUSIVE MODE",
        "/* suspects::plan, postgres */ SELECT set_config('work_mem', '64MB', true), \
                set_config('enable_hashagg', 'off', true), set_config('enable_hashjoin', 'off', true)",
    ] {
        within!(&mut *tx, c => sqlx::query(text).execute(c).await.map(drop)).doing(DOING)?;
    }
    let (added, removed): (i64, i64) = within!(tx, c => sqlx::query_as(
        "/* suspects::change, postgres */ WITH differing AS MATERIALIZED ( \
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
    .doing(DOING)?;
    Ok(Refreshed { added: added.unsigned_abs(), removed: removed.unsigned_abs() })
}

/// `SQLite` plans these joins by primary key whatever the size; `PostgreSQL` must know it.
async fn analyze(db: &Database) -> Result<()> {
    if let Pools::Postgres(server) = db.pools() {
        sqlx::query("/* suspects::analyze, postgres */ ANALYZE suspect, fileservers")
            .execute(&server.pool())
            .await
            .doing("analyzing the suspects")?;
    }
    Ok(())
}
