//! Revisions: numbered, immutable sets of goal and repair files, and reviews of changes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sqlx_macros::FromRow;
use utoipa::ToSchema;

use crate::finding::Violation;
use crate::humanize::format_count;
use crate::{Timestamp, keyword_enum};

/// After this time, a diff is still correct but may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// A data file can have 100,000 lines, which would bury the rest of a plan.
const MAX_DATA_DIFF_LINES: usize = 200;

/// File contents by path: `goals/NAME.sql`, `goals/NAME.ENGINE.sql`, `repairs/NAME.toml`,
/// `data/NAME.csv` or [`POLICY_FILE`].
pub type DefinitionFiles = BTreeMap<String, String>;

/// The operator's file with the values of built-in goals and repairs, and those of the fleet.
pub const POLICY_FILE: &str = "policy.toml";

/// A value that is in force.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PolicyValue {
    /// The value, in the syntax of its file.
    pub value: String,
    /// The path of the operator's file that it comes from, `built-in` or `exception`.
    pub source: String,
    /// The value without the operator's files and exceptions. Null for a parameter of their goals.
    #[serde(default)]
    pub default: Option<String>,
}

impl PolicyValue {
    pub fn is_default(&self) -> bool {
        self.default.as_ref() == Some(&self.value)
    }
}

/// The fleet's replication factors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationPolicy {
    /// The factor of new repositories that do not request one.
    pub default: u32,
    /// The lowest factor that a repository may be given.
    pub minimum: u32,
}

impl ReplicationPolicy {
    /// The highest factor that an operator can request.
    pub const MAX_FACTOR: u32 = 16;
    pub const MAX_MINIMUM: u32 = 3;
}

impl Default for ReplicationPolicy {
    fn default() -> Self {
        Self { default: 3, minimum: 2 }
    }
}

/// Returns the name of the data file at a path of a revision, if that is one.
pub fn data_file(path: &str) -> Option<&str> {
    path.strip_prefix("data/")
}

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
        let text = diff.unified_diff().header(&label("a", before), &label("b", after)).to_string();
        let omitted = text.lines().count().saturating_sub(MAX_DATA_DIFF_LINES);
        if omitted == 0 || data_file(&self.path).is_none() {
            return text;
        }
        let shown: String = text.split_inclusive('\n').take(MAX_DATA_DIFF_LINES).collect();
        format!("{shown}and {}\n", format_count(omitted, "other line"))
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
    /// Whether the goal is a storage limit, so that the subjects of its rows may not grow.
    #[serde(default)]
    pub refuses_growth: bool,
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

keyword_enum!(
    /// An outcome of a change that its author must accept by name.
    RiskKind, "risk" {
        /// A fault that is repaired now may no longer be.
        StopsHealing = "stops-healing",
        /// Backups may no longer be made or verified.
        StopsBackups = "stops-backups",
        /// Healing, a backup or a scrub of everything takes much longer.
        Slower = "slower",
        /// The change adds findings that cannot be repaired.
        Blocked = "blocked",
        /// The change makes two goals undo or exclude each other.
        Conflict = "conflict",
        /// A changed goal fails its fixture.
        Fixture = "fixture",
        /// The effects are not fully known.
        Incomplete = "incomplete",
    }
);

impl RiskKind {
    pub const fn needs_admin(self) -> bool {
        matches!(self, Self::StopsHealing | Self::StopsBackups | Self::Incomplete)
    }
}

/// One reason why a change needs an acceptance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Risk {
    /// The keyword that accepts it.
    pub kind: RiskKind,
    /// What would happen.
    pub message: String,
}

/// What a change does, and what applying it needs.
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
    /// The number to confirm, if the change is destructive or costly: the subjects that it affects.
    pub confirmation: Option<u64>,
    /// What the change destroys, and which guarded goals it edits. Each needs an admin.
    pub admin_reasons: Vec<String>,
    /// What the change costs beyond the ordinary. Any operator may confirm that.
    #[serde(default)]
    pub costs: Vec<String>,
    /// The outcomes that must be accepted.
    pub risks: Vec<Risk>,
}

impl ChangeReview {
    /// Requires an admin, who must confirm `subjects` more.
    pub fn add_destructive(&mut self, subjects: u64, reason: String) {
        *self.confirmation.get_or_insert(0) += subjects;
        self.admin_reasons.push(reason);
    }

    pub fn add_risk(&mut self, kind: RiskKind, message: String) {
        self.risks.push(Risk { kind, message });
    }

    pub fn needs_admin(&self) -> bool {
        !self.admin_reasons.is_empty() || self.risks.iter().any(|risk| risk.kind.needs_admin())
    }

    /// Returns the flags that an apply needs, such as `--confirm 3`.
    pub fn flags(&self) -> Vec<String> {
        let confirm = self.confirmation.map(|count| format!("--confirm {count}"));
        let kinds: BTreeSet<_> = self.risks.iter().map(|risk| risk.kind).collect();
        confirm.into_iter().chain(kinds.iter().map(|kind| format!("--accept {kind}"))).collect()
    }

    /// Returns a line that says what an apply needs, and one for each reason. Returns none if any
    /// operator may simply apply the change.
    pub fn requirements(&self) -> Vec<String> {
        let flags = self.flags().join(" ");
        let needs = match (self.needs_admin(), flags.is_empty()) {
            (false, true) => return Vec::new(),
            (false, false) => flags,
            (true, true) => "an admin".to_owned(),
            (true, false) => format!("an admin and {flags}"),
        };
        let mut lines = vec![format!("this change needs {needs}")];
        lines.extend(self.admin_reasons.iter().chain(&self.costs).cloned());
        lines.extend(self.risks.iter().map(|risk| format!("{}: {}", risk.kind, risk.message)));
        lines
    }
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
