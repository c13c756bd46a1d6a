//! Event triggers, which bring a goal's next evaluation forward. The schedule remains the
//! guarantee.
//!
//! Events are raised in this process, arrive through Redis, or are found by polling the database,
//! which works in every deployment. Each controller records when it last learned of each event. A
//! goal is triggered until an evaluation, by any controller, starts after that time. An event that
//! arrives during an evaluation or during the debounce is therefore never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::Result;
use trued_db::reconcile::change_probes::{self, Changes};
use trued_db::reconcile::circuit_breakers;
use trued_goals::Goal;
use trued_model::Timestamp;
use trued_model::goal::{GoalEvent, GoalStatus};
use trued_runtime::telemetry::with_causes;

use super::debounce::{self, Debounce};
use crate::ControllerContext;

/// Interval between polls of the database.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for this long after a client has waited for a mirror, because more will.
const AWAITED_POLL_INTERVAL: Duration = Duration::from_millis(200);
const AWAITED_FOR: Duration = Duration::from_mins(1);
/// Overlap between polls. A row becomes visible at its commit, shortly after its timestamp.
const COMMIT_DELAY: Duration = Duration::from_secs(1);
/// Period that the first poll covers, so that a restart loses no event.
const STARTUP_LOOKBACK: Duration = Duration::from_mins(1);
/// How much longer finished repairs wait for each finding of their goal, and at most. A large
/// backlog has work for that long, and each evaluation reads all of it again.
const DELAY_PER_FINDING: Duration = Duration::from_millis(2);
const MAX_BACKLOG_DELAY: Duration = Duration::from_secs(4);
/// Age from which a triggered evaluation judges an attempt whose effect may be late.
const LATE_EFFECT_GRACE: Duration = Duration::from_mins(2);

/// The events known to this controller.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventTimes {
    /// When each was last noticed, by the database's clock.
    noticed_at: BTreeMap<Trigger, Timestamp>,
    /// Goals whose circuit breaker was tripped at the last poll.
    tripped: BTreeSet<String>,
}

/// A reason to evaluate a goal early.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    /// Concerns every goal that lists the event.
    Fleet(GoalEvent),
    /// A repair of this goal awaits its check. Unlike the others, this is a state, which each poll
    /// reports until an evaluation has finished.
    OwnRepair(String),
    /// Another goal has repaired a repository for which this one has a finding.
    OtherRepair(String),
}

impl EventTimes {
    /// Whether one of the goal's events occurred since its last evaluation started.
    pub(crate) fn is_pending(&self, goal: &Goal, status: &GoalStatus) -> bool {
        self.pending(goal, status).next().is_some()
    }

    fn pending(&self, goal: &Goal, status: &GoalStatus) -> impl Iterator<Item = GoalEvent> {
        let is_new = move |trigger: Trigger| {
            self.noticed_at.get(&trigger).is_some_and(|at| Some(*at) >= status.evaluated_at)
        };
        goal.triggers.iter().copied().filter(move |event| match event {
            GoalEvent::RepairFinished => {
                is_new(Trigger::OwnRepair(goal.name.clone()))
                    || is_new(Trigger::OtherRepair(goal.name.clone()))
            }
            event => is_new(Trigger::Fleet(*event)),
        })
    }

    /// Returns the time of the goal's next triggered evaluation, if any. `earliest` is the end of
    /// the debounce after this controller's own last run, which unlike the stored duration includes
    /// writing the findings.
    ///
    /// A goal whose last evaluation failed or whose breaker is tripped waits for its schedule.
    /// Alerts and breaker resets count evaluations, and would otherwise happen within seconds.
    pub(crate) fn run_at(
        &self,
        goal: &Goal,
        status: &GoalStatus,
        earliest: Timestamp,
    ) -> Option<Timestamp> {
        let duration = status.duration_ms.unwrap_or_default().to_duration();
        let ended_at = status.evaluated_at? + duration;
        let at =
            earliest.max(Debounce::default().after(duration, ended_at, debounce::minimum(goal)));
        let is_suspended = status.failures > 0 || self.tripped.contains(&goal.name);
        let findings = u32::try_from(status.findings).unwrap_or(u32::MAX);
        let delays = self.pending(goal, status).map(|event| match event {
            GoalEvent::RepairFinished => MAX_BACKLOG_DELAY.min(DELAY_PER_FINDING * findings),
            _ => Duration::ZERO,
        });
        delays.min().filter(|_| !is_suspended).map(|delay| at + delay)
    }

    fn poll_interval(&self, now: Timestamp) -> Duration {
        let read_at = self.noticed_at.get(&Trigger::Fleet(GoalEvent::MirrorRead));
        let is_awaited = read_at.is_some_and(|at| now.since(*at) < AWAITED_FOR);
        if is_awaited { AWAITED_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    fn record(&mut self, triggers: impl IntoIterator<Item = Trigger>, now: Timestamp) {
        // After a backward clock step, no evaluation would be later than the stored times.
        for at in self.noticed_at.values_mut() {
            *at = now.min(*at);
        }
        self.noticed_at.extend(triggers.into_iter().map(|trigger| (trigger, now)));
    }
}

/// Returns how long a triggered evaluation lets an attempt take effect. Only `repair-finished`
/// declares that the effect is immediate.
pub(crate) fn grace(goal: &Goal) -> Duration {
    let is_immediate = goal.triggers.contains(&GoalEvent::RepairFinished);
    if is_immediate { Duration::ZERO } else { LATE_EFFECT_GRACE }
}

/// Collects events until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let collect = async {
        let mut since = shared.query_now().await - STARTUP_LOOKBACK;
        let mut poll_at = Instant::now();
        loop {
            let raised = tokio::time::timeout_at(poll_at, shared.trigger.next_events()).await;
            if let Ok(events) = raised {
                let now = shared.query_now().await;
                shared
                    .events
                    .send_modify(|times| times.record(events.into_iter().map(Trigger::Fleet), now));
            }
            if Instant::now() < poll_at {
                continue;
            }
            match poll(&shared, since).await {
                Ok(started_at) => since = started_at - COMMIT_DELAY,
                Err(error) => {
                    tracing::debug!(error = with_causes(&error), "failed to poll for events");
                }
            }
            let interval = shared.events.borrow().poll_interval(since);
            poll_at = Instant::now() + shared.rng.jitter(interval);
        }
    };
    stop.run_until_cancelled(collect).await;
}

