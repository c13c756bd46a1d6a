//! What is compared and is of two kinds: sizes and durations, moments and truths, numbers and
//! texts; and ids of something else. What a column is, its name says: only the fleet's own tables
//! are judged.

use super::QueryTokens;
use crate::Goal;
use crate::diagnostic::Diagnostic;
use crate::token::TokenKind;
use crate::value::{Unit, ParamValue, size};
use crate::{header, sql};

/// What a column holds.
#[derive(Clone, Copy, PartialEq)]
enum Column {
    Bytes,
    Moment,
}

impl Column {
    fn of(name: &str) -> Option<Self> {
        let is_bytes = matches!(name, "bytes" | "disk_free" | "disk_used" | "capacity");
        let is_moment = name == "since" || name.ends_with("_at") || name.ends_with("_since");
        match (is_bytes, is_moment) {
            (true, _) => Some(Self::Bytes),
            (_, true) => Some(Self::Moment),
            _ => None,
        }
    }
}

/// Columns that hold ids, and the tables whose ids those are.
const IDS: [(&str, &str); 4] = [
    ("repository_id", "repositories"),
    ("fileserver_id", "fileservers"),
    ("source_id", "fileservers"),
    ("destination_id", "fileservers"),
];

/// A column, a comparison, and what it is compared with.
struct Compared {
    column: usize,
    operator: String,
    value: usize,
}

