//! The evaluate loop: each goal in a task of its own, on its own schedule.
//!
//! One goal's failure or slowness touches no other. An evaluation never overlaps itself, in
//! this process because its task does one at a time, in the fleet because of a lease; a time
//! that comes while it still runs is skipped and counted.

use super::Shared;
use super::edits::{self, Tried};
use super::evaluation::{self, Ended, Occasion};
use super::goals::{Board, How, Running, Seen, Version};
use super::metrics::add;
use super::pressure;
use super::right::Right;
use super::suspects::Suspects;
use crate::database;
use crate::goal::Goal;
use crate::goal::schedule::{Due, Timetable};
use crate::model::Millis;
use crate::model::goal::{GoalState, GoalStatus};
use crate::shutdown::look_again;
use futures::FutureExt as _;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A controller that dies in an evaluation leaves its goal to others after this long.
const LEASE: Duration = Duration::from_secs(15);
/// So long a goal that is due waits for a lease that somebody else has: longer than the lease.
const PATIENCE: Duration = Duration::from_secs(20);

/// A turn that was not had is tried again after this, however rare the schedule.
const AGAIN: Millis = 10_000;

/// The longest rest after an evaluation while the database is slow.
const LONGEST_REST: Duration = Duration::from_mins(2);

/// Ends of evaluations that wait to be heard of.
const SEEN: usize = 64;

/// What the tasks of goals share.
struct Evaluator {
    shared: Arc<Shared>,
    suspects: Suspects,
    running: watch::Receiver<Arc<Running>>,
    permits: Arc<Semaphore>,
    resting: TaskTracker,
    /// Who decides which version runs hears how each evaluation ended.
    seen: mpsc::Sender<Seen>,
}

/// What became of a goal's turn before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Past {
    /// There was none since this controller began.
    None,
    Had,
    /// The database was away, or somebody else had the lease: the goal is as it was.
    Lost {
        wanted: bool,
        again: Millis,
    },
}

/// The task of one goal, as its supervisor holds it.
struct Kept {
    task: Id,
    poke: Arc<Notify>,
    stop: CancellationToken,
}

