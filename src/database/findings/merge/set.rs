//! The one transaction in which collected rows and open findings become one.
use super::opening::{self, Fresh, open_already};
use super::{Count, MergeInto, Merged, braking, incoming};
use crate::database::transaction::{Tx, within};
use crate::database::{DatabaseError, Doing, Result, goals};
use crate::model::Millis;
use crate::model::amount::counted;
use crate::model::finding::Deferral;
use crate::model::goal::GoalState;
use crate::model::id::EvaluationId;
use sqlx::types::Json;

/// A moment that is so much later than now was written before the clock went back. What others write while a statement
/// runs is later by less.
const AHEAD: Millis = 60_000;
/// How often a merge is tried that collided with somebody who changed the same findings.
const TRIES: u32 = 4;

/// Merges; where another transaction was in the way, the rows that were collected are kept and it is tried again.
/// Tells what is still to be opened, if any.
pub(super) async fn patiently(
    tx: &mut Tx,
    into: &MergeInto,
    count: Count,
    took_ms: Millis,
) -> Result<(Merged, Option<Fresh>)> {
    let mut tried = 0;
    loop {
        tx.savepoint("SAVEPOINT merge").await?;
        match merge(tx, into, count, took_ms).await {
            Err(error) if error.is_collision() && tried < TRIES => {
                tried += 1;
                tx.savepoint("ROLLBACK TO SAVEPOINT merge").await?;
            }
            result => return result,
        }
    }
}

async fn merge(
    tx: &mut Tx,
    into: &MergeInto,
    count: Count,
    took_ms: Millis,
) -> Result<(Merged, Option<Fresh>)> {
    incoming::plan_for_sets(tx).await?;
    let (now, number) = lock_goal(tx, into).await?;
    set_back(tx, into, now).await?;
    let evaluation = begin_evaluation(tx, into, count, took_ms).await?;
    let closed = close(tx, into, count, now).await?;
    // Before the old counts are overwritten.
    advance(tx, into, now).await?;
    let changed = change(tx, into).await?;
    judge(tx, into, now).await?;
    ripen(tx, into, number).await?;
    let brake = braking::look(tx, into, count.returned, now).await?;
    let fresh = Fresh { evaluation, now, number, brake };
    let (opened, all) = opening::first(tx, into, count, &fresh).await?;
    let Count { returned, at_least, .. } = count;
    let merged = Merged { evaluation, returned, at_least, opened, closed, changed };
    end_evaluation(tx, into, &merged, took_ms).await?;
    Ok((merged, (!all).then_some(fresh)))
}

/// Locks the goal's row, so that two evaluations of one goal are merged one after the other, and not one that
/// began earlier after one that began later. One that began in the future began before the clock went back, and so before
/// this one. Returns the database's clock, and the evaluation's number among those of its goal that finished.
async fn lock_goal(tx: &mut Tx, into: &MergeInto) -> Result<(Millis, i64)> {
    let (finished_at, now, finished) = goals::lock(tx, &into.goal, into.began_at).await?;
    if finished_at.is_some_and(|finished| finished > into.began_at && finished <= now) {
        return Err(DatabaseError::Refused(format!(
            "an evaluation of {} that began later was merged already",
            into.goal
        )));
    }
    Ok((now, finished + 1))
}

/// What was repaired before the clock went back was repaired before this evaluation began, too: otherwise it would be judged
/// only once the clock has caught up, and wait until then.
async fn set_back(tx: &mut Tx, into: &MergeInto, now: Millis) -> Result<()> {
    if into.began_at > now {
        return Ok(()); // the clock went back since, and the next evaluation knows which was first
    }
    within!(tx, c => sqlx::query(
        "/* findings::set_back */ UPDATE findings SET repaired_at = $2 \
          WHERE goal = $1 AND repaired_at IS NOT NULL AND repaired_at > (SELECT now FROM clock) + $3",
    )
    .bind(&into.goal).bind(into.began_at - 1).bind(AHEAD).execute(c).await.map(drop))
    .doing("looking for repairs from before the clock went back")
}

async fn begin_evaluation(
    tx: &mut Tx,
    into: &MergeInto,
    count: Count,
    took_ms: Millis,
) -> Result<EvaluationId> {
    within!(tx, c => sqlx::query_scalar(
        "/* findings::begin_evaluation */ INSERT INTO evaluations \
           (goal, began_at, took_ms, findings, at_least, opened, closed, changed) VALUES ($1, $2, $3, $4, $5, 0, 0, 0) \
         RETURNING id",
    )
    .bind(&into.goal).bind(into.began_at).bind(took_ms).bind(count.returned).bind(count.at_least)
    .fetch_one(c).await)
    .doing("recording an evaluation")
}

