//! Finds the work that a goal has left, and the work that its repairs cause for other goals.

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::finding::{Deferral, FindingState};

use crate::{Database, Result};

/// Open findings that are in the same situation.
#[derive(Debug, sqlx_macros::FromRow)]
pub struct OpenWork {
    pub state: FindingState,
    pub deferral: Option<Json<Deferral>>,
    /// Whether they only wait for an evaluation to close them.
    pub is_repaired: bool,
    /// The fewest failed attempts of any of them.
    pub tries: i32,
    pub findings: i64,
}

/// Returns the findings of `goal` that need a repair. Unless it is `cause` itself, only those count
/// for whose repository a finding of `cause` has closed since the given time.
pub async fn open_work(
    db: &Database,
    goal: &str,
    cause: &str,
    since: Timestamp,
) -> Result<Vec<OpenWork>> {
    db.read(
        r"/* report::convergence::open_work */
          SELECT n.state, n.deferral, n.repaired_at IS NOT NULL AS is_repaired,
                 min(n.tries) AS tries, count(*) AS findings
            FROM findings n
           WHERE n.goal = $1
             AND n.repair IS NOT NULL
             AND (n.goal = $2 OR (SELECT count(*)
                                    FROM finding_history h
                                   WHERE h.repository_id = n.repository_id
                                     AND h.closed_at >= $3
                                     AND h.goal = $2) > 0)
           GROUP BY n.state, n.deferral, n.repaired_at IS NOT NULL
           ORDER BY n.deferral IS NOT NULL, findings DESC
           LIMIT 1000",
    )
    .bind(goal)
    .bind(cause)
    .bind(since)
    .fetch_all()
    .await
}

/// Returns when a finding of the goal last closed, unless that was before `since`.
pub async fn last_closed(db: &Database, goal: &str, since: Timestamp) -> Result<Option<Timestamp>> {
    db.read(
        r"/* report::convergence::last_closed */
          SELECT closed_at
            FROM finding_history
           WHERE closed_at >= $2 AND goal = $1
           ORDER BY closed_at DESC
           LIMIT 1",
    )
    .bind(goal)
    .bind(since)
    .optional_scalar()
    .await
}

/// Whether a quarantined copy remains where this strict rule forbids it, or may remain because the
/// rules of `revision` have not yet run on every repository.
pub async fn has_forbidden_copy(db: &Database, rule: &str, revision: i64) -> Result<bool> {
    db.read(
        r"/* report::convergence::has_forbidden_copy */
          SELECT EXISTS (SELECT 1 FROM forbidden_copies WHERE rule = $1)
                 OR (SELECT value FROM counters WHERE name = 'swept_revision') < $2",
    )
    .bind(rule)
    .bind(revision)
    .scalar()
    .await
}
