//! Creates a new replica: streams files into staging, verifies them, fetches later changes and
//! installs the result atomically. An interrupted transfer resumes at its last byte, even after an
//! agent restart.
//!
//! The source's refs are read before its files are listed, so the manifest covers them. They are
//! read again at the end, and git fetches the difference. Only object files and their indexes
//! are transferred; configuration, hooks, alternates and symlinks never are.

mod indexes;
mod large_packs;
mod sharing;

use super::peer::PeerClient;
use super::staging::StagingDir;
use super::{fetch, ref_writer};
use crate::replica::base::LinkedBase;
use crate::replica::git::GitContext;
use crate::replica::space::Reservation;
use crate::replica::store::{OperationContext, ReplicaStore, SourceReplica};
use crate::replica::{derived, objects, packs};
use crate::traffic::bandwidth::BandwidthLimiter;
use crate::{disk, errors};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use large_packs::LargePacks;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::wire::query::ReleaseQuery;
use trued_model::wire::{
    CopyResponse, Manifest, ManifestFile, ReplicaIdentity, ReplicateRequest, RpcError, RpcErrorCode,
};

/// Number of concurrent file downloads.
const CONCURRENT_DOWNLOADS: usize = 4;
/// Extra space reserved for refs and later changes.
pub(super) const SPACE_MARGIN: ByteSize = ByteSize::mib(1);

/// A complete and verified replica in staging.
pub(super) struct StagedReplica {
    pub(super) staging: StagingDir,
    pub(super) checksum: Checksum,
    pub(super) ref_count: i64,
    /// Bytes transferred over the network.
    pub(super) transferred: ByteSize,
}

/// Creates a new replica from the source. Callers first try [`super::SmallCopies`].
pub async fn replicate(
    store: &ReplicaStore,
    source: &SourceReplica,
    request: &ReplicateRequest,
    work: &OperationContext,
) -> Result<CopyResponse, RpcError> {
    let identity = &request.identity;
    reject_existing(store, identity.repository).await?;
    let staged = prepare(store, source, identity, request.bytes_per_second, work).await?;
    let message =
        format!("copied {} from {}", format_count(staged.ref_count, "ref"), source.endpoint.name);
    publish(store, identity, staged, message).await
}

/// Fails with `Exists` if the fileserver has the repository.
pub async fn reject_existing(store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
    if tokio::fs::symlink_metadata(store.layout.repository(id)).await.is_ok() {
        let message = format!("repository {id} already exists on this fileserver");
        return Err(RpcError::new(RpcErrorCode::Exists, message));
    }
    Ok(())
}

/// Installs a staged replica and builds the response.
pub(super) async fn publish(
    store: &ReplicaStore,
    identity: &ReplicaIdentity,
    staged: StagedReplica,
    message: String,
) -> Result<CopyResponse, RpcError> {
    let StagedReplica { staging, checksum, ref_count, transferred } = staged;
    staging.publish(store, identity).await?;
    store.inventory.record_rebuild(identity.repository);
    let generation = store.record_write(identity.repository).await;
    let replica_path = store.layout.repository(identity.repository);
    let (bytes, pack_stats) =
        disk::blocking(move || Ok((disk::usage(&replica_path), packs::stats(&replica_path)?)))
            .await?;
    Ok(CopyResponse {
        checksum,
        moved: transferred,
        bytes,
        pack_stats,
        refs_changed: ref_count,
        rebuilt: false,
        generation,
        message,
    })
}

/// Builds a complete and verified replica in staging.
pub(super) async fn prepare(
    store: &ReplicaStore,
    source: &SourceReplica,
    identity: &ReplicaIdentity,
    bytes_per_second: i64,
    work: &OperationContext,
) -> Result<StagedReplica, RpcError> {
    let peer = PeerClient::new(store, source, &work.cancel);
    let id = identity.repository;
    let format = identity.object_format;
    let initial_refs = peer.list_refs(id, format).await?;
    let manifest = peer.pin(id, format).await?;

    let transferred = ByteSize::ZERO;
    let mut transfers =
        Transfers { store, peer: &peer, identity, work, bytes_per_second, transferred };
    let result = transfers.stage(&initial_refs, &manifest).boxed().await;

    let corrupt = result.as_ref().is_err_and(is_source_corrupt);
    peer.release(id, &manifest.pin, ReleaseQuery { corrupt }).await;
    result
}

/// What the attempts to transfer one replica and its base have in common.
struct Transfers<'a> {
    store: &'a ReplicaStore,
    peer: &'a PeerClient<'a>,
    identity: &'a ReplicaIdentity,
    work: &'a OperationContext,
    bytes_per_second: i64,
    /// Bytes received by the attempts that have ended.
    transferred: ByteSize,
}

