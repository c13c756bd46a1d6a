//! Disk space accounting: capacity, usage and reservations for running transfers.
//!
//! With a configured capacity, several agents can share a disk, each counting only its own
//! repositories. Reported free space never exceeds that of the disk.

pub(super) mod ballast;

use super::inventory::Inventory;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use trued_model::fleet::DiskState;
use trued_model::humanize::{format_size, format_size_pair};
use trued_model::wire::{RpcError, RpcErrorCode};

/// Bounds of the safety margin for journals and locks, which is 2% of the capacity.
const MIN_MARGIN: i64 = 1024 * 1024;
const MAX_MARGIN: i64 = 256 * 1024 * 1024;
/// Bounds of the same margin in inodes, which is 1% of them.
const MIN_INODE_MARGIN: u64 = 32;
const MAX_INODE_MARGIN: u64 = 10_000;

/// A disk with less free space is full: every transfer reserves at least this much.
const MIN_FREE: i64 = 1024 * 1024;

/// Reservation increment for a stream of unknown length. A larger one would keep small repositories
/// off a nearly full disk.
const RESERVATION_INCREMENT: i64 = 4 * 1024 * 1024;

/// Space totals in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SpaceTotals {
    pub(super) capacity: i64,
    pub(super) used: i64,
    /// Space available to new replicas, after usage, reservations and the margin.
    pub(super) free: i64,
    pub(super) reserved: i64,
    /// Whether the totals describe the whole disk rather than a configured capacity.
    pub(super) whole_disk: bool,
    /// How full the disk is. Reservations are temporary and do not count.
    pub(super) state: DiskState,
}

/// Tracks disk usage and reservations.
#[derive(Debug)]
pub(super) struct SpaceTracker {
    root: PathBuf,
    capacity: Option<i64>,
    inventory: Arc<Inventory>,
    reserved_bytes: ReservedBytes,
    /// Serializes reservations so that two transfers cannot claim the same space.
    reserve_lock: Mutex<()>,
}

/// Reserved bytes. A configured capacity counts a replica only once it is installed, so the full
/// reservation applies. The disk counts bytes as they are written, so only the unwritten part
/// applies.
#[derive(Debug, Default)]
struct ReservedBytes {
    total_reserved: AtomicI64,
    unwritten: AtomicI64,
}

/// Space reserved for a transfer, released on drop.
#[derive(Debug)]
pub struct Reservation {
    bytes: i64,
    written: AtomicI64,
    space: Arc<SpaceTracker>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let unwritten = self.bytes - self.written.load(Ordering::Acquire);
        self.space.reserved_bytes.total_reserved.fetch_sub(self.bytes, Ordering::AcqRel);
        self.space.reserved_bytes.unwritten.fetch_sub(unwritten, Ordering::AcqRel);
    }
}

impl Reservation {
    /// Records bytes as written. The disk's usage counts them from now on.
    pub fn record_written(&self, bytes: i64) {
        let add_capped = |written: i64| Some(written.saturating_add(bytes.max(0)).min(self.bytes));
        let update = self.written.fetch_update(Ordering::AcqRel, Ordering::Acquire, add_capped);
        if let Ok(before) = update {
            let added = before.saturating_add(bytes.max(0)).min(self.bytes) - before;
            self.space.reserved_bytes.unwritten.fetch_sub(added, Ordering::AcqRel);
        }
    }

    /// Accounts for stream data that is about to be written, growing the reservation if needed.
    ///
    /// # Errors
    /// Returns [`RpcErrorCode::DiskFull`] with the space totals.
    pub fn reserve_and_record(&mut self, bytes: i64) -> Result<(), RpcError> {
        while self.bytes - *self.written.get_mut() < bytes {
            let missing = bytes - (self.bytes - *self.written.get_mut());
            self.bytes += match self.space.claim(RESERVATION_INCREMENT) {
                Ok(()) => RESERVATION_INCREMENT,
                // A small push may still fit.
                Err(_) => self.space.claim(missing).map(|()| missing)?,
            };
        }
        self.record_written(bytes);
        Ok(())
    }
}

impl SpaceTracker {
    pub(super) fn new(root: PathBuf, capacity: Option<i64>, inventory: Arc<Inventory>) -> Self {
        Self {
            root,
            capacity,
            inventory,
            reserved_bytes: ReservedBytes::default(),
            reserve_lock: Mutex::default(),
        }
    }

    /// Returns the current totals. Queries the file system, which may be slow on a failing disk.
    pub(super) fn totals(&self) -> io::Result<SpaceTotals> {
        Ok(self.totals_for(DiskUsage::at(&self.root)?))
    }

    fn totals_for(&self, disk: DiskUsage) -> SpaceTotals {
        let total_reserved = self.reserved_bytes.total_reserved.load(Ordering::Acquire);
        let unwritten = self.reserved_bytes.unwritten.load(Ordering::Acquire);
        disk.totals(self.capacity, self.inventory.used(), total_reserved, unwritten)
    }

