//! Receives a push's objects and validates them as untrusted input. No reader sees them yet.
//!
//! A plainly well-formed small pack takes the [fast path](super::fast_path). Git checks all others,
//! on one replica if the others can [adopt its index](crate::replica::index_relay).
//!
//! Even small packs are not unpacked: a pack is atomic, only two files are synced, and small
//! packs are merged later. If a repack may have deleted objects since the connectivity check, the
//! check is repeated before the push is prepared.
//!
//! A push must pass git's strict fsck checks, except for harmless legacy faults and as overridden
//! by `agent.fsck`.
//!
//! Only client pushes are checked. Replication and import accept objects unchanged, because old
//! histories would otherwise be rejected.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt as _};
use trued_git::UsageMeter;
use trued_git::pack::PackHeader;
use trued_model::ByteSize;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcError;
use trued_model::wire::push::{IngestRequest, IngestResult, LfsPointer, RefCommand, RefSelection};
use trued_model::wire::query::IndexRole;

use super::commands::tip_changes;
use super::fast_path::{FastPath, PackStart, StagedPack};
use super::staged::{CheckedValues, StagedObjects};
use super::staging::Staging;
use super::{ancestry, connectivity};
use crate::disk::{self, ballast};
use crate::errors::{self, upload_error};
use crate::replica::git_dir;
use crate::replica::pins::PinHolder;
use crate::replica::ref_cache::RefSource;
use crate::replica::store::{OperationContext, ReplicaStore};

/// Receives an optional pack and checks the connectivity of each command, and the ancestry of the
/// requested moves.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `DiskFull`, `Cancelled`, `Failed`, or `Rejected` with git's
/// message.
pub async fn ingest(
    store: &ReplicaStore,
    id: RepositoryId,
    name: &str,
    request: &IngestRequest,
    mut pack: impl AsyncRead + Send + Unpin,
    role: IndexRole,
    work: &OperationContext,
) -> Result<(StagedObjects, IngestResult), RpcError> {
    let begun = work.cancel.run_until_cancelled(async {
        let start = PackStart::read(&mut pack, request, work).await;
        begin(store, id, name, request, start.map_err(|error| upload_error(&error))?).await
    });
    let Begun { mut staged, start, is_accepted, ancestors, mut lfs_pointers } =
        begun.await.ok_or_else(errors::cancelled)??;
    if is_accepted {
        staged.checked = CheckedValues::new(&request.commands, &[]);
        staged.bytes = ByteSize::from_usize(start.bytes.len());
        staged.object_count = PackHeader::parse(&start.bytes).map_or(0, |header| header.objects);
        let ancestry = ancestry::check(store, &staged, &request.moves, &ancestors, work).await;
        // The fast path does not list the refs, so it cannot tell where a new one starts.
        if !lfs_pointers.is_empty() && creates_refs(request) {
            lfs_pointers =
                find_lfs_pointers(store, id, &staged, request).await.unwrap_or(lfs_pointers);
        }
        let sizes = staged.measure().await?;
        let result = IngestResult {
            bytes: staged.bytes,
            objects: staged.object_count.into(),
            rejected: Vec::new(),
            ancestry,
            sizes,
            lfs_pointers,
        };
        return Ok((staged, result));
    }

    // A stream must not be read again after its end.
    let rest = pack.take(if start.is_complete { 0 } else { u64::MAX });
    let pack = start.bytes.as_slice().chain(rest);
    let directory = store.layout.ingest(id, name);
    let offer = (role == IndexRole::Follower).then(|| store.index_inbox.expect(id, name));
    let role = staged.receive_pack(store, request, directory, pack, offer, work).await?;

    work.report_bytes("checking connectivity", staged.bytes, ByteSize::ZERO);
    let rejected =
        connectivity::rejected_commands(store, id, &staged, &request.commands, &work.cancel)
            .await?;

    staged.checked = CheckedValues::new(&request.commands, &rejected);
    if staged.object_count == 0 {
        staged.discard().await?;
    }
    let ancestry = ancestry::check(store, &staged, &request.moves, &[], work).await;
    let lfs_pointers = match role {
        IndexRole::Lead => find_lfs_pointers(store, id, &staged, request).await.unwrap_or_default(),
        // The router has the lead's result before it relays the index.
        IndexRole::Follower => Vec::new(),
    };
    let sizes = staged.measure().await?;
    let result = IngestResult {
        bytes: staged.bytes,
        objects: staged.object_count.into(),
        rejected,
        ancestry,
        sizes,
        lfs_pointers,
    };
    Ok((staged, result))
}