impl QueryTokens<'_> {
    /// Every comparison of two kinds, and every id of another table.
    pub(super) fn other_kinds(&self, goal: &Goal) -> Vec<Diagnostic> {
        if !goal.uses_fleet_database() {
            return Vec::new();
        }
        let compared = (0..self.all.len()).filter_map(|index| self.compared(index));
        let wrong = compared.filter_map(|one| {
            let column = self.token(one.column)?;
            let said = self.wrong(goal, Column::of(&column.name(self.source))?, &one)?;
            Some(Diagnostic::new(column.start, said))
        });
        let all = 0..self.all.len();
        wrong
            .chain(all.clone().filter_map(|index| self.alone(index)))
            .chain(all.clone().filter_map(|index| self.shifted(goal, index)))
            .chain(all.clone().filter_map(|index| self.divided(index)))
            .chain(all.filter_map(|index| self.foreign_id(index)))
            .collect()
    }

    /// The first number of the fleet's that is compared with a text, written there or given by a
    /// parameter.
    pub(super) fn number_with_text(&self, goal: &Goal) -> Option<Diagnostic> {
        if !goal.uses_fleet_database() {
            return None;
        }
        (0..self.all.len()).filter_map(|index| self.compared(index)).find_map(|one| {
            let (column, value) = (self.token(one.column)?, self.token(one.value)?);
            let kind = Column::of(&column.name(self.source))?;
            let (name, said) = (self.text(one.column), value.text(self.source));
            let told = |written: &str| Some(Diagnostic::new(column.start, text(kind, name, written)?));
            match value.kind {
                TokenKind::Text => told(said),
                TokenKind::Param => {
                    let param = said.trim_start_matches(':');
                    let given = goal.params.get(param).filter(|given| matches!(given, ParamValue::Text(_)))?;
                    let at = told(&given.to_string())?;
                    Some(self.text_param(goal, param).unwrap_or(at))
                }
                _ => None,
            }
        })
    }

    /// `NOT removed_at`, `WHERE bytes`: a column that is no truth and is a condition all the same.
    fn alone(&self, column: usize) -> Option<Diagnostic> {
        let token = self.token(column)?;
        let name = token.name(self.source);
        let kind = Column::of(&name)?;
        let start = if self.is_any(column.checked_sub(1), &["."]) { column.checked_sub(2)? } else { column };
        let before = start.checked_sub(1)?;
        let word = ["not", "where", "or"].into_iter().find(|word| self.is(before, word))?;
        let next = column + 1;
        let ends = next >= self.all.len()
            || self.is_any(Some(next), &[")", ";"])
            || ["and", "or", "order", "group", "limit", "union"].iter().any(|word| self.is(next, word));
        let message = || match (kind, word) {
            (Column::Moment, "not") => {
                format!("NOT {name} is never true of a moment that is not there: write {name} IS NULL")
            }
            (Column::Moment, _) => format!("{name} is a moment and no condition: write {name} IS NOT NULL"),
            (Column::Bytes, _) => format!(
                "{name} is a number and no condition: compare it with something, as in {name} > :most (in a shell, < \
                 and > stand in quotes)"
            ),
        };
        ends.then(|| Diagnostic::new(token.start, message()))
    }

    /// `:now - x` where x is no duration.
    fn shifted(&self, goal: &Goal, now: usize) -> Option<Diagnostic> {
        let is_now = self.token(now)?.kind == TokenKind::Param && self.text(now) == ":now";
        let value = self.token(now + 2).filter(|_| is_now && self.is_any(Some(now + 1), &["+", "-"]))?;
        let (sign, said) = (self.text(now + 1), value.text(self.source));
        let message = match value.kind {
            TokenKind::Number if !self.is_any(Some(now + 3), &["*", "/"]) => format!(
                ":now counts milliseconds, and {said} are so many: write :now {sign} :age, with `-- param: age = 7d`"
            ),
            TokenKind::Param if let Some(written) = bare_number(goal, said.trim_start_matches(':')) => format!(
                "{said} is {written} milliseconds: write a length of time, such as `-- param: {} = {written}d`",
                said.trim_start_matches(':')
            ),
            TokenKind::Param => {
                let (written, kind) = kind_of(goal, said.trim_start_matches(':'))?;
                let what = Some(kind).filter(|kind| *kind != "a duration")?;
                format!("{said} is {what} ({written}), and no length of time: write a duration, such as 7d")
            }
            _ => return None,
        };
        Some(Diagnostic::new(value.start, message))
    }

    /// `bytes / 1024 / 1024 > 1`, which is not true of a size and a half: whole numbers are divided
    /// without a rest.
    fn divided(&self, column: usize) -> Option<Diagnostic> {
        let token = self.token(column)?;
        let name = token.name(self.source);
        if Column::of(&name) != Some(Column::Bytes) {
            return None;
        }
        let is_whole = |index: usize| self.text(index).bytes().all(|byte| byte.is_ascii_digit());
        let mut end = column + 1;
        while self.is_symbol(end, "/") && self.token(end + 1).is_some() && is_whole(end + 1) {
            end += 2;
        }
        let or_equal = self.is_symbol(end + 1, "=");
        // At least so many, and fewer, are the same with a rest and without.
        let is_wrong = (self.is_symbol(end, ">") && !or_equal) || (self.is_symbol(end, "<") && or_equal);
        let message = || {
            format!(
                "{name} is divided without a rest, as whole numbers are: compare {name} itself with a size"
            )
        };
        // Of a share of something else, such as a tenth that is free, it makes no difference.
        let value = end + 1 + usize::from(or_equal);
        let is_number = self.token(value).is_some() && is_whole(value);
        (end > column + 1 && is_wrong && is_number).then(|| Diagnostic::new(token.start, message()))
    }

    /// `bytes / 1024 || ' KiB'`, which SQLite reads as `bytes / (1024 || ' KiB')`.
    pub(super) fn joined_sum(&self) -> Option<Diagnostic> {
        let counting = ["+", "-", "*", "/"];
        let found = self.first(|index| {
            let is_join = self.is_symbol(index, "|") && self.is_symbol(index + 1, "|");
            let (before, after) = (self.begin_of_operand(index), self.end_of_operand(index + 2));
            is_join && (self.is_any(before.checked_sub(1), &counting) || self.is_any(Some(after), &counting))
        })?;
        let message = "SQLite joins texts before it counts: put the sum beside || in parentheses";
        Some(Diagnostic::new(found.start, message))
    }

    /// Where the name, call or parenthesis begins that ends right before an index.
    fn begin_of_operand(&self, end: usize) -> usize {
        let depth = self.all.get(end).map(|(depth, _)| *depth);
        let mut start = end.saturating_sub(1);
        if self.is_symbol(start, ")") {
            let open = |index: &usize| {
                self.is_symbol(*index, "(") && self.all.get(*index).map(|(one, _)| *one) == depth
            };
            start = (0..start).rev().find(open).unwrap_or(start);
            let is_call =
                start.checked_sub(1).and_then(|at| self.token(at)).is_some_and(|one| one.kind == TokenKind::Word);
            start -= usize::from(is_call);
        }
        if self.is_any(start.checked_sub(1), &["."]) { start.saturating_sub(2) } else { start }
    }

    /// Where the one that begins at an index ends.
    fn end_of_operand(&self, start: usize) -> usize {
        let depth = self.all.get(start).map(|(depth, _)| *depth);
        let mut end = start;
        if self.is_symbol(end + 1, ".") {
            end += 2;
        }
        if self.is_symbol(end + 1, "(") {
            end += 1;
        }
        if self.is_symbol(end, "(") {
            let closed = |index: &usize| {
                self.is_symbol(*index, ")") && self.all.get(*index).map(|(one, _)| *one) == depth
            };
            end = (end..self.all.len()).find(closed).unwrap_or(end);
        }
        end + 1
    }

    /// `bytes + ' bytes'`: a text that is counted with.
    pub(super) fn counted_text(&self) -> Option<Diagnostic> {
        let counting = ["+", "-", "*", "/"];
        let found = self.first(|index| {
            let is_text = self.token(index).is_some_and(|token| token.kind == TokenKind::Text);
            is_text
                && (self.is_any(index.checked_sub(1), &counting) || self.is_any(Some(index + 1), &counting))
        })?;
        let said = found.text(self.source);
        Some(Diagnostic::new(found.start, format!("the text {said} is counted with: texts are joined with ||")))
    }

    /// The comparison that a column stands in with one other thing, on either side of it.
    fn compared(&self, column: usize) -> Option<Compared> {
        let token = self.token(column).filter(|token| matches!(token.kind, TokenKind::Word | TokenKind::Quoted))?;
        Column::of(&token.name(self.source))?;
        let start = if self.is_any(column.checked_sub(1), &["."]) { column.checked_sub(2)? } else { column };
        let (operators, counting) = (["<", ">", "=", "!"], ["+", "-", "*", "/", "|", "."]);
        let is_operator = |index: Option<usize>| self.is_any(index, &operators);
        let many = (1..=2).take_while(|step| is_operator(Some(column + step))).count();
        let value = column + many + 1;
        // Whatever is done to the moment of the evaluation, it stays one.
        let ends = |first: usize, last: usize| {
            !self.is_any(first.checked_sub(1), &counting)
                && (self.text(last) == ":now" || !self.is_any(Some(last + 1), &counting))
        };
        if many > 0 && ends(start, value) {
            let operator = (1..=many).map(|step| self.text(column + step)).collect();
            return Some(Compared { column, operator, value });
        }
        let many = (1..=2).take_while(|step| is_operator(start.checked_sub(*step))).count();
        let value = start.checked_sub(many + 1).filter(|value| many > 0 && ends(*value, column))?;
        let operator = (1..=many).rev().map(|step| self.text(start - step)).collect();
        Some(Compared { column, operator, value })
    }

    fn wrong(&self, goal: &Goal, column: Column, one: &Compared) -> Option<String> {
        let name = self.text(one.column);
        let value = self.token(one.value)?;
        let said = value.text(self.source);
        match (column, value.kind) {
            (_, TokenKind::Param) => param(goal, column, name, said.trim_start_matches(':')),
            (_, TokenKind::Text) => text(column, name, said),
            (Column::Moment, TokenKind::Word | TokenKind::Number) => {
                let is = match said.to_ascii_lowercase().as_str() {
                    "false" | "0" => false,
                    "true" | "1" => true,
                    _ => return None,
                };
                let equal = match one.operator.as_str() {
                    "=" | "==" => true,
                    "<>" | "!=" => false,
                    _ => return None,
                };
                let meant = if is == equal { "IS NOT NULL" } else { "IS NULL" };
                Some(format!("{name} is a moment, and is compared with {said}: write {name} {meant}"))
            }
            _ => None,
        }
    }

    /// `id AS repository_id` where the id is that of another table.
    fn foreign_id(&self, index: usize) -> Option<Diagnostic> {
        let (depth, token) = self.all.get(index)?;
        if *depth > 0 || !token.is(self.source, "id") || !self.is(index + 1, "as") {
            return None;
        }
        let (name, own) = IDS.iter().find(|(name, _)| self.is(index + 2, name))?;
        let of = self.is_any(index.checked_sub(1), &["."]).then(|| index.checked_sub(2)).flatten();
        let table = self.table(of.map(|of| self.text(of)))?;
        if table == *own {
            return None;
        }
        let what = own
            .strip_suffix("ies")
            .map_or_else(|| own.trim_end_matches('s').to_owned(), |stem| format!("{stem}y"));
        let right = IDS.iter().find(|(_, own)| *own == table).map(|(name, _)| *name);
        let meant = right
            .map_or_else(String::new, |right| format!(": return it as {right}, with the subject that fits"));
        Some(Diagnostic::new(
            token.start,
            format!("this id is one of {table}, and {name} is the id of a {what}{meant}"),
        ))
    }
}

