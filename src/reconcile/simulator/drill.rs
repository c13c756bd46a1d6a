//! Checks that a change does not keep standard faults from healing. A healthy fleet gives the goals
//! that heal nothing to do, so its simulation cannot show that they are broken.
//!
//! Placement rules take no part. One that cannot be met shows as blocked findings. Only a strict
//! one can stop healing, which is its purpose.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::simulation::{Casualty, SimulationDatabase};
use trued_goals::Goal;
use trued_goals::schedule::intervals;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::simulation::{Fault, SimulationReport};
use trued_model::step::Step;
use trued_planner::Repair;
use trued_revisions::Definitions;

use super::Simulator;
use super::change::Change;
use super::ledger::Ledger;
use super::world::World;

/// Real repositories that each fault is tried on.
pub(super) const MODELS: usize = 4;
/// Jumps of the clock while a fault remains. A fault may take a day to heal.
const JUMPS: [Duration; 2] = [Duration::ZERO, Duration::from_hours(24)];

/// The faults that remain, or the reason why they are unknown.
type Unhealed = Result<BTreeSet<(RepositoryId, Fault)>, String>;

/// Adds the regressions to `report`.
pub(super) async fn check(
    simulator: &Simulator,
    change: &Change,
    deadline: Instant,
    report: &mut SimulationReport,
) -> trued_db::Result<()> {
    let Change { current, proposed, .. } = change;
    let now = simulator.database.now().await?;
    let kept = healing_goals(proposed, now);
    if healing_goals(current, now).iter().all(|name| kept.contains(name) && !change.alters(name)) {
        return Ok(());
    }
    let models = super::sample::examples(&simulator.database, MODELS).await?;
    let after = run(simulator, proposed, &models, deadline).await?;
    if after.as_ref().is_ok_and(BTreeSet::is_empty) {
        return Ok(());
    }
    match (run(simulator, current, &models, deadline).await?, after) {
        (Ok(before), Ok(after)) => {
            let faults: BTreeSet<_> = after.difference(&before).map(|(_, fault)| *fault).collect();
            report.regressions = faults.into_iter().map(Into::into).collect();
        }
        (_, Err(reason)) | (Err(reason), _) => {
            report.incomplete.push(format!("healing was not checked: {reason}"));
        }
    }
    Ok(())
}

/// Leaves out a goal that can rest for over a day, because a world skips schedules and windows.
fn healing_goals(definitions: &Definitions, now: Timestamp) -> BTreeSet<String> {
    let heals = |repair: &Repair| {
        (repair.step.heals() || repair.step == Step::BackUp) && !repair.is_relocation()
    };
    let goals = definitions.goals.values().filter(|goal| acts_daily(goal, now));
    let healing = goals.filter(|goal| definitions.repair_of(goal).is_some_and(heals));
    healing.map(|goal| goal.name.clone()).collect()
}

fn acts_daily(goal: &Goal, now: Timestamp) -> bool {
    // The extra hour allows for a change of daylight saving time.
    const DAY: Duration = Duration::from_hours(25);
    let opens_within_a_day = |hours: u64| {
        let from = now + Duration::from_hours(hours);
        let opening = goal.window.as_ref().and_then(|window| window.closed_until(from));
        opening.is_none_or(|at| at <= from + DAY)
    };
    (0..7 * 24).all(opens_within_a_day) && intervals(goal, now).iter().all(|gap| *gap <= DAY)
}

async fn run(
    simulator: &Simulator,
    definitions: &Definitions,
    models: &[RepositoryId],
    deadline: Instant,
) -> trued_db::Result<Unhealed> {
    let fleet = SimulationDatabase::with_faults(&simulator.database, models).await?;
    let goals = healing_goals(definitions, fleet.database().now().await?);
    let mut world = World::new(simulator, fleet, definitions, goals).await?;
    let mut remaining = Vec::new();
    for jump in JUMPS {
        world.skip(jump).await?;
        if !world.work(deadline).await? {
            return Ok(Err("the simulation ran out of time".to_owned()));
        }
        remaining = world.scratch.casualties().await?;
        remaining.retain(|casualty| !is_healed(casualty, &world.ledger));
        if remaining.is_empty() {
            return Ok(Ok(BTreeSet::new()));
        }
    }
    Ok(match world.skipped.pop_first() {
        Some((goal, error)) => Err(format!("goal {goal} was not simulated: {error}")),
        None => Ok(remaining.iter().map(|casualty| (casualty.id, casualty.fault)).collect()),
    })
}

/// Asks no goal, since a broken one is met. A step whose effect is not simulated only has to run.
fn is_healed(casualty: &Casualty, ledger: &Ledger) -> bool {
    let has_run = |step| {
        let mut assignments = ledger.actions.iter().map(|action| &action.attempt.assignment);
        assignments.any(|assignment| {
            assignment.step == step && assignment.repository_id == Some(casualty.id)
        })
    };
    match casualty.fault {
        Fault::StaleReplica => !casualty.has_stale_replica,
        Fault::MissingReplica | Fault::LostFileserver => {
            casualty.healthy_count >= casualty.replication_factor
        }
        Fault::LastReplica => casualty.healthy_count > 1,
        Fault::ChangedOnDisk => has_run(Step::Verify),
        Fault::InDoubtPush => has_run(Step::RecoverPush),
        Fault::MissingLfsObject | Fault::MissingLfsCopy => has_run(Step::ReconcileLfs),
        Fault::OutdatedBackup => has_run(Step::BackUp),
    }
}
