//! The operation log: one record for each request of a Git client.
//!
//! A finished request only updates memory. A background task writes the files, and controllers
//! collect the per-minute totals.

mod counters;
mod files;
mod minutes;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::ResourceUsage;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::traffic::{
    CacheResult, Operation, OperationOutcome, OperationRecord, TrafficMinute,
};
use trued_model::{ByteSize, Millis, Timestamp};
use trued_runtime::periodic::Ticker;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::with_causes;

use super::pace::{ClientLoad, PERIOD};
use counters::TrafficCounters;
use files::LogFiles;
use minutes::RecentMinutes;

/// Interval between writes to the files.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum records that wait for a write. Further records are dropped.
const MAX_UNWRITTEN: usize = 16_384;

/// The operation log of one agent.
#[derive(Debug, Default)]
pub(crate) struct OperationLog {
    pub(crate) counters: TrafficCounters,
    minutes: Mutex<RecentMinutes>,
    /// Records that wait for the writer, or `None` if no files are written.
    unwritten: Mutex<Option<Vec<OperationRecord>>>,
    dropped: AtomicUsize,
    /// CPU time of all finished operations, in microseconds.
    cpu_micros: AtomicU64,
    client_load: Arc<ClientLoad>,
}

/// The record of a running operation. It is logged when the last holder drops it.
#[derive(Debug)]
pub(crate) struct PendingOperation {
    log: Arc<OperationLog>,
    started: Instant,
    record: Mutex<OperationRecord>,
    cpu: Mutex<Duration>,
}

impl OperationLog {
    pub(crate) fn new(client_load: Arc<ClientLoad>) -> Arc<Self> {
        Arc::new(Self { client_load, ..Self::default() })
    }

    /// Starts a record, whose outcome is `abandoned` until it is set.
    pub(crate) fn begin(
        self: &Arc<Self>,
        repository: RepositoryId,
        client: &Client,
        operation: Operation,
    ) -> Arc<PendingOperation> {
        let record = OperationRecord {
            time: trued_runtime::clock::now(),
            repository,
            user: client.user.clone(),
            address: client.address,
            operation,
            queued: false,
            over_quota: None,
            wait_ms: Millis::ZERO,
            duration_ms: Millis::ZERO,
            cpu_ms: Millis::ZERO,
            peak_memory_bytes: ByteSize::ZERO,
            bytes: ByteSize::ZERO,
            cache: CacheResult::Bypass,
            outcome: OperationOutcome::Abandoned,
        };
        let log = Arc::clone(self);
        let record = Mutex::new(record);
        Arc::new(PendingOperation { log, started: Instant::now(), record, cpu: Mutex::default() })
    }

    /// Converts an operation's CPU time to whole milliseconds. The remainder is carried over to the
    /// next operation, because most take only a few milliseconds and totals must not drift.
    fn cpu_millis(&self, cpu: Duration) -> Millis {
        let micros = u64::try_from(cpu.as_micros()).unwrap_or(0);
        let carried = self.cpu_micros.fetch_add(micros, Ordering::Relaxed) % 1_000;
        Millis::from(Duration::from_micros(carried + micros))
    }

