//! Backpressure: derives from the time of real writes how much work this process may start.
//!
//! Repairs yield first. Clients' writes are limited only if the database stays much too slow after
//! that. Each rate halves after two consecutive slow samples, rises in small steps after several
//! fast ones, and is otherwise unchanged.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_runtime::periodic::Ticker;

use crate::Database;
use crate::engine::{Pools, pool_monitor};
use crate::settings::BackpressureSettings;

/// Full rate, in percent.
pub const FULL_RATE: u32 = 100;
/// Minimum rate, so that last-replica repairs and some pushes always make progress.
const MIN_RATE: u32 = 3;
/// Size of one rate increase, in percentage points.
const RATE_STEP: u32 = 10;
/// Consecutive slow samples after which the rate halves.
const SLOW_STREAK: u32 = 2;
/// Consecutive fast samples after which the rate increases.
const FAST_STREAK: u32 = 3;
/// Rate below which the slowness has lasted too long for a hiccup.
const SUSTAINED_RATE: u32 = 50;
/// Rate of repairs at which they have yielded, so that clients are next.
const YIELDED_RATE: u32 = 12;
/// Multiple of `backpressure.max_latency` above which clients are limited.
const CLIENT_LATENCY_FACTOR: u32 = 2;
/// About how often a write waits for the CPU, which is not the database's fault.
const WAKEUPS_PER_WRITE: u32 = 8;
/// Interval between samples, and between probes while they fail or are slow.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between probes of a healthy database.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// One measurement of the database.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    /// The median of real writes, including their waits for a connection.
    writes: Duration,
    /// The probe's commit.
    commit: Duration,
    /// Replication lag of the slowest standby.
    lag: Duration,
    /// How late the sampler woke, which shows how long this process's tasks wait for the CPU.
    wakeup_delay: Duration,
}

/// A measurement relative to its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    Fast,
    /// The gap between the others prevents oscillation.
    Tolerable,
    Slow,
}

impl Pace {
    /// A limit of zero is disabled.
    fn of(measured: Duration, limit: Duration) -> Self {
        if limit.is_zero() || measured <= limit / 2 {
            Self::Fast
        } else if measured <= limit {
            Self::Tolerable
        } else {
            Self::Slow
        }
    }
}

/// A rate in percent, and the streaks of samples since it last changed.
#[derive(Debug, Clone, Copy)]
struct Throttle {
    rate: u32,
    slow: u32,
    fast: u32,
}

impl Throttle {
    const fn at(rate: u32) -> Self {
        Self { rate, slow: 0, fast: 0 }
    }

    fn after(self, pace: Pace) -> Self {
        let slow = if pace == Pace::Slow { self.slow + 1 } else { 0 };
        let fast = if pace == Pace::Fast { self.fast + 1 } else { 0 };
        if slow >= SLOW_STREAK {
            return Self::at((self.rate / 2).max(MIN_RATE));
        }
        if fast >= FAST_STREAK {
            return Self::at((self.rate + RATE_STEP).min(FULL_RATE));
        }
        Self { rate: self.rate, slow, fast }
    }
}

/// How much work the database can currently take from this process.
#[derive(Debug, Clone, Copy)]
pub struct Backpressure {
    repairs: Throttle,
    clients: Throttle,
    /// The latest time for a write, including its wait for a connection.
    pub latency: Option<Duration>,
    /// Whether even a lone commit is slow. Otherwise writes only wait for each other.
    pub has_slow_commits: bool,
}

impl Default for Backpressure {
    fn default() -> Self {
        Self::at(FULL_RATE, FULL_RATE)
    }
}

impl Backpressure {
    pub(crate) const fn at(repair_rate: u32, client_rate: u32) -> Self {
        Self {
            repairs: Throttle::at(repair_rate),
            clients: Throttle::at(client_rate),
            latency: None,
            has_slow_commits: false,
        }
    }

    /// Returns the rate of dispatch and evaluation, in percent.
    pub const fn repair_rate(&self) -> u32 {
        self.repairs.rate
    }

    /// Returns the rate of clients' writes in percent, or `None` if they are not limited.
    pub fn client_rate(&self) -> Option<u32> {
        (self.clients.rate < FULL_RATE).then_some(self.clients.rate)
    }

