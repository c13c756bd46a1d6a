//! The repack step: repacks a replica in place. Refs do not change, so no checksums are compared.

use super::scrub::require_written;
use super::{StepContext, StepResult};
use crate::completion::StepOutcome;
use trued_db::maintenance;
use trued_db::replicas::PackStats;
use trued_model::wire::RepackResponse;

pub(super) async fn repack(ctx: &StepContext<'_>) -> StepResult {
    let destination = &ctx.endpoints.destination;
    let response =
        ctx.agents().repack(destination, ctx.repository(), ctx.epoch(), ctx.control).await;
    let response = response.map_err(|error| StepOutcome::from_rpc_error(error, None))?;
    record_repack(ctx, &response).await?;
    Ok(StepOutcome::Succeeded { message: response.message, bytes: 0 })
}

/// Records the destination's pack statistics and size.
pub(super) async fn record_repack(
    ctx: &StepContext<'_>,
    response: &RepackResponse,
) -> Result<(), StepOutcome> {
    let packed =
        PackStats { packs: response.packs, loose: response.loose, indexed: response.indexed };
    let (db, id, fileserver) = (&ctx.worker.database, ctx.repository(), ctx.destination_id());
    require_written(
        maintenance::record_pack_stats(db, id, fileserver, ctx.epoch(), &packed, response.bytes)
            .await?,
    )
}
