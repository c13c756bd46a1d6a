//! The repack step: repacks a replica in place. Refs do not change, so no checksums are compared.

use super::scrub::require_written;
use super::{StepContext, StepResult};
use crate::completion::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use trued_db::maintenance;
use trued_db::replicas::PackStats;

pub(super) async fn repack(ctx: &StepContext<'_>, snapshot: RepositorySnapshot) -> StepResult {
    let destination = &ctx.endpoints.destination;
    let response =
        ctx.agents().repack(destination, ctx.repository(), ctx.epoch(), ctx.control).await;
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
    let packed =
        PackStats { packs: response.packs, loose: response.loose, indexed: response.indexed };
    let (db, fileserver_id) = (&ctx.worker.database, ctx.destination_id());
    require_written(
        maintenance::record_pack_stats(
            db,
            snapshot.repository.id,
            fileserver_id,
            ctx.epoch(),
            &packed,
            response.bytes,
        )
        .await?,
    )?;
    Ok(StepOutcome::Succeeded { message: response.message, bytes: 0 })
}
