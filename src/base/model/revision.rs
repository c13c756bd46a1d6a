//! Revisions: numbered, immutable sets of goal and repair files, and reviews of changes to them.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sqlx_macros::FromRow;
use utoipa::ToSchema;

use crate::Timestamp;
use crate::finding::Violation;

/// After this time, a diff is still correct but may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// File contents by path: `goals/NAME.sql`, `goals/NAME.ENGINE.sql` or `repairs/NAME.toml`.
pub type DefinitionFiles = BTreeMap<String, String>;

/// The files of one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RevisionFiles {
    /// The files that were shipped with trued, by path.
    #[schema(value_type = BTreeMap<String, String>)]
    pub builtin: DefinitionFiles,
    /// The operator's files, by path. They replace the built-in goal or repair of the same name.
    #[schema(value_type = BTreeMap<String, String>)]
    pub operator: DefinitionFiles,
}

/// A stored set of goal and repair files. The one with the highest number is in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, FromRow)]
pub struct Revision {
    /// Counts from 1, without gaps.
    pub number: i64,
    /// When it was applied.
    pub at: Timestamp,
    /// Who applied it, or `trued` for an update of the built-in files.
    pub actor: String,
    /// The reason that the actor gave.
    pub reason: String,
    /// The difference from the previous revision, such as `adds x, changes y`.
    pub summary: String,
}

/// A file whose text in force differs between two revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FileChange {
    /// Such as `goals/NAME.sql` or `repairs/NAME.toml`.
    pub path: String,
    /// The old text, unless the file is added.
    pub before: Option<String>,
    /// The new text, unless the file is removed.
    pub after: Option<String>,
}

impl FileChange {
    /// Formats the change like `diff -u`, including the two header lines.
    pub fn unified_diff(&self) -> String {
        let label = |side: &str, text: Option<&str>| match text {
            Some(_) => format!("{side}/{}", self.path),
            None => "/dev/null".to_owned(),
        };
        let before = self.before.as_deref();
        let after = self.after.as_deref();
        let diff = similar::TextDiff::configure()
            .timeout(DIFF_TIMEOUT)
            .diff_lines(before.unwrap_or_default(), after.unwrap_or_default());
        diff.unified_diff().header(&label("a", before), &label("b", after)).to_string()
    }
}

/// What an added or changed goal returns on the live database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GoalPreview {
    /// The goal's name.
    pub goal: String,
    /// The repair that would run, unless the goal only reports.
    pub repair: Option<String>,
    /// Number of violations.
    pub rows: u64,
    /// The first violations, at most 20.
    pub sample: Vec<Violation>,
    /// Set if the repair can destroy data or reduce redundancy.
    pub destructive: Option<DestructiveEffect>,
}

/// What an operator confirms before a destructive goal takes effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DestructiveEffect {
    /// Completes a sentence about the goal, such as `lowers replication factors`.
    pub description: String,
    /// Number of subjects that are affected now.
    pub subjects: u64,
    /// Further subjects that may be affected per day, unless there is no limit.
    pub daily_budget: Option<u64>,
}

/// The result of validating a change and running its goals once.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ChangeReview {
    /// The revision that the change was compared with.
    pub base: i64,
    /// Such as `adds x, changes y`.
    pub summary: String,
    /// The files that differ, by path.
    pub changes: Vec<FileChange>,
    /// Why the change cannot be applied, as `FILE:LINE:COLUMN: message`.
    pub errors: Vec<String>,
    /// Likely mistakes that do not prevent the change.
    pub warnings: Vec<String>,
    /// The added and changed goals.
    pub goals: Vec<GoalPreview>,
    /// The number to confirm, if any goal is destructive: the sum of their subjects.
    pub confirmation: Option<u64>,
}

/// An edit of the watched files that is invalid or waits for confirmation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingChange {
    /// The revision that the edit was compared with.
    pub base: i64,
    /// When the edit was noticed.
    pub at: Timestamp,
    /// All of the operator's files after the edit, by path.
    #[schema(value_type = BTreeMap<String, String>)]
    pub files: DefinitionFiles,
    /// Such as `adds x, changes y`.
    pub summary: String,
    /// Why the edit cannot be applied.
    pub errors: Vec<String>,
    /// The number to confirm, if the edit is destructive.
    pub confirmation: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_has_unified_format() {
        let mut change = FileChange {
            path: "goals/x.sql".to_owned(),
            before: Some("a\nb\n".to_owned()),
            after: Some("a\nc\n".to_owned()),
        };
        let expected = "--- a/goals/x.sql\n+++ b/goals/x.sql\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n";
        assert_eq!(change.unified_diff(), expected);
        change.before = None;
        assert!(change.unified_diff().starts_with("--- /dev/null\n+++ b/goals/x.sql\n"));
    }
}
