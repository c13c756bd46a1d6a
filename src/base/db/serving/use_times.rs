//! When repositories were last pushed to and read. A push records its time when it commits.

use std::time::Duration;

use trued_model::id::RepositoryId;
use trued_model::{Millis, Timestamp};

use crate::engine::values::Ids;
use crate::{Database, Engine, Result};

/// How long a router may ignore the reads of a repository after it has reported one.
pub const READ_MEMORY: Duration = Duration::from_mins(5);
/// A read is not recorded while the previous one is younger than this. Together with
/// [`READ_MEMORY`], it makes the time accurate to an hour.
const READ_RESOLUTION: Duration = Duration::from_mins(55);

#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
#[allow(clippy::struct_field_names, reason = "the names of the columns")]
pub struct UseTimes {
    pub created_at: Timestamp,
    pub last_pushed_at: Option<Timestamp>,
    /// Up to an hour before the true time.
    pub last_read_at: Option<Timestamp>,
    /// The latest of the other times and of an undelete.
    pub last_used_at: Timestamp,
}

/// Returns the times of a repository, even if it is removed.
pub async fn of(db: &Database, id: RepositoryId) -> Result<Option<UseTimes>> {
    db.read(
        r"/* use_times::of */
          SELECT created_at, last_pushed_at, last_read_at, last_used_at
            FROM repositories
           WHERE id = $1",
    )
    .bind(id)
    .fetch_optional()
    .await
}

/// Records that the repositories were read just now, and returns those that must be tried again.
///
/// Rows that another transaction has locked are skipped, because waiting for one would keep pushes
/// to all the others waiting too, and could deadlock.
pub async fn record_reads(db: &Database, ids: &[RepositoryId]) -> Result<Vec<RepositoryId>> {
    let ids = Ids::of(ids);
    let resolution = Millis::from(READ_RESOLUTION);
    if db.engine() == Engine::Sqlite {
        db.write(
            r"/* use_times::record_reads, sqlite */
              UPDATE repositories
                 SET last_read_at = (SELECT now FROM clock),
                     last_used_at = (SELECT now FROM clock)
               WHERE id IN (SELECT value FROM json_each($1))
                 AND COALESCE(last_read_at, 0) <= (SELECT now FROM clock) - $2",
        )
        .bind(&ids)
        .bind(resolution)
        .execute()
        .await?;
        return Ok(Vec::new());
    }

    // PostgreSQL's clock advances during a statement, so both times come from one reading.
    db.write(
        r"/* use_times::record_reads, postgres */
          WITH due AS (
            SELECT id
              FROM repositories
             WHERE id = ANY($1)
               AND COALESCE(last_read_at, 0) <= (SELECT now FROM clock) - $2
          ), locked AS (
            SELECT id
              FROM repositories
             WHERE id = ANY(ARRAY(SELECT id FROM due))
               FOR NO KEY UPDATE SKIP LOCKED
          ), updated AS (
            UPDATE repositories
               SET (last_read_at, last_used_at) =
                   (SELECT now, GREATEST(last_used_at, now) FROM clock)
             WHERE id = ANY(ARRAY(SELECT id FROM locked))
          )
          SELECT id
            FROM due
          EXCEPT
          SELECT id
            FROM locked",
    )
    .bind(&ids)
    .bind(resolution)
    .scalars()
    .await
}
