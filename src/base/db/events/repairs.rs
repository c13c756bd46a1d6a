//! Summarizes finished attempts as one event for each repair and burst of work.

use std::ops::Range;
use std::time::Duration;

use trued_model::Timestamp;
use trued_model::step::Step;

use crate::Result;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;

/// After a longer pause, or at a greater length, a repair's work starts a new event.
const MAX_PAUSE: Duration = Duration::from_mins(10);
const MAX_LENGTH: Duration = Duration::from_hours(6);

#[derive(sqlx_macros::FromRow)]
struct Summary {
    repair: String,
    started_at: Timestamp,
    finished_at: Timestamp,
    succeeded: i64,
    failed: i64,
}

/// Adds the attempts that finished in `period`. Successes of a routine step count only for
/// `healing_goals`, since one step can both check on a schedule and mend a fault.
pub(super) async fn summarize(
    tx: &mut Tx,
    period: Range<Timestamp>,
    healing_goals: &Strings,
) -> Result<()> {
    let sql = r"/* events::finished_attempts */
        SELECT repair,
               min(COALESCE(started_at, finished_at)) AS started_at,
               max(finished_at) AS finished_at,
               count(*) FILTER (WHERE outcome = 'succeeded') AS succeeded,
               count(*) FILTER (WHERE outcome <> 'succeeded') AS failed
          FROM attempt_history
         WHERE finished_at >= $1
           AND finished_at < $2
           AND (outcome IN ('failed', 'lost')
                OR (outcome = 'succeeded' AND (step {NOT IN $3} OR goal {IN $4})))
         GROUP BY repair";
    let routine = Step::ALL.iter().filter(|step| step.is_routine());
    let routine = Strings(routine.map(ToString::to_string).collect());
    let query = tx.query(sql).bind(period.start).bind(period.end);
    let summaries: Vec<Summary> = query.bind(&routine).bind(healing_goals).fetch_all().await?;
    for summary in &summaries {
        if !extend(tx, summary).await? {
            insert(tx, summary).await?;
        }
    }
    Ok(())
}

/// Returns whether the repair had an event to extend.
async fn extend(tx: &mut Tx, summary: &Summary) -> Result<bool> {
    let extended = tx
        .query(
            r"/* events::extend_repair */
              UPDATE event_log
                 SET ended_at = $2, succeeded = succeeded + $3, failed = failed + $4
               WHERE id = (SELECT max(id)
                             FROM event_log
                            WHERE subject = $1 AND at BETWEEN $5 AND $2 AND kind = 'repair')
                 AND ended_at >= $6",
        )
        .bind(&summary.repair)
        .bind(summary.finished_at)
        .bind(summary.succeeded)
        .bind(summary.failed)
        .bind(summary.finished_at - MAX_LENGTH)
        .bind(summary.started_at - MAX_PAUSE)
        .execute()
        .await?;
    Ok(extended > 0)
}

async fn insert(tx: &mut Tx, summary: &Summary) -> Result<()> {
    tx.query(
        r"/* events::insert_repair */
          INSERT INTO event_log (at, ended_at, kind, subject, event, succeeded, failed)
          VALUES ($1, $2, 'repair', $3, 'ran', $4, $5)",
    )
    .bind(summary.started_at)
    .bind(summary.finished_at)
    .bind(&summary.repair)
    .bind(summary.succeeded)
    .bind(summary.failed)
    .execute()
    .await?;
    Ok(())
}
