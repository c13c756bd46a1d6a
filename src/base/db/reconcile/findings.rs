//! Findings: merging evaluation results, promoting due findings, recording deferrals, and bulk
//! operator actions.
//!
//! No query here reads the whole backlog. A dispatch round reads the head of each priority class by
//! index, and unchanged rows are not written.
//!
//! An operator action (retry or change of priority) affects only the given findings, not any that
//! opened since. It is audited in the same transaction, with the count and the filter that selected
//! them.

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::attempt::FactorChange;
use trued_model::audit::AuditAction;
use trued_model::finding::{Deferral, Finding, PriorityClass};
use trued_model::id::{FindingId, RepositoryId};

use crate::access::audit::AuditEvent;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::webhook_events::fleet::{FindingChange, add_findings};
use crate::{Database, Result};

pub use merge::{FLOOD_THRESHOLD, FindingMerge, MergeParams, MergeSummary};

mod merge;

/// Whether a dispatch round would have no attempt to watch, no finding to start or release, and no
/// stored cause to check a circuit breaker.
pub async fn is_dispatch_idle(db: &Database) -> Result<bool> {
    // Each `ORDER BY` selects a partial index, whatever the query planner estimates.
    db.read(
        r"/* findings::is_dispatch_idle */
          SELECT (SELECT max(id) FROM attempts) IS NULL
             AND (SELECT id
                    FROM findings
                   WHERE state = 'ready'
                   ORDER BY priority_class, repair
                   LIMIT 1) IS NULL
             AND (SELECT id
                    FROM findings
                   WHERE state = 'held'
                   ORDER BY held_by
                   LIMIT 1) IS NULL
             AND ((SELECT next_at
                     FROM findings
                    WHERE state = 'waiting' AND repair IS NOT NULL AND repaired_at IS NULL
                    ORDER BY next_at
                    LIMIT 1) <= (SELECT now FROM clock)) IS NOT TRUE
             AND NOT EXISTS (SELECT 1 FROM circuit_breakers)
             AND NOT EXISTS (SELECT 1 FROM fleet_settings WHERE recovery_hold IS NOT NULL)
             AND NOT EXISTS (SELECT 1
                               FROM fileservers
                              WHERE intent <> 'retire'
                                AND (health <> 'online' OR NOT counts_for_replication))",
    )
    .scalar()
    .await
}

/// Makes due findings ready: up to `limit` last-replica findings first, then up to `limit` others.
/// Returns their number.
pub async fn promote_due(db: &Database, limit: i64) -> Result<u64> {
    // Usually nothing is due, so check without a write lock. Fetch the first row instead of using
    // `EXISTS`: a query planner that expects many matches would scan the whole table.
    let due: Option<Timestamp> = db
        .read(
            r"/* findings::first_due */
              SELECT first.next_at
                FROM (SELECT next_at
                        FROM findings
                       WHERE state = 'waiting'
                         AND repair IS NOT NULL
                         AND repaired_at IS NULL
                       ORDER BY next_at
                       LIMIT 1) AS first
               WHERE first.next_at <= (SELECT now FROM clock)",
        )
        .optional_scalar()
        .await?;
    if due.is_none() {
        return Ok(0);
    }
    retry_conflicts(|| try_promote(db, limit)).await
}

async fn try_promote(db: &Database, limit: i64) -> Result<u64> {
    // If a crash loses this commit, the findings are still due and are promoted again.
    let mut tx = Tx::begin_non_durable(db).await?;
    let last_replicas = promote_last_replicas(&mut tx, limit).await?;
    let sql = r"/* findings::promote_due */
        UPDATE findings
           SET state = 'ready', deferral = NULL
         WHERE id {IN (SELECT id
                         FROM findings
                        WHERE state = 'waiting'
                          AND repair IS NOT NULL
                          AND repaired_at IS NULL
                          AND next_at <= (SELECT now FROM clock)
                        ORDER BY next_at
                        LIMIT $1
                         {FOR UPDATE SKIP LOCKED})}";
    let promoted = tx.query(sql).bind(limit).execute().await?;
    tx.commit().await?;
    Ok(last_replicas + promoted)
}

