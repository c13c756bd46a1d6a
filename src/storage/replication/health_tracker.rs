//! Tracks fileserver health for this router: failure detectors, heartbeats to offline fileservers,
//! and observations reported to the database. This state is local to the router. Controllers decide
//! fleet-wide health.
//!
//! Each fileserver has a [`FailureDetector`], which is driven by this router's traffic.
//!
//! A listing that loses to its backup request is cancelled before it can time out, which would hide
//! a frozen fileserver from the detector. Repeated losses therefore demote the fileserver: it is
//! tried last and gets heartbeats, and a failed heartbeat counts as a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::serving::routing::{self, FileserverObservation};
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_model::rng::Rng;
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::balancer::FileserverSnapshot;
use crate::failure_detector::{CallOutcome, FailureDetector, LocalHealth, RequestRole};
use crate::metrics::ReplicaMetrics;

/// Interval between heartbeats to an offline fileserver.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between reports to the database. Half the age at which controllers ignore an
/// observation.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Older observations are not reported.
const MAX_OBSERVATION_AGE: Duration = Duration::from_secs(10);
/// How long a fileserver that reported being busy is tried last.
const BUSY_FOR: Duration = Duration::from_secs(5);
/// Lost races without a success in between that demote a fileserver.
const LOST_RACES_THRESHOLD: u32 = 3;
/// How long a fileserver stays demoted after a lost race or a failed heartbeat.
const DEMOTED_FOR: Duration = Duration::from_secs(5);
/// Limit on tracked fileservers, larger than any fleet.
const MAX_TRACKED: usize = 20_000;

/// This router's health state for all fileservers.
#[derive(Debug)]
pub struct HealthTracker {
    agents: AgentClient,
    metrics: ReplicaMetrics,
    states: Mutex<BTreeMap<FileserverId, FileserverState>>,
}

/// The tracker's record of one fileserver. See [`FileserverSnapshot`] for the load fields.
#[derive(Debug)]
struct FileserverState {
    endpoint: Endpoint,
    detector: FailureDetector,
    running: i64,
    busy_until: Option<Instant>,
    /// Listings lost to a backup request since the last success.
    lost_races: u32,
    demoted_until: Option<Instant>,
    load_thousandths: Option<i64>,
    /// Time of the last conclusive request or failed heartbeat.
    observed_at: Option<Instant>,
}

impl FileserverState {
    fn is_demoted(&self, now: Instant) -> bool {
        self.demoted_until.is_some_and(|until| until > now)
    }
}

/// Tracks one request to a fileserver. Dropping it without an outcome counts as inconclusive.
#[derive(Debug)]
pub struct RequestGuard {
    tracker: Arc<HealthTracker>,
    fileserver: FileserverId,
    role: RequestRole,
    recorded: bool,
}

impl HealthTracker {
    pub fn new(agents: AgentClient, metrics: ReplicaMetrics) -> Self {
        Self { agents, metrics, states: Mutex::default() }
    }

    /// Returns the current view of a fileserver.
    pub fn snapshot(&self, fileserver: FileserverId, now: Instant) -> FileserverSnapshot {
        let states = self.states.lock();
        let Some(state) = states.get(&fileserver) else {
            return FileserverSnapshot {
                health: LocalHealth::Online,
                may_try: true,
                running: 0,
                busy: false,
                load_thousandths: None,
            };
        };
        FileserverSnapshot {
            health: state.detector.health(),
            may_try: state.detector.may_try(),
            running: state.running,
            busy: state.busy_until.is_some_and(|until| until > now) || state.is_demoted(now),
            load_thousandths: state.load_thousandths,
        }
    }

    /// Records the start of a request to a fileserver.
    pub fn begin(self: &Arc<Self>, fileserver: FileserverId, endpoint: &Endpoint) -> RequestGuard {
        let mut states = self.states.lock();
        if states.len() >= MAX_TRACKED {
            // Keep the states that a `RequestGuard` will still update.
            states.retain(|_, state| state.running > 0);
        }

        let state = states.entry(fileserver).or_insert_with(|| FileserverState {
            endpoint: endpoint.clone(),
            detector: FailureDetector::default(),
            running: 0,
            busy_until: None,
            lost_races: 0,
            demoted_until: None,
            load_thousandths: None,
            observed_at: None,
        });
        state.endpoint = endpoint.clone();
        state.running += 1;
        let role = state.detector.begin();
        RequestGuard { tracker: Arc::clone(self), fileserver, role, recorded: false }
    }

    /// Records that a fileserver reported being busy.
    pub fn mark_busy(&self, fileserver: FileserverId, now: Instant) {
        if let Some(state) = self.states.lock().get_mut(&fileserver) {
            state.busy_until = Some(now + BUSY_FOR);
        }
    }

