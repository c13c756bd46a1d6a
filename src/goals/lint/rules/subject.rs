//! Numbers that stand where the subject's id ought to: such a goal would find what does not exist.

use super::QueryTokens;
use crate::Goal;
use crate::contract::subject_columns;
use crate::diagnostic::Diagnostic;
use crate::token::TokenKind;
use trued_model::goal::SubjectKind;
use trued_model::published::PUBLISHED;

/// What these give is never an id.
const COUNTS: [&str; 4] = ["count", "sum", "avg", "total"];
/// Columns of repositories that are numbers, and no ids.
const AMOUNTS: [&str; 3] = ["bytes", "replica_count", "wanted"];

impl QueryTokens<'_> {
    /// A count, an amount or a constant as the subject's id, in a query of the fleet's own tables.
    pub(super) fn no_subject(&self, goal: &Goal) -> Option<Diagnostic> {
        let example = match goal.subject {
            SubjectKind::Repository => "SELECT id AS repository_id FROM repositories WHERE …",
            SubjectKind::Replica => "SELECT repository_id, fileserver_id FROM replicas WHERE …",
            SubjectKind::Fileserver => "SELECT id AS fileserver_id FROM fileservers WHERE …",
            SubjectKind::Key => return None,
        };
        let published = |index: usize| PUBLISHED.iter().any(|table| self.is(index, table));
        let reads = |index: usize| self.is_outside(index) && self.is(index, "from") && published(index + 1);
        if !goal.uses_fleet_database() || !(0..self.all.len()).any(reads) {
            return None;
        }
        let columns = subject_columns(goal.subject);
        columns.iter().find_map(|column| {
            let named = |index: &usize| self.is_outside(*index) && self.is(*index, column);
            let name = (0..self.all.len()).find(named)?;
            let end = name.checked_sub(1).filter(|before| self.is(*before, "as")).unwrap_or(name);
            let begins = |index: &usize| {
                let word = ["select", "distinct", "all"].iter().any(|word| self.is(*index, word));
                self.is_outside(*index) && (word || self.is_symbol(*index, ","))
            };
            let start = (0..end).rev().find(begins)? + 1;
            // All replicas of one fileserver may well be meant.
            let is_constant = columns.len() == 1
                && start + 1 == end
                && self.token(start).is_some_and(|token| token.kind == TokenKind::Number);
            if !is_constant && !self.is_amount(start, end) {
                return None;
            }
            let (first, last) = (self.token(start)?, self.token(end.checked_sub(1)?)?);
            let written = self.source.get(first.start..last.end)?;
            let message = format!(
                "{column} is {written}, which names no {}: a goal returns one row for each exception; write {example}",
                goal.subject
            );
            Some(Diagnostic::new(first.start, message))
        })
    }

    /// Whether all between two tokens is one column that is an amount, or one call that makes a
    /// number of many rows.
    fn is_amount(&self, start: usize, end: usize) -> bool {
        let is_any = |words: &[&str], index: usize| words.iter().any(|word| self.is(index, word));
        let column = if self.is_symbol(start + 1, ".") { start + 2 } else { start };
        if column + 1 == end {
            return is_any(&AMOUNTS, column);
        }
        let closes = |index: &usize| self.is_outside(*index) && self.is_symbol(*index, ")");
        let is_call = self.is_symbol(start + 1, "(") && (start + 2..end).find(closes) == Some(end - 1);
        // Of a group, the least id is that of one of its rows.
        let is_grouped = self.top("group").is_some() || self.top("having").is_some();
        is_call && (is_any(&COUNTS, start) || (!is_grouped && is_any(&["min", "max"], start)))
    }

    /// Whether a token stands outside of all parentheses.
    fn is_outside(&self, index: usize) -> bool {
        self.all.get(index).is_some_and(|(depth, _)| *depth == 0)
    }
}
