//! Implements the lint rules on a goal's header, query tokens and query plan.

use trued_model::goal_check::{QueryPlan, TableScan};

use super::Breach;
use super::tokens::QueryTokens;
use crate::diagnostic::{Diagnostic, did_you_mean};
use crate::file::{GoalKind, summary_params};
use crate::value::{Unit, humanize};
use crate::{Goal, SqlEngine, header};

/// Returns the breaches of the safety rules.
pub(super) fn run_safety_rules(goal: &Goal, engine: SqlEngine) -> Vec<Breach> {
    let mut linter = Linter::new(goal, engine);
    linter.check_safety();
    linter.breaches
}

/// Returns the breaches of all rules. Rules that need a plan are skipped without one.
pub(super) fn run_rules(goal: &Goal, engine: SqlEngine, plan: Option<&QueryPlan>) -> Vec<Breach> {
    let mut linter = Linter::new(goal, engine);
    linter.check_safety();
    if repairs_its_rows(goal) {
        linter.check_recheck(plan);
    }
    linter.add("select-star", linter.tokens.find_select_star());
    linter.check_unused_params();
    linter.add("idle-key", unused_repair_keys(goal));
    linter.add("enum-value", linter.tokens.invalid_enum_values());
    linter.add("union-distinct", linter.tokens.find_union_distinct());
    linter.add("summary-sentence", check_summary(goal, linter.offset_of("summary:")));
    linter.breaches
}

/// Whether each row of the query starts a repair. The rows of a balance goal are disks, from which
/// the planner derives the findings and their reasons.
fn repairs_its_rows(goal: &Goal) -> bool {
    goal.repair.is_some() && goal.kind != GoalKind::Balance
}

/// Collects the breaches of one goal.
struct Linter<'a> {
    goal: &'a Goal,
    tokens: QueryTokens<'a>,
    /// Byte offset of the query in the file.
    query_start: usize,
    breaches: Vec<Breach>,
}

impl<'a> Linter<'a> {
    fn new(goal: &'a Goal, engine: SqlEngine) -> Self {
        let header_end = header::read(&goal.text).map_or(0, |header| header.end);
        let tokens = QueryTokens::new(&goal.text, header_end, engine);
        let query_start = tokens.token(0).map_or(header_end, |token| token.start);
        Self { goal, tokens, query_start, breaches: Vec::new() }
    }

    fn add(&mut self, rule_id: &'static str, found: impl IntoIterator<Item = Diagnostic>) {
        self.breaches.extend(found.into_iter().map(|diagnostic| Breach { rule_id, diagnostic }));
    }

    fn report(&mut self, rule_id: &'static str, offset: usize, message: impl Into<String>) {
        self.breaches.push(Breach { rule_id, diagnostic: Diagnostic::new(offset, message) });
    }

    fn offset_of(&self, text: &str) -> usize {
        self.goal.text.find(text).unwrap_or(0)
    }

    fn check_safety(&mut self) {
        if repairs_its_rows(self.goal) || self.goal.kind == GoalKind::StorageLimit {
            self.add("no-condition", self.tokens.without_condition(self.query_start));
        }
        if self.tokens.find_top_level("order").is_none() {
            self.add("limit-order", self.tokens.find_limit());
        }
    }

    fn check_recheck(&mut self, plan: Option<&QueryPlan>) {
        if let Some(limit) = self.tokens.find_limit() {
            // Fixing the `LIMIT` also fixes the scans that it causes.
            self.add("limit-recheck", [limit]);
            return;
        }
        for scan in plan.iter().flat_map(|plan| &plan.recheck_scans) {
            let offset = self.tokens.find_word(&scan.table).unwrap_or(self.query_start);
            let message =
                format!("the recheck before each repair would scan all of {}", describe_scan(scan));
            self.report("limit-recheck", offset, message);
        }
    }

    fn check_unused_params(&mut self) {
        let goal = self.goal;
        for name in goal.params.keys().filter(|name| !is_used(goal, name)) {
            let quoted = format!("':{name}'");
            let is_quoted = self.tokens.first(|index| self.tokens.text(index) == quoted).is_some();
            let hint = if is_quoted {
                format!(": {quoted} is a string; write :{name}, without quotes")
            } else {
                String::new()
            };
            let offset = self.offset_of(&format!("{name} ="));
            self.report("idle-key", offset, format!("the parameter {name} is not used{hint}"));
        }
    }
}

/// Formats a scanned table with its row count, if known.
fn describe_scan(scan: &TableScan) -> String {
    match scan.rows {
        None => scan.table.clone(),
        Some(1) => format!("{}, 1 row now", scan.table),
        Some(rows) => format!("{}, {rows} rows now", scan.table),
    }
}

/// Whether the goal's query uses the parameter `name`.
pub(super) fn is_used(goal: &Goal, name: &str) -> bool {
    goal.query.names.iter().any(|used| used == name)
}

/// Finds header lines that configure repairs in a goal that has no repair.
fn unused_repair_keys(goal: &Goal) -> Vec<Diagnostic> {
    if goal.repair.is_some() || goal.kind == GoalKind::StorageLimit {
        return Vec::new();
    }

    let lines = header::read(&goal.text).map_or_else(|_| Vec::new(), |header| header.lines);
    let configures_repairs = |line: &&header::HeaderLine<'_>| match line.key {
        "mode" => line.value == "repair",
        "breaker" => line.value != "none",
        "class" => true,
        _ => false,
    };
    let warning = |line: &header::HeaderLine<'_>| {
        let message =
            format!("`{}: {}` configures repairs, but this goal has none", line.key, line.value);
        Diagnostic::new(line.key_offset, message)
    };
    lines.iter().filter(configures_repairs).map(warning).collect()
}

fn check_summary(goal: &Goal, at: usize) -> Option<Diagnostic> {
    let message = if !goal.summary.ends_with('.') {
        "the summary is not a sentence: it has no final full stop".to_owned()
    } else if goal.summary.starts_with(char::is_lowercase) {
        "the summary is not a sentence: it begins with a lower case letter".to_owned()
    } else {
        summary_param_error(goal)?
    };
    Some(Diagnostic::new(at, message))
}

/// Finds a summary that names an unknown parameter or hard-codes a value that can be overridden.
fn summary_param_error(goal: &Goal) -> Option<String> {
    let named = summary_params(&goal.summary);
    if let Some((_, name)) = named.iter().find(|(_, name)| !goal.params.contains_key(*name)) {
        let near = did_you_mean(name, goal.params.keys().map(String::as_str));
        return Some(format!("the summary uses unknown parameter :{name}{near}"));
    }

    // `1 GiB` must not match within `11 GiB`.
    let mentions = |value: &String| {
        let before = goal.summary.split_once(value.as_str()).map(|(before, _)| before);
        before.is_some_and(|before| {
            !before.ends_with(|c: char| c.is_ascii_digit() || matches!(c, '.' | ','))
        })
    };
    goal.params.keys().find_map(|name| {
        let written = header::param(&goal.text, name).filter(|value| Unit::of(value).is_some())?;
        let literal = [written.to_owned(), humanize(written)].into_iter().find(mentions)?;
        Some(format!("the summary hard-codes {literal}: write :{name} instead"))
    })
}
