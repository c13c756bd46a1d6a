//! Lint rules for goals that parse and run but are probably wrong. Each rule has an ID, a rationale
//! and a fix.
//!
//! Rules inspect the query's tokens and its plan. Violating a safety rule makes the goal invalid
//! ([`check_safety`]); the other rules only warn. A `-- lint: ignore ID reason` comment line
//! suppresses a rule. The reason is required, and unnecessary ignores are reported.

use serde::Serialize;
use trued_model::goal_check::{LintWarning, QueryPlan, SuppressedWarning};

use super::diagnostic::{Diagnostic, GoalFileError, did_you_mean};
use super::sqlstate::HEADER;
use super::{Goal, SqlEngine};

mod enum_values;
mod rules;
mod tokens;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct LintRule {
    /// ID used in ignore directives.
    pub id: &'static str,
    /// Whether a violation makes the goal invalid. Otherwise it is a warning.
    pub safety: bool,
    pub rationale: &'static str,
    pub fix: &'static str,
}

impl LintRule {
    const fn safety(id: &'static str, rationale: &'static str, fix: &'static str) -> Self {
        Self { id, safety: true, rationale, fix }
    }

    const fn warning(id: &'static str, rationale: &'static str, fix: &'static str) -> Self {
        Self { id, safety: false, rationale, fix }
    }
}

/// A place at which a goal breaks a rule.
struct Breach {
    rule_id: &'static str,
    diagnostic: Diagnostic,
}

/// All rules, as `trued goal check --lint-rules` lists them.
pub const RULES: [LintRule; 8] = [
    LintRule::safety(
        "no-condition",
        "a goal with a repair and no condition returns everything, and everything would be \
         repaired",
        "add a WHERE, HAVING or ON clause that defines a violation; to repair every row, explain \
         with `-- lint: ignore no-condition REASON`",
    ),
    LintRule::safety(
        "limit-order",
        "LIMIT without ORDER BY returns arbitrary rows, so findings would close and reopen on \
         every evaluation",
        "replace the LIMIT with `-- batch: N order by COLUMN`, or add ORDER BY with the subject's \
         columns last",
    ),
    LintRule::warning(
        "limit-recheck",
        "the goal is rechecked for one subject before each repair: a LIMIT computes the whole \
         result first, and a full scan of a large table takes seconds, thousands of times over",
        "replace a LIMIT with `-- batch: N order by COLUMN`, and return the subject's columns \
         unchanged so that an index finds them; if that is impossible, explain with \
         `-- lint: ignore limit-recheck REASON`",
    ),
    LintRule::warning(
        "select-star",
        "a column added by a later version becomes evidence, and every finding is rewritten",
        "list the columns explicitly",
    ),
    LintRule::warning(
        "idle-key",
        "a header line without effect is misleading",
        "use the parameter as :name, add a `repair` if the goal should repair, or remove the line",
    ),
    LintRule::warning(
        "enum-value",
        "a comparison with a value that the column never has gives the same result for every row",
        "use one of the listed values",
    ),
    LintRule::warning(
        "union-distinct",
        "UNION sorts all rows to remove duplicates, which are rare among subjects",
        "use UNION ALL with mutually exclusive conditions",
    ),
    LintRule::warning(
        "summary-sentence",
        "the summary is displayed as a statement that is true when the goal is met",
        "write a sentence that starts with a capital letter and ends with a full stop; `:name` is \
         replaced by that parameter's value",
    ),
];

/// Rejects a goal that has a malformed ignore directive or violates a safety rule without ignoring
/// it. Needs no database.
pub fn check_safety(goal: &Goal, engine: SqlEngine) -> Result<(), GoalFileError> {
    let in_file = |error: Diagnostic| error.in_file(&goal.path, &goal.text);
    let ignores = parse_ignores(goal).map_err(in_file)?;
    let found = rules::run_safety_rules(goal, engine);
    let Some((rule, diagnostic)) = unsuppressed(&found, &ignores).next() else { return Ok(()) };
    let problem = format!("{}: {}", diagnostic.message, rule.rationale);
    Err(in_file(Diagnostic::with_code(diagnostic.offset, &problem, HEADER, rule.fix)))
}

/// Pairs each violation with its rule, omitting those that a directive suppresses.
fn unsuppressed<'a>(
    found: &'a [Breach],
    ignores: &'a [IgnoreDirective],
) -> impl Iterator<Item = (LintRule, &'a Diagnostic)> {
    found
        .iter()
        .filter(|breach| !ignores.iter().any(|ignore| ignore.id == breach.rule_id))
        .filter_map(|breach| {
            let rule = RULES.into_iter().find(|rule| rule.id == breach.rule_id)?;
            Some((rule, &breach.diagnostic))
        })
}

