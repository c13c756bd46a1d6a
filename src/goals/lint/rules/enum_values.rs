//! Detects comparisons of an enumerated column with a value that it never holds. The result is the
//! same for every row, so the goal may always be met.

use super::QueryTokens;
use crate::Goal;
use crate::sql;
use crate::diagnostic::{Diagnostic, did_you_mean};
use crate::token::TokenKind;
use trued_model::published::PUBLISHED;

/// Enumerated columns of the published tables and their values. A test checks them against the
/// migrations.
const ENUM_COLUMNS: [(&str, &str, &[&str]); 12] = [
    ("attempt_history", "outcome", &["succeeded", "failed", "cancelled", "lost", "stale"]),
    ("attempts", "state", &["queued", "running"]),
    ("fileservers", "health", &["online", "suspect", "offline"]),
    ("fileservers", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("findings", "state", &["waiting", "ready", "running", "held", "stuck"]),
    ("goal_states", "state", &["met", "unmet", "unknown"]),
    ("imports", "object_format", &["sha1", "sha256"]),
    ("inventory", "found", &["missing", "changed", "untracked"]),
    ("observations", "verdict", &["online", "offline"]),
    ("pushes", "state", &["open", "committed", "aborted"]),
    ("replicas", "state", &["creating", "live", "leaving", "removing"]),
    ("repositories", "object_format", &["sha1", "sha256"]),
];

impl QueryTokens<'_> {
    /// Finds all comparisons with impossible values.
    pub(super) fn invalid_enum_values(&self, goal: &Goal) -> Vec<Diagnostic> {
        if !goal.uses_fleet_database() {
            return Vec::new();
        }
        (0..self.all.len()).flat_map(|column| self.invalid_values_for(column)).collect()
    }

    fn invalid_values_for(&self, column: usize) -> Vec<Diagnostic> {
        let is_name = |kind| matches!(kind, TokenKind::Word | TokenKind::Quoted);
        let Some(token) = self.token(column).filter(|token| is_name(token.kind)) else { return Vec::new() };
        let name = token.name(self.source);
        let known = self.valid_values(column, &name);
        let check_value = |value: &usize| {
            let token = self.token(*value)?;
            let word = sql::unquoted(token.text(self.source));
            if known.is_empty() || known.iter().any(|(_, words)| words.contains(&word)) {
                return None;
            }
            let of: Vec<_> =
                known.iter().map(|(table, words)| format!("in {table}: {}", words.join(", "))).collect();
            let near = did_you_mean(word, known.iter().flat_map(|(_, words)| words.iter().copied()));
            let message = format!("{name} is never '{word}'; valid values {}{near}", of.join("; "));
            Some(Diagnostic::new(token.start, message))
        };
        self.compared_texts(column + 1).iter().filter_map(check_value).collect()
    }

    /// Returns the tables that a column may belong to, with its valid values in each. Empty if the
    /// column is not enumerated or does not come from a table.
    fn valid_values(&self, column: usize, name: &str) -> Vec<(&'static str, &'static [&'static str])> {
        let qualifier = self.is_any(column.checked_sub(1), &["."]).then(|| column.checked_sub(2)).flatten();
        let is_alias = self
            .first(|index| index != column && self.is(index, name) && self.is(index.wrapping_sub(1), "as"))
            .is_some();
        let reads = |table: &str| match qualifier {
            Some(qualifier) => self.table(Some(self.text(qualifier))) == Some(table),
            None => self.word(table).is_some() && !is_alias,
        };
        let of = |(table, of, words): &(&'static str, &str, &'static [&'static str])| {
            (*of == name && PUBLISHED.contains(table) && reads(table)).then_some((*table, *words))
        };
        ENUM_COLUMNS.iter().filter_map(of).collect()
    }

    /// Returns the string tokens in a comparison that starts at `from`: `= 'a'`, `<> 'a'` or `IN
    /// ('a', 'b')`.
    fn compared_texts(&self, from: usize) -> Vec<usize> {
        let is_text = |index: usize| self.token(index).is_some_and(|token| token.kind == TokenKind::Text);
        let operators: [&[&str]; 4] = [&["<", ">"], &["!", "="], &["=", "="], &["="]];
        let matches_operator = |symbols: &&[&str]| {
            symbols.iter().enumerate().all(|(step, symbol)| self.is_symbol(from + step, symbol))
        };
        if let Some(operator) = operators.iter().copied().find(matches_operator) {
            return Some(from + operator.len()).filter(|value| is_text(*value)).into_iter().collect();
        }
        let list = if self.is(from, "not") { from + 1 } else { from };
        if !self.is(list, "in") || !self.is_symbol(list + 1, "(") {
            return Vec::new();
        }
        let inside =
            (list + 2..self.all.len()).take_while(|index| is_text(*index) || self.is_symbol(*index, ","));
        inside.filter(|index| is_text(*index)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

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
            if PUBLISHED.contains(&table) {
                found.insert(format!("{table}.{column}: {words}"));
            }
        }
        found
    }

    #[test]
    fn enum_columns_match_migrations() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../migrations/sqlite");
        let files = std::fs::read_dir(directory).unwrap();
        let texts = files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap());
        let in_schema: BTreeSet<_> = texts.flat_map(|text| check_constraints(&text)).collect();
        let known =
            ENUM_COLUMNS.iter().map(|(table, column, words)| format!("{table}.{column}: {}", words.join(", ")));
        assert_eq!(in_schema, known.collect());
    }
}
