//! The singleton row with the fleet ID and checksum key.
//!
//! The row is created once. If two processes start on a new database, the first insert wins.

use trued_model::checksum::ChecksumKey;

use crate::{Database, DatabaseError, Result};

#[derive(Debug, Clone)]
pub struct FleetIdentity {
    /// Identifies the fleet in grants and on agents' disks.
    pub fleet_id: String,
    pub checksum_key: ChecksumKey,
}

/// Returns the fleet identity, creating it from `new` if none exists.
pub async fn ensure(db: &Database, new: &FleetIdentity) -> Result<FleetIdentity> {
    if let Some(fleet) = find(db).await? {
        return Ok(fleet);
    }

    // Without `WHERE true`, SQLite would parse `ON CONFLICT` as the start of a join condition.
    db.write(
        r"/* fleet::ensure */
          INSERT INTO fleet (id, fleet_id, checksum_key_id, checksum_key, created_at)
          SELECT 1, $1, $2, $3, now
            FROM clock
           WHERE true
              ON CONFLICT (id) DO NOTHING",
    )
    .bind(&new.fleet_id)
    .bind(new.checksum_key.id)
    .bind(new.checksum_key.secret.to_vec())
    .execute()
    .await?;

    // Read the row back, because another process may have inserted it first.
    find(db)
        .await?
        .ok_or_else(|| DatabaseError::InvalidData("the fleet identity row is missing".to_owned()))
}

pub async fn find(db: &Database) -> Result<Option<FleetIdentity>> {
    let row: Option<(String, i64, Vec<u8>)> = db
        .read(
            r"/* fleet::find */
              SELECT fleet_id, checksum_key_id, checksum_key
                FROM fleet
               WHERE id = 1",
        )
        .fetch_optional()
        .await?;
    let Some((fleet_id, key_id, secret)) = row else { return Ok(None) };
    let secret = secret.try_into().map_err(|_| {
        DatabaseError::InvalidData("the checksum key is not 32 bytes long".to_owned())
    })?;
    Ok(Some(FleetIdentity { fleet_id, checksum_key: ChecksumKey { id: key_id, secret } }))
}