fn creates_refs(request: &IngestRequest) -> bool {
    request.commands.iter().any(RefCommand::is_creation)
}

/// Returns `None` if nothing was searched, which does not fail the push.
async fn find_lfs_pointers(
    store: &ReplicaStore,
    id: RepositoryId,
    staged: &StagedObjects,
    request: &IngestRequest,
) -> Option<Vec<LfsPointer>> {
    if !request.finds_lfs_pointers {
        return None;
    }
    let commands = request.commands.clone();
    let selection = if creates_refs(request) {
        RefSelection::visible(HiddenRefs::default())
    } else {
        RefSelection::any()
    };
    let objects = staged.objects.directory().await.ok()?;
    let checker = Arc::clone(&store.pack_checker);
    let refs = Arc::clone(&store.refs);
    let repository = staged.repository.clone();
    let source = RefSource { id, repository, format: staged.format, key: store.key.clone() };
    let meter = UsageMeter::current().unwrap_or_default();
    let find = move || {
        let (_, refs) = refs.select(&source, &selection)?;
        let changes = tip_changes(&commands, &refs, refs.tips());
        Ok(checker.lfs_pointers(&source.repository, source.format, objects, changes, &meter))
    };
    disk::blocking(find).await.ok()?
}

/// A push that has been offered to the fast path.
struct Begun {
    staged: StagedObjects,
    start: PackStart,
    /// Whether the push is staged and checked. Otherwise, git must do that.
    is_accepted: bool,
    /// See [`StagedPack::ancestors`].
    ancestors: Vec<Option<bool>>,
    lfs_pointers: Vec<LfsPointer>,
}

/// Opens the replica and tries the fast path, in one blocking call.
async fn begin(
    store: &ReplicaStore,
    id: RepositoryId,
    name: &str,
    request: &IngestRequest,
    start: PackStart,
) -> Result<Begun, RpcError> {
    let pin = store.pins.read_as(id, PinHolder::Client).await;
    let fast_path = FastPath::new(store, request, &start);
    let directory = store.layout.ingest(id, name);
    let deletes_only = request.commands.iter().all(|command| command.new.is_none());
    let deleted_refs = deletes_only.then_some(request.commands.len());
    let limits = request.limits;
    let replica_size = store.inventory.bytes(id);
    let is_trusted = request.skip_fsck;
    let layout = store.layout.clone();
    let key = store.key.clone();
    let space = Arc::clone(&store.space);
    disk::blocking(move || {
        let replica = git_dir::open_blocking(&layout, id)?;
        let source = RefSource { id, repository: replica.path, format: replica.format, key };
        if let Some(refs) = deleted_refs {
            ballast::make_room_for_deletion(&layout, refs, &source.repository.join("packed-refs"));
        }

        let accepted = fast_path.and_then(|path| path.stage(&source, &start.bytes, directory));
        let is_accepted = accepted.is_some();
        let pack = match accepted {
            Some(pack) => pack,
            None => StagedPack {
                objects: Staging::Empty,
                reservation: space.reserve(ByteSize::ZERO)?,
                ancestors: Vec::new(),
                lfs_pointers: Vec::new(),
            },
        };
        let staged = StagedObjects {
            repository: source.repository,
            objects: pack.objects,
            bytes: ByteSize::ZERO,
            object_count: 0,
            checked: CheckedValues::default(),
            format: source.format,
            limits,
            replica_size,
            is_trusted,
            reservation: pack.reservation,
            pin: Some(pin),
        };
        Ok(Begun {
            staged,
            start,
            is_accepted,
            ancestors: pack.ancestors,
            lfs_pointers: pack.lfs_pointers,
        })
    })
    .await
}