/// Returns the warnings for a goal that passed [`check_safety`]. Rules that need a plan are skipped
/// without one.
pub fn lint(goal: &Goal, engine: SqlEngine, plan: Option<&QueryPlan>) -> Vec<LintWarning> {
    let found = rules::run_rules(goal, engine, plan);
    let ignores = parse_ignores(goal).unwrap_or_default();
    let mut warnings: Vec<_> = unsuppressed(&found, &ignores)
        .map(|(rule, diagnostic)| {
            build_warning(goal, rule.id, diagnostic.clone(), rule.rationale, rule.fix)
        })
        .collect();

    // A condition that is never true has no meaningful plan, so scans only show once it is fixed.
    let has_suspect_condition =
        found.iter().any(|breach| CORRECTNESS_RULES.contains(&breach.rule_id));
    let was_skipped =
        |id: &str| PLAN_RULES.contains(&id) && (plan.is_none() || has_suspect_condition);
    for ignore in ignores.iter().filter(|ignore| !was_skipped(ignore.id)) {
        if !found.iter().any(|breach| breach.rule_id == ignore.id) {
            let diagnostic =
                Diagnostic::new(ignore.at, format!("`ignore {}` is unnecessary", ignore.id));
            warnings.push(build_warning(
                goal,
                "lint",
                diagnostic,
                "it could hide a future warning",
                "remove the line",
            ));
        }
    }
    warnings
}

/// Rules that indicate that a goal returns different rows than intended.
const CORRECTNESS_RULES: [&str; 1] = ["enum-value"];

/// Returns the warnings that suggest the goal returns different rows than intended.
pub fn correctness_warnings(goal: &Goal, engine: SqlEngine) -> Vec<LintWarning> {
    lint(goal, engine, None)
        .into_iter()
        .filter(|warning| CORRECTNESS_RULES.contains(&warning.id.as_str()))
        .collect()
}

/// Rules that need the query plan.
const PLAN_RULES: [&str; 1] = ["limit-recheck"];

/// The warnings about a goal's query plan.
#[derive(Debug, Clone)]
pub struct PlanWarnings {
    pub warnings: Vec<LintWarning>,
    /// Those that a `lint: ignore` directive suppresses.
    pub ignored: Vec<SuppressedWarning>,
}

/// Returns the plan-related warnings of [`lint`], and those that the file suppresses.
pub fn lint_plan(goal: &Goal, engine: SqlEngine, plan: &QueryPlan) -> PlanWarnings {
    let mut warnings = lint(goal, engine, Some(plan));
    warnings.retain(|entry| PLAN_RULES.contains(&entry.id.as_str()));
    let ignores = parse_ignores(goal).unwrap_or_default();
    let found = rules::run_rules(goal, engine, Some(plan))
        .into_iter()
        .filter(|breach| PLAN_RULES.contains(&breach.rule_id));
    let suppressed = found.filter_map(|Breach { rule_id, diagnostic }| {
        let ignore = ignores.iter().find(|ignore| ignore.id == rule_id)?;
        Some(SuppressedWarning { message: diagnostic.message, reason: ignore.reason.clone() })
    });
    PlanWarnings { warnings, ignored: suppressed.collect() }
}

/// A `-- lint: ignore ID reason` line and its byte offset.
struct IgnoreDirective {
    id: &'static str,
    at: usize,
    reason: String,
}

/// Parses a file's ignore directives. Fails at the first malformed one.
fn parse_ignores(goal: &Goal) -> Result<Vec<IgnoreDirective>, Diagnostic> {
    let mut ignores = Vec::new();
    let mut at = 0;
    for line in goal.text.split_inclusive('\n') {
        let start = at;
        at += line.len();
        let comment = line.trim().strip_prefix("--").unwrap_or_default();
        let Some(rest) = comment.trim().strip_prefix("lint:") else { continue };
        let directive = parse_ignore(rest.trim(), start)
            .map_err(|problem| Diagnostic::with_code(start, &problem, HEADER, IGNORE_HINT))?;
        ignores.push(directive);
    }
    Ok(ignores)
}

const IGNORE_HINT: &str =
    "write `-- lint: ignore ID reason`; `trued goal check --lint-rules` lists the IDs";

fn parse_ignore(text: &str, at: usize) -> Result<IgnoreDirective, String> {
    let rest = text.strip_prefix("ignore").map(str::trim_start);
    let rest =
        rest.ok_or_else(|| format!("`lint: {text}` is not of the form `lint: ignore ID reason`"))?;
    let (id, reason) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let known = RULES.iter().find(|rule| rule.id == id).ok_or_else(|| {
        let near = did_you_mean(id, RULES.iter().map(|rule| rule.id));
        format!("unknown rule \"{id}\"{near}")
    })?;
    if reason.trim().is_empty() {
        return Err(format!("`ignore {id}` gives no reason"));
    }
    Ok(IgnoreDirective { id: known.id, at, reason: reason.trim().to_owned() })
}

fn build_warning(
    goal: &Goal,
    id: &str,
    diagnostic: Diagnostic,
    rationale: &str,
    fix: &str,
) -> LintWarning {
    let message = goal.format_error(diagnostic.offset, diagnostic.message);
    LintWarning { id: id.to_owned(), message, rationale: rationale.to_owned(), fix: fix.to_owned() }
}

#[cfg(test)]
mod tests;
