//! Fleet-wide settings that operators change at run time. They are read at every use, never cached.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::circuit_breaker::{BreakerObservation, REBUILT, REBUILT_CAUSE};

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::{
    Database, DatabaseError, Engine, Result, SqlContext, budgets, circuit_breakers, goal_overrides,
};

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

/// A new minimum replication factor.
#[derive(Debug, Clone, Copy)]
pub struct NewMinimum<'a> {
    pub factor: u32,
    /// The goals that set replication factors. A lower minimum revokes their
    /// [allowances](crate::budgets), because no confirmation covered what the old one blocked.
    pub goals: &'a [String],
}

/// Sets the default replication factor, and the minimum if one is given. Existing repositories and
/// started imports keep their factor.
///
/// # Errors
/// Fails if the schema does not allow a value, or the default would be below the minimum.
pub async fn set_default_replication_factor(
    db: &Database,
    replication_factor: u32,
    minimum: Option<NewMinimum<'_>>,
) -> Result<()> {
    retry_conflicts(|| try_set_factors(db, replication_factor, minimum)).await
}

async fn try_set_factors(
    db: &Database,
    replication_factor: u32,
    minimum: Option<NewMinimum<'_>>,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    if let Some(minimum) = minimum {
        // Also orders changes of the minimum, so that the old value stays valid.
        goal_overrides::lock(&mut tx).await?;
        let old: i64 = tx
            .query(MINIMUM)
            .scalar()
            .await
            .sql_context("reading the minimum replication factor")?;
        if i64::from(minimum.factor) < old {
            for goal in minimum.goals {
                budgets::store_allowance(&mut tx, goal, None).await?;
                retry_below_minimum(&mut tx, goal).await?;
            }
        }
    }
    tx.query(
        r"/* fleet_settings::set_default_replication_factor */
          UPDATE fleet_settings
             SET default_replication_factor = $1,
                 min_replication_factor = COALESCE(CAST($2 AS BIGINT), min_replication_factor)
           WHERE id = 1",
    )
    .bind(i64::from(replication_factor))
    .bind(minimum.map(|minimum| i64::from(minimum.factor)))
    .execute()
    .await
    .sql_context("setting the default replication factor")?;
    tx.commit().await
}

/// Requeues the goal's findings that the old minimum blocked. The planner checks them again.
async fn retry_below_minimum(tx: &mut Tx, goal: &str) -> Result<()> {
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
                 AND NOT EXISTS (SELECT 1 FROM revision_files WHERE origin = 'operator')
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
