//! API types for revisions of the goals and repairs, and for plans.

use crate::HistoryQuery;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use trued_model::Timestamp;
use trued_model::exception::Exception;
use trued_model::revision::{
    ChangeReview, FileChange, PolicyValue, Revision, RevisionFiles, RiskKind,
};
use trued_model::simulation::{Scenario, SimulationReport};
use utoipa::ToSchema;

operations! {
    enum RevisionOperation;

    /// Can take several minutes.
    PlanChange {
        id: "plans_plan",
        summary: "Predict the effects of a change or scenario; changes nothing",
        method: Post,
        path: "/plan",
        role: Viewer,
        request: Json<PlanRequest>,
        response: PlanResponse,
    }

    /// Plans the change, and requires the role, confirmation and acceptances that the plan names.
    ApplyRevision {
        id: "revisions_apply",
        summary: "Apply a change of the policy as a new revision",
        method: Post,
        path: "/revisions",
        role: Operator,
        request: Json<ApplyRequest>,
        response: ApplyResponse,
    }

    GetPolicy {
        id: "policy_show",
        summary: "List the values in force with their sources",
        method: Get,
        path: "/policy",
        role: Viewer,
        response: PolicyValues,
    }

    ListRevisions {
        id: "revisions_list",
        summary: "List revisions of the goals and repairs, newest first",
        method: Get,
        path: "/revisions",
        role: Viewer,
        request: Query<HistoryQuery>,
        response: RevisionList,
    }

    GetRevision(number: i64) {
        id: "revisions_show",
        summary: "Get a revision with its files and changes",
        method: Get,
        path: "/revisions/{number}",
        role: Viewer,
        response: RevisionDetails,
    }

    GetConvergence(number: i64) {
        id: "revisions_convergence",
        summary: "Get what is left of the work that a revision caused",
        method: Get,
        path: "/revisions/{number}/convergence",
        role: Viewer,
        request: Query<ConvergenceQuery>,
        response: Convergence,
    }
}

/// Where the operator's files of a proposed revision come from. Files map a path, such as
/// `goals/NAME.sql`, `repairs/NAME.toml` or `data/NAME.csv`, to its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeSource {
    // The schema derive cannot see through the alias `DefinitionFiles`.
    /// All of the operator's files. Those that are omitted are removed.
    Files(BTreeMap<String, String>),
    /// Files to add or replace. The operator's other files stay.
    Edit(BTreeMap<String, String>),
    /// The name of a goal whose files are removed. A built-in goal of that name returns.
    Remove(String),
    /// The operator's files of an earlier revision, with the current built-in files.
    Revision(i64),
    /// Values to change, by dotted key such as `replication.default`. Null unsets a value.
    Set(BTreeMap<String, Option<String>>),
}

/// Request to predict the effects of a change, a scenario or both.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// The change to the goals and repairs; null keeps the revision in force.
    #[serde(default)]
    pub source: Option<ChangeSource>,
    /// The text of fixtures, by goal. Those of changed goals are run, and none is stored.
    #[serde(default)]
    pub fixtures: BTreeMap<String, String>,
    /// Changes to the fleet to assume.
    #[serde(default)]
    pub scenario: Scenario,
    /// The caller is about to apply the change, and must be an operator. The request does not wait
    /// for other plans.
    #[serde(default)]
    pub before_apply: bool,
}

/// The predicted effects of a change or scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlanResponse {
    /// The changed files, their errors, what the changed goals return now, and what an apply needs.
    pub review: ChangeReview,
    /// Display names, keyed by subject.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    /// The repairs that would follow; null if the change is invalid or was not simulated.
    pub simulation: Option<SimulationReport>,
    /// The exceptions in force, which the change leaves as they are.
    pub exceptions: Vec<Exception>,
}

/// Request to store a new revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The operator's files.
    pub source: ChangeSource,
    /// The revision that the change was planned against. The request is refused unless it is still
    /// in force, so a repeated request never applies twice.
    pub base: i64,
    /// The `confirmation` of the plan, if it has one.
    #[serde(default)]
    pub confirm: Option<u64>,
    /// Must include the kind of each of the plan's `risks`.
    #[serde(default)]
    pub accept: Vec<RiskKind>,
    /// The text of fixtures, by goal. Those of changed goals are run, and none is stored.
    #[serde(default)]
    pub fixtures: BTreeMap<String, String>,
    /// Roll back without waiting for a simulation or for other changes. Requires an admin.
    #[serde(default)]
    pub emergency: bool,
    /// Reason for the audit log and the list of revisions.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

impl ApplyRequest {
    /// Returns a request that confirms and accepts nothing.
    pub const fn new(source: ChangeSource, base: i64, reason: String) -> Self {
        Self {
            source,
            base,
            confirm: None,
            accept: Vec::new(),
            fixtures: BTreeMap::new(),
            emergency: false,
            reason,
            dry_run: false,
        }
    }
}

/// Result of applying a change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ApplyResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether a revision was stored.
    pub changed: bool,
    /// The revision in force after the request.
    pub revision: i64,
    /// The plan by which the change was judged.
    pub plan: PlanResponse,
}

/// A page of revisions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevisionList {
    /// Time of the request.
    pub now: Timestamp,
    /// Revisions, newest first. The one with the highest number is in force.
    pub revisions: Vec<Revision>,
    /// Value of `before` for the next page; null on the last page.
    #[serde(default)]
    pub next: Option<i64>,
}

/// A revision with its contents.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevisionDetails {
    /// Who applied it, when and why.
    pub revision: Revision,
    /// All of its files.
    pub files: RevisionFiles,
    /// Its differences from the revision before it.
    pub changes: Vec<FileChange>,
}

/// The values in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PolicyValues {
    /// The revision in force.
    pub revision: i64,
    /// The values, by a key such as `goals.NAME.mode` or `limits.REPAIR.in_flight`.
    pub values: BTreeMap<String, PolicyValue>,
}

/// Query parameters of a revision's convergence.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConvergenceQuery {
    /// Goals to include although the revision did not change them, separated by commas.
    pub goals: Option<String>,
}

/// What is left of the work that a revision caused. It has converged if all lists are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Convergence {
    /// Work that proceeds by itself.
    pub waiting: BTreeSet<String>,
    /// Work that does not, with the reason.
    pub blocked: BTreeSet<String>,
    /// Goals for which an immediate evaluation would shorten the wait.
    pub evaluate: BTreeSet<String>,
}