    /// Reserves `bytes`.
    pub(super) fn reserve(self: &Arc<Self>, bytes: i64) -> Result<Reservation, RpcError> {
        let bytes = bytes.max(0);
        self.claim(bytes)?;
        Ok(Reservation { bytes, written: AtomicI64::new(0), space: Arc::clone(self) })
    }

    /// Adds `bytes` to the reserved totals, or returns `DiskFull` if they do not fit.
    fn claim(&self, bytes: i64) -> Result<(), RpcError> {
        let _guard = self.reserve_lock.lock();
        let disk = DiskUsage::at(&self.root).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot query free disk space: {error}"))
        })?;
        let totals = self.totals_for(disk);
        if bytes > totals.free {
            return Err(RpcError::new(
                RpcErrorCode::DiskFull,
                disk.describe_shortage(bytes, totals),
            ));
        }
        self.reserved_bytes.total_reserved.fetch_add(bytes, Ordering::AcqRel);
        self.reserved_bytes.unwritten.fetch_add(bytes, Ordering::AcqRel);
        Ok(())
    }
}

/// File system totals in bytes, from `statvfs`.
#[derive(Debug, Clone, Copy)]
struct DiskUsage {
    total: i64,
    used: i64,
    available: i64,
    /// `None` if the file system has no fixed number of inodes.
    inodes: Option<InodeUsage>,
}

#[derive(Debug, Clone, Copy)]
struct InodeUsage {
    total: u64,
    available: u64,
}

impl DiskUsage {
    fn at(root: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(root)?;
        let bytes =
            |blocks: u64| i64::try_from(blocks.saturating_mul(stat.f_frsize)).unwrap_or(i64::MAX);
        let used = bytes(stat.f_blocks.saturating_sub(stat.f_bfree));
        let inodes = InodeUsage { total: stat.f_files, available: stat.f_favail };
        Ok(Self {
            total: bytes(stat.f_blocks),
            used,
            available: bytes(stat.f_bavail),
            inodes: (inodes.total > 0).then_some(inodes),
        })
    }

    /// Whether only the margin of inodes is left.
    fn lacks_inodes(self) -> bool {
        self.inodes.is_some_and(|inodes| {
            inodes.available < (inodes.total / 100).clamp(MIN_INODE_MARGIN, MAX_INODE_MARGIN)
        })
    }

    /// Classifies the disk, or the configured capacity if that is the tighter limit.
    fn state(self, capacity: Option<i64>, replica_bytes: i64, margin: i64) -> DiskState {
        let capacity = capacity.unwrap_or(i64::MAX);
        let remaining = (capacity - replica_bytes).min(self.available);
        // Blocks that are reserved for root are neither used nor available.
        let usable = capacity.min(self.used.saturating_add(self.available));
        let has_few_inodes = self.inodes.is_some_and(|inodes| inodes.available < inodes.total / 10);
        if remaining - margin < MIN_FREE || self.lacks_inodes() {
            DiskState::Full
        } else if remaining < usable / 10 || has_few_inodes {
            DiskState::NearlyFull
        } else {
            DiskState::Ok
        }
    }

    /// Computes the totals from the size of installed replicas, the reserved bytes and their
    /// unwritten part.
    fn totals(
        self,
        capacity: Option<i64>,
        replica_bytes: i64,
        total_reserved: i64,
        unwritten: i64,
    ) -> SpaceTotals {
        let whole_disk = capacity.is_none();
        let margin = (capacity.unwrap_or(self.total) / 50).clamp(MIN_MARGIN, MAX_MARGIN);
        let state = self.state(capacity, replica_bytes, margin);
        let on_disk = self.available.saturating_sub(unwritten);
        let (capacity, used, remaining) = match capacity {
            Some(capacity) => (
                capacity,
                replica_bytes,
                (capacity - replica_bytes).saturating_sub(total_reserved).min(on_disk),
            ),
            None => (self.total, self.used, on_disk),
        };
        SpaceTotals {
            capacity,
            used,
            free: if self.lacks_inodes() { 0 } else { remaining.saturating_sub(margin).max(0) },
            reserved: total_reserved,
            whole_disk,
            state,
        }
    }

    /// Explains why `bytes` do not fit. Reports the disk's totals if the disk, rather than the
    /// capacity, is the limit.
    fn describe_shortage(self, bytes: i64, totals: SpaceTotals) -> String {
        if self.lacks_inodes() {
            return "the disk has run out of inodes".to_owned();
        }
        let (needed, free) = format_size_pair(bytes, totals.free);
        let within_capacity = totals.capacity - totals.used - totals.reserved;
        let (used, limit) = if totals.whole_disk || self.available < within_capacity {
            (self.used, format!("the disk's {}", format_size(self.total)))
        } else {
            (totals.used, format!("its capacity of {}", format_size(totals.capacity)))
        };
        let [used, reserved] = [used, totals.reserved].map(format_size);
        format!("needs {needed}, {free} free: {used} of {limit} used, {reserved} reserved")
    }
}

