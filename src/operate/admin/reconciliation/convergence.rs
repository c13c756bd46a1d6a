//! Operation that tells whether the work that a revision caused is done.
//!
//! That work is the findings of the goals that it changed, and the copies, trims and purges that
//! follow for the same repositories. A lack of findings counts only after an evaluation that
//! started after the revision, and after the last repair that could have caused one.

use crate::error::AdminError;
use crate::lookup::find_revision;
use crate::state::Admin;
use trued_api_types::{Convergence, ConvergenceQuery};
use trued_db::Database;
use trued_db::reconcile::{goals, revisions};
use trued_db::report::backlog::FAILING_AFTER;
use trued_db::report::convergence::{self, OpenWork};
use trued_goals::Goal;
use trued_model::Timestamp;
use trued_model::finding::{Deferral, FindingState};
use trued_model::goal::{GoalMode, GoalState, GoalStatus};
use trued_model::humanize::format_count;
use trued_model::step::{Purpose, Step};
use trued_revisions::{Definitions, sql_engine};

/// Returns what is left of the work of a revision.
pub async fn show(
    admin: &Admin,
    number: i64,
    query: ConvergenceQuery,
) -> Result<Convergence, AdminError> {
    let db = &admin.db;
    let applied_at = find_revision(admin, number).await?.at;
    let current = admin.definitions.refresh().await?;
    let applied = load(db, number).await?;
    let before = load(db, number - 1).await?;
    let changed = applied.changed_goals(&before);
    // A rule that is gone may have blocked copies, which are then the revision's work.
    let lifts_rule = before.placement_rules().iter().any(|rule| {
        applied.goals.get(&rule.name).is_none_or(|goal| !goal.is_enforced_placement_rule())
    });
    let mut causes: Vec<_> = applied.goals.values().collect();
    causes.retain(|goal| {
        changed.iter().any(|other| other.name == goal.name)
            || before.goals.get(&goal.name).is_some_and(|old| old.window != goal.window)
            || (lifts_rule && step_of(&applied, goal) == Some(Step::Replicate))
            || (query.goals.as_deref() == Some("*") && is_customized(&applied, &goal.name))
            || query.goals.iter().flat_map(|names| names.split(',')).any(|name| name == goal.name)
    });
    let replaced = applied.changed_goals(&current);

    // Read first: a finding that closes during this request must make them outdated.
    let states = goals::states(db).await?;
    let mut report = Convergence::default();
    for cause in causes {
        let name = &cause.name;
        if replaced.iter().any(|goal| goal.name == *name) {
            report.blocked.insert(format!("{name}: a later revision has changed or removed it"));
            continue;
        }
        // The work of a resumed wait may have begun under any earlier revision.
        let is_resumed = query.goals.is_some();
        let since = if is_resumed { Timestamp::EPOCH } else { applied_at };
        let Some(step) = step_of(&current, cause) else {
            // Reported findings stay open by design, but their notifications can be blocked.
            let mut work = convergence::open_work(db, name, name, since).await?;
            work.retain(|group| {
                current.repair_of(cause).is_some()
                    && !matches!(group.deferral.as_deref(), Some(Deferral::Notified))
            });
            add_work(&mut report, name, &work);
            check_evaluated(&mut report, cause, &states, applied_at);
            continue;
        };

        let mut idle = Vec::new();
        for goal in current.goals.values() {
            let is_follower = step_of(&current, goal).is_some_and(|next| may_follow(step, next));
            if goal.name == *name || is_follower {
                let work = convergence::open_work(db, &goal.name, name, since).await?;
                if work.is_empty() {
                    idle.push(goal);
                }
                add_work(&mut report, &goal.name, &work);
            }
        }
        // More evaluations would only load the database while the goal itself has work, unless an
        // earlier version found that work.
        if !idle.iter().any(|goal| goal.name == *name) {
            if states.iter().any(|row| row.goal == *name && row.completed_digest != row.digest) {
                check_evaluated(&mut report, cause, &states, applied_at);
            }
            continue;
        }

        let closed_at = convergence::last_closed(db, name, applied_at).await?;
        for goal in
            idle.iter().filter(|goal| closed_at.is_some() || is_resumed || goal.name == *name)
        {
            check_evaluated(&mut report, goal, &states, closed_at.unwrap_or(applied_at));
        }
        // Such a copy has no finding until its replacements are verified.
        if cause.is_strict
            && report.blocked.is_empty()
            && convergence::has_forbidden_copy(db, name, number).await?
        {
            report.waiting.insert(format!("{name}: the purge of any copies that it forbids"));
        }
    }
    // An extra evaluation would release another batch ahead of the schedule that paces them.
    for status in &states {
        if let Some(goal) = current.goals.get(&status.goal).filter(|goal| goal.schedule.is_some())
            && goal.batch.as_ref().is_some_and(|batch| status.findings >= i64::from(batch.size))
        {
            report.evaluate.remove(&status.goal);
        }
    }
    Ok(report)
}

