//! Reads an LFS object from one replica after another, until all of it has arrived.
//!
//! An agent sends only blocks that it has verified, so the next replica continues where the last
//! one broke off, and the client notices nothing.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_model::client::Client;
use trued_model::id::FileserverId;
use trued_model::lfs::LfsObject;
use trued_model::refusal::Refusal;
use trued_model::wire::RpcErrorCode;
use trued_object_store::StoreError;
use trued_rpc::CallError;
use trued_runtime::body::{ByteStream, with_idle_timeout};

use super::{LfsError, LfsReplica, LfsReplicas};

/// The bytes that a download buffers, beyond the chunk that it returns.
pub(super) const DOWNLOAD_MEMORY: usize = 128 << 10;
/// How long a replica may be silent while others remain. git-lfs gives up after 30 seconds.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
const LAST_TRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a download may return to a replica that broke off.
const MAX_RESUMPTIONS: u32 = 16;

struct Download {
    source: LfsReplicas,
    client: Client,
    object: LfsObject,
    offset: u64,
    /// The tries that remain, each with its timeout.
    tries: VecDeque<(LfsReplica, Duration)>,
    /// The replicas that have no copy, or a corrupt one.
    lacking: Vec<FileserverId>,
    resumptions: u32,
}

impl LfsReplicas {
    /// Streams an object from `offset`. Also returns the replicas that turned out to lack it.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if all of them do.
    pub async fn download(
        &self,
        client: &Client,
        object: LfsObject,
        offset: u64,
    ) -> (Result<ByteStream, LfsError>, Vec<FileserverId>) {
        let tries = self.replicas.iter().map(|replica| (replica.clone(), TRY_TIMEOUT)).collect();
        let mut download = Download {
            source: self.clone(),
            client: client.clone(),
            object,
            offset,
            tries,
            lacking: Vec::new(),
            resumptions: 0,
        };
        let opened = download.open().await;
        let lacking = download.lacking.clone();
        let body = opened.map(|(replica, body)| {
            stream::try_unfold(
                (download, replica, body),
                |(mut download, mut replica, mut body)| async {
                    let chunk = download.next(&mut replica, &mut body).await?;
                    Ok(chunk.map(|chunk| (chunk, (download, replica, body))))
                },
            )
            .boxed()
        });
        (body, lacking)
    }
}

impl Download {
    async fn open(&mut self) -> Result<(LfsReplica, ByteStream), LfsError> {
        let LfsReplicas { agents, id, replicas, .. } = &self.source;
        let mut over_share = None;
        while let Some((replica, timeout)) = self.tries.pop_front() {
            let agent = &replica.endpoint;
            let opened = agents.download_lfs_object(
                agent,
                *id,
                &self.client,
                self.object,
                self.offset,
                timeout,
            );
            let error = match opened.await {
                Ok(body) => return Ok((replica, with_idle_timeout(body, timeout))),
                Err(error) => error,
            };
            tracing::debug!(fileserver.name = agent.name, %error, "cannot read an LFS object");
            over_share = error.over_share_message().map(str::to_owned).or(over_share);
            match error {
                CallError::Rejected(rejection)
                    if matches!(rejection.code, RpcErrorCode::NotFound | RpcErrorCode::Corrupt) =>
                {
                    self.lacking.push(replica.fileserver);
                }
                // All replicas may be equally slow.
                CallError::TimedOut { .. } if timeout < LAST_TRY_TIMEOUT && !replica.is_offline => {
                    self.tries.push_back((replica, LAST_TRY_TIMEOUT));
                }
                _ => {}
            }
        }
        if !replicas.is_empty() && self.lacking.len() == replicas.len() {
            return Err(StoreError::NotFound(self.object.oid.to_string()).into());
        }
        let unavailable = || {
            Refusal::unavailable("no replica with this LFS object is available; try again later")
        };
        Err(over_share.map_or_else(unavailable, Refusal::overloaded).into())
    }

    async fn next(
        &mut self,
        replica: &mut LfsReplica,
        body: &mut ByteStream,
    ) -> io::Result<Option<Bytes>> {
        let size = self.object.size.as_u64();
        loop {
            match body.try_next().await {
                Ok(Some(chunk)) if self.offset + chunk.len() as u64 <= size => {
                    self.offset += chunk.len() as u64;
                    return Ok(Some(chunk));
                }
                _ if self.offset == size => return Ok(None),
                _ => {}
            }
            // It may have been slow, or have only one bad block, which another replica has.
            if self.resumptions < MAX_RESUMPTIONS {
                self.resumptions += 1;
                self.tries.push_back((replica.clone(), LAST_TRY_TIMEOUT));
            }
            (*replica, *body) = self.open().await.map_err(io::Error::other)?;
        }
    }
}
