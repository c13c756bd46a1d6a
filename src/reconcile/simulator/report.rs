//! Subtracts the simulation without the change from the one with it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trued_db::simulation::Spread;
use trued_goals::Goal;
use trued_goals::file::GoalKind;
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::simulation::{
    AffectedRepositories, Cost, Destination, DiskChange, GoalConflict, MAX_LISTED_SUBJECTS,
    SimulationReport, SubjectGroup,
};
use trued_model::traffic::MAX_BACKGROUND_SLOWDOWN;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_planner::file::LimitScope;
use trued_planner::limits::{FLEET_IN_FLIGHT, LimitKey, limit_name};

use super::change::Change;
use super::ledger::{Action, Kind};
use super::weights::scale;
use super::world::Outcome;

type Names = BTreeMap<RepositoryId, String>;
/// Where a limit applies, with the ID of the fileserver or rack.
type Place = (LimitScope, i64);

pub(super) fn add_difference(
    report: &mut SimulationReport,
    before: &Outcome,
    after: &Outcome,
    change: &Change,
    names: &Names,
    now: Timestamp,
) {
    let actions = additional(before, after);
    let count = |kinds: &[Kind]| {
        let matching = actions.iter().filter(|action| kinds.contains(&action.effect.kind));
        scale(1, matching.map(|action| action.weight).sum())
    };
    let repositories: BTreeSet<_> =
        actions.iter().filter_map(|action| action.attempt.assignment.repository_id).collect();
    let transferred = |action: &&Action| {
        scale(ByteSize::from_i64(action.effect.stored.max(0)).as_u64(), action.weight)
            .saturating_add(action.effect.shared.max(0).unsigned_abs())
    };

    let simulated = actions.iter().map(|action| action.ended_after).max().unwrap_or_default();
    let bound = tightest_limit(&actions, after);
    let duration = simulated.max(bound.as_ref().map_or(Duration::ZERO, |bound| bound.time));
    let pending: u64 = before.ledger.actions.iter().map(|action| action.weight).sum();
    let delayed_removals = actions.iter().filter(|action| {
        action.is_delayed && matches!(action.effect.kind, Kind::Removed | Kind::Trimmed)
    });
    let anyway: BTreeSet<_> = before.blocked.iter().map(|row| (&row.goal, &row.subject)).collect();
    let (blocked_anyway, blocked): (Vec<_>, Vec<_>) = after.blocked.iter().partition(|row| {
        anyway.contains(&(&row.goal, &row.subject)) || (row.is_outage && change.is_policy_only())
    });
    let blocked = blocked.iter().map(|row| (&row.goal, row.reason.clone(), &row.subject));
    let blocked_anyway =
        blocked_anyway.iter().map(|row| after.weights.of(row.subject.repository()));
    *report = SimulationReport {
        weakened: weakened(before, after, names),
        cost: cost(before, after, repositories.clone()),
        created: count(&[Kind::Created]),
        moved: count(&[Kind::Moved]),
        destinations: destinations(&actions, after),
        removed: count(&[Kind::Removed, Kind::Trimmed]),
        delayed_removals: scale(1, delayed_removals.map(|action| action.weight).sum()),
        repositories: weighted_count(&repositories, after),
        bytes: ByteSize::new(actions.iter().map(transferred).sum()),
        raised: count(&[Kind::Raised]),
        lowered: count(&[Kind::Lowered]),
        programs: count(&[Kind::Program, Kind::HarmlessProgram]),
        notifications: count(&[Kind::Notified]),
        duration_ms: Millis::from(duration),
        busy_duration_ms: beside_busy_clients(duration, &actions).map(Millis::from),
        binding_limit: bound.filter(|bound| bound.time * 3 >= duration).map(|bound| bound.limit),
        disks: disks(&actions, after),
        blocked: group(blocked, after, names),
        blocked_anyway: scale(1, blocked_anyway.sum()),
        deleted: deleted(&actions, after, names),
        conflicts: conflicts(before, after, names),
        approvals: after
            .approvals
            .iter()
            .filter(|(name, _)| !before.approvals.contains_key(*name))
            .map(|(name, reason)| format!("circuit breaker {name} trips: {reason}"))
            .collect(),
        windows: windows(&actions, change, now),
        pending_anyway: scale(1, pending),
        ..std::mem::take(report)
    };

    let mut goals = actions.iter().filter_map(|done| change.proposed.goals.get(&done.attempt.goal));
    if report.sample.is_some() && goals.any(|goal| goal.kind == GoalKind::Balance) {
        report.notes.push("a sample shows only roughly how disks are rebalanced".to_owned());
    }
    if !before.has_settled || !after.has_settled {
        let reason = "the simulation ran out of time, so the figures are lower bounds";
        report.incomplete.push(reason.to_owned());
    }
    for (goal, error) in &after.skipped {
        // Otherwise one goal that needs PostgreSQL would make every later change need an admin.
        let is_unrelated = change.is_policy_only()
            && !change.is_changed(goal)
            && before.skipped.contains_key(goal);
        let list = if is_unrelated { &mut report.notes } else { &mut report.incomplete };
        list.push(format!("goal {goal} was not simulated: {error}"));
    }
}

