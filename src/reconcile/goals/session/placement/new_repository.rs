//! Shows a placement rule a repository that does not exist yet.
//!
//! Sessions are read-only, so nothing is inserted. Instead, common table expressions replace the
//! relations that the rule reads. The name and the labels are untrusted, and always bound.

use std::fmt::Write as _;

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::placement::NewRepository;

use crate::session::GoalError;
use crate::session::statement::Statement;
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// The repository has no ID yet. Real ones are positive.
pub(super) const ID: RepositoryId = RepositoryId(0);

/// Returns the statement that lists each `fileserver_id` that the rule forbids.
pub(super) fn statement(
    rule: &Goal,
    repository: &NewRepository,
    now: Timestamp,
    engine: SqlEngine,
) -> Result<Statement, GoalError> {
    let mut statement = Statement::written(rule, now)?;
    let id = integer(ID.0);
    let name = bind(&mut statement, &repository.name);
    let bytes = integer(repository.bytes.as_u64());
    let factor = integer(repository.replication_factor);
    let now = integer(now.as_millis());
    let never = integer("NULL");
    let schema = schema(engine);

    let placements = format!(
        r"SELECT {id} AS repository_id, {name} AS repository, {bytes} AS bytes,
                 {factor} AS replication_factor, f.id AS fileserver_id, f.name AS fileserver,
                 k.name AS rack, k.zone, {now} AS created_at, {never} AS last_pushed_at,
                 {never} AS last_read_at, {now} AS last_used_at
            FROM fileservers f
            JOIN racks k ON k.id = f.rack_id"
    );
    statement = statement.replace_view("placements", &placements);

    // The other repositories stay visible, because a rule may compare the new one with them.
    if rule.reads("repositories") {
        let object_format = bind(&mut statement, &repository.object_format.to_string());
        // The join adds all remaining columns, which are NULL for the new repository. It can only
        // be on columns that are never NULL.
        let repositories = format!(
            r"SELECT *
                FROM (SELECT id, name, kind, object_format, bytes, replication_factor, version,
                             created_at, last_used_at
                        FROM {schema}repositories
                       UNION ALL
                      SELECT {id}, {name}, CAST('repository' AS TEXT), {object_format}, {bytes},
                             {factor}, CAST(1 AS BIGINT), {now}, {now}) AS known
             NATURAL LEFT JOIN {schema}repositories"
        );
        statement = statement.replace_view("repositories", &repositories);
    }

    if rule.reads("repository_labels") && !repository.labels.is_empty() {
        let mut labels = format!("SELECT repository_id, key, value FROM {schema}repository_labels");
        for (key, value) in &repository.labels.0 {
            let key = bind(&mut statement, key);
            let value = bind(&mut statement, value);
            let _ = write!(labels, " UNION ALL SELECT {id}, {key}, {value}");
        }
        statement = statement.replace_view("repository_labels", &labels);
    }

    Ok(statement.wrap(
        "SELECT DISTINCT CAST(fileserver_id AS BIGINT) AS fileserver_id FROM",
        &format!("WHERE repository_id = {}", ID.0),
    ))
}

/// Returns the prefix that names a real table inside the expression that replaces it. SQLite takes
/// an unqualified name for a recursive reference.
pub(super) const fn schema(engine: SqlEngine) -> &'static str {
    match engine {
        SqlEngine::Sqlite => "main.",
        SqlEngine::Postgres => "",
    }
}

/// Formats a literal with the type of the real column, so that the engines keep using indexes.
fn integer(value: impl std::fmt::Display) -> String {
    format!("CAST({value} AS BIGINT)")
}

/// Adds a value to the statement and returns the expression that reads it.
pub(super) fn bind(statement: &mut Statement, text: &str) -> String {
    statement.values.push(ParamValue::Text(text.to_owned()));
    format!("CAST(${} AS TEXT)", statement.values.len())
}