    /// Records that a later request to another replica responded before this fileserver.
    pub fn record_lost_race(&self, fileserver: FileserverId, now: Instant) {
        let mut states = self.states.lock();
        let Some(state) = states.get_mut(&fileserver) else { return };
        state.lost_races = state.lost_races.saturating_add(1);
        if state.lost_races >= LOST_RACES_THRESHOLD {
            if !state.is_demoted(now) {
                self.metrics.count_demotion();
                tracing::info!(fileserver.name = state.endpoint.name, "slow fileserver demoted");
            }
            state.demoted_until = Some(now + DEMOTED_FOR);
        }
    }

    /// Applies a request's outcome.
    fn record_outcome(
        &self,
        fileserver: FileserverId,
        outcome: CallOutcome,
        role: RequestRole,
        now: Instant,
    ) {
        let mut states = self.states.lock();
        let Some(state) = states.get_mut(&fileserver) else { return };
        let changed = state.detector.end(outcome, role);
        if outcome == CallOutcome::Success {
            state.lost_races = 0;
        }
        if outcome != CallOutcome::Inconclusive {
            // Report nothing about a fileserver that has failed but is not yet offline.
            let undecided =
                outcome == CallOutcome::Failure && state.detector.health() == LocalHealth::Online;
            state.observed_at = (!undecided).then_some(now);
        }
        if changed {
            log_transition(state);
            // Once the fileserver is online, the load in the database is newer than the last
            // heartbeat's.
            if state.detector.health() == LocalHealth::Online {
                state.load_thousandths = None;
            }
        }
        self.update_gauge(&states);
    }

    /// Requests a fileserver's status and records the result.
    async fn send_heartbeat(&self, fileserver: FileserverId, endpoint: &Endpoint) {
        let load = match self.agents.status(endpoint, HEARTBEAT_TIMEOUT).await {
            Ok(status) if status.self_test_error.is_none() => Some(status.load),
            _ => None,
        };
        self.record_heartbeat(fileserver, load, Instant::now());
    }

    /// Applies the result of a heartbeat. `load` is the load average in thousandths, or `None` if
    /// the heartbeat failed.
    fn record_heartbeat(&self, fileserver: FileserverId, load: Option<i64>, now: Instant) {
        let mut states = self.states.lock();
        let Some(state) = states.get_mut(&fileserver) else { return };
        if state.detector.health() == LocalHealth::Online {
            // The heartbeat was for a demotion, or a read has succeeded since it was sent.
            if load.is_none() && state.lost_races >= LOST_RACES_THRESHOLD {
                state.demoted_until = Some(now + DEMOTED_FOR);
                // `record_outcome` takes the lock again.
                drop(states);
                self.record_outcome(fileserver, CallOutcome::Failure, RequestRole::Regular, now);
            }
            return;
        }

        if load.is_none() {
            // Do not report during probation, so that controllers can bring the fileserver back and
            // reads can probe it.
            state.observed_at = Some(now);
        }
        state.load_thousandths = load;
        if state.detector.record_heartbeat(load.is_some()) {
            log_transition(state);
        }
        self.update_gauge(&states);
    }

    fn update_gauge(&self, states: &BTreeMap<FileserverId, FileserverState>) {
        let offline =
            states.values().filter(|state| state.detector.health() != LocalHealth::Online).count();
        self.metrics.set_offline_count(offline);
    }

    /// Returns the fileservers that need heartbeats.
    fn heartbeat_targets(&self) -> Vec<(FileserverId, Endpoint)> {
        let states = self.states.lock();
        let now = Instant::now();
        let targets = states.iter().filter(|(_, state)| {
            state.detector.health() != LocalHealth::Online || state.is_demoted(now)
        });
        targets.map(|(id, state)| (*id, state.endpoint.clone())).collect()
    }

    /// Returns the observations that are recent enough to report.
    fn recent_observations(&self, now: Instant) -> Vec<FileserverObservation> {
        let states = self.states.lock();
        states
            .iter()
            .filter(|(_, state)| state.observed_at.is_some_and(|at| at + MAX_OBSERVATION_AGE > now))
            .map(|(id, state)| FileserverObservation {
                fileserver: *id,
                online: state.detector.health() == LocalHealth::Online,
            })
            .collect()
    }
}

fn log_transition(state: &FileserverState) {
    let name = &state.endpoint.name;
    match state.detector.health() {
        LocalHealth::Online => {
            tracing::info!(fileserver.name = name, "fileserver is back online for this router");
        }
        LocalHealth::Probation => tracing::debug!(
            fileserver.name = name,
            "fileserver answered a heartbeat; starting probation"
        ),
        LocalHealth::Offline => {
            tracing::warn!(fileserver.name = name, "fileserver marked offline for this router");
        }
    }
}

impl RequestGuard {
    /// Records the request's outcome, unless one was already recorded.
    pub fn end(&mut self, outcome: CallOutcome) {
        if !self.recorded {
            self.recorded = true;
            self.tracker.record_outcome(self.fileserver, outcome, self.role, Instant::now());
        }
    }

