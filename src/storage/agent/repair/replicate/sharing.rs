//! Gives a transferred fork its base: the fileserver's own copy, or one download for all siblings.
//!
//! The source only claims which base it has. A downloaded base enters the cache after git has
//! found, with no other object in reach, that it holds exactly what its tips reach. A cached base
//! is kept only if the replica's refs reach its tips, or the claim could give the replica another
//! repository's objects. If they do not, the source proves that its replica holds those objects by
//! sending the base, and the download is then discarded. Such a transfer yields the unreachable
//! objects of its source, like any other. Whenever sharing fails, the replica is copied in full.

use super::super::staging::StagingDir;
use super::{ReplicaTransfer, Transfers, is_resumable};
use crate::replica::base::{self, LinkedBase};
use crate::replica::derived;
use crate::replica::git::{GitContext, range};
use crate::replica::shared_files::link_intact_base;
use crate::replica::store::shared_reads::Reuse;
use crate::{disk, errors};
use std::path::Path;
use std::sync::Arc;
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::base::BaseId;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::{Manifest, ManifestBase, ManifestFile, RpcError, RpcErrorCode};

/// Maximum bytes of output of a check, which passes only if there is none.
const MAX_OUTPUT: usize = 64 * 1024;

/// A base that a staged replica links.
pub(super) struct ObtainedBase {
    pub(super) linked: LinkedBase,
    /// Whether the source supplied it, and so has shown that its replica holds these objects.
    is_from_source: bool,
}

/// Returns the manifest's base, if it is well formed and has every file that makes it worth
/// sharing.
pub(super) fn claim(manifest: &Manifest) -> Option<&ManifestBase> {
    manifest.base.as_ref().filter(|claim| {
        let files = base_files(manifest, claim);
        let is_listed = |extension| {
            let path = base::pack_file(&claim.pack, extension);
            files.iter().any(|file| Path::new(&file.path) == path)
        };
        claim.spec.is_valid(manifest.object_format)
            && ["pack", "idx", "bitmap"].into_iter().all(is_listed)
    })
}

fn base_files(manifest: &Manifest, claim: &ManifestBase) -> Vec<ManifestFile> {
    let is_of_base = |file: &&ManifestFile| {
        file.path == base::COMMIT_GRAPH || belongs_to_pack(file, &claim.pack)
    };
    manifest.files.iter().filter(is_of_base).cloned().collect()
}

/// Returns the files that a replica needs besides its base, which has the only indexes.
pub(super) fn own_files(manifest: &Manifest, claim: &ManifestBase) -> Vec<ManifestFile> {
    let is_own = |file: &&ManifestFile| {
        !derived::is_index_path(&file.path) && !belongs_to_pack(file, &claim.pack)
    };
    manifest.files.iter().filter(is_own).cloned().collect()
}

pub(super) fn belongs_to_pack(file: &ManifestFile, pack: &str) -> bool {
    let name = file.path.strip_prefix("objects/pack/").and_then(|name| name.split_once('.'));
    name.is_some_and(|(stem, _)| stem == pack)
}

impl Transfers<'_> {
    /// Links the base into a staged replica, after downloading it if necessary. Returns `None` if
    /// it cannot be shared.
    pub(super) async fn obtain_base(
        &mut self,
        manifest: &Manifest,
        claim: &ManifestBase,
        staging: &Path,
    ) -> Result<Option<ObtainedBase>, RpcError> {
        let id = claim.spec.id(self.identity.object_format);
        if let Some(linked) = self.link_intact(id, staging).await? {
            return Ok(Some(ObtainedBase { linked, is_from_source: false }));
        }
        let store = self.store;
        let turn = self.work.wait_for("waiting for the base", store.bases.lock(id)).await;
        let _turn = turn.ok_or_else(errors::cancelled)?;
        if let Some(linked) = self.link_intact(id, staging).await? {
            return Ok(Some(ObtainedBase { linked, is_from_source: false }));
        }
        self.obtain_from_source(manifest, claim, staging).await
    }

    /// Like [`Self::obtain_base`], but downloads the base even if the cache has it.
    pub(super) async fn obtain_from_source(
        &mut self,
        manifest: &Manifest,
        claim: &ManifestBase,
        staging: &Path,
    ) -> Result<Option<ObtainedBase>, RpcError> {
        if !self.download_base(manifest, claim).await? {
            return Ok(None);
        }
        let id = claim.spec.id(self.identity.object_format);
        let linked = self.link_intact(id, staging).await?;
        Ok(linked.map(|linked| ObtainedBase { linked, is_from_source: true }))
    }

    /// Links the cached base, unless it is absent or turns out to be corrupt.
    async fn link_intact(
        &self,
        id: BaseId,
        staging: &Path,
    ) -> Result<Option<LinkedBase>, RpcError> {
        let repository = self.identity.repository;
        let format = self.identity.object_format;
        link_intact_base(self.store, id, repository, format, staging, Reuse::Recent, self.work)
            .await
    }

    /// Downloads a base into the cache. Returns whether it is what the source claims.
    async fn download_base(
        &mut self,
        manifest: &Manifest,
        claim: &ManifestBase,
    ) -> Result<bool, RpcError> {
        let files = base_files(manifest, claim);
        let id = self.identity.repository;
        let format = self.identity.object_format;
        loop {
            let (staging, resumed_bytes) =
                StagingDir::resume_transfer(self.store, id, "base-copy", format, &files).await?;
            let transfer = self.begin(&staging, resumed_bytes);
            let result = transfer.adopt_base(&files, claim, format).await;
            let received = ByteSize::new(transfer.transferred.into_inner());
            self.transferred += received;

            if !result.as_ref().is_err_and(|error| is_resumable(error.code)) {
                staging.discard().await;
            }
            // Resumed data may be at fault, as in any transfer.
            let is_suspect = match &result {
                Ok(is_adopted) => !is_adopted,
                Err(error) => error.code == RpcErrorCode::SourceCorrupt,
            };
            if !is_suspect || resumed_bytes == ByteSize::ZERO {
                return result;
            }
        }
    }
}