#[cfg(test)]
mod tests {
    use super::super::layout::RootLayout;
    use super::*;

    const MIB: i64 = 1024 * 1024;

    #[test]
    fn reservation_blocks_others_until_released() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = Inventory::new(RootLayout::new(directory.path()));
        let space =
            Arc::new(SpaceTracker::new(directory.path().to_owned(), Some(10 * MIB), inventory));
        assert_eq!(space.totals().unwrap().free, 9 * MIB, "a margin is kept");
        let first = space.reserve(6 * MIB).unwrap();
        let error = space.reserve(4 * MIB).unwrap_err();
        assert_eq!(error.code, RpcErrorCode::DiskFull);
        assert!(
            error.message.contains(
                "needs 4 MiB, 3 MiB free: 0 B of its capacity of 10 MiB used, 6 MiB reserved"
            ),
            "{error}"
        );
        drop(first);
        let total_reserved = space.reserve(9 * MIB).unwrap();
        assert_eq!(space.totals().unwrap().free, 0);
        drop(total_reserved);
    }

    #[test]
    fn free_space_is_capped_by_disk() {
        let disk =
            DiskUsage { total: 100 * MIB, used: 90 * MIB, available: 10 * MIB, inodes: None };
        let totals = disk.totals(Some(1_000 * MIB), 0, 0, 0);
        assert_eq!(
            (totals.capacity, totals.used, totals.free),
            (1_000 * MIB, 0, 0),
            "the margin is 20 MiB"
        );
        let totals = disk.totals(None, 0, MIB, MIB);
        assert_eq!((totals.capacity, totals.used, totals.free), (100 * MIB, 90 * MIB, 7 * MIB));
    }

    #[test]
    fn state_follows_bytes_inodes_and_capacity_but_not_reservations() {
        for (free_mib, free_inodes, capacity, expected) in [
            (500, 5_000, None, DiskState::Ok),
            (99, 5_000, None, DiskState::NearlyFull),
            (20, 5_000, None, DiskState::Full),
            (500, 999, None, DiskState::NearlyFull),
            (500, 99, None, DiskState::Full),
            (500, 5_000, Some(105 * MIB), DiskState::NearlyFull),
            (500, 5_000, Some(100 * MIB), DiskState::Full),
            (1, 5_000, Some(500 * MIB), DiskState::Full),
        ] {
            let disk = DiskUsage {
                total: 1_000 * MIB,
                used: (1_000 - free_mib) * MIB,
                available: free_mib * MIB,
                inodes: Some(InodeUsage { total: 10_000, available: free_inodes }),
            };
            let state = disk.totals(capacity, 100 * MIB, 500 * MIB, 500 * MIB).state;
            assert_eq!(state, expected, "{disk:?} {capacity:?}");
        }
    }

    #[test]
    fn written_bytes_are_not_counted_twice() {
        // Of 20 MiB reserved, 15 are already written, and the disk has 10 MiB left.
        let disk =
            DiskUsage { total: 100 * MIB, used: 90 * MIB, available: 10 * MIB, inodes: None };
        assert_eq!(disk.totals(None, 0, 20 * MIB, 5 * MIB).free, 3 * MIB, "the margin is 2 MiB");
        assert_eq!(
            disk.totals(Some(50 * MIB), 25 * MIB, 20 * MIB, 5 * MIB).free,
            4 * MIB,
            "a capacity counts the full reservation"
        );
    }

    #[test]
    fn stream_reserves_in_increments() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = Inventory::new(RootLayout::new(directory.path()));
        let space =
            Arc::new(SpaceTracker::new(directory.path().to_owned(), Some(1 << 30), inventory));
        let reserved_bytes = || {
            (
                space.reserved_bytes.total_reserved.load(Ordering::Acquire),
                space.reserved_bytes.unwritten.load(Ordering::Acquire),
            )
        };
        let mut reservation = space.reserve(0).unwrap();
        reservation.reserve_and_record(MIB).unwrap();
        assert_eq!(reserved_bytes(), (RESERVATION_INCREMENT, RESERVATION_INCREMENT - MIB));
        reservation.reserve_and_record(RESERVATION_INCREMENT).unwrap();
        assert_eq!(reserved_bytes(), (2 * RESERVATION_INCREMENT, RESERVATION_INCREMENT - MIB));
        reservation.record_written(i64::MAX);
        assert_eq!(
            reserved_bytes(),
            (2 * RESERVATION_INCREMENT, 0),
            "written bytes are capped at the reservation"
        );
        drop(reservation);
        assert_eq!(reserved_bytes(), (0, 0));
    }

    #[test]
    fn shortage_message_names_the_limit() {
        let full = DiskUsage { total: 100 * MIB, used: 99 * MIB, available: MIB, inodes: None };
        let totals = full.totals(Some(1 << 40), 5 * MIB, 0, 0);
        let message = full.describe_shortage(4 * MIB, totals);
        assert_eq!(
            message,
            "needs 4 MiB, 0 B free: 99 MiB of the disk's 100 MiB used, 0 B reserved"
        );
    }
}
