//! The tokens of a query, nested by their parentheses.

use crate::SqlEngine;
use crate::diagnostic::Diagnostic;
use crate::sql::unquoted;
use crate::token::{TokenKind, tokenize};

/// Bounds the recursion of everything that walks the tree.
const MAX_DEPTH: usize = 64;

/// Keywords that start a clause other than `FROM`.
pub(super) const CLAUSES: [&str; 11] = [
    "select",
    "values",
    "where",
    "group",
    "having",
    "window",
    "order",
    "limit",
    "union",
    "except",
    "intersect",
];

/// A token, or a pair of parentheses with its contents.
#[derive(Debug)]
pub(super) struct Node {
    /// In lower case, and without the quotes of an identifier.
    pub(super) text: String,
    pub(super) offset: usize,
    pub(super) children: Vec<Self>,
}

impl Node {
    pub(super) fn is(&self, text: &str) -> bool {
        self.text == text
    }

    pub(super) fn is_any(&self, texts: &[&str]) -> bool {
        texts.contains(&self.text.as_str())
    }
}

/// Nests a query whose parentheses are known to be balanced.
pub(super) fn parse(source: &str, from: usize, engine: SqlEngine) -> Result<Vec<Node>, Diagnostic> {
    let mut enclosing = Vec::new();
    let mut nodes: Vec<Node> = Vec::new();
    for token in tokenize(source, from, engine)? {
        let offset = token.start;
        if token.is_symbol(source, "(") {
            if enclosing.len() == MAX_DEPTH {
                return Err(Diagnostic::new(
                    offset,
                    "the rule's parentheses are nested too deeply",
                ));
            }
            enclosing.push(std::mem::take(&mut nodes));
        } else if token.is_symbol(source, ")") {
            let children = std::mem::replace(&mut nodes, enclosing.pop().unwrap_or_default());
            nodes.push(Node { text: "()".to_owned(), offset, children });
        } else if !token.is_symbol(source, ";") {
            let name = token.name(source);
            if token.kind == TokenKind::Quoted && CLAUSES.contains(&name.as_str()) {
                let message = format!("a placement rule cannot use the keyword `{name}` as a name");
                return Err(Diagnostic::new(offset, message));
            }
            // SQLite accepts a string as the name of a table.
            let may_be_table = nodes.last().is_some_and(|before| {
                before.is_any(&["from", "join"]) || (before.is(",") && name == "'placements'")
            });
            let is_table = token.kind == TokenKind::Text && may_be_table;
            let text = if is_table { unquoted(&name).to_owned() } else { name };
            nodes.push(Node { text, offset, children: Vec::new() });
        }
    }
    Ok(nodes)
}

/// Returns the indexes of the nodes that name or contain one of the relations. The qualifier of a
/// column does not count.
pub(super) fn mentioning(nodes: &[Node], relations: &[&str]) -> Vec<usize> {
    let is_mention = |index: &usize| {
        let node = &nodes[*index];
        let is_qualifier = nodes.get(index + 1).is_some_and(|next| next.is("."));
        (node.is_any(relations) && !is_qualifier) || mentions(&node.children, relations)
    };
    (0..nodes.len()).filter(is_mention).collect()
}

pub(super) fn mentions(nodes: &[Node], relations: &[&str]) -> bool {
    !mentioning(nodes, relations).is_empty()
}

/// Tells a `FROM` clause from `IS DISTINCT FROM` and `extract(… FROM …)`.
pub(super) fn starts_from(nodes: &[Node], index: usize) -> bool {
    let before = &nodes[..index];
    nodes[index].is("from")
        && before.last().is_some_and(|node| !node.is("distinct"))
        && before.iter().any(|node| node.is("select"))
}

/// A common table expression.
pub(super) struct Definition<'a> {
    pub(super) name: &'a Node,
    pub(super) renames_columns: bool,
    pub(super) query: &'a [Node],
}

/// Splits a query into the definitions of its `WITH` clause, if any, and the rest.
pub(super) fn split_with(nodes: &[Node]) -> (Vec<Definition<'_>>, &[Node]) {
    let mut definitions = Vec::new();
    let mut rest = nodes;
    while let [separator, tail @ ..] = rest
        && separator.is(if definitions.is_empty() { "with" } else { "," })
        && let Some(name) = tail.iter().find(|node| !node.is("recursive"))
        && let Some(keyword) = tail
            .windows(2)
            .position(|pair| pair[0].is_any(&["as", "materialized"]) && pair[1].is("()"))
    {
        definitions.push(Definition {
            name,
            renames_columns: tail[..keyword].iter().any(|node| node.is("()")),
            query: &tail[keyword + 1].children,
        });
        rest = &tail[keyword + 2..];
    }
    (definitions, rest)
}
