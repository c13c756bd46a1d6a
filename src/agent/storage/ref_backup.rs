//! Keeps the refs that a resync overwrites for 30 days. Their objects stay in the replica for that
//! time.
//!
//! Backups are stored as `ROOT/journal/overwritten/<day>/<id>-<time>.refs`, in the text format of
//! `wire`. One directory per day allows expiry without listing every file.

use super::disk;
use super::refs::RefSnapshot;
use crate::store::ReplicaStore;
use trued_runtime::clock;
use trued_model::Millis;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use std::path::Path;

const DAY: Millis = 24 * 60 * 60 * 1000;
const RETENTION_DAYS: Millis = 30;

/// Saves the ref list and removes expired days.
pub(super) async fn save(store: &ReplicaStore, id: RepositoryId, references: &RefSnapshot) -> Result<(), RpcError> {
    let now = clock::now();
    let (root, backups) = (store.layout.root().to_path_buf(), store.layout.journal().join("overwritten"));
    let text = references.to_text();
    disk::blocking(move || {
        let day = backups.join((now / DAY).to_string());
        disk::create_directories(&root, &day)?;
        remove_expired(&backups, now / DAY - RETENTION_DAYS);
        disk::write_atomic(&day.join(format!("{id}-{now}.refs")), &text)
    })
    .await
}

fn remove_expired(backups: &Path, before: Millis) {
    let Ok(days) = std::fs::read_dir(backups) else { return };
    for day in days.flatten() {
        let number = day.file_name().to_str().and_then(|name| name.parse::<Millis>().ok());
        if number.is_some_and(|number| number < before) {
            // The next backup retries on failure.
            let _ = std::fs::remove_dir_all(day.path());
        }
    }
}
