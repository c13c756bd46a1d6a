//! The ending that most attempts have, in one statement for many where the engine can do that.
//!
//! PostgreSQL deletes, moves the findings on, gives write locks back and keeps the history in one round trip and one
//! commit, for all attempts that ended while the commit before was under way; a transaction of six statements took eight
//! round trips for each. Other endings are rarer, and go the long way.
use crate::database::server::Server;
use crate::database::values::{Ids, Words};
use crate::database::{Doing, Result};
use crate::model::finding::{Deferral, FindingState};
use crate::model::id::AttemptId;
use sqlx::types::Json;
use std::collections::BTreeSet;

/// One attempt that succeeded.
#[derive(Debug, Clone)]
pub(crate) struct Success {
    pub(super) id: AttemptId,
    pub(super) epoch: i64,
    pub(super) message: String,
    pub(super) bytes: i64,
}

/// Ends an attempt as succeeded: its finding waits for the next evaluation. `false`: it was not running under this epoch.
pub(super) async fn succeed(server: &Server, one: &Success) -> Result<bool> {
    let together = |many: Vec<Success>| async move {
        // One that was handed back and claimed again may come under both of its epochs: then each writes for itself.
        if many.iter().map(|one| one.id).collect::<BTreeSet<_>>().len() < many.len() {
            return None;
        }
        let kept = keep(server, &many).await.ok()?;
        Some(many.iter().map(|one| kept.contains(&(one.id, one.epoch))).collect())
    };
    match server.successes().write(one.clone(), together).await {
        Some(true) => Ok(true),
        // One of the others may have been in the way; and whoever wrote for all may have done so unheard.
        None => Ok(keep(server, std::slice::from_ref(one)).await?.contains(&(one.id, one.epoch))),
        Some(false) => Ok(false),
    }
}

/// Ends those that still run under their epochs, and says which. No attempt is among them twice.
async fn keep(server: &Server, many: &[Success]) -> Result<BTreeSet<(AttemptId, i64)>> {
    let ids = Ids(many.iter().map(|one| one.id.0).collect());
    let epochs = Ids(many.iter().map(|one| one.epoch).collect());
    let bytes = Ids(many.iter().map(|one| one.bytes).collect());
    let messages = Words(many.iter().map(|one| one.message.clone()).collect());
    let leash = server.leash();
    // Everything is looked up by its number, whatever the planner believes of how many there are; and only repositories
    // whose attempts asked for a write lock are looked up for one.
    let kept = leash.hold(async {
        sqlx::query_as(
            "/* attempts::succeed, postgres */ WITH at AS MATERIALIZED (SELECT now FROM clock), \
             ended AS (DELETE FROM attempts a WHERE a.id = ANY($1) AND a.state || '' = 'running' \
                                                AND a.epoch = ($2::BIGINT[])[array_position($1, a.id)] \
                       RETURNING *, array_position($1, a.id) AS place), \
             moved AS (UPDATE findings f SET state = $5, deferral = $6, next_at = at.now, repaired_at = at.now FROM at \
                        WHERE f.id = ANY (ARRAY(SELECT finding_id FROM ended)) AND f.state = 'running'), \
             unlocked AS (UPDATE repositories p SET write_lock_until = NULL, write_lock_reason = NULL, \
                                 write_lock_attempt = NULL \
                           WHERE p.id = ANY (ARRAY(SELECT repository_id FROM ended WHERE plan->>'write_lock' = 'true')) \
                             AND p.write_lock_attempt = ANY (ARRAY(SELECT id FROM ended))) \
             INSERT INTO attempt_history (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, \
                    plan, source_id, destination_id, bytes, epoch, worker, queued_at, started_at, finished_at, message) \
             SELECT e.id, e.finding_id, e.goal, e.subject, e.repository_id, e.repair, e.step, e.number, 'succeeded', e.plan, \
                    e.source_id, e.destination_id, ($3::BIGINT[])[e.place], e.epoch, e.worker, e.queued_at, e.started_at, \
                    at.now, ($4::TEXT[])[e.place] \
               FROM at, ended e RETURNING id, epoch",
        )
        .bind(&ids)
        .bind(&epochs)
        .bind(&bytes)
        .bind(&messages)
        .bind(FindingState::Waiting.as_str())
        .bind(Json(Deferral::CoolingDown { until: None }))
        .fetch_all(leash.pool())
        .await
    });
    Ok(kept.await.doing("ending attempts")?.into_iter().collect())
}
