//! The heartbeat loop: polls each agent's status and records the resulting health.
//!
//! Every controller polls, so that its circuit breakers use its own observations. Only the lease
//! holder writes. Each fileserver is polled independently, so a slow one does not delay the others.
//!
//! The lease holder also starts inventory comparisons and collects traffic totals. Every controller
//! distributes trusted keys and quota overrides.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::components;
use trued_db::fileservers::{self, HealthAssessment};
use trued_db::routing::{self, PeerReport};
use trued_model::Timestamp;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::goal::GoalEvent;
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;
use trued_rpc::CallError;

use super::assessment::{MAX_REPORT_AGE, assess, consensus, is_compared, root_changed};
use super::detector::{FailureDetector, HeartbeatOutcome};
use super::inventory::{self, InventorySummary};
use super::key_distribution::{ExpectedKeys, KeyDistributor};
use super::lease::LeaderLease;
use super::metrics::add;
use super::quota_distribution::ExpectedQuotas;
use super::traffic::{TrafficCollector, TrafficCursor};
use super::{ControllerContext, millis};

/// Time after which another controller takes over writing from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(6);
/// Interval for reloading fileservers and components, which bounds the delay in noticing additions
/// and intent changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for listing a fileserver's quarantine. Entries are deleted after a week.
const QUARANTINE_LIST_INTERVAL: Duration = Duration::from_hours(1);
/// Maximum concurrent inventory comparisons.
const MAX_COMPARISONS: usize = 4;

/// A heartbeat with neither a response nor an error after this time is sent again.
const STUCK_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The controller's state for one fileserver.
struct MonitoredFileserver {
    row: Fileserver,
    detector: FailureDetector,
    status: Option<AgentStatus>,
    in_flight: bool,
    poll_at: Instant,
    /// The latest inventory comparison task, which may have finished.
    comparing: Option<AbortHandle>,
    /// Time at which the quarantine was last listed.
    quarantine_listed_at: Option<Instant>,
    /// The self-test or authentication error that was logged last.
    problem: Option<String>,
    traffic: TrafficCursor,
}

/// State of the heartbeat loop: the monitored fileservers and the RPCs in flight.
struct HeartbeatMonitor {
    shared: Arc<ControllerContext>,
    lease: LeaderLease,
    /// Whether this controller holds the lease and writes results.
    is_leader: bool,
    monitored: BTreeMap<FileserverId, MonitoredFileserver>,
    expected_keys: ExpectedKeys,
    /// `None` if the last refresh failed.
    expected_quotas: Option<ExpectedQuotas>,
    distributor: KeyDistributor,
    /// Recent observations by other components.
    peer_reports: Vec<PeerReport>,
    heartbeats: JoinSet<(FileserverId, Result<AgentStatus, CallError>)>,
    /// Trusted keys and quota overrides being sent to agents.
    agent_updates: JoinSet<()>,
    comparisons: JoinSet<(FileserverId, Result<InventorySummary, inventory::CompareError>)>,
    /// Fileservers waiting for a comparison slot. They are queued because their next heartbeat may
    /// be ten seconds away.
    waiting: VecDeque<FileserverId>,
    traffic: TrafficCollector,
}

/// Polls agents until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut monitor = HeartbeatMonitor {
        lease: LeaderLease::new(&shared.database, "observe", &shared.holder, LEASE_TTL),
        distributor: KeyDistributor {
            database: shared.database.clone(),
            agents: shared.agents.clone(),
            previous_agents: shared.previous_agents.clone(),
        },
        traffic: TrafficCollector::new(Arc::clone(&shared)),
        shared,
        is_leader: false,
        monitored: BTreeMap::new(),
        expected_keys: ExpectedKeys::default(),
        expected_quotas: None,
        peer_reports: Vec::new(),
        heartbeats: JoinSet::new(),
        agent_updates: JoinSet::new(),
        comparisons: JoinSet::new(),
        waiting: VecDeque::new(),
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = monitor.run_loop() => {}
    }
    monitor.lease.release().await;
}

