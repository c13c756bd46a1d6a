//! Finds patterns in the tokens of a query. An index past the end matches nothing.

use trued_model::published::PUBLISHED;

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

    pub(super) fn is_any(&self, index: Option<usize>, symbols: &[&str]) -> bool {
        index.is_some_and(|index| symbols.iter().any(|symbol| self.is_symbol(index, symbol)))
    }

    /// Resolves an alias to a published table.
    pub(super) fn table(&self, qualifier: &str) -> Option<&'static str> {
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
        let ends = |index: usize| {
            index >= self.all.len()
                || self.is_symbol(index, ";")
                || ["order", "group", "limit", "union"].iter().any(|word| self.is(index, word))
        };
        let same = |index: usize| {
            let text = |index: usize| self.all.get(index).map(|token| token.text(self.source));
            self.is_symbol(index + 1, "=") && text(index) == text(index + 2) && ends(index + 3)
        };
        let always = |index: usize| (self.is(index, "true") && ends(index + 1)) || same(index);

        let found = self.first(|index| {
            self.is_top_level(index) && self.is(index, "where") && always(index + 1)
        })?;
        Some(Diagnostic::new(found.start, "the condition is always true"))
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
