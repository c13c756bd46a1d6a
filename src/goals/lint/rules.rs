//! Implements the lint rules on a goal's query tokens and query plan.

use crate::file::{COUNTERS, Population};
use crate::session::plan::{QueryPlan, TableScan};
use crate::summary::summary_params;
use crate::diagnostic::{Diagnostic, did_you_mean, position};
use crate::token::{Token, tokenize};
use crate::value::{Unit, ParamValue, humanize};
use crate::{SqlEngine, Goal, header};
use trued_model::published::PUBLISHED;
use chrono::{DateTime, TimeDelta, Utc};

mod conditions;
mod kinds;
mod subject;
mod enum_values;

/// The tokens of a query, each with its parenthesis depth.
struct QueryTokens<'a> {
    source: &'a str,
    all: Vec<(usize, Token)>,
}

/// Whether the query has no condition, or one that is always true.
pub(super) fn returns_everything(goal: &Goal, engine: SqlEngine, end: usize) -> bool {
    QueryTokens::new(&goal.text, end, engine).without_condition(end).is_some()
}

/// Returns every rule that a goal violates, with its position.
pub(super) fn run_rules(goal: &Goal, engine: SqlEngine, end: usize, plan: Option<&QueryPlan>) -> Vec<(&'static str, Diagnostic)> {
    let text = QueryTokens::new(&goal.text, end, engine);
    let repairs = goal.repair.is_some();
    let start = text.all.first().map_or(end, |(_, token)| token.start);
    let line = |key: &str| goal.text.find(key).unwrap_or(0);
    let mut found = Vec::new();
    let mut add = |id, at: Option<Diagnostic>| found.extend(at.map(|at| (id, at)));
    if repairs {
        add("no-condition", text.without_condition(start));
        let limit = text.limit().filter(|_| goal.recheck.is_none());
        // Fixing the `LIMIT` also fixes the scans that it causes.
        for scan in plan.filter(|_| limit.is_none()).map_or(&[][..], |plan| &plan.recheck_scans) {
            let own = goal.recheck.as_ref().map(|_| line("recheck:"));
            let at = own.or_else(|| text.word(&scan.table)).unwrap_or(start);
            let message = format!(
                "the recheck before each repair would scan all of {}",
                describe_scan(scan)
            );
            add("limit-recheck", Some(Diagnostic::new(at, message)));
        }
        add("limit-recheck", limit);
        let at = Diagnostic::new(line("repair:"), "the goal has a repair but no population");
        add("no-population", Some(at).filter(|_| goal.population.is_none()));
        let at = Diagnostic::new(start, "the query returns no reason");
        add("no-reason", Some(at).filter(|_| !goal.query.words.iter().any(|word| word == "reason")));
    }
    add("limit-order", text.limit().filter(|_| text.top("order").is_none()));
    add("select-star", text.star());
    for name in goal.params.keys().filter(|name| !is_used(goal, name)) {
        let at = line(&format!("{name} ="));
        let quoted = format!("':{name}'");
        let is_quoted = text.all.iter().any(|(_, token)| token.text(&goal.text) == quoted);
        let more = if is_quoted {
            format!(": {quoted} is a string; write :{name}, without quotes")
        } else {
            String::new()
        };
        add("idle-key", Some(Diagnostic::new(at, format!("the parameter {name} is not used{more}"))));
    }
    for at in unused_repair_keys(goal) {
        add("idle-key", Some(at));
    }
    for name in goal.params.keys() {
        add("other-kind", text.text_param(goal, name));
    }
    for at in text.other_kinds(goal) {
        add("other-kind", Some(at));
    }
    for at in text.invalid_enum_values(goal) {
        add("other-kind", Some(at));
    }
    add("other-kind", text.counted_text().or_else(|| text.joined_sum()));
    for at in text.odd_conditions() {
        add("odd-condition", Some(at));
    }
    add("union-distinct", text.union());
    add("summary-sentence", summary(goal, line("summary:")));
    // The join order with the candidates table depends on its size, and it may be empty here.
    let joins_candidates = goal.query.words.iter().any(|word| word == "suspect");
    for scan in plan.filter(|_| !joins_candidates && !is_rare(goal)).map_or(&[][..], |plan| &plan.scans) {
        let at = goal.query.words.binary_search(&scan.table).ok().and_then(|_| text.word(&scan.table));
        let message = format!("the query would scan all of {}", describe_scan(scan));
        add("large-scan", Some(Diagnostic::new(at.unwrap_or(start), message)));
    }
    for scan in plan.filter(|_| !is_rare(goal)).map_or(&[][..], |plan| &plan.population_scans) {
        let message = format!("the population query would scan all of {}", describe_scan(scan));
        let counter = COUNTERS.iter().find(|counter| **counter == scan.table);
        let counter_hint =
            counter.map_or_else(String::new, |name| format!("; `population: {name}` uses a maintained counter"));
        add("large-scan", Some(Diagnostic::new(line("population:"), message + &counter_hint)));
    }
    found
}

