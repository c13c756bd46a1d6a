//! Push history: the log of a repository or of the fleet, and outcome counts that reveal a high
//! abort rate.

use std::ops::RangeInclusive;

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefCommand;

use crate::engine::values::Ids;
use crate::report::rows::PushState;
use crate::{Database, DatabaseError, Result};

/// Maximum number of ref updates returned per push of a page. A push may have 100,000.
const MAX_LISTED_COMMANDS: i64 = 20;

/// An entry of the push log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushRecord {
    pub id: i64,
    pub repository_id: RepositoryId,
    pub state: PushState,
    /// The repository version before the push.
    pub base_version: i64,
    /// The coordinating router.
    pub router: String,
    /// The user who pushed, or the operator who changed the refs.
    pub pusher: String,
    /// See [`PushOrigin`](super::PushOrigin).
    pub address: Option<String>,
    pub credential: Option<String>,
    /// The process that recovered the push, if any.
    pub recovered_by: Option<String>,
    /// Why an open push cannot be recovered automatically.
    pub undecided: Option<String>,
    /// The selected ref updates.
    pub commands: Vec<RefCommand>,
    /// Total number of ref updates.
    pub changes: i64,
    pub opened_at: Timestamp,
    pub closed_at: Option<Timestamp>,
}

/// A [`PushRecord`] whose ref updates are still JSON text.
#[derive(sqlx_macros::FromRow)]
struct PushRecordRow {
    id: i64,
    repository_id: RepositoryId,
    state: String,
    base_version: i64,
    router: String,
    pusher: String,
    address: Option<String>,
    credential: Option<String>,
    recovered_by: Option<String>,
    undecided: Option<String>,
    commands: Option<String>,
    changes: i64,
    opened_at: Timestamp,
    closed_at: Option<Timestamp>,
}

/// Selects the ref updates of each push. A push that has none left is still returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandFilter {
    /// Omits the updates of other refs.
    pub ref_name: Option<String>,
    /// Omits the creation of refs.
    pub existing_only: bool,
    /// Maximum number of ref updates per push.
    pub limit: i64,
}

impl CommandFilter {
    /// Selects every ref update.
    pub const ALL: Self = Self { ref_name: None, existing_only: false, limit: i64::MAX };
    /// Selects as many ref updates as a listing shows.
    pub const FIRST: Self =
        Self { ref_name: None, existing_only: false, limit: MAX_LISTED_COMMANDS };
}

/// Selects pushes from a repository's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter {
    pub ids: RangeInclusive<i64>,
    pub limit: i64,
    pub committed_only: bool,
}

impl LogFilter {
    /// Selects the newest push.
    pub const fn latest() -> Self {
        Self { ids: 0..=i64::MAX, limit: 1, committed_only: false }
    }

    /// Selects one push.
    pub const fn one(id: i64) -> Self {
        Self { ids: id..=id, ..Self::latest() }
    }

    /// Selects up to `limit` pushes with IDs below `before`.
    pub const fn page(before: i64, limit: i64) -> Self {
        Self { ids: 0..=before.saturating_sub(1), limit, committed_only: false }
    }
}

/// Selects closed pushes from all repositories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetLogFilter<'a> {
    pub pusher: Option<&'a str>,
    /// The earliest closing time.
    pub since: Timestamp,
    /// The closing time from which pushes are omitted.
    pub until: Timestamp,
    /// The last push of the previous page.
    pub before: Option<i64>,
    pub limit: i64,
}

/// Returns the IDs of the selected pushes of a repository, newest first.
pub async fn search_log(
    db: &Database,
    repository: RepositoryId,
    filter: &LogFilter,
) -> Result<Vec<i64>> {
    db.read(
        r"/* pushes::search_log */
          SELECT id
            FROM pushes
           WHERE repository_id = $1
             AND id BETWEEN $2 AND $3
             AND (state = 'committed' OR NOT $5)
           ORDER BY id DESC
           LIMIT $4",
    )
    .bind(repository)
    .bind(filter.ids.start())
    .bind(filter.ids.end())
    .bind(filter.limit)
    .bind(filter.committed_only)
    .scalars()
    .await
}

