//! Stores each fileserver's disk usage and load once a minute.

use trued_model::id::FileserverId;
use trued_model::{ByteSize, Timestamp};

use crate::{Database, Result};

/// What a fileserver reported in one minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct FileserverMinute {
    pub minute: Timestamp,
    pub disk_used: ByteSize,
    pub disk_free: ByteSize,
    /// Load average over one minute, in thousandths.
    pub load: i64,
}

/// Stores a report, unless another controller has stored one for that minute.
pub async fn record(db: &Database, id: FileserverId, report: FileserverMinute) -> Result<()> {
    db.write(
        r"/* fileserver_minutes::record */
          INSERT INTO fileserver_minutes (fileserver_id, minute, disk_used, disk_free, load)
          VALUES ($1, $2, $3, $4, $5)
              ON CONFLICT (fileserver_id, minute) DO NOTHING",
    )
    .bind(id)
    .bind(report.minute)
    .bind(report.disk_used)
    .bind(report.disk_free)
    .bind(report.load)
    .execute()
    .await?;
    Ok(())
}

/// Returns the minutes in which a fileserver responded, from `since` on, oldest first.
pub async fn list(
    db: &Database,
    id: FileserverId,
    since: Timestamp,
) -> Result<Vec<FileserverMinute>> {
    db.read(
        r"/* fileserver_minutes::list */
          SELECT minute, disk_used, disk_free, load
            FROM fileserver_minutes
           WHERE fileserver_id = $1 AND minute >= $2
           ORDER BY minute",
    )
    .bind(id)
    .bind(since)
    .fetch_all()
    .await
}
