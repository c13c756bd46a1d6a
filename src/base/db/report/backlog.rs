//! Counts and lists the backlog: the open findings that have a repair.

pub(crate) mod selective;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use trued_model::finding::{Deferral, FindingState, STALLED_AFTER};
use trued_model::id::FileserverId;
use trued_model::{Millis, Timestamp};

use crate::engine::values::Strings;
use crate::report::rows::BacklogRow;
use crate::{Database, Result};

/// A finding is failing once this many attempts have failed since it last made progress.
pub const FAILING_AFTER: i32 = 3;

/// The findings of one goal that are in one state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalBacklog {
    pub goal: String,
    pub repair: String,
    pub state: FindingState,
    pub count: i64,
    /// Number of those that are failing; see [`FAILING_AFTER`].
    pub failing: i64,
}

/// A row of the view `stalled_repairs`.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Stall {
    pub goal: String,
    pub repair: String,
    /// The earliest time at which one of the goal's findings became ready.
    pub ready_since: Timestamp,
}

/// Backlog size by state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BacklogCounts {
    /// Findings by goal and state.
    pub goals: Vec<GoalBacklog>,
    /// Time at which the oldest finding was opened.
    pub oldest: Option<Timestamp>,
    /// Ordered by repair, and then by the start of the stall.
    pub stalls: Vec<Stall>,
    /// By goal, the findings whose attempts have been unable to proceed for [`STALLED_AFTER`].
    pub long_waits: BTreeMap<String, i64>,
    /// The last error of one failing finding, of the first goal by name that has any.
    pub failure: Option<String>,
}

impl BacklogCounts {
    /// Number of findings in `state`.
    pub fn of(&self, state: FindingState) -> i64 {
        self.goals.iter().filter(|entry| entry.state == state).map(|entry| entry.count).sum()
    }

    pub fn total(&self) -> i64 {
        self.goals.iter().map(|entry| entry.count).sum()
    }

    fn add_row(&mut self, row: CountRow) {
        let CountRow { state, repair, goal, count, failing, oldest, long_waits, .. } = row;
        self.oldest = Some(self.oldest.unwrap_or(oldest).min(oldest));
        if long_waits > 0 && state != FindingState::Blocked {
            *self.long_waits.entry(goal.clone()).or_default() += long_waits;
        }
        self.goals.push(GoalBacklog { goal, repair, state, count, failing });
    }
}

/// Selects findings from the backlog. Unset fields match everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BacklogFilter {
    pub goal: Option<String>,
    /// Once its replicas no longer count, the findings of their repositories match too.
    pub fileserver: Option<String>,
    pub state: Option<FindingState>,
}

/// A [`BacklogFilter`] as parameters. An empty string matches everything.
pub(super) struct FilterValues<'a> {
    pub(super) goal: &'a str,
    pub(super) fileserver: &'a str,
    pub(super) state: &'a str,
}

impl BacklogFilter {
    pub(super) fn bind_values(&self) -> FilterValues<'_> {
        FilterValues {
            goal: self.goal.as_deref().unwrap_or_default(),
            fileserver: self.fileserver.as_deref().unwrap_or_default(),
            state: self.state.map_or("", FindingState::as_str),
        }
    }
}

/// Returns each fileserver ID that has open findings, with their number.
pub async fn by_fileserver(db: &Database) -> Result<Vec<(FileserverId, i64)>> {
    db.read(
        r"/* report::backlog::by_fileserver */
          SELECT fileserver_id, count(*)
            FROM findings
           WHERE fileserver_id IS NOT NULL
           GROUP BY fileserver_id
           ORDER BY fileserver_id",
    )
    .fetch_all()
    .await
}

#[derive(sqlx_macros::FromRow)]
struct CountRow {
    state: FindingState,
    repair: String,
    goal: String,
    count: i64,
    failing: i64,
    failing_id: Option<i64>,
    oldest: Timestamp,
    long_waits: i64,
}

/// Counts the backlog by state, and finds its oldest finding and its stalls.
pub async fn counts(db: &Database) -> Result<BacklogCounts> {
    let rows: Vec<CountRow> = db
        .read(
            r"/* report::backlog::counts */
              SELECT state, repair, goal,
                     count(*) AS count,
                     count(CASE WHEN tries >= $1 AND repaired_at IS NULL THEN 1 END) AS failing,
                     min(CASE WHEN tries >= $1 AND repaired_at IS NULL THEN id END) AS failing_id,
                     min(opened_at) AS oldest,
                     count(CASE WHEN waited_ms >= $2 THEN 1 END) AS long_waits
                FROM findings
               WHERE repair IS NOT NULL
               GROUP BY state, repair, goal
               ORDER BY state, repair, goal",
        )
        .bind(FAILING_AFTER)
        .bind(Millis::from(STALLED_AFTER))
        .fetch_all()
        .await?;

    let failing = rows.iter().filter_map(|row| Some((row.goal.clone(), row.failing_id?)));
    let first_failing = failing.min();
    let mut counts = BacklogCounts::default();
    for row in rows {
        counts.add_row(row);
    }
    let ready = counts.goals.iter().filter(|entry| entry.state == FindingState::Ready);
    let goals: Vec<_> = ready.map(|entry| entry.goal.clone()).collect();
    if !goals.is_empty() {
        counts.stalls = stalls(db, Strings(goals)).await?;
    }
    if let Some((_, id)) = first_failing {
        counts.failure = failure(db, id).await?;
    }
    Ok(counts)
}

