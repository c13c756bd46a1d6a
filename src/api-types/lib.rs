//! JSON request and response types of the API, shared with the CLI. Timestamps are in milliseconds
//! since the Unix epoch, and durations in milliseconds, unless the field name says otherwise. Sizes
//! are in bytes.

mod backups;
mod changes;
mod components;
mod debug_rules;
mod drains;
mod error;
mod fileservers;
mod forecasts;
mod git_tokens;
mod goals;
mod health;
mod history;
mod join;
mod lfs;
mod mirrors;
pub mod mutes;
mod prunes;
mod quotas;
mod refs;
mod removals;
mod routing;
mod rows;
mod ssh_keys;
mod summary;
mod tokens;
mod traffic;
mod work;

pub use backups::{BackupRequest, BackupStatus};
pub use changes::{
    AddComponentRequest, AddFileserverRequest, ApproveRequest, ChangeResponse,
    DefaultReplicationFactor, FinishImportRequest, FleetMembership, ImportPlan, ImportTarget,
    LabelRequest, PlanImportRequest, RevokeComponentRequest, RotateKeyRequest, ScrubRequest,
    SetIntentRequest, SetReplicationFactorRequest, SetUrlRequest, SetWeightRequest,
};
pub use debug_rules::{AddDebugRuleRequest, DebugRuleList, RemoveDebugRuleRequest};
pub use work::{
    AttemptList, BacklogIds, BulkActionRequest, BulkActionResponse, CancelAttemptRequest,
    FindingDetails, LimitDetails, LimitList, LimitSource, RepairDetails, RepairList,
    SetLimitRequest,
};

pub use components::ComponentStatus;
pub use drains::{
    ChangeRequest, DrainBlocker, DrainDetails, DrainList, DrainSummary, EvacuateRequest,
    MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest,
};
pub use error::ErrorBody;
pub use fileservers::{FileserverDetails, FileserverList, FileserverSummary};
pub use forecasts::{BacklogForecast, GoalForecast};
pub use git_tokens::{
    CreateGitTokenRequest, CreateGitTokenResponse, GitTokenDetails, GitTokenList,
};
pub use goals::{GoalDetails, GoalList, RunningVersion};
pub use goals::{GoalDiffRow, LintWarning, QueryPlan, SuppressedWarning, TableScan};
pub use health::{HealthCode, HealthReport, MuteRequest, MutedCode};
pub use history::{
    AuditList, AuditLogEntry, FinishedAttemptList, LoggedRefChange, PushDetails, PushList,
    PushUndoResult, UndoOutcome, UndoPushRequest, UndoPushResponse, UndoPushesRequest,
    UndoPushesResponse,
};
pub use join::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, JoinRequest, JoinTokenDetails, JoinTokenList,
    JoiningFileserver,
};
pub use lfs::LfsOidList;
pub use mirrors::{
    AddMirrorRequest, AddMirrorResponse, MirrorDetails, MirrorList, RemoveMirrorRequest,
    SetMirrorRequest,
};
pub use prunes::{PendingFileserver, PurgeLfsRequest, PurgeProgress, PurgeUnreachableRequest};
pub use quotas::{QuotaList, QuotaOverrideDetails, SetQuotaRequest, UnsetQuotaRequest};
pub use refs::{RefChange, RefChangeResult, SetHeadRequest, UpdateRefsRequest, UpdateRefsResponse};
pub use routing::{
    RouteExplanation, RouteOverrideRequest, RouteOverrideResponse, RoutingRules,
    SetRoutingRulesRequest,
};
pub use rows::{
    AttemptRow, BacklogRow, ClosedFindingRow, EvaluationRow, InventoryDriftRow, LaggingReplicaRow,
    LiveAttemptRow,
};
pub use ssh_keys::{AddSshKeyRequest, RemoveSshKeyRequest, SshKeyDetails, SshKeyList};
pub use summary::{CapacitySummary, RepositoryCounts, RepositoryGroup, RoleCount, TrafficSummary};
pub use tokens::{
    CreateTokenRequest, CreateTokenResponse, RevokeTokenRequest, TokenDetails, TokenList,
};
pub use traffic::{TrafficEntry, TrafficGroup, TrafficReport, TrafficSort};

