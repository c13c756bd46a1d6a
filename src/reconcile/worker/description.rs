//! Copies the fleet description to the backup store, which only workers can reach.

use trued_backup::description;
use trued_db::Database;
use trued_db::description::{CopyState, Describer};
use trued_model::humanize::error_chain;
use trued_object_store::Store;
use trued_runtime::recovery_key::RecoveryKeys;

/// Replaces the store's copy if it is outdated, and returns the store's problem otherwise.
///
/// A slow worker can overwrite a newer copy. The next call of any worker corrects that.
pub async fn store(
    db: &Database,
    keys: &RecoveryKeys,
    store: &Store,
    fleet: &str,
) -> Result<(), String> {
    let key = description::key(fleet);
    let failed = |error| format!("cannot update {key}: {}", error_chain(&error));
    let copy = description::read(store, fleet).await.map_err(failed)?;

    // A failing database, a hold and a missing key have their own health codes.
    let describer = Describer { db, keys, fleet };
    let Ok(Some(current)) = describer.current().await else { return Ok(()) };
    match describer.check(&current, copy.as_deref()).await {
        Ok(CopyState::Current) | Err(_) => Ok(()),
        Ok(CopyState::Outdated) => {
            description::write(store, fleet, current.text).await.map_err(failed)
        }
        Ok(CopyState::Ahead) => {
            Err(format!("{key} has policy that the database lacks; run `trued inventory rebuild`"))
        }
        Ok(CopyState::Unverifiable) => {
            Err(format!("{key} is signed with an unknown key; add that key, or delete the object"))
        }
    }
}