/// Formats a scanned table with its row count, if known.
fn describe_scan(scan: &TableScan) -> String {
    let rows = |rows: i64| format!(", {rows} row{} now", if rows == 1 { "" } else { "s" });
    scan.table.clone() + &scan.rows.map_or_else(String::new, rows)
}

/// Returns the errors that block a goal from running, each with the rule ID that suppresses it. An
/// empty ID cannot be suppressed.
pub(super) fn blocking_errors(goal: &Goal, engine: SqlEngine, end: usize) -> Vec<(&'static str, Diagnostic)> {
    let text = QueryTokens::new(&goal.text, end, engine);
    let all = [
        ("", text.no_subject(goal)),
        ("other-kind", text.number_with_text(goal)),
        ("odd-condition", text.compared_with_null()),
    ];
    all.into_iter().filter_map(|(id, at)| Some((id, at?))).collect()
}

/// Whether the goal runs at most hourly on average over a week, so that a slow query is acceptable.
fn is_rare(goal: &Goal) -> bool {
    let (begin, week) = (DateTime::UNIX_EPOCH, TimeDelta::weeks(1));
    let after_a_week = |at: DateTime<Utc>| at - begin > week;
    let hours = usize::try_from(week.num_hours()).unwrap_or(usize::MAX);
    goal.schedule.as_ref().is_some_and(|schedule| schedule.after(&begin).nth(hours).is_none_or(after_a_week))
}

pub(super) fn is_used(goal: &Goal, name: &str) -> bool {
    let population = match &goal.population {
        Some(Population::Query(query)) => Some(query),
        _ => None,
    };
    let queries = std::iter::once(&goal.query).chain(&goal.recheck).chain(population);
    queries.into_iter().any(|query| query.names.iter().any(|used| used == name))
}

/// Returns the line on which a parameter is declared.
fn line_of(goal: &Goal, param: &str) -> Option<usize> {
    let lines = header::read(&goal.text).ok()?.lines;
    let mut params = lines.iter().filter(|line| line.key == "param");
    let line =
        params.find(|line| line.value.split_once('=').is_some_and(|(name, _)| name.trim() == param))?;
    Some(position(&goal.text, line.value_offset).0)
}

/// Finds header lines that configure repairs in a goal that has no repair.
fn unused_repair_keys(goal: &Goal) -> Vec<Diagnostic> {
    let lines = header::read(&goal.text).map_or_else(|_| Vec::new(), |header| header.lines);
    let configures_repairs = |line: &&header::HeaderLine<'_>| match line.key {
        "mode" => line.value == "repair",
        "brake" => line.value != "none",
        "for" | "lane" => true,
        _ => false,
    };
    let warning = |line: &header::HeaderLine<'_>| {
        let message = format!("`{}: {}` configures repairs, but this goal has none", line.key, line.value);
        Diagnostic::new(line.key_offset, message)
    };
    lines.iter().filter(|_| goal.repair.is_none()).filter(configures_repairs).map(warning).collect()
}