/// Promotes last-replica findings separately, so that other due findings never delay them.
async fn promote_last_replicas(tx: &mut Tx, limit: i64) -> Result<u64> {
    // Class -1 is `PriorityClass::LastReplica`. The literal matches the index `findings_due_last`.
    let sql = r"/* findings::promote_last_replicas */
        UPDATE findings
           SET state = 'ready', deferral = NULL
         WHERE id {IN (SELECT id
                         FROM findings
                        WHERE state = 'waiting'
                          AND repair IS NOT NULL
                          AND repaired_at IS NULL
                          AND priority_class = -1
                          AND next_at <= (SELECT now FROM clock)
                        ORDER BY next_at
                        LIMIT $1
                         {FOR UPDATE SKIP LOCKED})}";
    tx.query(sql).bind(limit).execute().await
}

/// Returns each `(priority class, repair)` pair that has ready findings, ordered by class ID and
/// then repair name.
pub async fn ready_classes(db: &Database) -> Result<Vec<(PriorityClass, String)>> {
    // Skip scan: one or two index lookups per pair, regardless of the number of findings.
    let sql = db.engine().sql(
        r"/* findings::ready_classes, sqlite */
          WITH RECURSIVE firsts (id) AS (
            SELECT (SELECT id
                      FROM findings
                     WHERE state = 'ready' AND repair IS NOT NULL
                     ORDER BY priority_class, repair
                     LIMIT 1)
             UNION ALL
            SELECT COALESCE((SELECT n.id
                               FROM findings n
                              WHERE n.state = 'ready'
                                AND n.priority_class = f.priority_class
                                AND n.repair > f.repair
                              ORDER BY n.repair
                              LIMIT 1),
                            (SELECT n.id
                               FROM findings n
                              WHERE n.state = 'ready'
                                AND n.priority_class > f.priority_class
                                AND n.repair IS NOT NULL
                              ORDER BY n.priority_class, n.repair
                              LIMIT 1))
              FROM firsts
             CROSS JOIN findings f
             WHERE f.id = firsts.id
          )
          SELECT f.priority_class, f.repair
            FROM firsts
           CROSS JOIN findings f
           WHERE f.id = firsts.id",
        r"/* findings::ready_classes, postgres */
          WITH RECURSIVE firsts (priority_class, repair) AS (
            (SELECT priority_class, repair
               FROM findings
              WHERE state = 'ready' AND repair IS NOT NULL
              ORDER BY priority_class, repair
              LIMIT 1)
             UNION ALL
            SELECT n.priority_class, n.repair
              FROM firsts l
             CROSS JOIN LATERAL (SELECT f.priority_class, f.repair
                                   FROM findings f
                                  WHERE f.state = 'ready'
                                    AND f.repair IS NOT NULL
                                    AND (f.priority_class, f.repair) > (l.priority_class, l.repair)
                                  ORDER BY f.priority_class, f.repair
                                  LIMIT 1) n
          )
          SELECT priority_class, repair
            FROM firsts",
    );
    db.read(sql).fetch_all().await
}

/// JSON form of a `(priority class, repair)` pair.
#[derive(serde::Serialize)]
struct ClassRow<'a> {
    priority_class: i64,
    repair: &'a str,
}