/// Returns the IDs of the selected pushes, the most recently closed first. Reads only one range of
/// an index, however many repositories and pushes exist.
pub async fn search_fleet_log(db: &Database, filter: &FleetLogFilter<'_>) -> Result<Vec<i64>> {
    // The exclusive upper bound on `(closed_at, id)`.
    let mut end = (filter.until, 0_i64);
    if let Some(before) = filter.before {
        let closed_at = closing_time(db, before).await?;
        end = end.min((closed_at, before));
    }
    let (end_closed_at, end_id) = end;

    match filter.pusher {
        Some(pusher) => {
            db.read(
                r"/* pushes::search_by_pusher */
                  SELECT id
                    FROM pushes
                   WHERE pusher = $5
                     AND closed_at >= $1
                     AND (closed_at, id) < ($2, $3)
                   ORDER BY closed_at DESC, id DESC
                   LIMIT $4",
            )
            .bind(filter.since)
            .bind(end_closed_at)
            .bind(end_id)
            .bind(filter.limit)
            .bind(pusher)
            .scalars()
            .await
        }
        None => {
            db.read(
                r"/* pushes::search_by_time */
                  SELECT id
                    FROM pushes
                   WHERE closed_at >= $1
                     AND (closed_at, id) < ($2, $3)
                   ORDER BY closed_at DESC, id DESC
                   LIMIT $4",
            )
            .bind(filter.since)
            .bind(end_closed_at)
            .bind(end_id)
            .bind(filter.limit)
            .scalars()
            .await
        }
    }
}

/// Returns when the push `before`, which is a page's cursor, was closed.
async fn closing_time(db: &Database, before: i64) -> Result<Timestamp> {
    let closed_at: Option<Timestamp> = db
        .read(
            r"/* pushes::log_position */
              SELECT closed_at
                FROM pushes
               WHERE id = $1
                 AND closed_at IS NOT NULL",
        )
        .bind(before)
        .optional_scalar()
        .await?;
    closed_at.ok_or_else(|| {
        DatabaseError::Rejected(format!(
            "cannot list the pushes before {before}: the log has no such finished push"
        ))
    })
}

/// Returns the pushes with these IDs in the same order, omitting unknown IDs.
pub async fn read(db: &Database, ids: &[i64], commands: &CommandFilter) -> Result<Vec<PushRecord>> {
    let sql = db.engine().sql(
        r"/* pushes::read, sqlite */
          SELECT u.id, repository_id, state, base_version, router, pusher, recovered_by, undecided,
                 address, credential, opened_at, closed_at, json_array_length(commands) AS changes,
                 (SELECT json_group_array(json(value))
                    FROM (SELECT c.value
                            FROM json_each(u.commands) c
                           WHERE ($2 = '' OR c.value->>'name' = $2)
                             AND (c.value->>'old' IS NOT NULL OR NOT $3)
                           LIMIT $4)) AS commands
            FROM json_each($1) wanted
           CROSS JOIN pushes u
           WHERE u.id = wanted.value
           ORDER BY wanted.key",
        r"/* pushes::read, postgres */
          SELECT u.id, repository_id, state, base_version, router, pusher, recovered_by, undecided,
                 address, credential, opened_at, closed_at,
                 CAST(jsonb_array_length(commands) AS BIGINT) AS changes,
                 (SELECT CAST(jsonb_agg(value) AS TEXT)
                    FROM (SELECT value
                            FROM jsonb_array_elements(u.commands)
                           WHERE ($2 = '' OR value->>'name' = $2)
                             AND (value->>'old' IS NOT NULL OR NOT $3)
                           LIMIT $4) AS selected) AS commands
            FROM unnest(CAST($1 AS BIGINT[])) WITH ORDINALITY AS wanted (id, place)
            JOIN pushes u ON u.id = wanted.id
           ORDER BY wanted.place",
    );
    let ids = Ids(ids.to_vec());
    let ref_name = commands.ref_name.as_deref().unwrap_or_default();
    let rows: Vec<PushRecordRow> = db
        .read(sql)
        .bind(&ids)
        .bind(ref_name)
        .bind(commands.existing_only)
        .bind(commands.limit)
        .fetch_all()
        .await?;
    rows.into_iter().map(decode_row).collect()
}

fn decode_row(row: PushRecordRow) -> Result<PushRecord> {
    // PostgreSQL's `jsonb_agg` returns NULL if no update was selected.
    let json = row.commands.as_deref().unwrap_or("[]");
    let commands = serde_json::from_str(json).map_err(|error| {
        DatabaseError::InvalidData(format!("invalid ref updates in push {}: {error}", row.id))
    })?;
    // The other pushes of a batch are open for as long as its first push is.
    let keyword =
        if row.state == "batched" { PushState::Open.as_str() } else { row.state.as_str() };
    let state = keyword.parse::<PushState>().map_err(|error| {
        DatabaseError::InvalidData(format!("invalid state of push {}: {error}", row.id))
    })?;

    Ok(PushRecord {
        commands,
        id: row.id,
        repository_id: row.repository_id,
        state,
        base_version: row.base_version,
        router: row.router,
        pusher: row.pusher,
        address: row.address,
        credential: row.credential,
        recovered_by: row.recovered_by,
        undecided: row.undecided,
        changes: row.changes,
        opened_at: row.opened_at,
        closed_at: row.closed_at,
    })
}
