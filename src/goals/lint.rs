//! Lint rules for goals that parse and run but are probably wrong. Each rule has an ID, a rationale
//! and a fix.
//!
//! A `-- lint: ignore ID reason` comment line suppresses a warning. The reason is required, and
//! unnecessary ignores are reported. Safety rules cannot be ignored. Rules inspect the query's
//! tokens and its plan. Lints never stop a goal from running.

use super::diagnostic::{Diagnostic, did_you_mean};
use super::file::BreakerSetting;
use super::session::plan::QueryPlan;
use super::{Goal, SqlEngine, header};
use serde::Serialize;
use trued_model::goal::SubjectKind;

pub use trued_api_types::{LintWarning, SuppressedWarning};

mod rules;

/// A lint rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct LintRule {
    /// ID used in ignore directives.
    pub id: &'static str,
    /// Whether the rule fails the check and cannot be ignored.
    pub safety: bool,
    /// Rationale for the rule.
    pub rationale: &'static str,
    /// Suggested fix.
    pub fix: &'static str,
}

const fn rule(
    id: &'static str,
    safety: bool,
    rationale: &'static str,
    fix: &'static str,
) -> LintRule {
    LintRule { id, safety, rationale, fix }
}

/// All rules. Limited to a dozen so that each stays worth reading.
pub const RULES: [LintRule; 11] = [
    rule(
        "no-condition",
        true,
        "a goal with a repair and no condition returns everything, and everything would be \
         repaired",
        "add a WHERE, HAVING or ON clause that defines a violation",
    ),
    rule(
        "limit-order",
        true,
        "LIMIT without ORDER BY returns arbitrary rows, so findings would close and reopen on \
         every evaluation",
        "add ORDER BY with the subject's columns last",
    ),
    rule(
        "limit-recheck",
        false,
        "the goal is rechecked for one subject before each repair: a LIMIT computes the whole \
         result first, and a full scan of a large table takes seconds, thousands of times over",
        "add `-- recheck: SELECT 1 FROM … \
         WHERE … = :subject` that finds the subject by index; if that is impossible, explain with \
         `-- lint: ignore limit-recheck REASON`",
    ),
    rule(
        "select-star",
        false,
        "a column added by a later version becomes evidence, and every finding is rewritten",
        "list the columns explicitly",
    ),
    rule(
        "no-population",
        false,
        "without a population, a goal with a repair cannot distinguish no violations from no data",
        "add `-- population: repositories`, `replicas`, `fileservers`, or a query that counts",
    ),
    rule(
        "no-reason",
        false,
        "on-call operators see the reason in the backlog and in `why`",
        "return a short text as `reason`",
    ),
    rule(
        "idle-key",
        false,
        "a header line without effect is misleading",
        "use the parameter as :name, add a `repair` if the goal should repair, or remove the line",
    ),
    rule(
        "enum-value",
        false,
        "a comparison with a value that the column never has gives the same result for every row",
        "use one of the listed values",
    ),
    rule(
        "union-distinct",
        false,
        "UNION sorts all rows to remove duplicates, which are rare among subjects",
        "use UNION ALL with mutually exclusive conditions",
    ),
    rule(
        "summary-sentence",
        false,
        "the summary is displayed as a statement that is true when the goal is met",
        "write a sentence that starts with a capital letter and ends with a full stop; `:name` is \
         replaced by that parameter's value",
    ),
    rule(
        "large-scan",
        false,
        "every evaluation scans a table that grows with the fleet, which takes seconds at a \
         million repositories",
        "filter on an indexed column (in_sync, state, miscounted), join `candidates`, or evaluate \
         at most hourly with a line such as `-- schedule: 0 45 * * * *`; if that is impossible, \
         explain with `-- lint: ignore large-scan REASON`",
    ),
];

/// Lints a goal and returns the warnings in rule order. Rules that need a plan are skipped without
/// one.
#[must_use]
pub fn lint(goal: &Goal, engine: SqlEngine, plan: Option<&QueryPlan>) -> Vec<LintWarning> {
    let end = header::read(&goal.text).map_or(0, |header| header.end);
    let found = rules::run_rules(goal, engine, end, plan);
    let (ignores, mut warnings) = parse_ignores(goal);
    for (id, at) in &found {
        let Some(rule) = RULES.iter().find(|rule| rule.id == *id) else { continue };
        if rule.safety || !ignores.iter().any(|ignore| ignore.id == *id) {
            warnings.push(build_warning(
                goal,
                rule.id,
                at.clone(),
                rule.rationale,
                rule.fix,
                rule.safety,
            ));
        }
    }
    // A condition that is never true has no meaningful plan, so scans only show once it is fixed.
    let has_suspect_condition = found.iter().any(|(id, _)| CORRECTNESS_RULES.contains(id));
    let needs_plan =
        |id: &str| PLAN_RULES.contains(&id) && (plan.is_none() || has_suspect_condition);
    for ignore in ignores.iter().filter(|ignore| !needs_plan(ignore.id)) {
        if !found.iter().any(|(id, _)| *id == ignore.id) {
            let at = Diagnostic::new(ignore.at, format!("`ignore {}` is unnecessary", ignore.id));
            warnings.push(build_warning(
                goal,
                "lint",
                at,
                "it could hide a future warning",
                "remove the line",
                false,
            ));
        }
    }
    warnings
}

