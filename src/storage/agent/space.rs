//! Disk space accounting: capacity, usage and reservations for running transfers.
//!
//! With a configured capacity, several agents can share a disk, each counting only its own
//! repositories, and the files that they share once. Reported free space never exceeds that of the
//! disk.

pub(super) mod ballast;

use super::inventory::Inventory;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use trued_model::ByteSize;
use trued_model::fleet::DiskState;
use trued_model::humanize::{format_size, format_size_pair};
use trued_model::refname::LooseCost;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Bounds of the safety margin for journals and locks, which is 2% of the capacity.
const MIN_MARGIN: ByteSize = ByteSize::mib(1);
const MAX_MARGIN: ByteSize = ByteSize::mib(256);
/// Bounds of the same margin in inodes, which is 1% of them.
const MIN_INODE_MARGIN: u64 = 32;
const MAX_INODE_MARGIN: u64 = 10_000;

/// The margin is this fraction of the capacity, within the bounds above.
const MARGIN_DIVISOR: u64 = 50;
const INODE_MARGIN_DIVISOR: u64 = 100;
/// A disk is nearly full if less than this fraction of its space or inodes is left.
const NEARLY_FULL_DIVISOR: u64 = 10;

/// A disk with less free space is full: every transfer reserves at least this much.
const MIN_FREE: ByteSize = ByteSize::mib(1);

/// Reservation increment for a stream of unknown length. A larger one would keep small repositories
/// off a nearly full disk.
const RESERVATION_INCREMENT: ByteSize = ByteSize::mib(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SpaceTotals {
    pub(super) capacity: ByteSize,
    pub(super) used: ByteSize,
    /// Space available to new replicas, after usage, reservations and the margin.
    pub(super) free: ByteSize,
    pub(super) reserved: ByteSize,
    /// Whether the totals describe the whole disk rather than a configured capacity.
    pub(super) whole_disk: bool,
    /// How full the disk is. Reservations are temporary and do not count.
    pub(super) state: DiskState,
}

/// Tracks disk usage and reservations.
#[derive(Debug)]
pub(super) struct SpaceTracker {
    root: PathBuf,
    capacity: Option<ByteSize>,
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
    total_reserved: AtomicU64,
    unwritten: AtomicU64,
}

/// Space reserved for a transfer, released on drop.
#[derive(Debug)]
pub struct Reservation {
    bytes: ByteSize,
    written: AtomicU64,
    space: Arc<SpaceTracker>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let unwritten = self.bytes.as_u64() - self.written.load(Ordering::Acquire);
        self.space.reserved_bytes.total_reserved.fetch_sub(self.bytes.as_u64(), Ordering::AcqRel);
        self.space.reserved_bytes.unwritten.fetch_sub(unwritten, Ordering::AcqRel);
    }
}

impl Reservation {
    /// Records bytes as written. The disk's usage counts them from now on.
    pub fn record_written(&self, bytes: ByteSize) {
        let add_capped =
            |written: u64| written.saturating_add(bytes.as_u64()).min(self.bytes.as_u64());
        let update = self
            .written
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |written| Some(add_capped(written)));
        if let Ok(before) = update {
            let added = add_capped(before) - before;
            self.space.reserved_bytes.unwritten.fetch_sub(added, Ordering::AcqRel);
        }
    }

    /// Accounts for stream data that is about to be written, growing the reservation if needed.
    /// Returns [`RpcErrorCode::DiskFull`] if the data does not fit.
    pub fn reserve_and_record(&mut self, bytes: ByteSize) -> Result<(), RpcError> {
        while let Some(missing) = bytes.saturating_sub(self.unwritten()).nonzero() {
            self.bytes += match self.space.claim(RESERVATION_INCREMENT) {
                Ok(()) => RESERVATION_INCREMENT,
                // A small push may still fit.
                Err(_) => self.space.claim(missing).map(|()| missing)?,
            };
        }
        self.record_written(bytes);
        Ok(())
    }

    fn unwritten(&self) -> ByteSize {
        self.bytes.saturating_sub(ByteSize::new(self.written.load(Ordering::Acquire)))
    }
}

impl SpaceTracker {
    pub(super) fn new(
        root: PathBuf,
        capacity: Option<ByteSize>,
        inventory: Arc<Inventory>,
    ) -> Self {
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
        let total_reserved =
            ByteSize::new(self.reserved_bytes.total_reserved.load(Ordering::Acquire));
        let unwritten = ByteSize::new(self.reserved_bytes.unwritten.load(Ordering::Acquire));
        disk.totals(self.capacity, self.inventory.used(), total_reserved, unwritten)
    }

    pub(super) fn reserve(self: &Arc<Self>, bytes: ByteSize) -> Result<Reservation, RpcError> {
        self.claim(bytes)?;
        Ok(Reservation { bytes, written: AtomicU64::new(0), space: Arc::clone(self) })
    }

