//! The fleet's choice of where to store LFS objects.

use trued_model::lfs::StoreChoice;

use crate::{Database, Result};

/// The value of `fleet_settings.lfs_store` that is no URL.
const FILESERVERS: &str = "fileservers";

pub async fn read(db: &Database) -> Result<StoreChoice> {
    let sql = r"/* lfs::read_choice */
        SELECT lfs_store, lfs_former_store,
               CASE WHEN lfs_former_store IS NULL THEN FALSE
                    ELSE EXISTS (SELECT 1 FROM lfs_unmoved) END
          FROM fleet_settings
         WHERE id = 1";
    let row: (Option<String>, Option<String>, bool) = db.read(sql).fetch_one().await?;
    Ok(match row {
        (None, ..) => StoreChoice::Off,
        (Some(url), ..) if url != FILESERVERS => StoreChoice::External(url),
        (_, Some(from), true) => StoreChoice::Moving { from },
        (_, former, _) => StoreChoice::Fileservers { former },
    })
}

/// Chooses a controller's `lfs.url`, unless the fleet has objects on its fileservers or is moving
/// them there. After a change, every repository is compared with the new store.
pub async fn choose_external(db: &Database, url: &str) -> Result<()> {
    let sql = r"/* lfs::choose_external */
        UPDATE fleet_settings
           SET lfs_store = $1, lfs_suspect_since = (SELECT now FROM clock)
         WHERE lfs_store IS DISTINCT FROM CAST($1 AS TEXT)
           AND CASE WHEN lfs_store IS DISTINCT FROM 'fileservers' THEN TRUE
                    ELSE lfs_former_store IS NULL
                     AND NOT EXISTS (SELECT 1
                                       FROM lfs_objects
                                      WHERE replicated AND state NOT IN ('purging', 'purged'))
               END";
    db.write(sql).bind(url).execute().await?;
    Ok(())
}
