//! Handles imports that create too few replicas: reports the shortfall, and replans when disks are
//! full.

use super::super::client::ApiClient;
use super::super::failure::{Exit, CliError};
use super::super::remedy;
use super::ImportOutcome;
use trued_rpc::CallError;
use trued_api::types::{ChangeResponse, ImportPlan, PlanImportRequest};
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcErrorCode;

/// Fewer than a quorum of the planned fileservers created their replica.
#[derive(Debug, thiserror::Error)]
#[error("{failure}")]
pub struct ImportQuorumError {
    failure: CliError,
    /// Fileservers whose disks were full.
    full: Vec<String>,
    /// The import's ID, if an earlier run published different content under it.
    conflicting_id: Option<RepositoryId>,
}

/// Plan request and retry state for one source.
#[derive(Debug)]
pub struct ImportRetryState {
    /// The plan request.
    pub plan: PlanImportRequest,
    /// Whether an earlier import with this name was already abandoned.
    abandoned_previous: bool,
}

impl From<PlanImportRequest> for ImportRetryState {
    fn from(plan: PlanImportRequest) -> Self {
        Self { plan, abandoned_previous: false }
    }
}

impl ImportQuorumError {
    /// Builds the error. `failed` lists the fileservers that created no replica, with their errors.
    #[must_use]
    pub fn new(created: usize, plan: &ImportPlan, failed: &[(&str, CallError)]) -> Self {
        let is_full = |error: &CallError| matches!(error, CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::DiskFull);
        let full: Vec<String> =
            failed.iter().filter(|(_, error)| is_full(error)).map(|(name, _)| (*name).to_owned()).collect();
        let cause = failed.last().map_or_else(String::new, |(_, error)| format!(": {error}"));
        let message =
            format!("{created} of {} replicas were created, but {} are required{cause}", plan.replicas.len(), plan.quorum);
        let hint = if full.is_empty() {
            "run the same command again to resume the import"
        } else {
            "free space on the fileservers or add one; `trued fileserver list` shows free space"
        };
        let is_conflict = |error: &CallError| matches!(error, CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::Exists);
        // A quorum of existing replicas may be a repository that a rolled-back database has lost.
        // Never abandon it.
        let conflicts = failed.iter().filter(|(_, error)| is_conflict(error)).count();
        let is_unfinished = conflicts > 0 && u32::try_from(conflicts).is_ok_and(|conflicts| conflicts < plan.quorum);
        let conflicting_id = is_unfinished.then_some(plan.id);
        Self { failure: CliError::new(Exit::Failed, message).hint(hint), full, conflicting_id }
    }
}

/// Replans after a failed upload. Full fileservers are replaced, and a new ID is used if the source
/// changed after an earlier run published some replicas. Retries terminate because exclusions are
/// permanent and an ID is abandoned only once.
///
/// # Errors
/// Returns the original error if replanning cannot help.
pub async fn replan(
    client: &ApiClient,
    state: &mut ImportRetryState,
    error: anyhow::Error,
) -> anyhow::Result<ImportPlan> {
    let ImportQuorumError { failure, full, conflicting_id } = error.downcast::<ImportQuorumError>()?;
    let conflicting_id = conflicting_id.filter(|_| !state.abandoned_previous);
    if conflicting_id.is_none() && full.iter().all(|name| state.plan.full.contains(name)) {
        return Err(failure.into());
    }
    if let Some(id) = conflicting_id {
        state.abandoned_previous = true;
        let _: ChangeResponse =
            client.post(&["imports", &id.to_string(), "abandon"], &serde_json::json!({})).await?;
    }
    state.plan.full.extend(full);
    // The original error already explains why no other fileservers are available.
    client.post(&["imports"], &state.plan).await.map_err(|_| failure.into())
}

/// Formats the number of created replicas, along with the target if it is higher.
#[must_use]
pub fn format_created(outcome: &ImportOutcome) -> String {
    let (replicas, replication_factor) = (outcome.replicas, usize::try_from(outcome.replication_factor).unwrap_or(usize::MAX));
    if replicas < replication_factor {
        return format!("{replicas} of {}", format_count(i64::from(outcome.replication_factor), "copy"));
    }
    format_count(i64::try_from(replicas).unwrap_or(i64::MAX), "copy")
}

/// Explains why replicas are missing and how to fix it. Returns an empty string if none are.
#[must_use]
pub fn format_missing(outcome: &ImportOutcome) -> String {
    if outcome.replicas >= usize::try_from(outcome.replication_factor).unwrap_or(usize::MAX) {
        return String::new();
    }
    outcome.eligible_fileservers.filter(|eligible| *eligible < outcome.replication_factor).map_or_else(
        || format!("; a repair will add the missing replicas: trued why {}", outcome.name),
        |eligible| format!("; {}", remedy::too_few_fileservers(&outcome.name, eligible, outcome.replication_factor)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::wire::RpcError;

    #[test]
    fn distinguishes_full_disks_from_other_failures() {
        let plan =
            ImportPlan { id: RepositoryId(1), name: "a".into(), replication_factor: 3, quorum: 2, replicas: Vec::new() };
        let failed: [(&str, CallError); 2] = [
            ("fs-1", RpcError::new(RpcErrorCode::DiskFull, "disk full").into()),
            ("fs-2", RpcError::new(RpcErrorCode::Failed, "I/O error").into()),
        ];
        let error = ImportQuorumError::new(1, &plan, &failed);
        assert_eq!(error.full, ["fs-1"]);
        assert!(error.to_string().ends_with("I/O error (failed)"), "{error}");
        assert!(error.failure.hint.is_some_and(|hint| hint.starts_with("free space")));
        assert!(error.conflicting_id.is_none() && ImportQuorumError::new(1, &plan, &failed[1..]).full.is_empty());
        let other = [("fs-1", RpcError::new(RpcErrorCode::Exists, "with other content").into())];
        assert_eq!(ImportQuorumError::new(1, &plan, &other).conflicting_id, Some(plan.id));
        let two = ["fs-1", "fs-2"]
            .map(|name| (name, RpcError::new(RpcErrorCode::Exists, "with other content").into()));
        assert!(ImportQuorumError::new(0, &plan, &two).conflicting_id.is_none(), "a quorum of replicas is a complete repository");
    }

    #[test]
    fn explains_missing_replicas() {
        let mut outcome = super::super::rejected_outcome(std::path::Path::new("/src"), "a", &anyhow::anyhow!("x"));
        (outcome.replicas, outcome.replication_factor, outcome.eligible_fileservers) = (3, 3, Some(3));
        assert_eq!((format_created(&outcome), format_missing(&outcome)), ("3 copies".to_owned(), String::new()));
        outcome.replicas = 2;
        let expected = "; a repair will add the missing replicas: trued why a";
        assert_eq!((format_created(&outcome), format_missing(&outcome)), ("2 of 3 copies".to_owned(), expected.to_owned()));
        outcome.eligible_fileservers = Some(2);
        let expected = "; 3 copies requested but only 2 fileservers can store one: add a fileserver, or `trued repo set-replicas a 2`";
        assert_eq!(format_missing(&outcome), expected);
    }
}
