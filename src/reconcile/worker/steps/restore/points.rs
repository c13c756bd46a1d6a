//! Chooses backup points, and streams their packs to the destination's staging directory.

use crate::outcome::{StepOutcome, rpc_error_code};
use crate::steps::ReplicaContext;
use futures::{StreamExt as _, TryStreamExt as _};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use trued_backup::{BackupError, Manifest, PointId, RepositoryBackup};
use trued_git::refs::RefSnapshot;
use trued_model::checksum::Checksum;
use trued_model::fleet::Repository;
use trued_model::wire::RpcErrorCode;

/// Only this many of the newest points are searched for the authoritative refs.
const MAX_SEARCHED_POINTS: usize = 1_000;

/// The complete points of a repository. Damaged and unauthenticated ones are skipped when read.
pub(super) struct Points<'a> {
    ctx: &'a ReplicaContext<'a>,
    pub(super) backup: RepositoryBackup,
    /// Oldest first.
    ids: Vec<PointId>,
    /// The first reason to skip something.
    pub(super) damage: Option<String>,
}

impl<'a> Points<'a> {
    pub(super) async fn list(
        ctx: &'a ReplicaContext<'a>,
        backup: RepositoryBackup,
    ) -> Result<Self, StepOutcome> {
        let listed = backup.points().await?;
        let ids = listed.iter().filter(|point| point.complete).map(|point| point.id).collect();
        Ok(Self { ctx, backup, ids, damage: None })
    }

    pub(super) fn newest(&self) -> Option<PointId> {
        self.ids.last().copied()
    }

    pub(super) fn last_of_each_chain(&self) -> Vec<PointId> {
        let by_chain: BTreeMap<_, _> = self.ids.iter().map(|id| (id.chain, *id)).collect();
        by_chain.into_values().collect()
    }

    pub(super) async fn refs(&self, point: PointId) -> Result<RefSnapshot, BackupError> {
        self.backup.refs(&self.backup.manifest(point).await?).await
    }

    pub(super) fn checksum(&self, refs: &RefSnapshot, repository: &Repository) -> Checksum {
        refs.checksum(&self.ctx.worker.coordinator.checksum_key, repository.object_format)
    }

    /// Returns the newest point with the authoritative refs, or else the newest readable one.
    pub(super) async fn best_for(
        &mut self,
        repository: &Repository,
    ) -> Result<Option<(PointId, RefSnapshot)>, StepOutcome> {
        let mut newest = None;
        for point in self.ids.clone().into_iter().rev().take(MAX_SEARCHED_POINTS) {
            let read = self.refs(point).await;
            let Some(refs) = self.usable(read)? else { continue };
            if Some(self.checksum(&refs, repository)) == repository.checksum {
                return Ok(Some((point, refs)));
            }
            newest.get_or_insert((point, refs));
        }
        Ok(newest)
    }

    /// Uploads the packs of these points and of the earlier ones in their chains. The order
    /// matters, because a thin pack needs the objects before it.
    pub(super) async fn upload(&mut self, points: &[PointId]) -> Result<(), StepOutcome> {
        let mut needed = self.ids.clone();
        needed.retain(|id| points.iter().any(|last| id.chain == last.chain && id <= last));
        for point in needed {
            let read = self.backup.manifest(point).await;
            if let Some(manifest) = self.usable(read)? {
                self.upload_pack(&manifest).await?;
            }
        }
        Ok(())
    }

    async fn upload_pack(&mut self, manifest: &Manifest) -> Result<(), StepOutcome> {
        let opened = self.backup.pack(manifest).await;
        let Some(pack) = self.usable(opened)?.flatten() else { return Ok(()) };
        // The client reports a failure of the request's body as an unreachable agent.
        let read_error = Arc::new(OnceLock::new());
        let observed = Arc::clone(&read_error);
        let pack = pack.inspect_err(move |error| {
            observed.get_or_init(|| error.to_string());
        });

        let ctx = self.ctx;
        let agent = &ctx.endpoints.destination;
        let format = manifest.info.object_format;
        let timeout = ctx.control.idle_timeout;
        let upload = ctx.agents().backup_pack(agent, ctx.scope(), format, pack.boxed(), timeout);
        let Err(error) = upload.await else { return Ok(()) };
        let reason = match (read_error.get(), rpc_error_code(&error)) {
            (Some(reason), _) => reason.clone(),
            (None, Some(RpcErrorCode::BadRequest)) => error.to_string(),
            (None, _) => return Err(StepOutcome::from_rpc_error(error, None)),
        };
        let point = manifest.id;
        self.damage
            .get_or_insert(format!("cannot read the pack of backup point {point}: {reason}"));
        Ok(())
    }

    fn usable<T>(&mut self, read: Result<T, BackupError>) -> Result<Option<T>, StepOutcome> {
        match read {
            Err(error) if error.is_unusable() => {
                self.damage.get_or_insert_with(|| error.to_string());
                Ok(None)
            }
            other => Ok(Some(other?)),
        }
    }
}
