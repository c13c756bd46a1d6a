//! Push history: a repository's pushes for display, and fleet-wide outcome counts that reveal a
//! high abort rate.

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefCommand;

use crate::{Database, DatabaseError, Result, SqlContext, on};

/// Maximum number of ref updates returned per push of a page. A push may have 100,000.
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
    /// The user who pushed, or the operator who changed the refs.
    pub pusher: String,
    /// The process that recovered the push, if any.
    pub recovered_by: Option<String>,
    /// Why an open push cannot be recovered automatically.
    pub undecided: Option<String>,
    /// The selected ref updates.
    pub commands: Vec<RefCommand>,
    /// Total number of ref updates.
    pub changes: i64,
    /// When the push was opened.
    pub opened_at: Timestamp,
    /// When the push was closed.
    pub closed_at: Option<Timestamp>,
}

/// A [`PushRecord`] whose ref updates are still JSON text.
#[derive(sqlx::FromRow)]
struct PushRecordRow {
    id: i64,
    state: String,
    base_version: i64,
    router: String,
    pusher: String,
    recovered_by: Option<String>,
    undecided: Option<String>,
    commands: Option<String>,
    changes: i64,
    opened_at: Timestamp,
    closed_at: Option<Timestamp>,
}

/// Selects pushes and their ref updates from a repository's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    /// The lowest and the highest push ID.
    pub ids: (i64, i64),
    /// Maximum number of pushes.
    pub limit: i64,
    /// Whether to omit open and aborted pushes.
    pub committed_only: bool,
    /// Omits the updates of other refs. A push that has none left is still returned.
    pub ref_name: Option<String>,
    /// Maximum number of ref updates per push.
    pub max_commands: i64,
}

impl LogFilter {
    /// Selects the newest push, with all ref updates.
    #[must_use]
    pub const fn latest() -> Self {
        let (ids, max_commands) = ((0, i64::MAX), i64::MAX);
        Self { ids, limit: 1, committed_only: false, ref_name: None, max_commands }
    }

    /// Selects one push, with all ref updates.
    #[must_use]
    pub fn one(id: i64) -> Self {
        Self { ids: (id, id), ..Self::latest() }
    }

    /// Selects up to `limit` pushes with IDs below `before`, each with its first ref updates.
    #[must_use]
    pub fn page(before: i64, limit: i64) -> Self {
        let ids = (0, before.saturating_sub(1));
        Self { ids, limit, max_commands: MAX_LISTED_COMMANDS, ..Self::latest() }
    }
}

/// Returns a repository's pushes with IDs below `before`, newest first.
///
/// # Errors
/// See [`read_log`].
pub async fn list_history(
    db: &Database,
    repository: RepositoryId,
    before: i64,
    limit: i64,
) -> Result<Vec<PushRecord>> {
    read_log(db, repository, &LogFilter::page(before, limit)).await
}

/// Returns the selected pushes of a repository, newest first.
///
/// # Errors
/// Fails if a row cannot be decoded, or on a database error.
pub async fn read_log(
    db: &Database,
    repository: RepositoryId,
    filter: &LogFilter,
) -> Result<Vec<PushRecord>> {
    let sql = db.engine().sql(
        "/* pushes::read_log, sqlite */ \
         SELECT id, state, base_version, router, pusher, recovered_by, undecided, opened_at, \
         closed_at, (SELECT json_group_array(json(value)) FROM (SELECT value \
         FROM json_each(commands) WHERE $6 = '' OR value->>'name' = $6 LIMIT $5)) AS commands, \
         json_array_length(commands) AS changes FROM pushes WHERE repository_id = $1 \
         AND id BETWEEN $2 AND $3 AND (state = 'committed' OR NOT $7) ORDER BY id DESC LIMIT $4",
        "/* pushes::read_log, postgres */ \
         SELECT id, state, base_version, router, pusher, recovered_by, undecided, opened_at, \
         closed_at, (SELECT CAST(jsonb_agg(value) AS TEXT) FROM (SELECT value \
         FROM jsonb_array_elements(commands) WHERE $6 = '' OR value->>'name' = $6 LIMIT $5) first) \
         AS commands, CAST(jsonb_array_length(commands) AS BIGINT) AS changes FROM pushes \
         WHERE repository_id = $1 AND id BETWEEN $2 AND $3 AND (state = 'committed' OR NOT $7) \
         ORDER BY id DESC LIMIT $4",
    );
    let ref_name = filter.ref_name.as_deref().unwrap_or_default();
    let rows: Vec<PushRecordRow> = on!(db, p => sqlx::query_as(sql)
        .bind(repository).bind(filter.ids.0).bind(filter.ids.1).bind(filter.limit)
        .bind(filter.max_commands).bind(ref_name).bind(filter.committed_only).fetch_all(p).await)
    .sql_context("reading a repository's pushes")?;
    rows.into_iter().map(decode_row).collect()
}

fn decode_row(row: PushRecordRow) -> Result<PushRecord> {
    let commands = serde_json::from_str(row.commands.as_deref().unwrap_or("[]"));
    let invalid = |error| {
        DatabaseError::InvalidData(format!("invalid ref updates in push {}: {error}", row.id))
    };
    Ok(PushRecord {
        commands: commands.map_err(invalid)?,
        id: row.id,
        state: if row.state == "batched" { "open".to_owned() } else { row.state },
        base_version: row.base_version,
        router: row.router,
        pusher: row.pusher,
        recovered_by: row.recovered_by,
        undecided: row.undecided,
        changes: row.changes,
        opened_at: row.opened_at,
        closed_at: row.closed_at,
    })
}

/// Sample size. A busy fleet closes far more pushes in ten minutes than each check needs to read.
const SAMPLE_SIZE: i64 = 1_000;

/// Outcome counts of recently closed pushes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecentPushCounts {
    /// Number of closed pushes.
    pub closed: i64,
    /// Number of aborted pushes.
    pub aborted: i64,
}

/// Counts the outcomes of the latest pushes that closed after `since`.
///
/// # Errors
/// Fails on a database error.
pub async fn recent_counts(db: &Database, since: Timestamp) -> Result<RecentPushCounts> {
    let (closed, aborted): (i64, i64) = on!(db, p => sqlx::query_as(
        "/* pushes::recent_counts */ SELECT count(*), CAST(COALESCE(sum(CASE WHEN state = \
         'aborted' THEN 1 ELSE 0 END), 0) AS BIGINT) FROM (SELECT state FROM pushes \
         WHERE closed_at > $1 ORDER BY closed_at DESC LIMIT $2) latest",
    )
    .bind(since).bind(SAMPLE_SIZE).fetch_one(p).await)
    .sql_context("counting push outcomes")?;
    Ok(RecentPushCounts { closed, aborted })
}
