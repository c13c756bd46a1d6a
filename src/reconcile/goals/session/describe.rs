//! Derives what a row does not return itself: its reason and, in a report without subject columns,
//! its key.
//!
//! Neither depends on the time, so an unchanged row leaves its finding unchanged.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use chrono::DateTime;
use serde_json::Value as Json;
use trued_model::ByteSize;
use trued_model::humanize::{format_size, truncate};

use crate::Goal;
use crate::contract::{Cells, subject_columns};
use crate::file::{DEFAULT_SUMMARY, GoalKind};

/// Columns in a reason. `trued why` shows the others.
const MAX_COLUMNS: usize = 4;
/// Lengths in characters. That of a key leaves room for four bytes each, and for a number.
const MAX_SUMMARY: usize = 160;
const MAX_VALUE: usize = 60;
const MAX_KEY: usize = 115;

/// Columns that instruct trued and do not describe the violation.
const INSTRUCTIONS: [&str; 4] = ["priority", "progress", "source_id", "destination_id"];

/// Completes the rows of one evaluation.
pub(super) struct RowDescriber<'a> {
    goal: &'a Goal,
    /// The start of every reason. `None` without a summary.
    violated: Option<String>,
    /// How many rows had each key, by its hash. Has at most as many entries as there are findings.
    key_counts: HashMap<u64, u64>,
}

impl<'a> RowDescriber<'a> {
    pub(super) fn new(goal: &'a Goal) -> Self {
        let summary = truncate(goal.rendered_summary().trim_end_matches('.'), MAX_SUMMARY);
        let violated = (goal.summary != DEFAULT_SUMMARY).then(|| format!("violates \"{summary}\""));
        Self { goal, violated, key_counts: HashMap::new() }
    }

    /// Adds the missing cells. `row` counts from 1.
    pub(super) fn complete(&mut self, row: u64, cells: &mut Cells<'_>) {
        let key = (!self.goal.names_subject).then(|| self.key(row, cells));
        cells.retain(|(name, value)| *name != "reason" || !value.is_null());
        if cells.iter().all(|(name, _)| *name != "reason") {
            let reason = self.reason(cells);
            cells.push(("reason", reason.into()));
        }
        cells.extend(key.map(|key| ("key", key.into())));
    }

    fn reason(&self, cells: &Cells<'_>) -> String {
        // Git clients read the reason of a storage limit, and may have no access to the values.
        let limit = if self.goal.kind == GoalKind::StorageLimit { 0 } else { MAX_COLUMNS };
        let subject = subject_columns(self.goal.subject);
        let values: Vec<_> = cells
            .iter()
            .filter(|(name, _)| !subject.contains(name) && !INSTRUCTIONS.contains(name))
            .filter(|(_, value)| !value.is_null())
            .take(limit)
            .map(|(name, value)| format!("{name} {}", format_value(name, value)))
            .collect();
        match (&self.violated, values.is_empty()) {
            (Some(violated), true) => violated.clone(),
            (Some(violated), false) => format!("{violated}: {}", values.join(", ")),
            (None, true) => format!("violates {}", self.goal.name),
            (None, false) => values.join(", "),
        }
    }

    /// Names a row by its first text, or else its ID, because other numbers change while the
    /// violation lasts. Rows with the same name are numbered.
    fn key(&mut self, row: u64, cells: &Cells<'_>) -> String {
        let cell = |column| cells.iter().find(|(name, _)| *name == column);
        let texts = cell("name").into_iter().chain(cell("repository")).chain(cells);
        let text = texts
            .filter(|(name, _)| *name != "reason")
            .find_map(|(_, value)| value.as_str().filter(|text| !text.is_empty()));
        let key = match (text, cell("id")) {
            (Some(text), _) => truncate(text, MAX_KEY),
            (None, Some((_, id))) => truncate(&format!("id {id}"), MAX_KEY),
            (None, None) => "row".to_owned(),
        };

        let hash = self.key_counts.hasher().hash_one(&key);
        let number = if row > self.goal.max_rows {
            row
        } else {
            *self.key_counts.entry(hash).and_modify(|count| *count += 1).or_insert(1)
        };
        if number == 1 { key } else { format!("{key} #{number}") }
    }
}

/// Formats a value in the unit that the schema's naming conventions imply.
fn format_value(column: &str, value: &Json) -> String {
    let is_size =
        column.ends_with("bytes") || matches!(column, "capacity" | "disk_used" | "disk_free");
    let is_time = ["_at", "since", "until"].iter().any(|suffix| column.ends_with(suffix));
    let positive = value.as_i64().filter(|number| *number > 0);
    if is_size && let Some(bytes) = positive {
        return format_size(ByteSize::from_i64(bytes));
    }
    if is_time && let Some(time) = positive.and_then(DateTime::from_timestamp_millis) {
        return time.format("%Y-%m-%d %H:%M UTC").to_string();
    }
    match value {
        Json::String(text) => truncate(text, MAX_VALUE),
        other => truncate(&other.to_string(), MAX_VALUE),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;
    use crate::SqlEngine;

    fn parse(text: &str) -> Goal {
        Goal::parse(Path::new("x.sql"), text, SqlEngine::Sqlite).unwrap()
    }

    #[test]
    fn reason_names_the_violated_summary_and_shows_readable_values() {
        let values = "bytes 2 GiB, created_at 1970-01-02 00:00 UTC";
        let summary = "-- summary: At most :size.\n-- param: size = 1GiB\n";
        let limit = format!("{summary}-- kind: storage-limit\n");
        for (header, own, expected) in [
            ("", Json::Null, values),
            (summary, Json::Null, &format!("violates \"At most 1 GiB\": {values}")),
            (summary, json!("too big"), "too big"),
            (&limit, Json::Null, "violates \"At most 1 GiB\""),
        ] {
            let goal = parse(&format!("{header}SELECT 1 AS repository_id;"));
            let mut cells = vec![
                ("repository_id", json!(1)),
                ("priority", json!(5)),
                ("bytes", json!(1_u64 << 31)),
                ("removed_at", Json::Null),
                ("created_at", json!(86_400_000)),
                ("reason", own),
            ];
            RowDescriber::new(&goal).complete(1, &mut cells);
            assert_eq!(cells[5..], [("reason", json!(expected))]);
        }
    }

    #[test]
    fn keys_are_distinct_and_ignore_measurements() {
        let goal = Goal { max_rows: 3, ..parse("SELECT 1;") };
        let mut describer = RowDescriber::new(&goal);
        for (row, name, key) in [(1, "a", "a"), (2, "", "row"), (3, "a", "a #2"), (4, "b", "b #4")]
        {
            assert_eq!(describer.key(row, &vec![("bytes", json!(row)), ("n", json!(name))]), key);
        }
        assert_eq!(describer.key_counts.len(), 2);
    }
}
