//! What the handler of a route on one repository works with.

use axum::body::Body;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use trued_model::wire::content::{
    Answer, Commit, ContentQuery, GitBytes, ObjectName, ObjectQuery, Page,
};
use trued_replication::content::ContentReply;
use trued_runtime::body::{ByteStream, into_stream};
use trued_runtime::memory::Reservation;

use super::errors::unexpected_answer;
use super::inputs::{self, RequestSpec};
use super::links::Link;
use super::reply::{self, Reply};
use super::request::{ApiRequest, Rest};
use crate::service::{ContentError, ContentSession, GitError};

/// A larger body is parsed on a blocking thread.
const MAX_INLINE_BODY_BYTES: usize = 256 << 10;

pub(super) struct Context {
    pub(super) session: ContentSession,
    pub(super) request: ApiRequest,
    /// The URL of the repository, under its current name.
    pub(super) url: Link,
    spec: &'static RequestSpec,
    body: Mutex<Body>,
    /// Covers the body and the answers until the handler has built its response.
    memory: Mutex<Vec<Reservation>>,
}

impl Context {
    pub(super) fn new(
        spec: &'static RequestSpec,
        session: ContentSession,
        request: ApiRequest,
        body: Body,
    ) -> Self {
        let url = Link::repository(&request.base_url, session.name());
        Self { session, request, url, spec, body: Mutex::new(body), memory: Mutex::default() }
    }

    pub(super) fn argument(&self) -> GitBytes {
        GitBytes(self.request.argument.clone())
    }

    /// Reserves memory until the handler returns.
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), ContentError> {
        let memory = self.session.account().reserve(bytes)?;
        self.memory.lock().push(memory);
        Ok(())
    }

    /// Reads and parses the request's body. Every write must, so that no field is ignored.
    pub(super) async fn body<T>(&self) -> Result<T, ContentError>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let body = std::mem::take(&mut *self.body.lock());
        let (json, memory) = self.session.read_body(into_stream(body)).await?;
        if self.spec.is_keyed
            && let Some(key) = inputs::idempotency_key(&self.request)?
        {
            let ApiRequest { argument, .. } = &self.request;
            let query = inputs::meaningful_query(&self.request);
            let request = [self.spec.id.as_bytes(), argument, query.as_bytes(), &json];
            self.session.set_idempotency_key(key, &request);
        }
        let is_small = json.len() <= MAX_INLINE_BODY_BYTES;
        let spec = self.spec;
        let parse = move || (inputs::parse_body::<T>(spec, &json), memory);
        let (parsed, memory) = if is_small {
            parse()
        } else {
            let parsed = trued_runtime::blocking::run(parse).await;
            parsed.map_err(|error| GitError::Failed(format!("cannot parse the body: {error}")))?
        };
        self.memory.lock().push(memory);
        parsed
    }

    /// Runs a query whose answer is followed by data.
    pub(super) async fn open(
        &self,
        query: ContentQuery,
    ) -> Result<(Answer, ByteStream), ContentError> {
        let ContentReply { answer, data, memory } = self.session.query(&query).await?;
        self.memory.lock().push(memory);
        Ok((answer, data))
    }

    /// Runs a query that has no data.
    pub(super) async fn ask(&self, query: ContentQuery) -> Result<Answer, ContentError> {
        let (answer, data) = self.open(query).await?;
        collect(data, 0).await?;
        Ok(answer)
    }

    pub(super) async fn commit(&self, name: ObjectName) -> Result<Commit, ContentError> {
        let query = ObjectQuery::Commit { commit: name, files: None };
        match self.ask(ContentQuery::Objects(query)).await? {
            Answer::Commit { commit, .. } => Ok(*commit),
            _ => Err(unexpected_answer()),
        }
    }

    pub(super) fn json(&self, value: &impl Serialize) -> Result<Reply, ContentError> {
        reply::json(&self.request, &self.session.account(), value, None)
    }

    pub(super) fn json_page(
        &self,
        value: &impl Serialize,
        page: Page,
        rest: Rest,
    ) -> Result<Reply, ContentError> {
        let links = self.request.page_links(page, rest, None)?;
        reply::json(&self.request, &self.session.account(), value, links.as_deref())
    }
}

pub(super) fn interrupted(_cause: std::io::Error) -> ContentError {
    ContentError::Unavailable("the read was interrupted; try again".to_owned())
}

/// Reads `data` to its end, where the replica reports success. It must have `size` bytes.
pub(super) async fn collect(mut data: ByteStream, size: usize) -> Result<Vec<u8>, ContentError> {
    let mut content = Vec::with_capacity(size);
    while let Some(block) = data.try_next().await.map_err(interrupted)? {
        if content.len() + block.len() > size {
            return Err(unexpected_answer());
        }
        content.extend_from_slice(&block);
    }
    if content.len() == size { Ok(content) } else { Err(unexpected_answer()) }
}
