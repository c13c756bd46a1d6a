//! Health checks for repositories whose data is at risk or disagrees with the database.
//!
//! Redundancy and availability come from the views `impaired_repositories` and `lfs_gaps`, never
//! from a goal: the edit that stops a goal from healing would also silence its warning.

use super::redundancy::{format_examples, restoration};
use super::{HealthInputs, Problem, goal_raising, summarize_names};
use trued_db::report::rows::RepositoryGroup;
use trued_model::fleet::Health;
use trued_model::goal::Severity;
use trued_model::humanize::{format_count, format_number, pluralize};

pub(super) fn no_replica(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.no_replica;
    let problem = check_group(group, "no healthy replica; no replica will be deleted")?.action(
        "restoring only if no push is lost; otherwise run trued backup restore NAME --in-place",
    );
    Some(problem.impact(format!("no intact copy of {}", format_examples(group))))
}

pub(super) fn unavailable(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let counts = inputs.repositories?;
    let problem = check_group(&counts.unavailable, "no reachable, in-sync replica")?
        .impact(format!("reads and pushes fail for {}", format_examples(&counts.unavailable)));
    // Without an intact replica there is none to wait for, and a restore may be running.
    if counts.no_replica.count > 0 {
        return Some(problem);
    }
    Some(problem.action("no repair can start until a replica returns"))
}

pub(super) fn read_only(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.read_only;
    let problem = check_group(group, "no write quorum")?.action(repairs(inputs));
    Some(problem.impact(format!("pushes fail for {}", format_examples(group))))
}

pub(super) fn degraded(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.under_replicated;
    Some(check_group(group, "too few healthy replicas")?.action(repairs(inputs)))
}

pub(super) fn last_replica(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.last_replica;
    let mut problem = check_group(group, "only one healthy replica left")?;
    if let Some(rules) = summarize_names(inputs.confining_rules.iter().map(String::as_str)) {
        problem = Problem::new(
            format!("{}; strict placement allows no further copy ({rules})", problem.message),
            "restore or add a fileserver that the rule allows, or relax the rule",
        );
    }
    let impact = format!("one more failure could lose {}", format_examples(group));
    Some(problem.impact(impact).action(repairs(inputs)))
}

/// Promises no repair that is not queued, because that depends on goals that can be edited.
fn repairs(inputs: &HealthInputs<'_>) -> String {
    restoration(inputs).unwrap_or_else(|| "no repair is queued".to_owned())
}

pub(super) fn lfs_unavailable(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.lfs.unavailable;
    let problem = check_group(group, "LFS objects without a reachable copy")?;
    Some(problem.impact(format!("some LFS downloads fail for {}", format_examples(group))))
}

pub(super) fn lfs_last_copy(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let group = &inputs.repositories?.lfs.last_copy;
    let problem = check_group(group, "LFS objects with only one reachable copy")?;
    let examples = format_examples(group);
    Some(problem.impact(format!("one more failure could lose LFS objects of {examples}")))
}

pub(super) fn lfs_degraded(inputs: &HealthInputs<'_>) -> Option<Problem> {
    check_group(&inputs.repositories?.lfs.under_replicated, "LFS objects with too few copies")
}

pub(super) fn lfs_lost(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let status = goal_raising(inputs, Severity::LfsLost)?;
    let message =
        repositories_having(status.findings, "lost LFS objects that no backup can restore");
    let is_partial = usize::try_from(status.findings).is_ok_and(|all| all > inputs.lost_lfs.len());
    let names = inputs.lost_lfs.join(", ");
    Some(Problem::new(
        format!("{message}: {names}{}", if is_partial { ", …" } else { "" }),
        format!(
            "run git lfs push --all in a clone; trued goal evaluate --dry-run {} has details",
            status.goal
        ),
    ))
}

pub(super) fn database_behind(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let Some(names) = summarize_names(inputs.ahead_of_database.iter().map(String::as_str)) else {
        return names_wait(inputs);
    };
    let message =
        format!("{names}: a replica is ahead of the database; nothing will be overwritten");
    let problem = Problem::new(
        message,
        "if this lasts, trued inventory rebuild --dry-run lists what it waits for",
    );
    Some(
        problem
            .impact(format!("pushes fail for {names}"))
            .action("rolling forward to what a write quorum has"),
    )
}

/// Says nothing while an online fileserver is unscanned, because its scan takes only seconds.
fn names_wait(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let is_online = |name: &String| {
        inputs.fileservers.iter().any(|row| row.name == *name && row.health != Health::Offline)
    };
    if inputs.holding_names.iter().any(is_online) {
        return None;
    }
    let names = summarize_names(inputs.holding_names.iter().map(String::as_str))?;
    let problem = Problem::new(
        format!(
            "the database may have gone back, and {names} may store repositories that it lacks"
        ),
        "start their agents, or declare them lost",
    );
    Some(problem.impact("repositories cannot be created or renamed"))
}

pub(super) fn unknown_repository(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let Some(names) = summarize_names(inputs.interrupted.iter().map(String::as_str)) else {
        return unknown_replicas(inputs);
    };
    let message = format!("interrupted and kept: {names}");
    // Unknown replicas suggest a rollback, whose remedy must come first.
    if let Some(mut problem) = unknown_replicas(inputs) {
        problem.message = format!("{}; {message}", problem.message);
        return Some(problem);
    }
    Some(Problem::new(
        message,
        "keep a fork with trued repo adopt ID, repeat an import, or run trued repo abandon ID",
    ))
}

fn unknown_replicas(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let names = summarize_names(inputs.unknown_replicas.iter().map(|(name, _)| name.as_str()))?;
    let replicas: i64 = inputs.unknown_replicas.iter().map(|(_, replicas)| replicas).sum();
    let verb = if replicas == 1 { "exists" } else { "exist" };
    let replicas = format_count(replicas, "replica");
    let message = format!("{replicas} of unknown repositories {verb} on {names}");
    Some(Problem::new(
        message,
        "if this lasts, trued inventory rebuild --dry-run says why they are not restored; these \
         replicas are never deleted automatically",
    ))
}

fn check_group(group: &RepositoryGroup, condition: &str) -> Option<Problem> {
    let example = group.examples.first()?;
    Some(Problem::new(repositories_having(group.count, condition), format!("trued why {example}")))
}

/// Formats "N repositories have ...".
fn repositories_having(count: i64, condition: &str) -> String {
    let have = if count == 1 { "has" } else { "have" };
    format!("{} {} {have} {condition}", format_number(count), pluralize(count, "repository"))
}
