//! Tells an edit that changes what a goal does from one that changes only comments, layout or
//! the wording of its reason.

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

/// The column that only describes a violation.
const REASON: &str = "reason";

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
            let mut tokens = tokenize(text, header.end, engine).ok()?;
            if !header.lines.iter().any(|line| line.key == "batch" && line.value.contains(REASON)) {
                remove_wording(text, &mut tokens);
            }
            Some(tokens.iter().filter(|token| !token.is_symbol(text, ";")).map(spelling).collect())
        });
        let mut header: BTreeSet<_> =
            header.lines.iter().map(|line| (line.key, line.value)).collect();
        header.retain(|(key, _)| !COMMENT_KEYS.contains(key) && !ignored_keys.contains(key));
        Some(Self { header, tokens })
    }
}

/// Removes the text from the outermost `… AS reason`, unless that column can select rows.
fn remove_wording(text: &str, tokens: &mut Vec<Token>) {
    let mut depth = 0_i32;
    let mut start = 0;
    let mut column = None;
    for (at, token) in tokens.iter().enumerate() {
        depth += i32::from(token.is_symbol(text, "(")) - i32::from(token.is_symbol(text, ")"));
        let is_any = |words: &[&str]| depth == 0 && words.iter().any(|word| token.is(text, word));
        let is_alias = at > 0 && tokens[at - 1].is(text, "as");
        let names_reason = token.name(text) == REASON && !is_alias;
        if is_any(&["except", "intersect", "limit", "fetch", "offset", "distinct"])
            // A position can name the column too.
            || (is_any(&["by"]) && tokens.get(at + 1).is_some_and(|it| it.kind == TokenKind::Number))
            || (column.is_some() && names_reason)
        {
            return;
        }
        if is_any(&["select"]) || (depth == 0 && token.is_symbol(text, ",")) {
            start = at;
        } else if is_alias && is_any(&[REASON]) {
            column.get_or_insert(tokens[start].start..token.start);
        }
    }
    let Some(column) = column else { return };
    tokens.retain(|token| {
        let is_wording = token.kind == TokenKind::Text || token.is_symbol(text, "|");
        !(is_wording && column.contains(&token.start))
    });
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
    same_query(old, new) && old.data.tables == new.data.tables
}

/// Whether two versions of a goal would return the same rows from the same data files.
pub(crate) fn same_query(old: &Goal, new: &Goal) -> bool {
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
        before.goals.get(&goal.name).is_some_and(|old| old.data.tables == goal.data.tables)
            && self.is_defined_as_before(goal, before)
    }

    /// Whether at most the data files that the goal reads have changed.
    pub(crate) fn is_defined_as_before(&self, goal: &Goal, before: &Self) -> bool {
        let Some(old) = before.goals.get(&goal.name) else { return false };
        let may_lower_further = self.policy.replication.minimum < before.policy.replication.minimum
            && self.repair_of(goal).is_some_and(|repair| repair.step.sets_factor());
        same_query(old, goal)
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
