//! Cheap probes for changes that justify evaluating a goal ahead of its schedule.
//!
//! Every probe reads at most 1,000 index entries. A change that a probe misses waits for the
//! scheduled evaluation. All `since` arguments are milliseconds by the database's clock.

use super::{Database, Result, SqlContext, on};
use trued_model::{DurationMs, Timestamp};

/// Returns the start of the period that the last evaluation of `goal` did not cover, at most
/// `max_age` milliseconds ago.
///
/// # Errors
/// Fails on a database error.
pub async fn unseen_since(db: &Database, goal: &str, max_age: DurationMs) -> Result<Timestamp> {
    let (now, evaluated_at): (Timestamp, Option<Timestamp>) = on!(db, p => sqlx::query_as(
        "/* triggers::unseen_since */ SELECT now, (SELECT evaluated_at FROM goal_states \
         WHERE goal = $1) FROM clock",
    )
    .bind(goal).fetch_one(p).await)
    .sql_context("reading the time of a goal's last evaluation")?;
    // A change becomes visible at its commit, shortly after its timestamp.
    Ok((evaluated_at.unwrap_or(0) - 1000).max(now - max_age))
}

/// Whether a reachable replica fell out of sync, or an out-of-sync replica became reachable.
///
/// # Errors
/// Fails on a database error.
pub async fn any_replica_stale(db: &Database, since: Timestamp) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* triggers::replica_stale */ SELECT EXISTS (SELECT 1 FROM \
            (SELECT fileserver_id, state, out_of_sync_since FROM replicas WHERE NOT in_sync \
              ORDER BY repository_id, fileserver_id LIMIT 1000) r CROSS JOIN fileservers f \
          WHERE f.id = r.fileserver_id AND f.health = 'online' AND r.state IN ('live', 'leaving') \
            AND (r.out_of_sync_since > $1 OR f.health_since > $1))",
    )
    .bind(since).fetch_one(p).await)
    .sql_context("probing for stale replicas")
}

/// Whether a replica was flagged for verification.
///
/// # Errors
/// Fails on a database error.
pub async fn any_replica_flagged(db: &Database, since: Timestamp) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* triggers::replica_flagged */ SELECT EXISTS (SELECT 1 FROM (SELECT found, since \
         FROM inventory_drift LIMIT 1000) i WHERE i.found = 'changed' AND i.since > $1)",
    )
    .bind(since).fetch_one(p).await)
    .sql_context("probing for flagged replicas")
}

/// Whether a finding of `goal` was repaired in a repository that is receiving pushes. Such a
/// finding must close promptly: if the condition recurs first, the repair counts as ineffective.
///
/// # Errors
/// Fails on a database error.
pub async fn any_repaired_under_load(db: &Database, goal: &str, since: Timestamp) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* triggers::repaired_under_load */ SELECT EXISTS (SELECT 1 FROM (SELECT repository_id \
         FROM pushes WHERE closed_at > $2 ORDER BY closed_at DESC LIMIT 1000) u \
         WHERE (SELECT max(CASE WHEN f.goal = $1 THEN f.repaired_at END) FROM findings f \
         WHERE f.repository_id = u.repository_id) > $2)",
    )
    .bind(goal).bind(since).fetch_one(p).await)
    .sql_context("probing for repaired findings")
}

/// Whether `goal` has fewer than 100 findings, one of which was repaired. With a larger backlog,
/// repairs finish all the time and would keep the goal under constant evaluation.
///
/// # Errors
/// Fails on a database error.
pub async fn repaired_in_small_backlog(
    db: &Database,
    goal: &str,
    since: Timestamp,
) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* triggers::repaired_in_small_backlog */ SELECT count(*) < 100 \
         AND COALESCE(max(repaired_at), 0) > $2 FROM (SELECT repaired_at FROM findings \
         WHERE goal = $1 ORDER BY subject LIMIT 100) f",
    )
    .bind(goal).bind(since).fetch_one(p).await)
    .sql_context("probing for repaired findings")
}

/// Whether one repository received more than 20 pushes, each of which adds a pack.
///
/// # Errors
/// Fails on a database error.
pub async fn any_push_burst(db: &Database, since: Timestamp) -> Result<bool> {
    on!(db, p => sqlx::query_scalar(
        "/* triggers::push_burst */ SELECT EXISTS (SELECT 1 FROM (SELECT repository_id \
         FROM pushes WHERE closed_at > $1 ORDER BY closed_at DESC LIMIT 1000) u \
         GROUP BY u.repository_id HAVING count(*) > 20)",
    )
    .bind(since).fetch_one(p).await)
    .sql_context("probing for bursts of pushes")
}
