//! Asks the agents and the database what is left of a repository.

use crate::outcome::{StepOutcome, rpc_error_code};
use crate::snapshot::RepositorySnapshot;
use crate::steps::ReplicaContext;
use futures::future::join_all;
use std::collections::BTreeMap;
use trued_db::reconcile::recovery_hold;
use trued_db::serving::pushes;
use trued_db::topology::drains;
use trued_model::id::FileserverId;
use trued_model::restore::{ReplicaReport, RestoreEvidence};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_rpc::CallError;

/// The errors of the agents that are up, but did not describe their replica.
pub(super) type Rejections = BTreeMap<FileserverId, RpcError>;

pub(super) async fn gather(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(RestoreEvidence, Rejections), StepOutcome> {
    let db = &ctx.worker.database;
    let lost = drains::lost(db).await?;
    let mut hosts: Vec<_> = snapshot.replicas.iter().map(|replica| replica.fileserver_id).collect();
    hosts.retain(|id| snapshot.require_replica(*id).is_ok());
    let answers = join_all(hosts.iter().map(|id| ask(ctx, snapshot, *id))).await;
    let blockers = pushes::blockers(db, ctx.repository).await?;
    let is_unconfirmed = recovery_hold::current(db).await?.is_some();

    let mut replicas = Vec::new();
    let mut rejections = Rejections::new();
    for (id, answer) in hosts.into_iter().zip(answers) {
        let silent = if lost.contains(&id) { ReplicaReport::Lost } else { ReplicaReport::Unknown };
        let report = answer.unwrap_or_else(|error| {
            tracing::warn!(%error, fileserver.id = id.0, "cannot inspect the replica");
            if let CallError::Rejected(rejection) = error {
                rejections.insert(id, rejection);
            }
            None
        });
        replicas.push((id, report.unwrap_or(silent)));
    }
    let evidence = RestoreEvidence {
        version: snapshot.repository.version,
        has_open_push: blockers.open_push.is_some(),
        is_database_behind: blockers.is_database_behind,
        is_unconfirmed,
        replicas,
    };
    Ok((evidence, rejections))
}

/// Returns `None` if the fileserver is unreachable.
async fn ask(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    id: FileserverId,
) -> Result<Option<ReplicaReport>, CallError> {
    let Ok(agent) = snapshot.reachable_endpoint(id) else { return Ok(None) };
    let version = match ctx.checksum(&agent, snapshot.fence).await {
        Ok(response) => response.journal_version,
        Err(error) => match rpc_error_code(&error) {
            Some(RpcErrorCode::NotFound) => return Ok(Some(ReplicaReport::Missing)),
            Some(RpcErrorCode::Corrupt) => {
                let Ok(identity) = ctx.stored_identity(&agent).await else { return Err(error) };
                identity.map_or(0, |identity| identity.version)
            }
            _ => return Err(error),
        },
    };
    Ok(Some(ReplicaReport::Present { version }))
}

/// Explains why the replica on the fileserver `name` is unknown, and what to do about it.
pub(super) fn explain_unknown(name: &str, rejection: Option<&RpcError>) -> String {
    match rejection {
        Some(error) if error.code == RpcErrorCode::StaleEpoch => format!(
            "{name} has seen changes that the database lacks: if the database was rolled back, \
             run `trued inventory rebuild`"
        ),
        Some(error) => format!("{name} cannot inspect its replica: {}", error.message),
        None => format!(
            "the replica on {name} may be intact: bring it back, or run \
             `trued fileserver lost {name}` or `trued fileserver accept-empty {name}`"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silent_fileserver_should_be_declared_lost() {
        let explain = |code| explain_unknown("fs-1", Some(&RpcError::new(code, "its reason")));
        assert!(explain(RpcErrorCode::StaleEpoch).ends_with("`trued inventory rebuild`"));
        assert_eq!(explain(RpcErrorCode::Busy), "fs-1 cannot inspect its replica: its reason");
        assert!(explain_unknown("fs-1", None).contains("trued fileserver lost fs-1"));
    }
}
