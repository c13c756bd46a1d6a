//! Rejects a comparison of a time or a size with text.
//!
//! SQLite sorts every number before every text, so `last_used_at < '2020-01-01'` is true of all
//! rows. It reports no types, so they follow from the schema's names, the parameters and the data.

use std::collections::{HashMap, HashSet};

use trued_model::published::is_published;

use super::Goal;
use crate::data::{ColumnType, TABLE_PREFIX};
use crate::diagnostic::Diagnostic;
use crate::sql::unquoted;
use crate::sqlstate::DATATYPE;
use crate::token::{Token, TokenKind, tokenize};
use crate::value::{ParamValue, Unit};
use crate::{SqlEngine, header};

const COMPARISONS: [&str; 10] = ["<", "<=", ">", ">=", "between", "=", "==", "<>", "!=", "in"];
const ARITHMETIC: [&str; 4] = ["+", "-", "*", "/"];
/// Operators that bind tightly and give another type than that of their operand.
const CONVERSIONS: [&str; 4] = ["||", "::", "->", "->>"];
/// Functions whose result has the type of their last argument.
const TYPE_KEEPING: [&str; 8] =
    ["min", "max", "sum", "avg", "coalesce", "ifnull", "least", "greatest"];
/// SQLite's functions that return a time as text.
const TIME_FORMATTING: [&str; 3] = ["date", "datetime", "strftime"];
/// Words that can precede a parenthesis without calling a function.
const CONNECTIVES: [&str; 9] =
    ["where", "and", "or", "not", "on", "when", "having", "select", "between"];

/// Digits of a time in Unix milliseconds, since 1973.
const TIME_DIGITS: usize = 12;
/// A longer operand in parentheses has an unknown type. Keeps the time linear.
const MAX_OPERAND_ITEMS: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operand {
    Time,
    Size,
    Number,
    Text,
    /// A text column of a data table, with the reason why it is one.
    DataText(String),
    /// An integer column of a data table that cannot be Unix milliseconds, with one of its values.
    DataCount(String),
    Boolean,
    Unknown,
}

impl Operand {
    const fn is_number(&self) -> bool {
        matches!(self, Self::Time | Self::Size | Self::Number | Self::DataCount(_))
    }
}

/// A token, or an operator of several symbols.
struct Item {
    kind: TokenKind,
    /// Names are in lower case.
    text: String,
    start: usize,
}

struct Query<'a> {
    goal: &'a Goal,
    items: Vec<Item>,
    /// Names that the query gives to a literal or to the result of a function.
    redefined: HashSet<String>,
    /// The view or data table behind each name that can qualify a column.
    relations: HashMap<String, String>,
    /// The units of the parameters, by name.
    units: HashMap<&'a str, Unit>,
}

/// Checks the goal with the data tables that it has so far.
pub(super) fn check(goal: &Goal, engine: SqlEngine) -> Result<(), Diagnostic> {
    let query = Query::new(goal, engine);
    for (left, right) in query.operations() {
        let [first, second] = [left, right].map(|at| query.operand(at));
        let found = mismatch(&first, &second).or_else(|| mismatch(&second, &first));
        let found = found.or_else(|| query.number_as_date(left, right));
        if let Some((problem, hint)) = found {
            let at = query.items.get(right).map_or(0, |item| item.start);
            return Err(Diagnostic::with_code(at, &problem, DATATYPE, hint));
        }
    }
    (0..query.items.len()).try_for_each(|at| query.check_condition(at))
}

/// Whether the query uses a column as a number or a time, which its values may not show.
pub(super) fn needs_number(goal: &Goal, engine: SqlEngine, column: &str) -> bool {
    let query = Query::new(goal, engine);
    let is_number = |at: usize| query.operand(at).is_number();
    let is_counted = query.items.windows(3).any(|items| {
        let is_factor = items[1].text == "as" && items[2].text == "desired_replicas";
        items[0].text == column && is_factor
    });
    is_counted
        || query.operations().into_iter().any(|(left, right)| {
            (query.text(left) == column && is_number(right))
                || (query.text(right) == column && is_number(left))
        })
}