    fn append(&self, record: OperationRecord) {
        // An open page of the web UI is not Git traffic.
        if record.address.is_unspecified() && record.user == Client::controller().user {
            return;
        }
        {
            // Reading the clock under the lock keeps the minutes in order.
            let mut minutes = self.minutes.lock();
            minutes.add(&record, trued_runtime::clock::now());
        }
        // Controllers use the request count as a cursor, so it must not be ahead of the minutes.
        self.counters.add(&record);
        if let Some(unwritten) = self.unwritten.lock().as_mut() {
            if unwritten.len() < MAX_UNWRITTEN {
                unwritten.push(record);
            } else {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Returns the number of records since startup that could not be written to the files.
    pub(crate) fn dropped(&self) -> i64 {
        i64::try_from(self.dropped.load(Ordering::Relaxed)).unwrap_or(i64::MAX)
    }

    /// Returns the recent minutes that changed after the first `since` requests. `now` is the
    /// database's time.
    pub(crate) fn minutes(&self, since: i64, now: Timestamp) -> Vec<TrafficMinute> {
        self.minutes.lock().report(since, now)
    }

    /// Starts writing records to files of at most `max_size` in total, unless it is 0.
    /// `free_space` is called on a blocking thread before each write.
    pub(crate) fn spawn_writer(
        self: &Arc<Self>,
        tasks: &Shutdown,
        directory: PathBuf,
        max_size: ByteSize,
        free_space: impl Fn() -> ByteSize + Clone + Send + 'static,
    ) {
        if max_size == ByteSize::ZERO {
            return;
        }
        *self.unwritten.lock() = Some(Vec::new());
        let files = LogFiles { directory, max_size };
        let log = Arc::clone(self);
        // A support task stops last, so it also writes the requests that the shutdown ends.
        tasks.spawn_support("operation-log", move |stop| {
            Arc::clone(&log).run_writer(files.clone(), free_space.clone(), stop)
        });
    }

    async fn run_writer(
        self: Arc<Self>,
        files: LogFiles,
        free_space: impl Fn() -> ByteSize + Clone + Send + 'static,
        stop: CancellationToken,
    ) {
        let mut stopping = false;
        let mut failing = false;
        let mut ticker = Ticker::delayed(&stop);
        // One more round follows the cancellation, to write the last records.
        while !stopping {
            stopping = !ticker.tick(FLUSH_INTERVAL).await;
            if self.unwritten.lock().as_ref().is_none_or(Vec::is_empty) {
                continue;
            }

            let log = Arc::clone(&self);
            let files = files.clone();
            let free_space = free_space.clone();
            let flush = trued_runtime::blocking::run(move || log.flush(&files, free_space()));
            let result = flush.await.unwrap_or_else(|error| Err(io::Error::other(error)));

            // Log only the first of consecutive failures.
            if let Err(error) = &result
                && !failing
            {
                tracing::warn!(
                    error = with_causes(error),
                    "failed to write the operation log; dropping records"
                );
            }
            failing = result.is_err();
        }
    }

    /// Writes or drops the waiting records. Without `free` space, the rest of the disk is left to
    /// journals and locks. Blocks.
    fn flush(&self, files: &LogFiles, free: ByteSize) -> io::Result<()> {
        let mut records = self.unwritten.lock().as_mut().map(std::mem::take).unwrap_or_default();
        let result = if free > ByteSize::ZERO {
            files.append(&mut records)
        } else {
            Err(io::ErrorKind::StorageFull.into())
        };
        // `append` removes the records that it wrote, so the rest are lost.
        self.dropped.fetch_add(records.len(), Ordering::Relaxed);
        result
    }
}

impl PendingOperation {
    pub(crate) fn update(&self, change: impl FnOnce(&mut OperationRecord)) {
        change(&mut self.record.lock());
    }

    /// Raises the CPU time and the peak memory to those of `usage`.
    pub(crate) fn record_usage(&self, usage: ResourceUsage) {
        self.update(|record| record.peak_memory_bytes = record.peak_memory_bytes.max(usage.memory));
        let mut cpu = self.cpu.lock();
        self.log.client_load.charge(usage.cpu.saturating_sub(*cpu), trued_runtime::clock::now());
        *cpu = usage.cpu.max(*cpu);
    }
}

impl Drop for PendingOperation {
    fn drop(&mut self) {
        let duration = self.started.elapsed();
        // Git's CPU time, which is charged already, omits the disk and the agent's own work. The
        // duration includes both, but a long request mostly waits for its client.
        let uncharged = duration.min(PERIOD).saturating_sub(*self.cpu.get_mut());
        self.log.client_load.charge(uncharged, trued_runtime::clock::now());
        let duration_ms = Millis::from(duration);
        let cpu_ms = self.log.cpu_millis(*self.cpu.get_mut());
        self.log.append(OperationRecord { duration_ms, cpu_ms, ..self.record.get_mut().clone() });
    }
}
