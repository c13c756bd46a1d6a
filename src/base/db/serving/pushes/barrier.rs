//! The write barrier: a short lease that gives a repair its turn in a repository's write order.
//!
//! While the barrier is raised, no push opens; routers queue pushes instead of rejecting them.
//! The barrier only guarantees progress. Safety comes from the version check in every
//! transaction that records a checksum, so the barrier may expire at any moment.

use std::time::Duration;

use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};

use crate::{Database, Result};

/// The longest time for which one barrier delays a push. A barrier is never renewed.
pub const LIFETIME: Duration = Duration::from_secs(10);

/// Raises the barrier and returns its expiry time by the database's clock, which identifies it to
/// [`release`]. Returns `None` if `repair_epoch` is no longer the repository's current one.
pub async fn raise(
    db: &Database,
    repository: RepositoryId,
    repair_epoch: i64,
) -> Result<Option<Timestamp>> {
    // Reads all rows, because SQLite commits only when the statement has run to its end.
    let mut raised = db
        .write(
            r"/* barrier::raise */
              UPDATE repositories
                 SET write_barrier_until = (SELECT now FROM clock) + $3
               WHERE id = $1 AND repair_epoch = $2
              RETURNING write_barrier_until",
        )
        .bind(repository)
        .bind(repair_epoch)
        .bind(Millis::from(LIFETIME))
        .scalars()
        .await?;
    Ok(raised.pop())
}

/// Releases the barrier that expires at `until`. A later barrier is left in place.
pub async fn release(db: &Database, repository: RepositoryId, until: Timestamp) -> Result<()> {
    db.write(
        r"/* barrier::release */
          UPDATE repositories
             SET write_barrier_until = NULL
           WHERE id = $1 AND write_barrier_until = $2",
    )
    .bind(repository)
    .bind(until)
    .execute()
    .await?;
    Ok(())
}