pub use removals::{
    AdoptReplicaRequest, QuarantinedReplicaDetails, RemoveRepositoryRequest,
    RenameRepositoryRequest, UndeleteRepositoryRequest,
};

use serde::{Deserialize, Serialize};
use trued_model::fleet::{Availability, ObjectFormat, ReplicaState};
use trued_model::goal::{GoalHealthCode, GoalState};
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::{DurationMs, Timestamp};
use utoipa::ToSchema;

mod overrides;
mod webhooks;

pub use overrides::{
    DiffGoalRequest, GoalDiff, GoalHistory, GoalPause, GoalPlan, OverrideDetails, PauseGoalRequest,
    ResumeGoalRequest, SetOverridesRequest, needs_attention,
};
pub use webhooks::UnsubscribeWebhookRequest;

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
    /// Warnings about the setup.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// Automatic throttling of dispatch and evaluation while the database is slow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackpressureStatus {
    /// Name of the backpressure source.
    pub name: String,
    /// This controller's current rate, in percent of normal.
    pub rate_percent: u32,
    /// Latest database round-trip time.
    pub round_trip_ms: Option<DurationMs>,
    /// Replication lag of the slowest standby.
    pub lag_ms: DurationMs,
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

/// State of one goal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalSummary {
    /// Goal name.
    pub name: String,
    /// Whether the goal is met, unmet or unknown.
    pub state: GoalState,
    /// Number of violations in the last evaluation.
    pub findings: i64,
    /// Whether the count is a lower bound because counting took too long.
    pub is_lower_bound: bool,
    /// When the last evaluation started.
    pub evaluated_at: Option<Timestamp>,
    /// Duration of the last evaluation.
    pub duration_ms: Option<DurationMs>,
    /// The evaluation error or, if there is none, the file error.
    pub error: Option<String>,
    /// Why the goal file is not in use. The last valid version runs instead, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_error: Option<String>,
    /// Whether no version is running: the file is invalid and no valid version was loaded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_version: bool,
    /// The health code that the goal raises while it has findings, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<GoalHealthCode>,
    /// The goal's pause, which blocks its repairs, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<GoalPause>,
}

impl GoalSummary {
    /// Whether the goal's findings are routine work, which raises no warning.
    #[must_use]
    pub fn is_routine(&self) -> bool {
        self.health == Some(GoalHealthCode::Routine)
    }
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
    /// Findings blocked by a circuit breaker or a pause.
    pub held: i64,
    /// Findings that need manual intervention.
    pub stuck: i64,
    /// The part of `total` that is routine work, such as scrubs and backups.
    #[serde(default)]
    pub routine: i64,
    /// Age of the oldest finding; null if the backlog is empty.
    pub oldest_seconds: Option<i64>,
}

/// A page of the backlog.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BacklogList {
    /// Findings, most urgent first.
    pub findings: Vec<BacklogRow>,
    /// Whether more findings follow this page.
    pub more: bool,
    /// Value of `after` for the next page; null on the last page.
    #[serde(default)]
    pub next: Option<String>,
    /// Explains an empty result that does not mean all goals are met, such as for report-only
    /// goals. Otherwise names the limits that slow down the listed goals' attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A page of repositories.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryList {
    /// Repositories, sorted by name, or by ID if filtered. A page of under-replicated repositories
    /// can be short or empty although more follow.
    pub repositories: Vec<RepositorySummary>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A page of replicas that are out of sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LaggingReplicaList {
    /// Replicas, sorted by repository ID and fileserver ID.
    pub replicas: Vec<LaggingReplicaRow>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// Summary of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositorySummary {
    /// Repository ID.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// The repository's Git object format.
    pub object_format: ObjectFormat,
    /// Replication factor.
    pub replication_factor: u32,
    /// Number of replicas that count towards the replication factor.
    pub countable: u32,
    /// Number of those replicas that are in sync on an online fileserver.
    pub healthy: u32,
    /// Number of voters in a push.
    pub voter_count: u32,
    /// Incremented by each committed batch of pushes.
    pub version: i64,
    /// Size of one replica.
    pub bytes: i64,
    /// The requests that it can serve; null if it was removed.
    #[serde(default)]
    pub availability: Option<Availability>,
    /// Whether `availability` is degraded or worse. An evacuation alone does not cause this.
    pub under_replicated: bool,
    /// When the repository was removed. Only in the list of removed repositories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Timestamp>,
}

