//! Prepares a push: installs its objects, opens git's ref transaction, persists a record and
//! computes the vote.
//!
//! The record is persisted before the vote and used to recover from a crash during the commit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trued_model::ByteSize;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::{self, HEAD, RefTransactions};
use trued_model::refname;
use trued_model::wire::push::{FinishResponse, PrepareRequest, RefCommand, RefSelection, Vote};
use trued_model::wire::{ReplicaIdentity, RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;

use super::ingest::{self, StagedObjects};
use super::transaction::{self, RefTransaction, RefUpdateTarget};
use crate::ref_cache::LockedRefs;
use crate::storage::{disk, identity, replica_dir};
use crate::store::ReplicaStore;

/// A commit reports the pack statistics if its base version is a multiple of this number, or if its
/// packs have [`LARGE_PUSH`] bytes. Recording them rewrites every index entry of a replica's row.
const MEASURE_EVERY: i64 = 20;
const LARGE_PUSH: ByteSize = ByteSize::kib(256);

/// A ref update that awaits a decision. End it with [`PreparedPush::commit`] or
/// [`PreparedPush::abort`]. Dropping it also aborts, asynchronously.
#[derive(Debug)]
pub struct PreparedPush {
    pub(super) target: RefUpdateTarget,
    pub(super) refs: LockedRefs,
    pub(super) batches: RefTransactions,
    pub(super) transaction: Option<RefTransaction>,
    pub(super) record: RecoveryRecord,
    pub(super) identity: ReplicaIdentity,
    /// Whether the commit reports the pack statistics.
    pub(super) is_measured: bool,
}

/// Prepares a batch and returns the vote. On failure, nothing visible to readers has changed. If a
/// ref does not have its expected old value, nothing is prepared, and the vote reports the
/// replica's actual checksum and cannot count.
///
/// # Errors
/// Returns `DatabaseBehind` if the replica has committed a higher version than the caller's, or
/// `Rejected` with git's message. Also `NotFound`, `Corrupt`, `BadRequest`, `Cancelled` and
/// `Failed`.
pub async fn prepare(
    store: &ReplicaStore,
    id: RepositoryId,
    staged: &mut [StagedObjects],
    epoch: i64,
    request: &PrepareRequest,
    cancel: &CancellationToken,
) -> Result<(Option<PreparedPush>, Vote), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    validate_commands(&request.commands, replica.format)?;
    let identity = checked_identity(store, id, request.base_version).await?;

    ingest::install(store, id, staged, &request.commands, cancel).await?;
    failpoint("push.objects-installed");

    if request.reread_refs {
        store.refs.expire(id);
    }
    let cache = Arc::clone(&store.refs);
    let source = replica.ref_source(store, id);
    let commands = request.commands.clone();
    let (refs, matches, commands) = disk::blocking(move || {
        let refs = cache.lock(source, &commands)?;
        let matches = has_old_values(&refs, &commands)?;
        Ok((refs, matches, commands))
    })
    .await?;

    let before = refs.view.checksum();
    let journal_version = identity.version;
    if !matches {
        return Ok((None, Vote { before, after: before, journal_version }));
    }
    let after = push::checksum_after(&store.key, &before, &commands).ok_or_else(|| {
        RpcError::new(RpcErrorCode::Failed, "the checksum key changed during the push")
    })?;

    let target = RefUpdateTarget { id, repository: replica.path, lock: store.layout.lock(id) };
    let batches = push::split_transactions(&commands);
    let transaction = transaction::prepare(store, &target, &batches.first, cancel).await?;
    let record =
        RecoveryRecord { epoch, base_version: request.base_version, before, after, commands };
    if let Err(error) = record.save(store, id).await {
        abort_transaction(store, &target, transaction).await;
        return Err(error);
    }
    failpoint("push.prepared");
    let pushed_bytes: ByteSize = staged.iter().map(|objects| objects.bytes).sum();
    let is_measured = request.base_version % MEASURE_EVERY == 0 || pushed_bytes >= LARGE_PUSH;
    let prepared =
        PreparedPush { target, refs, batches, transaction, record, identity, is_measured };
    Ok((Some(prepared), Vote { before, after, journal_version }))
}

impl PreparedPush {
    /// Aborts the push. The only remaining change is the new unreachable objects.
    pub async fn abort(self, store: &ReplicaStore) -> Result<FinishResponse, RpcError> {
        abort_transaction(store, &self.target, self.transaction).await;
        RecoveryRecord::remove(store, self.target.id).await?;
        let bytes = store.inventory.bytes(self.target.id);
        Ok(FinishResponse {
            committed: false,
            checksum: self.record.before,
            bytes,
            pack_stats: None,
        })
    }
}

async fn abort_transaction(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    transaction: Option<RefTransaction>,
) {
    if let Some(transaction) = transaction {
        transaction.abort(store, target).await;
    }
}