impl Transfers<'_> {
    async fn stage(
        &mut self,
        initial_refs: &RefSnapshot,
        manifest: &Manifest,
    ) -> Result<StagedReplica, RpcError> {
        let id = self.identity.repository;
        let format = self.identity.object_format;
        let mut claim = sharing::claim(manifest);
        let mut needs_proof = false;
        loop {
            let mut files = match claim {
                Some(claim) => sharing::own_files(manifest, claim),
                None => manifest.files.clone(),
            };
            let (staging, resumed_bytes) =
                StagingDir::resume_transfer(self.store, id, "copy", format, &files).await?;
            let obtained = match claim {
                Some(claim) if needs_proof => {
                    self.obtain_from_source(manifest, claim, staging.path()).boxed().await
                }
                Some(claim) => self.obtain_base(manifest, claim, staging.path()).boxed().await,
                None => Ok(None),
            };
            let base = match obtained {
                Ok(None) if claim.is_some() => {
                    claim = None;
                    continue;
                }
                Ok(base) => base,
                Err(error) => return Err(abandon(staging, error).await),
            };
            if let Some(base) = &base {
                // The source may have this fileserver's base pack as an ordinary one.
                files.retain(|file| !sharing::belongs_to_pack(file, &base.linked.pack));
            }

            let transfer = self.begin(&staging, resumed_bytes);
            let result = transfer.run(initial_refs, &files, base.as_ref()).await;
            let received = ByteSize::new(transfer.transferred.into_inner());
            self.transferred += received;
            match result {
                Ok(Some(refs)) => {
                    return Ok(StagedReplica {
                        checksum: refs.checksum(&self.store.key, format),
                        ref_count: refs.count(),
                        transferred: self.transferred,
                        staging,
                    });
                }
                Ok(None) => needs_proof = true,
                // Resumed data may have been corrupted by a power failure or come from another
                // source. Start over before blaming this source.
                Err(error) if is_source_corrupt(&error) && resumed_bytes > ByteSize::ZERO => {
                    staging.discard().await;
                }
                // The missing objects may be in a pack that the source wrongly calls a base.
                Err(error) if is_source_corrupt(&error) && claim.is_some() => {
                    staging.discard().await;
                    claim = None;
                }
                Err(error) => return Err(abandon(staging, error).await),
            }
        }
    }

    fn begin<'a>(&'a self, staging: &'a StagingDir, resumed: ByteSize) -> ReplicaTransfer<'a> {
        ReplicaTransfer {
            store: self.store,
            peer: self.peer,
            identity: self.identity,
            work: self.work,
            staging,
            lock: self.store.layout.lock(self.identity.repository),
            bytes_per_second: self.bytes_per_second,
            transferred: AtomicU64::new(0),
            resumed_bytes: resumed,
        }
    }
}

/// Removes a failed transfer unless the next attempt can resume it. Returns the error.
async fn abandon(staging: StagingDir, error: RpcError) -> RpcError {
    if !is_resumable(error.code) {
        staging.discard().await;
    }
    error
}

fn is_source_corrupt(error: &RpcError) -> bool {
    error.code == RpcErrorCode::SourceCorrupt
}

/// Whether to keep partial data for the next attempt, which is the case if the source or caller
/// went away. A full disk needs the space back, and after a local failure the next attempt usually
/// picks another fileserver.
const fn is_resumable(code: RpcErrorCode) -> bool {
    matches!(code, RpcErrorCode::SourceFailed | RpcErrorCode::Cancelled | RpcErrorCode::Busy)
}

/// State of one attempt to transfer a replica into staging.
struct ReplicaTransfer<'a> {
    store: &'a ReplicaStore,
    peer: &'a PeerClient<'a>,
    identity: &'a ReplicaIdentity,
    work: &'a OperationContext,
    staging: &'a StagingDir,
    lock: PathBuf,
    bytes_per_second: i64,
    transferred: AtomicU64,
    /// Bytes kept from an earlier attempt.
    resumed_bytes: ByteSize,
}