fn mismatch(number: &Operand, text: &Operand) -> Option<(String, &'static str)> {
    let (what, hint) = match (number, text) {
        (Operand::Boolean, Operand::Text) => {
            return Some((
                "a boolean is compared with text".to_owned(),
                "write TRUE or FALSE, without quotes",
            ));
        }
        (number, Operand::DataText(why)) if number.is_number() => {
            let problem = format!("a number or a time is compared with text: {why}");
            return Some((problem, "write dates like 2027-01-07, and numbers like 1250.5"));
        }
        (Operand::Time, Operand::Text) => (
            "time",
            "declare `-- param: date = 2020-01-01` or `-- param: age = 90d`, without quotes, and \
             write :date or :now - :age",
        ),
        (Operand::Size, Operand::Text) => {
            ("size", "declare `-- param: size = 1GiB`, without quotes, and write :size")
        }
        _ => return None,
    };
    Some((format!("a {what} is a number, and cannot be compared with text"), hint))
}

impl<'a> Query<'a> {
    fn new(goal: &'a Goal, engine: SqlEngine) -> Self {
        let source = &*goal.text;
        let joins = |token: &Token| {
            token.kind == TokenKind::Symbol && "<>=!|-".contains(token.text(source))
        };
        let tokens = tokenize(source, goal.query.file_offset(0), engine).unwrap_or_default();
        let groups = tokens.chunk_by(|a, b| joins(a) && joins(b) && a.end == b.start);
        let items = groups.map(|group| Item {
            kind: group[0].kind,
            text: group.iter().map(|token| token.name(source)).collect(),
            start: group[0].start,
        });
        let items: Vec<_> = items.collect();

        let mut redefined = HashSet::new();
        let mut relations = HashMap::new();
        for window in items.windows(3) {
            let [first, second, third] = [0, 1, 2].map(|at| &window[at].text);
            if second == "as" && (first == ")" || first.starts_with('\'')) {
                redefined.insert(third.clone());
            }
            if is_published(first) || first.starts_with(TABLE_PREFIX) {
                let alias = if second == "as" { third } else { second };
                relations.extend([first, alias].map(|name| (name.clone(), first.clone())));
            }
        }
        let lines = header::read(source).map(|header| header.lines).unwrap_or_default();
        let params = lines.iter().filter_map(|line| line.value.split_once('='));
        let units = params.filter_map(|(name, value)| Some((name.trim(), Unit::of(value.trim())?)));
        Self { goal, items, redefined, relations, units: units.collect() }
    }

    fn text(&self, at: usize) -> &str {
        self.items.get(at).map_or("", |item| &item.text)
    }

    /// Returns the text of the item that is `count` places before `at`.
    fn before(&self, at: usize, count: usize) -> &str {
        at.checked_sub(count).map_or("", |at| self.text(at))
    }

    /// Returns the last items of the two operands of each comparison and calculation.
    fn operations(&self) -> Vec<(usize, usize)> {
        let mut found = Vec::new();
        for at in 1..self.items.len() {
            let operator = self.text(at);
            if !COMPARISONS.contains(&operator) && !ARITHMETIC.contains(&operator) {
                continue;
            }
            let left = at.saturating_sub(if self.before(at, 1) == "not" { 2 } else { 1 });
            let right = self.end_of_operand(if operator == "in" { at + 2 } else { at + 1 });
            let start = if self.before(left, 1) == "." { left.saturating_sub(2) } else { left };
            let is_converted = CONVERSIONS.contains(&self.before(start, 1))
                || CONVERSIONS.contains(&self.text(right + 1));
            if !is_converted {
                found.push((left, right));
            }
            if operator == "between" && self.text(right + 1) == "and" {
                found.push((left, self.end_of_operand(right + 2)));
            }
        }
        found
    }

