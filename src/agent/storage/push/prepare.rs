//! Prepares a push: installs its objects, opens git's ref transaction, persists a record and
//! computes the vote.
//!
//! The record is persisted before the vote and used to recover from a crash during the commit.

use std::collections::BTreeSet;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use trued_git::refs::RefSnapshot;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::{self, HEAD, RefTransactions};
use trued_model::refname;
use trued_model::wire::push::{FinishResponse, PrepareRequest, RefCommand, Vote};
use trued_model::wire::{ReplicaIdentity, RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;

use super::super::{disk, identity, replica_dir};
use super::ingest::StagedObjects;
use super::rejected;
use super::transaction::{self, RefTransaction, RefUpdateTarget};
use crate::store::ReplicaStore;

/// A ref update that awaits a decision. End it with [`PreparedPush::commit`] or
/// [`PreparedPush::abort`]. Dropping it also aborts, asynchronously.
#[derive(Debug)]
pub struct PreparedPush {
    pub(super) target: RefUpdateTarget,
    pub(super) format: ObjectFormat,
    pub(super) batches: RefTransactions,
    pub(super) transaction: Option<RefTransaction>,
    pub(super) record: PushRecord,
    pub(super) identity: ReplicaIdentity,
    /// Whether the replica matched its expected fingerprint before the push.
    pub(super) as_expected: bool,
    /// Bytes received with the push.
    pub(super) received_bytes: i64,
}

/// Prepares a push and returns the vote. On failure, nothing visible to readers has changed. If a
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
    staged: &mut StagedObjects,
    epoch: i64,
    request: &PrepareRequest,
    cancel: &CancellationToken,
) -> Result<(Option<PreparedPush>, Vote), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    validate_commands(&request.commands, replica.format)?;
    let identity = checked_identity(store, id, request.base_version).await?;
    staged.repin(store, id, &request.commands, cancel).await?;
    let as_expected = is_as_expected(store, id).await?;
    staged.install().await?;
    failpoint("push.moved-in");
    let received_bytes = staged.bytes;
    let target = RefUpdateTarget { id, repository: replica.path, lock: store.layout.lock(id) };
    let batches = push::split_transactions(&request.commands);
    let opened_transaction =
        begin_transaction(store, &target, replica.format, epoch, request, &batches, cancel).await;
    let (transaction, record) = match opened_transaction {
        Ok(opened_transaction) => opened_transaction,
        Err(error) => {
            // The objects were installed anyway, so record that change as expected.
            super::commit::record_in_inventory(store, id, as_expected, received_bytes).await;
            // Git also compares old values, but reports a mismatch only as text.
            let is_rejected = error.code == RpcErrorCode::Rejected;
            let mismatch = if is_rejected {
                checksum_if_mismatched(store, &target, replica.format, &request.commands).await
            } else {
                None
            };
            let actual = mismatch.ok_or(error)?;
            return Ok((
                None,
                Vote { before: actual, after: actual, journal_version: identity.version },
            ));
        }
    };
    let vote =
        Vote { before: record.before, after: record.after, journal_version: identity.version };
    let format = replica.format;
    let prepared = PreparedPush {
        target,
        format,
        batches,
        transaction,
        record,
        identity,
        as_expected,
        received_bytes,
    };
    failpoint("push.prepared");
    Ok((Some(prepared), vote))
}

/// Prepares git's transaction and persists the record.
async fn begin_transaction(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    epoch: i64,
    request: &PrepareRequest,
    batches: &RefTransactions,
    cancel: &CancellationToken,
) -> Result<(Option<RefTransaction>, PushRecord), RpcError> {
    let opened_transaction = transaction::prepare(store, target, &batches.first, cancel).await?;
    match write_push_record(store, target, format, epoch, request).await {
        Ok(record) => Ok((opened_transaction, record)),
        Err(error) => {
            abort_transaction(store, target, opened_transaction).await;
            Err(error)
        }
    }
}

impl PreparedPush {
    /// Aborts the push. The only remaining change is the new unreachable objects.
    ///
    /// # Errors
    /// Returns `Failed`.
    pub async fn abort(self, store: &ReplicaStore) -> Result<FinishResponse, RpcError> {
        abort_transaction(store, &self.target, self.transaction).await;
        PushRecord::remove(store, self.target.id).await?;
        let bytes = super::commit::record_in_inventory(
            store,
            self.target.id,
            self.as_expected,
            self.received_bytes,
        )
        .await;
        Ok(FinishResponse { committed: false, checksum: self.record.before, bytes })
    }

