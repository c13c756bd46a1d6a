//! Page that lists queued, running and recently finished attempts.

use super::super::auth::UiUser;
use super::super::types::{AttemptList, FinishedAttemptList};
use super::super::state::ApiState;
use super::super::work;
use super::subject_names::SubjectNames;
use super::filters;
use super::layout::{PageLayout, PageResult, asked, page};
use trued_db::report::LiveAttemptRow;
use askama::Template;
use axum::extract::State;

/// Maximum number of active attempts shown: running ones first, then by priority.
const MAX_ACTIVE_ROWS: usize = 200;
/// Number of finished attempts shown.
const MAX_FINISHED_ROWS: i64 = 20;

#[derive(Template)]
#[template(path = "attempts.html")]
struct AttemptsPage {
    frame: PageLayout,
    running: usize,
    shown: Vec<LiveAttemptRow>,
    live: AttemptList,
    names: SubjectNames,
    ended: FinishedAttemptList,
}

/// `GET /attempts`
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(api): State<ApiState>, user: UiUser) -> PageResult {
    let live = work::attempts(State(api.clone()), asked(serde_json::json!({}))?).await?.0;
    let ended = work::ended(State(api.clone()), asked(serde_json::json!({ "limit": MAX_FINISHED_ROWS }))?).await?.0;
    let mut shown: Vec<&LiveAttemptRow> = live.attempts.iter().collect();
    shown.sort_by_key(|attempt| (attempt.state != "running", std::cmp::Reverse(attempt.priority), attempt.id));
    page(&AttemptsPage {
        frame: PageLayout::new("/attempts", &user),
        running: live.attempts.iter().filter(|attempt| attempt.state == "running").count(),
        shown: shown.into_iter().take(MAX_ACTIVE_ROWS).cloned().collect(),
        live,
        names: SubjectNames::load(&api, &ended.attempts).await?,
        ended,
    })
}