fn weakened(before: &Outcome, after: &Outcome, names: &Names) -> AffectedRepositories {
    let ids = after.redundancy.weakened(&before.redundancy);
    let mut names: Vec<_> = ids.iter().filter_map(|id| names.get(id).cloned()).collect();
    names.sort();
    names.truncate(MAX_LISTED_SUBJECTS);
    AffectedRepositories { count: weighted_count(&ids, after), names }
}

/// `repaired` holds the repositories of the additional actions.
fn cost(before: &Outcome, after: &Outcome, mut repaired: BTreeSet<RepositoryId>) -> Cost {
    let stored = |outcome: &Outcome| -> u64 {
        let size =
            |row: &Spread| row.replica_bytes().as_u64().saturating_mul(row.replicas.unsigned_abs());
        let rows = outcome.spreads.values();
        rows.map(|row| scale(size(row), outcome.weights.of(Some(row.id)))).sum()
    };
    let read = |outcome: &Outcome| -> u64 {
        let rows = outcome.read_daily.iter();
        rows.map(|(id, bytes)| scale(*bytes, outcome.weights.of(Some(*id)))).sum()
    };
    let reads = after.read_daily.iter();
    let reread = reads.filter(|(id, bytes)| before.read_daily.get(id) < Some(bytes));
    repaired.extend(reread.map(|(id, _)| id));
    Cost {
        fleet: ByteSize::new(stored(before)),
        stored: ByteSize::new(stored(after).saturating_sub(stored(before))),
        read_daily: ByteSize::new(read(after).saturating_sub(read(before))),
        repositories: weighted_count(&repaired, after),
    }
}

/// Describes the windows of the goals that the change edits or gives more work.
pub(super) fn windows(actions: &[&Action], change: &Change, now: Timestamp) -> Vec<String> {
    let is_affected = |goal: &&Goal| {
        change.is_changed(&goal.name)
            || change.current.goals.get(&goal.name).is_some_and(|old| old.window != goal.window)
            || actions.iter().any(|action| action.attempt.goal == goal.name)
    };
    let describe = |goal: &Goal| {
        let name = &goal.name;
        change.proposed.repair_of(goal)?;
        let window = goal.window.as_ref()?;
        Some(match window.deferral(now) {
            Some(deferral) => format!("goal {name} is {deferral}"),
            None => format!("goal {name} repairs only in the window {window}, which is open now"),
        })
    };
    let goals = change.proposed.goals.values().map(AsRef::as_ref);
    goals.filter(is_affected).filter_map(describe).collect()
}

/// Returns the actions that happen only with the change.
fn additional<'a>(before: &Outcome, after: &'a Outcome) -> Vec<&'a Action> {
    let key = |action: &Action| (action.effect.kind, action.attempt.subject.clone());
    let mut pending: BTreeMap<_, Vec<&Action>> = BTreeMap::new();
    for action in &before.ledger.actions {
        pending.entry(key(action)).or_default().push(action);
    }
    let mut actions: Vec<_> = after.ledger.actions.iter().collect();
    actions.retain(|action| pending.get_mut(&key(action)).and_then(Vec::pop).is_none());

    // A goal that balances disks may choose other replicas for the same purpose.
    let mut moves: BTreeMap<_, Vec<&Action>> = BTreeMap::new();
    for action in pending.into_values().flatten() {
        if matches!(action.effect.kind, Kind::Moved | Kind::Vacated) {
            moves
                .entry((action.effect.kind, action.attempt.goal.clone()))
                .or_default()
                .push(action);
        }
    }
    actions.retain(|action| {
        let same_goal = moves.get_mut(&(action.effect.kind, action.attempt.goal.clone()));
        same_goal.and_then(Vec::pop).is_none()
    });
    actions
}

