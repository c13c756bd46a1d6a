//! The registry behind `/metrics`. Labels have bounded cardinality (goals, repairs, outcomes,
//! health states) and never name a repository.
//!
//! Push metrics are separate from read metrics so that read volume cannot hide a failing write
//! path.

pub mod agent;
pub mod classic;
pub mod loops;
pub(crate) mod memory;
pub mod router;
pub mod ssh;
pub mod traffic;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};
use trued_model::finding::FindingState;
use trued_model::fleet::{Availability, Health};
use trued_model::goal::{GoalState, Severity};
use trued_model::grant::Role;

/// Labels of a per-goal metric. In each label set, the field names are the label names.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GoalLabels {
    goal: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GoalOutcomeLabels {
    goal: String,
    outcome: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GoalStateLabels {
    goal: String,
    state: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GoalSeverityLabels {
    goal: String,
    severity: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepairOutcomeLabels {
    repair: String,
    outcome: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HealthLabels {
    health: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabels {
    state: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AvailabilityLabels {
    availability: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RoleStateLabels {
    role: String,
    state: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabels {
    code: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    outcome: String,
}

/// Empty label set, for a gauge that is absent until it is first set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NoLabels {}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FileserverLabels {
    fileserver: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FileserverRackLabels {
    fileserver: String,
    rack: String,
}

/// All metrics of this process.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    goals: GoalMetrics,
    repairs: RepairMetrics,
    dependencies: DependencyMetrics,
}

/// Metrics about goals.
#[derive(Debug)]
struct GoalMetrics {
    goal_findings: Family<GoalLabels, Gauge>,
    goal_state: Family<GoalStateLabels, Gauge>,
    goal_severity: Family<GoalSeverityLabels, Gauge>,
    goal_muted: Family<GoalLabels, Gauge>,
    goal_file_error: Family<GoalLabels, Gauge>,
    goal_file_errors: Gauge,
    paused: Gauge,
    goal_evaluations: Family<GoalOutcomeLabels, Counter>,
    forecast: Family<GoalLabels, Gauge>,
    scan_drift: Counter,
}

impl GoalMetrics {
    fn new(registry: &mut Registry) -> Self {
        Self {
            goal_findings: register(
                "goal_findings",
                "Open findings after the last completed evaluation",
                registry,
                <_>::default(),
            ),
            goal_state: register(
                "goal_state",
                "1 for the goal's current state",
                registry,
                <_>::default(),
            ),
            goal_severity: register(
                "goal_severity",
                "1 for the goal's severity",
                registry,
                <_>::default(),
            ),
            goal_muted: register(
                "goal_muted",
                "1 while the goal's warning is muted",
                registry,
                <_>::default(),
            ),
            goal_file_error: register(
                "goal_file_error",
                "1 if the goal's file is invalid and not in use",
                registry,
                <_>::default(),
            ),
            goal_file_errors: register(
                "goal_file_errors",
                "Goals whose file is invalid and not in use",
                registry,
                <_>::default(),
            ),
            paused: register(
                "goals_paused",
                "Goals paused by an operator",
                registry,
                <_>::default(),
            ),
            goal_evaluations: register(
                "goal_evaluations",
                "Completed evaluations by outcome",
                registry,
                <_>::default(),
            ),
            forecast: register(
                "goal_forecast_seconds",
                "Estimated time until the goal's last finding closes at the current rate",
                registry,
                <_>::default(),
            ),
            scan_drift: register(
                "background_scan_drift",
                "Violations outside the candidate set and incorrect counts found by the \
                 background scan",
                registry,
                <_>::default(),
            ),
        }
    }
}

/// Metrics about repairs, the backlog, fileservers and health checks.
#[derive(Debug)]
struct RepairMetrics {
    attempts: Family<RepairOutcomeLabels, Counter>,
    backlog: Family<StateLabels, Gauge>,
    backlog_age: Gauge,
    repositories: Family<AvailabilityLabels, Gauge>,
    components: Family<RoleStateLabels, Gauge>,
    fileservers: Family<HealthLabels, Gauge>,
    disk_used: Family<FileserverRackLabels, Gauge>,
    disk_capacity: Family<FileserverRackLabels, Gauge>,
    locks_removed: Family<FileserverLabels, Gauge>,
    health: Family<CodeLabels, Gauge>,
}

impl RepairMetrics {
    fn new(registry: &mut Registry) -> Self {
        Self {
            attempts: register(
                "attempts",
                "Completed attempts by repair and outcome",
                registry,
                <_>::default(),
            ),
            backlog: register(
                "backlog_findings",
                "Findings that need a repair, by state",
                registry,
                <_>::default(),
            ),
            backlog_age: register(
                "backlog_oldest_seconds",
                "Age of the oldest finding that needs a repair",
                registry,
                <_>::default(),
            ),
            repositories: register(
                "repositories",
                "Repositories by availability; absent while unknown",
                registry,
                <_>::default(),
            ),
            components: register(
                "components",
                "Components that are up or down, by role",
                registry,
                <_>::default(),
            ),
            fileservers: register(
                "fileservers",
                "Fileservers by last observed health",
                registry,
                <_>::default(),
            ),
            disk_used: register(
                "fileserver_disk_used_bytes",
                "Disk space used on the fileserver",
                registry,
                <_>::default(),
            ),
            disk_capacity: register(
                "fileserver_disk_capacity_bytes",
                "Usable disk capacity of the fileserver",
                registry,
                <_>::default(),
            ),
            locks_removed: register(
                "fileserver_locks_removed",
                "Stale git lock files removed by the agent since it started",
                registry,
                <_>::default(),
            ),
            health: register(
                "health_code",
                "1 while the health code is raised",
                registry,
                <_>::default(),
            ),
        }
    }
}

/// Metrics about the database and Redis.
#[derive(Debug)]
struct DependencyMetrics {
    notifications: Family<OutcomeLabels, Counter>,
    redis_up: Family<NoLabels, Gauge>,
    sql_up: Gauge,
    sql_round_trip: Family<NoLabels, Gauge<f64, AtomicU64>>,
    rate_ratio: Gauge<f64, AtomicU64>,
}

impl DependencyMetrics {
    fn new(registry: &mut Registry) -> Self {
        Self {
            notifications: register(
                "queue_notifications",
                "Notifications for other processes, by whether Redis accepted them",
                registry,
                <_>::default(),
            ),
            redis_up: register(
                "redis_up",
                "1 while Redis accepts writes from this process",
                registry,
                <_>::default(),
            ),
            sql_up: register(
                "database_up",
                "1 while the database is reachable and writable",
                registry,
                <_>::default(),
            ),
            sql_round_trip: register(
                "database_round_trip_seconds",
                "Latest database round-trip time",
                registry,
                <_>::default(),
            ),
            rate_ratio: register(
                "backpressure_rate_ratio",
                "Dispatch and evaluation rate relative to normal; below 1 under database \
                 backpressure",
                registry,
                <_>::default(),
            ),
        }
    }
}

/// Registers a metric and returns it.
fn register<M: Metric + Clone>(name: &str, help: &str, registry: &mut Registry, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("trued");
        memory::export(&mut registry);
        Self {
            goals: GoalMetrics::new(&mut registry),
            repairs: RepairMetrics::new(&mut registry),
            dependencies: DependencyMetrics::new(&mut registry),
            registry,
        }
    }
}

impl Metrics {
    /// Sets a goal's state, finding count and file error flag.
    pub fn set_goal_status(&self, goal: &str, state: GoalState, findings: i64, file_error: bool) {
        self.goals.goal_findings.get_or_create(&GoalLabels { goal: goal.into() }).set(findings);
        self.goals
            .goal_file_error
            .get_or_create(&GoalLabels { goal: goal.into() })
            .set(i64::from(file_error));
        for variant in GoalState::ALL {
            let labels = GoalStateLabels { goal: goal.into(), state: variant.to_string() };
            self.goals.goal_state.get_or_create(&labels).set(i64::from(*variant == state));
        }
    }

    /// Sets a goal's severity.
    pub fn set_goal_severity(&self, goal: &str, severity: Severity) {
        for variant in Severity::ALL {
            let labels = GoalSeverityLabels { goal: goal.into(), severity: variant.to_string() };
            self.goals.goal_severity.get_or_create(&labels).set(i64::from(*variant == severity));
        }
    }

    /// Sets whether an operator has muted the goal's warning.
    pub fn set_goal_muted(&self, goal: &str, muted: bool) {
        self.goals
            .goal_muted
            .get_or_create(&GoalLabels { goal: goal.into() })
            .set(i64::from(muted));
    }

    /// Removes a goal's status gauges.
    pub fn remove_goal(&self, goal: &str) {
        let label = GoalLabels { goal: goal.into() };
        self.goals.goal_findings.remove(&label);
        self.goals.goal_file_error.remove(&label);
        self.goals.goal_muted.remove(&label);
        for state in GoalState::ALL {
            let labels = GoalStateLabels { goal: goal.into(), state: state.to_string() };
            self.goals.goal_state.remove(&labels);
        }
        for severity in Severity::ALL {
            let labels = GoalSeverityLabels { goal: goal.into(), severity: severity.to_string() };
            self.goals.goal_severity.remove(&labels);
        }
    }

    /// Sets the numbers of goals with an invalid file and of paused goals.
    pub fn set_goal_counts(&self, file_errors: usize, paused: usize) {
        self.goals.goal_file_errors.set(i64::try_from(file_errors).unwrap_or(i64::MAX));
        self.goals.paused.set(i64::try_from(paused).unwrap_or(i64::MAX));
    }

    /// Counts completed evaluations.
    pub fn count_evaluations(&self, goal: &str, outcome: GoalState, count: u64) {
        let labels = GoalOutcomeLabels { goal: goal.into(), outcome: outcome.to_string() };
        self.goals.goal_evaluations.get_or_create(&labels).inc_by(count);
    }

    /// Counts completed attempts.
    pub fn count_attempts(&self, repair: &str, outcome: &str, count: u64) {
        let labels = RepairOutcomeLabels { repair: repair.into(), outcome: outcome.into() };
        self.repairs.attempts.get_or_create(&labels).inc_by(count);
    }

    /// Sets the number of repositories with one availability, or removes it if it is unknown.
    pub fn set_repository_count(&self, availability: Availability, count: Option<i64>) {
        let labels = AvailabilityLabels { availability: availability.to_string() };
        if let Some(count) = count {
            self.repairs.repositories.get_or_create(&labels).set(count);
        } else {
            self.repairs.repositories.remove(&labels);
        }
    }

    /// Sets the numbers of a role's components that are up and down.
    pub fn set_component_counts(&self, role: Role, up: i64, down: i64) {
        for (state, count) in [("up", up), ("down", down)] {
            let labels = RoleStateLabels { role: role.to_string(), state: state.to_owned() };
            self.repairs.components.get_or_create(&labels).set(count);
        }
    }

    /// Sets the number of fileservers in one health state.
    pub fn set_fileserver_count(&self, health: Health, count: i64) {
        self.repairs
            .fileservers
            .get_or_create(&HealthLabels { health: health.to_string() })
            .set(count);
    }

    /// Sets a fileserver's disk usage and capacity in bytes.
    pub fn set_disk_usage(&self, fileserver: &str, rack: &str, used: i64, capacity: i64) {
        let label = FileserverRackLabels { fileserver: fileserver.into(), rack: rack.into() };
        self.repairs.disk_used.get_or_create(&label).set(used);
        self.repairs.disk_capacity.get_or_create(&label).set(capacity);
    }

    /// Removes the disk and lock series of a retired fileserver.
    pub fn remove_fileserver(&self, fileserver: &str, rack: &str) {
        let label = FileserverRackLabels { fileserver: fileserver.into(), rack: rack.into() };
        self.repairs.disk_used.remove(&label);
        self.repairs.disk_capacity.remove(&label);
        self.repairs.locks_removed.remove(&FileserverLabels { fileserver: fileserver.to_owned() });
    }

    /// Replaces the estimated times until goals are met. Omitted goals are met or have no estimate.
    pub fn set_forecasts<'a>(&self, seconds: impl Iterator<Item = (&'a str, i64)>) {
        self.goals.forecast.clear();
        for (goal, seconds) in seconds {
            self.goals.forecast.get_or_create(&GoalLabels { goal: goal.into() }).set(seconds);
        }
    }

    /// Sets the number of backlog findings in one state.
    pub fn set_backlog_size(&self, state: FindingState, count: i64) {
        self.repairs.backlog.get_or_create(&StateLabels { state: state.to_string() }).set(count);
    }

    /// Sets the age of the oldest finding in the backlog.
    pub fn set_backlog_age(&self, seconds: i64) {
        self.repairs.backlog_age.set(seconds);
    }

    /// Sets whether a health code is raised.
    pub fn set_health_code(&self, code: &str, raised: bool) {
        self.repairs.health.get_or_create(&CodeLabels { code: code.into() }).set(i64::from(raised));
    }

    /// Counts discrepancies found by the background scan.
    pub fn count_scan_drift(&self, count: u64) {
        self.goals.scan_drift.inc_by(count);
    }

    /// Counts notifications for other processes.
    pub fn count_notifications(&self, outcome: &str, count: u64) {
        self.dependencies
            .notifications
            .get_or_create(&OutcomeLabels { outcome: outcome.into() })
            .inc_by(count);
    }

    /// Sets whether the database is usable, and its round-trip time if measured.
    pub fn set_database_status(&self, up: bool, round_trip: Option<Duration>) {
        self.dependencies.sql_up.set(i64::from(up));
        if let Some(round_trip) = round_trip {
            self.dependencies
                .sql_round_trip
                .get_or_create(&NoLabels::default())
                .set(round_trip.as_secs_f64());
        }
    }

    /// Sets the controller's rate as a percentage of its normal rate.
    pub fn set_rate_ratio(&self, percent: u32) {
        self.dependencies.rate_ratio.set(f64::from(percent) / 100.0);
    }

    /// Sets whether Redis accepts writes.
    pub fn set_redis_up(&self, up: bool) {
        self.dependencies.redis_up.get_or_create(&NoLabels::default()).set(i64::from(up));
    }

    /// Sets the number of stale git lock files that a fileserver's agent has removed.
    pub fn set_locks_removed(&self, fileserver: &str, count: i64) {
        let label = FileserverLabels { fileserver: fileserver.to_owned() };
        self.repairs.locks_removed.get_or_create(&label).set(count);
    }

    /// Encodes all metrics as `OpenMetrics` text.
    ///
    /// # Errors
    /// Never fails in practice, because it writes to a string.
    pub fn text(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VoteLabels {
    vote: String,
}

/// Push metrics of a router. Clones share the counters.
#[derive(Debug, Clone)]
pub struct PushMetrics {
    completed: Family<OutcomeLabels, Counter>,
    uploads: Family<OutcomeLabels, Counter>,
    votes: Family<VoteLabels, Counter>,
    quorum_missed: Counter,
    bytes: Counter,
    duration: Histogram,
    batch_size: Histogram,
}

impl Default for PushMetrics {
    /// Creates metrics that are not exported.
    fn default() -> Self {
        Self::new(&mut Registry::default())
    }
}

impl PushMetrics {
    /// Creates the metrics and registers them.
    #[must_use]
    pub fn new(registry: &mut Registry) -> Self {
        Self {
            completed: register("pushes", "Completed pushes by outcome", registry, <_>::default()),
            uploads: register(
                "push_tries",
                "Pack uploads to individual replicas by outcome",
                registry,
                <_>::default(),
            ),
            votes: register("push_votes", "Replica votes on pushes", registry, <_>::default()),
            quorum_missed: register(
                "push_quorum_misses",
                "Pushes that missed the quorum during upload, vote or commit",
                registry,
                <_>::default(),
            ),
            bytes: register("push_bytes", "Bytes of pushed packs", registry, <_>::default()),
            // From 10 ms to about 11 minutes.
            duration: register(
                "push_duration_seconds",
                "Push duration from the first byte to the status report",
                registry,
                Histogram::new(exponential_buckets(0.01, 4.0, 9)),
            ),
            // From 1 to 64, the largest batch.
            batch_size: register(
                "push_batch_size",
                "Pushes that share one vote and one commit",
                registry,
                Histogram::new(exponential_buckets(1.0, 2.0, 7)),
            ),
        }
    }

    /// Records the number of pushes in a batch that was opened.
    pub fn batch_opened(&self, pushes: usize) {
        self.batch_size.observe(f64::from(u32::try_from(pushes).unwrap_or(u32::MAX)));
    }

    /// Records a completed push. The outcome is `committed`, `refused`, `unavailable`, `aborted` or
    /// `unknown`.
    pub fn completed(&self, outcome: &str, bytes: u64, elapsed: Duration) {
        self.completed.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
        self.bytes.inc_by(bytes);
        self.duration.observe(elapsed.as_secs_f64());
    }

    /// Counts a push that was rejected before it started.
    pub fn rejected_early(&self, outcome: &str) {
        self.completed.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
    }

    /// Counts a pack upload to one replica. The outcome is `ready`, `late` or the RPC error label.
    pub fn uploaded(&self, outcome: &str) {
        self.uploads.get_or_create(&OutcomeLabels { outcome: outcome.to_owned() }).inc();
    }

    /// Counts votes of one kind: `counted`, `diverged` (not the authoritative checksum) or `lost`
    /// (no response).
    pub fn count_votes(&self, vote: &str, count: usize) {
        self.votes.get_or_create(&VoteLabels { vote: vote.to_owned() }).inc_by(count as u64);
    }

    /// Counts a push that missed the quorum during upload, vote or commit.
    pub fn quorum_missed(&self) {
        self.quorum_missed.inc();
    }
}

#[cfg(test)]
mod tests;
