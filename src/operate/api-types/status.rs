//! API types for the fleet status.

use crate::operation::operations;
use crate::{
    BacklogForecast, CapacitySummary, ComponentStatus, DrainSummary, FileserverSummary,
    GoalForecast, HealthReport, RoleCount, TrafficSummary, mutes,
};
use serde::{Deserialize, Serialize};
use trued_db::report::rows::RepositoryCounts;
use trued_model::exception::Exception;
use trued_model::goal::{GoalState, Severity};
use trued_model::humanize::format_list;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum StatusOperation;

    GetStatus {
        id: "status_show",
        summary: "Get the fleet status",
        method: Get,
        path: "/status",
        role: Viewer,
        response: FleetStatus,
    }
}

/// Summary of the fleet's state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FleetStatus {
    /// The fleet's ID, which also identifies its backups.
    #[serde(default)]
    pub fleet_id: String,
    /// Components that are up and down, by role: controllers, routers, workers and agents.
    #[serde(default)]
    pub roles: Vec<RoleCount>,
    /// Repositories by availability; null if unknown.
    #[serde(default)]
    pub repositories: Option<RepositoryCounts>,
    /// Disk space.
    #[serde(default)]
    pub capacity: CapacitySummary,
    /// Recent Git traffic.
    #[serde(default)]
    pub traffic: TrafficSummary,
    /// The revision of the goals and repairs that is in force.
    #[serde(default)]
    pub revision: i64,
    /// Whether this controller loaded that revision, or started, within the last minute. Goals may
    /// then be about to get their first result.
    #[serde(default)]
    pub revision_is_new: bool,
    /// State of each goal.
    pub goals: Vec<GoalSummary>,
    /// Counts of pending repair work.
    pub backlog: BacklogSummary,
    /// Estimates of when unmet goals will be met, based on recent progress.
    #[serde(default)]
    pub forecasts: Vec<GoalForecast>,
    /// All fileservers.
    pub fileservers: Vec<FileserverSummary>,
    /// All controllers, workers and routers.
    #[serde(default)]
    pub components: Vec<ComponentStatus>,
    /// Fileservers being evacuated.
    #[serde(default)]
    pub drains: Vec<DrainSummary>,
    /// Circuit breakers that are tripped or were approved by an operator.
    #[serde(default)]
    pub breakers: Vec<CircuitBreakerStatus>,
    /// Backpressure from a slow database; null if there is none.
    #[serde(default)]
    pub backpressure: Option<BackpressureStatus>,
    /// Health level and raised codes.
    pub health: HealthReport,
    /// The first 100 owners whose writes a storage limit refuses. This is policy, not health.
    #[serde(default)]
    pub refused_owners: Vec<String>,
    /// The exceptions in force.
    #[serde(default)]
    pub exceptions: Vec<Exception>,
    /// Warnings about the setup.
    #[serde(default)]
    pub notes: Vec<String>,
}

impl FleetStatus {
    /// Whether the goal is unmet, and that raises a warning which is not muted.
    pub fn warns_of(&self, goal: &GoalSummary) -> bool {
        let warning = mutes::goal_mute_name(&goal.name);
        let is_muted = self.health.muted.iter().any(|mute| mute.code == warning);
        goal.state == GoalState::Unmet && goal.warns && !is_muted
    }

    /// Describes the causes of a warning that raise no health code.
    pub fn causes_without_code(&self) -> Vec<String> {
        const MAX_NAMES: usize = 3;
        let goals = |label: &str, selects: &dyn Fn(&&GoalSummary) -> bool| {
            let selected = self.goals.iter().filter(selects);
            let names: Vec<_> = selected.map(|goal| goal.name.as_str()).collect();
            (!names.is_empty()).then(|| format!("{label}: {}", format_list(&names, MAX_NAMES)))
        };
        let causes = [
            goals("unmet goals", &|goal| self.warns_of(goal)),
            goals("unknown goals", &|goal| goal.state == GoalState::Unknown),
            self.repositories.is_none().then(|| "repositories are not counted yet".to_owned()),
        ];
        causes.into_iter().flatten().collect()
    }
}

impl BacklogForecast {
    /// Combines per-goal forecasts. Returns `None` if there is no progress.
    pub fn of(status: &FleetStatus) -> Option<Self> {
        let forecasts = &status.forecasts;
        let mut unmet = status.goals.iter().filter(|goal| goal.findings > 0);
        let is_open_ended = unmet.any(|goal| goal.is_paused() || goal.is_lower_bound);
        let estimates: Option<Vec<i64>> = forecasts.iter().map(|goal| goal.seconds).collect();
        // Goals are repaired in parallel, so the slowest one determines the time.
        let longest = estimates.and_then(|estimates| estimates.into_iter().max());
        let seconds = if is_open_ended { None } else { longest };
        let per_hour: i64 = forecasts.iter().map(|goal| goal.per_hour).sum();
        (per_hour > 0).then_some(Self { per_hour, seconds })
    }
}

