//! Writes a recovered description back into the tables.

use std::collections::BTreeMap;

use trued_model::Timestamp;
use trued_model::exception::Exception;
use trued_model::fleet_description::{DescribedFileserver, FleetDescription};
use trued_model::id::FileserverId;

use crate::access::secrets::{self, Secret};
use crate::engine::transaction::{Transactional, Tx};
use crate::policy::branch_rules;
use crate::storage::lfs::choice;
use crate::storage::mirrors::prefixes;
use crate::{Database, Result};

/// Allows the copies up to version `$1` to be overwritten.
pub(super) const SUPERSEDE: &str = r"/* description::supersede */
    UPDATE fleet_settings
       SET superseded_through = $1
     WHERE id = 1 AND superseded_through < $1";

/// Returns the fleet whose description was last put into force.
pub async fn source(db: &Database) -> Result<Option<String>> {
    let sql = r"/* description::source */
        SELECT recovered_from
          FROM fleet_settings
         WHERE id = 1";
    db.read(sql).scalar().await
}

/// Whether any repository is not removed.
pub async fn has_repositories(db: &Database) -> Result<bool> {
    let sql = r"/* description::has_repositories */
        SELECT min(id) IS NOT NULL
          FROM repositories
         WHERE removed_at IS NULL";
    db.read(sql).scalar().await
}

/// Stores everything but the files, and records that the description of `fleet` is in force.
pub async fn store(
    db: &dyn Transactional,
    fleet: &str,
    description: &FleetDescription,
    ssh_host_key: Option<[u8; 32]>,
) -> Result<()> {
    let FleetDescription { version, policy } = description;
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* description::set_source */
        UPDATE fleet_settings
           SET recovered_from = $1
         WHERE id = 1";
    tx.query(sql).bind(fleet).execute().await?;
    tx.query(SUPERSEDE).bind(*version).execute().await?;

    branch_rules::adopt_in(&mut tx, &policy.branch_rules).await?;
    prefixes::replace(&mut tx, &policy.mirrored_prefixes).await?;
    choice::recover(&mut tx, policy.lfs_store.as_ref()).await?;
    replace_exceptions(&mut tx, &policy.exceptions, *version).await?;
    update_fileservers(&mut tx, &policy.fileservers).await?;
    if let Some(seed) = ssh_host_key {
        secrets::replace(&mut tx, Secret::SshHostKey, seed).await?;
    }
    tx.commit().await
}

/// Stores only what is described of these fileservers.
pub async fn store_fileservers(
    db: &Database,
    fileservers: &BTreeMap<String, DescribedFileserver>,
) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    update_fileservers(&mut tx, fileservers).await?;
    tx.commit().await
}

/// Keeps the exceptions that are newer than the description, such as a pause for the recovery.
async fn replace_exceptions(tx: &mut Tx, all: &[Exception], version: Timestamp) -> Result<()> {
    let sql = r"/* description::delete_exceptions */
        DELETE FROM exceptions
         WHERE since <= $1 OR until <= (SELECT now FROM clock)";
    tx.query(sql).bind(version).execute().await?;
    for exception in all {
        let target = exception.effect.target();
        let effect = serde_json::json!(exception.effect).to_string();
        tx.query(
            r"/* description::insert_exception */
              INSERT INTO exceptions (kind, target, effect, author, reason, since, until)
              VALUES ($1, $2, $3, $4, $5, $6, $7)
                  ON CONFLICT (kind, target) DO NOTHING",
        )
        .bind(exception.effect.kind().as_str())
        .bind(&target)
        .bind(&effect)
        .bind(&exception.author)
        .bind(&exception.reason)
        .bind(exception.since)
        .bind(exception.until)
        .execute()
        .await?;
    }
    Ok(())
}

/// Skips those that are not registered.
async fn update_fileservers(
    tx: &mut Tx,
    fileservers: &BTreeMap<String, DescribedFileserver>,
) -> Result<()> {
    for (name, DescribedFileserver { rack, zone, weight, labels }) in fileservers {
        let sql = r"/* description::put_rack */
            INSERT INTO racks (name, zone)
            VALUES ($1, $2)
                ON CONFLICT (name) DO UPDATE
               SET zone = excluded.zone";
        tx.query(sql).bind(rack).bind(zone.as_deref()).execute().await?;

        let sql = r"/* description::update_fileserver */
            UPDATE fileservers
               SET rack_id = (SELECT id FROM racks WHERE name = $2),
                   weight = $3
             WHERE name = $1
            RETURNING id";
        let update = tx.query(sql).bind(name).bind(rack).bind(*weight);
        let Some(id) = update.optional_scalar::<FileserverId>().await? else { continue };

        let sql = r"/* description::delete_labels */
            DELETE FROM fileserver_labels
             WHERE fileserver_id = $1";
        tx.query(sql).bind(id).execute().await?;
        for (key, value) in &labels.0 {
            let sql = r"/* description::insert_label */
                INSERT INTO fileserver_labels (fileserver_id, key, value)
                VALUES ($1, $2, $3)";
            tx.query(sql).bind(id).bind(key).bind(value).execute().await?;
        }
    }
    let sql = r"/* description::delete_empty_racks */
        DELETE FROM racks
         WHERE id NOT IN (SELECT rack_id FROM fileservers)";
    tx.query(sql).execute().await?;
    Ok(())
}
