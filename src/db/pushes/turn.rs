//! Reservations that make routers take turns at a busy repository.
//!
//! A router with a queue opens its next batch as soon as the previous one has closed, so a router
//! that polls would never be first. Reservations only provide fairness. Safety comes from the open
//! push row, so a reservation may expire at any moment.

use crate::{Database, Result, SqlContext, on_writer};
use trued_model::DurationMs;
use trued_model::id::RepositoryId;

/// Lifetime of a reservation: the longest delay that a router can cause by not using its turn.
pub(super) const LIFETIME_MS: DurationMs = 500;

/// Reserves the next push for `router`, unless another router has reserved it. Opening a push ends
/// the reservation.
///
/// # Errors
/// Fails on a database error.
pub async fn reserve(db: &Database, repository: RepositoryId, router: &str) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* turn::reserve */ UPDATE repositories SET next_router = $2, \
         next_router_until = (SELECT now FROM clock) + $3 WHERE id = $1 \
         AND COALESCE(next_router_until - (SELECT now FROM clock), 0) NOT BETWEEN 1 AND $3",
    )
    .bind(repository).bind(router).bind(LIFETIME_MS).execute(p).await.map(drop))
    .sql_context("reserving the next push")
}

/// Ends the reservation of a router that has nothing to push.
///
/// # Errors
/// Fails on a database error.
pub async fn release(db: &Database, repository: RepositoryId, router: &str) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* turn::release */ UPDATE repositories SET next_router_until = NULL \
         WHERE id = $1 AND next_router = $2",
    )
    .bind(repository).bind(router).execute(p).await.map(drop))
    .sql_context("releasing the next push")
}