/// Looks at the files, and keeps one task for each goal, until stopped.
pub(super) async fn run(shared: Arc<Shared>, board: Arc<Mutex<Board>>, stop: CancellationToken) {
    let mut board = board.lock().await;
    let (seen, mut all_seen) = mpsc::channel(SEEN);
    let evaluator = Arc::new(Evaluator {
        suspects: Suspects::new(Arc::clone(&shared)),
        running: board.watch(),
        permits: Arc::new(Semaphore::new(shared.settings.parallel.max(1))),
        resting: TaskTracker::new(),
        seen,
        shared: Arc::clone(&shared),
    });
    let (mut tasks, mut kept) = (JoinSet::new(), HashMap::new());
    let mut look = Instant::now();
    while !stop.is_cancelled() {
        // Not whenever an evaluation ended: that is as often as there are goals.
        if look <= Instant::now() {
            let loaded = tokio::select! {
                () = stop.cancelled() => break,
                loaded = board.reload() => loaded,
            };
            let pause = if loaded { shared.settings.reload } else { Duration::from_secs(1) };
            look = Instant::now() + shared.chance.around(pause);
        }
        tend(&evaluator, &mut tasks, &mut kept, &stop);
        tokio::select! {
            () = stop.cancelled() => break,
            () = look_again(look.saturating_duration_since(Instant::now())) => {
                // Woken early: repairs that a new goal may name are read first.
                look = look.min(Instant::now() + Duration::from_secs(1));
            }
            wanted = shared.nudge.wanted() => {
                // An edit takes effect at the next evaluation, so files are looked at first.
                board.reload().await;
                tend(&evaluator, &mut tasks, &mut kept, &stop);
                kept.iter().filter(|(goal, _)| wanted.includes(goal)).for_each(|(_, one)| one.poke.notify_one());
            }
            Some(seen) = all_seen.recv() => {
                if board.note(&seen) {
                    board.reload().await;
                    if let Some(one) = kept.get(&seen.goal) {
                        one.poke.notify_one();
                    }
                }
            }
            Some(ended) = tasks.join_next_with_id() => {
                let id = ended.map_or_else(|panic| panic.id(), |(id, ())| id);
                kept.retain(|_, one: &mut Kept| one.task != id);
            }
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Begins tasks for goals that have none, ends those of goals that are gone.
fn tend(
    evaluator: &Arc<Evaluator>,
    tasks: &mut JoinSet<()>,
    kept: &mut HashMap<String, Kept>,
    stop: &CancellationToken,
) {
    let running = Arc::clone(&evaluator.running.borrow());
    for (goal, one) in kept.iter() {
        if !running.contains_key(goal) {
            one.stop.cancel();
        }
    }
    for goal in running.keys().filter(|goal| !kept.contains_key(*goal)).cloned().collect::<Vec<_>>() {
        let (poke, stop) = (Arc::new(Notify::new()), stop.child_token());
        let one = Arc::clone(evaluator).attend(goal.clone(), Arc::clone(&poke), stop.clone());
        let task = tasks.spawn(one).id();
        kept.insert(goal, Kept { task, poke, stop });
    }
}

impl Evaluator {
    fn version(&self, name: &str) -> Option<Version> {
        self.running.borrow().get(name).cloned()
    }

    /// Evaluates one goal whenever it is due, its text is another one, or somebody wants it, until it is gone.
    async fn attend(self: Arc<Self>, name: String, poke: Arc<Notify>, stop: CancellationToken) {
        let lease = format!("goal:{name}");
        let mut right = Right::new(&self.shared.database, &lease, &self.shared.holder, LEASE);
        let mut changes = self.running.clone();
        let mut known = self.last(&name).await;
        let (mut past, mut tried) = (Past::None, None);
        while let Some(version) = self.version(&name) {
            let now = self.shared.ask_now().await;
            let due = self.due(&version.goal, now);
            let soon = edits::soon(&version, known.as_ref(), tried.as_ref(), now);
            let at = begins(past, known.as_ref(), soon, due, now);
            let wait = Duration::from_millis(u64::try_from(at - now).unwrap_or(0));
            let wanted = tokio::select! {
                () = stop.cancelled() => break,
                () = poke.notified() => true,
                () = tokio::time::sleep(wait) => matches!(past, Past::Lost { wanted: true, .. }),
                // Its schedule may be another one now.
                _ = changes.changed() => continue,
            };
            let Some(version) = self.version(&name) else { break };
            let ended = tokio::select! {
                () = stop.cancelled() => break,
                ended = self.turn(&version, due, wanted, known.as_ref(), &mut right) => ended,
            };
            right.release().await;
            past = if ended { Past::Had } else { Past::Lost { wanted, again: self.shared.now() + AGAIN } };
            if ended {
                known = self.last(&name).await.or(known);
                tried = Some(Tried { digest: version.goal.digest.clone(), at: self.shared.now() });
                self.count_skipped(&version.goal, at);
            }
        }
        right.release().await;
    }

    /// One turn: the lease, then the evaluation under it. `false`: nobody is known to have had it.
    async fn turn(
        &self,
        version: &Version,
        due: Due,
        wanted: bool,
        known: Option<&GoalStatus>,
        right: &mut Right,
    ) -> bool {
        let goal = &*version.goal;
        let deadline = Instant::now() + PATIENCE;
        while !right.held().await {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(self.shared.chance.around(Duration::from_secs(1))).await;
        }
        let last = self.last(&goal.name).await;
        if !wanted && was_had(last.as_ref(), known, due, self.shared.now()) {
            return true;
        }
        let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else { return false };
        // While the database is slow that takes longer than the lease, and another controller may have had the turn.
        if !right.held().await {
            return false;
        }
        let latest = self.last(&goal.name).await;
        if was_had(latest.as_ref(), last.as_ref(), due, self.shared.now()) {
            return true;
        }
        let period = if wanted { Duration::ZERO } else { duration(due.period) };
        let occasion = Occasion { goal, period, before: latest.or(last) };
        let began = Instant::now();
        // On the heap: it is large, and moved.
        let work = self.work(version, occasion).boxed();
        let Some((had, how)) = right.during(work).await else {
            tracing::warn!(goal.name, "an evaluation is given up, its lease is gone");
            return false;
        };
        self.rest(permit, began.elapsed());
        if let Some(how) = how {
            tell(&self.seen, Seen { goal: goal.name.clone(), digest: goal.digest.clone(), how });
        }
        had
    }

    /// The evaluation: whether the turn was had, and what it says of its version; none: nothing.
    async fn work(&self, version: &Version, occasion: Occasion<'_>) -> (bool, Option<How>) {
        let ended = evaluation::evaluate(&self.shared, &self.suspects, occasion).await;
        let had = !matches!(ended, Ended::Away);
        let how = match (ended, &version.before) {
            (Ended::Whole, _) => Some(How::Whole),
            (Ended::Late(why), Some(before)) => {
                Some(How::Late(why, edits::examine(&self.shared, &version.goal, before).await))
            }
            _ => None,
        };
        (had, how)
    }

    /// While the database is slow, the place of an evaluation stays empty for a while after it.
    fn rest(&self, permit: OwnedSemaphorePermit, took: Duration) {
        let rest = pressure::rest(took, self.shared.pace(), LONGEST_REST);
        if !rest.is_zero() {
            self.resting.spawn(async move {
                tokio::time::sleep(rest).await;
                drop(permit);
            });
        }
    }

    fn timetable<'a>(&'a self, goal: &'a Goal) -> Option<Timetable<'a>> {
        Timetable::of(goal, self.shared.settings.schedule.as_ref(), &self.shared.repairs.now().yielding())
    }

    fn due(&self, goal: &Goal, now: Millis) -> Due {
        self.timetable(goal).map_or(Due::hourly(now), |times| times.next(now))
    }

    fn count_skipped(&self, goal: &Goal, began: Millis) {
        let Some(times) = self.timetable(goal) else { return };
        let skipped = times.missed(began, self.shared.now());
        if skipped > 0 {
            add(&self.shared.metrics.evaluations_skipped, skipped);
            tracing::warn!(goal.name, skipped, "a goal was due again before its turn ended");
        }
    }

    /// What SQL remembers of a goal; nothing also when it cannot be asked.
    async fn last(&self, name: &str) -> Option<GoalStatus> {
        match database::goals::states(&self.shared.database).await {
            Ok(states) => states.into_iter().find(|state| state.goal == name),
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "goal states could not be read");
                None
            }
        }
    }
}

/// Tells how an evaluation ended, and waits for nobody: who hears it reads the goals' files too, and a disk that hangs
/// stops no evaluation. What was not heard is told by the next one.
fn tell(to: &mpsc::Sender<Seen>, seen: Seen) {
    if let Err(TrySendError::Full(seen)) = to.try_send(seen) {
        tracing::warn!(
            goal.name = seen.goal,
            "the goals' files do not answer: edits are not seen, and what runs goes on"
        );
    }
}

/// When a goal's next turn begins: at its time or with an edit, at once where a controller begins and finds it overdue,
/// and soon where the turn before was not had.
fn begins(past: Past, known: Option<&GoalStatus>, soon: Option<Millis>, due: Due, now: Millis) -> Millis {
    match past {
        Past::None if overdue(known, due, now) => now,
        Past::Lost { again, .. } => again.min(due.at),
        Past::None | Past::Had => soon.map_or(due.at, |soon| soon.max(now).min(due.at)),
    }
}

/// Whether another controller had the turn: it was evaluated since `known`. What cannot be read says nothing, and where
/// nothing was known, what is read now may be old.
fn was_had(last: Option<&GoalStatus>, known: Option<&GoalStatus>, due: Due, now: Millis) -> bool {
    last.is_some_and(|last| match known {
        Some(known) => last.evaluated_at != known.evaluated_at,
        None => !overdue(Some(last), due, now),
    })
}

/// Whether a goal was not evaluated for a whole period, or never, or is unknown: what made it so may be over.
fn overdue(known: Option<&GoalStatus>, due: Due, now: Millis) -> bool {
    let known = known.filter(|known| known.state != GoalState::Unknown);
    known.and_then(|known| known.finished_at).is_none_or(|at| now - at > due.period)
}

fn duration(millis: Millis) -> Duration {
    Duration::from_millis(u64::try_from(millis).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Millis = 24 * 3_600_000;

    #[test]
    fn an_evaluation_waits_for_nobody_who_reads_files() {
        let (seen, mut heard) = mpsc::channel(1);
        for goal in ["a", "b", "c"] {
            tell(&seen, Seen { goal: goal.to_owned(), digest: String::new(), how: How::Whole });
        }
        assert_eq!(heard.try_recv().map(|seen| seen.goal), Ok("a".to_owned()));
        assert!(heard.try_recv().is_err());
    }

    #[test]
    fn a_turn_that_was_not_had_comes_again_soon_however_rare_the_schedule() {
        let due = Due { at: 2 * DAY, period: DAY };
        let met = GoalStatus { state: GoalState::Met, finished_at: Some(9_000), ..GoalStatus::new("daily") };
        let lost = Past::Lost { wanted: false, again: DAY + AGAIN };
        let at = |past, soon| begins(past, Some(&met), soon, due, DAY);
        assert_eq!(at(lost, None), DAY + AGAIN);
        assert_eq!(at(lost, Some(DAY)), DAY + AGAIN, "it rests, also after an edit");
        assert_eq!((at(Past::None, None), at(Past::Had, None)), (due.at, due.at));
        assert_eq!(at(Past::Had, Some(5)), DAY);
        assert_eq!(begins(Past::None, None, None, due, DAY), DAY);
    }

    #[test]
    fn a_turn_is_another_controllers_only_where_it_is_known_to_have_evaluated() {
        let due = Due { at: 2 * DAY, period: DAY };
        let seen = |at| GoalStatus {
            state: GoalState::Met,
            evaluated_at: Some(at),
            finished_at: Some(at),
            ..GoalStatus::new("daily")
        };
        let had = |last: Option<Millis>, known: Option<Millis>| {
            was_had(last.map(seen).as_ref(), known.map(seen).as_ref(), due, DAY + 9)
        };
        assert!(had(Some(DAY), Some(5)) && !had(Some(5), Some(5)));
        assert!(!had(None, Some(5)), "the database is away");
        assert!(had(Some(DAY), None) && !had(Some(5), None), "it was away when the controller began");
    }

    #[test]
    fn what_is_unknown_is_looked_at_again_at_once_and_what_was_judged_in_time_is_not() {
        let seen = |state, finished_at| GoalStatus { state, finished_at, ..GoalStatus::new("probe") };
        let due = Due { at: 2_000, period: 1_000 };
        assert!(overdue(None, due, 1_500));
        assert!(overdue(Some(&seen(GoalState::Unknown, Some(1_400))), due, 1_500));
        assert!(!overdue(Some(&seen(GoalState::Met, Some(1_400))), due, 1_500));
        assert!(overdue(Some(&seen(GoalState::Met, Some(400))), due, 1_500));
    }
}
