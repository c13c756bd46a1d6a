//! A repository's push history, for display.

use crate::{Database, DatabaseError, SqlContext, Result, on};
use trued_model::Millis;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefCommand;

/// Maximum number of ref updates returned per push. A push may have 100,000.
const MAX_LISTED_COMMANDS: i64 = 20;

/// Summary of one push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushRecord {
    /// Push ID.
    pub id: i64,
    /// `open`, `committed` or `aborted`.
    pub state: String,
    /// The repository version before the push.
    pub base_version: i64,
    /// The coordinating router.
    pub router: String,
    /// The process that recovered the push, if any.
    pub recovered_by: Option<String>,
    /// Why an open push cannot be recovered automatically.
    pub undecided: Option<String>,
    /// The first ref updates.
    pub commands: Vec<RefCommand>,
    /// Total number of ref updates.
    pub changes: i64,
    /// When the push was opened.
    pub opened_at: Millis,
    /// When the push was closed.
    pub closed_at: Option<Millis>,
}

#[derive(sqlx::FromRow)]
struct PushRecordRow {
    id: i64,
    state: String,
    base_version: i64,
    router: String,
    recovered_by: Option<String>,
    undecided: Option<String>,
    commands: Option<String>,
    changes: i64,
    opened_at: Millis,
    closed_at: Option<Millis>,
}

/// Returns a repository's pushes with IDs below `before`, newest first.
///
/// # Errors
/// Fails if a row cannot be decoded, or on a database error.
pub async fn list_history(db: &Database, repository: RepositoryId, before: i64, limit: i64) -> Result<Vec<PushRecord>> {
    let sql = db.engine().sql(
        "/* pushes::list_history, sqlite */ SELECT id, state, base_version, router, settled_by, undecided, opened_at, closed_at, \
                (SELECT json_group_array(json(value)) FROM (SELECT value FROM json_each(commands) LIMIT $4)) AS commands, \
                json_array_length(commands) AS changes \
           FROM pushes WHERE repository_id = $1 AND id < $2 ORDER BY id DESC LIMIT $3",
        "/* pushes::list_history, postgres */ SELECT id, state, base_version, router, settled_by, undecided, opened_at, closed_at, \
                (SELECT CAST(jsonb_agg(value) AS TEXT) FROM (SELECT value FROM jsonb_array_elements(commands) LIMIT $4) first) AS commands, \
                CAST(jsonb_array_length(commands) AS BIGINT) AS changes \
           FROM pushes WHERE repository_id = $1 AND id < $2 ORDER BY id DESC LIMIT $3",
    );
    let rows: Vec<PushRecordRow> = on!(db, p => sqlx::query_as(sql)
        .bind(repository).bind(before).bind(limit).bind(MAX_LISTED_COMMANDS).fetch_all(p).await)
    .sql_context("reading a repository's pushes")?;
    rows.into_iter().map(decode_row).collect()
}

fn decode_row(row: PushRecordRow) -> Result<PushRecord> {
    let commands = serde_json::from_str(row.commands.as_deref().unwrap_or("[]"));
    let invalid = |error| DatabaseError::InvalidData(format!("invalid ref updates in push {}: {error}", row.id));
    Ok(PushRecord {
        commands: commands.map_err(invalid)?,
        id: row.id,
        state: row.state,
        base_version: row.base_version,
        router: row.router,
        recovered_by: row.recovered_by,
        undecided: row.undecided,
        changes: row.changes,
        opened_at: row.opened_at,
        closed_at: row.closed_at,
    })
}
