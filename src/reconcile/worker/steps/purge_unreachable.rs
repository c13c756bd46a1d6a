//! The purge-unreachable step: deletes a repository's unreachable objects and leftover copies from
//! one fileserver.
//!
//! Only the authoritative refs define what is unreachable, so a replica must first confirm its
//! checksum. A fileserver without a replica is cleared once another one has confirmed it.

use super::redundancy::{confirm_replicas, readable_replicas};
use super::repack::record_repack;
use super::{StepContext, StepResult, lfs_copies, purge};
use crate::outcome::{StepOutcome, require_written};
use trued_db::storage::prunes;
use trued_model::humanize::format_count;
use trued_model::wire::{PruneRequest, calls};

pub(super) async fn run(step: StepContext<'_>) -> StepResult {
    // Also runs on a fileserver without a replica.
    let (ctx, snapshot) = step.load_replica(|_, _| Ok(())).await?;
    let db = &ctx.worker.database;
    let id = ctx.repository;
    let fileserver = ctx.destination_id();
    let destination = &ctx.endpoints.destination;
    let Some(last) = prunes::last(db, id).await? else {
        return Err(StepOutcome::Stale("no purge of unreachable objects was requested".into()));
    };

    let has_replica = snapshot.replica(fileserver).is_some();
    if has_replica && !snapshot.is_authoritative(fileserver) {
        return Err(StepOutcome::Stale("the replica is not in sync".into()));
    }
    let required = if has_replica {
        vec![(fileserver, destination.clone())]
    } else {
        readable_replicas(&snapshot)
    };
    let confirmed = confirm_replicas(&ctx, &snapshot, required).await?;
    if confirmed.is_empty() {
        return Err(StepOutcome::Unavailable("cannot confirm the authoritative checksum".into()));
    }
    if !has_replica {
        // The LFS objects go with the quarantine. A secret cannot wait for a missing replica.
        let needed = confirmed.len().min(snapshot.repository.replication_factor as usize);
        lfs_copies::hand_over(&ctx, &snapshot, confirmed, needed).await?;
    }

    ctx.resume_pushes().await;
    let keep =
        if has_replica { Some(prunes::replaced_tips(db, id, last.version).await?) } else { None };
    let request = PruneRequest { keep };
    let response =
        ctx.agents().run(calls::Prune, destination, ctx.scope(), &request, ctx.control).await;
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;

    let mut deleted = Vec::new();
    if let Some(repack) = &response.repack {
        record_repack(&ctx, repack).await?;
        deleted.push("unreachable objects".to_owned());
    }
    if response.quarantined > 0 {
        deleted.push(format_count(response.quarantined, "quarantined replica"));
    }
    if response.orphan {
        // The goal cannot detect why an orphan must stay. Unlike a stale attempt, a wait that
        // lasts is reported.
        let purged = purge::run(ctx.step_context()).await;
        purged.map_err(|outcome| match outcome {
            StepOutcome::Stale(reason) => StepOutcome::Unavailable(format!(
                "cannot delete the orphaned replica yet: {reason}"
            )),
            other => other,
        })?;
        deleted.push("an orphaned replica".to_owned());
    }

    require_written(prunes::finish(db, id, fileserver, ctx.epoch(), last).await?)?;
    let summary = if deleted.is_empty() { "nothing".to_owned() } else { deleted.join(", ") };
    Ok(StepOutcome::succeeded(format!("deleted {summary}")))
}
