//! Salvage: a resync without a healthy source. The destination merges the valid objects of all
//! reachable replicas.
//!
//! Ordinary resyncs then rebuild the other replicas from the result.

use super::compare::replica_ahead_outcome;
use super::resync::transfer_outcome;
use super::verify::verify;
use super::{ReplicaContext, StepResult};
use crate::outcome::{StepOutcome, require_written};
use crate::snapshot::RepositorySnapshot;
use trued_db::storage::maintenance;
use trued_model::grant::Endpoint;
use trued_model::wire::{RpcErrorCode, SalvageRequest, calls};
use trued_rpc::CallError;

pub(super) async fn salvage(ctx: &ReplicaContext<'_>, snapshot: RepositorySnapshot) -> StepResult {
    let has_source =
        snapshot.replicas.iter().any(|replica| snapshot.is_authoritative(replica.fileserver_id));
    let Some(checksum) = snapshot.repository.checksum.filter(|_| !has_source) else {
        return Err(StepOutcome::Stale("the repository no longer needs to be salvaged".into()));
    };

    let id = ctx.repository;
    let destination = &ctx.endpoints.destination;
    let sources = reachable_sources(ctx, &snapshot).await?;
    let request = SalvageRequest {
        identity: snapshot.identity(),
        checksum,
        fence: snapshot.fence,
        bytes_per_second: ctx.attempt.plan.bytes_per_second,
        source_grants: sources
            .iter()
            .map(|from| ctx.agents().source_grant(destination, ctx.transfer_from(from)))
            .collect(),
    };
    let response =
        ctx.agents().run(calls::Salvage, destination, ctx.scope(), &request, ctx.control).await;
    let response = match response {
        Err(CallError::Rejected(error)) if error.code == RpcErrorCode::Corrupt => {
            return Err(StepOutcome::failed(format!(
                "unrecoverable here: salvage from {} of {} replicas failed and changed nothing: \
                 {}; bring offline fileservers back or restore a backup",
                sources.len() + 1,
                snapshot.replicas.len(),
                error.message
            )));
        }
        result => result.map_err(|error| StepOutcome::from_rpc_error(error, None))?,
    };

    let db = &ctx.worker.database;
    let recorded = maintenance::record_rebuild(db, id, ctx.destination_id(), ctx.epoch()).await?;
    require_written(recorded)?;
    verify(ctx, snapshot).await?;
    Ok(transfer_outcome(response.message, response.moved))
}

/// Returns the other reachable replicas. Fails if one is ahead of the database, whose checksum is
/// then out of date.
async fn reachable_sources(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<Vec<Endpoint>, StepOutcome> {
    let mut sources = Vec::new();
    for replica in &snapshot.replicas {
        let id = replica.fileserver_id;
        let Ok(source) = snapshot.reachable_endpoint(id) else { continue };
        if id == ctx.destination_id() {
            continue;
        }
        let checksum = ctx.checksum(&source, snapshot.fence).await.inspect_err(|error| {
            let error = error as &dyn std::error::Error;
            tracing::warn!(
                error,
                fileserver.name = source.name,
                "cannot check whether a salvage source is ahead of the database"
            );
        });
        if let Ok(response) = checksum
            && response.journal_version > snapshot.repository.version
        {
            return Err(replica_ahead_outcome(ctx, snapshot, id, response.journal_version).await);
        }
        sources.push(source);
    }
    Ok(sources)
}
