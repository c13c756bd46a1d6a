//! Implements the lint rules on a goal's header, query tokens and query plan.

use chrono::{DateTime, TimeDelta, Utc};
use trued_model::published::PUBLISHED;

use crate::diagnostic::{Diagnostic, did_you_mean};
use crate::file::summary_params;
use crate::file::{COUNTERS, GoalKind, Population};
use crate::session::plan::{QueryPlan, TableScan};
use crate::token::{Token, TokenKind, tokenize};
use crate::value::{Unit, humanize};
use crate::{Goal, SqlEngine, header, sql};

/// The tokens of a query, each with its parenthesis depth.
struct QueryTokens<'a> {
    source: &'a str,
    all: Vec<(usize, Token)>,
}

/// Returns the safety rules that a goal violates, with their positions.
pub(super) fn run_safety_rules(
    goal: &Goal,
    engine: SqlEngine,
    end: usize,
) -> Vec<(&'static str, Diagnostic)> {
    let text = QueryTokens::new(&goal.text, end, engine);
    let start = text.all.first().map_or(end, |(_, token)| token.start);
    let no_condition = text.without_condition(start).filter(|_| repairs_its_rows(goal));
    let limit_order = text.find_limit().filter(|_| text.find_top_level("order").is_none());
    let found = [("no-condition", no_condition), ("limit-order", limit_order)];
    found.into_iter().filter_map(|(id, at)| Some((id, at?))).collect()
}

/// Whether each row of the query starts a repair. The rows of a balance goal are disks, from which
/// the planner derives the findings and their reasons.
fn repairs_its_rows(goal: &Goal) -> bool {
    goal.repair.is_some() && goal.kind != GoalKind::Balance
}

/// Returns every rule that a goal violates, with its position.
pub(super) fn run_rules(
    goal: &Goal,
    engine: SqlEngine,
    end: usize,
    plan: Option<&QueryPlan>,
) -> Vec<(&'static str, Diagnostic)> {
    let text = QueryTokens::new(&goal.text, end, engine);
    let start = text.all.first().map_or(end, |(_, token)| token.start);
    let line = |key: &str| goal.text.find(key).unwrap_or(0);
    let mut found = run_safety_rules(goal, engine, end);
    let mut add = |id, at: Option<Diagnostic>| found.extend(at.map(|at| (id, at)));
    if repairs_its_rows(goal) {
        let limit = text.find_limit().filter(|_| goal.recheck.is_none());
        // Fixing the `LIMIT` also fixes the scans that it causes.
        for scan in plan.filter(|_| limit.is_none()).map_or(&[][..], |plan| &plan.recheck_scans) {
            let own = goal.recheck.as_ref().map(|_| line("recheck:"));
            let at = own.or_else(|| text.find_word(&scan.table)).unwrap_or(start);
            let message =
                format!("the recheck before each repair would scan all of {}", describe_scan(scan));
            add("limit-recheck", Some(Diagnostic::new(at, message)));
        }
        add("limit-recheck", limit);
        let at = Diagnostic::new(line("repair:"), "the goal has a repair but no population");
        add("no-population", Some(at).filter(|_| goal.population.is_none()));
        let at = Diagnostic::new(start, "the query returns no reason");
        let has_reason = goal.reason.is_some() || goal.reads("reason");
        add("no-reason", Some(at).filter(|_| !has_reason));
    }
    add("select-star", text.find_select_star());
    for name in goal.params.keys().filter(|name| !is_used(goal, name)) {
        let at = line(&format!("{name} ="));
        let quoted = format!("':{name}'");
        let is_quoted = text.all.iter().any(|(_, token)| token.text(&goal.text) == quoted);
        let more = if is_quoted {
            format!(": {quoted} is a string; write :{name}, without quotes")
        } else {
            String::new()
        };
        add(
            "idle-key",
            Some(Diagnostic::new(at, format!("the parameter {name} is not used{more}"))),
        );
    }
    for at in unused_repair_keys(goal) {
        add("idle-key", Some(at));
    }
    for at in text.invalid_enum_values(goal) {
        add("enum-value", Some(at));
    }
    add("union-distinct", text.find_union_distinct());
    add("summary-sentence", check_summary(goal, line("summary:")));
    // The join order with the candidates table depends on its size, and it may be empty here.
    let joins_candidates = goal.reads("candidates")
        || (goal.candidates_only && CANDIDATE_VIEWS.iter().any(|view| goal.reads(view)));
    for scan in
        plan.filter(|_| !joins_candidates && !runs_rarely(goal)).map_or(&[][..], |plan| &plan.scans)
    {
        let at = goal
            .query
            .words
            .binary_search(&scan.table)
            .ok()
            .and_then(|_| text.find_word(&scan.table));
        let message = format!("the query would scan all of {}", describe_scan(scan));
        add("large-scan", Some(Diagnostic::new(at.unwrap_or(start), message)));
    }
    for scan in plan.filter(|_| !runs_rarely(goal)).map_or(&[][..], |plan| &plan.population_scans) {
        let message = format!("the population query would scan all of {}", describe_scan(scan));
        let counter = COUNTERS.iter().find(|counter| **counter == scan.table);
        let counter_hint = counter.map_or_else(String::new, |name| {
            format!("; `population: {name}` uses a maintained counter")
        });
        add("large-scan", Some(Diagnostic::new(line("population:"), message + &counter_hint)));
    }
    found
}