    /// Reserves the space of loose refs, or returns `DiskFull`.
    pub(super) fn reserve_refs(self: &Arc<Self>, cost: LooseCost) -> Result<Reservation, RpcError> {
        if !self.disk_usage()?.can_spare_inodes(cost.inodes) {
            let message = format!("the disk has too few free inodes for {} more", cost.inodes);
            return Err(RpcError::new(RpcErrorCode::DiskFull, message));
        }
        self.reserve(cost.bytes())
    }

    fn disk_usage(&self) -> Result<DiskUsage, RpcError> {
        DiskUsage::at(&self.root).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot query free disk space: {error}"))
        })
    }

    /// Adds `bytes` to the reserved totals, or returns `DiskFull` if they do not fit.
    fn claim(&self, bytes: ByteSize) -> Result<(), RpcError> {
        let _guard = self.reserve_lock.lock();
        let disk = self.disk_usage()?;
        let totals = self.totals_for(disk);
        if bytes > totals.free {
            return Err(RpcError::new(
                RpcErrorCode::DiskFull,
                disk.describe_shortage(bytes, totals),
            ));
        }
        self.reserved_bytes.total_reserved.fetch_add(bytes.as_u64(), Ordering::AcqRel);
        self.reserved_bytes.unwritten.fetch_add(bytes.as_u64(), Ordering::AcqRel);
        Ok(())
    }
}

/// File system totals from `statvfs`.
#[derive(Debug, Clone, Copy)]
struct DiskUsage {
    total: ByteSize,
    used: ByteSize,
    available: ByteSize,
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
        let bytes = |blocks: u64| ByteSize::new(blocks.saturating_mul(stat.f_frsize));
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
        !self.can_spare_inodes(0)
    }

    /// Whether `count` is at most half of the inodes above the margin. Inodes are not reserved, so
    /// the other half is left to concurrent writes.
    fn can_spare_inodes(self, count: u64) -> bool {
        self.inodes.is_none_or(|inodes| {
            let margin = inodes.total / INODE_MARGIN_DIVISOR;
            inodes.available >= margin.clamp(MIN_INODE_MARGIN, MAX_INODE_MARGIN) + 2 * count
        })
    }

    /// Classifies the disk, or the configured capacity if that is the tighter limit.
    fn state(
        self,
        capacity: Option<ByteSize>,
        replica_bytes: ByteSize,
        margin: ByteSize,
    ) -> DiskState {
        let capacity = capacity.unwrap_or(ByteSize::new(u64::MAX));
        let remaining = capacity.saturating_sub(replica_bytes).min(self.available);
        // Blocks that are reserved for root are neither used nor available.
        let usable = capacity.min(self.used + self.available);
        let has_few_inodes =
            self.inodes.is_some_and(|inodes| inodes.available < inodes.total / NEARLY_FULL_DIVISOR);
        if remaining.saturating_sub(margin) < MIN_FREE || self.lacks_inodes() {
            DiskState::Full
        } else if remaining.as_u64() < usable.as_u64() / NEARLY_FULL_DIVISOR || has_few_inodes {
            DiskState::NearlyFull
        } else {
            DiskState::Ok
        }
    }

    /// Computes the totals from the size of installed replicas, the reserved bytes and their
    /// unwritten part.
    fn totals(
        self,
        capacity: Option<ByteSize>,
        replica_bytes: ByteSize,
        total_reserved: ByteSize,
        unwritten: ByteSize,
    ) -> SpaceTotals {
        let total = capacity.unwrap_or(self.total);
        let margin = ByteSize::new(total.as_u64() / MARGIN_DIVISOR).clamp(MIN_MARGIN, MAX_MARGIN);
        let on_disk = self.available.saturating_sub(unwritten);
        let remaining = match capacity {
            Some(capacity) => capacity.saturating_sub(replica_bytes + total_reserved).min(on_disk),
            None => on_disk,
        };
        SpaceTotals {
            capacity: total,
            used: if capacity.is_some() { replica_bytes } else { self.used },
            free: if self.lacks_inodes() {
                ByteSize::ZERO
            } else {
                remaining.saturating_sub(margin)
            },
            reserved: total_reserved,
            whole_disk: capacity.is_none(),
            state: self.state(capacity, replica_bytes, margin),
        }
    }

    /// Explains why `bytes` do not fit. Reports the disk's totals if the disk, rather than the
    /// capacity, is the limit.
    fn describe_shortage(self, bytes: ByteSize, totals: SpaceTotals) -> String {
        if self.lacks_inodes() {
            return "the disk has run out of inodes".to_owned();
        }
        let (needed, free) = format_size_pair(bytes, totals.free);
        let within_capacity = totals.capacity.saturating_sub(totals.used + totals.reserved);
        let usage = if totals.whole_disk || self.available < within_capacity {
            format!("{} of the disk's {}", format_size(self.used), format_size(self.total))
        } else {
            format!(
                "{} of its capacity of {}",
                format_size(totals.used),
                format_size(totals.capacity)
            )
        };
        let reserved = format_size(totals.reserved);
        format!("needs {needed}, {free} free: {usage} used, {reserved} reserved")
    }
}

#[cfg(test)]
mod tests {
    use super::super::layout::RootLayout;
    use super::*;