fn weighted_count(repositories: &BTreeSet<RepositoryId>, outcome: &Outcome) -> u64 {
    scale(1, repositories.iter().map(|id| outcome.weights.of(Some(*id))).sum())
}

/// Stretches the part of `duration` in which copies yield to clients, if there is one.
fn beside_busy_clients(duration: Duration, actions: &[&Action]) -> Option<Duration> {
    let copies = actions.iter().filter(|action| action.attempt.assignment.step.transfers_data());
    let all: Duration = copies.clone().map(|copy| copy.took).sum();
    let background: Duration =
        copies.filter(|copy| copy.effect.is_background).map(|copy| copy.took).sum();
    (!background.is_zero()).then(|| {
        let yielding = duration.mul_f64(background.div_duration_f64(all));
        duration + yielding * (MAX_BACKGROUND_SLOWDOWN - 1)
    })
}

/// The time that the work needs at least because of a limit.
struct Bound {
    limit: String,
    time: Duration,
}

/// Spreads the work over the slots of each limit. This also gives the duration of a sample, which
/// is too small to reach the limits.
fn tightest_limit(actions: &[&Action], outcome: &Outcome) -> Option<Bound> {
    let racks: BTreeMap<_, _> =
        outcome.fileservers.iter().map(|server| (server.id, server.rack_id.0)).collect();
    // Microseconds by limit and by the fileserver or rack that it applies to.
    let mut times: BTreeMap<(String, Place), u64> = BTreeMap::new();
    let mut occupy = |limit: String, place: Place, work: Duration, slots: u32, weight: u64| {
        let share = work.checked_div(slots).unwrap_or_default();
        let share = u64::try_from(share.as_micros()).unwrap_or(u64::MAX);
        let total = times.entry((limit, place)).or_default();
        *total = total.saturating_add(scale(share, weight));
    };
    let mut throttled = BTreeSet::new();
    for Action { attempt, took, weight, .. } in actions.iter().copied() {
        let Some(repair) = outcome.repairs.get(&attempt.repair) else { continue };
        let throttle = &repair.throttle;
        let limit = |key: &str| limit_name(&repair.name, key);
        let minute = Duration::from_mins(1);
        let fleet = (LimitScope::Fleet, 0);
        occupy(FLEET_IN_FLIGHT.to_owned(), fleet, *took, outcome.fleet_in_flight, *weight);
        occupy(
            limit(LimitKey::STARTS_PER_MINUTE),
            fleet,
            minute,
            throttle.starts_per_minute,
            *weight,
        );
        let mut places = BTreeSet::from([fleet]);
        for id in attempt.assignment.source_id.into_iter().chain(attempt.assignment.destination_id)
        {
            places.insert((LimitScope::Fileserver, id.0));
            places.extend(racks.get(&id).map(|rack| (LimitScope::Rack, *rack)));
        }
        for place in places {
            let (key, slots) = match place.0 {
                LimitScope::Fileserver => (LimitKey::PER_FILESERVER, throttle.per_fileserver),
                LimitScope::Rack => (LimitKey::PER_RACK, throttle.per_rack),
                LimitScope::Fleet => (LimitKey::IN_FLIGHT, throttle.in_flight),
            };
            occupy(limit(key), place, *took, slots, *weight);
            if let Some(slots) = throttle.byte_slots(place.0, attempt.assignment.bytes) {
                occupy(limit(LimitKey::BYTES_PER_FILESERVER), place, *took, slots, *weight);
            }
        }
        if *took > outcome.interval && attempt.assignment.bytes_per_second > 0 {
            throttled.insert((*took, limit(LimitKey::BYTES_PER_SECOND)));
        }
    }
    let slots = times.into_iter().map(|((limit, _), time)| (Duration::from_micros(time), limit));
    // One large transfer may take longer than all the others together.
    let (time, limit) = slots.chain(throttled).max()?;
    Some(Bound { limit, time })
}