/// Returns the `by_priority` most urgent and the `oldest` oldest ready findings of each `(priority
/// class, repair)` pair, in no particular order. Uses one statement, because there is a class per
/// fileserver.
pub async fn class_heads(
    db: &Database,
    classes: &[(PriorityClass, String)],
    by_priority: i64,
    oldest: i64,
) -> Result<Vec<Finding>> {
    // CROSS JOIN fixes the join order, so each pair reads only as many index entries as it returns.
    let sql = db.engine().sql(
        r"/* findings::class_heads, sqlite */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id IN (SELECT f.id
                          FROM json_each($1) l
                         CROSS JOIN findings f
                         WHERE f.id IN (SELECT u.id
                                          FROM findings u
                                         WHERE u.state = 'ready'
                                           AND u.priority_class = l.value->>'priority_class'
                                           AND u.repair = l.value->>'repair'
                                         ORDER BY u.priority DESC, u.id
                                         LIMIT $2)
                         UNION
                        SELECT f.id
                          FROM json_each($1) l
                         CROSS JOIN findings f
                         WHERE f.id IN (SELECT o.id
                                          FROM findings o
                                         WHERE o.state = 'ready'
                                           AND o.priority_class = l.value->>'priority_class'
                                           AND o.repair = l.value->>'repair'
                                         ORDER BY o.id
                                         LIMIT $3))",
        r"/* findings::class_heads, postgres */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id = ANY (ARRAY(SELECT f.id
                                   FROM jsonb_to_recordset($1) AS l (priority_class BIGINT,
                                                                     repair TEXT)
                                  CROSS JOIN LATERAL (SELECT u.id
                                                        FROM findings u
                                                       WHERE u.state = 'ready'
                                                         AND u.priority_class = l.priority_class
                                                         AND u.repair = l.repair
                                                       ORDER BY u.priority DESC, u.id
                                                       LIMIT $2) f
                                  UNION
                                 SELECT f.id
                                   FROM jsonb_to_recordset($1) AS l (priority_class BIGINT,
                                                                     repair TEXT)
                                  CROSS JOIN LATERAL (SELECT o.id
                                                        FROM findings o
                                                       WHERE o.state = 'ready'
                                                         AND o.priority_class = l.priority_class
                                                         AND o.repair = l.repair
                                                       ORDER BY o.id
                                                       LIMIT $3) f))",
    );
    let classes: Vec<ClassRow<'_>> = classes
        .iter()
        .map(|(class, repair)| ClassRow { priority_class: class.to_sql(), repair })
        .collect();
    db.read(sql).bind(Json(&classes)).bind(by_priority).bind(oldest).fetch_all().await
}

/// JSON form of a cursor. `past` is the last finding already read for the pair.
#[derive(serde::Serialize)]
struct CursorRow<'a> {
    priority_class: i64,
    repair: &'a str,
    past: FindingId,
}

/// Returns up to `limit` ready findings after the cursor of each `(priority class, repair)` pair,
/// in no particular order.
pub async fn ready_after(
    db: &Database,
    cursors: &[((PriorityClass, String), FindingId)],
    limit: i64,
) -> Result<Vec<Finding>> {
    let sql = db.engine().sql(
        r"/* findings::ready_after, sqlite */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id IN (SELECT f.id
                          FROM json_each($1) l
                         CROSS JOIN findings f
                         WHERE f.id IN (SELECT o.id
                                          FROM findings o
                                         WHERE o.state = 'ready'
                                           AND o.priority_class = l.value->>'priority_class'
                                           AND o.repair = l.value->>'repair'
                                           AND o.id > l.value->>'past'
                                         ORDER BY o.id
                                         LIMIT $2))",
        r"/* findings::ready_after, postgres */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id = ANY (ARRAY(SELECT f.id
                                   FROM jsonb_to_recordset($1) AS l (priority_class BIGINT,
                                                                     repair TEXT,
                                                                     past BIGINT)
                                  CROSS JOIN LATERAL (SELECT o.id
                                                        FROM findings o
                                                       WHERE o.state = 'ready'
                                                         AND o.priority_class = l.priority_class
                                                         AND o.repair = l.repair
                                                         AND o.id > l.past
                                                       ORDER BY o.id
                                                       LIMIT $2) f))",
    );
    let cursors: Vec<CursorRow<'_>> = cursors
        .iter()
        .map(|((class, repair), last_id)| CursorRow {
            priority_class: class.to_sql(),
            repair,
            past: *last_id,
        })
        .collect();
    db.read(sql).bind(Json(&cursors)).bind(limit).fetch_all().await
}

/// Why a ready finding's repair cannot start. Its JSON form is bound to the statement.
#[derive(Debug, Clone, PartialEq, serde::Serialize)]
pub struct DeferredFinding {
    pub id: FindingId,
    pub deferral: Deferral,
    /// The finding waits until this time. With `None`, it stays ready, and the deferral replaces
    /// that of its queue: the ready findings of its goal and priority class.
    pub until: Option<Timestamp>,
}

/// Records why findings are deferred, skipping unchanged reasons. Ignores findings that are no
/// longer ready.
pub async fn defer(db: &Database, deferred: &[DeferredFinding]) -> Result<u64> {
    if deferred.is_empty() {
        return Ok(0);
    }
    retry_conflicts(|| try_defer(db, deferred)).await
}

