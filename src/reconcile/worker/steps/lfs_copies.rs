//! What the steps on replicas do for the LFS objects that live with them.

mod holders;
mod survey;

pub(super) use survey::Survey;

use std::collections::BTreeSet;

use futures::future::try_join_all;
use trued_db::storage::lfs::{self, LfsRecord, copies};
use trued_model::ByteSize;
use trued_model::goal::GoalEvent;
use trued_model::id::FileserverId;
use trued_model::lfs::{LfsOid, LfsState};
use trued_model::wire::lfs::CopyState;

use super::lfs::{ROWS_PER_TRANSACTION, RepositoryLfs, parse_oid};
use super::{ReplicaContext, StepContext};
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use holders::{Agents, Holders, Role};

/// Makes a comparison due, because a replica may have lost objects together with its refs.
pub(super) async fn request_comparison(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(), StepOutcome> {
    if ctx.has_lfs_copies(snapshot) {
        lfs::request_comparison(&ctx.worker.database, ctx.repository).await?;
        ctx.worker.trigger.raise(GoalEvent::LfsChanged);
    }
    Ok(())
}

/// Records the objects that the replicas lack, so that health and `ok-to-stop` do not count on a
/// rebuilt one before a repair has filled it.
pub(super) async fn record_gaps(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<(), StepOutcome> {
    if ctx.has_lfs_copies(snapshot) {
        let mut lfs = RepositoryLfs::load(ctx.worker, ctx.repository, ctx.control).await?;
        Survey::take(ctx.step_context(), &mut lfs).await?.record_gaps().await?;
    }
    Ok(())
}

/// Copies the objects to a new replica before it counts, and returns their size. What no reachable
/// fileserver has is recorded as missing, and does not hold up the replica.
pub(super) async fn fill_destination(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<ByteSize, StepOutcome> {
    if !ctx.has_lfs_copies(snapshot) {
        return Ok(ByteSize::ZERO);
    }
    ctx.resume_pushes().await;
    let mut lfs = RepositoryLfs::load(ctx.worker, ctx.repository, ctx.control).await?;
    let mut survey = Survey::take(ctx.step_context(), &mut lfs).await?;
    survey.set_background(ctx.is_background());
    survey.apply_purges().await;
    let bytes = survey.fill(&[ctx.destination_id()], None).await?;
    survey.require_usable(ctx.destination_id())?;
    // After a disaster with one survivor, the new replica is the first that can vouch for these.
    if survey.has_unrecorded() {
        request_comparison(ctx, snapshot).await?;
    }
    Ok(bytes)
}

/// Prepares the deletion of the destination's objects. The `others` read their copies of them, and
/// get those that are missing or rotten. Returns the others that then have them all.
///
/// # Errors
/// Fails if those are fewer than `needed`, unless the destination has no object.
pub(super) async fn hand_over(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
    mut others: Vec<FileserverId>,
    needed: usize,
) -> Result<Vec<FileserverId>, StepOutcome> {
    let leaving = ctx.destination_id();
    // Nothing is deleted from a disk that is not mounted. If it returns, its replicas are orphans.
    let is_empty = snapshot.fileservers.get(&leaving).is_some_and(|row| row.empty_since.is_some());
    if is_empty || !ctx.has_lfs_copies(snapshot) {
        return Ok(others);
    }
    ctx.resume_pushes().await;
    let mut lfs = RepositoryLfs::load(ctx.worker, ctx.repository, ctx.control).await?;
    let mut survey = Survey::take(ctx.step_context(), &mut lfs).await?;
    survey.set_background(ctx.is_background());
    survey.require_usable(leaving)?;
    let held = survey.held_by(leaving);
    if held.is_empty() {
        return Ok(others);
    }
    survey.check(&others, &held).await;
    survey.fill(&others, Some(&held)).await?;
    // A copy that could not be checked is unknown, and not rotten.
    survey.require_usable(leaving)?;

    // Copying has shown which of the leaving copies are rotten. Those block nothing.
    let held = survey.held_by(leaving);
    others.retain(|other| {
        survey.require_usable(*other).is_ok() && held.is_subset(&survey.held_by(*other))
    });
    if others.len() >= needed {
        return Ok(others);
    }
    survey.finish(false)?;
    Err(StepOutcome::Unavailable(format!(
        "the replica is kept: {} of {needed} others have all of its LFS objects",
        others.len()
    )))
}

/// Has every replica read its copies of these objects. Returns the number of damaged copies.
pub(super) async fn scrub(step: StepContext<'_>, due: &[LfsRecord]) -> Result<usize, StepOutcome> {
    let db = &step.worker.database;
    let agents = Agents::new(step)?;
    let id = agents.id;
    let oids: Vec<LfsOid> = due.iter().map(parse_oid).collect::<Result<_, _>>()?;
    let Holders { all, .. } = Holders::load(step).await?;
    let replicas = all
        .iter()
        .filter(|holder| holder.role == Role::Replica && (holder.counts || !holder.is_offline));
    let checks = replicas.map(|replica| async {
        let found = agents.check(replica, oids.clone()).await?;
        let intact = found.iter().filter(|copy| copy.state == CopyState::Intact);
        let intact: BTreeSet<_> = intact.map(|copy| copy.oid).collect();
        let damaged: Vec<_> = oids.iter().copied().filter(|oid| !intact.contains(oid)).collect();
        copies::record_missing(db, id, replica.id, &damaged).await?;
        Ok::<_, StepOutcome>(damaged.len())
    });
    let damaged = try_join_all(checks).await?.into_iter().sum();

    let checked: Vec<_> = due.iter().map(|record| (record, LfsState::Intact)).collect();
    for batch in checked.chunks(ROWS_PER_TRANSACTION) {
        lfs::record_states(db, id, batch).await?;
    }
    Ok(damaged)
}
