//! What the API answers and takes, as JSON. The commands read the same types.
//! Times are milliseconds since 1970 UTC unless their name says otherwise, sizes are bytes.

mod changes;
mod drains;
mod fileservers;
mod forecasts;
mod goals;
mod health;
mod parts;
mod past;
mod references;
mod removals;
mod tokens;
mod work;

pub use changes::{
    AddFileserver, AddPart, Approve, Changed, Enrolled, FinishImport, ImportCopy, ImportPlan, PlanImport,
    ScrubRequest, SetIntent, SetUrl, SetWanted, WithdrawPart,
};
pub use work::{
    AttemptList, BacklogIds, CancelAttempt, Chosen, FindingStory, LimitList, LimitRow, Moved, RepairList,
    RepairRow, SetLimit,
};

pub use drains::{AskToStop, Blocker, Confirmed, DrainList, DrainRow, DrainShown, Evacuate, MayStop, Named};
pub use fileservers::{FileserverList, FileserverRow, FileserverShown};
pub use forecasts::{Ahead, ForecastRow};
pub use goals::{GoalList, GoalListed, OtherVersion};
pub use health::{HealthCode, HealthReport, MuteCode, MutedCode};
pub use parts::PartRow;
pub use past::{AuditList, ChangeKept, EndedList, PushList, PushShown};
pub use references::{ChangeReferences, ReferenceChange, ReferenceChanged, ReferencesChanged, SetHead};
pub use tokens::{CreateToken, RevokeToken, TokenList, TokenMade, TokenShown};

pub use removals::{AdoptCopy, QuarantinedShown, RemoveRepository, RenameRepository, UndeleteRepository};

use crate::database::report::{AttemptRow, BacklogRow, ClosedRow, FlagRow};
use crate::goal::Engine;
use crate::goal::trial::Checked;
use crate::model::Millis;
use crate::model::fleet::{ObjectFormat, ReplicaState};
use crate::model::goal::GoalState;
use crate::model::id::RepositoryId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

mod steering;

pub use steering::{
    DiffGoal, GoalDiff, GoalHistory, GoalPlan, PauseGoal, PausedGoal, ResumeGoal, SetGoal, SettingShown,
    stands_out,
};

/// The fleet at a glance.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// How each goal stands.
    pub goals: Vec<GoalRow>,
    /// What is to be done.
    pub backlog: Backlog,
    /// When goals that are not met will be, from how they went lately.
    #[serde(default)]
    pub forecasts: Vec<ForecastRow>,
    /// All fileservers.
    pub fileservers: Vec<FileserverRow>,
    /// All controllers, workers and routers.
    #[serde(default)]
    pub parts: Vec<PartRow>,
    /// Fileservers that are being emptied.
    #[serde(default)]
    pub drains: Vec<DrainShown>,
    /// What holds repairs, or was released by a person.
    #[serde(default)]
    pub brakes: Vec<BrakeRow>,
    /// The brake that a slow database puts on; none: it holds nothing.
    #[serde(default)]
    pub pressure: Option<PressureRow>,
    /// What a person should know of.
    pub health: HealthReport,
    /// What is not as it should be set up, in sentences.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The brake that a slow database puts on dispatch and evaluation, by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PressureRow {
    /// Its name.
    pub name: String,
    /// What is left of the pace of this controller, in hundredths.
    pub pace: u32,
    /// How long a question to the database and its answer took last.
    pub round_trip_ms: Option<Millis>,
    /// How far the slowest standby is behind.
    pub lag_ms: Millis,
}

/// One brake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BrakeRow {
    /// Its name.
    pub name: String,
    /// What it saw.
    pub reason: String,
    /// When it first saw it.
    pub since: Millis,
    /// Whether it holds; one that does not was released by a person, until its cause is gone.
    pub holds: bool,
    /// When a person released it.
    pub approved: Option<Millis>,
    /// Findings that it holds.
    pub held: i64,
}