/// A parameter of another kind than the column that it is compared with.
fn param(goal: &Goal, column: Column, name: &str, param: &str) -> Option<String> {
    if param == "now" {
        let message = || format!("{name} is a number of bytes, and :now is a moment: compare it with a size");
        return (column == Column::Bytes).then(message);
    }
    let (written, kind) = kind_of(goal, param)?;
    match (column, kind) {
        (Column::Bytes, "a size") => None,
        (Column::Bytes, _) => Some(format!(
            "{name} is a number of bytes, and :{param} is {kind} ({written}): write a size, such as \
             `-- param: {param} = 1GiB`"
        )),
        (Column::Moment, "a duration") => {
            Some(format!("{name} is a moment, and :{param} is a duration ({written}): write :now - :{param}"))
        }
        (Column::Moment, _) => Some(format!(
            "{name} is a moment, and :{param} is {kind} ({written}): a moment is written :now - :age, with \
             `-- param: age = 7d`"
        )),
    }
}

/// A parameter's value where it is a number of nothing.
fn bare_number<'a>(goal: &'a Goal, param: &str) -> Option<&'a str> {
    let written = header::param(&goal.text, param)?;
    let is_bare = matches!(goal.params.get(param)?, ParamValue::Integer(1..)) && Unit::of(written).is_none();
    is_bare.then_some(written)
}