/// A repository with its replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryDetails {
    /// Repository ID.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// The requests that it can serve; null if it was removed.
    #[serde(default)]
    pub availability: Option<Availability>,
    /// Git clone URL; null if no router URL is configured or the repository was removed.
    #[serde(default)]
    pub clone_url: Option<String>,
    /// Clone URL for SSH; null if no SSH URL is configured or the repository was removed.
    #[serde(default)]
    pub ssh_url: Option<String>,
    /// Labels, for goals to select on.
    pub labels: Labels,
    /// Replication factor.
    pub replication_factor: u32,
    /// Number of voters in a push.
    pub voter_count: u32,
    /// Incremented by each committed batch of pushes.
    pub version: i64,
    /// The authoritative checksum, in display form.
    pub checksum: Option<String>,
    /// When the repository was removed. Its replicas have not served requests since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Timestamp>,
    /// Why pushes are currently blocked; absent if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub push_wait_reason: Option<String>,
    /// The upstream and the lag; absent unless the repository is a mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<MirrorDetails>,
    /// The state of its backup; absent if backups are disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The repository's replicas.
    pub replicas: Vec<ReplicaDetails>,
    /// Quarantined replicas, which serve no requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<QuarantinedReplicaDetails>,
}

trued_model::words!(
    /// Why no replica on a fileserver counts as healthy.
    ExclusionReason, "exclusion reason" {
        /// The fileserver is offline.
        Offline = "offline",
        /// The fileserver reports a different storage root, for example after a disk replacement.
        RootChanged = "root changed",
        /// The fileserver does not count towards the replication factor.
        NotCounted = "not counted",
    }
);

/// A replica of a repository.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaDetails {
    /// Name of the fileserver that stores it.
    pub fileserver: String,
    /// The fileserver's rack.
    pub rack: String,
    /// Why no replica on this fileserver counts as healthy. Absent otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub excluded_reason: Option<ExclusionReason>,
    /// Path on the fileserver.
    pub path: String,
    /// Lifecycle state.
    pub state: ReplicaState,
    /// Whether it has the authoritative checksum.
    pub in_sync: bool,
    /// The replica's checksum, in display form.
    pub checksum: Option<String>,
    /// When it was last verified against the disk.
    pub verified_at: Option<Timestamp>,
    /// When its objects were last checked; null if never, or while a requested scrub is pending.
    pub scrubbed_at: Option<Timestamp>,
    /// Whether a requested scrub has yet to complete.
    pub scrub_pending: bool,
    /// The corruption that a check found; null once the replica has been rebuilt.
    pub corruption: Option<String>,
}

impl ReplicaDetails {
    /// Whether the replica is healthy and counts towards the replication factor.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.health() == HEALTHY
    }

    /// Returns the [`replica_health`] of this replica.
    #[must_use]
    pub const fn health(&self) -> &'static str {
        replica_health(self.state, self.in_sync, self.excluded_reason)
    }
}

const HEALTHY: &str = "healthy";

/// Returns `healthy`, or the most serious reason why a replica is not. The fileserver's state comes
/// first, because `in_sync` is only the last known value if the replica cannot be reached.
#[must_use]
pub const fn replica_health(
    state: ReplicaState,
    in_sync: bool,
    excluded_reason: Option<ExclusionReason>,
) -> &'static str {
    match (excluded_reason, state, in_sync) {
        (None | Some(ExclusionReason::NotCounted), ReplicaState::Creating, _)
        | (None, ReplicaState::Leaving | ReplicaState::Removing, true) => state.as_str(),
        (None | Some(ExclusionReason::NotCounted), _, false) => "not in sync",
        (Some(reason), _, _) => reason.as_str(),
        (None, ReplicaState::Live, true) => HEALTHY,
    }
}