    /// Describes sustained backpressure for an operator.
    pub fn warning(&self) -> Option<&'static str> {
        if self.client_rate().is_some() {
            return Some("writes are slow, so repairs are throttled and routers limit pushes");
        }
        (self.repairs.rate < SUSTAINED_RATE)
            .then_some("writes or standbys are slow, so repairs are throttled")
    }

    fn after(self, sample: Sample, settings: &BackpressureSettings) -> Self {
        let measured = sample.writes.max(sample.commit);
        let cpu_wait = sample.wakeup_delay * WAKEUPS_PER_WRITE;
        let latency = measured.saturating_sub(cpu_wait);
        let lag_pace = Pace::of(sample.lag, settings.max_replication_lag);
        let repair_pace = Pace::of(latency, settings.max_latency).max(lag_pace);
        let client_limit = settings.max_latency.saturating_mul(CLIENT_LATENCY_FACTOR);
        let client_pace = match Pace::of(latency, client_limit) {
            Pace::Slow if self.repairs.rate > YIELDED_RATE => Pace::Tolerable,
            pace => pace,
        };
        Self {
            repairs: self.repairs.after(repair_pace),
            clients: self.clients.after(client_pace),
            latency: Some(measured),
            has_slow_commits: sample.commit.saturating_sub(cpu_wait) > client_limit,
        }
    }
}

/// Scales a limit by the rate. Returns at least 1.
pub fn scaled_limit(limit: u32, rate: u32) -> u32 {
    let scaled = u64::from(limit) * u64::from(rate.min(FULL_RATE)) / u64::from(FULL_RATE);
    u32::try_from(scaled).unwrap_or(limit).max(1)
}

/// Returns the delay after a piece of work that keeps its duty cycle within the rate, up to a
/// maximum.
pub fn delay_after(elapsed: Duration, rate: u32, max_delay: Duration) -> Duration {
    let rate = rate.clamp(1, FULL_RATE);
    (elapsed * (FULL_RATE - rate) / rate).min(max_delay)
}

/// Commits a small write regularly, until `stop` is cancelled.
pub(crate) async fn run_probes(
    db: &Database,
    settings: &BackpressureSettings,
    stop: &CancellationToken,
) {
    let interval = || {
        let is_fast = Pace::of(db.write_times.probe_time(), settings.max_latency) == Pace::Fast;
        if is_fast && db.health().problem().is_none() { PROBE_INTERVAL } else { SAMPLE_INTERVAL }
    };
    let mut ticker = Ticker::delayed(stop);
    while ticker.tick(interval()).await {
        match db.pools() {
            Pools::Sqlite(file) => file.probe(&db.write_times).await,
            Pools::Postgres(_) => {
                // The pool monitor reports a server that fails.
                let _ = stop.run_until_cancelled(pool_monitor::probe_commit(db)).await;
            }
        }
    }
}

/// Updates the rates until `stop` is cancelled. An outage leaves them unchanged.
pub(crate) async fn run(db: &Database, settings: &BackpressureSettings, stop: &CancellationToken) {
    let mut ticker = Ticker::delayed(stop);
    let mut due = Instant::now() + SAMPLE_INTERVAL;
    while ticker.tick_on(tokio::time::sleep_until(due)).await {
        let health = db.health();
        let sample = Sample {
            writes: db.write_times.take_median().unwrap_or_default(),
            commit: db.write_times.probe_time(),
            lag: health.replication_lag,
            wakeup_delay: due.elapsed(),
        };
        due = Instant::now() + SAMPLE_INTERVAL;
        if health.problem().is_none() {
            let before = db.backpressure();
            let next = before.after(sample, settings);
            *db.backpressure.lock() = next;
            log_change(&before, &next, sample);
        }
    }
}