/// How one goal stands.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalRow {
    /// Its name.
    pub name: String,
    /// Met, unmet, unknown.
    pub state: GoalState,
    /// Exceptions that it returned last.
    pub findings: i64,
    /// Whether there may be more than that: counting them all took too long.
    pub at_least: bool,
    /// When the last evaluation began.
    pub evaluated_at: Option<Millis>,
    /// How long it took.
    pub took_ms: Option<Millis>,
    /// Why it is unknown, or why its file is not what runs.
    pub error: Option<String>,
    /// Why its file is not what runs; the last good version does, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_error: Option<String>,
    /// Whether no version of it runs: its file does not check, and none that did was loaded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_version: bool,
    /// Its pause, which holds its repairs if it has some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<PausedGoal>,
}

/// The backlog in numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backlog {
    /// Open findings that need a repair.
    pub total: i64,
    /// Of them: backing off, or judged by the next evaluation.
    pub waiting: i64,
    /// Start as soon as limits allow.
    pub ready: i64,
    /// Have an attempt.
    pub running: i64,
    /// Held by a brake or a pause.
    pub held: i64,
    /// Need a person.
    pub stuck: i64,
    /// Age of the oldest; none: there is none.
    pub oldest_seconds: Option<i64>,
}

/// The backlog itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BacklogList {
    /// Most urgent first.
    pub findings: Vec<BacklogRow>,
    /// Whether there are more than were asked for.
    pub more: bool,
    /// What to ask after for the next page; none: this is the last.
    #[serde(default)]
    pub next: Option<String>,
    /// Why there is nothing, where that does not mean that all is well: goals that only list what they find.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A page of repositories.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryList {
    /// By name.
    pub repositories: Vec<RepositoryRow>,
    /// The name to ask after for the next page; none: this is the last.
    pub next: Option<String>,
}

/// One repository in a list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryRow {
    /// Its number.
    pub id: RepositoryId,
    /// Its name.
    pub name: String,
    /// The hash its objects are named by.
    pub object_format: ObjectFormat,
    /// Copies wanted.
    pub wanted: u32,
    /// Copies that count.
    pub countable: u32,
    /// Of them: in sync on an online fileserver.
    pub good: u32,
    /// Replicas that share in a push's verdict.
    pub seats: u32,
    /// Pushes that stand.
    pub version: i64,
    /// Bytes of one copy.
    pub bytes: i64,
    /// Whether fewer good copies than wanted are there.
    pub behind: bool,
    /// When it was removed; in the list of removed ones only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Millis>,
}

/// One repository with its copies.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryShown {
    /// Its number.
    pub id: RepositoryId,
    /// Its name.
    pub name: String,
    /// Where Git clients find it; none: nobody told the API where routers are, or it was removed.
    #[serde(default)]
    pub clone_url: Option<String>,
    /// Copies wanted.
    pub wanted: u32,
    /// Replicas that share in a push's verdict.
    pub seats: u32,
    /// Pushes that stand.
    pub version: i64,
    /// The definitive checksum, as people see it.
    pub checksum: Option<String>,
    /// When it was removed; its copies serve nothing since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<Millis>,
    /// Why pushes to it wait now, in words; none: they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pushes_wait: Option<String>,
    /// Its copies.
    pub replicas: Vec<ReplicaShown>,
    /// Its copies that were set aside: they serve nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<QuarantinedShown>,
}

/// One copy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaShown {
    /// Its fileserver.
    pub fileserver: String,
    /// That one's rack.
    pub rack: String,
    /// Why no copy there is a good one now: `offline`, `other root`, `not counted`; none: nothing is in the way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_out: Option<String>,
    /// Where it is there.
    pub path: String,
    /// What it may do.
    pub state: ReplicaState,
    /// Whether it has the definitive checksum.
    pub in_sync: bool,
    /// Its checksum, as people see it.
    pub checksum: Option<String>,
    /// When it was last compared with its disk.
    pub verified_at: Option<Millis>,
    /// When its objects were last checked; null if never, or while a requested scrub is pending.
    pub scrubbed_at: Option<Millis>,
    /// Whether a requested scrub has yet to complete.
    pub scrub_pending: bool,
    /// The corruption that a check found; null once the replica has been rebuilt.
    pub corruption: Option<String>,
}

