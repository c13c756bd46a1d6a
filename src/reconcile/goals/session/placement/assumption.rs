//! Shows a placement rule a change that has not been made, in the same way as a new repository.

use std::fmt::Write as _;

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::labels::LabelChange;
use trued_model::published;

use super::new_repository::{bind, schema};
use crate::contract::subject_columns;
use crate::session::GoalError;
use crate::session::statement::{Statement, id_list};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// Relations that are replaced, or that contain neither zones nor names of repositories.
const PREDICTABLE: [&str; 7] = [
    "clock",
    "fileserver_labels",
    "fileservers",
    "placements",
    "racks",
    "repositories",
    "repository_labels",
];

/// A change to the data that placement rules select by. No list may be empty.
#[derive(Debug, Clone, Copy)]
pub enum Assumption<'a> {
    FileserverLabels {
        ids: &'a [i64],
        change: &'a LabelChange,
    },
    RepositoryLabels {
        ids: &'a [i64],
        change: &'a LabelChange,
    },
    Zone {
        racks: &'a [String],
        zone: Option<&'a str>,
    },
    /// A rename or an undelete.
    Name {
        id: RepositoryId,
        name: &'a str,
    },
}

impl Assumption<'_> {
    /// Whether the change can make a difference to the rule.
    pub fn concerns(self, rule: &Goal) -> bool {
        match self {
            Self::FileserverLabels { .. } => rule.reads("fileserver_labels"),
            Self::RepositoryLabels { .. } => rule.reads("repository_labels"),
            Self::Zone { .. } | Self::Name { .. } => true,
        }
    }

    /// Returns a goal for the rows of the relabelled subjects: as they are, or else as they would
    /// be. Returns `None` unless this is a change of labels.
    pub fn relabelled_rows(self, goal: &Goal, is_made: bool, engine: SqlEngine) -> Option<Goal> {
        let (owner, ids, change) = match self {
            Self::FileserverLabels { ids, change } => ("fileserver", ids, change),
            Self::RepositoryLabels { ids, change } => ("repository", ids, change),
            Self::Zone { .. } | Self::Name { .. } => return None,
        };
        let mut narrowed = Goal { batch: None, ..goal.clone() };
        let mut prefix = "SELECT * FROM (".to_owned();
        if is_made {
            let bind = |text: &str| {
                let number = narrowed.query.names.len() + 1;
                let name = format!("label {number}");
                narrowed.params.insert(name.clone(), ParamValue::Text(text.to_owned()));
                narrowed.query.names.push(name);
                format!("CAST(${number} AS TEXT)")
            };
            let rows = labels(bind, schema(engine), owner, ids, change);
            prefix = format!("WITH {owner}_labels AS NOT MATERIALIZED ({rows}) {prefix}");
        }
        let column = format!("{owner}_id");
        let filter = if subject_columns(goal.subject).contains(&column.as_str()) {
            format!("WHERE {column} IN ({})", id_list(ids.iter().copied()))
        } else {
            String::new()
        };
        narrowed.query.surround(&prefix, &format!("\n) AS g {filter}"));
        Some(narrowed)
    }

    /// Returns the rule's query over `source`, which completes a `FROM` clause for placements.
    pub(super) fn statement(
        self,
        rule: &Goal,
        source: &str,
        now: Timestamp,
        engine: SqlEngine,
    ) -> Result<Statement, GoalError> {
        let schema = schema(engine);
        let mut statement = Statement::written(rule, now)?;
        let mut name_column = "repository".to_owned();
        let mut owner_column = "owner".to_owned();
        let mut zone_column = "zone".to_owned();
        let (table, rows) = match self {
            Self::FileserverLabels { ids, change } => {
                let bind = |text: &str| bind(&mut statement, text);
                ("fileserver_labels", labels(bind, schema, "fileserver", ids, change))
            }
            Self::RepositoryLabels { ids, change } => {
                let bind = |text: &str| bind(&mut statement, text);
                ("repository_labels", labels(bind, schema, "repository", ids, change))
            }
            Self::Zone { racks, zone } => {
                check_is_predictable(rule)?;
                let racks = bind_list(&mut statement, racks.iter());
                let zone = zone.map_or_else(|| "NULL".into(), |zone| bind(&mut statement, zone));
                let of = |rack| format!("CASE WHEN {rack} IN ({racks}) THEN {zone} ELSE zone END");
                zone_column = of("rack");
                ("racks", format!("SELECT id, name, {} AS zone FROM {schema}racks", of("name")))
            }
            Self::Name { id: RepositoryId(id), name } => {
                check_is_predictable(rule)?;
                name_column = bind(&mut statement, name);
                owner_column = bind(&mut statement, published::owner_of(name));
                // A rule that reads another column fails, so its result is unknown, not wrong.
                let rows = format!(
                    r"SELECT id, kind, object_format, bytes, replication_factor, version, parent_id,
                             created_at, last_pushed_at, last_read_at, last_used_at,
                             CASE WHEN id = {id} THEN {name_column} ELSE name END AS name,
                             CASE WHEN id = {id} THEN {owner_column} ELSE owner END AS owner,
                             CASE WHEN id <> {id} THEN removed_at END AS removed_at
                        FROM {schema}repositories"
                );
                ("repositories", rows)
            }
        };
        let placements = format!(
            r"SELECT repository_id, {name_column} AS repository, {owner_column} AS owner, parent_id,
                     bytes, replication_factor, fileserver_id, fileserver, rack,
                     {zone_column} AS zone, created_at, last_pushed_at, last_read_at, last_used_at
                FROM {source}"
        );
        Ok(statement.replace_view(table, &rows).replace_view("placements", &placements))
    }
}

/// A view keeps reading the real tables, whatever replaces them in the statement.
fn check_is_predictable(rule: &Goal) -> Result<(), GoalError> {
    match published::names().find(|name| rule.reads(name) && !PREDICTABLE.contains(name)) {
        Some(name) => Err(GoalError::unavailable(format!("it reads {name}"))),
        None => Ok(()),
    }
}

/// Returns the query for all labels of one kind of `owner` after the change.
fn labels(
    mut bind: impl FnMut(&str) -> String,
    schema: &str,
    owner: &str,
    ids: &[i64],
    change: &LabelChange,
) -> String {
    let keys: Vec<_> =
        change.remove.iter().chain(change.set.0.keys()).map(|key| bind(key)).collect();
    let keys = keys.join(", ");
    let mut rows = format!(
        r"SELECT {owner}_id, key, value
            FROM {schema}{owner}_labels
           WHERE NOT ({owner}_id IN ({}) AND key IN ({keys}))",
        id_list(ids.iter().copied())
    );
    let owners: Vec<_> = ids.iter().map(|id| format!("(CAST({id} AS BIGINT))")).collect();
    let owners = owners.join(", ");
    for (key, value) in &change.set.0 {
        let label = format!("{}, {}", bind(key), bind(value));
        let _ = write!(rows, " UNION ALL SELECT column1, {label} FROM (VALUES {owners}) AS owners");
    }
    rows
}

fn bind_list<'a>(statement: &mut Statement, texts: impl Iterator<Item = &'a String>) -> String {
    texts.map(|text| bind(statement, text)).collect::<Vec<_>>().join(", ")
}
