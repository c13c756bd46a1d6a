//! Backups of the refs that a resync overwrites.
//!
//! They are stored as `ROOT/journal/overwritten/<day>/<id>-<time>.refs`, in the text format of
//! `wire`. One directory per day allows expiry without listing every file.

use std::path::Path;

use trued_git::refs::RefSnapshot;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_runtime::clock;

use crate::disk;
use crate::replica_store::ReplicaStore;

const MILLIS_PER_DAY: i64 = 24 * 60 * 60 * 1_000;
/// Number of days for which ref backups are kept. Their objects expire at the same time.
const RETENTION_DAYS: i64 = trued_model::push::UNDO_RETENTION_DAYS as i64;

/// Saves the refs that a resync is about to overwrite, and removes expired backups.
pub(super) async fn back_up_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    refs: &RefSnapshot,
) -> Result<(), RpcError> {
    let now = clock::now().as_millis();
    let backups = store.layout.ref_backups();
    let text = refs.to_text();
    disk::blocking(move || {
        let day = backups.join((now / MILLIS_PER_DAY).to_string());
        disk::create_directories(&day)?;
        remove_expired_backups(&backups, now / MILLIS_PER_DAY - RETENTION_DAYS);
        disk::write_atomic(&day.join(format!("{id}-{now}.refs")), &text)
    })
    .await
}

fn remove_expired_backups(backups: &Path, before_day: i64) {
    let Ok(days) = std::fs::read_dir(backups) else { return };
    for day in days.flatten() {
        let number = day.file_name().to_str().and_then(|name| name.parse::<i64>().ok());
        if number.is_some_and(|number| number < before_day) {
            // The next backup retries on failure.
            let _ = std::fs::remove_dir_all(day.path());
        }
    }
}
