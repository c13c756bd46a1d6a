//! Verifies the pack checksums of replicas that serve clients, in the background and within an I/O
//! budget.
//!
//! `git upload-pack` copies pack data without checking it, so bit rot fails on the client while the
//! agent sees a success. A mismatch flags the replica in the inventory. The deep check that follows
//! decides whether to rebuild it.

use super::shared_files::{Reuse, SharedFiles};
use super::{disk, packs, replica_dir};
use crate::store::{BandwidthLimiter, ReplicaStore};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::io_error::read_error;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Replicas tracked at a time. Reads of others are ignored until there is space.
const MAX_TRACKED: usize = 100_000;
/// Checks that share the budget, so that one large replica does not block the queue.
const CONCURRENCY: usize = 4;
/// Bytes per read. A shorter read is charged in full, which also limits I/O operations.
const BLOCK_SIZE: usize = 256 * 1024;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A replica is not checked again for this multiple of the time its check took, within the bounds
/// below.
const COOLDOWN_FACTOR: u32 = 50;
const MIN_COOLDOWN: Duration = Duration::from_secs(30);
const MAX_COOLDOWN: Duration = Duration::from_hours(24);

/// Replicas that await a check or are in their cooldown.
#[derive(Debug, Default)]
pub(crate) struct CheckQueue(Mutex<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    /// Whether each tracked replica has served a read since its last check started.
    was_read: HashMap<RepositoryId, bool>,
    /// Tracked replicas that are not being checked, by the end of their cooldown.
    due: BTreeSet<(Instant, RepositoryId)>,
}

impl CheckQueue {
    /// Schedules a check: immediately, or at the end of the replica's cooldown.
    pub(crate) fn record_read(&self, id: RepositoryId) {
        let mut state = self.0.lock();
        let has_room = state.was_read.len() < MAX_TRACKED || state.was_read.contains_key(&id);
        // A replica that is already tracked is queued or being checked.
        if has_room && state.was_read.insert(id, true).is_none() {
            state.due.insert((Instant::now(), id));
        }
    }

    /// Takes the next replica to check, and forgets those that were not read during their cooldown.
    fn next(&self, now: Instant) -> Option<RepositoryId> {
        let mut state = self.0.lock();
        while let Some(&(due_at, id)) = state.due.first() {
            if due_at > now {
                break;
            }
            state.due.pop_first();
            if state.was_read.remove(&id) == Some(true) {
                state.was_read.insert(id, false);
                return Some(id);
            }
        }
        None
    }

    /// Starts the cooldown of a replica whose check has ended.
    fn finish(&self, id: RepositoryId, started: Instant, now: Instant) {
        self.0.lock().due.insert((now + cooldown(now - started), id));
    }
}

/// Returns the time until the next check, after one that took this long.
pub(super) fn cooldown(took: Duration) -> Duration {
    took.saturating_mul(COOLDOWN_FACTOR).clamp(MIN_COOLDOWN, MAX_COOLDOWN)
}

/// Checks queued replicas until stopped, reading at most `bytes_per_second` in total.
pub(crate) async fn run(store: Arc<ReplicaStore>, bytes_per_second: i64, stop: CancellationToken) {
    let budget = BandwidthLimiter::new(bytes_per_second);
    let workers = join_all((0..CONCURRENCY).map(|_| check_queued_replicas(&store, &budget)));
    stop.run_until_cancelled(workers).await;
}

async fn check_queued_replicas(store: &ReplicaStore, budget: &BandwidthLimiter) {
    loop {
        let started = Instant::now();
        let Some(id) = store.pack_checks.next(started) else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        match find_corrupt_file(store, id, budget).await {
            Ok(None) => {}
            Ok(Some(file)) => {
                tracing::warn!(
                    repository.id = id.0,
                    file,
                    "pack checksum verification failed; flagging the replica"
                );
                store.inventory.flag_corrupt(id);
            }
            Err(error) => {
                tracing::debug!(repository.id = id.0, %error, "pack checksum verification skipped");
            }
        }
        store.pack_checks.finish(id, started, Instant::now());
    }
}

