//! The evaluation loop: runs each goal in its own task, on its own schedule and after its events.
//!
//! A failing or slow goal does not affect the others. Evaluations of one goal never overlap: its
//! task runs them sequentially, and a lease excludes other controllers. A scheduled run that falls
//! due during an evaluation is skipped and counted. The operator's goals also rest between
//! evaluations; see [`pacing`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trued_goals::schedule::{NextRun, Timetable};
use trued_goals::{Goal, overrides};
use trued_model::Timestamp;
use trued_model::goal::{GoalState, GoalStatus};
use trued_revisions::Definitions;
use trued_revisions::pacing::{self, Pacing};
use trued_runtime::telemetry::with_causes;

use crate::ControllerContext;
use crate::lease::LeaderLease;
use crate::metrics::add;
use crate::rest::Rest;
use candidate_set::CandidateRefresher;
use one_goal::{EvaluationRequest, EvaluationResult};
use slots::{EvaluationSlots, SlotClass};

pub mod background_scan;
pub(crate) mod candidate_set;
mod debounce;
pub(crate) mod flood;
pub(crate) mod one_goal;
mod slots;
pub(crate) mod triggers;

/// Time after which another controller takes over a goal from one that died while evaluating it.
const LEASE_TTL: Duration = Duration::from_secs(15);
/// Time that a due goal waits for another controller's lease. Longer than the lease TTL.
const LEASE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Retry delay for a run that could not take place, regardless of the schedule.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Maximum backpressure delay after an evaluation.
const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_mins(2);

/// Interval between attempts to acquire a goal's lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// State shared by the goal tasks.
struct Evaluator {
    shared: Arc<ControllerContext>,
    candidates: CandidateRefresher,
    slots: EvaluationSlots,
    cooldowns: TaskTracker,
}

/// Why a goal runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunCause {
    /// Its schedule, an edit or an event. Another controller's evaluation can take its place.
    Due,
    /// A request, which is never satisfied by an evaluation that started before it.
    Requested,
}

/// Outcome of a goal's previous run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PreviousRun {
    /// The goal has not run since this controller started.
    None,
    Completed,
    /// The database was unreachable or another controller held the lease. The goal's state is
    /// unchanged.
    Missed {
        cause: RunCause,
        retry_at: Timestamp,
    },
}

/// The supervisor's handle to a goal's task.
struct GoalTask {
    task: Id,
    wake: Arc<Notify>,
    stop: CancellationToken,
}

