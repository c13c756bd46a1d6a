//! API types for queries, query plans and evaluation history.

use crate::HistoryQuery;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_db::report::rows::EvaluationRow;
use trued_model::Timestamp;
use trued_model::goal_check::{LintWarning, QueryPlan, SuppressedWarning};
use trued_model::query::{PublishedView, QueryResult};
use utoipa::ToSchema;

operations! {
    enum GoalToolOperation;

    ExplainGoal(name: String) {
        id: "dry_run_explain",
        summary: "Get the query plan of a goal",
        method: Get,
        path: "/goals/{name}/explain",
        role: Viewer,
        response: GoalPlan,
    }

    ListEvaluations(name: String) {
        id: "dry_run_history",
        summary: "List a goal's evaluations, newest first",
        method: Get,
        path: "/goals/{name}/history",
        role: Viewer,
        request: Query<HistoryQuery>,
        response: GoalHistory,
    }

    ListViews {
        id: "sql_views",
        summary: "List the views that queries may read, with their columns",
        method: Get,
        path: "/sql",
        role: Viewer,
        response: ViewList,
    }

    RunQuery {
        id: "sql_run",
        summary: "Run a read-only query in the goals' sandbox",
        method: Post,
        path: "/sql",
        role: Planner,
        request: Json<QueryRequest>,
        response: QueryResult,
    }
}

/// Number of rows that a query returns unless its request has a limit.
pub const DEFAULT_QUERY_ROWS: usize = 1_000;

/// Request to run a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QueryRequest {
    /// One `SELECT`, or the text of a goal file.
    pub query: String,
    /// File name, for errors and for `:goal`.
    pub path: Option<String>,
    /// Maximum number of rows: 1,000 by default, and at most 10,000.
    pub limit: Option<usize>,
}

/// The views and tables that queries may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ViewList {
    /// The stable ones come first.
    pub views: Vec<PublishedView>,
}

/// The database's plan for a goal's query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalPlan {
    /// Goal name.
    pub goal: String,
    /// Database engine: `sqlite` or `postgres`.
    pub engine: String,
    /// The query plan.
    #[serde(flatten)]
    pub plan: QueryPlan,
    /// Lint warnings, as reported by `goal check`.
    #[serde(default)]
    pub warnings: Vec<LintWarning>,
    /// Lint warnings that the file suppresses, with its reasons.
    #[serde(default)]
    pub ignored: Vec<SuppressedWarning>,
}

/// A page of a goal's evaluations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalHistory {
    /// Goal name.
    pub goal: String,
    /// Time of the request.
    pub now: Timestamp,
    /// Evaluations, newest first.
    pub evaluations: Vec<EvaluationRow>,
    /// Value of `before` for the next page; null on the last page.
    #[serde(default)]
    pub next: Option<i64>,
    /// Why the list is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}
