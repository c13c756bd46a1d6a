//! API types for revisions of the goals and repairs, and for plans.

use crate::HistoryQuery;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use trued_model::Timestamp;
use trued_model::revision::{ChangeReview, FileChange, PendingChange, Revision, RevisionFiles};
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

    /// Requires an admin if the change needs confirmation, or after a rebuild of the database.
    ApplyRevision {
        id: "revisions_apply",
        summary: "Apply goals and repairs as a new revision",
        method: Post,
        path: "/revisions",
        role: Operator,
        request: Json<ApplyRequest>,
        response: ApplyResponse,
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
}

/// Where the operator's files of a proposed revision come from. Files map a path, such as
/// `goals/NAME.sql` or `repairs/NAME.toml`, to its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeSource {
    // The schema derive cannot see through the alias `DefinitionFiles`.
    /// All of the operator's files. Those that are omitted are removed.
    Files(BTreeMap<String, String>),
    /// Files to add or replace. The operator's other files stay.
    Edit(BTreeMap<String, String>),
    /// The operator's files of an earlier revision, with the current built-in files.
    Revision(i64),
}

/// Request to predict the effects of a change, a scenario or both.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// The change to the goals and repairs; null keeps the revision in force.
    #[serde(default)]
    pub source: Option<ChangeSource>,
    /// Changes to the fleet to assume.
    #[serde(default)]
    pub scenario: Scenario,
    /// The caller is about to apply the change, and must be an operator. The request does not wait
    /// for other plans, and a simulation that is busy or fails is a warning of the review.
    #[serde(default)]
    pub before_apply: bool,
}

/// The predicted effects of a change or scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlanResponse {
    /// The changed files, their errors, and what the changed goals return now.
    pub review: ChangeReview,
    /// Display names, keyed by subject.
    #[serde(default)]
    pub names: BTreeMap<String, String>,
    /// The repairs that would follow; null if the change is invalid or was not simulated.
    pub simulation: Option<SimulationReport>,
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
    /// Reason for the audit log and the list of revisions.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Result of applying a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplyResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether a revision was stored.
    pub changed: bool,
    /// The revision in force after the request.
    pub revision: i64,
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
    /// The change that `trued up` has not applied because it is invalid or needs confirmation.
    #[serde(default)]
    pub pending: Option<PendingChange>,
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
