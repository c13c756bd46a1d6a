//! Fleet-wide settings, which are read at every use, never cached. The replication factors are a
//! copy of those in `policy.toml`, for queries and for components that do not load revisions.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::circuit_breaker::{BreakerObservation, REBUILT, REBUILT_CAUSE};
use trued_model::revision::ReplicationPolicy;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::{Database, DatabaseError, Engine, Result, SqlContext, circuit_breakers};

/// Locks the settings row until the transaction ends, to serialize changes to rows that may not
/// exist yet. Does nothing on SQLite, where the transaction already holds the write lock.
pub(crate) async fn lock(tx: &mut Tx) -> Result<()> {
    if tx.engine() == Engine::Postgres {
        tx.query(
            r"/* fleet_settings::lock, postgres */
              SELECT id
                FROM fleet_settings
                 FOR UPDATE",
        )
        .execute()
        .await
        .sql_context("locking the fleet settings")?;
    }
    Ok(())
}

/// Returns the replication factor of new repositories that do not request one.
pub async fn default_replication_factor(db: &Database) -> Result<u32> {
    let factor: i64 = db
        .read(
            r"/* fleet_settings::default_replication_factor */
              SELECT default_replication_factor
                FROM fleet_settings
               WHERE id = 1",
        )
        .scalar()
        .await
        .sql_context("reading the default replication factor")?;
    u32::try_from(factor).map_err(|_| {
        DatabaseError::InvalidData(format!("default replication factor is out of range: {factor}"))
    })
}

const MINIMUM: &str = r"/* fleet_settings::min_replication_factor */
    SELECT min_replication_factor
      FROM fleet_settings
     WHERE id = 1";

/// Returns the lowest replication factor that a repository may be given.
pub async fn min_replication_factor(db: &Database) -> Result<u32> {
    let factor: i64 =
        db.read(MINIMUM).scalar().await.sql_context("reading the minimum replication factor")?;
    u32::try_from(factor).map_err(|_| {
        DatabaseError::InvalidData(format!("minimum replication factor is out of range: {factor}"))
    })
}

/// Sets the factors without storing a revision, for scratch databases.
pub async fn set_factors(db: &Database, factors: ReplicationPolicy) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    store_factors(&mut tx, factors).await?;
    tx.commit().await
}

pub(crate) async fn store_factors(tx: &mut Tx, factors: ReplicationPolicy) -> Result<()> {
    tx.query(
        r"/* fleet_settings::store_factors */
          UPDATE fleet_settings
             SET default_replication_factor = $1,
                 min_replication_factor = $2
           WHERE id = 1 AND (default_replication_factor <> $1 OR min_replication_factor <> $2)",
    )
    .bind(i64::from(factors.default))
    .bind(i64::from(factors.minimum))
    .execute()
    .await
    .sql_context("storing the fleet's replication factors")?;
    Ok(())
}

/// Requeues the goal's findings that the old minimum blocked. The planner checks them again.
pub(crate) async fn retry_below_minimum(tx: &mut Tx, goal: &str) -> Result<()> {
    tx.query(
        r"/* fleet_settings::retry_below_minimum */
          UPDATE findings
             SET state = 'waiting',
                 deferral = NULL,
                 next_at = (SELECT now FROM clock)
           WHERE goal = $1
             AND state IN ('waiting', 'stuck')
             AND deferral->>'reason' LIKE '%below the fleet''s minimum%'",
    )
    .bind(goal)
    .execute()
    .await
    .sql_context("retrying findings below the old minimum")?;
    Ok(())
}

/// Returns whether no operator has applied goals since the database was rebuilt from the disks.
pub async fn awaits_goals(db: &Database) -> Result<bool> {
    db.read(
        r"/* fleet_settings::awaits_goals */
          SELECT rebuilt_at IS NOT NULL
            FROM fleet_settings
           WHERE id = 1",
    )
    .scalar()
    .await
    .sql_context("checking for a rebuilt database")
}

/// Records a rebuild and trips its breaker, if the database lacks repositories or fileservers and
/// has never had an operator's goals. Call it before filling the database.
pub async fn mark_rebuilt_if_empty(db: &Database) -> Result<()> {
    retry_conflicts(|| try_mark_rebuilt(db)).await
}

async fn try_mark_rebuilt(db: &Database) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let marked: Option<Timestamp> = tx
        .query(
            r"/* fleet_settings::mark_rebuilt */
              UPDATE fleet_settings
                 SET rebuilt_at = (SELECT now FROM clock)
               WHERE id = 1
                 AND rebuilt_at IS NULL
                 AND ((SELECT min(id) FROM repositories) IS NULL
                      OR (SELECT min(id) FROM fileservers) IS NULL)
                 AND NOT EXISTS (SELECT 1
                                   FROM revision_files
                                  WHERE origin = 'operator' AND path <> 'policy.toml')
              RETURNING rebuilt_at",
        )
        .optional_scalar()
        .await
        .sql_context("recording a rebuild")?;
    // Dispatch would trip the breaker too, but health must not depend on a dispatch round.
    if let Some(at) = marked {
        let cause = Some(REBUILT_CAUSE.to_owned());
        let observation =
            BreakerObservation { cause, at, reset_count: 1, reset_delay: Duration::ZERO };
        circuit_breakers::apply_observation(&mut tx, REBUILT, &observation).await?;
    }
    tx.commit().await
}
