//! Conditions that say something else than they seem to: always, never, or other things grouped
//! than one reads.

use super::QueryTokens;
use crate::diagnostic::Diagnostic;
use crate::token::TokenKind;
use std::ops::Range;

/// Moments that are not always past.
const AHEAD: [&str; 2] = ["next_at", "expires_at"];

/// Words at which another condition begins.
const BEGINS: [&str; 14] = [
    "select", "from", "join", "on", "where", "having", "group", "order", "when", "then", "else", "end",
    "union", "limit",
];

/// A name or a constant, a comparison, and another of them.
struct Comparison {
    left: Range<usize>,
    operator: String,
    right: Range<usize>,
}

impl QueryTokens<'_> {
    /// Every such condition.
    pub(super) fn odd_conditions(&self) -> Vec<Diagnostic> {
        let all = 0..self.all.len();
        let each = |look: fn(&Self, usize) -> Option<Diagnostic>| all.clone().find_map(|index| look(self, index));
        let found = [
            self.not_in(),
            self.compared_with_null(),
            each(Self::with_itself),
            each(Self::contradiction),
            each(Self::ahead),
            each(Self::joined_with_all),
            each(Self::moved_bits),
            self.mixed(),
        ];
        found.into_iter().flatten().collect()
    }

    /// Where a name or a constant that begins here ends.
    fn operand(&self, start: usize) -> Option<Range<usize>> {
        let is_name =
            |index| self.token(index).is_some_and(|token| matches!(token.kind, TokenKind::Word | TokenKind::Quoted));
        let one = matches!(
            self.token(start)?.kind,
            TokenKind::Word | TokenKind::Quoted | TokenKind::Param | TokenKind::Number | TokenKind::Text
        );
        let dotted = is_name(start) && self.is_symbol(start + 1, ".") && is_name(start + 2);
        one.then_some(start..start + if dotted { 3 } else { 1 })
    }

    /// The comparison that begins here, if both its sides end with it.
    fn comparison(&self, start: usize) -> Option<Comparison> {
        let (before, after) = (["+", "-", "*", "/", "|", "."], ["+", "-", "*", "/", "|", ".", "("]);
        let left = self.operand(start).filter(|_| !self.is_any(start.checked_sub(1), &before))?;
        let signs = |index: &usize| self.is_any(Some(*index), &["<", ">", "=", "!"]);
        let many = (left.end..left.end + 2).take_while(signs).count();
        let right = self
            .operand(left.end + many)
            .filter(|right| many > 0 && !self.is_any(Some(right.end), &after))?;
        let operator = (left.end..left.end + many).map(|index| self.text(index)).collect();
        Some(Comparison { left, operator, right })
    }

    fn written(&self, range: &Range<usize>) -> String {
        range.clone().map(|index| self.text(index).to_ascii_lowercase()).collect()
    }

    fn is_constant(&self, range: &Range<usize>) -> bool {
        self.token(range.start).is_some_and(|token| matches!(token.kind, TokenKind::Number | TokenKind::Text))
    }

    /// From the first of these tokens to the last, as the file has it.
    fn source_of(&self, first: usize, last: usize) -> &str {
        let ends = self.token(first).zip(self.token(last)).map(|(first, last)| first.start..last.end);
        ends.and_then(|ends| self.source.get(ends)).unwrap_or_default()
    }

    /// A column or a parameter that is compared with itself.
    fn with_itself(&self, start: usize) -> Option<Diagnostic> {
        let one = self.comparison(start)?;
        let is_it = !self.is_constant(&one.left) && self.written(&one.left) == self.written(&one.right);
        let said = self.source_of(start, one.right.end - 1);
        let message =
            || format!("{said} is true of every row or of none: one side is meant to be something else");
        is_it.then(|| Some(Diagnostic::new(self.token(start)?.start, message())))?
    }

    /// `a = 1 AND a = 2`, `a <> 1 OR a <> 2`.
    fn contradiction(&self, start: usize) -> Option<Diagnostic> {
        let first = self.comparison(start)?;
        let second = self.comparison(first.right.end + 1)?;
        let differ = self.is_constant(&first.right)
            && self.is_constant(&second.right)
            && self.written(&first.right) != self.written(&second.right);
        if !differ
            || first.operator != second.operator
            || self.written(&first.left) != self.written(&second.left)
        {
            return None;
        }
        let said = self.source_of(start, second.right.end - 1);
        let (is, other) =
            match (first.operator.as_str(), self.text(first.right.end).to_ascii_lowercase().as_str()) {
                ("=" | "==", "and") => ("never", "OR"),
                ("<>" | "!=", "or") => ("always", "AND"),
                _ => return None,
            };
        Some(Diagnostic::new(self.token(start)?.start, format!("{said} is {is} true: is {other} meant?")))
    }

    /// `verified_at < :now + :age`: what was is before what will be.
    fn ahead(&self, now: usize) -> Option<Diagnostic> {
        if !self.text(now).eq_ignore_ascii_case(":now") || !self.is_symbol(now + 1, "+") {
            return None;
        }
        let is_sign = |index: usize| self.is_any(Some(index), &["<", ">", "="]);
        let signs = (1..=2).take_while(|back| now.checked_sub(*back).is_some_and(is_sign)).count();
        let column = now.checked_sub(signs + 1).filter(|_| signs > 0)?;
        let name = self.token(column)?.name(self.source);
        let is = if self.is_symbol(column + 1, "<") { "always" } else { "never" };
        let message = || format!("{name} is past, and :now + … is not: this is {is} true; write :now - :age");
        let is_past = name.ends_with("_at") && !AHEAD.contains(&name.as_str());
        is_past.then(|| Some(Diagnostic::new(self.token(column)?.start, message())))?
    }

    /// `bytes >> :size`, which is a number and no comparison.
    fn moved_bits(&self, start: usize) -> Option<Diagnostic> {
        let left = self.operand(start)?;
        let sign = self.source_of(left.end, left.end + 1);
        let one = [(">>", ">"), ("<<", "<")].into_iter().find(|(moves, _)| *moves == sign);
        let (right, (_, meant)) = self.operand(left.end + 2).zip(one)?;
        let is_any = |index: usize, words: &[&str]| words.iter().any(|word| self.is(index, word));
        let begins = is_any(start.checked_sub(1)?, &["where", "and", "or", "not", "on", "having"]);
        let ends = right.end >= self.all.len()
            || self.is_any(Some(right.end), &[")", ";"])
            || is_any(right.end, &["and", "or", "group", "order", "limit", "union"]);
        let (name, value) = (self.written(&left), self.source_of(right.start, right.end - 1));
        let message =
            || format!("{name} {sign} {value} moves bits and compares nothing: write {name} {meant} {value}");
        (begins && ends).then(|| Some(Diagnostic::new(self.token(start)?.start, message())))?
    }

    /// A JOIN that says not what belongs together.
    fn joined_with_all(&self, join: usize) -> Option<Diagnostic> {
        let before = join.checked_sub(1)?;
        if !self.is(join, "join") || self.is(before, "cross") || self.is(before, "natural") {
            return None;
        }
        let (depth, token) = self.all.get(join)?;
        let level = self.all.iter().enumerate().skip(join + 1).take_while(|(_, (one, _))| one >= depth);
        let mut words = level.filter(|(_, (one, _))| one == depth).map(|(index, _)| index);
        let ends = ["on", "using", "join", "where", "group", "order", "limit", "union"];
        let next = words.find(|index| ends.iter().any(|word| self.is(*index, word)));
        let is_said = next.is_some_and(|index| self.is(index, "on") || self.is(index, "using"));
        let message = "this JOIN has no ON: every row is joined with every other";
        (!is_said).then(|| Diagnostic::new(token.start, message))
    }

    /// `a OR b AND c`, which is `a OR (b AND c)`.
    fn mixed(&self) -> Option<Diagnostic> {
        // For each open parenthesis: the word that joined its conditions first, and whether a
        // BETWEEN waits for its AND.
        let mut levels: Vec<(Option<&str>, bool)> = vec![(None, false)];
        for (depth, token) in &self.all {
            levels.truncate(depth + 1);
            levels.resize(depth + 1, (None, false));
            let Some((joined, between)) = levels.last_mut() else { continue };
            let word = ["and", "or"].into_iter().find(|word| token.is(self.source, word));
            if BEGINS.iter().any(|word| token.is(self.source, word)) {
                (*joined, *between) = (None, false);
            } else if token.is(self.source, "between") {
                *between = true;
            } else if word == Some("and") && *between {
                *between = false;
            } else if word.is_some() && joined.is_some() && *joined != word {
                let message = "AND binds tighter than OR: put what belongs together in parentheses";
                return Some(Diagnostic::new(token.start, message));
            } else if word.is_some() {
                *joined = word;
            }
        }
        None
    }
}
