//! Finishes an interrupted fork from the replicas that it has left.
//!
//! The fork passes the same last transaction as any other, so it cannot bring back what was purged
//! from its source meanwhile.

use std::collections::BTreeSet;

use trued_db::access::audit::AuditEvent;
use trued_db::storage::inventory;
use trued_db::storage::lfs::{self, LfsRecord};
use trued_db::storage::repositories::Import;
use trued_db::storage::repositories::forking::{self, ForkOutcome, ForkReplica, WrittenFork};
use trued_db::topology::fileservers;
use trued_model::checksum::Checksum;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::placement::NewRepository;
use trued_model::refusal::Refusal;
use trued_model::write_gate::{Create, Permit};
use trued_object_store::lfs::{LfsListing, LfsStore};
use trued_runtime::memory::MemoryBudget;

use super::ForkError;
use super::lfs::LfsCopy;
use crate::creation::{CreateError, Creation, RepositoryCreator};
use crate::lfs::LiveStore;

/// An interrupted fork that an admin wants to keep.
#[derive(Debug)]
pub struct ForkAdoption<'a> {
    /// Has the name that the fork gets.
    pub plan: Import,
    pub permit: Permit<Create>,
    pub source: RepositoryId,
    pub source_version: i64,
    pub checksum: Checksum,
    /// The replicas whose agents have just reported the checksum.
    pub replicas: Vec<ForkReplica>,
    pub event: AuditEvent<'a>,
}

impl RepositoryCreator {
    /// Copies the LFS objects that the fork still lacks, and makes it visible. Deletes nothing, so
    /// it can be repeated after a failure.
    pub async fn adopt_fork(
        &self,
        memory: &MemoryBudget,
        store: Option<&LfsStore>,
        adoption: ForkAdoption<'_>,
    ) -> Result<ForkOutcome, ForkError> {
        let ForkAdoption { plan, permit, source, source_version, checksum, replicas, event } =
            adoption;
        let db = &self.database;
        let id = plan.id;
        let fleet = fileservers::all(db).await?;
        let creation = Creation::new(describe(&plan, source), &*self.placement, &fleet).await;
        let creation = creation.map_err(CreateError::from)?;

        // The verifications below find what the replicas already have.
        let live = LiveStore::load(db, store).await;
        let existing = &match live.as_ref().ok().and_then(LiveStore::external) {
            Some(store) => store.directory(id).list().await?,
            None => LfsListing::default(),
        };
        let client = &Client::new(event.actor, Client::default().address);
        let copy = LfsCopy { creator: self, memory, client, store, source, fork: id, existing };
        let copied = copy.run(&replicas, &fleet).await?;
        let others = other_objects(existing, &copied.oids);
        if self.is_any_purged(store, source, &others).await? {
            return Ok(ForkOutcome::SourceChanged);
        }

        let written = WrittenFork {
            id,
            permit: &permit,
            source,
            source_version,
            branch: "",
            checksum,
            replicas: &replicas,
            lfs_oids: &copied.oids,
            is_lfs_replicated: copied.is_replicated,
        };
        let outcome = forking::finish(&db.with_audit(&event), &written).await?;
        if matches!(outcome, ForkOutcome::Created(_)) {
            // Rules that have changed since the placement move the replicas that they forbid.
            creation.record_restriction(db, id).await;
            copied.record_missed(db, id).await;
            if !others.is_empty() {
                lfs::record_unchecked(db, id, &others).await?;
            }
            // This records each replica's base, and writes a new name to its disk.
            for replica in &replicas {
                inventory::request_verification(db, id, replica.fileserver).await?;
            }
        }
        Ok(outcome)
    }

    async fn is_any_purged(
        &self,
        store: Option<&LfsStore>,
        source: RepositoryId,
        objects: &[LfsRecord],
    ) -> Result<bool, ForkError> {
        let Some(store) = store else { return Ok(false) };
        for object in objects {
            let oid = object.oid.parse().map_err(Refusal::unavailable)?;
            let record = lfs::find(&self.database, source, vec![object.oid.clone()]).await?.pop();
            if record.is_some_and(|record| record.state.is_purged())
                || store.is_purged(source, &oid).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn describe(plan: &Import, source: RepositoryId) -> NewRepository {
    NewRepository {
        name: plan.name.clone(),
        object_format: plan.object_format,
        replication_factor: plan.replication_factor,
        bytes: plan.bytes,
        labels: plan.labels.clone(),
        parent_id: Some(source),
        preferred: BTreeSet::new(),
        shared_bytes: plan.bytes,
    }
}

/// Returns the fork's stored objects that its source cannot supply now, such as lost ones.
fn other_objects(existing: &LfsListing, copied: &[String]) -> Vec<LfsRecord> {
    let copied: BTreeSet<_> = copied.iter().collect();
    let stored = existing.sizes.iter().filter(|(oid, _)| !existing.purged.contains(oid));
    stored
        .map(|(oid, size)| LfsRecord::unchecked(oid.to_string(), *size, false))
        .filter(|record| !copied.contains(&record.oid))
        .collect()
}
