//! Asks agents to confirm that other replicas are healthy, before a step removes or deletes data.
//!
//! The database's record is not enough: a replica may have been lost since it was last compared.

use super::compare::replica_ahead_outcome;
use super::{ReplicaContext, is_corrupt_or_missing};
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use futures::future::join_all;
use trued_db::storage::inventory;
use trued_model::fleet::{Health, Replica, ReplicaState};
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;
use trued_rpc::CallError;

/// Returns the other replicas that count towards the replication factor and whose agents currently
/// report the authoritative checksum. Only allowed replicas can replace one that a strict rule
/// forbids.
pub(super) async fn confirm_other_replicas(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    fileserver_id: FileserverId,
) -> Result<Vec<FileserverId>, StepOutcome> {
    let is_allowed = ctx.rules.allow(fileserver_id);
    let others = snapshot.replicas.iter().filter(|replica| {
        replica.fileserver_id != fileserver_id
            && replica.state == ReplicaState::Live
            && (is_allowed || ctx.rules.allow(replica.fileserver_id))
    });
    let endpoints = others.filter_map(|replica| {
        Some((replica.fileserver_id, endpoint_if_counted(snapshot, replica)?))
    });
    confirm_replicas(ctx, snapshot, endpoints.collect()).await
}

/// Returns the confirmed replicas that the strict rules allow and that count towards the
/// replication factor. For a removed repository, those are the ones that an undelete would restore.
pub(super) async fn confirm_allowed_replicas(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<Vec<FileserverId>, StepOutcome> {
    let is_removed = snapshot.repository.removed_at.is_some();
    let allowed = snapshot.replicas.iter().filter(|replica| {
        (is_removed || replica.state == ReplicaState::Live)
            && ctx.rules.allow(replica.fileserver_id)
    });
    let endpoints = allowed.filter_map(|replica| {
        Some((replica.fileserver_id, endpoint_if_counted(snapshot, replica)?))
    });
    confirm_replicas(ctx, snapshot, endpoints.collect()).await
}

/// Returns the given replicas whose agents report the authoritative checksum. Mismatching replicas
/// are flagged for verification.
pub(super) async fn confirm_replicas(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    replicas: Vec<(FileserverId, Endpoint)>,
) -> Result<Vec<FileserverId>, StepOutcome> {
    let requests = replicas
        .into_iter()
        .map(|(id, endpoint)| async move { (id, ctx.checksum(&endpoint, snapshot.fence).await) });
    let mut confirmed = Vec::new();
    for (id, response) in join_all(requests).await {
        match response {
            Ok(checksum) if checksum.journal_version > snapshot.repository.version => {
                return Err(
                    replica_ahead_outcome(ctx, snapshot, id, checksum.journal_version).await
                );
            }
            Ok(checksum) if Some(checksum.checksum) == snapshot.repository.checksum => {
                confirmed.push(id);
            }
            Ok(_) if snapshot.is_outdated(&ctx.worker.database).await? => {
                return Err(StepOutcome::ConcurrentPush);
            }
            Ok(_) => {
                inventory::request_verification(&ctx.worker.database, ctx.repository, id).await?;
            }
            Err(CallError::Rejected(rejection)) if is_corrupt_or_missing(rejection.code) => {
                inventory::request_verification(&ctx.worker.database, ctx.repository, id).await?;
            }
            // Other errors say nothing about the replica, so it is neither confirmed nor flagged.
            Err(_) => {}
        }
    }
    Ok(confirmed)
}

/// Whether the replica is considered healthy, including its objects. A checksum covers only refs,
/// so it can match on a replica that has failed as a source.
pub(super) fn is_trusted(replica: &Replica) -> bool {
    replica.in_sync && replica.verified_at.is_some()
}

/// Returns the agent's endpoint if the replica is trusted, and its fileserver is reachable and
/// counts towards the replication factor.
fn endpoint_if_counted(snapshot: &RepositorySnapshot, replica: &Replica) -> Option<Endpoint> {
    let fileserver = snapshot.fileservers.get(&replica.fileserver_id)?;
    let is_available = fileserver.counts_for_replication
        && fileserver.health != Health::Offline
        && fileserver.empty_since.is_none();
    (is_trusted(replica) && is_available).then(|| fileserver.endpoint())
}

/// Returns the reachable replicas that the database records as healthy, including one that
/// replaced a quarantined replica on the same fileserver.
pub(super) fn readable_replicas(snapshot: &RepositorySnapshot) -> Vec<(FileserverId, Endpoint)> {
    let is_healthy = |replica: &&Replica| {
        is_trusted(replica) && matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
    };
    let endpoints = snapshot.replicas.iter().filter(is_healthy).filter_map(|replica| {
        let id = replica.fileserver_id;
        Some((id, snapshot.reachable_endpoint(id).ok()?))
    });
    endpoints.collect()
}