/// Closes what was not returned. An attempt that is under way for it stays, and finds itself stale.
///
/// Where rows may be missing, what did not come may well have been returned: it stays. But once there is no room for others,
/// what was repaired makes way: most of it is well, and the rest opens anew when it comes. Otherwise repairs would end
/// with the first findings that were kept.
async fn close(tx: &mut Tx, into: &MergeInto, count: Count, now: Millis) -> Result<i64> {
    let doing = "closing findings that were not returned";
    if count.at_least && open_already(tx, into).await? < into.most {
        return Ok(0);
    }
    let kept = within!(&mut *tx, c => sqlx::query(
        "/* findings::close */ INSERT INTO finding_history (id, goal, subject, repository_id, fileserver_id, repair, \
                priority, reason, evidence, opened_at, closed_at, tries, ineffective) \
         SELECT f.id, f.goal, f.subject, f.repository_id, f.fileserver_id, f.repair, f.priority, f.reason, \
                f.evidence, f.opened_at, $2, f.tries, f.ineffective \
           FROM findings f WHERE f.goal = $1 AND (NOT $3 OR f.repaired_at < $4) \
            AND NOT EXISTS (SELECT 1 FROM incoming i WHERE i.subject = f.subject)",
    )
    .bind(&into.goal).bind(now).bind(count.at_least).bind(into.began_at).persistent(false)
    .execute(c).await.map(|done| done.rows_affected()))
    .doing(doing)?;
    if kept == 0 {
        return Ok(0); // mostly; and to find that out again is a join of both sets
    }
    let gone = within!(tx, c => sqlx::query(
        "/* findings::close_live */ DELETE FROM findings WHERE goal = $1 AND (NOT $2 OR repaired_at < $3) \
            AND NOT EXISTS (SELECT 1 FROM incoming i WHERE i.subject = findings.subject)",
    )
    .bind(&into.goal).bind(count.at_least).bind(into.began_at).persistent(false)
    .execute(c).await.map(|done| done.rows_affected()))
    .doing(doing)?;
    if kept != gone {
        return Err(DatabaseError::Unreadable(format!(
            "{kept} findings went to history and {gone} were closed: somebody else closes findings of {}",
            into.goal
        )));
    }
    Ok(i64::try_from(gone).unwrap_or(i64::MAX))
}

/// Changes what was returned with other values. Where the goal has another repair now, the finding begins anew:
/// what was tried says nothing about the new one.
async fn change(tx: &mut Tx, into: &MergeInto) -> Result<i64> {
    let changed = within!(tx, c => sqlx::query(
        "/* findings::change */ UPDATE findings AS f SET priority = COALESCE(f.bumped, i.priority), reason = i.reason, hints = i.hints, \
           evidence = i.evidence, lane = i.lane, repair = CAST($2 AS TEXT), \
           state = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) OR f.state = 'running' THEN f.state \
                        WHEN CAST($2 AS TEXT) IS NULL OR f.ripe_at IS NOT NULL THEN 'waiting' ELSE 'ready' END, \
           held_by = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) THEN f.held_by END, \
           deferral = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) THEN f.deferral END, \
           repaired_at = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) THEN f.repaired_at END, \
           tries = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) THEN f.tries ELSE 0 END, \
           ineffective = CASE WHEN f.repair IS NOT DISTINCT FROM CAST($2 AS TEXT) THEN f.ineffective ELSE 0 END \
          FROM incoming AS i WHERE f.goal = $1 AND f.subject = i.subject \
           AND (f.priority <> COALESCE(f.bumped, i.priority) OR f.reason IS DISTINCT FROM i.reason OR f.hints <> i.hints \
             OR f.evidence <> i.evidence OR f.lane <> i.lane OR f.repair IS DISTINCT FROM CAST($2 AS TEXT))",
    )
    .bind(&into.goal).bind(&into.repair).persistent(false)
    .execute(c).await.map(|done| done.rows_affected()))
    .doing("changing findings that were returned otherwise")?;
    Ok(i64::try_from(changed).unwrap_or(i64::MAX))
}

/// What was repaired and is returned with more copies, or in more racks, than before: the attempt had its effect and is one of
/// several that are needed, so the next one may start at once. Only what grew is forgiven, and nothing that was counted is
/// forgotten: where copies come and go, every second attempt still counts. References that differ are no such number, for
/// they change with each push.
async fn advance(tx: &mut Tx, into: &MergeInto, now: Millis) -> Result<()> {
    let text = tx.engine().text(
        "/* findings::advance, sqlite */ UPDATE findings SET state = 'ready', deferral = NULL, repaired_at = NULL, \
           next_at = $3 \
          WHERE goal = $1 AND repaired_at IS NOT NULL AND repaired_at < $2 AND repair = $4 \
            AND EXISTS (SELECT 1 FROM incoming i WHERE i.subject = findings.subject \
                  AND (i.evidence->>'countable' > findings.evidence->>'countable' \
                    OR i.evidence->>'racks' > findings.evidence->>'racks'))",
        "/* findings::advance, postgres */ UPDATE findings SET state = 'ready', deferral = NULL, repaired_at = NULL, \
           next_at = $3 \
          WHERE goal = $1 AND repaired_at IS NOT NULL AND repaired_at < $2 AND repair = $4 \
            AND EXISTS (SELECT 1 FROM incoming i WHERE i.subject = findings.subject \
                  AND (i.evidence->'countable' > findings.evidence->'countable' \
                    OR i.evidence->'racks' > findings.evidence->'racks'))",
    );
    within!(tx, c => sqlx::query(text).bind(&into.goal).bind(into.began_at).bind(now).bind(&into.repair)
        .persistent(false).execute(c).await.map(drop))
    .doing("looking which repairs came nearer to their goal")
}