fn disks(actions: &[&Action], outcome: &Outcome) -> Vec<DiskChange> {
    let mut growth = BTreeMap::new();
    for action in actions {
        if let Some(id) = action.attempt.assignment.destination_id {
            action.effect.add_to(growth.entry(id).or_default(), action.weight);
        }
    }
    let mut disks = Vec::new();
    for server in &outcome.fileservers {
        let Some(growth) = growth.get(&server.id) else { continue };
        let inodes = if server.inodes.total > 0 { growth.stored_inodes } else { 0 };
        if growth.stored == 0 && inodes == 0 {
            continue;
        }
        disks.push(DiskChange {
            fileserver: server.name.clone(),
            capacity: server.capacity,
            before: server.disk_used,
            after: ByteSize::from_i64(
                server.disk_used.as_i64().saturating_add(growth.stored).max(0),
            ),
            inodes_before: server.inodes,
            inodes_after: server.inodes.plus(inodes.max(-server.inodes.used)),
        });
    }
    disks.sort_by_key(|disk| Reverse(disk.after.as_u64().abs_diff(disk.before.as_u64())));
    disks
}

fn destinations(actions: &[&Action], outcome: &Outcome) -> Vec<Destination> {
    let mut weights: BTreeMap<_, u64> = BTreeMap::new();
    for action in actions {
        if matches!(action.effect.kind, Kind::Created | Kind::Moved) {
            *weights.entry(action.attempt.assignment.destination_id).or_default() += action.weight;
        }
    }
    let receiving = outcome.fileservers.iter().filter_map(|server| {
        let replicas = scale(1, *weights.get(&Some(server.id))?);
        Some(Destination { fileserver: server.name.clone(), replicas })
    });
    let mut destinations: Vec<_> = receiving.collect();
    destinations.sort_by_key(|destination| Reverse(destination.replicas));
    destinations
}

fn deleted(actions: &[&Action], outcome: &Outcome, names: &Names) -> Vec<SubjectGroup> {
    let mut rows = Vec::new();
    for Action { attempt, effect, .. } in actions.iter().copied() {
        let reason = match effect.kind {
            Kind::RepositoryRemoved => "the repository is removed".to_owned(),
            Kind::Purged => "purged from the disk".to_owned(),
            Kind::Program => format!("repair {} runs a program that may delete", attempt.repair),
            Kind::Deleted => format!("deleted by repair {}", attempt.repair),
            _ => continue,
        };
        rows.push((&attempt.goal, reason, &attempt.subject));
    }
    group(rows.into_iter(), outcome, names)
}

/// Groups subjects by their goal and reason.
fn group<'a>(
    rows: impl Iterator<Item = (&'a String, String, &'a Subject)>,
    outcome: &Outcome,
    names: &Names,
) -> Vec<SubjectGroup> {
    let mut groups: BTreeMap<_, Vec<&Subject>> = BTreeMap::new();
    for (goal, reason, subject) in rows {
        groups.entry((goal, reason)).or_default().push(subject);
    }
    let mut result = Vec::new();
    for ((goal, reason), subjects) in groups {
        let weights = subjects.iter().map(|subject| outcome.weights.of(subject.repository()));
        let count = scale(1, weights.sum());
        let mut subjects: Vec<_> =
            subjects.iter().map(|subject| name_of(subject, outcome, names)).collect();
        subjects.sort();
        subjects.truncate(MAX_LISTED_SUBJECTS);
        result.push(SubjectGroup { goal: goal.clone(), reason, count, subjects });
    }
    result
}

fn name_of(subject: &Subject, outcome: &Outcome, names: &Names) -> String {
    let repository = subject.repository().and_then(|id| names.get(&id));
    let fileserver = outcome.fileservers.iter().find(|row| Some(row.id) == subject.fileserver());
    match (subject, repository, fileserver) {
        (_, Some(name), Some(server)) => format!("{name} on {}", server.name),
        (_, Some(name), None) => name.clone(),
        (Subject::Fileserver(_), _, Some(server)) => server.name.clone(),
        _ => subject.to_string(),
    }
}

fn conflicts(before: &Outcome, after: &Outcome, names: &Names) -> Vec<GoalConflict> {
    let mut conflicts = Vec::new();
    for (goals, repositories) in &after.ledger.conflicts {
        let new = match before.ledger.conflicts.get(goals) {
            Some(anyway) => repositories - anyway,
            None => repositories.clone(),
        };
        if let Some(first) = new.first() {
            conflicts.push(GoalConflict {
                goals: goals.clone(),
                repositories: weighted_count(&new, after),
                example: name_of(&Subject::Repository(*first), after, names),
            });
        }
    }
    conflicts
}