/// Names the first pack or index that is unreadable or does not match its checksum.
async fn find_corrupt_file(
    store: &ReplicaStore,
    id: RepositoryId,
    budget: &BandwidthLimiter,
) -> Result<Option<String>, RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let shared = SharedFiles::of(store, id, replica.format).await;
    if let Some(shared) = &shared {
        match shared.check(store, Reuse::Cooldown, budget).await {
            Err(error) if error.code == RpcErrorCode::Corrupt => return Ok(Some(error.message)),
            result => result?,
        }
    }
    let root = replica.path.clone();
    for pack in disk::blocking(move || Ok(packs::scan(&root)?.packs)).await? {
        if shared.as_ref().is_some_and(|shared| shared.has_pack(&pack)) {
            continue;
        }
        for name in [format!("{pack}.pack"), format!("{pack}.idx")] {
            let path = replica.path.join("objects/pack").join(&name);
            let is_corrupt = match matches_checksum(&path, replica.format, budget).await {
                Ok(matches) => !matches,
                // A repack may have deleted the file since the scan.
                Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                Err(error) => read_error(&name, &error).code == RpcErrorCode::Corrupt,
            };
            if is_corrupt {
                return Ok(Some(name));
            }
        }
    }
    Ok(None)
}

/// Whether a file ends with the hash of all its preceding bytes.
pub(super) async fn matches_checksum(
    path: &Path,
    format: ObjectFormat,
    budget: &BandwidthLimiter,
) -> io::Result<bool> {
    match format {
        ObjectFormat::Sha1 => checksum_matches::<sha1::Sha1>(path, budget).await,
        ObjectFormat::Sha256 => checksum_matches::<sha2::Sha256>(path, budget).await,
    }
}

async fn checksum_matches<D: sha1::Digest>(
    path: &Path,
    budget: &BandwidthLimiter,
) -> io::Result<bool> {
    let mut file = tokio::fs::File::open(path).await?;
    let mut trailer = vec![0; <D as sha1::Digest>::output_size()];
    let mut remaining = file.metadata().await?.len().saturating_sub(trailer.len() as u64);
    let mut hasher = D::new();
    let mut buffer = vec![0; BLOCK_SIZE];
    while remaining > 0 {
        budget.acquire(BLOCK_SIZE).await;
        let length =
            usize::try_from(remaining).map_or(BLOCK_SIZE, |remaining| remaining.min(BLOCK_SIZE));
        file.read_exact(&mut buffer[..length]).await?;
        hasher.update(&buffer[..length]);
        remaining -= length as u64;
    }

    file.read_exact(&mut trailer).await?;
    Ok(hasher.finalize()[..] == trailer[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_during_the_cooldown_cause_one_check_after_it() {
        let queue = CheckQueue::default();
        let id = RepositoryId(1);
        queue.record_read(id);
        let now = Instant::now();
        assert_eq!(queue.next(now), Some(id));
        queue.record_read(id);
        queue.finish(id, now, now);
        queue.record_read(id);
        assert_eq!(queue.next(now + MIN_COOLDOWN / 2), None);
        assert_eq!(queue.next(now + MIN_COOLDOWN), Some(id));
        queue.finish(id, now, now);
        assert_eq!(queue.next(now + MAX_COOLDOWN), None);
        assert!(queue.0.lock().was_read.is_empty(), "an idle replica is forgotten");
    }

    #[tokio::test]
    async fn flipped_bit_in_any_block_fails_checksum() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let budget = BandwidthLimiter::new(0);
        let mut bytes = vec![7_u8; BLOCK_SIZE + 10];
        let hash = <sha2::Sha256 as sha2::Digest>::digest(&bytes);
        bytes.extend_from_slice(&hash[..]);
        for (offset, flip) in [(0, 0), (0, 1), (BLOCK_SIZE + 9, 1), (BLOCK_SIZE + 10, 1)] {
            let mut bytes = bytes.clone();
            bytes[offset] ^= flip;
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(
                checksum_matches::<sha2::Sha256>(file.path(), &budget).await.unwrap(),
                flip == 0
            );
        }
    }
}