async fn failure(db: &Database, finding_id: i64) -> Result<Option<String>> {
    db.read(
        r"/* report::backlog::failure */
          SELECT message
            FROM attempt_history
           WHERE finding_id = $1 AND outcome = 'failed'
           ORDER BY finished_at + 0 DESC
           LIMIT 1",
    )
    .bind(finding_id)
    .optional_scalar()
    .await
}

async fn stalls(db: &Database, goals: Strings) -> Result<Vec<Stall>> {
    db.read(
        r"/* report::backlog::stalls */
          SELECT goal, repair, ready_since
            FROM stalled_repairs
           WHERE goal {IN $1}
           ORDER BY repair, ready_since",
    )
    .bind(&goals)
    .fetch_all()
    .await
}

/// Returns up to `limit` IDs of matching open findings, ascending from `after`, for bulk actions.
pub async fn ids(
    db: &Database,
    filter: &BacklogFilter,
    after: i64,
    limit: i64,
) -> Result<Vec<i64>> {
    if let Some(shortlist) = selective::shortlist(db, filter).await? {
        return selective::matching_ids(db, filter, &shortlist, after, limit).await;
    }

    let FilterValues { goal, fileserver, state } = filter.bind_values();
    db.read(
        r"/* report::backlog::ids */
          SELECT n.id
            FROM findings n
           WHERE n.id > $5
             AND n.repair IS NOT NULL
             AND ($1 = '' OR n.goal = $1)
             AND ($2 = ''
                  OR COALESCE(n.fileserver_id,
                              (SELECT x.fileserver_id
                                 FROM replicas x
                                WHERE x.repository_id = n.repository_id
                                  AND x.fileserver_id = (SELECT id
                                                           FROM fileservers
                                                          WHERE name = $2
                                                            AND NOT counts_for_replication)))
                     = (SELECT id FROM fileservers WHERE name = $2))
             AND ($3 = '' OR n.state = $3)
           ORDER BY n.id
           LIMIT $4",
    )
    .bind(goal)
    .bind(fileserver)
    .bind(state)
    .bind(limit)
    .bind(after)
    .scalars()
    .await
}

/// Pagination cursor for the backlog, which is ordered by priority and then age. Formatted as
/// `PRIORITY.ID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogCursor {
    /// Priority. Higher values come first.
    pub priority: i32,
    pub id: i64,
}

impl fmt::Display for BacklogCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.priority, self.id)
    }
}

/// A string that is not a valid [`BacklogCursor`].
#[derive(Debug, thiserror::Error)]
#[error("invalid backlog cursor {0:?}: expected PRIORITY.ID, such as 500.17")]
pub struct ParseCursorError(String);

impl FromStr for BacklogCursor {
    type Err = ParseCursorError;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let invalid = || ParseCursorError(text.to_owned());
        let (priority, id) = text.split_once('.').ok_or_else(invalid)?;
        Ok(Self {
            priority: priority.parse().map_err(|_| invalid())?,
            id: id.parse().map_err(|_| invalid())?,
        })
    }
}

