//! Simulated replica corruption and loss, and the matching inventory reports.

use super::{FakeAgent, FakeAgentState, GENERATION, WORKER_SEED, WorkerTestFleet, verified_grant};
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use std::collections::BTreeMap;
use trued_db::storage::inventory::{InventoryDiff, record};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::record::RecordLineage;
use trued_model::wire::{
    ContentsPage, EpochsResponse, InventoryPage, PackStats, ReplicaIdentity, StoredReplica,
    VerifyResponse,
};
use trued_testkit::agent::inventory_with_record;

/// Returns the replica that follows the `after` ID, if the test has set a name for it.
pub(super) async fn contents(
    State(agent): State<FakeAgent>,
    Query(query): Query<BTreeMap<String, i64>>,
    headers: HeaderMap,
) -> axum::Json<ContentsPage> {
    let grant = verified_grant(&headers, WORKER_SEED);
    let repository = RepositoryId(query["after"] + 1);
    let record = agent.disks.lock().unwrap().records.get(&grant.destination.name).cloned();
    let name =
        agent.disks.lock().unwrap().names.get(&(grant.destination.name, repository)).cloned();
    let entries = name.map(|name| StoredReplica {
        repository,
        identity: Some(ReplicaIdentity {
            repository,
            name,
            object_format: ObjectFormat::Sha1,
            replication_factor: 3,
            version: 1,
        }),
        checksum: None,
        problem: None,
        bytes: ByteSize::ZERO,
        epochs: EpochsResponse::default(),
        record,
    });
    let entries = entries.into_iter().collect();
    let start_id = String::new();
    axum::Json(ContentsPage {
        start_id,
        replicas: entries,
        through: repository,
        more: false,
        highest: repository,
    })
}

pub(super) async fn inventory(
    State(agent): State<FakeAgent>,
    Query(query): Query<BTreeMap<String, i64>>,
    headers: HeaderMap,
) -> axum::Json<InventoryPage> {
    let name = verified_grant(&headers, WORKER_SEED).destination.name;
    let text = agent.disks.lock().unwrap().records.get(&name).cloned().unwrap_or_default();
    let version = RecordLineage::parse(&text).map_or(0, |record| record.version);
    axum::Json(inventory_with_record(RepositoryId(query["after"] + 1), version))
}

/// Builds the verification result for a replica.
pub(super) fn verify_response(
    disks: &FakeAgentState,
    replica_key: &(String, RepositoryId),
    every_object: bool,
) -> VerifyResponse {
    let checksum = disks.replicas.get(replica_key).copied().flatten();
    let corruption =
        disks.corrupt_objects.contains(&replica_key.0).then(|| "missing blob 12ab".to_owned());
    VerifyResponse {
        checksum,
        refs: checksum.map(|_| 7),
        deep: every_object || corruption.is_some(),
        problem: corruption.or_else(|| checksum.is_none().then(|| "a pack is cut off".to_owned())),
        journal_version: 1,
        bytes: ByteSize::new(50),
        pack_stats: PackStats {
            packs: 1,
            loose: 0,
            indexed: true,
            unpacked_bytes: ByteSize::ZERO,
            old_packs: 0,
            base: None,
        },
        generation: GENERATION,
    }
}

impl WorkerTestFleet {
    /// Records an inventory flag for a replica.
    pub(crate) async fn flag(&self, number: usize, kind: &str, generation: i64) {
        let flagged = vec![(self.repository.id, generation)];
        let mut differences = InventoryDiff::default();
        match kind {
            "missing" => differences.missing = flagged,
            "changed" => differences.changed = flagged,
            _ => differences.untracked = flagged,
        }
        record(self.db(), self.ids[number - 1], &differences).await.unwrap();
    }

    /// Deletes a replica from disk.
    pub(crate) fn delete_from_disk(&self, number: usize) {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().replicas.remove(&key);
    }

    /// Sets the repository name stored next to a replica.
    pub(crate) fn name(&self, number: usize, name: &str) {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().names.insert(key, name.to_owned());
    }
}