/// How a parameter's value is written, and what it is.
fn kind_of<'a>(goal: &'a Goal, param: &str) -> Option<(&'a str, &'static str)> {
    let written = header::param(&goal.text, param)?;
    match (goal.params.get(param)?, Unit::of(written)) {
        (ParamValue::Fraction(_), _) => Some((written, "a percentage")),
        (ParamValue::Integer(_), Some(unit)) => Some((written, unit.describe())),
        _ => None,
    }
}

/// A text that is compared with a number; digits alone are taken for one.
fn text(column: Column, name: &str, written: &str) -> Option<String> {
    let inner = sql::unquoted(written);
    if inner.trim().parse::<i64>().is_ok() {
        return None;
    }
    if inner.starts_with(':') {
        return Some(format!("{name} is a number, and {written} is a text: write {inner}, without quotes"));
    }
    Some(match column {
        Column::Bytes => {
            let (bytes, example) = size(inner)
                .map_or(("a number of bytes".to_owned(), "1GiB"), |bytes| (bytes.to_string(), inner));
            format!(
                "{name} is a number, and is compared with the text {written}: write {bytes}, or :most with \
                 `-- param: most = {example}`"
            )
        }
        Column::Moment if inner.trim().is_empty() => format!(
            "{name} is a moment, and is compared with an empty text: write {name} IS NULL, or IS NOT NULL"
        ),
        Column::Moment => format!(
            "{name} is a number of milliseconds since 1970, and is compared with the text {written}: write :now - \
             :age, with `-- param: age = 7d`"
        ),
    })
}