/// Rules that indicate that a goal returns different rows than intended.
const CORRECTNESS_RULES: [&str; 1] = ["enum-value"];

/// Returns the warnings that suggest the goal returns different rows than intended.
#[must_use]
pub fn correctness_warnings(goal: &Goal, engine: SqlEngine) -> Vec<LintWarning> {
    lint(goal, engine, None)
        .into_iter()
        .filter(|warning| CORRECTNESS_RULES.contains(&warning.id.as_str()))
        .collect()
}

/// Requires operator approval for every finding of a goal that has a repair but no condition,
/// unless its file sets a circuit breaker. Such a goal returns the whole fleet, and the default
/// threshold of 100 would let all of a small fleet through. Goals about keys are exempt.
#[must_use]
pub fn guard_unconditional(goal: Goal, engine: SqlEngine) -> Goal {
    let header = header::read(&goal.text);
    let (end, sets_breaker) = header
        .map_or((0, true), |all| (all.end, all.lines.iter().any(|line| line.key == "breaker")));
    let repairs_fleet = goal.repair.is_some() && goal.subject != SubjectKind::Key;
    if sets_breaker || !repairs_fleet || !rules::returns_everything(&goal, engine, end) {
        return goal;
    }
    Goal { circuit_breaker: BreakerSetting::Above { count: Some(0), share: None }, ..goal }
}

/// Whether a goal declares a parameter that none of its queries uses.
#[must_use]
pub fn has_unused_param(goal: &Goal) -> bool {
    goal.params.keys().any(|name| !rules::is_used(goal, name))
}

/// Rules about full table scans, during evaluations and during rechecks.
const PLAN_RULES: [&str; 2] = ["large-scan", "limit-recheck"];

/// Returns the plan-related warnings of [`lint`], and those that the file suppresses.
#[must_use]
pub fn lint_plan(
    goal: &Goal,
    engine: SqlEngine,
    plan: &QueryPlan,
) -> (Vec<LintWarning>, Vec<SuppressedWarning>) {
    let mut warnings = lint(goal, engine, Some(plan));
    warnings.retain(|entry| PLAN_RULES.contains(&entry.id.as_str()));
    let end = header::read(&goal.text).map_or(0, |header| header.end);
    let (ignores, _) = parse_ignores(goal);
    let found = rules::run_rules(goal, engine, end, Some(plan))
        .into_iter()
        .filter(|(id, _)| PLAN_RULES.contains(id));
    let suppressed = found.filter_map(|(id, at)| {
        let ignore = ignores.iter().find(|ignore| ignore.id == id)?;
        Some(SuppressedWarning { message: at.message, reason: ignore.reason.clone() })
    });
    (warnings, suppressed.collect())
}

/// A `-- lint: ignore ID reason` line and its byte offset.
struct IgnoreDirective {
    id: &'static str,
    at: usize,
    reason: String,
}

/// Parses a file's ignore directives. Also returns warnings for malformed ones.
fn parse_ignores(goal: &Goal) -> (Vec<IgnoreDirective>, Vec<LintWarning>) {
    let (mut ignores, mut warnings) = (Vec::new(), Vec::new());
    let mut at = 0;
    for line in goal.text.split_inclusive('\n') {
        let start = at;
        at += line.len();
        let Some(rest) = line
            .trim()
            .strip_prefix("--")
            .map(str::trim)
            .and_then(|rest| rest.strip_prefix("lint:"))
        else {
            continue;
        };
        match parse_ignore(rest.trim()) {
            Ok((id, reason)) => {
                ignores.push(IgnoreDirective { id, at: start, reason: reason.to_owned() });
            }
            Err(message) => {
                let (rationale, fix) = (
                    "an ignore directive needs a rule ID and a reason",
                    "write `-- lint: ignore ID reason`",
                );
                warnings.push(build_warning(
                    goal,
                    "lint",
                    Diagnostic::new(start, message),
                    rationale,
                    fix,
                    true,
                ));
            }
        }
    }
    (ignores, warnings)
}

fn parse_ignore(text: &str) -> Result<(&'static str, &str), String> {
    let rest = text.strip_prefix("ignore").map(str::trim_start);
    let rest =
        rest.ok_or_else(|| format!("`lint: {text}` is not of the form `lint: ignore ID reason`"))?;
    let (id, reason) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let known = RULES.iter().find(|rule| rule.id == id).ok_or_else(|| {
        let near = did_you_mean(id, RULES.iter().map(|rule| rule.id));
        format!("unknown rule \"{id}\"{near}")
    })?;
    if known.safety {
        return Err(format!("{id} is a safety rule and cannot be ignored"));
    }
    if reason.trim().is_empty() {
        return Err(format!("`ignore {id}` gives no reason"));
    }
    Ok((known.id, reason.trim()))
}

fn build_warning(
    goal: &Goal,
    id: &str,
    at: Diagnostic,
    rationale: &str,
    fix: &str,
    fatal: bool,
) -> LintWarning {
    let message = goal.format_error(at.offset, at.message);
    LintWarning {
        id: id.to_owned(),
        message,
        rationale: rationale.to_owned(),
        fix: fix.to_owned(),
        fatal,
    }
}

#[cfg(test)]
mod tests;