/// Reads the replica's identity and checks that its version does not exceed the caller's.
async fn checked_identity(
    store: &ReplicaStore,
    id: RepositoryId,
    base_version: i64,
) -> Result<ReplicaIdentity, RpcError> {
    let identity_path = store.layout.identity(id);
    let found = disk::blocking(move || identity::try_read(&identity_path)).await?;
    let identity = found.ok_or_else(|| {
        RpcError::new(
            RpcErrorCode::Corrupt,
            format!("the identity file of repository {id} is missing or corrupt"),
        )
    })?;
    if identity.version > base_version {
        let message = format!(
            "the replica of repository {id} has version {}, ahead of version {base_version}",
            identity.version
        );
        return Err(RpcError::new(RpcErrorCode::DatabaseBehind, message));
    }
    Ok(identity)
}

/// Whether each ref has its expected old value. Git repeats this for direct refs once it has locked
/// them, but reports a mismatch only as text.
fn has_old_values(refs: &LockedRefs, commands: &[RefCommand]) -> Result<bool, RpcError> {
    let current = refs.view.select(&RefSelection::for_commands(commands))?;
    let current = current
        .ok_or_else(|| RpcError::new(RpcErrorCode::Busy, "packed-refs changed during the push"))?;
    Ok(commands.iter().all(|command| current.get(&command.name.0) == command.old.as_ref()))
}

/// Validates ref names and values before they reach git.
fn validate_commands(commands: &[RefCommand], format: ObjectFormat) -> Result<(), RpcError> {
    let invalid = |command: &RefCommand, reason| {
        Err(RpcError::new(RpcErrorCode::BadRequest, format!("{}: {reason}", command.name)))
    };
    let is_valid_value = |value: &RefTarget| match value {
        RefTarget::Object(oid) => {
            oid.len() == format.hex_len() && oid.bytes().all(|byte| byte.is_ascii_hexdigit())
        }
        RefTarget::Symbolic(to) => refname::is_valid_symref_target(to.as_bytes()),
    };

    let mut names = BTreeSet::new();
    for command in commands {
        let is_head = command.name.0 == HEAD && command.old.is_some() && command.new.is_some();
        if !is_head && !refname::is_valid_ref(&command.name.0) {
            return invalid(command, "invalid ref name");
        }
        if !command.old.iter().chain(&command.new).all(is_valid_value) {
            return invalid(command, "invalid ref value");
        }
        if !names.insert(&command.name) {
            return invalid(command, "the ref is updated twice");
        }
    }
    if commands.is_empty() {
        return Err(RpcError::new(RpcErrorCode::BadRequest, "there is nothing to prepare"));
    }
    Ok(())
}

/// The persisted state of a prepared push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecoveryRecord {
    pub(super) epoch: i64,
    /// The repository version that the push is based on.
    pub(super) base_version: i64,
    /// Ref checksum before the push.
    pub(super) before: Checksum,
    /// Ref checksum after the push.
    pub(super) after: Checksum,
    pub(super) commands: Vec<RefCommand>,
}

impl RecoveryRecord {
    /// Writes the record and syncs it and its directory.
    pub(super) async fn save(
        &self,
        store: &ReplicaStore,
        id: RepositoryId,
    ) -> Result<(), RpcError> {
        let text = serde_json::to_vec(self).map_err(|error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot encode the push record: {error}"))
        })?;
        let root = store.layout.root().to_path_buf();
        let directory = store.layout.prepared_pushes();
        let path = store.layout.prepared_push(id);
        disk::blocking(move || {
            disk::create_directories(&root, &directory)?;
            disk::write_atomic(&path, &text)
        })
        .await
    }

    /// Reads a repository's record. Returns `None` if it is missing or malformed. A read error is
    /// returned, because the record may still be needed to finish a commit.
    pub(super) async fn load(
        store: &ReplicaStore,
        id: RepositoryId,
    ) -> Result<Option<Self>, RpcError> {
        let path = store.layout.prepared_push(id);
        disk::blocking(move || match fs::read(&path) {
            Ok(text) => Ok(serde_json::from_slice(&text).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(disk::io_error("cannot read", &path, &error)),
        })
        .await
    }

    /// Deletes the record after the push has ended. Not synced, because recovering a finished push
    /// has no effect.
    pub(super) async fn remove(store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
        let path = store.layout.prepared_push(id);
        disk::blocking(move || match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(disk::io_error("cannot remove", &path, &error))
            }
            _ => Ok(()),
        })
        .await
    }
}

/// Lists the repositories in which a previous agent left a prepared push. Deletes partially written
/// records.
pub async fn interrupted_pushes(store: &ReplicaStore) -> Result<Vec<RepositoryId>, RpcError> {
    let directory = store.layout.prepared_pushes();
    disk::blocking(move || {
        let mut ids = Vec::new();
        for name in disk::list_names_if_exists(&directory)? {
            let id = name.strip_suffix(".json").and_then(|stem| stem.parse().ok());
            if let Some(id) = id {
                ids.push(RepositoryId(id));
            } else {
                // On failure, the next startup tries again.
                let _ = fs::remove_file(directory.join(name));
            }
        }
        ids.sort_unstable();
        Ok(ids)
    })
    .await
}
