//! The calls about LFS objects whose bodies are too large for [`AgentClient::call`].

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use trued_model::client::{CLIENT_HEADER, Client};
use trued_model::grant::Endpoint;
use trued_model::id::RepositoryId;
use trued_model::lfs::LfsObject;
use trued_model::wire::lfs::{LfsCopy, LfsSelection, StoredCopy};
use trued_model::wire::push::HUNG_DISK_TIMEOUT;
use trued_model::wire::query::LfsQuery;
use trued_model::wire::route::Invocation;
use trued_model::wire::{calls, scope};
use trued_runtime::body::ByteStream;

use super::request::with_timeout;
use super::response::{MAX_REF_LIST_BYTES, parse_json, read_body};
use super::{AgentClient, CallError};

impl AgentClient {
    /// Lists a replica's copies within `timeout`.
    pub async fn list_lfs_copies(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        selection: &LfsSelection,
        timeout: Duration,
    ) -> Result<Vec<LfsCopy>, CallError> {
        let request = self.request(agent, &Invocation::new(calls::ListLfsCopies, id, selection));
        with_timeout(agent, timeout, async {
            let response = request.send_streaming(timeout).await?;
            parse_json(agent, &read_body(agent, response, MAX_REF_LIST_BYTES).await?)
        })
        .await
    }

    /// Stores a copy. Times out only if the agent's disk hangs.
    pub async fn upload_lfs_object(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        object: LfsObject,
        body: ByteStream,
    ) -> Result<StoredCopy, CallError> {
        let scope = scope::LfsObject { repository: id, oid: object.oid };
        let query = LfsQuery { size: object.size.as_u64(), offset: 0 };
        let call = Invocation::new(calls::UploadLfsObject, scope, &query);
        self.stream_body(agent, &call, body, HUNG_DISK_TIMEOUT).await
    }

    /// Streams a copy from `offset`. `timeout` limits the wait for the response headers.
    pub async fn download_lfs_object(
        &self,
        agent: &Endpoint,
        id: RepositoryId,
        client: &Client,
        object: LfsObject,
        offset: u64,
        timeout: Duration,
    ) -> Result<ByteStream, CallError> {
        let scope = scope::LfsObject { repository: id, oid: object.oid };
        let query = LfsQuery { size: object.size.as_u64(), offset };
        let request = self
            .request(agent, &Invocation::new(calls::DownloadLfsObject, scope, &query))
            .header(CLIENT_HEADER, &client.to_header());
        let response = request.send_read(&self.read_pool, self.clients.identity(), timeout).await?;
        Ok(response.bytes_stream().map_err(std::io::Error::other).boxed())
    }
}
