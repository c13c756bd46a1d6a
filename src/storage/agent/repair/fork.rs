//! Creates a replica from another one on the same disk, with exactly the objects that its refs
//! reach: a base, and a top-up with the rest.
//!
//! The first fork to need either links the source's main pack or builds a pack, in its own staging
//! directory, and the cache adopts the files. Later forks only verify and link them and write their
//! refs, without running git.

mod choice;
mod main_pack;
pub(super) mod salvaged;
mod source;

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};
use trued_model::ByteSize;
use trued_model::base::{BaseId, BaseSpec};
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{ForkRequest, ForkResponse, RpcError, RpcErrorCode};
use trued_pack::connectivity::PeeledTags;
use trued_runtime::shutdown::failpoint;

use self::source::ForkSource;
use super::staging::StagingDir;
use super::{import, ref_writer};
use crate::disk;
use crate::errors::{bad_request, cancelled};
use crate::replica::base::{self, BaseCache, LinkedBase, TopUp};
use crate::replica::shared_files::link_intact_base;
use crate::replica::space::Reservation;
use crate::replica::store::shared_reads::Reuse;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{git_dir, packs};

/// A smaller source is copied, because sharing would save less than it costs to track.
const MIN_SHARED_BYTES: ByteSize = ByteSize::mib(1);
/// Space for a replica's directories and small files.
const REPLICA_OVERHEAD: ByteSize = ByteSize::kib(64);

/// Creates the replica that `request` describes. Succeeds if one with the same refs exists.
/// `permit` is the transfer permit, which a fork gives up if it waits for another's build.
///
/// # Errors
/// Returns `NotFound` if the source is not on this fileserver, `SourceFailed` if it cannot supply
/// the objects, `Exists`, `BadRequest`, `DiskFull` or `Cancelled`.
pub async fn fork(
    store: &ReplicaStore,
    request: &ForkRequest,
    permit: Option<OwnedSemaphorePermit>,
    work: &OperationContext,
) -> Result<ForkResponse, RpcError> {
    let id = request.identity.repository;
    let format = request.identity.object_format;
    let refs = import::decode_refs(&request.refs, &request.head, format)?;
    let checksum = refs.checksum(&store.key, format);
    let tips = refs.tips();
    check_bases(request)?;
    if tokio::fs::symlink_metadata(store.layout.repository(id)).await.is_ok() {
        import::confirm_existing(store, id, checksum).await?;
        return Ok(ForkResponse { existed: true, ..describe(store, request, checksum).await? });
    }

    let source_bytes = measure_source(store, request).await?;
    let _reservation =
        store.reserve(REPLICA_OVERHEAD + ByteSize::from_usize(request.refs.len()))?;
    let staging = StagingDir::begin(store, id, "fork", format).await?;
    let staged = staging.path().to_owned();
    let mut forker = Forker {
        store,
        work,
        source: ForkSource::pin(store, request.source, &staged, work).await,
        source_bytes,
        staged: &staged,
        format,
        tips: &tips,
        reservations: Vec::new(),
        ref_bytes: request.refs.len(),
        permit,
        base: None,
    };
    let written = match forker.add_objects(request).await {
        Ok(peeled) => {
            let path = staged.clone();
            disk::blocking(move || {
                failpoint("fork.linked");
                ref_writer::write_peeled(&path, &refs, &peeled, format)
            })
            .await
        }
        Err(error) => Err(error),
    };
    if let Err(error) = written {
        staging.discard().await;
        // A prune of the source may have left an entry alone only because this fork linked it.
        if let Some(base) = forker.base {
            let _ = with_cache(store, &staged, move |cache, _| cache.release(base)).await;
        }
        return Err(error);
    }
    staging.publish(store, &request.identity).await?;
    store.record_write(id).await;
    describe(store, request, checksum).await
}

/// The tips are passed to git.
fn check_bases(request: &ForkRequest) -> Result<(), RpcError> {
    let format = request.identity.object_format;
    if !request.base.iter().chain(&request.fresh).all(|spec| spec.is_valid(format)) {
        return Err(bad_request("the tips of a base must be sorted, unique object IDs"));
    }
    Ok(())
}