    const ZERO: ByteSize = ByteSize::ZERO;

    fn mib(count: u64) -> ByteSize {
        ByteSize::mib(count)
    }

    #[test]
    fn reservation_blocks_others_until_released() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = Inventory::new(RootLayout::new(directory.path()));
        let space =
            Arc::new(SpaceTracker::new(directory.path().to_owned(), Some(mib(10)), inventory));
        assert_eq!(space.totals().unwrap().free, mib(9), "a margin is kept");
        let first = space.reserve(mib(6)).unwrap();
        let error = space.reserve(mib(4)).unwrap_err();
        assert_eq!(error.code, RpcErrorCode::DiskFull);
        assert!(
            error.message.contains(
                "needs 4 MiB, 3 MiB free: 0 B of its capacity of 10 MiB used, 6 MiB reserved"
            ),
            "{error}"
        );
        drop(first);
        let total_reserved = space.reserve(mib(9)).unwrap();
        assert_eq!(space.totals().unwrap().free, ZERO);
        drop(total_reserved);
    }

    #[test]
    fn free_space_is_capped_by_disk() {
        let disk = DiskUsage { total: mib(100), used: mib(90), available: mib(10), inodes: None };
        let totals = disk.totals(Some(mib(1_000)), ZERO, ZERO, ZERO);
        assert_eq!(totals.capacity, mib(1_000), "the margin is 20 MiB");
        assert_eq!(totals.used, ZERO, "the margin is 20 MiB");
        assert_eq!(totals.free, ZERO, "the margin is 20 MiB");
        let totals = disk.totals(None, ZERO, mib(1), mib(1));
        assert_eq!(totals.capacity, mib(100));
        assert_eq!(totals.used, mib(90));
        assert_eq!(totals.free, mib(7));
    }

    #[test]
    fn state_follows_bytes_inodes_and_capacity_but_not_reservations() {
        for (free_mib, free_inodes, capacity, expected) in [
            (500, 5_000, None, DiskState::Ok),
            (99, 5_000, None, DiskState::NearlyFull),
            (20, 5_000, None, DiskState::Full),
            (500, 999, None, DiskState::NearlyFull),
            (500, 99, None, DiskState::Full),
            (500, 5_000, Some(mib(105)), DiskState::NearlyFull),
            (500, 5_000, Some(mib(100)), DiskState::Full),
            (1, 5_000, Some(mib(500)), DiskState::Full),
        ] {
            let disk = DiskUsage {
                total: mib(1_000),
                used: mib(1_000 - free_mib),
                available: mib(free_mib),
                inodes: Some(InodeUsage { total: 10_000, available: free_inodes }),
            };
            let state = disk.totals(capacity, mib(100), mib(500), mib(500)).state;
            assert_eq!(state, expected, "{disk:?} {capacity:?}");
        }
    }

    #[test]
    fn written_bytes_are_not_counted_twice() {
        // Of 20 MiB reserved, 15 are already written, and the disk has 10 MiB left.
        let disk = DiskUsage { total: mib(100), used: mib(90), available: mib(10), inodes: None };
        assert_eq!(disk.totals(None, ZERO, mib(20), mib(5)).free, mib(3), "the margin is 2 MiB");
        assert_eq!(
            disk.totals(Some(mib(50)), mib(25), mib(20), mib(5)).free,
            mib(4),
            "a capacity counts the full reservation"
        );
    }

    #[test]
    fn stream_reserves_in_increments() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = Inventory::new(RootLayout::new(directory.path()));
        let space = Arc::new(SpaceTracker::new(
            directory.path().to_owned(),
            Some(ByteSize::gib(1)),
            inventory,
        ));
        let reserved_bytes = || {
            let ReservedBytes { total_reserved, unwritten } = &space.reserved_bytes;
            [total_reserved, unwritten].map(|bytes| ByteSize::new(bytes.load(Ordering::Acquire)))
        };
        let mut reservation = space.reserve(ZERO).unwrap();
        reservation.reserve_and_record(mib(1)).unwrap();
        assert_eq!(reserved_bytes(), [mib(4), mib(3)]);
        reservation.reserve_and_record(RESERVATION_INCREMENT).unwrap();
        assert_eq!(reserved_bytes(), [mib(8), mib(3)]);
        reservation.record_written(ByteSize::new(u64::MAX));
        assert_eq!(reserved_bytes(), [mib(8), ZERO], "written bytes are capped at the reservation");
        drop(reservation);
        assert_eq!(reserved_bytes(), [ZERO, ZERO]);
    }

    #[test]
    fn shortage_message_names_the_limit() {
        let full = DiskUsage { total: mib(100), used: mib(99), available: mib(1), inodes: None };
        let totals = full.totals(Some(ByteSize::gib(1_024)), mib(5), ZERO, ZERO);
        let message = full.describe_shortage(mib(4), totals);
        assert_eq!(
            message,
            "needs 4 MiB, 0 B free: 99 MiB of the disk's 100 MiB used, 0 B reserved"
        );
    }
}