impl ReplicaShown {
    /// Whether it is one of the good copies that are wanted.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.state == ReplicaState::Live && self.in_sync && self.left_out.is_none()
    }
}

/// The story of a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Why {
    /// What it is about, by name.
    pub subject: String,
    /// The same, by number.
    pub id: String,
    /// When this was asked.
    pub now: Millis,
    /// The repository, where it is about one.
    pub repository: Option<RepositoryShown>,
    /// The fileserver, where it is about one.
    pub fileserver: Option<FileserverShown>,
    /// What each goal says.
    pub goals: Vec<GoalSays>,
    /// What inventories say.
    pub flags: Vec<FlagRow>,
    /// Live attempts, then ended ones, latest first.
    pub attempts: Vec<AttemptRow>,
    /// Closed findings, latest first.
    pub closed: Vec<ClosedRow>,
}

/// What one goal says about a subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalSays {
    /// The goal.
    pub goal: String,
    /// How it stands as a whole.
    pub state: GoalState,
    /// When it was last evaluated.
    pub evaluated_at: Option<Millis>,
    /// What it returns about this subject; none: it holds here, unless `unsure` or `unasked` says otherwise.
    pub findings: Vec<BacklogRow>,
    /// Why nobody knows whether it holds here, though nothing of it is listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsure: Option<String>,
    /// Whether it was not evaluated since this repository came: its turn comes, and nothing is wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unasked: bool,
    /// When that is by its schedule, give or take seconds; none: it was asked, or nobody knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<Millis>,
    /// The pause that holds its repairs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<PausedGoal>,
}

/// Names of goals; none: all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EvaluateGoals {
    /// Which.
    pub goals: Vec<String>,
}

/// What was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Asked {
    /// When, by the database's clock: evaluations that begin later are the answer.
    pub at: Millis,
    /// Which goals.
    pub goals: Vec<String>,
}

/// A goal file to be checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckGoal {
    /// Its path, for messages and its name.
    pub path: String,
    /// Its text.
    pub text: String,
}

/// What the check found.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CheckedGoal {
    /// What is wrong; none: nothing.
    pub problem: Option<String>,
    /// What the lint says.
    #[serde(default)]
    pub remarks: Vec<crate::goal::lint::Remark>,
    /// The planner's estimate, where the engine gives one.
    #[serde(default)]
    pub cost: Option<f64>,
    /// The engine of the fleet's database: `sqlite` or `postgres`.
    #[serde(default)]
    pub engine: String,
}

impl CheckedGoal {
    /// What was found on an engine: a goal, or what is wrong with its text.
    #[must_use]
    pub fn of(engine: Engine, found: Result<Checked, String>) -> Self {
        let engine = engine.as_str().to_owned();
        match found {
            Ok(Checked { remarks, plan, .. }) => Self { problem: None, remarks, cost: plan.cost, engine },
            Err(problem) => Self { problem: Some(problem), engine, ..Self::default() },
        }
    }
}

/// What a goal returns now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalRun {
    /// The goal.
    pub goal: String,
    /// The moment that `:now` was.
    pub now: Millis,
    /// Its rows, the first of them.
    pub rows: Vec<crate::model::finding::Exception>,
    /// Names of the rows' subjects, by their texts.
    #[serde(default)]
    pub names: std::collections::BTreeMap<String, String>,
    /// All rows.
    pub total: u64,
    /// Whether there are more than it may return.
    pub more: bool,
    /// Why these may be other rows than were meant.
    #[serde(default)]
    pub remarks: Vec<crate::goal::lint::Remark>,
    /// What is set over its file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<SettingShown>,
    /// Which version runs, where it is not the text on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_version: Option<OtherVersion>,
}

/// Whether a repository holds the references that were sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Compared {
    /// Whether there is a repository of this name.
    pub exists: bool,
    /// Whether it holds just these.
    pub same: bool,
    /// Whether it holds others, namely none: then it may be populated.
    #[serde(default)]
    pub is_empty: bool,
    /// The hash that its objects are named by.
    #[serde(default)]
    pub object_format: Option<ObjectFormat>,
}
