//! Stores and reads LFS objects where the fleet has chosen: with the replicas, or in an external
//! store.

mod download;
mod replicas;
mod source;
mod upload;

pub use replicas::{Census, LfsReplica, LfsReplicas};
pub use source::ReplicatedSource;

use trued_db::storage::lfs::{self, choice};
use trued_db::{Database, DatabaseError};
use trued_model::ByteSize;
use trued_model::lfs::{LfsObject, StoreChoice};
use trued_model::refusal::Refusal;
use trued_model::write_gate::{LfsWrite, Permit};
use trued_object_store::StoreError;
use trued_object_store::lfs::LfsStore;
use trued_rpc::AgentClient;
use trued_runtime::body::ByteStream;

use crate::fanout;

/// Where the objects are. A backup is not live.
#[derive(Debug, Clone)]
pub enum LiveStore {
    External(LfsStore),
    Fileservers {
        /// The external store that still has some of the objects.
        former: Option<LfsStore>,
    },
}

/// Why an LFS object was not stored or read.
#[derive(Debug, thiserror::Error)]
pub enum LfsError {
    #[error(
        "Git LFS is not enabled on this server; an admin must run `trued lfs store fileservers`"
    )]
    Off,
    /// This process's `lfs.url` is not the fleet's choice. The message names both.
    #[error("{0}")]
    WrongStore(String),
    #[error("an administrator has permanently deleted the object")]
    Purged,
    /// The reason is fit for a client.
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

impl LiveStore {
    /// Applies the fleet's choice to the store that this process's `lfs.url` names.
    ///
    /// # Errors
    /// Returns [`LfsError::Off`] or [`LfsError::WrongStore`].
    pub fn new(choice: &StoreChoice, configured: Option<&LfsStore>) -> Result<Self, LfsError> {
        let url = configured.map(|store| store.url().to_string());
        choice.check(url.as_deref()).map_err(LfsError::WrongStore)?;
        match (choice, configured.cloned()) {
            (StoreChoice::External(_), Some(store)) => Ok(Self::External(store)),
            (StoreChoice::Off | StoreChoice::External(_), _) => Err(LfsError::Off),
            (StoreChoice::Moving { .. }, former) => Ok(Self::Fileservers { former }),
            (StoreChoice::Fileservers { .. }, _) => Ok(Self::Fileservers { former: None }),
        }
    }

    /// Like [`Self::new`], with the choice that the database has now.
    pub async fn load(db: &Database, configured: Option<&LfsStore>) -> Result<Self, LfsError> {
        Self::new(&choice::read(db).await?, configured)
    }

    /// Returns the external store that has objects, if there is one.
    pub const fn external(&self) -> Option<&LfsStore> {
        match self {
            Self::External(store) => Some(store),
            Self::Fileservers { former } => former.as_ref(),
        }
    }

    /// Returns the most bytes that the upload of an object of this size buffers.
    pub fn upload_memory(&self, size: ByteSize) -> usize {
        /// Each further replica adds only the buffers of its connection.
        const REPLICAS: usize = 3;
        match self {
            Self::External(store) => store.url().upload_memory(size),
            Self::Fileservers { .. } => {
                fanout::memory_for(REPLICAS).min(size.as_usize().saturating_mul(1 + REPLICAS))
            }
        }
    }

    /// Returns the most bytes that the download of an object of this size buffers.
    pub fn download_memory(&self, size: ByteSize) -> usize {
        let external = self.external().map(|store| store.url().download_memory(size));
        external.unwrap_or(size.as_usize().min(download::DOWNLOAD_MEMORY))
    }

    /// Durably stores an object in the permit's repository, and records it.
    pub async fn upload(
        &self,
        db: &Database,
        agents: &AgentClient,
        permit: Permit<LfsWrite>,
        object: LfsObject,
        body: ByteStream,
    ) -> Result<(), LfsError> {
        match self {
            Self::External(store) => upload_external(db, store, permit, object, body).await,
            Self::Fileservers { .. } => {
                let replicas = LfsReplicas::load(db, agents, permit.id()).await?;
                replicas.upload(db, permit, object, body).await
            }
        }
    }
}

async fn upload_external(
    db: &Database,
    store: &LfsStore,
    permit: Permit<LfsWrite>,
    object: LfsObject,
    body: ByteStream,
) -> Result<(), LfsError> {
    store.upload(permit.id(), &object, body).await?;
    let is_intact = lfs::record_stored(db, permit, &object.oid.to_string(), object.size).await?;
    // A purge that began during the upload deletes the new copy too.
    if is_intact { Ok(()) } else { Err(LfsError::Purged) }
}
