//! Reads whole objects from the replicas, for a backup or a fork.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use trued_model::ByteSize;
use trued_model::client::Client;
use trued_model::lfs::{LfsObject, LfsOid};
use trued_object_store::lfs::{LfsSource, LfsStore};
use trued_object_store::{StoreError, verify};
use trued_runtime::body::ByteStream;

use super::{LfsError, LfsReplicas};

#[derive(Debug)]
pub struct ReplicatedSource {
    pub replicas: LfsReplicas,
    /// The external store that still has some of the objects.
    pub former: Option<LfsStore>,
    /// The recorded objects.
    pub sizes: BTreeMap<LfsOid, ByteSize>,
}

impl LfsSource for ReplicatedSource {
    fn open(&self, oid: LfsOid) -> BoxFuture<'_, Result<(LfsObject, ByteStream), StoreError>> {
        Box::pin(async move {
            let size =
                *self.sizes.get(&oid).ok_or_else(|| StoreError::NotFound(oid.to_string()))?;
            let object = LfsObject { oid, size };
            let (body, _) = self.replicas.download(&Client::default(), object, 0).await;
            match (body, &self.former) {
                (Ok(body), _) => Ok((object, verify(body, object.digest()))),
                (Err(_), Some(former)) => former.directory(self.replicas.id).download(oid).await,
                (Err(LfsError::Store(error)), None) => Err(error),
                (Err(error), None) => Err(StoreError::Unavailable(error.to_string())),
            }
        })
    }
}
