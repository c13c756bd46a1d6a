//! Shows a placement rule a repository that does not exist yet.
//!
//! Sessions are read-only, so nothing is inserted. Instead, common table expressions replace the
//! relations that the rule reads. The name and the labels are untrusted, and always bound.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::{NewRepository, Shift};
use trued_model::published::owner_of;
use trued_model::recovery_hold::Location;

use super::trial;
use crate::session::GoalError;
use crate::session::statement::{MAX_FLEET_ROWS, Snapshot, Statement};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// The repository has no ID yet. Real ones are positive.
pub(in crate::session) const ID: RepositoryId = RepositoryId(0);

/// The columns of `repositories` that are known at creation. A rule that reads another one fails.
pub(in crate::session) const KNOWN_COLUMNS: &str = "id, name, owner, kind, object_format, bytes, \
    replication_factor, version, created_at, last_used_at, parent_id, last_pushed_at, \
    last_read_at, removed_at";

/// Returns the fileservers that the rule forbids for the repository.
///
/// A relational rule sees it on all of them at once, beside the real placements. That is right if
/// the rule compares it with other repositories, but not if it compares its replicas with each
/// other. So the answer counts only if a forbidden replica is also forbidden on its own.
pub(super) async fn forbidden<S: Snapshot>(
    snapshot: &mut S,
    rule: &Goal,
    repository: &NewRepository,
    location: Option<&Location>,
    now: Timestamp,
) -> Result<BTreeSet<FileserverId>, S::Error> {
    let placed_on = |ids: &BTreeSet<_>| statement(rule, repository, location, ids, now, S::ENGINE);
    if !rule.is_relational() {
        return read_ids(snapshot, rule, &placed_on(&BTreeSet::new())?).await;
    }
    let all = r"SELECT id AS fileserver_id
                  FROM fileservers";
    let all = read_ids(snapshot, rule, &Statement::internal(all, Vec::new())).await?;
    let forbidden = read_ids(snapshot, rule, &placed_on(&all)?).await?;
    let Some(&one) = forbidden.last() else { return Ok(forbidden) };
    let alone = read_ids(snapshot, rule, &placed_on(&BTreeSet::from([one]))?).await?;
    Ok(if alone.is_empty() { alone } else { forbidden })
}

async fn read_ids<S: Snapshot>(
    snapshot: &mut S,
    rule: &Goal,
    statement: &Statement,
) -> Result<BTreeSet<FileserverId>, S::Error> {
    let table = snapshot.read(rule, statement, MAX_FLEET_ROWS).await?;
    Ok(table.rows().filter_map(|row| row.integer("fileserver_id")).map(FileserverId).collect())
}

/// Returns the statement that lists each `fileserver_id` that the rule reports. A relational rule
/// sees the repository on `fileservers`, and a row rule on all.
fn statement(
    rule: &Goal,
    repository: &NewRepository,
    location: Option<&Location>,
    fileservers: &BTreeSet<FileserverId>,
    now: Timestamp,
    engine: SqlEngine,
) -> Result<Statement, GoalError> {
    let mut statement = Statement::written(rule, now)?;
    let id = integer(ID.0);
    let name = bind(&mut statement, &repository.name);
    let owner = bind(&mut statement, owner_of(&repository.name));
    let bytes = integer(repository.bytes.as_u64());
    let factor = integer(repository.replication_factor);
    let now = integer(now.as_millis());
    let never = integer("NULL");
    let schema = schema(engine);
    let object_format = bind(&mut statement, &repository.object_format.to_string());
    let parent = repository.parent_id.map_or_else(|| never.clone(), |parent| integer(parent.0));

    let new = format!(
        r"SELECT {id} AS id, {name} AS name, {owner} AS owner, CAST('repository' AS TEXT) AS kind,
                 {object_format} AS object_format, {bytes} AS bytes,
                 {factor} AS replication_factor, CAST(1 AS BIGINT) AS version,
                 {now} AS created_at, {now} AS last_used_at, {parent} AS parent_id,
                 {never} AS last_pushed_at, {never} AS last_read_at, {never} AS removed_at"
    );
    // The other repositories stay visible, because a rule may compare the new one with them.
    // SQLite uses indexes in a union only if each part has a FROM clause.
    let all = format!(
        r"SELECT {KNOWN_COLUMNS}
            FROM {schema}repositories
           UNION ALL
          {new}
            FROM (SELECT 1) AS one"
    );

    if rule.reads("repositories") {
        statement = statement.replace_view("repositories", &all);
    }

    let placements = if rule.is_relational() {
        let add = |to: &FileserverId| Shift { repository: ID, from: None, to: Some(*to) };
        let shifts: Vec<_> = fileservers.iter().map(add).collect();
        trial::placements(&format!("({all})"), &shifts, engine)
    } else {
        trial::everywhere(&format!("({new})"))
    };
    statement = statement.replace_view("placements", &placements);

    if rule.reads("repository_labels") && !repository.labels.is_empty() {
        let mut labels = format!("SELECT repository_id, key, value FROM {schema}repository_labels");
        for (key, value) in &repository.labels.0 {
            let key = bind(&mut statement, key);
            let value = bind(&mut statement, value);
            let _ = write!(labels, " UNION ALL SELECT {id}, {key}, {value}");
        }
        statement = statement.replace_view("repository_labels", &labels);
    }

    if let Some(location) = location {
        statement = assume_location(statement, location, schema);
    }

    // With DISTINCT, SQLite would read the union of all repositories in full.
    let distinct = if rule.is_relational() { "" } else { "DISTINCT" };
    Ok(statement.wrap(
        &format!("SELECT {distinct} CAST(fileserver_id AS BIGINT) AS fileserver_id FROM"),
        &format!("WHERE repository_id = {}", ID.0),
    ))
}

/// Fills in the labels and zones that fileservers lack.
fn assume_location(mut statement: Statement, location: &Location, schema: &str) -> Statement {
    let mut labels = format!("SELECT fileserver_id, key, value FROM {schema}fileserver_labels");
    for (key, value) in &location.labels.0 {
        let key = bind(&mut statement, key);
        let value = bind(&mut statement, value);
        let _ = write!(
            labels,
            r" UNION ALL
              SELECT id, {key}, {value}
                FROM fileservers
               WHERE id NOT IN (SELECT fileserver_id
                                  FROM {schema}fileserver_labels
                                 WHERE key = {key})"
        );
    }
    if let Some(zone) = &location.zone {
        let zone = bind(&mut statement, zone);
        let racks = format!("SELECT id, name, COALESCE(zone, {zone}) AS zone FROM {schema}racks");
        statement = statement.replace_view("racks", &racks);
    }
    statement.replace_view("fileserver_labels", &labels)
}

/// Returns the prefix that names a real table inside the expression that replaces it. SQLite takes
/// an unqualified name for a recursive reference.
pub(in crate::session) const fn schema(engine: SqlEngine) -> &'static str {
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