/// Records the events that the database shows after `since`. Returns the start time of the poll.
async fn poll(shared: &ControllerContext, since: Timestamp) -> Result<Timestamp> {
    let db = &shared.database;
    let Changes { polled_at: now, events, repaired, affected, any_tripped, needs_counting } =
        change_probes::poll(db, since).await?;
    if needs_counting {
        shared.counting_due.notify_one();
    }
    let breakers = if any_tripped { circuit_breakers::all(db).await? } else { Vec::new() };
    let tripped = breakers.iter().filter(|breaker| breaker.tripped);

    shared.events.send_modify(|times| {
        times.noticed_at.retain(|trigger, _| !matches!(trigger, Trigger::OwnRepair(_)));
        times.record(events.into_iter().map(Trigger::Fleet), now);
        times.record(repaired.into_iter().map(Trigger::OwnRepair), now);
        times.record(affected.into_iter().map(Trigger::OtherRepair), now);
        times.tripped = tripped.filter_map(|breaker| breaker.goal().map(str::to_owned)).collect();
    });
    Ok(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;
    use std::path::Path;
    use trued_goals::SqlEngine;
    use trued_model::Millis;

    fn goal() -> Goal {
        let text = "-- summary: G.\n\
                    -- triggers: replica-stale, repair-finished\nSELECT 'a' AS key;\n";
        Goal::parse(Path::new("g.sql"), text, SqlEngine::Sqlite).unwrap()
    }

    fn evaluated(start_millis: i64, duration_millis: i64) -> GoalStatus {
        GoalStatus {
            evaluated_at: Some(at(start_millis)),
            duration_ms: Some(Millis(duration_millis)),
            ..GoalStatus::new("g")
        }
    }

    fn after(event: GoalEvent, millis: i64) -> EventTimes {
        let mut times = EventTimes::default();
        times.record([Trigger::Fleet(event)], at(millis));
        times
    }

    #[test]
    fn event_is_debounced_and_pending_until_a_later_evaluation() {
        let times = after(GoalEvent::ReplicaStale, 5_010);
        let run_at = |status, earliest| times.run_at(&goal(), &status, at(earliest));
        assert_eq!(
            run_at(evaluated(5_000, 20), 0),
            Some(at(6_020)),
            "raised during the evaluation"
        );
        assert_eq!(run_at(evaluated(5_000, 6_000), 0), Some(at(41_000)));
        assert_eq!(run_at(evaluated(5_000, 20), 9_000), Some(at(9_000)));
        assert_eq!(run_at(evaluated(5_011, 20), 0), None);
    }

    #[test]
    fn large_backlog_delays_only_the_check_of_its_repairs() {
        let mut times = EventTimes::default();
        times.record([Trigger::OwnRepair("g".to_owned())], at(9));
        let run_at = |times: &EventTimes, findings| {
            times.run_at(&goal(), &GoalStatus { findings, ..evaluated(0, 0) }, at(0))
        };
        assert_eq!(run_at(&times, 500), Some(at(2_000)));
        assert_eq!(run_at(&times, 380_000), Some(at(5_000)));
        times.record([Trigger::Fleet(GoalEvent::ReplicaStale)], at(9));
        assert_eq!(run_at(&times, 380_000), Some(at(1_000)));
    }

    #[test]
    fn only_listed_events_and_own_repairs_trigger() {
        let mut times = after(GoalEvent::PushBurst, 9);
        let status = evaluated(1, 1);
        times.record([Trigger::OwnRepair("other".to_owned())], at(9));
        assert!(!times.is_pending(&goal(), &status));
        times.record([Trigger::OwnRepair("g".to_owned())], at(9));
        assert!(times.is_pending(&goal(), &status));
    }

    #[test]
    fn repair_by_another_goal_stays_pending_through_the_debounce() {
        let mut times = EventTimes::default();
        times.record([Trigger::OtherRepair("g".to_owned())], at(9));
        times.record([], at(60_000));
        assert!(times.is_pending(&goal(), &evaluated(1, 1)));
        assert!(!times.is_pending(&goal(), &evaluated(10, 1)));
    }

    #[test]
    fn failing_or_tripped_goal_waits_for_its_schedule() {
        let mut times = after(GoalEvent::ReplicaStale, 9);
        assert_eq!(
            times.run_at(&goal(), &GoalStatus { failures: 1, ..evaluated(1, 1) }, at(0)),
            None
        );
        times.tripped.insert("g".to_owned());
        assert_eq!(times.run_at(&goal(), &evaluated(1, 1), at(0)), None);
    }

    #[test]
    fn backward_clock_step_does_not_trigger_forever() {
        let mut times = after(GoalEvent::ReplicaStale, 9_000_000);
        times.record([], at(1_000));
        assert!(!times.is_pending(&goal(), &evaluated(1_001, 1)));
    }
}
