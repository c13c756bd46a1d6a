//! The rule `enum-value`: comparisons of an enumerated column with a value that it never has.

use trued_model::published::is_published;

use super::tokens::QueryTokens;
use crate::diagnostic::{Diagnostic, did_you_mean};
use crate::sql;
use crate::token::TokenKind;

/// Enumerated columns of the published tables and their values. A test checks them against the
/// migrations.
const ENUM_COLUMNS: [(&str, &str, &[&str]); 15] = [
    ("attempt_history", "outcome", &["succeeded", "failed", "cancelled", "lost", "stale"]),
    ("attempts", "state", &["queued", "running"]),
    ("fileservers", "disk_state", &["ok", "nearly-full", "full", "failing"]),
    ("fileservers", "health", &["online", "suspect", "offline"]),
    ("fileservers", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("findings", "state", &["waiting", "ready", "running", "held", "stuck"]),
    ("fleet_settings", "recovery_hold", &["policy", "restore", "review"]),
    ("goal_states", "state", &["met", "unmet", "unknown", "off"]),
    ("imports", "object_format", &["sha1", "sha256"]),
    ("inventory_drift", "found", &["missing", "changed", "untracked"]),
    ("lfs_objects", "state", &["intact", "missing", "corrupt", "lost", "purging", "purged"]),
    ("observations", "verdict", &["online", "offline"]),
    ("pushes", "state", &["open", "batched", "committed", "aborted"]),
    ("replicas", "state", &["creating", "live", "leaving", "removing"]),
    ("repositories", "object_format", &["sha1", "sha256"]),
];

/// Enumerated columns of the views for goals. A view may filter out some of its table's values.
const VIEW_ENUM_COLUMNS: [(&str, &str, &[&str]); 17] = [
    ("candidate_redundancy", "availability", &["healthy", "degraded", "read-only", "unavailable"]),
    ("fileserver_status", "disk_state", &["ok", "nearly-full", "full", "failing"]),
    ("fileserver_status", "health", &["online", "suspect", "offline"]),
    ("fileserver_status", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("goal_status", "state", &["met", "unmet", "unknown", "off"]),
    ("impaired_repositories", "availability", &["degraded", "read-only", "unavailable"]),
    ("leftover_copies", "kind", &["quarantined", "untracked"]),
    ("lfs_details", "state", &["intact", "missing", "corrupt", "lost", "purging", "purged"]),
    ("open_findings", "state", &["waiting", "ready", "running", "held", "stuck", "notified"]),
    ("repair_backlog", "state", &["waiting", "ready", "running", "held", "stuck"]),
    ("repair_history", "outcome", &["succeeded", "failed", "cancelled", "lost", "stale"]),
    ("replica_details", "drift", &["missing", "changed"]),
    ("replica_details", "state", &["creating", "live", "leaving", "removing"]),
    ("repository_redundancy", "availability", &["healthy", "degraded", "read-only", "unavailable"]),
    ("surplus_replicas", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("surplus_replicas", "state", &["live", "leaving", "removing"]),
    ("traffic", "dimension", &["repository", "user", "address", "operation"]),
];

impl QueryTokens<'_> {
    /// Finds comparisons of an enumerated column with a value that it never has. The result is the
    /// same for every row, so the goal may always be met.
    pub(super) fn invalid_enum_values(&self) -> Vec<Diagnostic> {
        (0..self.all.len()).flat_map(|column| self.invalid_values_for(column)).collect()
    }

    fn invalid_values_for(&self, column: usize) -> Vec<Diagnostic> {
        let is_name = |kind| matches!(kind, TokenKind::Word | TokenKind::Quoted);
        let Some(token) = self.token(column).filter(|token| is_name(token.kind)) else {
            return Vec::new();
        };
        let name = token.name(self.source);
        let known = self.valid_values(column, &name);
        if known.is_empty() {
            return Vec::new();
        }

        let mut diagnostics = Vec::new();
        for index in self.compared_texts(column + 1) {
            let Some(literal) = self.token(index) else { continue };
            let word = sql::unquoted(literal.text(self.source));
            if known.iter().any(|(_, words)| words.contains(&word)) {
                continue;
            }
            let listed: Vec<_> = known
                .iter()
                .map(|(table, words)| format!("in {table}: {}", words.join(", ")))
                .collect();
            let near =
                did_you_mean(word, known.iter().flat_map(|(_, words)| words.iter().copied()));
            let message =
                format!("{name} is never '{word}'; valid values {}{near}", listed.join("; "));
            diagnostics.push(Diagnostic::new(literal.start, message));
        }
        diagnostics
    }

    /// Returns the tables that a column may belong to, with its valid values in each. Empty if the
    /// column is not enumerated or does not come from a table.
    fn valid_values(
        &self,
        column: usize,
        name: &str,
    ) -> Vec<(&'static str, &'static [&'static str])> {
        // In `t.state`, the qualifier is two tokens before the column.
        let qualifier = column.checked_sub(2).filter(|index| self.is_symbol(index + 1, "."));
        // A name that the query defines with `AS` may hold any value.
        let is_alias = (1..self.all.len())
            .any(|index| index != column && self.is(index, name) && self.is(index - 1, "as"));
        let reads = |table: &str| match qualifier {
            Some(qualifier) => self.table(self.text(qualifier)) == Some(table),
            None => self.find_word(table).is_some() && !is_alias,
        };

        let mut values = Vec::new();
        for &(table, column_name, words) in ENUM_COLUMNS.iter().chain(&VIEW_ENUM_COLUMNS) {
            if column_name == name && is_published(table) && reads(table) {
                values.push((table, words));
            }
        }
        values
    }

    /// Returns the string tokens in a comparison that starts at `from`: `= 'a'`, `<> 'a'` or `IN
    /// ('a', 'b')`.
    fn compared_texts(&self, from: usize) -> Vec<usize> {
        let is_text =
            |index: usize| self.token(index).is_some_and(|token| token.kind == TokenKind::Text);
        // Each character of an operator is its own token.
        let operators: [&[&str]; 4] = [&["<", ">"], &["!", "="], &["=", "="], &["="]];
        let matches_operator = |symbols: &&[&str]| {
            symbols.iter().enumerate().all(|(step, symbol)| self.is_symbol(from + step, symbol))
        };
        if let Some(operator) = operators.iter().copied().find(matches_operator) {
            let value = from + operator.len();
            return if is_text(value) { vec![value] } else { Vec::new() };
        }

        let list = if self.is(from, "not") { from + 1 } else { from };
        if !self.is(list, "in") || !self.is_symbol(list + 1, "(") {
            return Vec::new();
        }
        let inside = (list + 2..self.all.len())
            .take_while(|index| is_text(*index) || self.is_symbol(*index, ","));
        inside.filter(|index| is_text(*index)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    /// Returns `table.column: values` for each `CHECK` constraint on a published table.
    fn check_constraints(sql: &str) -> BTreeSet<String> {
        let mut table = "";
        let mut found = BTreeSet::new();
        for line in sql.lines() {
            table = line
                .strip_prefix("CREATE TABLE ")
                .and_then(|rest| rest.split_whitespace().next())
                .unwrap_or(table);
            let Some((column, words)) =
                line.split_once("CHECK (").and_then(|(_, rest)| rest.split_once(" IN ("))
            else {
                continue;
            };
            let words = words.split(')').next().unwrap().replace('\'', "");
            if is_published(table) {
                found.insert(format!("{table}.{column}: {words}"));
            }
        }
        found
    }

    fn check_constraints_under(path: &Path) -> BTreeSet<String> {
        if path.is_file() {
            return check_constraints(&std::fs::read_to_string(path).unwrap());
        }
        let entries = std::fs::read_dir(path).unwrap();
        entries.flat_map(|entry| check_constraints_under(&entry.unwrap().path())).collect()
    }

    #[test]
    fn enum_columns_match_migrations() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../migrations");
        let in_schema = check_constraints_under(Path::new(directory));
        let known = ENUM_COLUMNS
            .iter()
            .map(|(table, column, words)| format!("{table}.{column}: {}", words.join(", ")));
        assert_eq!(in_schema, known.collect());
    }
}