impl HeartbeatMonitor {
    async fn run_loop(&mut self) {
        let mut refresh_at = Instant::now();
        loop {
            if Instant::now() >= refresh_at {
                self.refresh().await;
                refresh_at = Instant::now() + REFRESH_INTERVAL;
            }
            self.send_due_heartbeats();
            let next = self.next_poll_at().map_or(refresh_at, |at| at.min(refresh_at));
            tokio::select! {
                Some(Ok((id, response))) = self.heartbeats.join_next() => self.handle_heartbeat(id, response).await,
                Some(_) = self.agent_updates.join_next() => {}
                Some(Ok((id, result))) = self.comparisons.join_next() => {
                    self.handle_comparison(id, result).await;
                    self.start_queued_comparisons();
                }
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    /// Renews the lease and reloads fileservers, components, quota overrides and peer reports.
    async fn refresh(&mut self) {
        self.is_leader = self.lease.ensure_held().await;
        let read = async {
            let rows = fileservers::active(&self.shared.database).await?;
            let components = components::list(&self.shared.database).await?;
            let now = self.shared.database.now().await?;
            let peer_reports = routing::peer_reports(&self.shared.database, MAX_REPORT_AGE).await?;
            Ok::<_, trued_db::DatabaseError>((rows, components, now, peer_reports))
        };
        match read.await {
            Ok((rows, components, now, peer_reports)) => {
                self.peer_reports = peer_reports;
                self.shared.set_clock(now);
                self.sync_fileservers(rows);
                let quotas = ExpectedQuotas::read(&self.shared.database).await;
                self.set_expected(ExpectedKeys::new(components), quotas);
            }
            Err(error) => {
                // The peer reports and quota overrides are now stale.
                self.expected_quotas = None;
                self.peer_reports.clear();
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to read fileservers; polling the known ones");
            }
        }
    }

    /// Polls online agents early when the keys or quotas change, so that the change does not wait
    /// for the heartbeat interval. The other agents are polled more often anyway.
    fn set_expected(&mut self, keys: ExpectedKeys, quotas: Option<ExpectedQuotas>) {
        if self.expected_keys == keys && self.expected_quotas == quotas {
            return;
        }
        (self.expected_keys, self.expected_quotas) = (keys, quotas);
        let now = Instant::now();
        for monitored in self.monitored.values_mut() {
            if monitored.detector.health == Health::Online {
                monitored.poll_at = monitored.poll_at.min(now);
            }
        }
    }

    /// Applies the database rows: added and removed fileservers, and changed intents and addresses.
    fn sync_fileservers(&mut self, rows: Vec<Fileserver>) {
        let (now, is_leader) = (self.now(), self.is_leader);
        let online: BTreeSet<_> =
            rows.iter().filter(|row| row.health == Health::Online).map(|row| row.id).collect();
        let ids: BTreeSet<_> = rows.iter().map(|row| row.id).collect();
        let first = self.shared.reachability().is_none();
        self.shared.update_reachability(|reachability| {
            if first {
                reachability.expected = online;
            }
            reachability.expected.retain(|id| ids.contains(id));
            reachability.responded.retain(|id| ids.contains(id));
            reachability.unreachable.retain(|id, _| ids.contains(id));
            reachability.healthy.retain(|id, _| ids.contains(id));
        });
        for removed in self.monitored.values().filter(|entry| !ids.contains(&entry.row.id)) {
            self.shared.metrics.traffic.remove(&removed.row.name);
        }
        self.monitored.retain(|id, _| ids.contains(id));
        for row in rows {
            let monitored = self.monitored.entry(row.id).or_insert_with(|| MonitoredFileserver {
                detector: FailureDetector::resume(&row, now),
                row: row.clone(),
                status: None,
                in_flight: false,
                poll_at: Instant::now(),
                comparing: None,
                quarantine_listed_at: None,
                problem: None,
                traffic: TrafficCursor::default(),
            });
            if !is_leader {
                // The lease holder accounts for offline time.
                monitored.detector.offline_ms = row.offline_ms;
            }
            monitored.row = row;
        }
    }

    fn send_due_heartbeats(&mut self) {
        let (now, config) = (Instant::now(), self.shared.settings.heartbeat);
        let due = |entry: &MonitoredFileserver| {
            entry.poll_at <= now
                && (!entry.in_flight || entry.poll_at + STUCK_HEARTBEAT_TIMEOUT <= now)
        };
        for (id, monitored) in self.monitored.iter_mut().filter(|(_, entry)| due(entry)) {
            monitored.in_flight = true;
            monitored.poll_at = now;
            let (id, target, distributor) =
                (*id, monitored.row.endpoint(), self.distributor.clone());
            add(&self.shared.metrics.heartbeats, 1);
            self.heartbeats
                .spawn(async move { (id, distributor.poll(&target, config.timeout).await) });
        }
    }

    fn next_poll_at(&self) -> Option<Instant> {
        self.monitored.values().filter(|entry| !entry.in_flight).map(|entry| entry.poll_at).min()
    }

    /// Handles the result of a heartbeat.
    async fn handle_heartbeat(
        &mut self,
        id: FileserverId,
        response: Result<AgentStatus, CallError>,
    ) {
        let (now, config) = (self.now(), self.shared.settings.heartbeat);
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        let outcome = match &response {
            Ok(status) if status.self_test_error.is_some() => HeartbeatOutcome::Unhealthy,
            Ok(_) => HeartbeatOutcome::Healthy,
            Err(_) => HeartbeatOutcome::Missed,
        };
        let previous = monitored.detector.health;
        let agreed = match &response {
            // Routers can still read from a disk that rejects writes, so they have no vote.
            Ok(status) if status.disk_state == DiskState::Failing => outcome,
            _ => consensus(outcome, id, &self.peer_reports),
        };
        let changed = monitored.detector.observe(agreed, now, config.reset_after);
        monitored.in_flight = false;
        let mut interval = monitored.detector.interval(&config);
        if monitored.row.intent == Intent::Evacuate {
            // A drain is done only after a heartbeat shows that the empty fileserver is idle.
            interval = interval.min(config.offline);
        }
        monitored.poll_at += interval;
        add(
            &self.shared.metrics.heartbeats_missed,
            u64::from(outcome != HeartbeatOutcome::Healthy),
        );
        record_reachability(&self.shared, id, outcome, self.shared.to_local_time(now));
        log_agent_problem(monitored, &response);
        let traffic = &self.shared.metrics.traffic;
        match &response {
            Ok(status) => traffic.set(&monitored.row.name, status.traffic.clone()),
            Err(_) => traffic.remove(&monitored.row.name),
        }
        if changed {
            log_health_change(monitored, previous, &response, self.is_leader);
        }
        if let Ok(status) = &response
            && self.expected_keys.needs_update(&monitored.row.name, status)
        {
            let (distributor, target, status) =
                (self.distributor.clone(), monitored.row.endpoint(), status.clone());
            // Spawned so that a slow agent does not delay the others.
            self.agent_updates.spawn(async move { distributor.update(&target, &status).await });
        }
        if let Ok(status) = &response
            && self.is_leader
        {
            self.traffic.collect(&monitored.row, &monitored.traffic, status);
        }
        if let (Ok(status), Some(quotas)) = (&response, &self.expected_quotas)
            && quotas.needs_update(status)
        {
            let (agents, target) = (self.shared.agents.clone(), monitored.row.endpoint());
            self.agent_updates.spawn(quotas.clone().send(agents, target));
        }
        let written = match response {
            Ok(status) if self.is_leader => self.write_status(id, status, now).await,
            Ok(status) => {
                monitored.status = Some(status);
                Ok(())
            }
            Err(_) => {
                let empty_since = monitored.row.empty_since;
                self.write_assessment(id, empty_since).await
            }
        };
        if let Err(error) = written {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to record heartbeat");
        }
    }

    /// Stores a status and the resulting assessment, and starts an inventory comparison if needed.
    async fn write_status(
        &mut self,
        id: FileserverId,
        status: AgentStatus,
        now: Timestamp,
    ) -> trued_db::Result<()> {
        let Some(row) = self.monitored.get(&id).map(|monitored| monitored.row.clone()) else {
            return Ok(());
        };
        let empty_since = self.empty_since(&row, &status, now).await?;
        // The database may have been rolled back, so check on every heartbeat.
        trued_db::rebuild::reserve_ids_through(&self.shared.database, status.highest_repository)
            .await?;
        fileservers::record_status(&self.shared.database, id, &status, now).await?;
        if let Some(saturation) = &status.saturation {
            components::record_saturation(&self.shared.database, &row.name, saturation).await?;
        }
        if status.disk_state != row.disk_state {
            log_disk_change(&row, &status);
            self.shared.trigger.raise(GoalEvent::FileserverChanged);
        }
        if let Some(monitored) = self.monitored.get_mut(&id) {
            monitored.row.disk_state = status.disk_state;
            monitored.status = Some(status);
        }
        self.write_assessment(id, empty_since).await?;
        self.start_comparison(id);
        Ok(())
    }

    /// Returns the time since which the root has differed from the one that stored the replicas. If
    /// the database has no replicas there, the new root is adopted at the next inventory
    /// comparison.
    async fn empty_since(
        &self,
        row: &Fileserver,
        status: &AgentStatus,
        now: Timestamp,
    ) -> trued_db::Result<Option<Timestamp>> {
        if !root_changed(row, status) {
            return Ok(None);
        }
        let counts = fileservers::replica_counts(&self.shared.database).await?;
        let has_replicas = counts.iter().any(|(id, replicas)| *id == row.id && *replicas > 0);
        if has_replicas && row.empty_since.is_none() {
            log_root_change(row);
        }
        Ok(has_replicas.then(|| row.empty_since.unwrap_or(now)))
    }

    /// Stores the assessment if it has changed.
    async fn write_assessment(
        &mut self,
        id: FileserverId,
        empty_since: Option<Timestamp>,
    ) -> trued_db::Result<()> {
        let grace = millis(self.shared.settings.grace_period);
        let Some(monitored) = self.monitored.get_mut(&id).filter(|_| self.is_leader) else {
            return Ok(());
        };
        let row = &monitored.row;
        let compared = is_compared(row, monitored.status.as_ref());
        let Some(assessment) = assess(row, &monitored.detector, empty_since, compared, grace)
        else {
            return Ok(());
        };
        fileservers::record_assessments(&self.shared.database, std::slice::from_ref(&assessment))
            .await?;
        if assessment.counts != row.counts_for_replication {
            log_counting_change(row, &assessment);
            // Placement now sees a different fleet.
            self.shared.trigger.dispatch();
        }
        // One missed heartbeat is too common to justify evaluations.
        let health_changed =
            assessment.health != row.health && assessment.health != Health::Suspect;
        if health_changed || assessment.counts != row.counts_for_replication {
            self.shared.trigger.raise(GoalEvent::FileserverChanged);
        }
        let row = &mut monitored.row;
        (row.health, row.health_since, row.offline_ms) =
            (assessment.health, assessment.health_since, assessment.offline_ms);
        (row.counts_for_replication, row.empty_since) = (assessment.counts, assessment.empty_since);
        Ok(())
    }

    /// Starts a comparison if the agent has restarted, its inventory has changed, or a quarantine
    /// listing is due.
    fn start_comparison(&mut self, id: FileserverId) {
        if self.comparisons.len() >= MAX_COMPARISONS {
            if !self.waiting.contains(&id) {
                self.waiting.push_back(id);
            }
            return;
        }
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        if monitored.comparing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let Some(status) = &monitored.status else { return };
        let ready = status.inventory_complete && monitored.row.empty_since.is_none();
        let is_full = !is_compared(&monitored.row, Some(status));
        let changed = status.inventory_generation > monitored.row.inventory_generation;
        let list_quarantine = is_full
            || monitored
                .quarantine_listed_at
                .is_none_or(|at| at.elapsed() >= QUARANTINE_LIST_INTERVAL);
        if !ready || !(is_full || changed || list_quarantine) {
            return;
        }
        monitored.quarantine_listed_at =
            if list_quarantine { Some(Instant::now()) } else { monitored.quarantine_listed_at };
        let since = if is_full { None } else { Some(monitored.row.inventory_generation) };
        let (shared, target, start) =
            (Arc::clone(&self.shared), monitored.row.endpoint(), status.start_id.clone());
        let task = self.comparisons.spawn(async move {
            if list_quarantine {
                sync_quarantine(&shared, id, &target).await;
            }
            (
                id,
                inventory::compare(&shared.database, &shared.agents, id, &target, &start, since)
                    .await,
            )
        });
        monitored.comparing = Some(task);
    }

    /// Starts queued comparisons while slots are free.
    fn start_queued_comparisons(&mut self) {
        while self.comparisons.len() < MAX_COMPARISONS
            && let Some(id) = self.waiting.pop_front()
        {
            self.start_comparison(id);
        }
    }

    /// Handles a finished comparison, after which the fileserver may count again.
    async fn handle_comparison(
        &mut self,
        id: FileserverId,
        result: Result<InventorySummary, inventory::CompareError>,
    ) {
        add(&self.shared.metrics.comparisons, 1);
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        let comparison = match result {
            Ok(comparison) => comparison,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    fileserver.name = monitored.row.name,
                    error,
                    "inventory comparison failed"
                );
                return;
            }
        };
        monitored.row.compared_start_id = Some(comparison.start_id.clone());
        monitored.row.root_id = monitored.status.as_ref().map(|status| status.root_id.clone());
        monitored.row.inventory_generation = comparison.generation;
        if comparison.is_full || comparison.rows > 0 {
            log_comparison(&monitored.row, &comparison);
        }
        let empty_since = monitored.row.empty_since;
        if let Err(error) = self.write_assessment(id, empty_since).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to record fileserver health"
            );
        }
    }

    /// Current time by the database clock.
    fn now(&self) -> Timestamp {
        self.shared.now()
    }
}

