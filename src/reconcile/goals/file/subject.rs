//! Finds the subject of a query in its `SELECT` list, without a database.
//!
//! Every component parses the goals, so the subject must follow from the text alone. This is not a
//! SQL parser, and unusual syntax can mislead it. A goal is therefore valid only if the columns
//! that the engine reports have the same subject (see [`crate::contract::check_subject`]).

use std::collections::BTreeSet;

use trued_model::goal::SubjectKind;
use trued_model::published;

use crate::SqlEngine;
use crate::contract::{IDENTIFYING_COLUMNS, subject_of};
use crate::token::{Token, TokenKind, tokenize};

/// Parentheses that are nested more deeply count as empty, which bounds the recursion.
const MAX_DEPTH: usize = 32;

/// Keywords that end the `FROM` clause. The first branch of a compound query names its columns.
const LATER_CLAUSES: [&str; 9] =
    ["where", "group", "having", "window", "order", "limit", "union", "intersect", "except"];

/// Keywords after which a name is an operand and not an alias.
const OPERATORS: [&str; 6] = ["and", "or", "not", "is", "like", "from"];

/// The [`IDENTIFYING_COLUMNS`] that a table or query has.
type Columns = BTreeSet<&'static str>;

/// Returns the subject of the valid query that starts at offset `from` of a file.
pub(super) fn derive(text: &str, from: usize, engine: SqlEngine) -> Option<SubjectKind> {
    let tokens = tokenize(text, from, engine).ok()?;
    let columns = Scope::default().query(&nest(text, &tokens, engine));
    subject_of(|name| columns.contains(name))
}

/// A token, or everything between a pair of parentheses.
enum Node {
    /// A keyword or unquoted name, in lower case.
    Word(String),
    Quoted(String),
    Symbol(String),
    /// A literal or parameter.
    Value,
    Group(Vec<Self>),
}

impl Node {
    /// Whether this is the given keyword or symbol.
    fn is(&self, expected: &str) -> bool {
        matches!(self, Self::Word(text) | Self::Symbol(text) if text == expected)
    }

    fn is_any(&self, expected: &[&str]) -> bool {
        expected.iter().any(|text| self.is(text))
    }

    fn name(&self) -> Option<&str> {
        match self {
            Self::Word(name) | Self::Quoted(name) => Some(name),
            _ => None,
        }
    }
}

fn nest(text: &str, tokens: &[Token], engine: SqlEngine) -> Vec<Node> {
    let mut enclosing = Vec::new();
    let mut nodes = Vec::new();
    for token in tokens {
        match (token.kind, token.text(text)) {
            (TokenKind::Symbol, ";") => {}
            (TokenKind::Symbol, "(") => enclosing.push(std::mem::take(&mut nodes)),
            (TokenKind::Symbol, ")") => {
                if enclosing.len() > MAX_DEPTH {
                    nodes.clear();
                }
                let group = std::mem::replace(&mut nodes, enclosing.pop().unwrap_or_default());
                nodes.push(Node::Group(group));
            }
            (TokenKind::Symbol, symbol) => nodes.push(Node::Symbol(symbol.to_owned())),
            (TokenKind::Word, _) => nodes.push(Node::Word(token.name(text))),
            // Only PostgreSQL distinguishes the case of quoted names.
            (TokenKind::Quoted, written) if engine == SqlEngine::Postgres => {
                nodes.push(Node::Quoted(written.trim_matches('"').to_owned()));
            }
            (TokenKind::Quoted, _) => nodes.push(Node::Quoted(token.name(text))),
            _ => nodes.push(Node::Value),
        }
    }
    nodes
}

/// An entry of a `WITH` or `FROM` clause.
struct Source<'a> {
    name: Option<&'a str>,
    alias: Option<&'a str>,
    columns: Columns,
}

/// The common table expressions that a query can see, innermost last.
#[derive(Default)]
struct Scope<'a> {
    defined: Vec<Source<'a>>,
}

impl<'a> Scope<'a> {
    fn query(&mut self, nodes: &'a [Node]) -> Columns {
        let (with, select) = split_around(nodes, nodes.iter().position(|node| node.is("select")));
        let outer_count = self.defined.len();
        for definition in skip(with, &["with", "recursive"]).split(|node| node.is(",")) {
            let (name, columns) = match definition {
                [name, Node::Group(list), ..] => (name, listed(list)),
                [name, .., Node::Group(query)] => (name, self.query(query)),
                _ => continue,
            };
            self.defined.push(Source { name: name.name(), alias: None, columns });
        }
        let columns = self.select(select);
        self.defined.truncate(outer_count);
        columns
    }

