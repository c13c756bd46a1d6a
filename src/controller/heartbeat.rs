//! The heartbeat loop: polls each agent's status and records the resulting health.
//!
//! Every controller polls, so that its circuit breakers use its own observations. Only the lease
//! holder writes. Each fileserver is polled independently, so a slow one does not delay the others.

use super::detector::{FailureDetector, HeartbeatOutcome};
use super::inventory::{self, InventorySummary};
use super::metrics::add;
use super::lease::LeaderLease;
use super::verdict::{compared, root_changed, verdict};
use super::peer_reports::{self, consensus};
use super::{ControllerContext, millis};
use trued_db::routing::{self, PeerReport};
use trued_db::{fileservers, components};
use trued_rpc::CallError;
use trued_model::Millis;
use trued_model::fleet::{Fileserver, Health};
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_model::wire::{TrustedComponents, AgentStatus};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

mod reporting;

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
    comparing: Option<AbortHandle>,
    /// Time at which the quarantine was last listed.
    quarantine_listed_at: Option<Instant>,
    problem: Option<String>,
}

struct HeartbeatMonitor {
    shared: Arc<ControllerContext>,
    lease: LeaderLease,
    /// Whether this controller holds the lease and writes results.
    is_leader: bool,
    monitored: BTreeMap<FileserverId, MonitoredFileserver>,
    components: TrustedComponents,
    /// Recent observations by other components.
    peer_reports: Vec<PeerReport>,
    heartbeats: JoinSet<(FileserverId, Result<AgentStatus, CallError>)>,
    /// Trusted key updates being sent to agents.
    key_updates: JoinSet<()>,
    comparisons: JoinSet<(FileserverId, Result<InventorySummary, inventory::CompareError>)>,
    /// Fileservers waiting for a comparison slot. They are queued because their next heartbeat may
    /// be ten seconds away.
    waiting: VecDeque<FileserverId>,
}