/// Returns the size of the source's object files.
async fn measure_source(store: &ReplicaStore, request: &ForkRequest) -> Result<ByteSize, RpcError> {
    let layout = store.layout.clone();
    let id = request.source;
    let format = request.identity.object_format;
    let measured = disk::blocking(move || {
        let source = git_dir::open_blocking(&layout, id)?;
        if source.format != format {
            return Err(bad_request("a fork must have the object format of its source"));
        }
        Ok(packs::scan(&source.path)?.bytes())
    });
    // The caller would take `Corrupt` for the state of the new replica.
    measured.await.map_err(|error| match error.code {
        RpcErrorCode::Corrupt => {
            let message = format!("the replica of repository {id} is corrupt: {}", error.message);
            RpcError::new(RpcErrorCode::SourceFailed, message)
        }
        _ => error,
    })
}

/// Describes the published replica.
async fn describe(
    store: &ReplicaStore,
    request: &ForkRequest,
    checksum: Checksum,
) -> Result<ForkResponse, RpcError> {
    let id = request.identity.repository;
    let format = request.identity.object_format;
    let inventory = Arc::clone(&store.inventory);
    with_cache(store, &store.layout.repository(id), move |cache, replica| {
        let base = base::of_replica(replica, format)?;
        // If the base was evicted as corrupt meanwhile, nothing has flagged this replica.
        if let Some(base) = &base
            && !cache.shares(replica, base)?
        {
            inventory.flag(id);
        }
        Ok(ForkResponse {
            checksum,
            bytes: disk::usage(replica),
            pack_stats: packs::stats(replica)?,
            base: base.map(|base| base.spec),
            existed: false,
        })
    })
    .await
}

/// Adds the objects to a staged fork.
struct Forker<'a> {
    store: &'a ReplicaStore,
    work: &'a OperationContext,
    source: ForkSource<'a>,
    source_bytes: ByteSize,
    staged: &'a Path,
    format: ObjectFormat,
    /// The sorted targets of the fork's refs.
    tips: &'a [String],
    reservations: Vec<Reservation>,
    /// The size of the encoded ref list.
    ref_bytes: usize,
    /// The transfer permit, or the waiting place that replaced it.
    permit: Option<OwnedSemaphorePermit>,
    /// The base that the fork may have linked.
    base: Option<BaseId>,
}

