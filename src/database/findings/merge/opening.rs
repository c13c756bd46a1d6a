//! Subjects that were returned and are no findings yet become findings.
//!
//! Writing a lost fileserver's takes longer than finding them. So where a flood of them could start at once, the merge opens
//! the most urgent, and repairs begin while a second transaction opens the others (decision 0031). Brakes have seen all
//! of them by then, and the goal's count is the whole one: it is as if `max-rows` were small for some seconds.
use super::{Count, MergeInto, incoming};
use crate::database::transaction::{Tx, within};
use crate::database::{Doing, Engine, Result, brakes, goals};
use crate::model::Millis;
use crate::model::finding::Deferral;
use crate::model::id::EvaluationId;
use sqlx::types::Json;

/// No moment makes such a finding ready, evaluations do: the end of the year 9999.
const NOT_BY_TIME: Millis = 253_402_300_799_000;
/// More new findings than this are a flood: to write them takes about a second.
pub const FLOOD: i64 = 50_000;
/// So many of a flood open first. Their repairs take the processors from the one statement that writes the others: on two
/// cores it took 40 s beside 5,000 of them, and 8 s alone. Limits on starts count by the minute, so the others catch up.
const FIRST: i64 = 100;
/// So many new findings make plans wrong that were made for fewer.
const MANY: i64 = 5_000;

/// What findings that open now have in common.
pub(super) struct Fresh {
    pub evaluation: EvaluationId,
    pub now: Millis,
    /// Of the evaluation, among those of its goal that finished.
    pub number: i64,
    pub brake: Option<String>,
}

impl Fresh {
    /// State, deferral, `ripe_at` and `next_at` of those that no lane of last copies passes.
    fn start(&self, into: &MergeInto) -> (&'static str, Option<Deferral>, Option<i64>, Millis) {
        if into.repair.is_none() {
            return ("waiting", None, None, self.now);
        }
        if into.in_a_row > 1 {
            let evaluations = i64::from(into.in_a_row);
            let until = self.number + evaluations - 1;
            return ("waiting", Some(Deferral::Ripening { evaluations, until }), Some(until), NOT_BY_TIME);
        }
        match &self.brake {
            Some(name) => ("held", Some(brakes::braked(name)), None, self.now),
            None => ("ready", None, None, self.now),
        }
    }
}

/// Opens what the merge itself does: how many, and whether these are all that there is room for. Whoever is open and was
/// returned keeps its place.
pub(super) async fn first(tx: &mut Tx, into: &MergeInto, count: Count, fresh: &Fresh) -> Result<(i64, bool)> {
    let open = open_already(tx, into).await?;
    // What was not returned is closed by now. So if as many are open as were returned, they are the same.
    if !count.at_least && open == count.kept {
        return Ok((0, true));
    }
    let (room, (state, ..)) = (into.most - open, fresh.start(into));
    let flood = room.min(count.kept - open) > FLOOD && state == "ready" && tx.engine() == Engine::Postgres;
    let opened =
        if flood { insert(tx, into, fresh, URGENT, FIRST) } else { insert(tx, into, fresh, ANY, room) };
    let opened = opened.await?;
    if flood || opened >= MANY {
        tell_planner(tx, opened).await?;
    }
    Ok((opened, !flood))
}

/// Statements that were prepared while there were few findings read the table whole, some once for each attempt, until it is
/// analyzed: that was ten seconds for a round of dispatch, in the first minute of a flood.
async fn tell_planner(tx: &mut Tx, opened: i64) -> Result<()> {
    if tx.engine() == Engine::Sqlite {
        return Ok(());
    }
    let doing = "analyzing the findings";
    let text = "/* findings::believed, postgres */ SELECT reltuples < $1 FROM pg_class \
                WHERE oid = CAST('findings' AS regclass)";
    let few: bool =
        within!(&mut *tx, c => sqlx::query_scalar(text).bind(opened).fetch_one(c).await).doing(doing)?;
    if few {
        let text = "/* findings::analyze_open, postgres */ ANALYZE (SKIP_LOCKED) findings";
        within!(tx, c => sqlx::query(text).execute(c).await.map(drop)).doing(doing)?;
    }
    Ok(())
}