/// Current state and history of a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SubjectReport {
    /// The subject, by name.
    pub subject: String,
    /// The subject, by ID.
    pub id: String,
    /// Time of the request.
    pub now: Timestamp,
    /// The repository, if the subject is a repository or replica.
    pub repository: Option<RepositoryDetails>,
    /// The fileserver, if the subject is a fileserver.
    pub fileserver: Option<FileserverDetails>,
    /// Progress and blockers, if the subject is a fileserver that is being evacuated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<DrainDetails>,
    /// Each goal's result for the subject.
    pub goals: Vec<SubjectGoalResult>,
    /// Discrepancies reported by inventories.
    pub flags: Vec<InventoryDriftRow>,
    /// Active attempts, then finished ones, newest first.
    pub attempts: Vec<AttemptRow>,
    /// Closed findings, newest first.
    pub closed: Vec<ClosedFindingRow>,
}

/// One goal's result for a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SubjectGoalResult {
    /// Goal name.
    pub goal: String,
    /// Overall state of the goal.
    pub state: GoalState,
    /// When the goal was last evaluated.
    pub evaluated_at: Option<Timestamp>,
    /// Open findings for the subject. If empty, the goal is met for it unless `unknown_reason` or
    /// `not_evaluated` is set.
    pub findings: Vec<BacklogRow>,
    /// Why the goal may be unmet for the subject although no finding is listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_reason: Option<String>,
    /// Whether the goal has not been evaluated since the repository was created. This is not an
    /// error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub not_evaluated: bool,
    /// Approximate time of the next evaluation; absent if the goal was already evaluated or its
    /// schedule is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<Timestamp>,
    /// The pause that blocks the goal's repairs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<GoalPause>,
}

/// Request to evaluate goals immediately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EvaluateGoalsRequest {
    /// Goal names. An empty list selects all goals.
    pub goals: Vec<String>,
}

/// Acknowledgement of an evaluation request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EvaluateGoalsResponse {
    /// Database time of the request. Evaluations that start later satisfy it.
    pub at: Timestamp,
    /// Names of the goals to be evaluated.
    pub goals: Vec<String>,
}

/// Request to check a goal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckGoalRequest {
    /// File path, used in messages and to derive the goal name.
    pub path: String,
    /// File contents.
    pub text: String,
}

/// Result of checking a goal file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CheckGoalResponse {
    /// The error; null if the file is valid.
    pub problem: Option<String>,
    /// Lint warnings.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// The query planner's cost estimate, if the database provides one.
    #[serde(default)]
    pub cost: Option<f64>,
    /// The engine of the fleet's database: `sqlite` or `postgres`.
    #[serde(default)]
    pub engine: String,
}

/// A goal's current violations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalRun {
    /// Goal name.
    pub goal: String,
    /// Value bound to `:now`.
    pub now: Timestamp,
    /// The first rows of the result.
    pub rows: Vec<trued_model::finding::Violation>,
    /// Display names, keyed by subject.
    #[serde(default)]
    pub names: std::collections::BTreeMap<String, String>,
    /// Total number of rows.
    pub total: u64,
    /// Whether the result exceeded the goal's row limit.
    pub more: bool,
    /// Lint warnings that suggest the query may return unintended rows.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// Overrides of the goal file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<OverrideDetails>,
    /// The running version, if it differs from the file on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<RunningVersion>,
}

/// Result of comparing a ref list with a repository.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CompareResponse {
    /// Whether the repository exists.
    pub exists: bool,
    /// Whether the repository has exactly these refs.
    pub same: bool,
    /// Whether the repository differs because it has no refs, and so can be populated.
    #[serde(default)]
    pub is_empty: bool,
    /// The repository's Git object format.
    #[serde(default)]
    pub object_format: Option<ObjectFormat>,
}

/// Maximum replication factor.
pub const MAX_REPLICATION_FACTOR: u32 = 16;

/// Maximum placement weight of a fileserver, in percent.
pub const MAX_WEIGHT: u32 = 1_000;
