//! Commits a prepared push and recovers from crashes during the commit.
//!
//! A push is committed once git's files, their directories and the version in the identity file are
//! on disk. An interrupted commit is always rolled forward, because it only starts after a quorum
//! has agreed.
//!
//! Refs that pushes left loose are packed here too, because loose refs are held in memory and are
//! read again whenever the ref cache has expired.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use trued_git::refs::RefSnapshot;
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::{self, RefTransactions};
use trued_model::wire::push::{FinishResponse, RefCommand, RefSelection};
use trued_model::wire::read::RefState;
use trued_model::wire::{ReplicaIdentity, RpcError, RpcErrorCode};
use trued_runtime::shutdown::failpoint;

use super::prepare::{PreparedPush, RecoveryRecord};
use super::transaction::{self, RefUpdateTarget};
use crate::fetch_cache::Scope;
use crate::inventory::ChangedFiles;
use crate::storage::objects::{self, GitContext};
use crate::storage::{disk, identity, packs, replica_dir};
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

        let names = commands.iter().map(|command| OsStr::from_bytes(&command.name.0));
        let files = names.map(PathBuf::from).chain(["packed-refs".into()]).collect();
        let change = match store.begin_change(self.target.id, ChangedFiles::Listed(files)).await {
            Ok(change) => change,
            Err(error) => {
                self.abort(store).await?;
                return Err(error);
            }
        };

        let before = RefState { version: self.record.base_version, checksum: self.record.before };
        let progress = store.ref_checks.begin_commit(self.target.id, before, self.record.after);
        failpoint("push.committing");
        if let Err(error) = self.update_refs(store).await {
            tracing::warn!(
                repository.id = self.target.id.0,
                reason = error.message,
                "push commit was interrupted"
            );
            let format = self.refs.source.format;
            if roll_forward(store, &self.target, format, &self.record).await? != self.record.after {
                RecoveryRecord::remove(store, self.target.id).await?;
                return Err(error);
            }
        }
        progress.refs_updated();
        failpoint("push.committed");

        let Self { target, refs, record, identity, is_measured, .. } = self;
        let id = target.id;
        let checksum = record.after;
        let identity_path = store.layout.identity(target.id);
        let pack_stats = disk::blocking(move || {
            let _change = change;
            if refs.publish(&record.commands)? != record.after {
                let message = "the refs do not match the expected result of the push";
                return Err(RpcError::new(RpcErrorCode::Corrupt, message));
            }
            finalize(&target, &record, identity, &identity_path)?;
            // The push is committed even if the replica cannot be measured.
            Ok(if is_measured { packs::stats(&target.repository).ok() } else { None })
        })
        .await?;
        progress.complete();
        RecoveryRecord::remove(store, id).await?;
        Ok(FinishResponse {
            committed: true,
            checksum,
            bytes: store.inventory.bytes(id),
            pack_stats,
        })
    }

    async fn update_refs(&mut self, store: &ReplicaStore) -> Result<(), RpcError> {
        if let Some(transaction) = self.transaction.take() {
            transaction.commit().await?;
        }
        failpoint("push.between-transactions");
        transaction::run(store, &self.target, &self.batches.second).await?;
        transaction::write_symbolic_refs(store, &self.target, &self.record.commands).await
    }
}

/// Completes a commit whose refs have the expected checksum: syncs them and records the version.
/// Blocks.
fn finalize(
    target: &RefUpdateTarget,
    record: &RecoveryRecord,
    identity: ReplicaIdentity,
    identity_path: &Path,
) -> Result<(), RpcError> {
    transaction::sync(&target.repository, &record.commands)?;
    failpoint("push.synced");
    let identity = ReplicaIdentity { version: record.base_version + 1, ..identity };
    identity::write(identity_path, &identity)?;
    failpoint("push.journalled");
    Ok(())
}

/// Recovers a replica that had a prepared push when the agent crashed. The caller has exclusive
/// access to the refs, and no git process is running.
///
/// # Errors
/// Returns `Failed`, or `NotFound` if the repository no longer exists.
pub async fn recover_push(store: &ReplicaStore, id: RepositoryId) -> Result<(), RpcError> {
    let Some(record) = RecoveryRecord::load(store, id).await? else {
        return RecoveryRecord::remove(store, id).await;
    };
    let replica = match replica_dir::open(store, id).await {
        Err(error) if error.code == RpcErrorCode::NotFound => {
            return RecoveryRecord::remove(store, id).await;
        }
        opened => opened?,
    };

    let target = RefUpdateTarget { id, repository: replica.path, lock: store.layout.lock(id) };
    let identity_path = store.layout.identity(id);
    let identity = disk::blocking(move || identity::try_read(&identity_path)).await?;
    // The push had completed and only its record remained.
    let Some(identity) = identity.filter(|identity| identity.version <= record.base_version) else {
        return RecoveryRecord::remove(store, id).await;
    };

    let final_checksum = roll_forward(store, &target, replica.format, &record).await?;
    if final_checksum == record.after {
        tracing::info!(
            repository.id = id.0,
            push.epoch = record.epoch,
            "completed interrupted push commit"
        );
        let identity_path = store.layout.identity(id);
        disk::blocking(move || finalize(&target, &record, identity, &identity_path)).await?;
    }
    RecoveryRecord::remove(store, id).await
}

/// Removes stale locks and finishes a partially applied update. Returns the resulting checksum.
async fn roll_forward(
    store: &ReplicaStore,
    target: &RefUpdateTarget,
    format: ObjectFormat,
    record: &RecoveryRecord,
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
    record: &RecoveryRecord,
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

/// Packs a replica's refs. The caller must have exclusive access to them.
pub async fn pack_loose_refs(
    store: &ReplicaStore,
    id: RepositoryId,
    cancel: &CancellationToken,
) -> Result<(), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    let _writing = store.inventory.mark_writing(id);
    let change = store.begin_change(id, ChangedFiles::All).await?;
    let lock = store.layout.lock(id);
    let context = GitContext {
        git: &store.git,
        repository: &replica.path,
        lock: Some(&lock),
        cancel,
        on_progress: None,
    };
    let packed = objects::pack_refs(context).await;

    let cache = Arc::clone(&store.refs);
    let source = replica.ref_source(store, id);
    disk::blocking(move || {
        drop(change);
        packed?;
        // Read the new `packed-refs` now, so that the next push need not.
        cache.select(&source, &RefSelection::default()).map(drop)
    })
    .await
}