    /// Finds a date that a spreadsheet wrote as a number, such as 46399, beside `:now`.
    fn number_as_date(&self, left: usize, right: usize) -> Option<(String, &'static str)> {
        let is_now = |at: usize| {
            let is_age = self.text(at + 1) == "-" && !self.text(at + 2).starts_with(':');
            self.text(at) == ":now" && !is_age
        };
        let other = [(left, right), (right, left)].into_iter().find(|(now, _)| is_now(*now))?.1;
        let is_calculated =
            ARITHMETIC.contains(&self.text(left + 1)) || ["*", "/"].contains(&self.text(other + 1));
        let Operand::DataCount(why) = self.operand(other) else { return None };
        let problem = format!("a number that is not a date is compared with :now: {why}");
        (!is_calculated).then_some((problem, "write dates like 2027-01-07"))
    }

    /// SQLite takes any text for false, so `NOT active` would select both `yes` and `no`.
    fn check_condition(&self, at: usize) -> Result<(), Diagnostic> {
        let start = if self.before(at, 1) == "." { at.saturating_sub(2) } else { at };
        let next = self.text(at + 1);
        let is_condition = ["where", "and", "or", "not", "on", "when"]
            .contains(&self.before(start, 1))
            && ["", ";", ")", "and", "or", "then", "group", "order", "union"].contains(&next);
        let is_tested =
            ["=", "is", "<>"].contains(&next) && ["true", "false"].contains(&self.text(at + 2));
        if (is_condition || is_tested)
            && let Operand::DataText(why) = self.operand(at)
        {
            let problem = format!("text is used as a condition: {why}");
            let hint = "compare it with a text, or write only TRUE and FALSE in the column";
            return Err(Diagnostic::with_code(self.items[at].start, &problem, DATATYPE, hint));
        }
        Ok(())
    }

    fn end_of_operand(&self, start: usize) -> usize {
        if self.text(start + 1) == "." {
            return start + 2;
        }
        let open = [start, start + 1].into_iter().find(|at| self.text(*at) == "(");
        open.and_then(|open| self.balanced(open..self.items.len())).unwrap_or(start)
    }

    /// Returns the position at which the parenthesis at the first position is matched.
    fn balanced(&self, positions: impl Iterator<Item = usize>) -> Option<usize> {
        let mut depth = 0_i32;
        positions.take(MAX_OPERAND_ITEMS).find(|at| {
            depth += i32::from(self.text(*at) == "(") - i32::from(self.text(*at) == ")");
            depth == 0
        })
    }

    /// Returns the type of the operand that ends at `at`.
    fn operand(&self, mut at: usize) -> Operand {
        while self.text(at) == ")" {
            let Some(open) = self.balanced((0..=at).rev()) else { return Operand::Unknown };
            let function = self.before(open, 1);
            if TIME_FORMATTING.contains(&function) {
                let is_calculated = ARITHMETIC.contains(&self.text(at + 1));
                let is_seconds = self.text(open + 1) == "'%s'";
                return if is_calculated || is_seconds { Operand::Unknown } else { Operand::Text };
            }
            let is_call = function.ends_with(char::is_alphanumeric);
            let keeps_type = TYPE_KEEPING.contains(&function) || CONNECTIVES.contains(&function);
            let is_converted = (open..at).any(|inner| CONVERSIONS.contains(&self.text(inner)));
            if (is_call && !keeps_type) || is_converted || self.text(open + 1) == "select" {
                return Operand::Unknown;
            }
            at -= 1;
        }
        let Some(Item { kind, text, .. }) = self.items.get(at) else { return Operand::Unknown };
        match kind {
            TokenKind::Number => Operand::Number,
            // Both engines convert the text of a number.
            TokenKind::Text if unquoted(text).parse::<f64>().is_ok() => Operand::Unknown,
            TokenKind::Text | TokenKind::Escaped => Operand::Text,
            TokenKind::Param => self.parameter(text.trim_start_matches(':')),
            TokenKind::Word | TokenKind::Quoted => self.column(at),
            TokenKind::Symbol => Operand::Unknown,
        }
    }

