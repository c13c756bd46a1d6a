//! Health checks for repositories whose data is at risk or disagrees with the database.

use super::{HealthInputs, Problem, goal_raising, summarize_names};
use trued_model::goal::{GoalHealthCode, GoalStatus};
use trued_model::humanize::format_count;

pub(super) fn no_replica(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let status = goal_raising(inputs, GoalHealthCode::NoReplica)?;
    let message = repositories_having(status, "no healthy replica; no replica will be deleted");
    // The backlog lists only findings that have a repair.
    Some(Problem::new(message, format!("run trued goal run {}, then see the runbook", status.goal)))
}

pub(super) fn last_replica(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let status = goal_raising(inputs, GoalHealthCode::LastReplica)?;
    let message = repositories_having(status, "only one healthy replica left");
    if let Some(rules) = summarize_names(inputs.confining_rules.iter().map(String::as_str)) {
        return Some(Problem::new(
            format!("{message}; strict placement allows no further copy ({rules})"),
            "restore or add a fileserver that the rule allows, or relax the rule",
        ));
    }
    Some(Problem::new(message, format!("trued backlog --goal {}", status.goal)))
}

pub(super) fn lfs_lost(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let status = goal_raising(inputs, GoalHealthCode::LfsLost)?;
    let message = repositories_having(status, "lost LFS objects that no backup can restore");
    let is_partial = usize::try_from(status.findings).is_ok_and(|all| all > inputs.lost_lfs.len());
    let names = inputs.lost_lfs.join(", ");
    Some(Problem::new(
        format!("{message}: {names}{}", if is_partial { ", …" } else { "" }),
        format!("run git lfs push --all in a clone; trued goal run {} has details", status.goal),
    ))
}

pub(super) fn database_behind(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let names = summarize_names(inputs.ahead_of_database.iter().map(String::as_str))?;
    let message =
        format!("{names}: a replica is ahead of the database; nothing will be overwritten");
    Some(Problem::new(
        message,
        "the database was rolled back: run trued inventory import --dry-run",
    ))
}

pub(super) fn unknown_repository(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let names = summarize_names(inputs.unknown_replicas.iter().map(|(name, _)| name.as_str()))?;
    let replicas: i64 = inputs.unknown_replicas.iter().map(|(_, replicas)| replicas).sum();
    let verb = if replicas == 1 { "exists" } else { "exist" };
    let replicas = format_count(replicas, "replica");
    let message = format!("{replicas} of unknown repositories {verb} on {names}");
    Some(Problem::new(
        message,
        "if the database was rolled back, run trued inventory import; these replicas are never \
         deleted automatically",
    ))
}

/// Formats "N repositories have ..." from a goal's finding count.
fn repositories_having(status: &GoalStatus, condition: &str) -> String {
    let have = if status.findings == 1 { "has" } else { "have" };
    format!("{} {have} {condition}", format_count(status.findings, "repository"))
}
