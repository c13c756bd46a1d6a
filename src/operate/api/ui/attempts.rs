//! Page that lists queued, running and recently finished attempts.

use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use crate::error::ApiError;
use askama::Template;
use axum::extract::State;
use std::collections::BTreeMap;
use trued_admin::reconciliation::work;
use trued_admin::{Admin, names};
use trued_api_types::{AttemptList, AttemptQuery, FinishedAttemptList, HistoryQuery};
use trued_model::attempt::AttemptState;
use trued_model::finding::Subject;
use trued_model::report::{AttemptRow, LiveAttemptRow};

/// Maximum number of active attempts shown: running ones first, then by priority.
const MAX_ACTIVE_ROWS: usize = 200;
/// Number of finished attempts shown.
const MAX_FINISHED_ROWS: i64 = 20;

#[derive(Template)]
#[template(path = "attempts.html")]
struct AttemptsPage {
    layout: PageLayout,
    running: usize,
    shown: Vec<LiveAttemptRow>,
    live: AttemptList,
    names: SubjectNames,
    ended: FinishedAttemptList,
}

/// `GET /attempts`
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let live = work::attempts(&admin, AttemptQuery::default()).await?;
    let mut ended =
        work::ended(&admin, HistoryQuery { before: None, limit: Some(MAX_FINISHED_ROWS) }).await?;
    ended.attempts.sort_by_key(|attempt| std::cmp::Reverse(attempt.finished_at));

    let mut shown: Vec<&LiveAttemptRow> = live.attempts.iter().collect();
    shown.sort_by_key(|attempt| {
        (attempt.state != AttemptState::Running, std::cmp::Reverse(attempt.priority), attempt.id)
    });
    page(&AttemptsPage {
        layout: PageLayout::new("/attempts", &user),
        running: live
            .attempts
            .iter()
            .filter(|attempt| attempt.state == AttemptState::Running)
            .count(),
        shown: shown.into_iter().take(MAX_ACTIVE_ROWS).cloned().collect(),
        live,
        names: SubjectNames::load(&admin, &ended.attempts).await?,
        ended,
    })
}

/// Display names, keyed by subject.
#[derive(Debug, Default)]
pub struct SubjectNames(BTreeMap<String, String>);

impl SubjectNames {
    /// Loads the names for the given attempts.
    pub async fn load(admin: &Admin, attempts: &[AttemptRow]) -> Result<Self, ApiError> {
        let subjects: Vec<Subject> =
            attempts.iter().filter_map(|attempt| Subject::parse(&attempt.subject)).collect();
        Ok(Self(names::resolve(admin, subjects.iter()).await?))
    }

    /// Returns the name of an attempt's subject, or its ID if it no longer has a name.
    pub fn subject_name<'a>(&'a self, attempt: &'a AttemptRow) -> &'a str {
        self.0.get(&attempt.subject).unwrap_or(&attempt.subject)
    }
}
