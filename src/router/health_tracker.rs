//! Tracks fileserver health for this router: failure detectors, heartbeats to offline fileservers,
//! and observations reported to the database. This state is local to the router. Controllers decide
//! fleet-wide health.

use super::balancer::FileserverSnapshot;
use super::detector::{FailureDetector, RequestOutcome, LocalHealth};
use trued_db::Database;
use trued_db::routing::{self, FileserverObservation};
use trued_rpc::AgentClient;
use trued_model::rng::Rng;
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval between heartbeats to an offline fileserver.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Heartbeat timeout.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between reports to the database. Half the age at which controllers ignore an
/// observation.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Older observations are not reported.
const MAX_OBSERVATION_AGE: Duration = Duration::from_secs(10);
/// How long a fileserver that reported being busy is tried last.
const BUSY_FOR: Duration = Duration::from_secs(5);
/// Limit on tracked fileservers, larger than any fleet.
const MAX_TRACKED: usize = 20_000;

/// This router's health state for all fileservers.
#[derive(Debug)]
pub struct HealthTracker {
    agents: AgentClient,
    metrics: Arc<RouterMetrics>,
    states: Mutex<BTreeMap<FileserverId, FileserverState>>,
}

#[derive(Debug)]
struct FileserverState {
    endpoint: Endpoint,
    detector: FailureDetector,
    running: i64,
    busy_until: Option<Instant>,
    load: Option<i64>,
    /// Time of the last conclusive request or failed heartbeat.
    observed_at: Option<Instant>,
}

/// Tracks one request to a fileserver. Dropping it without an outcome counts as inconclusive.
#[derive(Debug)]
pub struct RequestGuard {
    tracker: Arc<HealthTracker>,
    fileserver: FileserverId,
    probe: bool,
    recorded: bool,
}

impl HealthTracker {
    /// Creates an empty tracker.
    #[must_use]
    pub fn new(agents: AgentClient, metrics: Arc<RouterMetrics>) -> Self {
        Self { agents, metrics, states: Mutex::default() }
    }

    /// Returns the current view of a fileserver.
    pub fn snapshot(&self, fileserver: FileserverId, now: Instant) -> FileserverSnapshot {
        let states = self.lock();
        let Some(state) = states.get(&fileserver) else {
            return FileserverSnapshot { health: LocalHealth::Online, may_try: true, running: 0, busy: false, load: None };
        };
        FileserverSnapshot {
            health: state.detector.health(),
            may_try: state.detector.may_try(),
            running: state.running,
            busy: state.busy_until.is_some_and(|until| until > now),
            load: state.load,
        }
    }

    /// Records the start of a request to a fileserver.
    pub fn begin(self: &Arc<Self>, fileserver: FileserverId, endpoint: &Endpoint) -> RequestGuard {
        let mut states = self.lock();
        if states.len() >= MAX_TRACKED {
            states.retain(|_, state| state.running > 0);
        }
        let state = states.entry(fileserver).or_insert_with(|| FileserverState {
            endpoint: endpoint.clone(),
            detector: FailureDetector::default(),
            running: 0,
            busy_until: None,
            load: None,
            observed_at: None,
        });
        state.endpoint = endpoint.clone();
        state.running += 1;
        let probe = state.detector.begin();
        RequestGuard { tracker: Arc::clone(self), fileserver, probe, recorded: false }
    }

    /// Records that a fileserver reported being busy.
    pub fn mark_busy(&self, fileserver: FileserverId, now: Instant) {
        if let Some(state) = self.lock().get_mut(&fileserver) {
            state.busy_until = Some(now + BUSY_FOR);
        }
    }

    fn request_outcome(&self, fileserver: FileserverId, request_outcome: RequestOutcome, probe: bool, now: Instant) {
        let mut states = self.lock();
        let Some(state) = states.get_mut(&fileserver) else { return };
        let changed = state.detector.end(request_outcome, probe);
        if request_outcome != RequestOutcome::Inconclusive {
            // Report nothing about a fileserver that has failed but is not yet offline.
            let undecided = request_outcome == RequestOutcome::Failure && state.detector.health() == LocalHealth::Online;
            state.observed_at = (!undecided).then_some(now);
        }
        if changed {
            log_transition(state);
            // Once the fileserver is online, the load in the database is newer than the last
            // heartbeat's.
            state.load = state.load.filter(|_| state.detector.health() != LocalHealth::Online);
        }
        self.update_gauge(&states);
    }

    fn record_heartbeat(&self, fileserver: FileserverId, load: Option<i64>, now: Instant) {
        let mut states = self.lock();
        let Some(state) = states.get_mut(&fileserver) else { return };
        if load.is_none() {
            // Do not report during probation, so that controllers can bring the fileserver back and
            // reads can probe it.
            state.observed_at = Some(now);
        }
        state.load = load;
        if state.detector.record_heartbeat(load.is_some()) {
            log_transition(state);
        }
        self.update_gauge(&states);
    }

    fn update_gauge(&self, states: &BTreeMap<FileserverId, FileserverState>) {
        let offline = states.values().filter(|state| state.detector.health() != LocalHealth::Online).count();
        self.metrics.offline(offline);
    }

    /// Returns the fileservers that need heartbeats.
    fn offline_fileservers(&self) -> Vec<(FileserverId, Endpoint)> {
        let states = self.lock();
        let offline_fileservers = states.iter().filter(|(_, state)| state.detector.health() != LocalHealth::Online);
        offline_fileservers.map(|(id, state)| (*id, state.endpoint.clone())).collect()
    }

