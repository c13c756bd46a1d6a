//! Inputs for backlog forecasts: each goal's recent evaluations and the deferral reasons of its
//! ready findings.

use super::super::{Database, DatabaseError, Result, on};
use trued_model::finding::Deferral;
use trued_model::forecast::BacklogSample;

/// Evaluations per goal used for a forecast. This is one hour at the default schedule.
const FORECAST_EVALUATIONS: i64 = 30;
/// Number of findings sampled for deferral reasons.
const DEFERRAL_SAMPLE_SIZE: i64 = 1_000;

/// Returns the recent successful evaluations of each goal that has findings, ordered by goal and
/// time. Counts that are only lower bounds are excluded.
///
/// # Errors
/// Fails on a database error.
pub async fn recent_evaluations(db: &Database) -> Result<Vec<(String, Vec<BacklogSample>)>> {
    let rows: Vec<(String, i64, i64, i64, i64)> = on!(db, p => sqlx::query_as(
        "/* report::trend::evaluations */
         SELECT e.goal, e.started_at, e.findings, e.closed, e.opened FROM goal_states g CROSS JOIN evaluations e
          WHERE e.goal = g.goal AND g.findings > 0 AND NOT g.is_lower_bound AND e.error IS NULL AND NOT e.is_lower_bound
            AND e.id >= (SELECT min(l.id) FROM (SELECT x.id FROM evaluations x WHERE x.goal = g.goal
                                                 ORDER BY x.id DESC LIMIT $1) AS l)
          ORDER BY g.goal, e.id",
    )
    .bind(FORECAST_EVALUATIONS)
    .fetch_all(p)
    .await)
    .map_err(|source| DatabaseError::Sql { context: "reading recent evaluations", source })?;
    let mut goals: Vec<(String, Vec<BacklogSample>)> = Vec::new();
    for (goal, at, left, completed, added) in rows {
        let point = BacklogSample { at, left, completed, added };
        match goals.last_mut().filter(|(last, _)| *last == goal) {
            Some((_, recent_evaluations)) => recent_evaluations.push(point),
            None => goals.push((goal, vec![point])),
        }
    }
    Ok(goals)
}

/// Returns the most common deferral of a goal's ready findings, or `None` if none is deferred.
///
/// # Errors
/// Fails on a database error.
pub async fn top_deferral(db: &Database, goal: &str) -> Result<Option<Deferral>> {
    let top: Option<(String, i64)> = on!(db, p => sqlx::query_as(
        "/* report::trend::common_deferral */
         SELECT s.why, count(*) AS many FROM (SELECT CAST(deferral AS TEXT) AS why FROM findings
                  WHERE state = 'ready' AND goal = $1 AND deferral IS NOT NULL LIMIT $2) s
          GROUP BY s.why ORDER BY many DESC, s.why LIMIT 1",
    )
    .bind(goal)
    .bind(DEFERRAL_SAMPLE_SIZE)
    .fetch_optional(p)
    .await)
    .map_err(|source| DatabaseError::Sql {
        context: "reading a goal's deferral reasons",
        source,
    })?;
    Ok(top.and_then(|(reason, _)| serde_json::from_str(&reason).ok()))
}
