//! Estimates how long standard tasks take before and after a change.
//!
//! A task waits until a goal returns its subject, then for the goal's schedule and window, and then
//! for its turn under the repair's limits. The first wait is hidden in the goal's SQL, so it is
//! measured, by moving the clock of a small fleet that has the fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trued_db::DatabaseError;
use trued_db::reconcile::candidates;
use trued_db::simulation::SimulationDatabase;
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::id::RepositoryId;
use trued_model::simulation::{Fault, Task, Timing};
use trued_model::step::Step;
use trued_model::{Millis, Timestamp};
use trued_revisions::Definitions;

use super::Simulator;
use super::change::Change;
use super::drill::MODELS;
use workload::Workload;

mod workload;

/// A longer delay, of over a century, counts as never.
const MAX_DELAY_SECONDS: u64 = 1 << 32;
/// How old the faults of [`SimulationDatabase::with_faults`] are.
const FAULT_AGE: Duration = Duration::from_hours(1);
/// More than the small fleet has replicas.
const MAX_ROWS: u64 = 1_000;

/// Returns the timings of all tasks, or none if the change can affect none.
pub(super) async fn compare(
    simulator: &Simulator,
    change: &Change,
) -> trued_db::Result<Vec<Timing>> {
    if !Task::ALL.iter().any(|task| is_affected(change, *task)) {
        return Ok(Vec::new());
    }
    let workload = Workload::read(simulator).await?;
    let probe = Probe::new(simulator).await?;
    let current = change.current.on_sqlite();
    let proposed = change.proposed.on_sqlite();
    let mut timings = Vec::new();
    for &task in Task::ALL {
        let before_ms = probe.time(task, &current, &workload).await?;
        let after_ms = if is_affected(change, task) {
            probe.time(task, &proposed, &workload).await?
        } else {
            before_ms
        };
        timings.push(Timing { task, before_ms, after_ms });
    }
    Ok(timings)
}

/// Returns the goals whose repair does the task.
fn goals_of(definitions: &Definitions, task: Task) -> impl Iterator<Item = &Goal> {
    let step = match task {
        Task::HealFileserver => Step::Replicate,
        Task::FinishPush => Step::RecoverPush,
        Task::BackUpChange => Step::BackUp,
        Task::ScrubEverything => Step::Scrub,
    };
    definitions.goals.values().map(AsRef::as_ref).filter(move |goal| {
        definitions.repair_of(goal).is_some_and(|repair| repair.step == step && !repair.spread)
    })
}

fn is_affected(change: &Change, task: Task) -> bool {
    let Change { current, proposed, .. } = change;
    goals_of(current, task).chain(goals_of(proposed, task)).any(|goal| {
        let [old, new] = [current, proposed].map(|definitions| {
            definitions.goals.get(&goal.name).map(|goal| (&goal.schedule, &goal.window))
        });
        change.alters(&goal.name) || old != new
    })
}

/// A small fleet with the standard faults.
struct Probe {
    fleet: SimulationDatabase,
    evaluator: GoalEvaluator,
    /// When the faults began, and every replica was scrubbed.
    start: Timestamp,
}

impl Probe {
    async fn new(simulator: &Simulator) -> trued_db::Result<Self> {
        let models = super::sample::examples(&simulator.database, MODELS).await?;
        let fleet = SimulationDatabase::with_faults(&simulator.database, &models).await?;
        let start = fleet.database().now().await? - FAULT_AGE;
        fleet.set_clock(start).await?;
        fleet.finish_maintenance().await?;
        candidates::refresh(fleet.database()).await?;
        let evaluator = GoalEvaluator::new(fleet.database().url())
            .map_err(|error| DatabaseError::Rejected(error.message))?;
        Ok(Self { fleet, evaluator: evaluator.with_session_reuse(), start })
    }

    /// Returns the time for the repository that waits longest, or `None` if one waits forever.
    async fn time(
        &self,
        task: Task,
        definitions: &Definitions,
        workload: &Workload,
    ) -> trued_db::Result<Option<Millis>> {
        let fault = match task {
            Task::HealFileserver => Fault::LostFileserver,
            Task::FinishPush => Fault::InDoubtPush,
            // The replicas of these repositories are healthy.
            Task::BackUpChange | Task::ScrubEverything => Fault::OutdatedBackup,
        };
        let casualties = self.fleet.casualties().await?;
        let casualties = casualties.iter().filter(|casualty| casualty.fault == fault);
        let mut fastest: BTreeMap<_, Option<Duration>> =
            casualties.map(|casualty| (casualty.id, None)).collect();
        for goal in goals_of(definitions, task) {
            let mut returned = BTreeMap::new();
            for (id, best) in &mut fastest {
                if let Some(delay) = self.delay(goal, *id, &mut returned).await? {
                    let time = workload.time(task, definitions, goal, delay, self.start);
                    *best = Some(best.map_or(time, |best| best.min(time)));
                }
            }
        }
        let times: Option<Vec<_>> = fastest.into_values().collect();
        Ok(times.and_then(|times| times.into_iter().max()).map(Millis::from))
    }

    /// Finds the first second at which the goal returns a repository. `returned` keeps the result
    /// of each second that was tried.
    async fn delay(
        &self,
        goal: &Goal,
        id: RepositoryId,
        returned: &mut BTreeMap<u64, BTreeSet<RepositoryId>>,
    ) -> trued_db::Result<Option<Duration>> {
        let mut low = 0;
        let mut high = None;
        let mut next = 0;
        while low < high.unwrap_or(MAX_DELAY_SECONDS) {
            let ids = match returned.remove(&next) {
                Some(ids) => ids,
                None => self.evaluate(goal, next).await?,
            };
            if ids.contains(&id) {
                high = Some(next);
            } else {
                low = next + 1;
            }
            returned.insert(next, ids);
            next = high.map_or(low * 16, |high| u64::midpoint(low, high));
        }
        Ok(high.map(Duration::from_secs))
    }

    /// A goal that fails returns nothing. The rest of the plan reports the failure.
    async fn evaluate(&self, goal: &Goal, second: u64) -> trued_db::Result<BTreeSet<RepositoryId>> {
        // The millisecond makes "older than a day" true after a day.
        self.fleet.set_clock(self.start + Duration::from_millis(second * 1_000 + 1)).await?;
        let all = Goal { batch: None, ..goal.clone() };
        let rows = self.evaluator.collect(&all, MAX_ROWS).await.map(|(rows, _)| rows);
        Ok(rows.iter().flatten().filter_map(|row| row.subject.repository()).collect())
    }
}