    /// Returns the observations that are recent enough to report.
    fn recent_observations(&self, now: Instant) -> Vec<FileserverObservation> {
        let states = self.lock();
        let recent_observations = states.iter().filter(|(_, state)| state.observed_at.is_some_and(|at| at + MAX_OBSERVATION_AGE > now));
        let observed = |(id, state): (&FileserverId, &FileserverState)| FileserverObservation {
            fileserver: *id,
            online: state.detector.health() == LocalHealth::Online,
        };
        recent_observations.map(observed).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<FileserverId, FileserverState>> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_transition(state: &FileserverState) {
    let name = &state.endpoint.name;
    match state.detector.health() {
        LocalHealth::Online => tracing::info!(fileserver.name = name, "fileserver is back online for this router"),
        LocalHealth::Probation => tracing::debug!(fileserver.name = name, "fileserver answered a heartbeat; starting probation"),
        LocalHealth::Offline => tracing::warn!(fileserver.name = name, "fileserver marked offline for this router"),
    }
}

impl RequestGuard {
    /// Records the request's outcome, unless one was already recorded.
    pub fn end(&mut self, outcome: RequestOutcome) {
        if !self.recorded {
            self.recorded = true;
            self.tracker.request_outcome(self.fileserver, outcome, self.probe, Instant::now());
        }
    }
}

impl RequestGuard {
    /// Records a failure after the response had started.
    pub fn record_stream_failure(&mut self) {
        self.recorded = true;
        self.tracker.request_outcome(self.fileserver, RequestOutcome::Failure, false, Instant::now());
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.end(RequestOutcome::Inconclusive);
        if let Some(state) = self.tracker.lock().get_mut(&self.fileserver) {
            state.running -= 1;
        }
    }
}

/// Sends heartbeats to offline fileservers until stopped.
pub async fn run_heartbeats(tracker: Arc<HealthTracker>, rng: Arc<Rng>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(rng.jitter(HEARTBEAT_INTERVAL)) => {}
        }
        let mut requests: FuturesUnordered<_> = tracker
            .offline_fileservers()
            .into_iter()
            .map(|(id, endpoint)| {
                let agents = tracker.agents.clone();
                async move {
                    let response = tokio::time::timeout(HEARTBEAT_TIMEOUT, agents.status(&endpoint, HEARTBEAT_TIMEOUT)).await;
                    let healthy = response.ok().and_then(Result::ok).filter(|status| status.self_test_error.is_none());
                    (id, healthy.map(|status| status.load))
                }
            })
            .collect();
        while let Some((id, load)) = requests.next().await {
            tracker.record_heartbeat(id, load, Instant::now());
        }
    }
}

/// Reports observations to the database until stopped.
pub async fn run_reporter(tracker: Arc<HealthTracker>, db: Database, name: String, rack: String, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(REPORT_INTERVAL) => {}
        }
        let recent_observations = tracker.recent_observations(Instant::now());
        if recent_observations.is_empty() {
            continue;
        }
        let write = tokio::time::timeout(REPORT_INTERVAL, routing::record_observations(&db, &name, &rack, &recent_observations));
        if let Ok(Err(error)) = write.await {
            let error = &error as &dyn std::error::Error;
            tracing::debug!(error, "cannot record fileserver observations");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::balancer::tests::test_replica;
    use super::super::detector::FAILURE_THRESHOLD;
    use super::super::push::testing::agents;
    use super::*;
    use trued_runtime::telemetry::metrics::Metrics;

    fn tracker() -> Arc<HealthTracker> {
        Arc::new(HealthTracker::new(agents(), Arc::new(Metrics::with_router().1)))
    }

    #[tokio::test]
    async fn failing_fileserver_is_not_reported_until_offline() {
        let (tracker, place) = (tracker(), test_replica(1, "r1"));
        let reported = || tracker.recent_observations(Instant::now()).into_iter().map(|observation| observation.online).collect::<Vec<_>>();
        tracker.begin(place.fileserver, &place.endpoint).end(RequestOutcome::Success);
        assert_eq!(reported(), [true]);
        for _ in 1..FAILURE_THRESHOLD {
            tracker.begin(place.fileserver, &place.endpoint).end(RequestOutcome::Failure);
            assert!(reported().is_empty());
        }
        tracker.begin(place.fileserver, &place.endpoint).end(RequestOutcome::Failure);
        assert_eq!(reported(), [false]);
    }

    #[tokio::test]
    async fn probation_is_not_reported_until_probe_fails() {
        let (tracker, place, now) = (tracker(), test_replica(1, "r1"), Instant::now());
        let (id, after) = (place.fileserver, |seconds| now + Duration::from_secs(seconds));
        let reported = |at| tracker.recent_observations(at).into_iter().map(|observation| observation.online).collect::<Vec<_>>();
        for _ in 0..FAILURE_THRESHOLD {
            tracker.begin(place.fileserver, &place.endpoint).end(RequestOutcome::Failure);
        }
        tracker.record_heartbeat(id, None, after(20));
        assert_eq!(reported(after(21)), [false], "a failed heartbeat is reported as offline");
        tracker.record_heartbeat(id, Some(0), after(29));
        assert_eq!(tracker.snapshot(id, after(31)).health, LocalHealth::Probation);
        assert!(reported(after(31)).is_empty());
        tracker.request_outcome(id, RequestOutcome::Failure, true, after(40));
        tracker.record_heartbeat(id, Some(0), after(41));
        assert_eq!(reported(after(42)), [false], "a later heartbeat does not override a failed probe");
    }
}
