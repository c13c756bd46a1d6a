//! Commits a prepared push and recovers from crashes during the commit.
//!
//! A push is committed once git's files, their directories and the version in the identity file are
//! on disk. An interrupted commit is always rolled forward, because it only starts after a quorum
//! has agreed.
//!
//! Refs that pushes left loose are packed here too, because each vote reads all refs and reading
//! hundreds of thousands of files would exceed the vote timeout.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use trued_git::refs::RefSnapshot;
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::{self, RefTransactions};
use trued_model::wire::push::{FinishResponse, RefCommand};
use trued_model::wire::{ReplicaIdentity, RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;

use super::super::{disk, identity, replica_dir};
use super::prepare::{PreparedPush, PushRecord};
use super::transaction::{self, RefUpdateTarget};
use crate::fetch_cache::Scope;
use crate::storage::objects::{self, GitContext};
use crate::store::ReplicaStore;

impl PreparedPush {
    /// Updates and syncs the refs. On error the refs are unchanged, unless a disk failure left them
    /// partially updated.
    ///
    /// # Errors
    /// Returns `Failed`, `DiskFull`, or `Rejected` with git's message.
    pub async fn commit(mut self, store: &ReplicaStore) -> Result<FinishResponse, RpcError> {
        let commands = &self.record.commands;
        let moves_tag = commands.iter().any(|command| command.name.0.starts_with(b"refs/tags/"));
        let scope = if moves_tag { Scope::Tags } else { Scope::Refs };
        let _uncached = store.cache.begin_write(self.target.id, scope);
        failpoint("push.committing");
        if let Err(error) = self.update_refs(store).await {
            tracing::warn!(
                repository.id = self.target.id.0,
                reason = error.message,
                "push commit was interrupted"
            );
            let final_checksum =
                roll_forward(store, &self.target, self.format, &self.record).await?;
            if final_checksum != self.record.after {
                PushRecord::remove(store, self.target.id).await?;
                record_in_inventory(store, self.target.id, self.as_expected, self.received_bytes)
                    .await;
                return Err(error);
            }
        }
        failpoint("push.committed");
        finalize(store, &self.target, self.format, &self.record, self.identity).await?;
        let bytes =
            record_in_inventory(store, self.target.id, self.as_expected, self.received_bytes).await;
        Ok(FinishResponse { committed: true, checksum: self.record.after, bytes })
    }

    async fn update_refs(&mut self, store: &ReplicaStore) -> Result<(), RpcError> {
        if let Some(transaction) = self.transaction.take() {
            transaction.commit().await?;
        }
        failpoint("push.between");
        transaction::run(store, &self.target, &self.batches.second).await?;
        transaction::write_symbolic_refs(store, &self.target, &self.record.commands).await
    }
}

/// Completes the commit: syncs the refs, verifies their checksum and records the version.
async fn finalize(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    record: &PushRecord,
    identity: ReplicaIdentity,
) -> Result<(), RpcError> {
    let (repository, commands) = (target.repository.clone(), record.commands.clone());
    disk::blocking(move || transaction::sync(&repository, &commands)).await?;
    if read_checksum(store, target, format).await? != record.after {
        return Err(RpcError::new(
            RpcErrorCode::Corrupt,
            "the refs do not match the expected result of the push",
        ));
    }
    failpoint("push.synced");
    let identity_path = store.layout.identity(target.id);
    let identity = ReplicaIdentity { version: record.base_version + 1, ..identity };
    disk::blocking(move || identity::write(&identity_path, &identity)).await?;
    failpoint("push.journalled");
    PushRecord::remove(store, target.id).await
}

/// Records the push in the inventory and returns the replica's size in bytes.
pub(super) async fn record_in_inventory(
    store: &ReplicaStore,
    id: RepositoryId,
    as_expected: bool,
    received_bytes: i64,
) -> i64 {
    let inventory = Arc::clone(&store.inventory);
    let previous_bytes = inventory.bytes(id);
    let recorded =
        tokio::task::spawn_blocking(move || inventory.record_push(id, as_expected)).await;
    if let Ok(Err(error)) = recorded {
        // The inventory scan will detect the change and trigger a verification.
        tracing::warn!(repository.id = id.0, %error, "cannot record repository fingerprint");
    }
    match store.inventory.bytes(id) {
        0 => previous_bytes.saturating_add(received_bytes),
        bytes => bytes,
    }
}

/// Recovers a replica that had a prepared push when the agent crashed. The caller has exclusive
/// access to the refs, and no git process is running.
///
/// # Errors
/// Returns `Failed`, or `NotFound` if the repository no longer exists.
pub async fn recover_push(store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
    let Some(record) = PushRecord::load(store, id).await? else {
        return PushRecord::remove(store, id).await;
    };
    let replica = match replica_dir::open(store, id).await {
        Err(error) if error.code == RpcErrorCode::NotFound => {
            return PushRecord::remove(store, id).await;
        }
        opened => opened?,
    };
    let target = RefUpdateTarget { id, repository: replica.path, lock: store.layout.lock(id) };
    let identity_path = store.layout.identity(id);
    let identity = disk::blocking(move || identity::try_read(&identity_path)).await?;
    // The push had completed and only its record remained.
    let Some(identity) = identity.filter(|identity| identity.version <= record.base_version) else {
        return PushRecord::remove(store, id).await;
    };
    let final_checksum = roll_forward(store, &target, replica.format, &record).await?;
    if final_checksum == record.after {
        tracing::info!(
            repository.id = id.0,
            push.epoch = record.epoch,
            "completed interrupted push commit"
        );
        return finalize(store, &target, replica.format, &record, identity).await;
    }
    PushRecord::remove(store, id).await
}

/// Removes stale locks and finishes a partially applied update. Returns the resulting checksum.
async fn roll_forward(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    record: &PushRecord,
) -> Result<Checksum, RpcError> {
    let _uncached = store.cache.begin_write(target.id, Scope::Tags);
    transaction::clear_locks(store, target).await?;
    let repository = target.repository.clone();
    let refs = disk::blocking(move || RefSnapshot::read(&repository, format)).await?;
    let found = refs.checksum(&store.key, format);
    let Some(remaining) = remaining_commands(store, &refs, &found, record) else {
        return Ok(found);
    };
    let RefTransactions { first, second } = push::split_transactions(&remaining);
    transaction::run(store, target, &first).await?;
    transaction::run(store, target, &second).await?;
    transaction::write_symbolic_refs(store, target, &remaining).await?;
    read_checksum(store, target, format).await
}

/// Returns the commands still to be applied, or `None` if none or all were applied or the refs are
/// in an unrelated state.
fn remaining_commands(
    store: &ReplicaStore,
    current: &RefSnapshot,
    found: &Checksum,
    record: &PushRecord,
) -> Option<Vec<RefCommand>> {
    if *found == record.before || *found == record.after {
        return None;
    }
    let value = |command: &RefCommand| current.get(&command.name.0);
    let (applied, remaining): (Vec<RefCommand>, Vec<RefCommand>) =
        record.commands.iter().cloned().partition(|command| value(command) == command.new.as_ref());
    (push::checksum_after(&store.key, &record.before, &applied).as_ref() == Some(found))
        .then_some(remaining)
}

async fn read_checksum(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
) -> Result<Checksum, RpcError> {
    let repository = target.repository.clone();
    let refs = disk::blocking(move || RefSnapshot::read(&repository, format)).await?;
    Ok(refs.checksum(&store.key, format))
}

/// Whether a replica has more loose refs than the limit.
///
/// # Errors
/// Returns `Failed`.
pub async fn has_too_many_loose_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    limit: usize,
) -> Result<bool, RpcError> {
    let refs_dir = store.layout.repository(id).join("refs");
    disk::blocking(move || Ok(count_files(&refs_dir, limit) > limit)).await
}

/// Packs a replica's refs. The caller must have exclusive access to them.
///
/// # Errors
/// Returns `NotFound`, `Corrupt`, `Cancelled` or `Failed`.
pub async fn pack_loose_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    cancel: &CancellationToken,
) -> Result<(), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let as_expected = super::prepare::is_as_expected(store, id).await?;
    let lock = store.layout.lock(id);
    let context = GitContext {
        git: &store.git,
        repository: &replica.path,
        lock: Some(&lock),
        cancel,
        on_progress: None,
    };
    let packed = objects::pack_refs(context).await;
    // Record the change as expected even if packing was interrupted.
    record_in_inventory(store, id, as_expected, 0).await;
    packed
}

/// Counts the files under a directory, stopping once the limit is exceeded.
fn count_files(directory: &Path, limit: usize) -> usize {
    let mut found = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if found > limit {
            break;
        }
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        found += if is_directory { count_files(&entry.path(), limit - found) } else { 1 };
    }
    found
}
