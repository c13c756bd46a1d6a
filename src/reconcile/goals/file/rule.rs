//! Decides how a placement rule can be enforced, and refuses one that cannot be.
//!
//! Rules are asked about replicas that do not exist yet, by replacing the view `placements`. A
//! query that learns about replicas in any other way would be misread.

use trued_model::goal::SubjectKind;
use trued_model::published::is_published;

use super::{Goal, GoalKind};
use crate::SqlEngine;
use crate::diagnostic::Diagnostic;
use crate::sql::unquoted;
use crate::token::{TokenKind, tokenize};
use crate::value::ParamValue;
use tree::Node;

mod row_rule;
mod tree;

/// What a rule's verdict on a replica depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleShape {
    /// No other replica.
    Row,
    /// Possibly other replicas.
    Relational,
    /// Relational, and the query groups or partitions by fileserver alone.
    PerFileserver,
}

/// What a rule may read. None of the others tells where a repository is stored.
const READABLE: [&str; 16] = [
    "placements",
    "clock",
    "counters",
    "failure_domains",
    "features",
    "fileserver_labels",
    "fileserver_status",
    "fileservers",
    "fleet_settings",
    "lfs_objects",
    "mirrors",
    "owner_usage",
    "racks",
    "repositories",
    "repository_labels",
    "traffic",
];

/// These have no row for a repository that is being created, so a strict rule may not read them.
const FILLED_LATER: [&str; 4] = ["lfs_objects", "mirrors", "owner_usage", "traffic"];

impl Goal {
    /// Whether this is a placement rule whose verdict on a replica may depend on other replicas.
    pub fn is_relational(&self) -> bool {
        self.shape != RuleShape::Row
    }

    /// Returns the query's strings and text parameters, which hint at what it selects.
    pub fn constants(&self, engine: SqlEngine) -> Vec<&str> {
        let tokens = tokenize(&self.sql, 0, engine).unwrap_or_default();
        let literals = tokens.iter().filter(|token| token.kind == TokenKind::Text);
        let params = self.params.values().filter_map(|value| match value {
            ParamValue::Text(text) => Some(text.as_str()),
            _ => None,
        });
        literals.map(|token| unquoted(token.text(&self.sql))).chain(params).collect()
    }
}

/// Sets the shape of a placement rule. One that returns repositories is made to return a replica of
/// each, which the planner may exchange for another.
pub(super) fn classify(goal: &mut Goal, engine: SqlEngine) -> Result<(), Diagnostic> {
    if goal.kind != GoalKind::Placement {
        return Ok(());
    }
    let start = goal.query.file_offset(0);
    let refuse = |message: &str| Err(Diagnostic::new(start, message));
    let query = tree::parse(&goal.text, start, engine)?;
    if !tree::mentions(&query, &["placements"]) {
        return refuse("a placement rule requires a query that reads the view `placements`");
    }
    check_relations(&query, false, Vec::new())?;
    if goal.is_strict
        && let Some(name) = FILLED_LATER.into_iter().find(|name| tree::mentions(&query, &[name]))
    {
        return refuse(&format!(
            "a strict rule must hold from a repository's creation, when {name} has no row for \
             it; select repositories by name, owner or label"
        ));
    }

    goal.shape = match row_rule::prove(&query) {
        Ok(()) => RuleShape::Row,
        Err(row_rule::OTHER_COLUMNS) if goal.subject == SubjectKind::Repository => {
            return refuse(
                "the rule does not say which replica is misplaced: return fileserver_id",
            );
        }
        Err(reason) if goal.is_strict => {
            return refuse(&format!(
                "a strict rule must judge each replica alone, but this one {reason}, so it may \
                 relate replicas; use `kind: placement`, or one SELECT from `placements` with a \
                 WHERE clause"
            ));
        }
        Err(_) if groups_by_fileserver(&query) => RuleShape::PerFileserver,
        Err(_) => RuleShape::Relational,
    };
    if goal.subject == SubjectKind::Repository {
        goal.subject = SubjectKind::Replica;
        // With min(), or without + 0, the engines may not find the repository by index.
        goal.query.surround(
            r"SELECT *
                FROM (SELECT r.*,
                             (SELECT p.fileserver_id + 0
                                FROM placements p
                               WHERE p.repository_id = r.repository_id
                               ORDER BY 1
                               LIMIT 1) AS fileserver_id
                        FROM (",
            r") AS r) AS named
               WHERE fileserver_id IS NOT NULL",
        );
    }
    Ok(())
}

/// Rejects relations that would bypass the replacement of `placements`. `is_from` says that `nodes`
/// begin inside a `FROM` clause, and `defined` lists the visible common table expressions.
fn check_relations<'a>(
    nodes: &'a [Node],
    mut is_from: bool,
    mut defined: Vec<&'a str>,
) -> Result<(), Diagnostic> {
    let (definitions, body) = tree::split_with(nodes);
    for definition in definitions {
        if definition.name.is("placements") {
            let message = "a placement rule cannot redefine `placements`: choose another name";
            return Err(Diagnostic::new(definition.name.offset, message));
        }
        check_relations(definition.query, false, defined.clone())?;
        defined.push(&definition.name.text);
    }

    let mut is_relation = is_from;
    for (index, node) in body.iter().enumerate() {
        check_relations(&node.children, is_relation, defined.clone())?;
        let name = node.text.as_str();
        if is_relation && body.get(index + 1).is_some_and(|next| next.is(".")) {
            let message = format!("a placement rule cannot name a schema: remove `{name}.`");
            return Err(Diagnostic::new(node.offset, message));
        }
        let is_hidden = is_published(name) && !READABLE.contains(&name);
        if is_relation && is_hidden && !defined.contains(&name) {
            let message = format!(
                "a placement rule cannot read tables of replicas or their state, such as {name}, \
                 because it also runs on placements that do not exist yet; it can read {}",
                READABLE.join(", ")
            );
            return Err(Diagnostic::new(node.offset, message));
        }

        let starts_from = tree::starts_from(body, index);
        is_from = starts_from || (is_from && !node.is_any(&tree::CLAUSES));
        is_relation = starts_from || node.is_any(&["join", "table"]) || (is_from && node.is(","));
    }
    Ok(())
}

fn groups_by_fileserver(nodes: &[Node]) -> bool {
    (0..nodes.len()).any(|index| match &nodes[index..] {
        [verb, by, rest @ ..] if verb.is_any(&["group", "partition"]) && by.is("by") => {
            let keys = rest.split(|node| node.is_any(&tree::CLAUSES)).next().unwrap_or_default();
            keys.split(|node| node.is(",")).all(|key| {
                let key = selected_by_position(&nodes[..index], key).unwrap_or(key);
                key.last().is_some_and(|column| column.is_any(&["fileserver_id", "fileserver"]))
            })
        }
        _ => groups_by_fileserver(&nodes[index].children),
    })
}

/// Resolves a key such as the `1` of `GROUP BY 1` in the last select list of `before`.
fn selected_by_position<'a>(before: &'a [Node], key: &[Node]) -> Option<&'a [Node]> {
    let [position] = key else { return None };
    let index = position.text.parse::<usize>().ok()?.checked_sub(1)?;
    let select = before.rsplit(|node| node.is("select")).next()?;
    select.split(|node| node.is_any(&[",", "from"])).nth(index)
}