    /// Returns the columns of the clauses that follow the keyword `SELECT`.
    fn select(&mut self, nodes: &'a [Node]) -> Columns {
        let nodes = match skip(nodes, &["all", "distinct"]) {
            [on, Node::Group(_), rest @ ..] if on.is("on") => rest,
            nodes => nodes,
        };
        let nodes = nodes.split(|node| node.is_any(&LATER_CLAUSES)).next().unwrap_or_default();
        let starts_from = |pair: &[Node]| pair[1].is("from") && !pair[0].is("distinct");
        let from_index = nodes.windows(2).position(starts_from).map(|index| index + 1);
        let (list, from) = split_around(nodes, from_index);
        let entries = from.split(|node| node.is_any(&[",", "join"]));
        let sources: Vec<_> = entries.filter_map(|entry| self.source(entry)).collect();
        list.split(|node| node.is(",")).flat_map(|item| selected(item, &sources)).collect()
    }

    fn source(&mut self, entry: &'a [Node]) -> Option<Source<'a>> {
        let (table, rest) = skip(entry, &["lateral"]).split_first()?;
        let rest = skip(rest, &["as"]);
        let columns = match (table, rest) {
            (_, [alias, Node::Group(list), ..]) if !alias.is_any(&["on", "using"]) => listed(list),
            (Node::Group(query), _) => self.query(query),
            _ => self.table(table.name()?),
        };
        Some(Source { name: table.name(), alias: rest.first().and_then(Node::name), columns })
    }

    fn table(&self, name: &str) -> Columns {
        if let Some(source) = self.defined.iter().rfind(|source| source.name == Some(name)) {
            return source.columns.clone();
        }
        let columns = published::find(name).into_iter().flat_map(|table| table.subject_columns);
        // These tables have an `owner`, but their rows are not owners.
        let has_own_id = matches!(name, "repositories" | "usage_changes");
        columns.copied().chain(has_own_id.then_some("id")).collect()
    }
}

/// Returns the columns of one item of a `SELECT` list.
fn selected(item: &[Node], sources: &[Source<'_>]) -> Columns {
    let columns_of = |source: &Source<'_>| source.columns.clone();
    let unqualified = match item {
        [star] if star.is("*") => return sources.iter().flat_map(columns_of).collect(),
        [table, _, star] if star.is("*") => {
            let is_named =
                |source: &&Source<'_>| [source.name, source.alias].contains(&table.name());
            return sources.iter().filter(is_named).flat_map(columns_of).collect();
        }
        [_, dot, rest @ ..] if dot.is(".") => rest,
        _ => item,
    };
    match unqualified {
        [] | [.., Node::Symbol(_), _] => Columns::new(),
        [.., operator, _] if operator.is_any(&OPERATORS) => Columns::new(),
        [.., name] => listed(std::slice::from_ref(name)),
    }
}

fn listed(names: &[Node]) -> Columns {
    let is_listed = |column: &&str| names.iter().any(|node| node.name() == Some(*column));
    IDENTIFYING_COLUMNS.into_iter().filter(is_listed).collect()
}

/// Removes optional keywords from the start.
fn skip<'a>(nodes: &'a [Node], keywords: &[&str]) -> &'a [Node] {
    &nodes[nodes.iter().take_while(|node| node.is_any(keywords)).count()..]
}

/// Returns the nodes before and after a keyword. Without one, all come before.
fn split_around(nodes: &[Node], keyword: Option<usize>) -> (&[Node], &[Node]) {
    keyword.map_or((nodes, &[]), |index| (&nodes[..index], &nodes[index + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let text = format!("{}SELECT 1{}", "SELECT * FROM (".repeat(15_000), ")".repeat(15_000));
        assert_eq!(derive(&text, 0, SqlEngine::Sqlite), None);
    }

    proptest! {
        #[test]
        fn arbitrary_tokens_never_panic(
            text in "((select|with|from|as|join|on|distinct|key|replicas|[(),.*1]) ){0,20}",
        ) {
            derive(&text, 0, SqlEngine::Postgres);
        }
    }
}