/// Views that read only candidates in a goal with `scope: candidates`.
const CANDIDATE_VIEWS: [&str; 2] = ["repository_redundancy", "surplus_replicas"];

/// Formats a scanned table with its row count, if known.
fn describe_scan(scan: &TableScan) -> String {
    let rows = |rows: i64| format!(", {rows} row{} now", if rows == 1 { "" } else { "s" });
    scan.table.clone() + &scan.rows.map_or_else(String::new, rows)
}

/// Whether the goal runs at most hourly on average over a week, so that a slow query is acceptable.
fn runs_rarely(goal: &Goal) -> bool {
    let (begin, week) = (DateTime::UNIX_EPOCH, TimeDelta::weeks(1));
    let after_a_week = |at: DateTime<Utc>| at - begin > week;
    let hours = usize::try_from(week.num_hours()).unwrap_or(usize::MAX);
    goal.schedule
        .as_ref()
        .is_some_and(|schedule| schedule.after(&begin).nth(hours).is_none_or(after_a_week))
}

/// Whether any of the goal's queries uses the parameter `name`.
pub(super) fn is_used(goal: &Goal, name: &str) -> bool {
    let population = match &goal.population {
        Some(Population::Query(query)) => Some(query),
        _ => None,
    };
    let queries = std::iter::once(&goal.query).chain(&goal.recheck).chain(population);
    queries.into_iter().any(|query| query.names.iter().any(|used| used == name))
}

/// Finds header lines that configure repairs in a goal that has no repair.
fn unused_repair_keys(goal: &Goal) -> Vec<Diagnostic> {
    let lines = header::read(&goal.text).map_or_else(|_| Vec::new(), |header| header.lines);
    let configures_repairs = |line: &&header::HeaderLine<'_>| match line.key {
        "mode" => line.value == "repair",
        "breaker" => line.value != "none",
        "for" | "class" => true,
        _ => false,
    };
    let warning = |line: &header::HeaderLine<'_>| {
        let message =
            format!("`{}: {}` configures repairs, but this goal has none", line.key, line.value);
        Diagnostic::new(line.key_offset, message)
    };
    lines.iter().filter(|_| goal.repair.is_none()).filter(configures_repairs).map(warning).collect()
}