/// Lists up to `limit` backlog findings after the cursor, most urgent first.
pub async fn list(
    db: &Database,
    filter: &BacklogFilter,
    after: Option<BacklogCursor>,
    limit: i64,
) -> Result<Vec<BacklogRow>> {
    let after = after.unwrap_or(BacklogCursor { priority: i32::MAX, id: 0 });
    if let Some(shortlist) = selective::shortlist(db, filter).await? {
        let rows = selective::list(db, filter, &shortlist, after, limit).await?;
        return Ok(rows.into_iter().map(RawBacklogRow::decode).collect());
    }

    let FilterValues { goal, fileserver, state } = filter.bind_values();
    let rows: Vec<RawBacklogRow> = db
        .read(
            r"/* report::backlog::list */
              SELECT n.id, n.goal, n.subject,
                     COALESCE(r.removed_name, r.name) AS repository,
                     f.name AS fileserver,
                     n.repair, n.state, n.priority,
                     CAST(n.evidence AS TEXT) AS evidence,
                     n.reason,
                     CAST(n.explanation AS TEXT) AS deferral,
                     n.opened_at, n.tries, n.ineffective, n.next_at, a.progress
                FROM explained_findings n
                LEFT JOIN repositories r ON r.id = n.repository_id
                LEFT JOIN fileservers f ON f.id = n.fileserver_id
                LEFT JOIN attempts a ON a.finding_id = n.id
               WHERE n.repair IS NOT NULL
                 AND ($1 = '' OR n.goal = $1)
                 AND ($2 = ''
                      OR COALESCE(n.fileserver_id,
                                  (SELECT x.fileserver_id
                                     FROM replicas x
                                    WHERE x.repository_id = n.repository_id
                                      AND x.fileserver_id = (SELECT id
                                                               FROM fileservers
                                                              WHERE name = $2
                                                                AND NOT counts_for_replication)))
                         = (SELECT id FROM fileservers WHERE name = $2))
                 AND ($3 = '' OR n.state = $3)
                 AND n.priority <= $5
                 AND (n.priority < $5 OR n.id > $6)
               ORDER BY n.priority DESC, n.id
               LIMIT $4",
        )
        .bind(goal)
        .bind(fileserver)
        .bind(state)
        .bind(limit)
        .bind(after.priority)
        .bind(after.id)
        .fetch_all()
        .await?;
    Ok(rows.into_iter().map(RawBacklogRow::decode).collect())
}

/// Returns up to `limit` open findings of a goal in subject order, each with its evidence columns.
/// Includes report-only findings.
pub async fn of_goal(
    db: &Database,
    goal: &str,
    limit: i64,
) -> Result<Vec<(BacklogRow, serde_json::Value)>> {
    let rows: Vec<RawBacklogRow> = db
        .read(
            r"/* report::backlog::of_goal */
              SELECT n.id, n.goal, n.subject, n.repair, n.state, n.priority, n.reason,
                     (SELECT COALESCE(r.removed_name, r.name)
                        FROM repositories r
                       WHERE r.id = n.repository_id) AS repository,
                     (SELECT f.name FROM fileservers f WHERE f.id = n.fileserver_id) AS fileserver,
                     (SELECT a.progress FROM attempts a WHERE a.finding_id = n.id) AS progress,
                     CAST(n.evidence AS TEXT) AS evidence,
                     CAST(n.explanation AS TEXT) AS deferral,
                     n.opened_at, n.tries, n.ineffective, n.next_at
                FROM explained_findings n
               WHERE n.goal = $1
               ORDER BY n.subject
               LIMIT $2",
        )
        .bind(goal)
        .bind(limit)
        .fetch_all()
        .await?;
    Ok(rows.into_iter().map(RawBacklogRow::decode_with_evidence).collect())
}

/// A [`BacklogRow`] whose deferral and evidence are not decoded yet.
#[derive(sqlx_macros::FromRow)]
pub(super) struct RawBacklogRow {
    id: i64,
    goal: String,
    subject: String,
    repository: Option<String>,
    fileserver: Option<String>,
    repair: Option<String>,
    state: FindingState,
    priority: i32,
    reason: Option<String>,
    evidence: String,
    deferral: Option<String>,
    opened_at: Timestamp,
    tries: i32,
    ineffective: i32,
    next_at: Timestamp,
    progress: Option<String>,
}

impl RawBacklogRow {
    pub(super) fn decode(self) -> BacklogRow {
        self.decode_with_evidence().0
    }

    fn decode_with_evidence(self) -> (BacklogRow, serde_json::Value) {
        // Invalid evidence must not hide the finding or the rest of the list.
        let evidence: serde_json::Value = serde_json::from_str(&self.evidence)
            .inspect_err(|error| tracing::debug!(finding = self.id, %error, "invalid evidence"))
            .unwrap_or_default();
        let count = |column: &str| u32::try_from(evidence.get(column)?.as_u64()?).ok();
        // A deferral that a newer version wrote may not parse, and then counts as none.
        let deferral: Option<Deferral> =
            self.deferral.as_deref().and_then(|text| serde_json::from_str(text).ok());

        let row = BacklogRow {
            countable: count("countable"),
            replication_factor: count("replication_factor"),
            id: self.id,
            state: self.state,
            occupied_fileservers: deferral.and_then(|deferral| deferral.occupied_fileservers()),
            wait_reason: self.deferral.map(|text| describe_deferral(&text)),
            goal: self.goal,
            subject: self.subject,
            repository: self.repository,
            fileserver: self.fileserver,
            repair: self.repair,
            priority: self.priority,
            reason: self.reason,
            opened_at: self.opened_at,
            tries: self.tries,
            ineffective: self.ineffective,
            next_at: self.next_at,
            progress: self.progress,
        };
        (row, evidence)
    }
}

/// Formats a stored deferral. One written by a newer version is returned verbatim.
fn describe_deferral(text: &str) -> String {
    match serde_json::from_str::<Deferral>(text) {
        Ok(deferral) => deferral.to_string(),
        Err(_) => text.to_owned(),
    }
}
