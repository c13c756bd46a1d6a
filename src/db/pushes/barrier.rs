//! The write barrier: a short lease that gives a repair its turn in a repository's write order.
//!
//! While the barrier is raised, no push opens; routers queue pushes instead of rejecting them.
//! The barrier only guarantees progress. Safety comes from the version check in every
//! transaction that records a checksum, so the barrier may expire at any moment.

use crate::{Database, SqlContext, Result, on_writer};
use trued_model::Millis;
use trued_model::id::RepositoryId;
use std::time::Duration;

/// Lifetime of a barrier in milliseconds. A barrier is never renewed.
pub(super) const LIFETIME_MS: Millis = 10_000;
/// The longest time for which one barrier delays a push.
pub const LIFETIME: Duration = Duration::from_millis(LIFETIME_MS.unsigned_abs());

/// Raises the barrier and returns its expiry time by the database's clock, which identifies it to
/// [`release`]. Returns `None` if `repair_epoch` is no longer the repository's current one.
///
/// # Errors
/// If the statement fails.
pub async fn raise(db: &Database, repository: RepositoryId, repair_epoch: i64) -> Result<Option<Millis>> {
    on_writer!(db, p => sqlx::query_scalar(
        "/* barrier::raise */ UPDATE repositories SET write_barrier_until = (SELECT now FROM clock) + $3 \
          WHERE id = $1 AND repair_epoch = $2 RETURNING write_barrier_until",
    )
    .bind(repository).bind(repair_epoch).bind(LIFETIME_MS).fetch_all(p).await.map(|mut rows: Vec<Millis>| rows.pop()))
    .sql_context("raising the write barrier")
}

/// Releases the barrier that expires at `until`. A later barrier is left in place.
///
/// # Errors
/// If the statement fails.
pub async fn release(db: &Database, repository: RepositoryId, until: Millis) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* barrier::release */ UPDATE repositories SET write_barrier_until = NULL \
          WHERE id = $1 AND write_barrier_until = $2",
    )
    .bind(repository).bind(until).execute(p).await.map(drop))
    .sql_context("releasing the write barrier")
}