    /// Returns the number of refs that the push changes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.record.commands.len()
    }
}

async fn abort_transaction(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    opened_transaction: Option<RefTransaction>,
) {
    if let Some(transaction) = opened_transaction {
        transaction.abort(store, target).await;
    }
}

pub(super) async fn is_as_expected(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<bool, RpcError> {
    let (inventory, target) =
        (std::sync::Arc::clone(&store.inventory), store.layout.repository(id));
    disk::blocking(move || {
        inventory
            .is_as_expected(id)
            .map_err(|error| disk::io_error("cannot inspect", &target, &error))
    })
    .await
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

/// Reads the locked refs and persists their checksums before and after the push.
async fn write_push_record(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    epoch: i64,
    request: &PrepareRequest,
) -> Result<PushRecord, RpcError> {
    let repository = target.repository.clone();
    let refs = disk::blocking(move || RefSnapshot::read(&repository, format)).await?;
    check_old_values(&request.commands, &refs)?;
    let before = refs.checksum(&store.key, format);
    let after = push::checksum_after(&store.key, &before, &request.commands);
    let after = after.ok_or_else(|| {
        RpcError::new(RpcErrorCode::Failed, "the checksum key changed during the push")
    })?;
    let commands = request.commands.clone();
    let record = PushRecord { epoch, base_version: request.base_version, before, after, commands };
    record.save(store, target.id).await?;
    Ok(record)
}

/// Returns the refs' checksum if they differ from the old values that the push expects.
async fn checksum_if_mismatched(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    commands: &[RefCommand],
) -> Option<Checksum> {
    let repository = target.repository.clone();
    let refs = disk::blocking(move || RefSnapshot::read(&repository, format)).await.ok()?;
    check_old_values(commands, &refs).is_err().then(|| refs.checksum(&store.key, format))
}

/// Checks that each ref has its expected old value. Git compares only direct refs.
fn check_old_values(commands: &[RefCommand], refs: &RefSnapshot) -> Result<(), RpcError> {
    for command in commands {
        if refs.get(&command.name.0) != command.old.as_ref() {
            return Err(rejected(format!(
                "{} does not have the expected old value on this replica",
                command.name
            )));
        }
    }
    Ok(())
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
pub(super) struct PushRecord {
    /// The push epoch.
    pub(super) epoch: i64,
    /// The repository version that the push is based on.
    pub(super) base_version: i64,
    /// Ref checksum before the push.
    pub(super) before: Checksum,
    /// Ref checksum after the push.
    pub(super) after: Checksum,
    /// The ref updates.
    pub(super) commands: Vec<RefCommand>,
}

impl PushRecord {
    /// Writes the record and syncs it and its directory.
    pub(super) async fn save(
        &self,
        store: &ReplicaStore,
        id: RepositoryId,
    ) -> Result<(), RpcError> {
        let encode_error = |error| {
            RpcError::new(RpcErrorCode::Failed, format!("cannot encode the push record: {error}"))
        };
        let text = serde_json::to_vec(self)
            .map_err(|error: serde_json::Error| encode_error(error.to_string()))?;
        let (root, directory) = (store.layout.root().to_path_buf(), store.layout.prepared_pushes());
        let path = store.layout.prepared_push(id);
        disk::blocking(move || {
            disk::create_directories(&root, &directory)?;
            disk::write_atomic(&path, &text)
        })
        .await
    }

    /// Reads a repository's record. Returns `None` if it is missing or unreadable.
    pub(super) async fn load(
        store: &ReplicaStore,
        id: RepositoryId,
    ) -> Result<Option<Self>, RpcError> {
        let path = store.layout.prepared_push(id);
        disk::blocking(move || {
            let text = fs::read(&path).ok();
            Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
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
///
/// # Errors
/// Returns `Failed`.
pub async fn interrupted_pushes(store: &ReplicaStore) -> Result<Vec<RepositoryId>, RpcError> {
    let directory = store.layout.prepared_pushes();
    disk::blocking(move || {
        let mut ids = Vec::new();
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let id = name.to_str().and_then(|name| name.strip_suffix(".json")?.parse().ok());
            match id {
                Some(id) => ids.push(RepositoryId(id)),
                None => drop(fs::remove_file(entry.path())),
            }
        }
        ids.sort_unstable();
        Ok(ids)
    })
    .await
}
