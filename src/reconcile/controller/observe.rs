//! The heartbeat loop: polls each agent's status and records the resulting health.
//!
//! Every controller polls, so that its circuit breakers use its own observations. Only the lease
//! holder writes. Each fileserver is polled independently, so a slow one does not delay the others.
//!
//! Each status is passed on to `distribution` and, by the lease holder, to `comparisons`
//! and `traffic`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::access::component_status::saturation;
use trued_db::access::components;
use trued_db::reconcile::scans;
use trued_db::serving::routing::{self, PeerReport};
use trued_db::topology::fileserver_minutes::{self, FileserverMinute};
use trued_db::topology::fileservers;
use trued_model::Timestamp;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::goal::GoalEvent;
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;
use trued_rpc::{AgentClient, CallError};
use trued_runtime::telemetry::with_causes;

use crate::distribution::description::DescriptionDistributor;
use crate::distribution::expected::ExpectedState;
use crate::distribution::keys::KeyDistributor;
use crate::lease::LeaderLease;
use crate::metrics::add;
use crate::{ControllerContext, clock_check};
use assessment::{InventoryState, MAX_REPORT_AGE, assess, consensus, root_changed};
use comparisons::{ComparisonHistory, ComparisonScheduler};
use detector::{FailureDetector, HeartbeatOutcome};
use inventory::InventorySummary;
use traffic::{TrafficCollector, TrafficCursor};

pub mod assessment;
mod comparisons;
pub(crate) mod credited_pushes;
pub mod detector;
mod inventory;
mod log;
pub mod new_disk;
mod quarantine;
mod readiness;
mod traffic;

/// Time after which another controller takes over writing from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(6);
/// Interval for reloading fileservers and components, which bounds the delay in noticing additions
/// and intent changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A heartbeat with neither a response nor an error after this time is sent again.
const STUCK_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// The controller's state for one fileserver.
struct MonitoredFileserver {
    row: Fileserver,
    detector: FailureDetector,
    status: Option<AgentStatus>,
    in_flight: bool,
    poll_at: Instant,
    comparisons: ComparisonHistory,
    /// Whether the database may have gone back since its inventory was last compared.
    needs_scan: bool,
    /// The self-test or authentication error that was logged last.
    problem: Option<String>,
    traffic: TrafficCursor,
    /// The latest attempt to accept a new disk.
    accepting: Option<AbortHandle>,
    /// The last minute for which the disk usage and the load were stored.
    sampled: Option<Timestamp>,
}

/// State of the heartbeat loop: the monitored fileservers and the RPCs in flight.
struct HeartbeatMonitor {
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    lease: LeaderLease,
    /// Whether this controller holds the lease and writes results.
    is_leader: bool,
    monitored: BTreeMap<FileserverId, MonitoredFileserver>,
    expected: ExpectedState,
    distributor: KeyDistributor,
    /// Recent observations by other components.
    peer_reports: Vec<PeerReport>,
    heartbeats: JoinSet<(FileserverId, Result<AgentStatus, CallError>)>,
    /// Trusted keys, quota overrides, descriptions, revocations and readiness reports being sent to
    /// agents, and new disks being accepted.
    agent_updates: JoinSet<()>,
    comparisons: ComparisonScheduler,
    traffic: TrafficCollector,
}

