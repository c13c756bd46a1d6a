//! Measures how long this process's writes take, for [`super::backpressure`].
//!
//! The median of real writes shows an overloaded server or pool, and ignores the odd bulk statement
//! or wait for a row lock. The monitor's probe shows what a commit alone costs, even if the process
//! is idle or no commit ever returns.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Fewer writes have no meaningful median.
const MIN_WRITES: usize = 3;
/// Further writes are ignored until the median is taken.
const MAX_WRITES: usize = 4_096;

/// Clones share the measurements.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteTimes(Arc<Mutex<Measurements>>);

#[derive(Debug, Default)]
struct Measurements {
    writes: Vec<Duration>,
    last_probe: Duration,
    probing_since: Option<Instant>,
}

impl WriteTimes {
    pub(crate) fn record(&self, elapsed: Duration) {
        let writes = &mut self.0.lock().writes;
        if writes.len() < MAX_WRITES {
            writes.push(elapsed);
        }
    }

    /// Returns the median of the writes since the last call.
    pub(crate) fn take_median(&self) -> Option<Duration> {
        let mut writes = std::mem::take(&mut self.0.lock().writes);
        writes.sort_unstable();
        (writes.len() >= MIN_WRITES).then(|| writes[(writes.len() - 1) / 2])
    }

    /// Times a probe, which must not wait for a connection or for another writer.
    pub(crate) async fn time_probe<T>(&self, probe: impl Future<Output = T>) -> T {
        let started = Instant::now();
        self.0.lock().probing_since = Some(started);
        let result = probe.await;
        let mut measurements = self.0.lock();
        measurements.probing_since = None;
        measurements.last_probe = started.elapsed();
        result
    }

    /// Returns the time of the last probe, or of the running one if that is already longer.
    pub(crate) fn probe_time(&self) -> Duration {
        let measurements = self.0.lock();
        let running = measurements.probing_since.map_or(Duration::ZERO, |since| since.elapsed());
        running.max(measurements.last_probe)
    }
}

/// Times a transaction's wait for a connection and its commit, but not the work between them.
#[derive(Debug)]
pub(crate) struct CommitTimer {
    pub(crate) times: WriteTimes,
    pub(crate) waited: Duration,
}
