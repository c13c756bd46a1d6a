//! Stops a step that would place data, or overwrite a record, after the database has lost a change.
//!
//! An authentic record that the database lacks makes the repository read-only until a rebuild.
//! Nothing else counts, so that one bad fileserver cannot block the healing of its repositories.

use super::ReplicaContext;
use crate::outcome::StepOutcome;
use crate::snapshot::RepositorySnapshot;
use std::time::Duration;
use trued_backup::{RepositoryBackup, if_usable};
use trued_db::Database;
use trued_db::storage::{records, repositories};
use trued_model::record::{RecordLineage, RepositoryRecord, UNRECORDED_REFUSAL};
use trued_replication::record_claims;
use trued_runtime::recovery_key::{Opened, Purpose};

/// Time for an agent or the store to supply its record.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a step that goes on to read the backup must still call [`check_store`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreCheck {
    Needless,
    /// The store gave no answer, which stops only a step that depends on it.
    Outstanding,
}

/// Under strict rules, checks the reachable replicas and the backup store. A copy's source may have
/// missed a change.
pub(super) async fn check_reachable(
    ctx: &ReplicaContext<'_>,
    snapshot: &RepositorySnapshot,
) -> Result<StoreCheck, StepOutcome> {
    if !ctx.has_strict_rules() {
        return Ok(StoreCheck::Needless);
    }
    let db = &ctx.worker.database;
    let id = ctx.repository;
    let hosts = snapshot
        .replicas
        .iter()
        .filter_map(|replica| snapshot.reachable_endpoint(replica.fileserver_id).ok())
        .collect();
    for host in record_claims::gather(db, ctx.agents(), id, hosts).await?.unknown {
        let proof = tokio::time::timeout(PROOF_TIMEOUT, ctx.stored_replica(&host));
        let Ok(Ok(Some(replica))) = proof.await else { continue };
        let text = replica.record.unwrap_or_default();
        let identity = RepositoryRecord::signed_identity(ctx.agents().fleet(), id);
        let keys = &ctx.worker.recovery_keys;
        let opened = keys.open(Purpose::RepositoryRecord, &identity, text.as_bytes()).ok();
        if let Some(Ok(stored)) = opened.map(Opened::<RecordLineage>::authentic) {
            records::mark_unrecorded(db, id, stored.version).await?;
            // The agent may have supplied another record than it claimed.
            if records::lineages(db, &[id]).await?.is_empty() {
                return Err(StepOutcome::failed(UNRECORDED_REFUSAL));
            }
        }
    }

    // A store that fails must not block healing. Only the mark that the check leaves counts.
    let store = ctx.worker.stores.backup.clone().filter(|store| store.problem().is_none());
    let Some(store) = store else { return Ok(StoreCheck::Outstanding) };
    let keys = ctx.worker.recovery_keys.clone();
    let backup = RepositoryBackup::new(store, keys, ctx.agents().fleet(), id);
    match tokio::time::timeout(PROOF_TIMEOUT, check_store(db, &backup)).await {
        Ok(Ok(())) => Ok(StoreCheck::Needless),
        Ok(Err(refusal)) if records::lineages(db, &[id]).await?.is_empty() => Err(refusal),
        Ok(Err(_)) | Err(_) => Ok(StoreCheck::Outstanding),
    }
}

/// Checks the record in the backup store, which may have reached no disk.
pub(super) async fn check_store(
    db: &Database,
    backup: &RepositoryBackup,
) -> Result<(), StepOutcome> {
    let ids = [backup.id];
    let Some(version) = backup.record_version().await? else { return Ok(()) };
    if records::lineages(db, &ids).await?.values().any(|known| known.includes(version)) {
        return Ok(());
    }

    // Only a record that a rebuild would recover counts, or nothing could end the refusal.
    let Some(stored) = if_usable(backup.record().await)?.flatten() else { return Ok(()) };
    if let Some(known) = records::load(db, &ids).await?.pop() {
        let is_id_reused = known.created_at != stored.created_at;
        if is_id_reused || known.removed_at_version.is_some() {
            return Ok(());
        }
    } else if repositories::by_id(db, backup.id).await?.is_none() {
        return Ok(());
    }
    records::mark_unrecorded(db, backup.id, version).await?;
    Err(StepOutcome::failed(format!("{UNRECORDED_REFUSAL} with backup.url set")))
}