impl ReplicaTransfer<'_> {
    async fn adopt_base(
        &self,
        files: &[ManifestFile],
        claim: &ManifestBase,
        format: ObjectFormat,
    ) -> Result<bool, RpcError> {
        let (total, _reservation) = self.receive(files, None).await?;
        let on_progress =
            self.work.cpu_progress_after("checking the base", self.received_bytes(), total);
        let context = GitContext { on_progress: Some(&on_progress), ..self.context() };
        if !is_exact(context, claim).await? {
            tracing::warn!(
                repository.id = self.identity.repository.0,
                source = self.peer.name(),
                "the source's base does not hold exactly what its tips reach; not sharing it"
            );
            return Ok(false);
        }

        let bases = Arc::clone(&self.store.bases);
        let path = self.staging.path().to_owned();
        let claim = claim.clone();
        let files = files.to_vec();
        disk::blocking(move || {
            // The checks delete damaged derived files.
            if !files.iter().all(|file| path.join(&file.path).is_file()) {
                return Ok(false);
            }
            bases.adopt(&path, &base::mark(&path, &claim.pack, &claim.spec, format)?)?;
            Ok(true)
        })
        .await
    }

    /// Whether the replica is entitled to all the objects of its base.
    pub(super) async fn may_keep(
        &self,
        base: &ObtainedBase,
        refs: &RefSnapshot,
    ) -> Result<bool, RpcError> {
        let tips = refs.tips();
        let base_tips = &base.linked.spec.tips;
        if base.is_from_source || base_tips.iter().all(|tip| tips.binary_search(tip).is_ok()) {
            return Ok(true);
        }
        let on_progress = self.work.cpu_progress("checking the base");
        let context = GitContext { on_progress: Some(&on_progress), ..self.context() };
        let arguments = [&base::LIST_UNREACHED[..], &["--max-count=1"]].concat();
        passes(context, &arguments, &range(base_tips, &tips)).await
    }
}

/// Whether the only pack of a repository has what its index says, all that the tips reach, and
/// nothing else.
async fn is_exact(context: GitContext<'_>, claim: &ManifestBase) -> Result<bool, RpcError> {
    let pack = base::pack_file(&claim.pack, "pack").display().to_string();
    let fsck = "-c core.commitGraph=false fsck --connectivity-only --unreachable --no-progress";
    let mut fsck: Vec<&str> = fsck.split(' ').collect();
    fsck.extend(claim.spec.tips.iter().map(String::as_str));
    Ok(passes(context, &["index-pack", "--verify", &pack], "").await?
        && passes(context, &fsck, "").await?)
}

/// Whether git succeeds and prints nothing. Any other result only costs the sharing.
async fn passes(
    context: GitContext<'_>,
    arguments: &[&str],
    input: &str,
) -> Result<bool, RpcError> {
    match context.output(arguments, input.as_bytes(), MAX_OUTPUT).await {
        Err(error) if error.code == RpcErrorCode::Cancelled => Err(error),
        result => Ok(result.is_ok_and(|output| output.ok() && output.stdout.is_empty())),
    }
}
