//! Page that lists queued, running and recently finished attempts.

use std::collections::BTreeMap;

use askama::Template;
use axum::extract::State;
use trued_admin::{Admin, names, work};
use trued_api_types::{AttemptList, AttemptRow, FinishedAttemptList, LiveAttemptRow};
use trued_model::finding::Subject;

use super::super::auth::UiUser;
use super::filters;
use super::layout::{PageLayout, PageResult, page, parse_query};
use crate::error::ApiError;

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
///
/// # Errors
/// Fails on a database error.
pub async fn list(State(admin): State<Admin>, user: UiUser) -> PageResult {
    let live = work::attempts(&admin, parse_query(serde_json::json!({}))?).await?;
    let ended =
        work::ended(&admin, parse_query(serde_json::json!({ "limit": MAX_FINISHED_ROWS }))?)
            .await?;
    let mut shown: Vec<&LiveAttemptRow> = live.attempts.iter().collect();
    shown.sort_by_key(|attempt| {
        (attempt.state != "running", std::cmp::Reverse(attempt.priority), attempt.id)
    });
    page(&AttemptsPage {
        layout: PageLayout::new("/attempts", &user),
        running: live.attempts.iter().filter(|attempt| attempt.state == "running").count(),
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
    ///
    /// # Errors
    /// Fails on a database error.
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
