//! Resets a synthetic fleet for the next benchmark. A large fleet takes longer to generate than to
//! measure, and is too big to keep a second copy.
use super::{execute_ddl, reference_time};
use crate::transaction::{Tx, within};
use crate::{Database, DatabaseError, SqlContext, Result};

/// Deletes the findings, attempts and new replicas left by benchmarks, and sets the database clock
/// to the fleet's reference time. Otherwise checks would fall due, and stale replicas would age,
/// while a large fleet is generated.
///
/// # Errors
/// Fails without changing anything if there is no synthetic fleet, if original replicas were
/// removed, or on a database error.
pub async fn restore(db: &Database) -> Result<()> {
    let doing = "restoring the synthetic fleet";
    reference_time(db).await?;
    let mut tx = Tx::begin(db).await?;
    let truncate = tx.engine().sql(
        "/* synthetic_fleet::work, sqlite */ SELECT 'DELETE FROM ' || name FROM sqlite_master WHERE type = 'table' AND name IN \
            ('attempts', 'attempt_history', 'brakes', 'evaluations', 'finding_history', 'findings', 'goal_states', \
             'inventory', 'leases', 'observations', 'quarantine')",
        "/* synthetic_fleet::work, postgres */ SELECT 'TRUNCATE ' || tablename FROM pg_tables WHERE schemaname = current_schema() \
            AND tablename IN \
            ('attempts', 'attempt_history', 'brakes', 'evaluations', 'finding_history', 'findings', 'goal_states', \
             'inventory', 'leases', 'observations', 'quarantine')",
    );
    // All tables and views use this clock, so the timestamps of a benchmark stay consistent.
    let clock = tx.engine().sql(
        "/* synthetic_fleet::clock, sqlite */ SELECT 'DROP VIEW clock' UNION ALL \
         SELECT 'CREATE VIEW clock AS SELECT CAST(unixepoch(''subsec'') * 1000 AS INTEGER) - ' \
                || CAST(CAST(unixepoch('subsec') * 1000 AS INTEGER) - created_at AS TEXT) || ' AS now' \
           FROM fleet WHERE id = 1",
        "/* synthetic_fleet::clock, postgres */ SELECT 'CREATE OR REPLACE VIEW clock AS \
                SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT) - ' \
                || CAST(CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT) - created_at AS TEXT) || ' AS now' \
           FROM fleet WHERE id = 1",
    );
    for text in [truncate, clock] {
        let found: Vec<String> =
            within!(&mut tx, c => sqlx::query_scalar(text).fetch_all(c).await).sql_context(doing)?;
        for text in found {
            execute_ddl(&mut tx, text).await?;
        }
    }
    within!(&mut tx, c => sqlx::query(
        "/* synthetic_fleet::copies */ DELETE FROM replicas WHERE repository_id IN (SELECT id FROM repositories WHERE miscounted) \
            AND state_since > (SELECT created_at FROM fleet WHERE id = 1)",
    )
    .execute(c).await.map(drop))
    .sql_context(doing)?;
    let incomplete: i64 = within!(&mut tx, c => sqlx::query_scalar(
        "/* synthetic_fleet::short */ SELECT count(*) FROM repositories WHERE miscounted",
    )
    .fetch_one(c).await)
    .sql_context(doing)?;
    if incomplete > 0 {
        return Err(DatabaseError::Rejected(format!(
            "replicas of {incomplete} repositories were removed from the synthetic fleet: run `trued bench fleet` on an empty database to create a new one"
        )));
    }
    tx.commit().await
}