impl ReplicaTransfer<'_> {
    /// Returns the replica's refs, or `None` if the source must first prove that it has `base`.
    async fn run(
        &self,
        initial_refs: &RefSnapshot,
        files: &[ManifestFile],
        base: Option<&sharing::ObtainedBase>,
    ) -> Result<Option<RefSnapshot>, RpcError> {
        let packs = LargePacks::among(files, self.staging.path());
        let build = self.build(initial_refs, files, base).boxed();
        packs.sync_during(build, || self.received_bytes()).await
    }

    async fn build(
        &self,
        initial_refs: &RefSnapshot,
        files: &[ManifestFile],
        base: Option<&sharing::ObtainedBase>,
    ) -> Result<Option<RefSnapshot>, RpcError> {
        let linked = base.map(|base| &base.linked);
        let (total, _reservation) = self.receive(files, linked).await?;

        let final_refs =
            self.peer.list_refs(self.identity.repository, self.identity.object_format).await?;
        self.report("checking connectivity", total);
        self.catch_up(initial_refs, &final_refs, linked, total).await?;
        if let Some(base) = base
            && !self.may_keep(base, &final_refs).await?
        {
            return Ok(None);
        }

        self.report("writing refs", total);
        ref_writer::write_initial(self.context(), &final_refs, self.identity.object_format).await?;
        Ok(Some(final_refs))
    }

    /// Downloads and checks files. Returns their size and the space reserved for them. A linked
    /// `base` has been checked, and has the only indexes.
    async fn receive(
        &self,
        files: &[ManifestFile],
        base: Option<&LinkedBase>,
    ) -> Result<(ByteSize, Reservation), RpcError> {
        let total: ByteSize = files.iter().map(|file| file.bytes).sum();
        let needed = total.saturating_sub(self.resumed_bytes) + SPACE_MARGIN;
        let reservation = self.store.space.reserve_copy(needed, files.len())?;
        let format = self.identity.object_format;
        let packs = LargePacks::among(files, self.staging.path());
        let download = self.download_files(files, total, &reservation);
        let ((), mut checked) = tokio::try_join!(download, packs.hash(format).map(Ok))?;
        checked.extend(base.map(|base| base.pack.clone()));

        self.report("checking packs", total);
        let verified = objects::verify_files_except(self.context(), format, checked).await;
        verified.map_err(|error| self.attribute_to_source(error))?;
        if base.is_none() {
            let current = indexes::remove_outdated(self.context(), format).await;
            current.map_err(|error| self.attribute_to_source(error))?;
        }
        Ok((total, reservation))
    }

    fn context(&self) -> GitContext<'_> {
        GitContext {
            git: &self.store.git,
            repository: self.staging.path(),
            lock: Some(&self.lock),
            cancel: &self.work.cancel,
            on_progress: None,
        }
    }

    fn report(&self, phase: &str, total: ByteSize) {
        self.work.report_bytes(phase, self.received_bytes(), total);
    }

    /// Returns the bytes received, including those of an earlier attempt.
    fn received_bytes(&self) -> ByteSize {
        self.resumed_bytes + ByteSize::new(self.transferred.load(Ordering::Relaxed))
    }

    /// Downloads all files, a few at a time, within the bandwidth limits.
    async fn download_files(
        &self,
        files: &[ManifestFile],
        total: ByteSize,
        reservation: &Reservation,
    ) -> Result<(), RpcError> {
        let limit = &BandwidthLimiter::new(self.bytes_per_second);
        let on_chunk = |count: usize| {
            let bytes = ByteSize::from_usize(count);
            reservation.record_written(bytes);
            self.transferred.fetch_add(bytes.as_u64(), Ordering::Relaxed);
            self.report("copying packs", total);
            async move {
                self.work.pace.pause().await;
                limit.acquire(count).await;
                self.store.bandwidth.acquire(count).await;
            }
        };

        let files = files.iter().map(|file| {
            let id = self.identity.repository;
            let on_chunk = &on_chunk;
            // The source may have replaced an index since it was listed. The checks delete a
            // partial one.
            let is_optional = derived::is_index_path(&file.path);
            let download = self.peer.file(id, file, self.staging.path(), on_chunk);
            download
                .map(move |result| match result {
                    Err(error) if is_optional && error.code == RpcErrorCode::SourceFailed => Ok(()),
                    result => result,
                })
                .boxed()
        });
        // Boxed because the compiler cannot prove through the closures above that the future is
        // `Send`.
        let downloads = futures::stream::iter(files)
            .buffer_unordered(CONCURRENT_DOWNLOADS)
            .try_collect::<()>()
            .boxed();
        tokio::select! {
            biased;
            () = self.work.cancel.cancelled() => Err(errors::cancelled()),
            result = downloads => result,
        }
    }

    /// Fetches objects added since the manifest was created, then checks connectivity.
    async fn catch_up(
        &self,
        initial_refs: &RefSnapshot,
        final_refs: &RefSnapshot,
        base: Option<&LinkedBase>,
        total: ByteSize,
    ) -> Result<(), RpcError> {
        let mut tips = final_refs.tips();
        if tips.is_empty() {
            return Ok(());
        }
        // The manifest covers the initial refs, so only a change can require a fetch.
        let missing = if initial_refs == final_refs {
            Vec::new()
        } else {
            objects::missing(self.context(), &tips).await?
        };

        let on_progress =
            self.work.cpu_progress_after("checking connectivity", self.received_bytes(), total);
        let context = GitContext { on_progress: Some(&on_progress), ..self.context() };
        if !missing.is_empty() {
            let fetched =
                fetch::fetch_objects(context, self.peer, self.identity.repository, &missing).await;
            fetched.map_err(|error| self.attribute_to_source(error))?;
        }
        let connected = if let Some(base) = base {
            // A base has all that its tips reach, so the walk stops there.
            tips.extend(base.spec.tips.iter().map(|tip| format!("^{tip}")));
            objects::check_connectivity(context, &tips).await
        } else {
            objects::check_connectivity_to_bitmaps(context, &tips).await
        };
        connected.map_err(|error| self.attribute_to_source(error))
    }

    /// Attributes corruption in staging to the source. The caller handles resumed data separately.
    fn attribute_to_source(&self, error: RpcError) -> RpcError {
        if error.code == RpcErrorCode::Corrupt {
            let message =
                format!("source {} sent corrupt data: {}", self.peer.name(), error.message);
            return RpcError::new(RpcErrorCode::SourceCorrupt, message);
        }
        error
    }
}