fn log_change(before: &Backpressure, next: &Backpressure, sample: Sample) {
    if before.warning() == next.warning() {
        return;
    }
    let rate_percent = next.repair_rate();
    let write_ms = sample.writes.as_millis();
    let commit_ms = sample.commit.as_millis();
    let lag_ms = sample.lag.as_millis();
    if let Some(warning) = next.warning() {
        tracing::warn!(
            target: "trued::event",
            kind = "backpressure", rate_percent, write_ms, commit_ms, lag_ms,
            "backpressure: database {warning}",
        );
    } else {
        tracing::info!(
            target: "trued::event",
            kind = "backpressure", rate_percent, write_ms, commit_ms, lag_ms,
            "backpressure is ending: repairs are returning to the normal rate",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::rng::Rng;

    /// Returns the rates of repairs and of clients after each commit time in milliseconds.
    fn rates(mut state: Backpressure, commits: &[u64]) -> (Vec<u32>, Vec<u32>) {
        let step = |millis: &u64| {
            let sample = Sample { commit: Duration::from_millis(*millis), ..Sample::default() };
            state = state.after(sample, &BackpressureSettings::default());
            (state.repairs.rate, state.clients.rate)
        };
        commits.iter().map(step).unzip()
    }

    fn settle(sample: Sample, settings: &BackpressureSettings) -> Backpressure {
        (0..30).fold(Backpressure::default(), |state, _| state.after(sample, settings))
    }

    #[test]
    fn repairs_yield_before_clients() {
        let (repairs, clients) = rates(Backpressure::default(), &[1_000; 16]);
        assert_eq!(repairs[..8], [100, 50, 50, 25, 25, 12, 12, 6]);
        assert_eq!(clients[..8], [100, 100, 100, 100, 100, 100, 100, 50]);
        assert_eq!((repairs[15], clients[15]), (MIN_RATE, MIN_RATE));
        let (repairs, clients) = rates(Backpressure::default(), &[400; 16]);
        assert_eq!((repairs[15], clients[15]), (MIN_RATE, FULL_RATE));
    }

    #[test]
    fn single_slow_sample_is_ignored() {
        assert_eq!(rates(Backpressure::default(), &[9_000, 1, 9_000, 1]).0, [FULL_RATE; 4]);
    }

    #[test]
    fn rates_recover_in_steps_while_fast() {
        let slow = Backpressure::at(25, 25);
        let (repairs, clients) = rates(slow, &[1; 40]);
        assert_eq!(repairs[..9], [25, 25, 35, 35, 35, 45, 45, 45, 55]);
        assert_eq!(repairs[39], FULL_RATE);
        assert_eq!(clients, repairs);
        assert_eq!(rates(slow, &[200; 30]).0, [25; 30], "unchanged between the thresholds");
    }

    #[test]
    fn pool_waits_reduce_the_rates_but_are_not_slow_commits() {
        let queued = Sample { writes: Duration::from_secs(1), ..Sample::default() };
        let state = settle(queued, &BackpressureSettings::default());
        assert_eq!(state.client_rate(), Some(MIN_RATE));
        assert!(state.warning().is_some() && !state.has_slow_commits);
    }

    #[test]
    fn waiting_for_the_cpu_is_not_blamed_on_the_database() {
        let commit = Duration::from_secs(1);
        let starved = Sample { commit, wakeup_delay: commit / 5, ..Sample::default() };
        let state = settle(starved, &BackpressureSettings::default());
        assert_eq!(state.repair_rate(), FULL_RATE);
        assert!(!state.has_slow_commits);
    }

    #[test]
    fn replication_lag_slows_only_repairs_unless_disabled() {
        let behind = Sample { lag: Duration::from_mins(1), ..Sample::default() };
        let mut settings = BackpressureSettings::default();
        let state = settle(behind, &settings);
        assert_eq!((state.repair_rate(), state.client_rate()), (MIN_RATE, None));
        settings.max_replication_lag = Duration::ZERO;
        assert_eq!(settle(behind, &settings).repair_rate(), FULL_RATE);
    }

    #[test]
    fn delay_limits_duty_cycle() {
        let second = Duration::from_secs(1);
        let minute = Duration::from_mins(1);
        assert_eq!(delay_after(second, 100, minute), Duration::ZERO);
        assert_eq!(delay_after(second, 50, minute), second);
        assert_eq!(delay_after(second, 25, minute), 3 * second);
        assert_eq!(delay_after(minute, MIN_RATE, minute), minute);
        assert_eq!(scaled_limit(2_000, 25), 500);
        assert_eq!(scaled_limit(2_000, 100), 2_000);
        assert_eq!(scaled_limit(1, 3), 1);
    }

    #[test]
    fn rates_stay_in_bounds_and_change_gradually() {
        let rng = Rng::new(1);
        let commits: Vec<u64> = (0..20_000).map(|_| 8 << (rng.next() % 9)).collect();
        let (repairs, clients) = rates(Backpressure::default(), &commits);
        assert!(repairs.iter().zip(&clients).any(|(repairs, clients)| repairs < clients));
        for pair in repairs.windows(2).chain(clients.windows(2)) {
            assert!((MIN_RATE..=FULL_RATE).contains(&pair[1]));
            assert!((pair[0] / 2..=pair[0] + RATE_STEP).contains(&pair[1]));
        }
    }
}
