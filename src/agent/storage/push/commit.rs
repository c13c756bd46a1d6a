//! Commits a prepared push and recovers from crashes during the commit.
//!
//! A push is committed once git's files, their directories and the version in the identity file are
//! on disk. An interrupted commit is always rolled forward, because it only starts after a quorum
//! has agreed.

use super::super::refs::RefSnapshot;
use super::super::{disk, identity, replica_dir};
use super::prepare::PreparedPush;
use super::record::PushRecord;
use super::transaction::{self, RefUpdateTarget};
use crate::store::ReplicaStore;
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::{self, RefTransactions};
use trued_model::wire::push::{RefCommand, FinishResponse};
use trued_model::wire::{ReplicaIdentity, RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;
use std::sync::Arc;

impl PreparedPush {
    /// Updates and syncs the refs. On error the refs are unchanged, unless a disk failure left them
    /// partially updated.
    ///
    /// # Errors
    /// Returns `Failed`, `DiskFull`, or `Rejected` with git's message.
    pub async fn commit(mut self, store: &ReplicaStore) -> Result<FinishResponse, RpcError> {
        failpoint("push.committing");
        if let Err(error) = self.update_refs(store).await {
            tracing::warn!(repository.id = self.target.id.0, why = error.message, "push commit was interrupted");
            let final_checksum = roll_forward(store, &self.target, self.format, &self.record).await?;
            if final_checksum != self.record.after {
                PushRecord::remove(store, self.target.id).await?;
                record_in_inventory(store, self.target.id, self.as_expected, self.received_bytes).await;
                return Err(error);
            }
        }
        failpoint("push.committed");
        finalize(store, &self.target, self.format, &self.record, self.identity).await?;
        let bytes = record_in_inventory(store, self.target.id, self.as_expected, self.received_bytes).await;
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
    if checksum(store, target, format).await? != record.after {
        return Err(RpcError::new(RpcErrorCode::Corrupt, "the refs do not match the expected result of the push"));
    }
    failpoint("push.synced");
    let identity_path = store.layout.identity(target.id);
    let identity = ReplicaIdentity { version: record.base_version + 1, ..identity };
    disk::blocking(move || identity::write(&identity_path, &identity)).await?;
    failpoint("push.journalled");
    PushRecord::remove(store, target.id).await
}

/// Records the push in the inventory and returns the replica's size in bytes.
pub(super) async fn record_in_inventory(store: &ReplicaStore, id: RepositoryId, as_expected: bool, received_bytes: i64) -> i64 {
    let inventory = Arc::clone(&store.inventory);
    let previous_bytes = inventory.bytes(id);
    let record_in_inventory = tokio::task::spawn_blocking(move || inventory.record_push(id, as_expected)).await;
    if let Ok(Err(error)) = record_in_inventory {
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
        Err(error) if error.code == RpcErrorCode::NotFound => return PushRecord::remove(store, id).await,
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
    transaction::clear_locks(store, target).await?;
    let repository = target.repository.clone();
    let references = disk::blocking(move || RefSnapshot::read(&repository, format)).await?;
    let found = references.checksum(&store.key, format);
    let Some(remaining) = remaining(store, &references, &found, record) else { return Ok(found) };
    let RefTransactions { first, second } = push::split_transactions(&remaining);
    transaction::run(store, target, &first).await?;
    transaction::run(store, target, &second).await?;
    transaction::write_symbolic_refs(store, target, &remaining).await?;
    checksum(store, target, format).await
}

/// Returns the commands still to be applied, or `None` if none or all were applied or the refs are
/// in an unrelated state.
fn remaining(store: &ReplicaStore, current: &RefSnapshot, found: &Checksum, record: &PushRecord) -> Option<Vec<RefCommand>> {
    if *found == record.before || *found == record.after {
        return None;
    }
    let value = |command: &RefCommand| current.get(&command.name.0);
    let (applied, remaining): (Vec<RefCommand>, Vec<RefCommand>) =
        record.commands.iter().cloned().partition(|command| value(command) == command.new.as_ref());
    (push::checksum_after(&store.key, &record.before, &applied).as_ref() == Some(found)).then_some(remaining)
}

async fn checksum(store: &ReplicaStore, target: &RefUpdateTarget, format: ObjectFormat) -> Result<Checksum, RpcError> {
    let repository = target.repository.clone();
    let references = disk::blocking(move || RefSnapshot::read(&repository, format)).await?;
    Ok(references.checksum(&store.key, format))
}