    fn parameter(&self, name: &str) -> Operand {
        match self.goal.params.get(name) {
            None if name == "now" => Operand::Time,
            None | Some(ParamValue::Text(_)) => Operand::Text,
            Some(_) => match self.units.get(name) {
                Some(Unit::Time | Unit::Date) => Operand::Time,
                Some(Unit::Bytes) => Operand::Size,
                None => Operand::Number,
            },
        }
    }

    fn column(&self, at: usize) -> Operand {
        let name = self.text(at);
        // Any other qualifier is a subquery, which may pass on the column of a data table.
        let relation = self.relations.get(self.before(at, 2)).filter(|_| self.before(at, 1) == ".");
        if relation.is_none() && self.redefined.contains(name) {
            return Operand::Unknown;
        }
        let tables = self.goal.data.tables.iter();
        for table in tables.filter(|table| relation.is_none_or(|named| *named == table.name)) {
            let Some(column) = table.columns.iter().find(|column| column.name == name) else {
                continue;
            };
            return match &column.kind {
                ColumnType::Time => Operand::Time,
                ColumnType::Boolean => Operand::Boolean,
                ColumnType::Integer | ColumnType::Decimal if column.example.len() < TIME_DIGITS => {
                    Operand::DataCount(format!("{}.{name} has {}", table.name, column.example))
                }
                ColumnType::Integer | ColumnType::Decimal => Operand::Number,
                ColumnType::Empty => Operand::Unknown,
                ColumnType::Text { line, value } => Operand::DataText(format!(
                    "{}.{name} has \"{value}\" on line {line}",
                    table.name
                )),
            };
        }
        match name.rsplit('_').next().unwrap_or_default() {
            "at" | "since" | "until" | "minute" | "ms" | "now" => Operand::Time,
            "verified" | "scrubbed" | "repacked" if name.starts_with("last_") => Operand::Time,
            "bytes" | "capacity" => Operand::Size,
            "used" | "free" if name.starts_with("disk_") => Operand::Size,
            "factor" | "count" | "refs" => Operand::Number,
            _ if matches!(name, "repository_id" | "fileserver_id") => Operand::Number,
            _ => Operand::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(condition: &str, engine: SqlEngine) -> Result<Goal, String> {
        let header = "-- param: quoted = '2020-01-01'\n-- param: date = 2020-01-01\n";
        let text = format!("{header}SELECT id FROM repositories p WHERE {condition};");
        Goal::parse(Path::new("x.sql"), &text, engine).map_err(|error| error.to_string())
    }

    #[test]
    fn time_or_size_compared_with_text_is_an_error_on_both_engines() {
        for engine in [SqlEngine::Sqlite, SqlEngine::Postgres] {
            for (condition, hint) in [
                ("last_used_at < '2020-01-01'", "date = 2020-01-01"),
                ("'2020-01-01'>=p.last_used_at", "date = "),
                ("last_used_at < :quoted", "without quotes"),
                ("created_at NOT BETWEEN :date AND '2021-01-01'", "date = "),
                ("COALESCE(last_read_at, created_at) < ('2020-01-01')", "date = "),
                ("created_at < date('2020-01-01')", "date = "),
                ("created_at < :now - '90d'", "age = 90d"),
                ("(:now - created_at) > '90 days'", "age = 90d"),
                ("bytes > '1GiB'", "size = 1GiB"),
                ("bytes IN ('1GiB')", "size = 1GiB"),
            ] {
                let error = parse(condition, engine).unwrap_err();
                assert!(error.contains("(42804)") && error.contains(hint), "{error}");
            }
            for condition in [
                "last_used_at < :date",
                "bytes > '1000' AND name > 'a'",
                "'x' || p.bytes = 'x5' OR 'x' = bytes || ''",
                "date(created_at / 1000, 'unixepoch') < '2020-01-01'",
                "created_at < strftime('%s', '2020-01-01') * 1000",
                "evidence ->> 'size' < bytes",
                "(SELECT name FROM racks ORDER BY created_at) = 'a'",
            ] {
                parse(condition, engine).unwrap();
            }
        }
    }
}
