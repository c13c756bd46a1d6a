//! Reads and writes a repository's LFS objects, in either kind of store.
//!
//! Records are read before the store, so that a concurrent upload never looks like a loss.
//! Downloads work without the database.

use std::io;
use trued_db::Database;
use trued_db::storage::lfs::{self, LfsRecord};
use trued_db::write_gate;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::write_gate::{Actor, LfsWrite, Permit};
use trued_object_store::lfs::{LfsObject, LfsStore};
use trued_replication::lfs::{LfsError, LfsReplicas, LiveStore};
use trued_rpc::AgentClient;
use trued_runtime::body::{ByteStream, with_recheck};

use super::database_error;
use super::external::{self, ExternalObjects};
use super::lookup::{Availability, Records, best_effort};
use crate::authorize::Access;
use crate::service::GitError;

/// Memory in bytes for the record and the result of one object of a batch.
const OBJECT_MEMORY: usize = 512;

/// One repository's objects, and their records.
pub(super) struct RepositoryObjects {
    pub(super) db: Database,
    pub(super) agents: AgentClient,
    pub(super) store: LiveStore,
    pub(super) replicas: LfsReplicas,
    pub(super) id: RepositoryId,
}

impl RepositoryObjects {
    /// Returns the most bytes that [`Self::look_up`] buffers for `count` objects.
    pub(super) fn lookup_memory(&self, count: usize, access: Access) -> usize {
        let lookups = match &self.store {
            LiveStore::External(store) => external::lookup_memory(store, count, access),
            LiveStore::Fileservers { .. } => count * OBJECT_MEMORY,
        };
        lookups + count * OBJECT_MEMORY
    }

    /// Looks up the objects of a batch.
    pub(super) async fn look_up(
        &self,
        objects: Vec<LfsObject>,
        access: Access,
    ) -> Result<Vec<(LfsObject, Availability)>, GitError> {
        let records = self.records(&objects, access).await?;
        match &self.store {
            LiveStore::External(store) => {
                self.external(store).look_up(objects, access, &records).await
            }
            LiveStore::Fileservers { .. } => {
                self.look_up_replicated(objects, access, &records).await
            }
        }
    }

    /// Streams an object from `offset`.
    pub(super) async fn download(
        &self,
        client: &Client,
        object: LfsObject,
        offset: u64,
    ) -> Result<ByteStream, GitError> {
        let record = self.records(&[object], Access::Read).await?.remove(&object.oid);
        if record.as_ref().is_some_and(|record| record.state.is_purged()) {
            return Err(GitError::NotFound);
        }

        match &self.store {
            LiveStore::External(store) => {
                self.external(store).download(object, offset, record).await
            }
            LiveStore::Fileservers { .. } => {
                self.download_replicated(client, object, offset, record).await
            }
        }
    }

    pub(super) fn external(&self, store: &LfsStore) -> ExternalObjects {
        ExternalObjects { db: self.db.clone(), store: store.clone(), id: self.id }
    }

    /// Returns what kind of write an upload is. Rejects a purged object, and one that is
    /// `too_large` unless it replaces a recorded one.
    pub(super) async fn check_upload(
        &self,
        object: LfsObject,
        too_large: Option<String>,
    ) -> Result<LfsWrite, GitError> {
        let record = self.records(&[object], Access::Write).await?.remove(&object.oid);
        let is_purged = match self.store.external() {
            Some(store) => self.external(store).is_purged(&object.oid, record.as_ref()).await?,
            None => record.as_ref().is_some_and(|record| record.state.is_purged()),
        };
        if is_purged {
            return Err(LfsError::Purged.into());
        }
        if record.is_some_and(|record| record.size == object.size) {
            return Ok(LfsWrite::Replace);
        }
        too_large.map_or(Ok(LfsWrite::Add), |message| Err(GitError::InvalidRequest(message)))
    }

    /// Stores and records an object. The gate is asked for as long as the client keeps sending.
    pub(super) async fn upload(
        &self,
        write: LfsWrite,
        object: LfsObject,
        body: ByteStream,
    ) -> Result<(), GitError> {
        let db = self.db.clone();
        let id = self.id;
        let allowed = permit(&db, write, id).await?;
        let body = with_recheck(body, move || {
            let db = db.clone();
            async move {
                // A short outage of the database must not end a long upload.
                let decision = best_effort(write_gate::permit(&db, write, Actor::Client, id)).await;
                decision.transpose().map(drop).map_err(io::Error::other)
            }
        });
        let uploaded = match &self.store {
            LiveStore::External(_) => {
                self.store.upload(&self.db, &self.agents, allowed, object, body).await
            }
            // The route already names the replicas.
            LiveStore::Fileservers { .. } => {
                self.replicas.upload(&self.db, allowed, object, body).await
            }
        };
        match uploaded {
            Ok(()) => Ok(()),
            Err(LfsError::Database(error)) => Err(database_error(id, &error)),
            Err(error) => {
                // A refusal of the gate reaches the store only as a failed body.
                permit(&self.db, write, id).await?;
                Err(error.into())
            }
        }
    }

    /// Returns the records of `objects`. A read gets none while the database is down.
    async fn records(&self, objects: &[LfsObject], access: Access) -> Result<Records, GitError> {
        let oids = objects.iter().map(|object| object.oid.to_string()).collect();
        let query = lfs::find(&self.db, self.id, oids);
        let records = match access {
            Access::Read => best_effort(query).await.unwrap_or_default(),
            Access::Write | Access::Admin => {
                query.await.map_err(|error| database_error(self.id, &error))?
            }
        };
        let by_oid = |record: LfsRecord| Some((record.oid.parse().ok()?, record));
        Ok(records.into_iter().filter_map(by_oid).collect())
    }
}

/// Asks the write gate for a client.
pub(super) async fn permit(
    db: &Database,
    write: LfsWrite,
    id: RepositoryId,
) -> Result<Permit<LfsWrite>, GitError> {
    let decision = write_gate::permit(db, write, Actor::Client, id).await;
    Ok(decision.map_err(|error| database_error(id, &error))??)
}
