//! The repository's signed record next to each replica. The inventory reports its version.

use crate::disk::{self, contents_if_readable};
use crate::durable::{self, Durability};
use crate::layout::RootLayout;
use crate::store::ReplicaStore;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trued_model::contents::RemovalMarker;
use trued_model::id::RepositoryId;
use trued_model::record::{RepositoryRecord, SignedRecord};
use trued_model::wire::RpcError;
use trued_runtime::clock;

/// Versions are times. A stored one that is further ahead is damaged, and would block all updates.
const MAX_CLOCK_SKEW: Duration = Duration::from_hours(1);

/// Makes comparing and replacing a record atomic. It is never held during a sync.
static RECORD_LOCK: Mutex<()> = Mutex::new(());

/// Returns the text of the record, or `None` if it is absent or unreadable.
pub(crate) async fn read(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<String>, RpcError> {
    let bytes = read_file(store.layout.record(id)).await?;
    Ok(bytes.and_then(|bytes| String::from_utf8(bytes).ok()))
}

/// Returns the marker that an earlier release wrote instead of a record.
pub(crate) async fn read_removal_marker(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<RemovalMarker>, RpcError> {
    let json = read_file(store.layout.removal_marker(id)).await?;
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
}

async fn read_file(path: PathBuf) -> Result<Option<Vec<u8>>, RpcError> {
    disk::blocking(move || {
        contents_if_readable(std::fs::read(&path))
            .map_err(|error| disk::io_error("cannot read", &path, &error))
    })
    .await
}

/// Stores records durably, with one shared sync. Returns the repositories whose write failed.
///
/// A power failure before the sync can leave a file empty. Its record is then still due.
pub(crate) async fn write_all(
    store: &ReplicaStore,
    records: Vec<SignedRecord>,
) -> Result<Vec<RepositoryId>, RpcError> {
    let layout = store.layout.clone();
    let inventory = Arc::clone(&store.inventory);
    let (paths, failed) = disk::blocking(move || {
        let mut paths = Vec::new();
        let mut failed = Vec::new();
        for record in &records {
            let stored = keep_newest(&layout, record);
            match inventory.refresh_record_version(record.repository).and(stored) {
                Ok(Some(path)) => paths.extend(path.ancestors().take(2).map(Path::to_owned)),
                Ok(None) => {}
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    let id = record.repository;
                    tracing::warn!(repository.id = id.0, error, "cannot store a repository record");
                    failed.push(id);
                }
            }
        }
        Ok((paths, failed))
    })
    .await?;
    // This holds no repository's lock, so no push needs to hurry it.
    store.syncs.sync(RepositoryId::default(), paths).await?;
    Ok(failed)
}

/// Writes a record unless a newer one is stored. Returns its path, or `None` without a replica.
fn keep_newest(layout: &RootLayout, record: &SignedRecord) -> io::Result<Option<PathBuf>> {
    let replica = layout.repository(record.repository);
    let path = layout.record(record.repository);
    let _guard = RECORD_LOCK.lock();
    if !replica.try_exists()? {
        return Ok(None);
    }

    let stored = contents_if_readable(std::fs::read(&path))?.unwrap_or_default();
    let latest = (clock::now() + MAX_CLOCK_SKEW).as_millis();
    let is_newer = serde_json::from_slice::<RepositoryRecord>(&stored)
        .is_ok_and(|stored| stored.version > record.version && stored.version <= latest);
    if !is_newer && stored != record.text.as_bytes() {
        durable::write(&path, record.text.as_bytes(), Durability::Atomic)?;
        // A concurrent quarantine may already have removed the replica's other files.
        if !replica.try_exists()? {
            return std::fs::remove_file(&path).map(|()| None);
        }
    }
    Ok(Some(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_newest_plausible_record_of_an_existing_replica() {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        let repository = RepositoryId(7);
        let stored_after = |version| {
            let record = RepositoryRecord { repository, version, ..RepositoryRecord::default() };
            let text = serde_json::to_string(&record).unwrap();
            let path =
                keep_newest(&layout, &SignedRecord { repository, version, text }).unwrap()?;
            let json = std::fs::read(path).unwrap();
            Some(serde_json::from_slice::<RepositoryRecord>(&json).unwrap().version)
        };
        assert_eq!(stored_after(5), None);
        std::fs::create_dir_all(layout.repository(repository)).unwrap();
        for (sent, stored) in [(5, 5), (4, 5), (6, 6), (i64::MAX, i64::MAX), (7, 7)] {
            assert_eq!(stored_after(sent), Some(stored));
        }
    }
}
