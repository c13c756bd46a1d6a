//! Tells an edit that changes what a goal does from one that changes only comments or layout.

use std::collections::BTreeSet;
use std::sync::Arc;

use trued_goals::token::{Token, TokenKind, tokenize};
use trued_goals::{Goal, SqlEngine, header};
use trued_model::step::Step;
use trued_planner::Repair;

use crate::Definitions;

/// Header keys that count as comments.
const COMMENT_KEYS: [&str; 2] = ["summary", "lint"];
/// Header keys that `policy.toml` can set too, so that only their effective values are comparable.
const TUNABLE_KEYS: [&str; 5] = ["mode", "schedule", "window", "breaker", "param"];

/// A goal file without its comments and layout.
#[derive(PartialEq, Eq)]
struct Meaning<'a> {
    header: BTreeSet<(&'a str, &'a str)>,
    /// For each engine that can read the query. They disagree on where a comment ends.
    tokens: [Option<Vec<String>>; 2],
}

impl<'a> Meaning<'a> {
    fn of(text: &'a str, ignored_keys: &[&str]) -> Option<Self> {
        let header = header::read(text).ok()?;
        let spelling = |token: &Token| match token.kind {
            TokenKind::Word => token.text(text).to_ascii_lowercase(),
            _ => token.text(text).to_owned(),
        };
        let tokens = [SqlEngine::Sqlite, SqlEngine::Postgres].map(|engine| {
            let tokens = tokenize(text, header.end, engine).ok()?;
            Some(tokens.iter().filter(|token| !token.is_symbol(text, ";")).map(spelling).collect())
        });
        let mut header: BTreeSet<_> =
            header.lines.iter().map(|line| (line.key, line.value)).collect();
        header.retain(|(key, _)| !COMMENT_KEYS.contains(key) && !ignored_keys.contains(key));
        Some(Self { header, tokens })
    }
}

fn same_meaning(old: &str, new: &str, ignored_keys: &[&str]) -> bool {
    old == new || Meaning::of(old, ignored_keys) == Meaning::of(new, ignored_keys)
}

/// Whether two versions of a goal have the same query and, apart from tunable values, header.
pub(crate) fn same_logic(old: &Goal, new: &Goal) -> bool {
    same_meaning(&old.text, &new.text, &TUNABLE_KEYS)
}

/// Whether two versions of a goal return the same rows.
pub(crate) fn same_rows(old: &Goal, new: &Goal) -> bool {
    old.params == new.params && same_logic(old, new)
}

pub(crate) fn same_timing(old: &Goal, new: &Goal) -> bool {
    old.window == new.window && old.schedule == new.schedule
}

impl Definitions {
    /// Whether the goal means the same as its built-in file, and its repair has the built-in step.
    /// Changing only the limits of a repair does not change what the goal does.
    pub fn is_shipped(&self, goal: &str) -> bool {
        let Some(goal) = self.goals.get(goal) else { return false };
        let builtin = &self.files.builtin;
        let text = goal.path.to_str().and_then(|path| builtin.get(path));
        if text.is_none_or(|text| !same_meaning(text, &goal.text, &[])) {
            return false;
        }

        let Some(name) = &goal.repair else { return true };
        let path = format!("repairs/{name}.toml");
        if !self.files.operator.contains_key(&path) {
            return true;
        }
        let shipped = builtin.get(&path).and_then(|text| Repair::parse(name, &path, text).ok());
        shipped.zip(self.repairs.get(name)).is_some_and(|(shipped, own)| shipped.step == own.step)
    }

    /// Returns the goals that are new since `before`, or that may now act on other subjects or in
    /// another way. A window or a schedule changes only when a goal acts.
    pub fn changed_goals(&self, before: &Self) -> Vec<Arc<Goal>> {
        self.goals.values().filter(|goal| !self.acts_as_before(goal, before)).cloned().collect()
    }

    pub(crate) fn acts_as_before(&self, goal: &Goal, before: &Self) -> bool {
        let Some(old) = before.goals.get(&goal.name) else { return false };
        let may_lower_further = self.policy.replication.minimum < before.policy.replication.minimum
            && self.repair_of(goal).is_some_and(|repair| repair.step.sets_factor());
        same_rows(old, goal)
            && old.mode == goal.mode
            && old.circuit_breaker == goal.circuit_breaker
            && before.action_of(old) == self.action_of(goal)
            && before.is_shipped(&goal.name) == self.is_shipped(&goal.name)
            && !may_lower_further
    }

    /// Returns what the goal's repair does, without its limits.
    pub(crate) fn action_of(&self, goal: &Goal) -> Option<(Step, bool, Option<&str>)> {
        self.repair_of(goal).map(|repair| (repair.step, repair.spread, repair.program.as_deref()))
    }
}