/// Automatic throttling of dispatch and evaluation while the database is slow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackpressureStatus {
    /// Name of the backpressure source.
    pub name: String,
    /// This controller's current rate, in percent of normal.
    pub rate_percent: u32,
    /// Latest round-trip time of a database write.
    pub round_trip_ms: Option<Millis>,
    /// Replication lag of the slowest standby.
    pub lag_ms: Millis,
}

/// A circuit breaker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CircuitBreakerStatus {
    /// Circuit breaker name.
    pub name: String,
    /// The condition that tripped it.
    pub reason: String,
    /// When the condition was first observed.
    pub since: Timestamp,
    /// Whether it is blocking repairs. If false, an operator approved it until its cause clears.
    pub tripped: bool,
    /// When an operator approved it.
    pub approved_at: Option<Timestamp>,
    /// Number of findings it is blocking.
    pub held: i64,
}

/// Where lists show a goal. They show the groups in this order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum GoalGroup {
    /// An operator wrote the goal, or replaced its file.
    #[default]
    Own,
    /// The goal is built in and has parameters.
    Tunable,
    /// The goal is built in and has nothing to tune.
    Internal,
}

impl GoalGroup {
    pub const ALL: [Self; 3] = [Self::Own, Self::Tunable, Self::Internal];

    pub const fn title(self) -> &'static str {
        match self {
            Self::Own => "Your goals",
            Self::Tunable => "Built-in goals with parameters",
            Self::Internal => "Engine internals",
        }
    }
}

/// State of one goal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalSummary {
    /// Goal name.
    pub name: String,
    /// Where lists show the goal.
    #[serde(default)]
    pub group: GoalGroup,
    /// Whether the goal is met, unmet, unknown or off.
    pub state: GoalState,
    /// Whether the goal is met only because its population is 0. Only in the goal list.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_subjects: bool,
    /// Number of violations in the last evaluation.
    pub findings: i64,
    /// Whether the count is a lower bound because counting took too long.
    pub is_lower_bound: bool,
    /// When the last evaluation started.
    pub evaluated_at: Option<Timestamp>,
    /// Duration of the last evaluation.
    pub duration_ms: Option<Millis>,
    /// Time between evaluations, if the goal is too expensive to run as often as scheduled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowed_to_ms: Option<Millis>,
    /// Why the last evaluation failed.
    pub error: Option<String>,
    /// The goal's severity. It is `routine` while the findings wait for a window.
    pub severity: Option<Severity>,
    /// Whether its findings raise a warning, unless that is muted.
    #[serde(default)]
    pub warns: bool,
    /// The goal's pause, which blocks its repairs, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<GoalPause>,
}

impl GoalSummary {
    /// Whether a pause is blocking the goal's repairs.
    pub fn is_paused(&self) -> bool {
        self.paused.as_ref().is_some_and(|pause| !pause.no_effect)
    }

    /// Whether the goal is unmet, unknown, invalid or paused.
    pub fn is_notable(&self) -> bool {
        !self.state.is_settled() || self.error.is_some() || self.is_paused()
    }

    /// Whether the goal's findings are routine work, which raises no warning.
    pub fn is_routine(&self) -> bool {
        self.severity == Some(Severity::Routine)
    }
}

/// An active pause of a goal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GoalPause {
    /// User who paused the goal.
    pub by: String,
    /// Reason for the pause.
    pub reason: String,
    /// When the pause expires; null if it lasts until resumed.
    pub until: Option<Timestamp>,
    /// When the pause started.
    pub since: Timestamp,
    /// Whether the pause has no effect because the goal has no repair.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_effect: bool,
}

/// Backlog counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BacklogSummary {
    /// Open findings that need a repair.
    pub total: i64,
    /// Findings that are backing off or awaiting the next evaluation.
    pub waiting: i64,
    /// Findings that start as soon as limits allow.
    pub ready: i64,
    /// Findings with an active attempt.
    pub running: i64,
    /// Findings blocked by a circuit breaker, a pause or a closed window.
    pub held: i64,
    /// Findings that need manual intervention.
    pub stuck: i64,
    /// The part of `total` that is routine work, such as scrubs and backups.
    #[serde(default)]
    pub routine: i64,
    /// Age of the oldest finding; null if the backlog is empty.
    pub oldest_seconds: Option<i64>,
}
