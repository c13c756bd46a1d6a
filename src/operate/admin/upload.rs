//! The client side of an import: finds local repositories, streams them to the agents that
//! [`imports`](crate::content::imports) planned, and collects the agents' receipts.

pub mod find;
pub mod source;
pub mod stream;

use crate::AdminError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use source::RefSnapshot;
use trued_api_types::{ImportPlan, ImportTarget, PlanImportRequest};
use trued_model::grant::SignedReceipt;
use trued_model::id::RepositoryId;
use trued_model::wire::{ImportRequest, ReplicaIdentity, RpcErrorCode};
use trued_rpc::{CallError, Importer};

/// Receives the progress of one upload.
pub trait UploadProgress: Sync {
    /// Sets the number of bytes sent so far.
    fn set_sent(&self, bytes: u64);
    /// Sets the current phase.
    fn phase(&self, phase: &str);
    /// Reports a problem that does not end the upload.
    fn warn(&self, text: &str);
}

/// Has the agents publish their staged replicas, and returns their receipts. Calls `on_failure`
/// with the name and error of each fileserver that fails.
///
/// # Errors
/// Returns an [`ImportQuorumError`] if fewer than a quorum succeed.
pub async fn publish(
    importer: &Importer,
    plan: &ImportPlan,
    content: &RefSnapshot,
    replicas: &[&ImportTarget],
    on_failure: impl Fn(&str, &CallError),
) -> anyhow::Result<Vec<SignedReceipt>> {
    let request = ImportRequest {
        identity: ReplicaIdentity {
            repository: plan.id,
            name: plan.name.clone(),
            object_format: content.format,
            replication_factor: plan.replication_factor,
            version: 1,
        },
        head: content.head.clone(),
        refs: STANDARD.encode(&content.text),
    };
    let calls = replicas
        .iter()
        .map(|replica| importer.finish(&replica.to, &replica.grant, plan.id, &request));
    let results = join_all(calls).await;

    let mut receipts: Vec<SignedReceipt> = Vec::new();
    let mut failed = Vec::new();
    for (result, replica) in results.into_iter().zip(replicas) {
        match result {
            Ok(response) => receipts.push(response.receipt),
            Err(error) => {
                on_failure(&replica.to.name, &error);
                failed.push((replica.to.name.as_str(), error));
            }
        }
    }
    if u32::try_from(receipts.len()).unwrap_or(u32::MAX) < plan.quorum {
        return Err(ImportQuorumError::new(receipts.len(), plan, &failed).into());
    }
    Ok(receipts)
}

/// Fewer than a quorum of the planned fileservers created their replica.
#[derive(Debug, thiserror::Error)]
#[error("{failure}")]
pub struct ImportQuorumError {
    failure: AdminError,
    /// Fileservers whose disks were full.
    full: Vec<String>,
    /// The import's ID, if an earlier run published different content under it.
    conflicting_id: Option<RepositoryId>,
}

impl ImportQuorumError {
    /// Builds the error. `failed` lists the fileservers that created no replica, with their errors.
    pub fn new(created: usize, plan: &ImportPlan, failed: &[(&str, CallError)]) -> Self {
        let full: Vec<String> = failed
            .iter()
            .filter(|(_, error)| is_rejected_with(error, RpcErrorCode::DiskFull))
            .map(|(name, _)| (*name).to_owned())
            .collect();
        let cause = failed.last().map_or_else(String::new, |(_, error)| format!(": {error}"));
        let message = format!(
            "{created} of {} replicas were created, but {} are required{cause}",
            plan.replicas.len(),
            plan.quorum
        );
        let hint = if full.is_empty() {
            "run the same command again to resume the import"
        } else {
            "free space on the fileservers or add one; `trued fileserver list` shows free space"
        };

        // A quorum of existing replicas may be a repository that a rolled-back database has lost.
        // Never abandon it.
        let conflicts = failed
            .iter()
            .filter(|(_, error)| is_rejected_with(error, RpcErrorCode::Exists))
            .count();
        let is_unfinished = conflicts > 0
            && u32::try_from(conflicts).is_ok_and(|conflicts| conflicts < plan.quorum);
        let conflicting_id = is_unfinished.then_some(plan.id);
        Self { failure: AdminError::failed(message).hint(hint), full, conflicting_id }
    }
}

fn is_rejected_with(error: &CallError, code: RpcErrorCode) -> bool {
    matches!(error, CallError::Rejected(rejection) if rejection.code == code)
}

/// Plan request and retry state for one source.
#[derive(Debug)]
pub struct ImportRetryState {
    pub plan: PlanImportRequest,
    /// Whether an earlier import with this name was already abandoned.
    abandoned_previous: bool,
}

impl From<PlanImportRequest> for ImportRetryState {
    fn from(plan: PlanImportRequest) -> Self {
        Self { plan, abandoned_previous: false }
    }
}

/// The decision to request a new plan after a failed upload.
#[derive(Debug)]
pub struct Replan {
    /// The import to abandon first.
    pub abandon: Option<RepositoryId>,
    /// The error to report if there is no new plan.
    pub failure: AdminError,
}

impl ImportRetryState {
    /// Updates the plan request after a failed upload. Full fileservers are replaced, and a new ID
    /// is used if the source changed after an earlier run published some replicas. Retries
    /// terminate because exclusions are permanent and an ID is abandoned only once.
    ///
    /// # Errors
    /// Returns the original error if replanning cannot help.
    pub fn after_failure(&mut self, error: anyhow::Error) -> anyhow::Result<Replan> {
        let ImportQuorumError { failure, full, conflicting_id } =
            error.downcast::<ImportQuorumError>()?;
        let abandon = conflicting_id.filter(|_| !self.abandoned_previous);
        if abandon.is_none() && full.iter().all(|name| self.plan.full.contains(name)) {
            return Err(failure.into());
        }
        self.abandoned_previous |= abandon.is_some();
        self.plan.full.extend(full);
        Ok(Replan { abandon, failure })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::wire::RpcError;

    #[test]
    fn distinguishes_full_disks_from_other_failures() {
        let plan = ImportPlan {
            id: RepositoryId(1),
            name: "a".into(),
            replication_factor: 3,
            quorum: 2,
            replicas: Vec::new(),
        };
        let failed: [(&str, CallError); 2] = [
            ("fs-1", RpcError::new(RpcErrorCode::DiskFull, "disk full").into()),
            ("fs-2", RpcError::new(RpcErrorCode::Failed, "I/O error").into()),
        ];
        let error = ImportQuorumError::new(1, &plan, &failed);
        assert_eq!(error.full, ["fs-1"]);
        assert!(error.to_string().ends_with("I/O error (failed)"), "{error}");
        assert!(error.failure.hint.is_some_and(|hint| hint.starts_with("free space")));
        assert!(
            error.conflicting_id.is_none()
                && ImportQuorumError::new(1, &plan, &failed[1..]).full.is_empty()
        );
        let other = [("fs-1", RpcError::new(RpcErrorCode::Exists, "with other content").into())];
        assert_eq!(ImportQuorumError::new(1, &plan, &other).conflicting_id, Some(plan.id));
        let two = ["fs-1", "fs-2"]
            .map(|name| (name, RpcError::new(RpcErrorCode::Exists, "with other content").into()));
        assert!(
            ImportQuorumError::new(0, &plan, &two).conflicting_id.is_none(),
            "a quorum of replicas is a complete repository"
        );
    }
}