impl Forker<'_> {
    /// Returns the targets of the fork's tags.
    async fn add_objects(&mut self, request: &ForkRequest) -> Result<PeeledTags, RpcError> {
        if self.tips.is_empty() {
            return Ok(PeeledTags::new());
        }
        let is_shared = self.source_bytes >= MIN_SHARED_BYTES;
        let Some(trunk) = request.fresh.as_ref().filter(|_| is_shared) else {
            self.reservations.push(self.store.reserve(self.source_bytes)?);
            let peeled = self.source.peel(self.tips).await?;
            self.source.pack_range(self.tips, &[]).await?;
            return Ok(peeled);
        };
        let spec = self.choose_base(request.base.as_ref(), trunk).await?;
        let base = self.add_base(request.identity.repository, &spec).await?;
        // Unlike the tips of another base, those of the trunk cannot be tags.
        if spec.tips == self.tips && spec.tips == trunk.tips {
            return Ok(PeeledTags::new());
        }
        self.add_top_up(&base).await
    }

    /// Prefers a cached base, and then `earlier` to a main pack. Replicas are repacked at different
    /// times, and each repack of the source would otherwise add a base to some fileservers.
    async fn choose_base(
        &self,
        earlier: Option<&BaseSpec>,
        trunk: &BaseSpec,
    ) -> Result<BaseSpec, RpcError> {
        let is_cached = |spec: &BaseSpec| {
            let id = spec.id(self.format);
            with_cache(self.store, self.staged, move |cache, _| cache.has_base(id))
        };
        let mut fitting = None;
        if let Some(spec) = earlier
            && self.fits(spec, trunk).await?
        {
            if is_cached(spec).await? {
                return Ok(spec.clone());
            }
            fitting = Some(spec);
        }
        if let Some(pack) = self.source.find_main_pack(self.tips, self.format).await {
            let spec = BaseSpec { family: trunk.family, tips: pack.tips };
            if fitting.is_none() || is_cached(&spec).await? {
                return Ok(spec);
            }
        }
        match fitting.or_else(|| (trunk.tips == self.tips).then_some(trunk)) {
            Some(spec) => Ok(spec.clone()),
            None => self.source.new_base(trunk, self.tips).await,
        }
    }

    /// Runs git only if the answer is neither obvious nor known from a fork with the same tips.
    async fn fits(&self, earlier: &BaseSpec, trunk: &BaseSpec) -> Result<bool, RpcError> {
        let top_up = TopUp::new(earlier.id(self.format), self.tips);
        let is_cached = move |cache: &BaseCache, _: &Path| cache.has_top_up(top_up);
        Ok(earlier.tips == self.tips
            || with_cache(self.store, self.staged, is_cached).await?
            || self.source.fits(earlier, trunk, self.tips).await?)
    }

    async fn add_base(
        &mut self,
        fork: RepositoryId,
        spec: &BaseSpec,
    ) -> Result<LinkedBase, RpcError> {
        let format = self.format;
        let id = spec.id(format);
        self.base = Some(id);
        let cached =
            link_intact_base(self.store, id, fork, format, self.staged, Reuse::Any, self.work);
        if let Some(base) = cached.await? {
            return Ok(base);
        }
        let _turn = self.wait_for_turn(id).await?;
        // Whoever added the base meanwhile has verified it.
        let link = move |cache: &BaseCache, staged: &Path| cache.link(id, staged);
        if let Some(base) = with_cache(self.store, self.staged, link).await? {
            return Ok(base);
        }

        let pack = if let Some(pack) = self.source.link_main_pack(spec, format).await? {
            pack
        } else {
            self.reservations.push(self.store.reserve(self.source_bytes)?);
            self.source.pack_base(spec).await?
        };
        let spec = spec.clone();
        with_cache(self.store, self.staged, move |cache, staged| {
            let base = base::mark(staged, &pack, &spec, format)?;
            cache.adopt(staged, &base)?;
            // Where links are impossible, the pack is an ordinary copy.
            if !cache.shares(staged, &base)? {
                disk::remove_files(&[staged.join(base::pack_file(&pack, "keep"))])?;
            }
            Ok(base)
        })
        .await
    }

    async fn add_top_up(&mut self, base: &LinkedBase) -> Result<PeeledTags, RpcError> {
        let format = self.format;
        let top_up = TopUp::new(base.id, self.tips);
        let link =
            move |cache: &BaseCache, staged: &Path| cache.link_top_up(top_up, staged, format);
        if let Some(peeled) = with_cache(self.store, self.staged, link).await? {
            return Ok(peeled);
        }
        let _turn = self.wait_for_turn(base.id).await?;
        if let Some(peeled) = with_cache(self.store, self.staged, link).await? {
            return Ok(peeled);
        }

        self.reservations.push(self.store.reserve(self.source_bytes.saturating_sub(base.bytes))?);
        let peeled = self.source.peel(self.tips).await?;
        let pack = self.source.pack_range(self.tips, &base.spec.tips).await?;
        with_cache(self.store, self.staged, move |cache, staged| {
            cache.adopt_top_up(top_up, staged, pack.as_deref(), &peeled)?;
            Ok(peeled)
        })
        .await
    }

    async fn wait_for_turn(&mut self, id: BaseId) -> Result<OwnedMutexGuard<()>, RpcError> {
        let store = self.store;
        let mut turn = Box::pin(store.bases.lock(id));
        if let Some(turn) = turn.as_mut().now_or_never() {
            return Ok(turn);
        }
        // Otherwise a burst of forks would hold every transfer permit for as long as one build.
        if let Some(place) = store.waiting_forks.try_admit(self.ref_bytes) {
            drop(self.permit.replace(place));
        }
        self.work.wait_for("waiting for the base", turn).await.ok_or_else(cancelled)
    }
}

/// Runs `work` on a blocking thread.
async fn with_cache<T: Send + 'static>(
    store: &ReplicaStore,
    replica: &Path,
    work: impl FnOnce(&BaseCache, &Path) -> Result<T, RpcError> + Send + 'static,
) -> Result<T, RpcError> {
    let cache = Arc::clone(&store.bases);
    let replica = replica.to_owned();
    disk::blocking(move || work(&cache, &replica)).await
}
