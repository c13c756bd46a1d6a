//! Finds patterns in the tokens of a query. An index past the end matches nothing.

use trued_model::published;

use crate::SqlEngine;
use crate::diagnostic::Diagnostic;
use crate::token::{Token, tokenize};

pub(super) struct QueryTokens<'a> {
    /// The whole goal file.
    pub(super) source: &'a str,
    pub(super) all: Vec<Token>,
    /// The number of parentheses around each token.
    depths: Vec<usize>,
}

impl<'a> QueryTokens<'a> {
    pub(super) fn new(source: &'a str, from: usize, engine: SqlEngine) -> Self {
        // The goal has been parsed, so its query is known to tokenize.
        let all = tokenize(source, from, engine).unwrap_or_default();
        let mut depths = Vec::with_capacity(all.len());
        let mut depth = 0_usize;
        for token in &all {
            if token.is_symbol(source, ")") {
                depth = depth.saturating_sub(1);
            }
            depths.push(depth);
            if token.is_symbol(source, "(") {
                depth += 1;
            }
        }
        Self { source, all, depths }
    }

    fn is_top_level(&self, index: usize) -> bool {
        self.depths.get(index) == Some(&0)
    }

    pub(super) fn token(&self, index: usize) -> Option<&Token> {
        self.all.get(index)
    }

    pub(super) fn text(&self, index: usize) -> &str {
        self.token(index).map_or("", |token| token.text(self.source))
    }

    /// Resolves an alias to a published table. Returns `None` if it names different tables in
    /// different parts of the query.
    pub(super) fn table(&self, qualifier: &str) -> Option<&'static str> {
        let mut resolved = None;
        for index in 1..self.all.len() {
            let Some(table) = self.table_read_at(index) else { continue };
            let alias = if self.is(index + 1, "as") { index + 2 } else { index + 1 };
            let is_named = self.text(alias).eq_ignore_ascii_case(qualifier)
                || table.eq_ignore_ascii_case(qualifier);
            if !is_named {
                continue;
            }
            if resolved.is_some_and(|earlier| earlier != table) {
                return None;
            }
            resolved = Some(table);
        }
        resolved
    }

    /// Returns the published table that a token names, if it follows `FROM`, `JOIN` or a comma.
    fn table_read_at(&self, index: usize) -> Option<&'static str> {
        let before = index.checked_sub(1)?;
        if !(self.is(before, "from") || self.is(before, "join") || self.is_symbol(before, ",")) {
            return None;
        }
        published::names().find(|table| self.is(index, table))
    }

    pub(super) fn is(&self, index: usize, word: &str) -> bool {
        self.all.get(index).is_some_and(|token| token.is(self.source, word))
    }

    pub(super) fn is_symbol(&self, index: usize, symbol: &str) -> bool {
        self.all.get(index).is_some_and(|token| token.is_symbol(self.source, symbol))
    }

    /// Returns the first token whose index satisfies the predicate.
    pub(super) fn first(&self, matches: impl Fn(usize) -> bool) -> Option<&Token> {
        (0..self.all.len()).find(|index| matches(*index)).and_then(|index| self.all.get(index))
    }

    pub(super) fn find_word(&self, word: &str) -> Option<usize> {
        self.first(|index| self.is(index, word)).map(|token| token.start)
    }

    /// Finds a word outside all parentheses.
    pub(super) fn find_top_level(&self, word: &str) -> Option<usize> {
        self.first(|index| self.is_top_level(index) && self.is(index, word))
            .map(|token| token.start)
    }

    pub(super) fn find_limit(&self) -> Option<Diagnostic> {
        let at = self.find_top_level("limit").or_else(|| self.find_top_level("fetch"))?;
        Some(Diagnostic::new(at, "the goal ends in a LIMIT"))
    }

    /// Finds a missing or always-true condition.
    pub(super) fn without_condition(&self, start: usize) -> Option<Diagnostic> {
        let words = ["where", "having", "on", "using", "natural", "except", "intersect", "filter"];
        if !words.iter().any(|word| self.find_word(word).is_some()) {
            return Some(Diagnostic::new(start, "the query has no condition"));
        }

        let found = self.first(|index| {
            self.is_top_level(index) && self.is(index, "where") && self.is_always_true(index + 1)
        })?;
        Some(Diagnostic::new(found.start, "the condition is always true"))
    }

    /// Whether the whole condition that starts at `index` is `TRUE` or of the form `x = x`.
    fn is_always_true(&self, index: usize) -> bool {
        let compares_to_itself =
            self.is_symbol(index + 1, "=") && self.text(index) == self.text(index + 2);
        (self.is(index, "true") && self.ends_condition(index + 1))
            || (compares_to_itself && self.ends_condition(index + 3))
    }

    fn ends_condition(&self, index: usize) -> bool {
        index >= self.all.len()
            || self.is_symbol(index, ";")
            || ["order", "group", "limit", "union"].iter().any(|word| self.is(index, word))
    }

    pub(super) fn find_select_star(&self) -> Option<Diagnostic> {
        let star = |index: usize| {
            self.is_symbol(index + 1, "*")
                && (self.is(index, "select")
                    || self.is(index, "distinct")
                    || self.is_symbol(index, "."))
        };
        let found = self.first(|index| self.is_top_level(index) && star(index))?;
        Some(Diagnostic::new(found.start, "the query selects all columns with *"))
    }

    pub(super) fn find_union_distinct(&self) -> Option<Diagnostic> {
        let found = self.first(|index| self.is(index, "union") && !self.is(index + 1, "all"))?;
        Some(Diagnostic::new(found.start, "UNION without ALL"))
    }
}