/// What was repaired before the evaluation's facts were read and was returned all the same: the attempt was ineffective.
/// There are as many statements as different counts, and those that were never repaired are not looked at.
async fn judge(tx: &mut Tx, into: &MergeInto, now: Millis) -> Result<()> {
    let (doing, before) = ("judging repaired findings", into.began_at - into.lag_ms);
    let counts: Vec<i32> = within!(&mut *tx, c => sqlx::query_scalar(
        "/* findings::repaired */ SELECT DISTINCT ineffective FROM findings \
          WHERE goal = $1 AND repaired_at IS NOT NULL AND repaired_at < $2 ORDER BY ineffective",
    )
    .bind(&into.goal).bind(before).fetch_all(c).await)
    .doing(doing)?;
    for count in counts {
        let (state, deferral, next_at) = verdict(into, count + 1, now);
        within!(&mut *tx, c => sqlx::query(
            "/* findings::judge */ UPDATE findings SET ineffective = ineffective + 1, repaired_at = NULL, \
               state = $4, deferral = $5, next_at = $6 \
              WHERE goal = $1 AND repaired_at IS NOT NULL AND repaired_at < $2 AND ineffective = $3 \
                AND EXISTS (SELECT 1 FROM incoming i WHERE i.subject = findings.subject)",
        )
        .bind(&into.goal).bind(before).bind(count).bind(state).bind(Json(&deferral)).bind(next_at)
        .execute(c).await.map(drop))
        .doing(doing)?;
    }
    Ok(())
}

/// What a finding becomes after so many ineffective attempts.
fn verdict(into: &MergeInto, ineffective: i32, now: Millis) -> (&'static str, Deferral, Millis) {
    if ineffective >= into.stuck_after {
        let reason = format!("{} succeeded, and the goal still returns it", counted(ineffective, "attempt"));
        return ("stuck", Deferral::Stuck { reason }, now);
    }
    let step = usize::try_from(ineffective - 1).unwrap_or_default();
    let wait = into.backoff_ms.get(step).or(into.backoff_ms.last()).copied().unwrap_or_default();
    ("waiting", Deferral::CoolingDown { until: Some(now + wait) }, now + wait)
}

/// What has been returned by as many evaluations in a row as its goal asks for may start.
async fn ripen(tx: &mut Tx, into: &MergeInto, number: i64) -> Result<()> {
    within!(tx, c => sqlx::query(
        "/* findings::ripen */ UPDATE findings SET state = CASE WHEN repair IS NULL THEN 'waiting' ELSE 'ready' END, \
           deferral = NULL, ripe_at = NULL, next_at = (SELECT now FROM clock) \
          WHERE goal = $1 AND ripe_at IS NOT NULL AND (ripe_at <= $2 OR $3)",
    )
    .bind(&into.goal).bind(number).bind(into.in_a_row <= 1).execute(c).await.map(drop))
    .doing("looking which findings have lasted")
}

async fn end_evaluation(tx: &mut Tx, into: &MergeInto, merged: &Merged, took_ms: Millis) -> Result<()> {
    let doing = "recording an evaluation";
    within!(&mut *tx, c => sqlx::query(
        "/* findings::end_evaluation */ UPDATE evaluations SET opened = $2, closed = $3, changed = $4 WHERE id = $1",
    )
    .bind(merged.evaluation).bind(merged.opened).bind(merged.closed).bind(merged.changed)
    .execute(c).await.map(drop))
    .doing(doing)?;
    let state = if merged.returned == 0 && !merged.at_least { GoalState::Met } else { GoalState::Unmet };
    within!(tx, c => sqlx::query(
        "/* findings::state_of_goal */ UPDATE goal_states SET state = $2, findings = $3, evaluated_at = $4, \
           finished_at = $4, took_ms = $5, error = NULL, failures = 0, at_least = $6, finished = finished + 1, \
           ended = $7 \
          WHERE goal = $1",
    )
    .bind(&into.goal).bind(state.as_str()).bind(merged.returned).bind(into.began_at).bind(took_ms)
    .bind(merged.at_least).bind(&into.digest)
    .execute(c).await.map(drop))
    .doing(doing)
}
