//! What was probably meant by a condition or a parameter that is none, in words of the command
//! line.

use super::{Condition, Draft};
use crate::SqlEngine;
use crate::header::is_valid_param_name;
use crate::diagnostic::{synonym, shell_quote};
use crate::token::{TokenKind, Token, tokenize};
use crate::value::Unit;
use trued_model::goal::SubjectKind;
use std::ops::Range;

/// What stands before a parameter's name elsewhere; of two that begin alike the longer one comes
/// first.
const SIGNS: [&str; 6] = ["${", "$", "{{", "{", "@", ":"];

impl Draft<'_> {
    /// What is probably meant otherwise; none: the engine may judge.
    #[must_use]
    pub fn slip(&self) -> Option<String> {
        let source = self.condition;
        if let Some(spelt) = self.misnamed().or_else(|| self.misspelt()) {
            return Some(spelt);
        }
        let all = match tokenize(source, 0, SqlEngine::Sqlite) {
            Ok(all) => all,
            Err(at) => return self.unclosed(at.offset),
        };
        if let Some(misplaced) = self.misplaced(&all) {
            return Some(misplaced);
        }
        let in_quotes = |name: &str| {
            let text = format!("':{name}'");
            all.iter().any(|one| one.kind == TokenKind::Text && one.text(source) == text)
        };
        if let Some((name, _)) = self.params.iter().find(|(name, _)| in_quotes(name)) {
            return Some(format!(
                "':{name}' is a text: write :{name} in the condition, without quotes around it"
            ));
        }
        let params = all.iter().filter(|token| token.kind == TokenKind::Param);
        let named: Vec<_> = params.map(|token| token.text(source).trim_start_matches(':')).collect();
        let unused = self.params.iter().map(|(name, _)| name.as_str()).find(|name| !named.contains(name));
        let unknown = named.iter().copied().find(|name| !self.is_given(name));
        if let Some(sized) = self.sized(&all) {
            let value = source.get(sized.clone())?.replace(' ', "");
            return Some(self.with_param(sized, &value, unused));
        }
        match (unused, unknown) {
            (Some(unused), Some(unknown)) => Some(format!(
                "the condition names :{unknown}, and --param gives {unused}: write the same name in both"
            )),
            (Some(unused), None) => Some(self.without(unused, &all)),
            (None, Some(unknown)) => Some(format!(
                "nothing says what :{unknown} is: add --param {unknown}=VALUE, such as 1GiB or 7d"
            )),
            (None, None) if self.with_bytes(source.trim()) == "bytes" => Some(format!(
                "the condition `{source}` compares nothing; one with < or > stands in quotes, such as \
                 --where 'bytes > 5'"
            )),
            (None, None) => None,
        }
    }

    fn is_given(&self, name: &str) -> bool {
        name == "now" || self.params.iter().any(|(one, _)| one == name)
    }

    /// A parameter with a name that is none: `--param max-size=1GiB`.
    fn misnamed(&self) -> Option<String> {
        let (name, value) = self.params.iter().find(|(name, _)| !is_valid_param_name(name) && !name.starts_with(':'))?;
        let form = "a parameter's name has small letters, digits and _, and begins with a letter";
        let plain = name.to_lowercase().replace(['-', '.', ' '], "_");
        if !is_valid_param_name(&plain) {
            return Some(format!("{form}: \"{name}\" is none"));
        }
        let condition = self.condition.replace(&format!(":{name}"), &format!(":{plain}"));
        let param = shell_quote(&format!("{plain}={value}"));
        Some(format!("{form}: write --where {} and --param {param}", shell_quote(&condition)))
    }

    /// A parameter in the condition as it is written elsewhere: `$size`, `{size}`, `:Size`. In a
    /// text anything stands.
    fn misspelt(&self) -> Option<String> {
        let mut in_text = false;
        let code = self.condition.char_indices().filter(|(_, c)| {
            in_text ^= *c == '\'';
            !in_text
        });
        let (at, name) = code.map(|(at, _)| at).find_map(|at| self.elsewhere(at))?;
        let written = self.condition.get(at.clone())?;
        let mut condition = self.condition.to_owned();
        condition.replace_range(at, &format!(":{name}"));
        let more = if self.is_given(&name) { String::new() } else { format!(" and --param {name}=VALUE") };
        Some(format!("`{written}` is written :{name} here: write --where {}{more}", shell_quote(&condition)))
    }

    /// The parameter that begins at a byte of the condition, if it is written otherwise than here,
    /// and its name.
    fn elsewhere(&self, at: usize) -> Option<(Range<usize>, String)> {
        let (before, after) = self.condition.split_at_checked(at)?;
        let sign = SIGNS.into_iter().find(|sign| after.starts_with(*sign))?;
        let rest = after.get(sign.len()..)?;
        // `max-size` is a difference, unless there is a max_size.
        let dashed = |(name, _): &(String, String)| {
            Some(name.replace('_', "-")).filter(|dashed| dashed != name && rest.starts_with(dashed.as_str()))
        };
        let plain = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let length = self.params.iter().find_map(dashed).map_or(plain, |dashed| dashed.len());
        let name = rest.get(..length)?.to_lowercase().replace('-', "_");
        let closing = rest.get(length..)?.bytes().take_while(|byte| *byte == b'}').count();
        let written = after.get(..sign.len() + length + closing)?;
        // `::` is a cast.
        let is_other = is_valid_param_name(&name) && !before.ends_with(':') && written != format!(":{name}");
        is_other.then(|| (at..at + written.len(), name))
    }

    /// `bytes > '1GiB`: a size needs no quotes, and here one is missing. `at`: where the text
    /// begins that does not end.
    fn unclosed(&self, at: usize) -> Option<String> {
        let value = self.condition.get(at..)?.strip_prefix('\'')?.trim();
        Unit::of(value)?;
        Some(self.with_param(at..self.condition.len(), value, None))
    }

    /// What to write where a size or a duration stands in the condition itself. `unused`: a
    /// parameter without a place.
    fn with_param(&self, mut at: Range<usize>, value: &str, unused: Option<&str>) -> String {
        let free = ["most", "other"].into_iter().find(|one| !self.is_given(one)).unwrap_or("third");
        let name = unused.unwrap_or(free);
        // `:1GiB`
        at.start -= usize::from(self.condition.get(..at.start).is_some_and(|before| before.ends_with(':')));
        let mut condition = self.condition.to_owned();
        condition.replace_range(at, &format!(":{name}"));
        let condition = shell_quote(&self.with_bytes(condition.trim()));
        format!("SQL has no units: write --where {condition} and --param {name}={value}")
    }

    /// A condition with the column of a size as the tables call it: whoever is told of one slip is
    /// told of both.
    fn with_bytes(&self, condition: &str) -> String {
        let mut text = condition.to_owned();
        let all = tokenize(condition, 0, SqlEngine::Sqlite).unwrap_or_default();
        let is_size =
            |token: &&Token| token.kind == TokenKind::Word && synonym(&token.name(condition)) == Some("bytes");
        if self.subject != SubjectKind::Fileserver {
            for token in all.iter().rev().filter(is_size) {
                text.replace_range(token.start..token.end, "bytes");
            }
        }
        text
    }

    /// What is said of a condition that does not name a parameter.
    fn without(&self, unused: &str, all: &[Token]) -> String {
        let source = self.condition;
        let is_sign = |token: &Token| ["<", ">", "="].iter().any(|sign| token.is_symbol(source, sign));
        let mut pairs = all.iter().zip(all.iter().skip(1));
        if let Some((_, word)) = pairs.find(|(sign, word)| is_sign(sign) && word.is(source, unused)) {
            let mut condition = source.to_owned();
            condition.insert(word.start, ':');
            return format!("a parameter is written :{unused}: write --where {}", shell_quote(&condition));
        }
        let why = if all.iter().any(is_sign) {
            "write it where its value is meant"
        } else {
            "one with < or > stands in quotes"
        };
        format!(
            "the condition `{source}` does not name :{unused}; {why}, such as --where 'bytes > :{unused}'"
        )
    }

    /// Where the first size or duration stands in the condition itself: `1GiB`, `1 GiB`.
    fn sized(&self, all: &[Token]) -> Option<Range<usize>> {
        all.iter().enumerate().filter(|(_, token)| token.kind == TokenKind::Number).find_map(|(at, number)| {
            let ends = [Some(number), all.get(at + 1)].into_iter().flatten();
            ends.map(|last| number.start..last.end)
                .find(|range| self.condition.get(range.clone()).is_some_and(|text| Unit::of(text).is_some()))
        })
    }

    /// What has no place in a condition, or in a parameter's name.
    fn misplaced(&self, all: &[Token]) -> Option<String> {
        if let Some((name, value)) = self.params.iter().find(|(name, _)| name.starts_with(':')) {
            let name = name.trim_start_matches(':');
            return Some(format!("write --param {name}={value}, without the colon"));
        }
        let source = self.condition;
        let Some(first) = all.first() else {
            return Some(
                "the condition is empty: say what makes an exception, such as --where 'bytes > :size'"
                    .to_owned(),
            );
        };
        if ["where", "select", "having"].iter().any(|word| first.is(source, word)) {
            return Some("give only what stands behind WHERE, such as --where 'bytes > :size'".to_owned());
        }
        if let Some(end) = all.iter().position(|token| token.is_symbol(source, ";")) {
            let what = if end + 1 < all.len() {
                "a goal only reads, with one query: leave out the semicolon and all that is behind it"
            } else {
                "leave out the semicolon: the query goes on behind the condition"
            };
            return Some(what.to_owned());
        }
        let outer = Condition::read(source).outer;
        // Of several values SQLite's max() and min() are asked of one row.
        let is_of_one =
            |word: &Token| all.iter().any(|token| token.start > word.start && token.is_symbol(source, ","));
        let is_count = |word: &Token| {
            ["count", "sum", "avg"].iter().any(|one| word.is(source, one))
                || (["max", "min"].iter().any(|one| word.is(source, one)) && !is_of_one(word))
        };
        let mut pairs = outer.iter().zip(outer.iter().skip(1));
        let (word, _) = pairs.find(|(word, next)| is_count(word) && next.is_symbol(source, "("))?;
        Some(format!(
            "{}() is of many rows, and --where is asked of one: write this goal by hand, with GROUP BY and HAVING",
            word.name(source)
        ))
    }
}