/// Polls agents until stopped.
pub(super) async fn run(
    shared: Arc<ControllerContext>,
    distributor: KeyDistributor,
    stop: CancellationToken,
) {
    let mut monitor = HeartbeatMonitor {
        lease: LeaderLease::new(&shared.database, "observe", &shared.holder, LEASE_TTL),
        traffic: TrafficCollector::new(Arc::clone(&shared), distributor.agents.clone()),
        comparisons: ComparisonScheduler::new(
            shared.database.clone(),
            distributor.agents.clone(),
            shared.recovery_keys.clone(),
        ),
        agents: distributor.agents.clone(),
        distributor,
        shared,
        is_leader: false,
        monitored: BTreeMap::new(),
        expected: ExpectedState::default(),
        peer_reports: Vec::new(),
        heartbeats: JoinSet::new(),
        agent_updates: JoinSet::new(),
    };
    stop.run_until_cancelled(monitor.run_loop()).await;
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
                Some(Ok((id, response))) = self.heartbeats.join_next() => {
                    self.handle_heartbeat(id, response).await;
                }
                Some(_) = self.agent_updates.join_next() => {}
                Some((id, result)) = self.comparisons.join_next() => {
                    self.handle_comparison(id, result).await;
                    self.comparisons.start_queued(&mut self.monitored);
                }
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    /// Renews the lease and reloads fileservers, components, quota overrides and peer reports.
    async fn refresh(&mut self) {
        self.is_leader = self.lease.ensure_held().await;
        if let Err(error) = self.reload().await {
            // The peer reports and quota overrides are now stale.
            self.expected.forget_quotas();
            self.peer_reports.clear();
            tracing::warn!(
                error = with_causes(&error),
                "failed to read fileservers; polling the known ones"
            );
        }
    }

    async fn reload(&mut self) -> trued_db::Result<()> {
        let db = &self.shared.database;
        let rows = fileservers::active(db).await?;
        let components = components::list(db).await?;
        let time = async { clock_check::check(&self.shared).await.map(|time| time.now) };
        self.shared.clock.sync(time).await?;
        self.peer_reports = routing::peer_reports(db, MAX_REPORT_AGE).await?;
        let unscanned = scans::unscanned(db).await?;
        self.sync_fileservers(rows.clone());
        for (id, monitored) in &mut self.monitored {
            let needs_scan = unscanned.iter().any(|other| other.id == *id && !other.is_compared);
            if needs_scan && !monitored.needs_scan {
                monitored.poll_at = monitored.poll_at.min(Instant::now());
            }
            monitored.needs_scan = needs_scan;
        }
        let revocations = &mut self.expected.revocations;
        let has_other_revocations =
            revocations.refresh(&self.distributor, &rows, &mut self.agent_updates).await?;
        if self.expected.refresh_keys_and_quotas(&self.shared.database, components).await
            || has_other_revocations
        {
            self.poll_online_agents_now();
        }
        let distributor = DescriptionDistributor {
            database: self.shared.database.clone(),
            agents: self.agents.clone(),
            keys: self.shared.recovery_keys.clone(),
        };
        self.expected.refresh_description(&distributor, &rows, &mut self.agent_updates).await
    }

    /// Keeps a change from waiting for the heartbeat interval. The other agents are polled more
    /// often anyway.
    fn poll_online_agents_now(&mut self) {
        let now = Instant::now();
        for monitored in self.monitored.values_mut() {
            if monitored.detector.health == Health::Online {
                monitored.poll_at = monitored.poll_at.min(now);
            }
        }
    }

    /// Applies the database rows: added and removed fileservers, and changed intents and addresses.
    fn sync_fileservers(&mut self, rows: Vec<Fileserver>) {
        let now = self.now();
        let is_leader = self.is_leader;
        let online: BTreeSet<_> =
            rows.iter().filter(|row| row.health == Health::Online).map(|row| row.id).collect();
        let ids: BTreeSet<_> = rows.iter().map(|row| row.id).collect();
        let is_first_refresh = self.shared.reachability().is_none();
        self.shared.update_reachability(|reachability| {
            if is_first_refresh {
                reachability.expected = online;
            }
            reachability.expected.retain(|id| ids.contains(id));
            reachability.responded.retain(|id| ids.contains(id));
            reachability.unreachable.retain(|id, _| ids.contains(id));
            reachability.healthy.retain(|id, _| ids.contains(id));
            reachability.boot_dates.retain(|id, _| ids.contains(id));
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
                comparisons: ComparisonHistory::default(),
                needs_scan: false,
                problem: None,
                traffic: TrafficCursor::default(),
                accepting: None,
                sampled: None,
            });
            if !is_leader {
                // The lease holder accounts for offline time.
                monitored.detector.offline_time = row.offline_ms.to_duration();
            }
            monitored.row = row;
        }
    }

    fn send_due_heartbeats(&mut self) {
        let now = Instant::now();
        let config = self.shared.settings.heartbeat;
        let due = |entry: &MonitoredFileserver| {
            entry.poll_at <= now
                && (!entry.in_flight || entry.poll_at + STUCK_HEARTBEAT_TIMEOUT <= now)
        };
        for (id, monitored) in self.monitored.iter_mut().filter(|(_, entry)| due(entry)) {
            monitored.in_flight = true;
            monitored.poll_at = now;
            let id = *id;
            let target = monitored.row.endpoint();
            let distributor = self.distributor.clone();
            add(&self.shared.metrics.heartbeats, 1);
            self.heartbeats
                .spawn(async move { (id, distributor.poll(&target, config.timeout).await) });
        }
    }

    fn next_poll_at(&self) -> Option<Instant> {
        self.monitored.values().filter(|entry| !entry.in_flight).map(|entry| entry.poll_at).min()
    }

    async fn handle_heartbeat(
        &mut self,
        id: FileserverId,
        response: Result<AgentStatus, CallError>,
    ) {
        let now = self.now();
        self.update_health(id, &response, now);
        if let Ok(status) = &response {
            self.start_agent_calls(id, status);
        }
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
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
            tracing::warn!(error = with_causes(&error), "failed to record heartbeat");
        }
    }

    /// Feeds a heartbeat to the failure detector, the circuit breakers and the metrics, and
    /// schedules the next one.
    fn update_health(
        &mut self,
        id: FileserverId,
        response: &Result<AgentStatus, CallError>,
        now: Timestamp,
    ) {
        let config = self.shared.settings.heartbeat;
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        let outcome = match response {
            Ok(status) if status.self_test_error.is_some() => HeartbeatOutcome::Unhealthy,
            Ok(_) => HeartbeatOutcome::Healthy,
            Err(_) => HeartbeatOutcome::Missed,
        };

        let previous = monitored.detector.health;
        let agreed = match response {
            // Routers can still read from a disk that rejects writes, so they have no vote.
            Ok(status) if status.disk_state == DiskState::Failing => outcome,
            _ => consensus(outcome, id, &self.peer_reports),
        };
        let changed = monitored.detector.observe(agreed, now, config.reset_after);

        monitored.in_flight = false;
        let mut interval = monitored.detector.interval(&config);
        let is_catching_up = response.as_ref().is_ok_and(|status| status.catching_up);
        if monitored.row.intent == Intent::Evacuate || is_catching_up || monitored.needs_scan {
            // A drain is done only after a heartbeat shows that the empty fileserver is idle, an
            // agent becomes ready only through the reports that follow heartbeats, and new names
            // wait for the comparison that one starts.
            interval = interval.min(config.offline);
        }
        monitored.poll_at += interval;

        add(
            &self.shared.metrics.heartbeats_missed,
            u64::from(outcome != HeartbeatOutcome::Healthy),
        );
        let agent_time = response.as_ref().ok().and_then(|status| status.time);
        let local_time = self.shared.clock.to_system_time(now);
        record_reachability(&self.shared, id, outcome, local_time, agent_time);
        log::agent_problem(monitored, response);
        let traffic = &self.shared.metrics.traffic;
        match response {
            Ok(status) => traffic.set(&monitored.row.name, status.traffic.clone()),
            Err(_) => traffic.remove(&monitored.row.name),
        }
        if changed {
            log::health_change(self, id, previous, response);
        }
    }

    /// Starts the calls that a status shows to be necessary. They run in their own tasks, so that a
    /// slow agent does not delay the others.
    fn start_agent_calls(&mut self, id: FileserverId, status: &AgentStatus) {
        let Some(monitored) = self.monitored.get(&id) else { return };
        let updates = &mut self.agent_updates;
        self.expected.start_updates(&self.distributor, &monitored.row, status, updates);
        if self.is_leader {
            self.traffic.collect(&monitored.row, &monitored.traffic, status);
        }
        if self.is_leader && status.catching_up {
            let db = self.shared.database.clone();
            let agents = self.agents.clone();
            self.agent_updates.spawn(readiness::report(db, agents, &monitored.row, status));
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
            saturation::record(&self.shared.database, &row.name, saturation).await?;
        }

        if status.disk_state != row.disk_state {
            log::disk_change(&row, &status);
            self.shared.trigger.raise(GoalEvent::FileserverChanged);
        }
        if let Some(monitored) = self.monitored.get_mut(&id) {
            monitored.row.disk_state = status.disk_state;
            monitored.status = Some(status);
        }
        self.write_assessment(id, empty_since).await?;
        if empty_since.is_some() {
            self.start_acceptance(id);
        }
        if let Some(monitored) = self.monitored.get_mut(&id) {
            self.comparisons.start(monitored);
        }
        self.write_sample(id, now).await
    }

    /// Stores the first status of each minute, for the fileserver's charts.
    async fn write_sample(&mut self, id: FileserverId, now: Timestamp) -> trued_db::Result<()> {
        let minute = now.floor(Duration::from_mins(1));
        let Some(monitored) = self.monitored.get_mut(&id) else { return Ok(()) };
        let Some(&AgentStatus { disk_used, disk_free, load, .. }) = monitored.status.as_ref()
        else {
            return Ok(());
        };
        if monitored.sampled.replace(minute) == Some(minute) {
            return Ok(());
        }
        let sample = FileserverMinute { minute, disk_used, disk_free, load };
        fileserver_minutes::record(&self.shared.database, id, sample).await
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
            log::root_change(row);
        }
        Ok(has_replicas.then(|| row.empty_since.unwrap_or(now)))
    }

    /// Stores the assessment if it has changed.
    async fn write_assessment(
        &mut self,
        id: FileserverId,
        empty_since: Option<Timestamp>,
    ) -> trued_db::Result<()> {
        let grace = self.shared.settings.fleet.grace;
        let Some(monitored) = self.monitored.get_mut(&id).filter(|_| self.is_leader) else {
            return Ok(());
        };
        let row = &monitored.row;
        let inventory = InventoryState::of(row, monitored.status.as_ref());
        let Some(assessment) = assess(row, &monitored.detector, empty_since, inventory, grace)
        else {
            return Ok(());
        };
        fileservers::record_assessments(&self.shared.database, std::slice::from_ref(&assessment))
            .await?;

        if assessment.counts != row.counts_for_replication {
            log::counting_change(row, &assessment);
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
        row.health = assessment.health;
        row.health_since = assessment.health_since;
        row.offline_ms = assessment.offline_ms;
        row.counts_for_replication = assessment.counts;
        row.empty_since = assessment.empty_since;
        Ok(())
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
                tracing::warn!(
                    fileserver.name = monitored.row.name,
                    error = with_causes(&error),
                    "inventory comparison failed"
                );
                return;
            }
        };

        if std::mem::take(&mut monitored.needs_scan) || comparison.rows > 0 {
            self.shared.recovery_due.notify_one();
        }
        monitored.row.compared_start_id = Some(comparison.start_id.clone());
        monitored.row.root_id = monitored.status.as_ref().map(|status| status.root_id.clone());
        monitored.row.inventory_generation = comparison.generation;
        if comparison.is_full || comparison.rows > 0 {
            log::comparison(&monitored.row, &comparison);
        }
        let empty_since = monitored.row.empty_since;
        if let Err(error) = self.write_assessment(id, empty_since).await {
            tracing::warn!(error = with_causes(&error), "failed to record fileserver health");
        }
    }

    /// Current time by the database clock.
    fn now(&self) -> Timestamp {
        self.shared.now()
    }
}

/// Records a heartbeat outcome for the circuit breakers. An agent that reports a problem still
/// counts as reachable.
fn record_reachability(
    shared: &ControllerContext,
    id: FileserverId,
    outcome: HeartbeatOutcome,
    now: Timestamp,
    agent_time: Option<Timestamp>,
) {
    shared.update_reachability(|reachability| {
        match agent_time {
            Some(time) => {
                reachability.boot_dates.insert(id, time - trued_runtime::clock::boot_time())
            }
            None => reachability.boot_dates.remove(&id),
        };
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