fn check_summary(goal: &Goal, at: usize) -> Option<Diagnostic> {
    let sentence =
        goal.summary.starts_with(|c: char| !c.is_lowercase()) && goal.summary.ends_with('.');
    let defect = if goal.summary.ends_with('.') {
        "begins with a lower case letter"
    } else {
        "has no final full stop"
    };
    let message = if sentence {
        summary_param_error(goal)?
    } else {
        format!("the summary is not a sentence: it {defect}")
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

impl<'a> QueryTokens<'a> {
    fn new(source: &'a str, from: usize, engine: SqlEngine) -> Self {
        let mut depth = 0_usize;
        let read = tokenize(source, from, engine).unwrap_or_default();
        let all = read.into_iter().map(|token| {
            if token.is_symbol(source, ")") {
                depth = depth.saturating_sub(1);
            }
            let at = depth;
            if token.is_symbol(source, "(") {
                depth += 1;
            }
            (at, token)
        });
        Self { source, all: all.collect() }
    }

    fn token(&self, index: usize) -> Option<&Token> {
        self.all.get(index).map(|(_, token)| token)
    }

    fn text(&self, index: usize) -> &str {
        self.token(index).map_or("", |token| token.text(self.source))
    }

    fn is_any(&self, index: Option<usize>, symbols: &[&str]) -> bool {
        index.is_some_and(|index| symbols.iter().any(|symbol| self.is_symbol(index, symbol)))
    }

    /// Resolves an alias to a published table.
    fn table(&self, qualifier: &str) -> Option<&'static str> {
        let reads = |index: usize| {
            index.checked_sub(1).is_some_and(|before| {
                self.is(before, "from") || self.is(before, "join") || self.is_symbol(before, ",")
            })
        };
        let published =
            |index: usize| PUBLISHED.iter().copied().find(|table| self.is(index, table));
        let tables = (0..self.all.len()).filter(|index| reads(*index)).filter_map(|index| {
            let table = published(index)?;
            let alias = if self.is(index + 1, "as") { index + 2 } else { index + 1 };
            Some((table, self.text(alias)))
        });
        let same = |word: &str| word.eq_ignore_ascii_case(qualifier);
        let named: Vec<_> = tables.filter(|(table, alias)| same(alias) || same(table)).collect();
        let (first, _) = named.first()?;
        named.iter().all(|(table, _)| table == first).then_some(*first)
    }

    fn is(&self, index: usize, word: &str) -> bool {
        self.all.get(index).is_some_and(|(_, token)| token.is(self.source, word))
    }

    fn is_symbol(&self, index: usize, symbol: &str) -> bool {
        self.all.get(index).is_some_and(|(_, token)| token.is_symbol(self.source, symbol))
    }

    /// Returns the first token whose index satisfies the predicate.
    fn first(&self, is: impl Fn(usize) -> bool) -> Option<&Token> {
        (0..self.all.len())
            .find(|index| is(*index))
            .and_then(|index| self.all.get(index))
            .map(|(_, token)| token)
    }

    fn find_word(&self, word: &str) -> Option<usize> {
        self.first(|index| self.is(index, word)).map(|token| token.start)
    }

    /// Finds a word outside all parentheses.
    fn find_top_level(&self, word: &str) -> Option<usize> {
        let top = |index: usize| self.all.get(index).is_some_and(|(depth, _)| *depth == 0);
        self.first(|index| top(index) && self.is(index, word)).map(|token| token.start)
    }

    fn find_limit(&self) -> Option<Diagnostic> {
        let at = self.find_top_level("limit").or_else(|| self.find_top_level("fetch"))?;
        Some(Diagnostic::new(at, "the goal ends in a LIMIT"))
    }

    /// Finds a missing or always-true condition.
    fn without_condition(&self, start: usize) -> Option<Diagnostic> {
        let words = ["where", "having", "on", "using", "natural", "except", "intersect", "filter"];
        if !words.iter().any(|word| self.find_word(word).is_some()) {
            return Some(Diagnostic::new(start, "the query has no condition"));
        }
        let ends = |index: usize| {
            index >= self.all.len()
                || self.is_symbol(index, ";")
                || ["order", "group", "limit", "union"].iter().any(|word| self.is(index, word))
        };
        let same = |index: usize| {
            let text = |index: usize| self.all.get(index).map(|(_, token)| token.text(self.source));
            self.is_symbol(index + 1, "=") && text(index) == text(index + 2) && ends(index + 3)
        };
        let always = |index: usize| (self.is(index, "true") && ends(index + 1)) || same(index);
        let top = |index: usize| self.all.get(index).is_some_and(|(depth, _)| *depth == 0);
        let found =
            self.first(|index| top(index) && self.is(index, "where") && always(index + 1))?;
        Some(Diagnostic::new(found.start, "the condition is always true"))
    }

    fn find_select_star(&self) -> Option<Diagnostic> {
        let top = |index: usize| self.all.get(index).is_some_and(|(depth, _)| *depth == 0);
        let star = |index: usize| {
            self.is_symbol(index + 1, "*")
                && (self.is(index, "select")
                    || self.is(index, "distinct")
                    || self.is_symbol(index, "."))
        };
        let found = self.first(|index| top(index) && star(index))?;
        Some(Diagnostic::new(found.start, "the query selects all columns with *"))
    }

    fn find_union_distinct(&self) -> Option<Diagnostic> {
        let found = self.first(|index| self.is(index, "union") && !self.is(index + 1, "all"))?;
        Some(Diagnostic::new(found.start, "UNION without ALL"))
    }
}

/// Enumerated columns of the published tables and their values. A test checks them against the
/// migrations.
const ENUM_COLUMNS: [(&str, &str, &[&str]); 14] = [
    ("attempt_history", "outcome", &["succeeded", "failed", "cancelled", "lost", "stale"]),
    ("attempts", "state", &["queued", "running"]),
    ("fileservers", "disk_state", &["ok", "nearly-full", "full", "failing"]),
    ("fileservers", "health", &["online", "suspect", "offline"]),
    ("fileservers", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("findings", "state", &["waiting", "ready", "running", "held", "stuck"]),
    ("goal_states", "state", &["met", "unmet", "unknown"]),
    ("imports", "object_format", &["sha1", "sha256"]),
    ("inventory_drift", "found", &["missing", "changed", "untracked"]),
    ("lfs_objects", "state", &["intact", "missing", "corrupt", "lost", "purging", "purged"]),
    ("observations", "verdict", &["online", "offline"]),
    ("pushes", "state", &["open", "batched", "committed", "aborted"]),
    ("replicas", "state", &["creating", "live", "leaving", "removing"]),
    ("repositories", "object_format", &["sha1", "sha256"]),
];

/// Enumerated columns of the views for goals. A view may filter out some of its table's values.
const VIEW_ENUM_COLUMNS: [(&str, &str, &[&str]); 5] = [
    ("replica_details", "drift", &["missing", "changed"]),
    ("replica_details", "state", &["creating", "live", "leaving", "removing"]),
    ("surplus_replicas", "intent", &["serve", "quiesce", "evacuate", "retire"]),
    ("surplus_replicas", "state", &["live", "leaving", "removing"]),
    ("traffic", "dimension", &["repository", "user", "address", "operation"]),
];

impl QueryTokens<'_> {
    /// Finds comparisons of an enumerated column with a value that it never has. The result is the
    /// same for every row, so the goal may always be met.
    fn invalid_enum_values(&self, goal: &Goal) -> Vec<Diagnostic> {
        if !goal.uses_fleet_database() {
            return Vec::new();
        }
        (0..self.all.len()).flat_map(|column| self.invalid_values_for(column)).collect()
    }

    fn invalid_values_for(&self, column: usize) -> Vec<Diagnostic> {
        let is_name = |kind| matches!(kind, TokenKind::Word | TokenKind::Quoted);
        let Some(token) = self.token(column).filter(|token| is_name(token.kind)) else {
            return Vec::new();
        };
        let name = token.name(self.source);
        let known = self.valid_values(column, &name);
        let check_value = |value: &usize| {
            let token = self.token(*value)?;
            let word = sql::unquoted(token.text(self.source));
            if known.is_empty() || known.iter().any(|(_, words)| words.contains(&word)) {
                return None;
            }
            let of: Vec<_> = known
                .iter()
                .map(|(table, words)| format!("in {table}: {}", words.join(", ")))
                .collect();
            let near =
                did_you_mean(word, known.iter().flat_map(|(_, words)| words.iter().copied()));
            let message = format!("{name} is never '{word}'; valid values {}{near}", of.join("; "));
            Some(Diagnostic::new(token.start, message))
        };
        self.compared_texts(column + 1).iter().filter_map(check_value).collect()
    }

    /// Returns the tables that a column may belong to, with its valid values in each. Empty if the
    /// column is not enumerated or does not come from a table.
    fn valid_values(
        &self,
        column: usize,
        name: &str,
    ) -> Vec<(&'static str, &'static [&'static str])> {
        let qualifier =
            self.is_any(column.checked_sub(1), &["."]).then(|| column.checked_sub(2)).flatten();
        let is_alias = self
            .first(|index| {
                index != column && self.is(index, name) && self.is(index.wrapping_sub(1), "as")
            })
            .is_some();
        let reads = |table: &str| match qualifier {
            Some(qualifier) => self.table(self.text(qualifier)) == Some(table),
            None => self.find_word(table).is_some() && !is_alias,
        };
        let of = |(table, of, words): &(&'static str, &str, &'static [&'static str])| {
            (*of == name && PUBLISHED.contains(table) && reads(table)).then_some((*table, *words))
        };
        ENUM_COLUMNS.iter().chain(&VIEW_ENUM_COLUMNS).filter_map(of).collect()
    }

    /// Returns the string tokens in a comparison that starts at `from`: `= 'a'`, `<> 'a'` or `IN
    /// ('a', 'b')`.
    fn compared_texts(&self, from: usize) -> Vec<usize> {
        let is_text =
            |index: usize| self.token(index).is_some_and(|token| token.kind == TokenKind::Text);
        let operators: [&[&str]; 4] = [&["<", ">"], &["!", "="], &["=", "="], &["="]];
        let matches_operator = |symbols: &&[&str]| {
            symbols.iter().enumerate().all(|(step, symbol)| self.is_symbol(from + step, symbol))
        };
        if let Some(operator) = operators.iter().copied().find(matches_operator) {
            return Some(from + operator.len())
                .filter(|value| is_text(*value))
                .into_iter()
                .collect();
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
        let known = ENUM_COLUMNS
            .iter()
            .map(|(table, column, words)| format!("{table}.{column}: {}", words.join(", ")));
        assert_eq!(in_schema, known.collect());
    }
}
