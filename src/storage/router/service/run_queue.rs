//! Keeps the machine's run queue short while the fleet restores replicas.
//!
//! The kernel shares the CPUs among runnable threads. Restoring has few of them, however many
//! replicas are missing, whereas every client adds one. So a request starts only when the run queue
//! has room, as a job does under `make --load-average`. That costs no throughput, because the CPUs
//! still have work. A request holds nothing once it has started, so slow clients delay nobody.

use std::collections::VecDeque;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::reconcile::attempts;
use trued_model::client::Client;
use trued_runtime::fair_share::{FairPermit, FairSemaphore};
use trued_runtime::periodic::Ticker;

/// Runnable threads per CPU at which requests wait. Clients and restoring then each keep at least
/// a third of their rate. At 4, restoring falls to a quarter.
const THREADS_PER_CPU: u32 = 3;
/// Each CPU may start one request in this time regardless, because the load may have another cause.
/// It must far exceed the CPU time of a small request, which is 50 ms with its client.
const MAX_SPACING: Duration = Duration::from_millis(400);
/// Interval between looks at the run queue, in which the last requests can make threads runnable.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A request that has waited this long starts anyway, long before a proxy would give up.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How many recent starts count against their users when the next request is chosen. One more would
/// exceed a lone client's share of the semaphore.
const RECENT_STARTS: usize = 7;
/// Interval between queries whether replicas are being restored, while the run queue is long.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Delays the start of requests. It never rejects one.
#[derive(Debug)]
pub(crate) struct RunQueueLimit {
    cpus: u32,
    /// Returns the number of runnable threads.
    length: fn() -> u32,
    is_restoring: AtomicBool,
    /// Has one permit for the next request to start, and the others in `starts`.
    turn: FairSemaphore,
    starts: Mutex<Starts>,
}

#[derive(Debug)]
struct Starts {
    latest: Instant,
    /// How many more requests fit, as of the last look at the run queue.
    room: u32,
    recent: VecDeque<FairPermit>,
}

impl RunQueueLimit {
    pub(super) fn new(max_waiters: usize) -> Self {
        let turn = FairSemaphore::new("the run queue", RECENT_STARTS + 1, max_waiters);
        let recent =
            (0..RECENT_STARTS).flat_map(|_| turn.try_acquire(&Client::default())).collect();
        Self {
            cpus: machine_cpus(),
            length: || runnable_threads().unwrap_or(0),
            is_restoring: AtomicBool::new(false),
            turn,
            starts: Mutex::new(Starts { latest: Instant::now(), room: 0, recent }),
        }
    }

    /// Waits until a request may start.
    pub(super) async fn admit(&self, client: &Client) {
        if !self.is_restoring.load(Ordering::Relaxed) {
            return;
        }
        let Ok(turn) = self.turn.acquire(client, MAX_WAIT).await else { return };
        let Starts { latest, mut room, .. } = *self.starts.lock();
        let due = latest + MAX_SPACING / self.cpus;
        while room == 0 && Instant::now() < due {
            tokio::time::sleep(POLL_INTERVAL).await;
            room = self.room();
        }

        let mut starts = self.starts.lock();
        starts.latest = Instant::now();
        starts.room = room.saturating_sub(1);
        starts.recent.push_back(turn);
        starts.recent.pop_front();
    }

    fn room(&self) -> u32 {
        (self.cpus * THREADS_PER_CPU).saturating_sub((self.length)())
    }

    /// Tracks whether replicas are being restored, until cancelled.
    pub(crate) async fn watch(self: Arc<Self>, db: Database, stop: CancellationToken) {
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(WATCH_INTERVAL).await {
            stop.run_until_cancelled(self.refresh(&db)).await;
        }
    }

    async fn refresh(&self, db: &Database) {
        if self.is_restoring.load(Ordering::Relaxed) || self.room() == 0 {
            // Nothing is restored without the database, and its pool monitor reports the error.
            let answer = tokio::time::timeout(MAX_WAIT, attempts::is_restoring(db)).await;
            let is_restoring = matches!(answer, Ok(Ok(true)));
            match (self.is_restoring.swap(is_restoring, Ordering::Relaxed), is_restoring) {
                (false, true) => {
                    tracing::info!("requests wait for a CPU while replicas are restored");
                }
                (true, false) => tracing::info!("requests no longer wait for a CPU"),
                _ => {}
            }
        }
    }
}

/// Counts all CPUs, regardless of this process's quota, because they all serve the run queue.
fn machine_cpus() -> u32 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    // The first line sums the others.
    let cpus = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count();
    u32::try_from(cpus).unwrap_or(1).max(1)
}

/// Reads the fourth field of `/proc/loadavg`, such as `7/312`. It counts the caller.
fn runnable_threads() -> Option<u32> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    let (runnable, _) = text.split_whitespace().nth(3)?.split_once('/')?;
    runnable.parse().ok()
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use trued_db::scratch::ScratchDatabase;

    use super::*;

    const CPUS: u32 = 2;
    const FULL: u32 = CPUS * THREADS_PER_CPU;

    fn limit(is_restoring: bool, length: fn() -> u32) -> RunQueueLimit {
        let is_restoring = is_restoring.into();
        RunQueueLimit { cpus: CPUS, length, is_restoring, ..RunQueueLimit::new(1_000) }
    }

    /// Returns how long the last of so many simultaneous requests waits.
    async fn longest_wait(limit: &RunQueueLimit, requests: u32) -> Duration {
        let client = Client::default();
        let start = Instant::now();
        join_all((0..requests).map(|_| limit.admit(&client))).await;
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_on_a_healthy_fleet() {
        assert_eq!(longest_wait(&limit(false, || 1_000), 500).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_start_as_the_run_queue_has_room() {
        assert_eq!(longest_wait(&limit(true, || FULL - 1), 20).await, 20 * POLL_INTERVAL);
        assert_eq!(longest_wait(&limit(true, || FULL - 4), 20).await, 5 * POLL_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn full_run_queue_spaces_requests_and_delays_none_for_long() {
        let limit = limit(true, || FULL);
        let spacing = MAX_SPACING / CPUS;
        assert_eq!(longest_wait(&limit, 10).await, 10 * spacing);
        assert!(longest_wait(&limit, 2_000).await <= MAX_WAIT + spacing);

        tokio::time::sleep(spacing).await;
        assert_eq!(longest_wait(&limit, 1).await, Duration::ZERO, "a light client");
    }

    #[tokio::test(start_paused = true)]
    async fn light_user_goes_before_a_flood() {
        let limit = limit(true, || FULL);
        let light = async {
            let start = Instant::now();
            limit.admit(&Client { user: "light".to_owned(), ..Client::default() }).await;
            start.elapsed()
        };
        let (_, waited) = tokio::join!(longest_wait(&limit, 100), light);
        assert_eq!(waited, 2 * MAX_SPACING / CPUS);
    }

    #[tokio::test]
    async fn limit_ends_with_the_restoring() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let limit = limit(true, || 0);
        limit.refresh(scratch.database()).await;
        assert!(!limit.is_restoring.into_inner());
        scratch.close().await;
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_reader_is_runnable() {
        assert!(runnable_threads() >= Some(1));
    }
}
