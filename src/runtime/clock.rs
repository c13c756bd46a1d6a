//! The only place that reads the system clock. Decision logic takes timestamps as arguments.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};
use trued_model::{DurationMs, Timestamp};

/// Returns the local system time in milliseconds since the Unix epoch. Leases use the database's
/// clock instead.
#[must_use]
#[allow(
    clippy::disallowed_methods,
    reason = "this module is the designated place to read the system clock"
)]
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::try_from(since.as_millis()).unwrap_or(Timestamp::MAX)
}

/// A clock that advances monotonically from its last synchronization, even if the system clock is
/// set back. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct SyncedClock(Arc<Mutex<Option<(Instant, Timestamp)>>>);

impl SyncedClock {
    /// Synchronizes the clock to `timestamp`.
    pub fn sync(&self, timestamp: Timestamp) {
        *self.0.lock() = Some((Instant::now(), timestamp));
    }

    /// Returns the later of the synchronized time and the system time. The monotonic clock does not
    /// advance while the machine is suspended.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        let synced = *self.0.lock();
        let system_now = now();
        synced.map_or(system_now, |(at, timestamp)| {
            let since = DurationMs::try_from(at.elapsed().as_millis()).unwrap_or(DurationMs::MAX);
            timestamp.saturating_add(since).max(system_now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: DurationMs = 3_600_000;

    #[test]
    fn synced_clock_never_lags_sync_point_or_system_time() {
        let (synced, before) = (SyncedClock::default(), now());
        assert!(synced.now() >= before, "an unsynchronized clock should use the system time");
        synced.clone().sync(before + HOUR);
        assert!((before + HOUR..before + 2 * HOUR).contains(&synced.now()));
        synced.sync(before - HOUR);
        assert!((before..before + HOUR).contains(&synced.now()));
    }
}