async fn try_defer(db: &Database, deferred: &[DeferredFinding]) -> Result<u64> {
    // If a crash loses this commit, the findings are still ready and are deferred again.
    let mut tx = Tx::begin_non_durable(db).await?;
    // Forces a lookup by ID: the index of ready findings may be very large.
    let sql = r"/* findings::defer */
        UPDATE findings
           SET deferral = d.deferral,
               state = CASE WHEN d.until IS NULL THEN findings.state ELSE 'waiting' END,
               next_at = COALESCE(d.until, findings.next_at)
          FROM {ROWS $1 AS d (id BIGINT, deferral JSONB, until BIGINT)}
         WHERE findings.id = d.id
           AND findings.state {postgres: || ''} = 'ready'
           AND (findings.deferral IS DISTINCT FROM d.deferral OR d.until IS NOT NULL)";
    let written = tx.query(sql).bind(Json(deferred)).execute().await?;

    let ready = deferred.iter().filter(|finding| finding.until.is_none());
    let ready = Ids(ready.map(|finding| finding.id.0).collect());
    let sql = r"/* findings::clear_replaced_deferrals */
        UPDATE findings
           SET deferral = NULL
         WHERE state || '' = 'ready'
           AND deferral IS NOT NULL
           AND id {NOT IN $1}
           AND (goal, priority_class) IN (SELECT goal, priority_class
                                            FROM findings
                                           WHERE id {IN $1})";
    tx.query(sql).bind(&ready).execute().await?;
    tx.commit().await?;
    Ok(written)
}

/// Returns up to `limit` ready findings for these repositories. They may take precedence over a
/// finding whose attempts were unsuccessful.
pub async fn ready_for_repositories(
    db: &Database,
    ids: &[RepositoryId],
    limit: i64,
) -> Result<Vec<Finding>> {
    let sql = r"/* findings::ready_for_repositories */
        SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
               opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
          FROM findings
         WHERE repository_id {IN $1} AND state = 'ready'
         ORDER BY id
         LIMIT $2";
    let ids = Ids::of(ids);
    db.read(sql).bind(&ids).bind(limit).fetch_all().await
}

/// Returns an open finding by ID.
pub async fn by_id(db: &Database, id: FindingId) -> Result<Option<Finding>> {
    db.read(
        r"/* findings::by_id */
          SELECT id, goal, subject, repair, priority_class, priority, reason, hints, evidence,
                 opened_at, opened_evaluation, state, deferral, tries, ineffective, next_at
            FROM findings
           WHERE id = $1",
    )
    .bind(id)
    .fetch_optional()
    .await
}

/// Holds up to `limit` ready findings of a goal, and updates the deferral of findings held by an
/// earlier pause or closed window. Returns the number changed.
pub async fn hold_goal(db: &Database, goal: &str, deferral: &Deferral, limit: i64) -> Result<u64> {
    retry_conflicts(|| try_hold(db, goal, deferral, limit)).await
}

async fn try_hold(db: &Database, goal: &str, deferral: &Deferral, limit: i64) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* findings::hold_paused */
        UPDATE findings
           SET state = 'held', deferral = $2
         WHERE id {IN (SELECT id
                         FROM findings
                        WHERE goal = $1
                          AND (state = 'ready'
                               OR (state = 'held'
                                   AND deferral->>'why' IN ('paused', 'outside_window')
                                   AND deferral <> $2))
                        LIMIT $3
                         {FOR UPDATE SKIP LOCKED})}";
    let held = tx.query(sql).bind(goal).bind(Json(deferral)).bind(limit).execute().await?;
    tx.commit().await?;
    Ok(held)
}

/// Makes up to `limit` findings that [`hold_goal`] held ready, except those of `goals`. Returns
/// their number. They are due from now, so that the time on hold does not count as a stall.
pub async fn release_except(db: &Database, goals: &[String], limit: i64) -> Result<u64> {
    retry_conflicts(|| try_release(db, goals, limit)).await
}