/// Records quarantined replicas. A failure can wait for the next hourly listing, because entries
/// are kept for a week.
async fn sync_quarantine(shared: &ControllerContext, id: FileserverId, target: &Endpoint) {
    match inventory::sync_quarantine(&shared.database, &shared.agents, id, target).await {
        Ok(0) => {}
        Ok(new) => {
            tracing::info!(fileserver.name = target.name, new, "recorded quarantined replicas");
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(fileserver.name = target.name, error, "failed to list the quarantine");
        }
    }
}

/// Records a heartbeat outcome for the circuit breakers. An agent that reports a problem still
/// counts as reachable.
fn record_reachability(
    shared: &ControllerContext,
    id: FileserverId,
    outcome: HeartbeatOutcome,
    now: Timestamp,
) {
    shared.update_reachability(|reachability| {
        if outcome == HeartbeatOutcome::Healthy {
            reachability.healthy.entry(id).or_insert(now);
        } else {
            reachability.healthy.remove(&id);
        }
        if outcome == HeartbeatOutcome::Missed {
            if reachability.expected.contains(&id) || reachability.responded.contains(&id) {
                reachability.unreachable.entry(id).or_insert(now);
            }
        } else {
            reachability.responded.insert(id);
            reachability.unreachable.remove(&id);
        }
    });
}

