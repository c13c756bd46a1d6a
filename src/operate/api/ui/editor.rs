//! The goal editor, which plans a file and offers it for download. It stores nothing.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::Form;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::path::Path;
use trued_admin::Admin;
use trued_admin::reconciliation::{goal_tools, goals, plans};
use trued_api_types::{ChangeSource, PlanRequest, PlanResponse};
use trued_goals::file::{is_valid_name, stem};
use trued_goals::template::GoalTemplate;
use trued_model::finding::Violation;
use trued_model::goal::SubjectKind;
use trued_model::operator::OperatorRole;
use trued_model::query::PublishedView;
use trued_model::revision::{DefinitionFiles, GoalPreview};

const NEW_GOAL_NAME: &str = "my-goal";

#[derive(Debug, Deserialize)]
pub struct EditorParams {
    /// The active goal to start from.
    goal: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct GoalFile {
    /// `NAME.sql` or `NAME.ENGINE.sql`.
    file: String,
    text: String,
}

impl GoalFile {
    /// The name becomes part of a path and of a response header.
    fn has_valid_name(&self) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        self.file.bytes().all(is_plain)
            && stem(Path::new(&self.file)).is_some_and(|(name, _)| is_valid_name(name))
    }

    /// Browsers submit CRLF line endings.
    fn unix_text(&self) -> String {
        let mut text = self.text.replace("\r\n", "\n");
        // Text editors add this newline, without which a goal file looks truncated.
        if !text.ends_with('\n') {
            text.push('\n');
        }
        text
    }
}

const INVALID_NAME: &str =
    "invalid file name: expected NAME.sql, with lower-case letters, digits, - and _ in NAME";

#[derive(Template)]
#[template(path = "editor.html")]
struct EditorPage {
    layout: PageLayout,
    can_plan: bool,
    draft: GoalFile,
    plan: Option<PlanResponse>,
    /// Why there is no plan.
    problem: Option<String>,
    views: Vec<PublishedView>,
}

impl EditorPage {
    async fn new(admin: &Admin, user: &UiUser, draft: GoalFile) -> Self {
        // An error page would lose the draft, so the page only says that the list is missing.
        let views = goal_tools::views(admin).await.map(|list| list.views).unwrap_or_default();
        Self {
            layout: PageLayout::new("/goals", user),
            can_plan: user.operator.has_role(OperatorRole::Planner),
            draft,
            plan: None,
            problem: None,
            views,
        }
    }

    fn subject_name(&self, row: &Violation) -> String {
        let subject = row.subject.to_string();
        self.plan.as_ref().and_then(|plan| plan.names.get(&subject)).cloned().unwrap_or(subject)
    }
}

/// Returns the row's columns other than its subject, priority and reason.
fn own_columns(row: &Violation) -> Map<String, Value> {
    let mut columns = row.evidence.clone();
    if let Ok(Value::Object(hints)) = serde_json::to_value(&row.hints) {
        columns.extend(hints);
    }
    columns
}

fn columns(goal: &GoalPreview) -> BTreeSet<String> {
    goal.sample.iter().flat_map(own_columns).map(|(name, _)| name).collect()
}

fn cell(row: &Violation, column: &str) -> String {
    match own_columns(row).remove(column) {
        Some(Value::String(text)) => text,
        Some(Value::Null) | None => "NULL".to_owned(),
        Some(other) => other.to_string(),
    }
}

/// `GET /editor?goal=`
pub async fn show(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<EditorParams>,
) -> PageResult {
    let draft = if let Some(name) = params.goal {
        let goal = goals::show(&admin, name.clone()).await?;
        let file = goal.path.as_deref().and_then(|path| path.rsplit('/').next());
        GoalFile {
            file: file.map_or_else(|| format!("{name}.sql"), str::to_owned),
            text: goal.text.unwrap_or_default(),
        }
    } else {
        let template = GoalTemplate::new(NEW_GOAL_NAME, SubjectKind::Repository);
        GoalFile {
            file: format!("{NEW_GOAL_NAME}.sql"),
            text: template.map(|template| template.goal).unwrap_or_default(),
        }
    };
    page(&EditorPage::new(&admin, &user, draft).await)
}

/// `POST /editor`
pub async fn plan(
    State(admin): State<Admin>,
    user: UiUser,
    Form(draft): Form<GoalFile>,
) -> PageResult {
    // An error page would lose the draft, so errors are shown beside it.
    let (plan, problem) = match plan_draft(&admin, &user, &draft).await {
        Ok(plan) => (Some(plan), None),
        Err(error) => (None, Some(error.body.message)),
    };
    page(&EditorPage { plan, problem, ..EditorPage::new(&admin, &user, draft).await })
}

async fn plan_draft(
    admin: &Admin,
    user: &UiUser,
    draft: &GoalFile,
) -> Result<PlanResponse, ApiError> {
    if !draft.has_valid_name() {
        return Err(ApiError::bad_request(INVALID_NAME));
    }
    let files = DefinitionFiles::from([(format!("goals/{}", draft.file), draft.unix_text())]);
    let request = PlanRequest { source: Some(ChangeSource::Edit(files)), ..PlanRequest::default() };
    Ok(plans::plan(admin, user.operator.clone(), request).await?)
}

/// `POST /editor/download`
pub async fn download(
    State(admin): State<Admin>,
    user: UiUser,
    Form(draft): Form<GoalFile>,
) -> Response {
    if let Some(response) = attachment(&draft) {
        return response;
    }
    let problem = Some(INVALID_NAME.to_owned());
    page(&EditorPage { problem, ..EditorPage::new(&admin, &user, draft).await }).into_response()
}

/// Returns `None` if the name is invalid.
fn attachment(draft: &GoalFile) -> Option<Response> {
    let disposition = format!("attachment; filename=\"{}\"", draft.file);
    let headers = [(header::CONTENT_DISPOSITION, disposition)];
    draft.has_valid_name().then(|| (headers, draft.unix_text()).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn download_has_unix_line_endings_and_a_safe_name() {
        let draft = |file: &str| GoalFile { file: file.into(), text: "a\r\nb".into() };
        let response = attachment(&draft("x.postgres.sql")).unwrap();
        let disposition = &response.headers()[header::CONTENT_DISPOSITION];
        assert_eq!(disposition, "attachment; filename=\"x.postgres.sql\"");
        assert_eq!(axum::body::to_bytes(response.into_body(), 100).await.unwrap(), "a\nb\n");

        for file in ["", "x", "x.html", "../x.sql", "x\".sql", "x\r\n.sql"] {
            assert!(attachment(&draft(file)).is_none(), "{file:?}");
        }
    }
}
