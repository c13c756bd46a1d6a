//! Fleet-wide settings, which are read at every use, never cached. The replication factors are a
//! copy of those in `policy.toml`, for queries and for components that do not load revisions.

use trued_model::revision::ReplicationPolicy;

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Engine, Result};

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
        .await?;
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
        .await?;
    u32::try_from(factor).map_err(|_| {
        DatabaseError::InvalidData(format!("default replication factor is out of range: {factor}"))
    })
}

pub(crate) const MINIMUM: &str = r"/* fleet_settings::min_replication_factor */
    SELECT min_replication_factor
      FROM fleet_settings
     WHERE id = 1";

/// Returns the lowest replication factor that a repository may be given.
pub async fn min_replication_factor(db: &Database) -> Result<u32> {
    let factor: i64 = db.read(MINIMUM).scalar().await?;
    u32::try_from(factor).map_err(|_| {
        DatabaseError::InvalidData(format!("minimum replication factor is out of range: {factor}"))
    })
}

/// Publishes `fleet.max_utilization`, in percent, to goals.
pub async fn publish_max_utilization(db: &Database, percent: i64) -> Result<()> {
    let sql = r"/* fleet_settings::publish_max_utilization */
        UPDATE fleet_settings
           SET max_utilization = $1
         WHERE max_utilization <> $1";
    db.write(sql).bind(percent).execute().await.map(drop)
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
    .await?;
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
    .await?;
    Ok(())
}