/// Logs a failed self-test or authentication, once per distinct message.
fn log_agent_problem(
    monitored: &mut MonitoredFileserver,
    response: &Result<AgentStatus, CallError>,
) {
    let (problem, summary) = match response {
        Ok(status) => (status.self_test_error.clone(), "agent reports a problem"),
        // The fileserver may be offline already, so no health change would report this.
        Err(error) if error.is_authentication_failure() => {
            (Some(error.to_string()), "agent is running, but authentication failed")
        }
        Err(_) => return,
    };
    if let Some(message) = problem.as_ref().filter(|_| problem != monitored.problem) {
        tracing::warn!(fileserver.name = monitored.row.name, problem = message, "{summary}");
    }
    monitored.problem = problem;
}

/// Logs a health change. Only the lease holder emits an event.
fn log_health_change(
    monitored: &MonitoredFileserver,
    was: Health,
    response: &Result<AgentStatus, CallError>,
    is_leader: bool,
) {
    let (name, now) = (&monitored.row.name, monitored.detector.health);
    let detail = match response {
        Ok(AgentStatus { self_test_error: Some(message), .. }) => format!(": {message}"),
        Ok(_) => String::new(),
        Err(error) => format!(": {error}"),
    };
    // Becoming suspect, or recovering from suspect, is not an event.
    if !is_leader || now == Health::Suspect || (was == Health::Suspect && now == Health::Online) {
        tracing::debug!(fileserver.name = name, health = %now, reason = detail, "health");
        return;
    }
    tracing::info!(
        target: "trued::event",
        kind = "fileserver.health", fileserver = name, health = %now, previous = %was,
        "fileserver {name} is {now}{detail}",
    );
}

