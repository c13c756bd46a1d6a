//! Proves that a query is a row rule: each row that it returns stems from one row of `placements`,
//! depends on no other, and has that row's IDs. Whatever is not understood fails the proof.

use super::tree::{self, Node};

/// Why the proof failed. Completes the sentence "this rule …".
pub(super) type Doubt = &'static str;

const SEVERAL_READS: Doubt = "reads `placements` more than once";
const NOT_A_SOURCE: Doubt = "reads `placements` in a condition or an outer join";
const COMBINES_ROWS: Doubt = "groups, ranks, limits or subtracts placements";
pub(super) const OTHER_COLUMNS: Doubt = "does not plainly return the IDs of `placements`";

const COMBINING_CLAUSES: [&str; 8] =
    ["group", "having", "window", "limit", "offset", "fetch", "except", "intersect"];

/// SQLite's. Without `GROUP BY`, PostgreSQL rejects any aggregate beside the plain IDs.
const AGGREGATES: [&str; 9] =
    ["avg", "count", "group_concat", "max", "median", "min", "string_agg", "sum", "total"];

/// Words that can follow a relation and are not its alias.
const AFTER_RELATION: [&str; 8] = [",", "cross", "inner", "join", "left", "natural", "on", "using"];

/// The positions of `repository_id` and `fileserver_id` in a select list.
type IdColumns = [usize; 2];

pub(super) fn prove(query: &[Node]) -> Result<(), Doubt> {
    prove_query(query, vec!["placements"])
}

/// `sources` names the relations whose rows each stand for one placement.
fn prove_query<'a>(nodes: &'a [Node], mut sources: Vec<&'a str>) -> Result<(), Doubt> {
    let (definitions, body) = tree::split_with(nodes);
    for (index, definition) in definitions.iter().enumerate() {
        let name = definition.name.text.as_str();
        if sources.contains(&name) {
            return Err(SEVERAL_READS);
        }
        if !tree::mentions(definition.query, &sources) {
            continue;
        }
        // A definition can refer to itself and to later ones.
        if definitions[..=index].iter().any(|earlier| tree::mentions(earlier.query, &[name])) {
            return Err(SEVERAL_READS);
        }
        if definition.renames_columns {
            return Err(NOT_A_SOURCE);
        }
        prove_inner(definition.query, &sources)?;
        sources.push(name);
    }

    let mut layouts = Vec::new();
    for branch in body.split(|node| node.is("union")) {
        layouts.push(prove_select(branch, &sources)?);
    }
    if layouts.windows(2).all(|pair| pair[0] == pair[1]) { Ok(()) } else { Err(OTHER_COLUMNS) }
}

/// A subquery that drops the IDs can only serve to compare placements.
fn prove_inner(nodes: &[Node], sources: &[&str]) -> Result<(), Doubt> {
    prove_query(nodes, sources.to_vec()).map_err(|doubt| match doubt {
        OTHER_COLUMNS => "reads `placements` in a subquery that does not return both IDs",
        other => other,
    })
}

fn prove_select(nodes: &[Node], sources: &[&str]) -> Result<IdColumns, Doubt> {
    let source = match tree::mentioning(nodes, sources)[..] {
        [] => return Err(OTHER_COLUMNS),
        [index] => index,
        _ => return Err(SEVERAL_READS),
    };
    let from = (0..source).find(|index| tree::starts_from(nodes, *index)).ok_or(NOT_A_SOURCE)?;
    let end = (from..nodes.len()).find(|index| nodes[*index].is_any(&tree::CLAUSES));
    let end = end.unwrap_or(nodes.len());
    let is_joined = nodes[source - 1].is_any(&["join", ","])
        && !nodes[source - 2].is_any(&["left", "outer", "natural"]);
    let is_first = source == from + 1;
    if source > end
        || !(is_first || is_joined)
        || nodes[from..end].iter().any(|node| node.is_any(&["right", "full"]))
    {
        return Err(NOT_A_SOURCE);
    }

    let keywords = nodes.iter().take_while(|node| node.is_any(&["all", "select", "distinct"]));
    let list = &nodes[keywords.count()..from];
    let is_distinct_on = list.first().is_some_and(|node| node.is("on"));
    if is_distinct_on
        || aggregates(list)
        || nodes.iter().any(|node| node.is_any(&COMBINING_CLAUSES))
    {
        return Err(COMBINES_ROWS);
    }
    if nodes[source].is("()") {
        prove_inner(&nodes[source].children, sources)?;
    }

    let after = nodes[source + 1..end].iter().take_while(|node| !node.is_any(&AFTER_RELATION));
    let alias = match after.filter(|node| !node.is("as")).collect::<Vec<_>>()[..] {
        [] => &nodes[source],
        [alias] => alias,
        _ => return Err(OTHER_COLUMNS),
    };
    let select = Select { list, joins: &nodes[from..end], alias: &alias.text, is_first };
    Ok([select.position_of("repository_id")?, select.position_of("fileserver_id")?])
}

/// Whether expressions contain an aggregate or a window function, outside their subqueries.
fn aggregates(nodes: &[Node]) -> bool {
    let is_aggregate = |name: &Node| name.is_any(&AGGREGATES) || name.text.contains("_group_");
    let is_subquery = nodes.first().is_some_and(|node| node.is_any(&["select", "with"]));
    !is_subquery
        && (nodes.windows(2).any(|pair| is_aggregate(&pair[0]) && pair[1].is("()"))
            || nodes.iter().any(|node| node.is("over") || aggregates(&node.children)))
}

/// A `SELECT` with one source of placements.
struct Select<'a> {
    list: &'a [Node],
    joins: &'a [Node],
    /// The source's name.
    alias: &'a str,
    /// Whether the source comes first in the `FROM` clause.
    is_first: bool,
}

impl Select<'_> {
    /// Finds the first result column of this name, which must be that of the source.
    fn position_of(&self, column: &str) -> Result<usize, Doubt> {
        let mut items = self.list.split(|node| node.is(",")).enumerate();
        let (position, item) = items
            .find(|(_, item)| item.last().is_some_and(|name| name.is_any(&[column, "*"])))
            .ok_or(OTHER_COLUMNS)?;
        let own = [self.alias, ".", column];
        let is_own = match texts(item).as_slice() {
            ["*"] => self.is_first,
            [_] => true,
            [table, ".", "*"] => *table == self.alias,
            [name, "as", _] => *name == column,
            [value @ .., "as", _] | value => value == own || self.equates(&own, value),
        };
        if is_own { Ok(position) } else { Err(OTHER_COLUMNS) }
    }

    /// Whether an inner join has the whole condition `left = right`.
    fn equates(&self, left: &[&str], right: &[&str]) -> bool {
        let spellings = [[left, &["="], right].concat(), [right, &["="], left].concat()];
        let inner = self.joins.split(|node| node.is("left")).next().unwrap_or_default();
        inner
            .split(|node| node.is_any(&AFTER_RELATION))
            .any(|part| part.iter().all(|node| !node.is("()")) && spellings.contains(&texts(part)))
    }
}

fn texts(nodes: &[Node]) -> Vec<&str> {
    nodes.iter().map(|node| node.text.as_str()).collect()
}
