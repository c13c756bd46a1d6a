//! The panels of the backlog page that list queued, running and recently finished attempts.

use super::filters;
use crate::error::ApiError;
use askama::Template;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use trued_admin::reconciliation::work;
use trued_admin::{Admin, names};
use trued_api_types::{AttemptList, AttemptQuery, FinishedAttemptList, HistoryQuery};
use trued_db::report::rows::{AttemptRow, LiveAttemptRow};
use trued_model::attempt::AttemptState;
use trued_model::finding::Subject;

/// Maximum number of active attempts shown: running ones first, then by priority.
const MAX_ACTIVE_ROWS: usize = 200;
/// Number of finished attempts shown.
const MAX_FINISHED_ROWS: i64 = 20;

#[derive(Template)]
#[template(path = "attempts.html")]
pub struct AttemptPanels {
    running: usize,
    queued: usize,
    live: AttemptList,
    names: SubjectNames,
    /// `done.html` reads the finished attempts under this name.
    report: FinishedAttemptList,
}

impl AttemptPanels {
    pub async fn load(admin: &Admin) -> Result<Self, ApiError> {
        let is_running = |attempt: &LiveAttemptRow| attempt.state == AttemptState::Running;
        let mut live = work::attempts(admin, AttemptQuery::default()).await?;
        let running = live.attempts.iter().filter(|attempt| is_running(attempt)).count();
        let queued = live.attempts.len() - running;
        live.attempts.sort_by_key(|attempt| (!is_running(attempt), Reverse(attempt.priority)));
        live.attempts.truncate(MAX_ACTIVE_ROWS);

        let query = HistoryQuery { before: None, limit: Some(MAX_FINISHED_ROWS) };
        let mut report = work::ended(admin, query).await?;
        report.attempts.sort_by_key(|attempt| Reverse(attempt.finished_at));
        let names = SubjectNames::load(admin, &report.attempts).await?;
        Ok(Self { running, queued, live, names, report })
    }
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