/// Polls agents until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut monitor = HeartbeatMonitor {
        lease: LeaderLease::new(&shared.database, "observe", &shared.holder, LEASE_TTL),
        shared,
        is_leader: false,
        monitored: BTreeMap::new(),
        components: TrustedComponents { components: Vec::new() },
        peer_reports: Vec::new(),
        heartbeats: JoinSet::new(),
        key_updates: JoinSet::new(),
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
                Some(_) = self.key_updates.join_next() => {}
                Some(Ok((id, result))) = self.comparisons.join_next() => {
                    self.finished_comparison(id, result).await;
                    self.compare_waiting();
                }
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    /// Renews the lease and reloads fileservers, components and peer reports.
    async fn refresh(&mut self) {
        self.is_leader = self.lease.ensure_held().await;
        let read = async {
            let rows = fileservers::all(&self.shared.database).await?;
            let components = components::list(&self.shared.database).await?;
            let now = self.shared.database.now().await?;
            let peer_reports = routing::peer_reports(&self.shared.database, peer_reports::MAX_REPORT_AGE).await?;
            Ok::<_, trued_db::DatabaseError>((rows, components, now, peer_reports))
        };
        match read.await {
            Ok((rows, components, now, peer_reports)) => {
                self.peer_reports = peer_reports;
                self.shared.set_clock(now);
                self.components = TrustedComponents { components };
                self.sync_fileservers(rows);
            }
            Err(error) => {
                // The peer reports are now stale.
                self.peer_reports.clear();
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to read fileservers; polling the known ones");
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
        let due = |entry: &MonitoredFileserver| entry.poll_at <= now && (!entry.in_flight || entry.poll_at + STUCK_HEARTBEAT_TIMEOUT <= now);
        for (id, monitored) in self.monitored.iter_mut().filter(|(_, entry)| due(entry)) {
            monitored.in_flight = true;
            monitored.poll_at = now;
            let (id, target, agents) = (*id, endpoint(&monitored.row), self.shared.agents.clone());
            add(&self.shared.metrics.heartbeats, 1);
            self.heartbeats.spawn(async move {
                let request = agents.status(&target, config.timeout);
                // The outer timeout guards against the client exceeding its own.
                let response = tokio::time::timeout(config.timeout * 2, request).await;
                let timed_out = CallError::TimedOut { fileserver: target.name.clone(), after: config.timeout };
                (id, response.unwrap_or(Err(timed_out)))
            });
        }
    }

    fn next_poll_at(&self) -> Option<Instant> {
        self.monitored.values().filter(|entry| !entry.in_flight).map(|entry| entry.poll_at).min()
    }

    /// Handles the result of a heartbeat.
    async fn handle_heartbeat(&mut self, id: FileserverId, response: Result<AgentStatus, CallError>) {
        let (now, config) = (self.now(), self.shared.settings.heartbeat);
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        let outcome = match &response {
            Ok(status) if status.self_test_error.is_some() => HeartbeatOutcome::Unhealthy,
            Ok(_) => HeartbeatOutcome::Healthy,
            Err(_) => HeartbeatOutcome::Missed,
        };
        let previous = monitored.detector.health;
        let changed = monitored.detector.observe(consensus(outcome, id, &self.peer_reports), now, config.reset_after);
        monitored.in_flight = false;
        monitored.poll_at += monitored.detector.interval(&config);
        add(&self.shared.metrics.heartbeats_missed, u64::from(outcome != HeartbeatOutcome::Healthy));
        reporting::record_reachability(&self.shared, id, outcome, self.shared.to_local_time(now));
        reporting::log_agent_problem(monitored, &response);
        if changed {
            reporting::log_health_change(monitored, previous, &response, self.is_leader);
        }
        let written = match response {
            Ok(status) if self.is_leader => self.write_status(id, status, now).await,
            Ok(status) => {
                monitored.status = Some(status);
                Ok(())
            }
            Err(_) => {
                let empty_since = monitored.row.empty_since;
                self.write_verdict(id, empty_since).await
            }
        };
        if let Err(error) = written {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to record heartbeat"
            );
        }
    }

    /// Stores a status and the resulting verdict, and starts an inventory comparison if needed.
    async fn write_status(&mut self, id: FileserverId, status: AgentStatus, now: Millis) -> trued_db::Result<()> {
        let Some(row) = self.monitored.get(&id).map(|monitored| monitored.row.clone()) else { return Ok(()) };
        let empty_since = self.empty_since(&row, &status, now).await?;
        fileservers::record_status(&self.shared.database, id, &status, now).await?;
        self.send_trusted_keys(&row, &status);
        if let Some(monitored) = self.monitored.get_mut(&id) {
            monitored.status = Some(status);
        }
        self.write_verdict(id, empty_since).await?;
        self.compare(id);
        Ok(())
    }

    /// Returns the time since which the root has differed from the one that stored the replicas. If
    /// the database has no replicas there, the new root is adopted at the next inventory
    /// comparison.
    async fn empty_since(
        &self,
        row: &Fileserver,
        status: &AgentStatus,
        now: Millis,
    ) -> trued_db::Result<Option<Millis>> {
        if !root_changed(row, status) {
            return Ok(None);
        }
        let counts = fileservers::replica_counts(&self.shared.database).await?;
        let has_replicas = counts.iter().any(|(id, replicas)| *id == row.id && *replicas > 0);
        if has_replicas && row.empty_since.is_none() {
            reporting::log_root_change(row);
        }
        Ok(has_replicas.then(|| row.empty_since.unwrap_or(now)))
    }

    /// Stores the verdict if it has changed.
    async fn write_verdict(&mut self, id: FileserverId, empty_since: Option<Millis>) -> trued_db::Result<()> {
        let grace = millis(self.shared.settings.grace_period);
        let Some(monitored) = self.monitored.get_mut(&id).filter(|_| self.is_leader) else { return Ok(()) };
        let row = &monitored.row;
        let compared = compared(row, monitored.status.as_ref());
        let Some(verdict) = verdict(row, &monitored.detector, empty_since, compared, grace) else {
            return Ok(());
        };
        fileservers::record_assessments(&self.shared.database, std::slice::from_ref(&verdict)).await?;
        if verdict.counts != row.counts_for_replication {
            reporting::log_counting_change(row, &verdict);
            // Placement now sees a different fleet.
            self.shared.trigger.dispatch();
        }
        let row = &mut monitored.row;
        (row.health, row.health_since, row.offline_ms) =
            (verdict.health, verdict.health_since, verdict.offline_ms);
        (row.counts_for_replication, row.empty_since) = (verdict.counts, verdict.empty_since);
        Ok(())
    }

    /// Sends the trusted keys to an agent whose list differs.
    fn send_trusted_keys(&mut self, row: &Fileserver, status: &AgentStatus) {
        if self.components.components.is_empty() || status.components_digest == self.components.digest() {
            return;
        }
        let (agents, target, components) = (self.shared.agents.clone(), endpoint(row), self.components.clone());
        // Spawned so that a slow agent does not delay the others.
        self.key_updates.spawn(async move {
            let put = tokio::time::timeout(Duration::from_secs(5), agents.put_components(&target, &components)).await;
            match put {
                Ok(Ok(())) => tracing::debug!(fileserver.name = target.name, "trusted keys sent"),
                Ok(Err(error)) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(
                        fileserver.name = target.name,
                        error,
                        "failed to update the agent's trusted keys"
                    );
                }
                Err(_) => tracing::warn!(fileserver.name = target.name, "timed out updating the agent's trusted keys"),
            }
        });
    }

    /// Starts a comparison if the agent has restarted, its inventory has changed, or a quarantine
    /// listing is due.
    fn compare(&mut self, id: FileserverId) {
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
        let is_full = !compared(&monitored.row, Some(status));
        let changed = status.inventory_generation > monitored.row.inventory_generation;
        let list = is_full || monitored.quarantine_listed_at.is_none_or(|at| at.elapsed() >= QUARANTINE_LIST_INTERVAL);
        if !ready || !(is_full || changed || list) {
            return;
        }
        monitored.quarantine_listed_at = if list { Some(Instant::now()) } else { monitored.quarantine_listed_at };
        let since = if is_full { None } else { Some(monitored.row.inventory_generation) };
        let (shared, target, start) = (Arc::clone(&self.shared), endpoint(&monitored.row), status.start_id.clone());
        let task = self.comparisons.spawn(async move {
            if list {
                sync_quarantine(&shared, id, &target).await;
            }
            (id, inventory::compare(&shared.database, &shared.agents, id, &target, &start, since).await)
        });
        monitored.comparing = Some(task);
    }

    /// Starts queued comparisons while slots are free.
    fn compare_waiting(&mut self) {
        while self.comparisons.len() < MAX_COMPARISONS
            && let Some(id) = self.waiting.pop_front()
        {
            self.compare(id);
        }
    }

    /// Handles a finished comparison, after which the fileserver may count again.
    async fn finished_comparison(&mut self, id: FileserverId, result: Result<InventorySummary, inventory::CompareError>) {
        add(&self.shared.metrics.comparisons, 1);
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        let finished_comparison = match result {
            Ok(finished_comparison) => finished_comparison,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(fileserver.name = monitored.row.name, error, "inventory comparison failed");
                return;
            }
        };
        monitored.row.compared_start_id = Some(finished_comparison.start_id.clone());
        monitored.row.root_id = monitored.status.as_ref().map(|status| status.root_id.clone());
        monitored.row.inventory_generation = finished_comparison.generation;
        if finished_comparison.is_full || finished_comparison.rows > 0 {
            reporting::log_comparison(&monitored.row, &finished_comparison);
        }
        let empty_since = monitored.row.empty_since;
        if let Err(error) = self.write_verdict(id, empty_since).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to record fileserver health");
        }
    }

    /// Current time by the database clock.
    fn now(&self) -> Millis {
        self.shared.now()
    }
}

fn endpoint(row: &Fileserver) -> Endpoint {
    Endpoint { name: row.name.clone(), url: row.url.clone() }
}

/// Records quarantined replicas. A failure can wait for the next hourly listing, because entries
/// are kept for a week.
async fn sync_quarantine(shared: &ControllerContext, id: FileserverId, target: &Endpoint) {
    match inventory::quarantine::sync(&shared.database, &shared.agents, id, target).await {
        Ok(0) => {}
        Ok(new) => tracing::info!(fileserver.name = target.name, new, "recorded quarantined replicas"),
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(fileserver.name = target.name, error, "failed to list the quarantine");
        }
    }
}