    /// Records a failure after the response had started.
    pub fn record_stream_failure(&mut self) {
        self.recorded = true;
        self.tracker.record_outcome(
            self.fileserver,
            CallOutcome::Failure,
            RequestRole::Regular,
            Instant::now(),
        );
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.end(CallOutcome::Inconclusive);
        if let Some(state) = self.tracker.states.lock().get_mut(&self.fileserver) {
            state.running -= 1;
        }
    }
}

/// Sends heartbeats to offline and demoted fileservers until stopped.
pub async fn run_heartbeats(tracker: Arc<HealthTracker>, rng: Arc<Rng>, stop: CancellationToken) {
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(rng.jitter(HEARTBEAT_INTERVAL)).await {
        let targets = tracker.heartbeat_targets();
        let heartbeats = targets.iter().map(|(id, endpoint)| tracker.send_heartbeat(*id, endpoint));
        join_all(heartbeats).await;
    }
}

/// Reports observations to the database until stopped.
pub async fn run_reporter(
    tracker: Arc<HealthTracker>,
    db: Database,
    name: String,
    rack: String,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(REPORT_INTERVAL).await {
        let observations = tracker.recent_observations(Instant::now());
        if observations.is_empty() {
            continue;
        }
        let write = tokio::time::timeout(
            REPORT_INTERVAL,
            routing::record_observations(&db, &name, &rack, &observations),
        );
        if let Ok(Err(error)) = write.await {
            tracing::debug!(error = with_causes(&error), "cannot record fileserver observations");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::tests::test_replica;
    use crate::failure_detector::FAILURE_THRESHOLD;
    use trued_testkit::agent::push::router_client;

    fn tracker() -> Arc<HealthTracker> {
        Arc::new(HealthTracker::new(router_client(), ReplicaMetrics::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn lost_races_demote_briefly_and_only_failed_heartbeats_mark_offline() {
        for (load, expected) in [(Some(0), LocalHealth::Online), (None, LocalHealth::Offline)] {
            let tracker = tracker();
            let replica = test_replica(1, "r1");
            let id = replica.fileserver;
            let snapshot = || tracker.snapshot(id, Instant::now());
            let lose = || {
                drop(tracker.begin(id, &replica.endpoint));
                tracker.record_lost_race(id, Instant::now());
            };
            for _ in 0..LOST_RACES_THRESHOLD {
                lose();
                tracker.begin(id, &replica.endpoint).end(CallOutcome::Success);
            }
            assert!(!snapshot().busy && tracker.heartbeat_targets().is_empty());
            (0..LOST_RACES_THRESHOLD).for_each(|_| lose());
            assert!(snapshot().busy && snapshot().health == LocalHealth::Online);
            for _ in 0..FAILURE_THRESHOLD {
                assert_eq!(tracker.heartbeat_targets().len(), 1);
                tokio::time::advance(HEARTBEAT_INTERVAL + HEARTBEAT_TIMEOUT).await;
                tracker.record_heartbeat(id, load, Instant::now());
            }
            assert_eq!(snapshot().health, expected);
            assert_eq!(snapshot().busy, load.is_none());
        }
    }

    #[tokio::test]
    async fn failing_fileserver_is_not_reported_until_offline() {
        let tracker = tracker();
        let replica = test_replica(1, "r1");
        let reported = || {
            tracker
                .recent_observations(Instant::now())
                .into_iter()
                .map(|observation| observation.online)
                .collect::<Vec<_>>()
        };
        tracker.begin(replica.fileserver, &replica.endpoint).end(CallOutcome::Success);
        assert_eq!(reported(), [true]);
        for _ in 1..FAILURE_THRESHOLD {
            tracker.begin(replica.fileserver, &replica.endpoint).end(CallOutcome::Failure);
            assert!(reported().is_empty());
        }
        tracker.begin(replica.fileserver, &replica.endpoint).end(CallOutcome::Failure);
        assert_eq!(reported(), [false]);
    }

    #[tokio::test]
    async fn probation_is_not_reported_until_probe_fails() {
        let tracker = tracker();
        let replica = test_replica(1, "r1");
        let now = Instant::now();
        let id = replica.fileserver;
        let after = |seconds| now + Duration::from_secs(seconds);
        let reported = |at| {
            tracker
                .recent_observations(at)
                .into_iter()
                .map(|observation| observation.online)
                .collect::<Vec<_>>()
        };
        for _ in 0..FAILURE_THRESHOLD {
            tracker.begin(replica.fileserver, &replica.endpoint).end(CallOutcome::Failure);
        }
        tracker.record_heartbeat(id, None, after(20));
        assert_eq!(reported(after(21)), [false], "a failed heartbeat is reported as offline");
        tracker.record_heartbeat(id, Some(0), after(29));
        assert_eq!(tracker.snapshot(id, after(31)).health, LocalHealth::Probation);
        assert!(reported(after(31)).is_empty());
        tracker.record_outcome(id, CallOutcome::Failure, RequestRole::Probe, after(40));
        tracker.record_heartbeat(id, Some(0), after(41));
        assert_eq!(
            reported(after(42)),
            [false],
            "a later heartbeat does not override a failed probe"
        );
    }
}