fn log_disk_change(row: &Fileserver, status: &AgentStatus) {
    tracing::info!(
        target: "trued::event",
        kind = "fileserver.disk", fileserver = row.name, disk = %status.disk_state,
        previous = %row.disk_state,
        "the disk of fileserver {} is {}", row.name, status.disk_state,
    );
}

fn log_counting_change(row: &Fileserver, assessment: &HealthAssessment) {
    let name = &row.name;
    let text = if assessment.counts {
        "counts towards replication: its inventory was compared"
    } else if assessment.empty_since.is_some() {
        "no longer counts towards replication: its storage root changed"
    } else {
        "no longer counts towards replication: its replicas will be rebuilt elsewhere"
    };
    tracing::info!(
        target: "trued::event", kind = "fileserver.counts", fileserver = name,
        counts = assessment.counts,
        "fileserver {name} {text}",
    );
}

fn log_comparison(row: &Fileserver, summary: &InventorySummary) {
    let (name, InventorySummary { missing, changed, untracked, ahead, .. }) = (&row.name, summary);
    if *ahead > 0 {
        tracing::error!(
            target: "trued::event",
            kind = "database.behind", fileserver = name, ahead,
            "replicas on {name} are ahead of the database ({ahead} in total): the database was \
             rolled back",
        );
    }
    if missing + changed + untracked == 0 {
        tracing::debug!(fileserver.name = name, "inventory compared; no differences");
        return;
    }
    tracing::info!(
        target: "trued::event",
        kind = "inventory", fileserver = name, missing, changed, untracked,
        "inventory of {name}: {missing} missing, {changed} changed, {untracked} untracked",
    );
}

/// Reports a changed storage root. Called once, on first detection.
fn log_root_change(row: &Fileserver) {
    tracing::error!(
        target: "trued::event", kind = "fileserver.empty", fileserver = row.name,
        "fileserver {} returned with a different storage root: it does not count towards \
         replication, and no replicas or records are deleted", row.name,
    );
}
