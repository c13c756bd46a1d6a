//! Scrubs a fork without `git fsck --full`, which would read the whole base for every fork.
//!
//! These checks can only pass a replica. If one fails, perhaps because a push has merged its packs
//! meanwhile, the full check decides.

use super::{check_peeled_refs, find_corruption, fsck_arguments, run_throttled};
use crate::disk;
use crate::replica::git::{GitContext, process_error, range};
use crate::replica::shared_files::{self, SharedFiles};
use crate::replica::store::shared_reads::Reuse;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{base, derived, packs};
use crate::traffic::pace::Pace;
use std::ffi::OsString;
use std::time::Duration;
use trued_git::GitError;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Forks are often suspected together. The scrub of one serves the others for this long.
const RECENTLY_VERIFIED: Duration = Duration::from_mins(10);

pub(super) struct ForkScrub<'a> {
    pub(super) store: &'a ReplicaStore,
    pub(super) shared: &'a SharedFiles,
    pub(super) context: GitContext<'a>,
    pub(super) format: ObjectFormat,
    pub(super) work: &'a OperationContext,
}

impl ForkScrub<'_> {
    /// Returns a description of the first corruption found, or `None` if the replica is healthy.
    pub(super) async fn find_corruption(&self, reuse: Reuse) -> Result<Option<String>, RpcError> {
        if let Some(problem) = self.check_shared(reuse).await? {
            return Ok(Some(problem));
        }
        if self.own_objects_pass().await? {
            return check_peeled_refs(self.context).await;
        }
        match find_corruption(self.context, self.format, self.work).await? {
            // The base may have been damaged since the read that the first check relied on.
            Some(problem) => Ok(Some(self.check_shared(Reuse::Never).await?.unwrap_or(problem))),
            None => Ok(None),
        }
    }

    async fn check_shared(&self, reuse: Reuse) -> Result<Option<String>, RpcError> {
        // Repairs may wait for any read but a routine one.
        let is_routine = matches!(reuse, Reuse::Period(_));
        let pace = if is_routine { self.work.pace.clone() } else { Pace::default() };
        let check = self.shared.check(self.store, reuse, &pace);
        let mut checked = shared_files::as_phase(self.work, check).await;
        if checked.is_ok() {
            let period = match reuse {
                Reuse::Period(period) => period,
                Reuse::Never => Duration::ZERO,
                _ => RECENTLY_VERIFIED,
            };
            let is_corrupt = self.is_base_corrupt();
            checked = self.shared.verify_objects(self.store, period, self.work, is_corrupt).await;
        }
        match checked {
            Err(error) if error.code == RpcErrorCode::Corrupt => Ok(Some(error.message)),
            result => result.map(|()| None),
        }
    }

    /// `index-pack` can fail for lack of memory too, which the full check tells from corruption.
    async fn is_base_corrupt(&self) -> Result<bool, RpcError> {
        Ok(!self.pack_passes(&self.shared.base.pack).await?
            && find_corruption(self.context, self.format, self.work).await?.is_some())
    }

    async fn pack_passes(&self, pack: &str) -> Result<bool, RpcError> {
        let path = base::pack_file(pack, "pack");
        self.passes(vec!["index-pack".into(), "--verify".into(), path.into()], "").await
    }

    /// Checks the loose objects, the refs, the fork's own packs, and connectivity down to the base.
    async fn own_objects_pass(&self) -> Result<bool, RpcError> {
        if !self.passes(fsck_arguments(self.context.git, "--no-full"), "").await? {
            return Ok(false);
        }
        let path = self.context.repository.to_owned();
        let Ok(objects) = disk::blocking(move || packs::scan(&path)).await else {
            return Ok(false);
        };
        for pack in &objects.packs {
            if !self.shared.has_pack(pack) && !self.pack_passes(pack).await? {
                return Ok(false);
            }
        }

        let known = range(&[], &self.shared.base.spec.tips);
        let walk = "-c core.commitGraph=false rev-list --objects --quiet --all --stdin";
        self.passes(walk.split(' ').map(OsString::from).collect(), &known).await
    }

    async fn passes(&self, arguments: Vec<OsString>, input: &str) -> Result<bool, RpcError> {
        match run_throttled(self.context, arguments, input, self.work).await {
            Err(error @ GitError::Cancelled) => Err(process_error(&error)),
            result => Ok(result.is_ok_and(|output| output.ok())),
        }
    }

    /// Whether the replica has a commit-graph or multi-pack index that is not part of its base.
    pub(super) async fn has_own_indexes(&self) -> Result<bool, RpcError> {
        let path = self.context.repository.to_owned();
        let indexes = disk::blocking(move || Ok(derived::list_indexes(&path))).await?;
        Ok(indexes.iter().any(|file| file.path != base::COMMIT_GRAPH))
    }
}