async fn try_release(db: &Database, goals: &[String], limit: i64) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* findings::release_except */
        UPDATE findings
           SET state = 'ready', deferral = NULL, next_at = (SELECT now FROM clock)
         WHERE id {IN (SELECT id
                         FROM findings
                        WHERE state = 'held'
                          AND deferral->>'why' IN ('paused', 'outside_window')
                          AND goal {NOT IN $1}
                        LIMIT $2
                         {FOR UPDATE SKIP LOCKED})}";
    let released = tx.query(sql).bind(Strings(goals.to_vec())).bind(limit).execute().await?;
    tx.commit().await?;
    Ok(released)
}

/// A successful attempt that added, removed or moved a replica, or changed the replication factor.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ReplicaChange {
    pub repository: RepositoryId,
    pub goal: String,
    pub step: String,
    #[sqlx(json(nullable))]
    pub factor_change: Option<FactorChange>,
    /// Whether the goal still exists as it was when the attempt was queued.
    pub is_goal_unchanged: bool,
}

/// Returns the changes to these repositories after `since`, oldest first. Omits those from before
/// an operator last retried a finding or set the replication factor.
pub async fn recent_replica_changes(
    db: &Database,
    repositories: &[RepositoryId],
    since: Timestamp,
) -> Result<Vec<ReplicaChange>> {
    let ids = Ids::of(repositories);
    let sql = db.engine().sql(
        r"/* findings::recent_replica_changes, sqlite */
          SELECT h.repository_id AS repository, h.goal, h.step,
                 h.plan->'factor_change' AS factor_change,
                 EXISTS (SELECT 1
                           FROM goal_states g
                          WHERE g.goal = h.goal
                            AND h.queued_at > COALESCE(g.changed_at, 0)) AS is_goal_unchanged
            FROM attempt_history h
           WHERE h.repository_id IN (SELECT value FROM json_each($1))
             AND h.finished_at > $2
             AND h.outcome = 'succeeded'
             AND h.step IN (SELECT name
                              FROM steps
                             WHERE adds_replica OR drops_replica OR sets_factor)
             AND h.finished_at > COALESCE((SELECT max(f.retried_at)
                                             FROM findings f
                                            WHERE f.repository_id = h.repository_id),
                                          0)
             AND h.finished_at > COALESCE((SELECT p.factor_set_at
                                             FROM repositories p
                                            WHERE p.id = h.repository_id),
                                          0)
           ORDER BY h.finished_at, h.id",
        // Forces a lookup per repository regardless of statistics: one day of history may have
        // millions of rows.
        r"/* findings::recent_replica_changes, postgres */
          SELECT h.repository_id AS repository, h.goal, h.step,
                 h.plan->'factor_change' AS factor_change,
                 EXISTS (SELECT 1
                           FROM goal_states g
                          WHERE g.goal = h.goal
                            AND h.queued_at > COALESCE(g.changed_at, 0)) AS is_goal_unchanged
            FROM (SELECT DISTINCT unnest($1::BIGINT[])) AS r (id),
                 LATERAL (SELECT h.id, h.repository_id, h.goal, h.step, h.plan, h.queued_at,
                                 h.finished_at
                            FROM attempt_history h
                           WHERE h.repository_id = r.id
                             AND h.finished_at > $2
                             AND h.outcome = 'succeeded'
                             AND h.step IN (SELECT name
                                              FROM steps
                                             WHERE adds_replica OR drops_replica OR sets_factor)
                             AND h.finished_at > COALESCE((SELECT max(f.retried_at)
                                                             FROM findings f
                                                            WHERE f.repository_id = r.id),
                                                          0)
                             AND h.finished_at > COALESCE((SELECT p.factor_set_at
                                                             FROM repositories p
                                                            WHERE p.id = r.id),
                                                          0)
                          OFFSET 0) h
           ORDER BY h.finished_at, h.id",
    );
    db.read(sql).bind(&ids).bind(since).fetch_all().await
}

/// Marks a goal's findings for the repositories as stuck, naming the goal `by` that undoes its
/// repair. Running attempts continue.
pub async fn hold_oscillating(
    db: &Database,
    repositories: &[RepositoryId],
    goal: &str,
    by: &str,
) -> Result<u64> {
    let deferral = Deferral::Undone { by: by.to_owned() };
    retry_conflicts(|| try_hold_oscillating(db, repositories, goal, &deferral)).await
}

