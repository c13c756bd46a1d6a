//! The write barrier: a short lease that gives a repair its turn in a repository's write order.
//!
//! While the barrier is raised, no push opens; routers queue pushes instead of rejecting them.
//! The barrier only guarantees progress. Safety comes from the version check in every
//! transaction that records a checksum, so the barrier may expire at any moment.

use crate::{Database, Result, SqlContext, on_writer};
use std::time::Duration;
use trued_model::id::RepositoryId;
use trued_model::{DurationMs, Timestamp};

/// Lifetime of a barrier in milliseconds. A barrier is never renewed.
pub(super) const LIFETIME_MS: DurationMs = 10_000;
/// The longest time for which one barrier delays a push.
pub const LIFETIME: Duration = Duration::from_millis(LIFETIME_MS.unsigned_abs());

/// Raises the barrier and returns its expiry time by the database's clock, which identifies it to
/// [`release`]. Returns `None` if `repair_epoch` is no longer the repository's current one.
///
/// # Errors
/// Fails on a database error.
pub async fn raise(
    db: &Database,
    repository: RepositoryId,
    repair_epoch: i64,
) -> Result<Option<Timestamp>> {
    on_writer!(db, p => sqlx::query_scalar(
        "/* barrier::raise */ UPDATE repositories SET write_barrier_until = (SELECT now \
         FROM clock) + $3 WHERE id = $1 AND repair_epoch = $2 RETURNING write_barrier_until",
    )
    .bind(repository).bind(repair_epoch).bind(LIFETIME_MS).fetch_all(p).await.map(|mut rows: Vec<Timestamp>| rows.pop()))
    .sql_context("raising the write barrier")
}

/// Releases the barrier that expires at `until`. A later barrier is left in place.
///
/// # Errors
/// Fails on a database error.
pub async fn release(db: &Database, repository: RepositoryId, until: Timestamp) -> Result<()> {
    on_writer!(db, p => sqlx::query(
        "/* barrier::release */ UPDATE repositories SET write_barrier_until = NULL \
          WHERE id = $1 AND write_barrier_until = $2",
    )
    .bind(repository).bind(until).execute(p).await.map(drop))
    .sql_context("releasing the write barrier")
}