fn summary(goal: &Goal, at: usize) -> Option<Diagnostic> {
    let sentence = goal.summary.starts_with(|c: char| !c.is_lowercase()) && goal.summary.ends_with('.');
    let defect =
        if goal.summary.ends_with('.') { "begins with a lower case letter" } else { "has no final full stop" };
    let message = if sentence { summary_param_error(goal)? } else { format!("the summary is not a sentence: it {defect}") };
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
        before.is_some_and(|before| !before.ends_with(|c: char| c.is_ascii_digit() || matches!(c, '.' | ',')))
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

    /// Resolves an alias to a published table. Without an alias, returns the query's only table.
    fn table(&self, qualifier: Option<&str>) -> Option<&'static str> {
        let reads = |index: usize| {
            index.checked_sub(1).is_some_and(|before| {
                self.is(before, "from") || self.is(before, "join") || self.is_symbol(before, ",")
            })
        };
        let published = |index: usize| PUBLISHED.iter().copied().find(|table| self.is(index, table));
        let mut tables = (0..self.all.len()).filter(|index| reads(*index)).filter_map(|index| {
            let table = published(index)?;
            let alias = if self.is(index + 1, "as") { index + 2 } else { index + 1 };
            Some((table, self.text(alias)))
        });
        let Some(qualifier) = qualifier else {
            let froms =
                (0..self.all.len()).filter(|index| self.is(*index, "from") || self.is(*index, "join"));
            let only = tables.next()?.0;
            return (froms.count() == 1 && tables.next().is_none()).then_some(only);
        };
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

    fn word(&self, word: &str) -> Option<usize> {
        self.first(|index| self.is(index, word)).map(|token| token.start)
    }

    /// Finds a word outside all parentheses.
    fn top(&self, word: &str) -> Option<usize> {
        let top = |index: usize| self.all.get(index).is_some_and(|(depth, _)| *depth == 0);
        self.first(|index| top(index) && self.is(index, word)).map(|token| token.start)
    }

    fn limit(&self) -> Option<Diagnostic> {
        let at = self.top("limit").or_else(|| self.top("fetch"))?;
        Some(Diagnostic::new(at, "the goal ends in a LIMIT"))
    }

    /// Finds a missing or always-true condition.
    fn without_condition(&self, start: usize) -> Option<Diagnostic> {
        let words = ["where", "having", "on", "using", "natural", "except", "intersect", "filter"];
        if !words.iter().any(|word| self.word(word).is_some()) {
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
        let found = self.first(|index| top(index) && self.is(index, "where") && always(index + 1))?;
        Some(Diagnostic::new(found.start, "the condition is always true"))
    }

    fn star(&self) -> Option<Diagnostic> {
        let top = |index: usize| self.all.get(index).is_some_and(|(depth, _)| *depth == 0);
        let star = |index: usize| {
            self.is_symbol(index + 1, "*")
                && (self.is(index, "select") || self.is(index, "distinct") || self.is_symbol(index, "."))
        };
        let found = self.first(|index| top(index) && star(index))?;
        Some(Diagnostic::new(found.start, "the query selects all columns with *"))
    }

    /// Finds `NOT IN` with a subquery. A subquery of only `id` is exempt, because a key is never
    /// `NULL`.
    fn not_in(&self) -> Option<Diagnostic> {
        let key = |mut index: usize| {
            if self.is_symbol(index + 1, ".") {
                index += 2;
            }
            self.is(index, "id") && self.is(index + 1, "from")
        };
        let found = self.first(|index| {
            self.is(index, "not")
                && self.is(index + 1, "in")
                && self.is_symbol(index + 2, "(")
                && self.is(index + 3, "select")
                && !key(index + 4)
        })?;
        Some(Diagnostic::new(found.start, "NOT IN with a subquery that may return NULL"))
    }

    /// Finds `= NULL`, `<> NULL` or `!= NULL`, which are never true.
    fn compared_with_null(&self) -> Option<Diagnostic> {
        let pair = |index: usize, first: &str, second: &str| {
            self.is_symbol(index, first) && self.is_symbol(index + 1, second) && self.is(index + 2, "null")
        };
        let differs = |index: usize| pair(index, "<", ">") || pair(index, "!", "=");
        let equals = |index: usize| self.is_symbol(index, "=") && self.is(index + 1, "null");
        let found = self.first(|index| differs(index) || equals(index))?;
        let (operator, fix) =
            if found.is_symbol(self.source, "=") { ("=", "IS NULL") } else { ("<>", "IS NOT NULL") };
        Some(Diagnostic::new(found.start, format!("{operator} NULL is never true: write {fix}")))
    }

    /// Finds a text parameter that is used in an ordering comparison or in arithmetic.
    fn text_param(&self, goal: &Goal, name: &str) -> Option<Diagnostic> {
        let Some(ParamValue::Text(text)) = goal.params.get(name) else { return None };
        // A quoted value is intentionally text, unless it would be a number without the quotes.
        let is_quoted = header::param(&goal.text, name).is_some_and(|value| value.starts_with(['"', '\'']));
        if is_quoted && matches!(ParamValue::parse(text), Ok(ParamValue::Text(_)) | Err(_)) {
            return None;
        }
        let is_any =
            |index: usize, symbols: &[&str]| symbols.iter().any(|symbol| self.is_symbol(index, symbol));
        let is_numeric_use = |index: usize| {
            let after = is_any(index + 1, &["<", ">", "+", "-", "*", "/"]);
            let before = |back: usize, symbols: &[&str]| index >= back && is_any(index - back, symbols);
            after
                || before(1, &["<", ">", "+", "-", "*", "/"])
                || (before(1, &["="]) && before(2, &["<", ">"]))
        };
        let written = format!(":{name}");
        let is_param = |index: usize| {
            self.all
                .get(index)
                .is_some_and(|(_, token)| token.text(self.source).eq_ignore_ascii_case(&written))
        };
        let found = self.first(|index| is_param(index) && is_numeric_use(index))?;
        if text.is_empty() && !is_quoted {
            let message =
                format!("{written} has no value: write one, such as 1GiB or 7d, after `-- param: {name} =`");
            return Some(Diagnostic::new(found.start, message));
        }
        let line = line_of(goal, name).filter(|_| is_quoted);
        let fix = line.map_or_else(String::new, |line| format!(": remove the quotes in line {line}"));
        let message =
            format!("{written} is the text \"{text}\", but is used as a number{fix}");
        Some(Diagnostic::new(found.start, message))
    }

    fn union(&self) -> Option<Diagnostic> {
        let found = self.first(|index| self.is(index, "union") && !self.is(index + 1, "all"))?;
        Some(Diagnostic::new(found.start, "UNION without ALL"))
    }
}