async fn try_hold_oscillating(
    db: &Database,
    repositories: &[RepositoryId],
    goal: &str,
    deferral: &Deferral,
) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let held = tx
        .query(
            r"/* findings::hold_oscillating */
              UPDATE findings
                 SET state = 'stuck',
                     held_by = NULL,
                     deferral = $3
               WHERE repository_id {IN $1}
                 AND {sqlite: +}goal = $2
                 AND state IN ('ready', 'waiting', 'held')
                 AND repair IS NOT NULL
              RETURNING id",
        )
        .bind(Ids::of(repositories))
        .bind(goal)
        .bind(Json(deferral))
        .scalars()
        .await
        .map(Ids)?;
    add_findings(&mut tx, goal, FindingChange::Stuck(&held)).await?;
    tx.commit().await?;
    Ok(held.0.len() as u64)
}

/// Maximum number of finding IDs listed in an audit entry.
const MAX_AUDITED_IDS: usize = 100;

/// Audit information for a bulk action.
#[derive(Debug, Clone, Copy)]
pub struct ActionContext<'a> {
    /// The operator.
    pub name: &'a str,
    pub reason: &'a str,
    /// Description of the filter that selected the findings.
    pub filter: &'a str,
}

/// Resets the attempt counts of findings that are stuck or backing off. Skips findings that are
/// running, held, awaiting re-evaluation or not waiting. Returns the number reset.
pub async fn retry(db: &Database, ids: &[FindingId], actor: ActionContext<'_>) -> Result<u64> {
    let ids = Ids::of(ids);
    retry_conflicts(|| try_retry(db, &ids, actor)).await
}

async fn try_retry(db: &Database, ids: &Ids, actor: ActionContext<'_>) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* findings::retry */
        UPDATE findings
           SET state = 'waiting',
               deferral = NULL,
               tries = 0,
               ineffective = 0,
               retried_at = (SELECT now FROM clock),
               next_at = (SELECT now FROM clock)
         WHERE id {IN $1}
           AND (state = 'stuck'
                OR (state = 'waiting'
                    AND repair IS NOT NULL
                    AND repaired_at IS NULL))
        RETURNING id";
    let reset: Vec<i64> = tx.query(sql).bind(ids).scalars().await?;
    audit_and_commit(tx, actor, AuditAction::BacklogRetry, &reset).await
}

/// Overrides the priority of findings and their queued attempts. Returns the number of findings
/// changed.
pub async fn bump(
    db: &Database,
    ids: &[FindingId],
    priority: i32,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let ids = Ids::of(ids);
    retry_conflicts(|| try_bump(db, &ids, priority, actor)).await
}

async fn try_bump(
    db: &Database,
    ids: &Ids,
    priority: i32,
    actor: ActionContext<'_>,
) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    // `bumped` stops the next evaluation from restoring the priority that the goal returns.
    let sql = r"/* findings::bump */
        UPDATE findings
           SET priority = $2, bumped = $2
         WHERE id {IN $1} AND repair IS NOT NULL
        RETURNING id";
    let bumped: Vec<i64> = tx.query(sql).bind(ids).bind(priority).scalars().await?;

    let sql = r"/* findings::bump_attempts */
        UPDATE attempts
           SET priority = $2
         WHERE state = 'queued' AND finding_id {IN $1}";
    tx.query(sql).bind(ids).bind(priority).execute().await?;
    audit_and_commit(tx, actor, AuditAction::BacklogBump, &bumped).await
}

/// Writes the audit entry, commits the transaction and returns the number of findings. Rolls back
/// if there are none.
pub(crate) async fn audit_and_commit(
    mut tx: Tx,
    actor: ActionContext<'_>,
    action: AuditAction,
    ids: &[i64],
) -> Result<u64> {
    let count = ids.len() as u64;
    if count == 0 {
        return Ok(0);
    }

    let listed = &ids[..ids.len().min(MAX_AUDITED_IDS)];
    let detail = serde_json::json!({ "findings": listed, "count": count, "filter": actor.filter });
    let subject =
        if let [id] = ids { format!("finding {id}") } else { format!("{count} findings") };
    let event = AuditEvent {
        actor: actor.name,
        action,
        subject: &subject,
        reason: Some(actor.reason),
        detail,
    };
    event.insert(&mut tx).await?;
    tx.commit().await?;
    Ok(count)
}
