//! Reservations that make routers take turns at a busy repository.
//!
//! A router with a queue opens its next batch as soon as the previous one has closed, so a router
//! that polls would never be first. Reservations only provide fairness. Safety comes from the open
//! push row, so a reservation may expire at any moment.

use std::time::Duration;

use trued_model::Millis;
use trued_model::id::RepositoryId;

use crate::{Database, Result};

/// Lifetime of a reservation: the longest delay that a router can cause by not using its turn.
pub(super) const LIFETIME: Duration = Duration::from_millis(500);

/// Reserves the next push for `router`, unless another router has reserved it. Opening a push ends
/// the reservation.
pub async fn reserve(db: &Database, repository: RepositoryId, router: &str) -> Result<()> {
    db.write(
        r"/* turn::reserve */
          UPDATE repositories
             SET next_router = $2, next_router_until = (SELECT now FROM clock) + $3
           WHERE id = $1
             AND COALESCE(next_router_until - (SELECT now FROM clock), 0) NOT BETWEEN 1 AND $3",
    )
    .bind(repository)
    .bind(router)
    .bind(Millis::from(LIFETIME))
    .execute()
    .await?;
    Ok(())
}

/// Ends the reservation of a router that has nothing to push.
pub async fn release(db: &Database, repository: RepositoryId, router: &str) -> Result<()> {
    db.write(
        r"/* turn::release */
          UPDATE repositories
             SET next_router_until = NULL
           WHERE id = $1 AND next_router = $2",
    )
    .bind(repository)
    .bind(router)
    .execute()
    .await?;
    Ok(())
}
