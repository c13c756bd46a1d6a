//! Resolves the subject IDs in attempt rows to display names.

use super::super::names;
use super::super::error::ApiError;
use super::super::state::ApiState;
use trued_db::report::AttemptRow;
use trued_model::finding::Subject;
use std::collections::BTreeMap;

/// Display names, keyed by subject.
#[derive(Debug, Default)]
pub struct SubjectNames(BTreeMap<String, String>);

impl SubjectNames {
    /// Loads the names for the given attempts.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn load(api: &ApiState, attempts: &[AttemptRow]) -> Result<Self, ApiError> {
        let subjects: Vec<Subject> = attempts.iter().filter_map(|attempt| Subject::parse(&attempt.subject)).collect();
        names::resolve(api, subjects.iter()).await.map(Self)
    }

    /// Returns the name of an attempt's subject, or its ID if it no longer has a name.
    pub fn about<'a>(&'a self, attempt: &'a AttemptRow) -> &'a str {
        self.0.get(&attempt.subject).unwrap_or(&attempt.subject)
    }
}