/// Whether the operator has written or tuned the goal. A query selects all such goals with `*`.
fn is_customized(definitions: &Definitions, goal: &str) -> bool {
    let prefix = format!("goals.{goal}.");
    !definitions.is_shipped(goal)
        || definitions.policy.values.keys().any(|key| key.starts_with(&prefix))
}

async fn load(db: &Database, number: i64) -> Result<Definitions, AdminError> {
    Ok(Definitions::parse(number, revisions::files(db, number).await?, sql_engine(db)))
}

/// Returns the step of the goal's repair, unless the goal only reports.
fn step_of(definitions: &Definitions, goal: &Goal) -> Option<Step> {
    let step = definitions.repairs.get(goal.repair.as_deref()?)?.step;
    (goal.mode != GoalMode::Observe && !step.only_reports()).then_some(step)
}

/// Whether `next` can be needed to finish what `step` began.
fn may_follow(step: Step, next: Step) -> bool {
    next.properties().purpose == Purpose::Cleanup || (step.sets_factor() && next == Step::Replicate)
}

fn add_work(report: &mut Convergence, goal: &str, work: &[OpenWork]) {
    if let Some(reason) = work.iter().find_map(obstacle) {
        report.blocked.insert(format!("{goal}: {reason}"));
    }
    let active: Vec<_> = work.iter().filter(|group| obstacle(group).is_none()).collect();
    if active.is_empty() {
        return;
    }
    let findings: i64 = active.iter().map(|group| group.findings).sum();
    report.waiting.insert(format!("{goal}: {}", format_count(findings, "finding")));
    if active.iter().all(|group| group.is_repaired) {
        report.evaluate.insert(goal.to_owned());
    }
}

/// Returns why the findings make no progress by themselves.
fn obstacle(work: &OpenWork) -> Option<String> {
    match (work.state, work.deferral.as_deref()) {
        (FindingState::Running, _) => None,
        (_, Some(deferral)) if !deferral.is_transient() => Some(deferral.to_string()),
        (FindingState::Blocked | FindingState::Stuck, _) => Some(work.state.to_string()),
        _ => (work.tries >= FAILING_AFTER && !work.is_repaired)
            .then(|| "its attempts are failing".to_owned()),
    }
}

/// Requires a successful evaluation of this version of the goal that started at `since` or later.
fn check_evaluated(report: &mut Convergence, goal: &Goal, stored: &[GoalStatus], since: Timestamp) {
    let name = &goal.name;
    let is_recent = |status: &&GoalStatus| status.evaluated_at >= Some(since);
    match stored.iter().find(|status| status.goal == *name).filter(is_recent) {
        Some(GoalStatus { error: Some(error), .. }) => {
            report.blocked.insert(format!("{name}: its evaluation fails: {error}"));
        }
        Some(status) if status.state != GoalState::Unknown => {}
        _ => {
            report.waiting.insert(format!("{name}: its next evaluation"));
            report.evaluate.insert(name.clone());
        }
    }
}
