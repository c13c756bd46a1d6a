//! Stores the [`RecoveryHold`].
//!
//! An admin's revision ends the hold for the policy. An approval of the breaker ends the others.
//! Either supersedes all earlier fleet descriptions, including those on unreachable fileservers.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::circuit_breaker::{BreakerObservation, REBUILT, RECOVERED};
use trued_model::recovery_hold::{Location, RecoveryHold};

use crate::engine::transaction::{Transactional, Tx, retry_conflicts};
use crate::reconcile::circuit_breakers;
use crate::{Database, Result};

/// Returns `None` unless the fleet is recovering.
pub async fn current(db: &Database) -> Result<Option<RecoveryHold>> {
    db.read(
        r"/* recovery_hold::current */
          SELECT recovery_hold
            FROM fleet_settings
           WHERE id = 1 AND recovery_hold IS NOT NULL",
    )
    .optional_scalar()
    .await
}

/// Returns whether the fleet is read-only because its policy is unknown.
pub async fn awaits_policy(db: &Database) -> Result<bool> {
    Ok(current(db).await? == Some(RecoveryHold::Policy))
}

/// Makes the fleet read-only until its policy is in force.
pub async fn begin(db: &Database) -> Result<()> {
    retry_conflicts(|| change(db, RecoveryHold::Policy)).await
}

/// Records that the recovery is complete, apart from an admin's review.
pub async fn policy_recovered(db: &dyn Transactional) -> Result<()> {
    retry_conflicts(|| change(db, RecoveryHold::Review)).await
}

/// Makes destructive goals wait for an admin. A stricter hold stays.
pub async fn require_review(db: &Database) -> Result<()> {
    retry_conflicts(|| try_require_review(db)).await
}

async fn try_require_review(db: &Database) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    require_review_in(&mut tx).await?;
    tx.commit().await
}

/// Like [`require_review`], within a transaction.
pub(crate) async fn require_review_in(tx: &mut Tx) -> Result<()> {
    let sql = r"/* recovery_hold::require_review */
        UPDATE fleet_settings
           SET recovery_hold = 'review'
         WHERE id = 1 AND recovery_hold IS NULL";
    if tx.query(sql).execute().await? > 0 {
        set(tx, RecoveryHold::Review).await?;
    }
    Ok(())
}

/// Records that the policy of a lost fleet is in force, and that its repositories follow.
pub async fn begin_restore(db: &Database) -> Result<()> {
    retry_conflicts(|| change(db, RecoveryHold::Restore)).await
}

/// Stores the locations of a lost fleet's fileservers, which outlast the hold.
pub async fn set_former_locations(db: &Database, former: &[Location]) -> Result<()> {
    db.write(
        r"/* recovery_hold::set_former_locations */
          UPDATE fleet_settings
             SET former_locations = $1
           WHERE id = 1",
    )
    .bind(Json(former))
    .execute()
    .await?;
    Ok(())
}

/// Returns the locations of the fileservers of the fleet that this one was restored from.
pub async fn former_locations(db: &Database) -> Result<Vec<Location>> {
    let Json(locations) = db
        .read(
            r"/* recovery_hold::former_locations */
              SELECT former_locations
                FROM fleet_settings
               WHERE id = 1",
        )
        .scalar()
        .await?;
    Ok(locations)
}

async fn change(db: &dyn Transactional, hold: RecoveryHold) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    set(&mut tx, hold).await?;
    tx.commit().await
}

pub(crate) async fn set(tx: &mut Tx, hold: RecoveryHold) -> Result<()> {
    let at: Timestamp = tx
        .query(
            r"/* recovery_hold::set */
              UPDATE fleet_settings
                 SET recovery_hold = $1
               WHERE id = 1
              RETURNING (SELECT now FROM clock)",
        )
        .bind(hold)
        .scalar()
        .await?;
    crate::access::forge_readers::clear_in(tx).await?;
    // The approval of an earlier recovery does not count for this one.
    tx.query(
        r"/* recovery_hold::forget_approval */
          UPDATE circuit_breakers
             SET approved_at = NULL
           WHERE name = $1",
    )
    .bind(RECOVERED)
    .execute()
    .await?;

    // Dispatch would update the breakers too, but health must not depend on a dispatch round.
    for name in [REBUILT, RECOVERED] {
        let cause = (name == hold.breaker()).then(|| hold.cause().to_owned());
        let observation =
            BreakerObservation { cause, at, reset_count: 1, reset_delay: Duration::ZERO };
        circuit_breakers::apply_observation(tx, name, &observation).await?;
    }
    Ok(())
}