/// Follows the definitions and maintains one task per goal, until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let evaluator = Arc::new(Evaluator {
        candidates: CandidateRefresher::new(Arc::clone(&shared)),
        slots: EvaluationSlots::new(shared.settings.goals.concurrency.max(1)),
        cooldowns: TaskTracker::new(),
        shared: Arc::clone(&shared),
    });

    let mut changes = shared.definitions.subscribe();
    log_errors(&shared.definitions.current());
    let mut tasks = JoinSet::new();
    let mut handles = HashMap::new();
    while !stop.is_cancelled() {
        sync_tasks(&evaluator, &mut tasks, &mut handles, &stop);
        let poll_interval = shared.rng.jitter(shared.settings.goals.poll_interval);
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(poll_interval) => {
                stop.run_until_cancelled(evaluator.refresh()).await;
            }
            Ok(()) = changes.changed() => log_errors(&shared.definitions.current()),
            requested = shared.trigger.next_evaluation_request() => {
                // The request may name a goal that was added a moment ago.
                stop.run_until_cancelled(evaluator.refresh()).await;
                sync_tasks(&evaluator, &mut tasks, &mut handles, &stop);
                for (goal, entry) in &handles {
                    if requested.includes(goal) {
                        entry.wake.notify_one();
                    }
                }
            }
            Some(joined) = tasks.join_next_with_id() => {
                let id = joined.map_or_else(|panic| panic.id(), |(id, ())| id);
                handles.retain(|_, entry: &mut GoalTask| entry.task != id);
            }
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Logs the files that this version cannot parse, typically because a newer one stored them.
fn log_errors(definitions: &Definitions) {
    let revision = definitions.revision;
    for (path, error) in &definitions.errors {
        tracing::error!(
            target: "trued::event", kind = "goal.file", path, error,
            "this controller ignores {path} of revision {revision}: {error}",
        );
    }
}

/// Spawns tasks for new goals and cancels those of removed goals.
fn sync_tasks(
    evaluator: &Arc<Evaluator>,
    tasks: &mut JoinSet<()>,
    handles: &mut HashMap<String, GoalTask>,
    stop: &CancellationToken,
) {
    let definitions = evaluator.shared.definitions.current();
    let running = &definitions.goals;
    for (goal, entry) in handles.iter() {
        if !running.contains_key(goal) {
            entry.stop.cancel();
        }
    }

    for goal in running.keys() {
        if handles.contains_key(goal) {
            continue;
        }
        let wake = Arc::new(Notify::new());
        let stop = stop.child_token();
        let run = Arc::clone(evaluator).run_goal(goal.clone(), Arc::clone(&wake), stop.clone());
        let task = tasks.spawn(run).id();
        handles.insert(goal.clone(), GoalTask { task, wake, stop });
    }
}

impl Evaluator {
    fn goal(&self, name: &str) -> Option<Arc<Goal>> {
        self.shared.definitions.current().goals.get(name).cloned()
    }

    /// Returns the definitions in force, or `None` if the database cannot provide them.
    async fn refresh(&self) -> Option<Arc<Definitions>> {
        let refreshed = self.shared.definitions.refresh().await;
        if let Err(error) = &refreshed {
            tracing::warn!(error = with_causes(error), "failed to check for a new revision");
        }
        refreshed.ok()
    }

    /// Evaluates one goal whenever it is due, edited, triggered or requested, until it is removed.
    async fn run_goal(self: Arc<Self>, name: String, wake: Arc<Notify>, stop: CancellationToken) {
        let lease_name = format!("goal:{name}");
        let mut lease =
            LeaderLease::new(&self.shared.database, &lease_name, &self.shared.holder, LEASE_TTL);
        let mut changes = self.shared.definitions.subscribe();
        let mut status = self.load_status(&name).await;
        let mut previous = PreviousRun::None;
        let mut last_digest: Option<String> = None;
        let mut debounce = debounce::Debounce::default();
        let mut debounce_until = Timestamp::EPOCH;
        while let Some(goal) = self.goal(&name) {
            let now = self.shared.query_now().await;
            let due = self.next_scheduled_run(&goal, now);
            let digest = overrides::effective_digest(&goal);
            let early_at =
                is_changed(&digest, status.as_ref(), last_digest.as_deref()).then_some(now);
            let timer_cause = match previous {
                PreviousRun::Missed { cause, .. } => cause,
                PreviousRun::None | PreviousRun::Completed => RunCause::Due,
            };
            let rested_at = match timer_cause {
                RunCause::Due => self.rests_until(&name, now).await,
                RunCause::Requested => now,
            };
            let at = next_run_at(previous, status.as_ref(), early_at, due, now).max(rested_at);
            let wait = at.since(now);

            let cause = tokio::select! {
                () = stop.cancelled() => break,
                () = wake.notified() => RunCause::Requested,
                () = tokio::time::sleep(wait) => timer_cause,
                () = self.triggered(&goal, status.as_ref(), debounce_until.max(rested_at)) => {
                    RunCause::Due
                }
                // The schedule may have changed.
                Ok(()) = changes.changed() => continue,
            };

            let Some(goal) = self.goal(&name) else { break };
            let class = self.slot_class(&goal, status.as_ref());
            let run = self.run_once(&goal, class, due, cause, status.as_ref(), &mut lease);
            let elapsed = tokio::select! {
                () = stop.cancelled() => break,
                elapsed = run => elapsed,
                // The result would be discarded, and the edit may be the fix for a slow query.
                () = self.edited(&goal), if class != SlotClass::BuiltIn => {
                    previous = PreviousRun::Missed { cause, retry_at: self.shared.now() };
                    continue;
                }
            };
            lease.release().await;

            if let Some(elapsed) = elapsed {
                if class == SlotClass::BuiltIn {
                    self.count_skipped(&goal, at, previous);
                }
                previous = PreviousRun::Completed;
                status = self.load_status(&name).await.or(status);
                // The stored duration also covers an evaluation by another controller.
                let stored = status.as_ref().and_then(|last| last.duration_ms).unwrap_or_default();
                debounce_until = debounce.after(
                    elapsed.max(stored.to_duration()),
                    self.shared.now(),
                    debounce::minimum(&goal),
                );
                last_digest = Some(overrides::effective_digest(&goal));
            } else {
                debounce_until = self.shared.now() + RETRY_DELAY;
                previous = PreviousRun::Missed { cause, retry_at: debounce_until };
            }
        }
        lease.release().await;
    }

    /// Returns the time before which only a request evaluates the goal.
    async fn rests_until(&self, name: &str, now: Timestamp) -> Timestamp {
        let definitions = self.shared.definitions.current();
        if definitions.is_builtin(name) {
            return now;
        }
        let Ok(states) = trued_db::reconcile::goals::states(&self.shared.database).await else {
            return now + RETRY_DELAY;
        };
        let own = states.iter().find(|row| row.goal == name);
        own.map_or(now, |own| Pacing::new(&definitions, &states).rests_until(own, now))
    }

    fn slot_class(&self, goal: &Goal, status: Option<&GoalStatus>) -> SlotClass {
        let digest = Some(overrides::effective_digest(goal));
        if self.shared.definitions.current().is_builtin(&goal.name) {
            SlotClass::BuiltIn
        } else if status.is_some_and(|last| last.digest == digest && pacing::is_expensive(last)) {
            SlotClass::Expensive
        } else {
            SlotClass::Cheap
        }
    }

    /// Waits until a revision replaces this version of the goal.
    async fn edited(&self, goal: &Goal) {
        let mut changes = self.shared.definitions.subscribe();
        let digest = overrides::effective_digest(goal);
        while self.goal(&goal.name).is_some_and(|new| overrides::effective_digest(&new) == digest) {
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Waits until one of the goal's events has occurred and the debounce has passed.
    async fn triggered(&self, goal: &Goal, status: Option<&GoalStatus>, earliest: Timestamp) {
        let mut events = self.shared.events.subscribe();
        loop {
            let at =
                status.and_then(|status| events.borrow_and_update().run_at(goal, status, earliest));
            let wait = at.map_or(Duration::ZERO, |at| at.since(self.shared.now()));
            tokio::select! {
                () = tokio::time::sleep(wait), if at.is_some() => return,
                _ = events.changed() => {}
            }
        }
    }

    /// Acquires the lease and evaluates the goal. Returns the duration of the evaluation, zero if
    /// another controller ran it, or `None` if no controller is known to have completed this run.
    async fn run_once(
        &self,
        goal: &Goal,
        class: SlotClass,
        due: NextRun,
        cause: RunCause,
        status: Option<&GoalStatus>,
        lease: &mut LeaderLease,
    ) -> Option<Duration> {
        let deadline = Instant::now() + LEASE_WAIT_TIMEOUT;
        while !lease.ensure_held().await {
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(self.shared.rng.jitter(LEASE_POLL_INTERVAL)).await;
        }

        let after_lease = self.load_status(&goal.name).await;
        // Another controller may have evaluated an earlier version, which does not count. An edit
        // clears the duration.
        let is_current =
            |status: Option<&GoalStatus>| status.is_some_and(|last| last.duration_ms.is_some());
        if cause == RunCause::Due
            && is_current(after_lease.as_ref())
            && already_evaluated(after_lease.as_ref(), status, due, self.shared.now())
        {
            return Some(Duration::ZERO);
        }

        let mut permit = self.slots.acquire(class).await?;
        // Under backpressure the permit may take longer than the lease, and another controller may
        // have run the goal.
        if !lease.ensure_held().await {
            return None;
        }
        let after_permit = self.load_status(&goal.name).await;
        if is_current(after_permit.as_ref())
            && already_evaluated(
                after_permit.as_ref(),
                after_lease.as_ref(),
                due,
                self.shared.now(),
            )
        {
            return Some(Duration::ZERO);
        }

        // The wait for the lease and the permit may have been long.
        let definitions = self.refresh().await?;
        let Some(goal) = definitions.goals.get(&goal.name) else { return Some(Duration::ZERO) };
        let goal = goal.as_ref();

        let before = after_permit.or(after_lease);
        // This evaluation consumes pending events even if it is a scheduled one, so it must not
        // reuse candidates that predate them.
        let triggered = before
            .as_ref()
            .is_some_and(|before| self.shared.events.borrow().is_pending(goal, before));
        let period =
            if cause == RunCause::Requested || triggered { Duration::ZERO } else { due.period };
        let is_early = cause == RunCause::Due && triggered && self.shared.now() < due.at;
        let grace = if is_early { triggers::grace(goal) } else { Duration::ZERO };
        let request = EvaluationRequest { goal, period, grace, before };
        let start = Instant::now();
        let rate = self.shared.rate();
        // Boxed because the future is large and is moved.
        let work = one_goal::evaluate(&self.shared, &self.candidates, request).boxed();
        let Some(result) = lease.run_while_held(self.slots.run(class, &mut permit, work)).await
        else {
            tracing::warn!(goal.name, "lease lost; abandoning the evaluation");
            return None;
        };

        self.start_cooldown(permit, Rest::after(start.elapsed(), rate, MAX_BACKPRESSURE_DELAY));
        let Some(result) = result else {
            let again = self.run_once(goal, SlotClass::Expensive, due, cause, status, lease);
            return Box::pin(again).await;
        };
        let took_place = !matches!(result, EvaluationResult::DatabaseDown);
        took_place.then(|| start.elapsed())
    }

    /// Applies backpressure by keeping the permit for a while after the evaluation.
    fn start_cooldown(&self, permit: OwnedSemaphorePermit, rest: Rest) {
        let database = self.shared.database.clone();
        self.cooldowns.spawn(async move {
            rest.wait(&database).await;
            drop(permit);
        });
    }

    fn timetable<'a>(&'a self, goal: &'a Goal) -> Option<Timetable<'a>> {
        Timetable::for_goal(
            goal,
            self.shared.settings.goals.schedule.as_ref(),
            &self.shared.repairs().preemptible_names(),
        )
    }

    fn next_scheduled_run(&self, goal: &Goal, now: Timestamp) -> NextRun {
        self.timetable(goal).map_or(NextRun::hourly(now), |times| times.next(now))
    }

    fn count_skipped(&self, goal: &Goal, start: Timestamp, previous: PreviousRun) {
        let Some(times) = self.timetable(goal) else { return };
        let skipped = times.missed(start, self.shared.now());
        if skipped > 0 {
            add(&self.shared.metrics.evaluations_skipped, skipped);
            // At startup all goals run at once, at any distance from their next scheduled time.
            if previous != PreviousRun::None {
                tracing::warn!(
                    goal.name,
                    skipped,
                    "goal was due again before its evaluation finished"
                );
            }
        }
    }

    /// Returns the goal's stored status, or `None` if there is none or the query fails.
    async fn load_status(&self, name: &str) -> Option<GoalStatus> {
        match trued_db::reconcile::goals::state(&self.shared.database, name).await {
            Ok(status) => status,
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "failed to read goal states");
                None
            }
        }
    }
}

/// Whether a goal with this digest must run ahead of its schedule. `last_digest` is the version
/// that this controller last ran, so that a version that fails is not retried in a loop.
fn is_changed(digest: &str, status: Option<&GoalStatus>, last_digest: Option<&str>) -> bool {
    let completed = status.and_then(|status| status.completed_digest.as_deref());
    completed != Some(digest) && last_digest.or(completed).is_some_and(|last| last != digest)
}

/// Returns the time of a goal's next run: as scheduled or after an edit, immediately if overdue at
/// startup, or after a short delay if the previous run was missed.
fn next_run_at(
    previous: PreviousRun,
    status: Option<&GoalStatus>,
    early_at: Option<Timestamp>,
    due: NextRun,
    now: Timestamp,
) -> Timestamp {
    match previous {
        PreviousRun::None if is_overdue(status, due, now) => now,
        PreviousRun::Missed { retry_at, .. } => retry_at.min(due.at),
        PreviousRun::None | PreviousRun::Completed => {
            early_at.map_or(due.at, |early_at| early_at.max(now).min(due.at))
        }
    }
}

/// Whether another controller has evaluated the goal since the previously read status. An
/// unreadable status proves nothing. Without a previous status, the latest one counts only if it is
/// not overdue.
fn already_evaluated(
    latest: Option<&GoalStatus>,
    known: Option<&GoalStatus>,
    due: NextRun,
    now: Timestamp,
) -> bool {
    let Some(latest) = latest else { return false };
    match known {
        Some(known) => latest.evaluated_at != known.evaluated_at,
        None => !is_overdue(Some(latest), due, now),
    }
}

/// Whether the goal was never evaluated, was not evaluated for a whole period, or is unknown. The
/// cause of an unknown state may have cleared.
fn is_overdue(status: Option<&GoalStatus>, due: NextRun, now: Timestamp) -> bool {
    let status = status.filter(|status| status.state != GoalState::Unknown);
    status.and_then(|status| status.finished_at).is_none_or(|at| now.since(at) > due.period)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn changed_goal_runs_early_once() {
        let status = GoalStatus { completed_digest: Some("old".into()), ..GoalStatus::new("x") };
        let status = Some(&status);
        assert!(!is_changed("old", status, Some("old")));
        assert!(is_changed("new", status, Some("old")));
        assert!(is_changed("new", status, None), "changed while no controller ran");
        assert!(!is_changed("new", status, Some("new")), "the new version failed");
        assert!(!is_changed("old", status, Some("new")), "rolled back to the completed version");
        assert!(is_changed("mended", None, Some("new")));
        assert!(!is_changed("new", None, None), "a goal that was never evaluated is already due");
    }

    #[test]
    fn missed_run_is_retried_regardless_of_schedule() {
        let now = Timestamp::EPOCH + DAY;
        let due = NextRun { at: now + DAY, period: DAY };
        let met = GoalStatus {
            state: GoalState::Met,
            finished_at: Some(at(9_000)),
            ..GoalStatus::new("daily")
        };
        let missed = PreviousRun::Missed { cause: RunCause::Due, retry_at: now + RETRY_DELAY };
        let next = |previous, early_at| next_run_at(previous, Some(&met), early_at, due, now);
        assert_eq!(next(missed, None), now + RETRY_DELAY);
        assert_eq!(
            next(missed, Some(now)),
            now + RETRY_DELAY,
            "the retry delay also applies after an edit"
        );
        assert_eq!(next(PreviousRun::None, None), due.at);
        assert_eq!(next(PreviousRun::Completed, None), due.at);
        assert_eq!(next(PreviousRun::Completed, Some(at(5))), now);
        assert_eq!(next_run_at(PreviousRun::None, None, None, due, now), now);
    }

    #[test]
    fn run_is_skipped_only_if_evaluated_elsewhere() {
        let old = Some(at(5));
        let recent = Some(at(0) + DAY);
        let now = at(9) + DAY;
        let due = NextRun { at: at(0) + 2 * DAY, period: DAY };
        let status = |time| GoalStatus {
            state: GoalState::Met,
            evaluated_at: Some(time),
            finished_at: Some(time),
            ..GoalStatus::new("daily")
        };
        let completed = |last: Option<Timestamp>, known: Option<Timestamp>| {
            already_evaluated(last.map(status).as_ref(), known.map(status).as_ref(), due, now)
        };
        assert!(completed(recent, old) && !completed(old, old));
        assert!(!completed(None, old), "the database is unreachable");
        assert!(
            completed(recent, None) && !completed(old, None),
            "the database was unreachable at startup"
        );
    }

    #[test]
    fn unknown_or_stale_goal_is_overdue() {
        let status = |state, millis| GoalStatus {
            state,
            finished_at: Some(at(millis)),
            ..GoalStatus::new("probe")
        };
        let due = NextRun { at: at(2_000), period: Duration::from_secs(1) };
        let now = at(1_500);
        assert!(is_overdue(None, due, now));
        assert!(is_overdue(Some(&status(GoalState::Unknown, 1_400)), due, now));
        assert!(!is_overdue(Some(&status(GoalState::Met, 1_400)), due, now));
        assert!(is_overdue(Some(&status(GoalState::Met, 400)), due, now));
    }
}