/// Opens the others of a flood, and tells how many. The merge stands whatever happens here: what is not opened now, the next
/// evaluation opens.
pub(super) async fn rest(mut tx: Tx, into: &MergeInto, fresh: &Fresh) -> i64 {
    let opened = match open_rest(&mut tx, into, fresh).await {
        Ok(opened) => opened,
        Err(error) => {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "only the most urgent findings were opened; the next evaluation opens the others"
            );
            return 0;
        }
    };
    if let Err(error) = after_rest(tx, opened).await {
        tracing::warn!(error = &error as &dyn std::error::Error, "a flood of findings was not analyzed");
    }
    opened
}

/// What the backlog need not wait for.
async fn after_rest(mut tx: Tx, opened: i64) -> Result<()> {
    tell_planner(&mut tx, opened).await?;
    incoming::forget(&mut tx).await?;
    tx.commit().await
}

async fn open_rest(tx: &mut Tx, into: &MergeInto, fresh: &Fresh) -> Result<i64> {
    incoming::plan_for_sets(tx).await?;
    let (_, _, finished) = goals::lock(tx, &into.goal, into.began_at).await?;
    // Where a later evaluation was merged between the two, its rows are what is true.
    let room = if finished == fresh.number { into.most - open_already(tx, into).await? } else { 0 };
    let opened = insert(tx, into, fresh, ANY, room).await?;
    within!(&mut *tx, c => sqlx::query(
        "/* findings::opened_more */ UPDATE evaluations SET opened = opened + $2 WHERE id = $1",
    )
    .bind(fresh.evaluation).bind(opened).execute(c).await.map(drop))
    .doing("recording an evaluation")?;
    tx.commit_and_go_on().await?;
    Ok(opened)
}

pub(super) async fn open_already(tx: &mut Tx, into: &MergeInto) -> Result<i64> {
    within!(tx, c => sqlx::query_scalar(
        "/* findings::open_already */ SELECT count(*) FROM findings WHERE goal = $1",
    )
    .bind(&into.goal).fetch_one(c).await)
    .doing("counting the open findings of a goal")
}

const ANY: &str = "/* findings::open */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, repair, lane, \
                priority, reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral, ripe_at, \
                next_at) \
         SELECT $1, i.subject, i.repository_id, i.fileserver_id, CAST($2 AS TEXT), i.lane, i.priority, i.reason, \
                i.hints, i.evidence, $3, $4, $5, CAST($6 AS TEXT), $7, CAST($8 AS BIGINT), $9 \
           FROM incoming i \
          WHERE NOT EXISTS (SELECT 1 FROM findings f WHERE f.goal = $1 AND f.subject = i.subject) LIMIT $10";

const URGENT: &str = "/* findings::open_urgent, postgres */ INSERT INTO findings (goal, subject, repository_id, fileserver_id, \
                repair, lane, priority, reason, hints, evidence, opened_at, opened_evaluation, state, held_by, deferral, \
                ripe_at, next_at) \
         SELECT $1, i.subject, i.repository_id, i.fileserver_id, CAST($2 AS TEXT), i.lane, i.priority, i.reason, \
                i.hints, i.evidence, $3, $4, $5, CAST($6 AS TEXT), $7, CAST($8 AS BIGINT), $9 \
           FROM (SELECT * FROM incoming n \
                  WHERE NOT EXISTS (SELECT 1 FROM findings f WHERE f.goal = $1 AND f.subject = n.subject) \
                  ORDER BY n.priority DESC LIMIT $10) AS i";

async fn insert(tx: &mut Tx, into: &MergeInto, fresh: &Fresh, which: &'static str, most: i64) -> Result<i64> {
    if most <= 0 {
        return Ok(0);
    }
    let (state, deferral, ripe_at, next_at) = fresh.start(into);
    let held_by = fresh.brake.as_ref().filter(|_| state == "held");
    let opened = within!(tx, c => sqlx::query(which)
        .bind(&into.goal).bind(&into.repair).bind(fresh.now).bind(fresh.evaluation).bind(state).bind(held_by)
        .bind(deferral.as_ref().map(Json)).bind(ripe_at).bind(next_at).bind(most).persistent(false)
        .execute(c).await.map(|done| done.rows_affected()))
    .doing("opening findings")?;
    Ok(i64::try_from(opened).unwrap_or(i64::MAX))
}
