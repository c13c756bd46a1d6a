//! How much work each standard task is in this fleet, and how fast a goal gets through it.

use std::collections::BTreeSet;
use std::time::Duration;

use trued_db::reconcile::circuit_breakers::counter_value;
use trued_db::topology::fileservers;
use trued_goals::Goal;
use trued_goals::schedule::intervals;
use trued_model::goal::GoalEvent;
use trued_model::simulation::Task;
use trued_model::{ByteSize, Timestamp};
use trued_planner::file::LimitScope;
use trued_revisions::Definitions;

use crate::Simulator;
use crate::world::{ASSUMED_RATE, overhead};

/// Replicas that a fileserver is assumed to have at least, because a policy outlasts a small fleet.
const MIN_REPLICAS: u32 = 1_000;
/// Interrupted pushes, or changes to back up, that are assumed to wait at once.
const BURST: u32 = 100;
/// The interval of a goal without a schedule.
const DEFAULT_INTERVAL: Duration = Duration::from_mins(2);
/// The steps in which a week is searched for a goal's window.
const WINDOW_STEP: Duration = Duration::from_mins(10);
const STEPS_PER_WEEK: u32 = 7 * 24 * 6;

pub(super) struct Workload {
    fileservers: u32,
    racks: u32,
    /// Of an average fileserver.
    replicas: u32,
    replica_size: ByteSize,
    grace: Duration,
    dispatch_interval: Duration,
}

impl Workload {
    pub(super) async fn read(simulator: &Simulator) -> trued_db::Result<Self> {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX).max(1);
        let fleet = fileservers::active(&simulator.database).await?;
        let fileservers = count(fleet.len());
        let racks: BTreeSet<_> = fleet.iter().map(|server| server.rack_id).collect();
        let all = counter_value(&simulator.database, "replicas").await?;
        let replicas = u32::try_from(all / i64::from(fileservers)).unwrap_or(0).max(MIN_REPLICAS);
        let used: u64 = fleet.iter().map(|server| server.disk_used.as_u64()).sum();
        Ok(Self {
            fileservers,
            racks: count(racks.len()),
            replicas,
            replica_size: ByteSize::new(used / u64::from(fileservers) / u64::from(replicas)),
            grace: simulator.settings.fleet.grace,
            dispatch_interval: simulator.settings.dispatch.interval,
        })
    }

    /// Returns how long `goal` takes for the task, if it returns a subject after `delay`.
    pub(super) fn time(
        &self,
        task: Task,
        definitions: &Definitions,
        goal: &Goal,
        delay: Duration,
        now: Timestamp,
    ) -> Duration {
        let schedule = intervals(goal, now).into_iter().max();
        let window = Closures::of(goal, now);
        let is_triggered =
            task == Task::HealFileserver && goal.triggers.contains(&GoalEvent::FileserverChanged);
        let unnoticed = schedule.filter(|_| !(is_triggered && delay.is_zero()));
        let wait = unnoticed.unwrap_or_default().saturating_add(window.longest);
        let work = |attempts| {
            let time = self.work(attempts, definitions, goal, schedule);
            time.saturating_mul(STEPS_PER_WEEK) / window.open_steps.max(1)
        };
        let time = match task {
            Task::HealFileserver => delay.max(self.grace).saturating_add(work(self.replicas)),
            Task::FinishPush | Task::BackUpChange => delay.saturating_add(work(BURST)),
            // Replicas fall due one by one, so the work is done while the others wait.
            Task::ScrubEverything => {
                delay.max(work(self.replicas.saturating_mul(self.fileservers)))
            }
        };
        time.saturating_add(wait)
    }

    /// Returns the time for a number of attempts under the tightest limit.
    fn work(
        &self,
        attempts: u32,
        definitions: &Definitions,
        goal: &Goal,
        schedule: Option<Duration>,
    ) -> Duration {
        let Some(repair) = definitions.repair_of(goal) else { return Duration::ZERO };
        let throttle = &repair.throttle;
        let fleet = definitions.limits(&[]).fleet_in_flight();
        let limits = [throttle.per_fileserver, throttle.per_rack, throttle.in_flight, fleet];
        let rate = ByteSize::from_i64(throttle.bytes_per_second).nonzero().unwrap_or(ASSUMED_RATE);
        let transfer = self.replica_size.as_u64().saturating_mul(1_000) / rate.as_u64();
        let each = overhead(limits, self.dispatch_interval).max(Duration::from_millis(transfer));

        // A copy takes a slot at its source and at its destination.
        let ends = if repair.step.transfers_data() { 2 } else { 1 };
        let across = |slots: u32, places: u32| slots.saturating_mul(places).div_ceil(ends);
        let by_size = throttle.byte_slots(LimitScope::Fileserver, self.replica_size).unwrap_or(0);
        let batch_period = if goal.triggers.contains(&GoalEvent::RepairFinished) {
            each
        } else {
            schedule.unwrap_or(DEFAULT_INTERVAL)
        };
        // How many attempts fit into what time. A limit of 0 is none.
        let bounds = [
            (throttle.in_flight, each),
            (fleet, each),
            (across(throttle.per_fileserver, self.fileservers), each),
            (across(by_size, self.fileservers), each),
            (across(throttle.per_rack, self.racks), each),
            (throttle.starts_per_minute, Duration::from_mins(1)),
            (goal.batch.as_ref().map_or(0, |batch| batch.size), batch_period),
        ];
        let time = |(slots, period): (u32, Duration)| {
            period.checked_div(slots).unwrap_or_default().saturating_mul(attempts)
        };
        bounds.into_iter().map(time).max().unwrap_or_default()
    }
}

/// When a goal's window is closed during a week.
struct Closures {
    longest: Duration,
    open_steps: u32,
}

impl Closures {
    fn of(goal: &Goal, now: Timestamp) -> Self {
        let mut closures = Self { longest: Duration::ZERO, open_steps: 0 };
        for at in (0..STEPS_PER_WEEK).map(|step| now + WINDOW_STEP * step) {
            match goal.window.as_ref().and_then(|window| window.closed_until(at)) {
                Some(opening) => closures.longest = closures.longest.max(opening.since(at)),
                None => closures.open_steps += 1,
            }
        }
        closures
    }
}
