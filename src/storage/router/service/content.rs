//! The operations of the content API, independent of its routes and its JSON.
//!
//! A read is a query to one replica. A write reads the ref, builds its objects, and submits an
//! ordinary push with the value that it read, so it is never applied to anything else.

mod attributes;
mod commit;
mod default_branch;
mod error;
mod forks;
mod lfs;
mod lifecycle;
mod merge;
mod once;
mod packs;
mod purge;
mod refs;
mod relatives;
mod repository;
mod sources;
mod tree_edit;
mod validate;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use trued_db::serving::pushes::IdempotencyKey;
use trued_db::serving::routing::Route;
use trued_model::id::RepositoryId;
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::content::{Answer, ContentQuery, Missing};
use trued_replication::content::{ContentReadError, ContentReply};
use trued_runtime::body::{BodyDeadline, ByteStream};
use trued_runtime::memory::{Account, Reservation};

use super::context::RequestContext;
use super::error::LOOKUP_FAILED_MESSAGE;
use super::read::ReadGuard;
use super::{Backend, GitError, GitResponse};
use crate::authorize::{Access, AuthTarget};

pub use commit::{CommitChanges, CommitRequest, Committed};
pub use error::ContentError;
pub use forks::{Ancestry, ForkedRefs, NewFork};
pub use merge::MergeRequest;
pub use refs::RefValue;
pub use relatives::Located;
pub use repository::{Description, NO_REPLY_ADDRESS, NewRepository, RepositoryInfo};
pub use tree_edit::{EditAction, ExpectedFile, FileEdit, Source};

/// Maximum size of a request body.
pub const MAX_BODY_BYTES: usize = 48 << 20;
/// The body, its parsed and its decoded form, a compressed object, and the pack.
const BODY_COPIES: usize = 5;

type Handler =
    Box<dyn FnOnce(ContentSession) -> BoxFuture<'static, Result<GitResponse, GitError>> + Send>;

/// A request to the content API.
pub struct ContentCall {
    pub access: Access,
    /// Whether it changes anything. A fork does, with only read access to its source.
    pub is_write: bool,
    /// Whether it names its objects by their full IDs, so that no ref affects the result.
    pub is_pinned: bool,
    /// Runs once the client is authorized. It must reserve the memory of a large response.
    pub run: Handler,
}

/// An authorized client's access to one repository name.
///
/// If the repository does not exist, all operations but [`Self::create`], [`Self::undelete`] and
/// [`Self::read_body`] return [`GitError::NotFound`], as for a client without access.
pub struct ContentSession {
    backend: Arc<Backend>,
    context: RequestContext,
    name: String,
    account: Account,
    route: Mutex<Option<Arc<Route>>>,
    /// Whether `route` may list replicas that have missed a push which the next query must see.
    is_route_outdated: AtomicBool,
    idempotency_key: OnceLock<IdempotencyKey>,
}

impl ContentSession {
    pub(super) fn new(
        backend: Arc<Backend>,
        context: RequestContext,
        route: Option<Arc<Route>>,
    ) -> Self {
        let name = route.as_ref().map_or(context.target.bare_name(), |route| route.name.as_str());
        Self {
            name: name.to_owned(),
            account: backend.settings.memory.account(&context.client),
            route: Mutex::new(route),
            is_route_outdated: AtomicBool::new(false),
            idempotency_key: OnceLock::new(),
            backend,
            context,
        }
    }

    pub fn user(&self) -> &str {
        &self.context.client.user
    }

    /// Returns the current name, even if the client used a former one.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn exists(&self) -> bool {
        self.route.lock().is_some()
    }

    /// Returns the client's share of the router's memory.
    pub fn account(&self) -> Account {
        self.account.clone()
    }

    /// Buffers at most [`MAX_BODY_BYTES`]. The reservation also covers the parsed and decoded
    /// copies of the body, and the pack that is made of them.
    pub async fn read_body(&self, body: ByteStream) -> Result<(Bytes, Reservation), ContentError> {
        let claim = &self.context.claim;
        let mut body = claim.guard(body, self.auth_target());
        let mut deadline = BodyDeadline::default();
        let mut memory = self.account.empty();
        let mut buffer = Vec::new();
        let incomplete = |reason: &str| match claim.lost.get() {
            Some(lost) => ContentError::from(lost.clone()),
            None => GitError::InvalidRequest(format!("the request {reason}")).into(),
        };
        while let Some(block) = deadline.next(&mut body).await.map_err(|_| incomplete("stalled"))? {
            let block = block.map_err(|_| incomplete("was interrupted"))?;
            let size = buffer.len() + block.len();
            if size > MAX_BODY_BYTES {
                return Err(ContentError::BodyTooLarge(format!(
                    "the request exceeds {} MiB: push larger files with Git",
                    MAX_BODY_BYTES >> 20
                )));
            }
            memory.grow_to(BODY_COPIES * size)?;
            buffer.extend_from_slice(&block);
        }
        buffer.shrink_to_fit();
        Ok((buffer.into(), memory))
    }

    /// Asks a replica. [`Answer::NotFound`] and [`Answer::TooLarge`] become errors.
    pub async fn query(&self, query: &ContentQuery) -> Result<ContentReply, ContentError> {
        self.query_or(query, "Not Found").await
    }

    /// Like [`Self::query`], with the message for a name or a path that does not exist.
    async fn query_or(
        &self,
        query: &ContentQuery,
        not_found: &str,
    ) -> Result<ContentReply, ContentError> {
        let mut reply = self.ask_replica(query).await?;
        if reply.answer == Answer::NotFound(Missing::Name) {
            let route = self.current_route().await?;
            if let Some(pulled) = self.backend.await_missing(&self.context, &route).await? {
                *self.route.lock() = Some(pulled);
                reply = self.ask_replica(query).await?;
            }
        }
        let missing = match &reply.answer {
            Answer::NotFound(Missing::Name | Missing::Path) => not_found,
            Answer::NotFound(Missing::MergeBase) => "No common ancestor between the commits",
            Answer::TooLarge(message) => return Err(ContentError::TooLarge(message.clone())),
            _ => return Ok(reply),
        };
        Err(ContentError::NotFound(missing.to_owned()))
    }

    async fn ask_replica(&self, query: &ContentQuery) -> Result<ContentReply, ContentError> {
        let route = self.current_route().await?;
        let Backend { reads, route_cache, recent_reads, metrics, settings, .. } = &*self.backend;
        let RequestContext { client, target, route_override, .. } = &self.context;
        recent_reads.add(route.id);
        let mut guard = ReadGuard::new(Arc::clone(metrics), route.id);
        let result = match reads.context(&route, client, route_override.as_deref()).await {
            Ok(context) => {
                let resolve = || route_cache.resolve(target);
                let hidden = &settings.hide_refs;
                guard.silence = Some(context.silence.clone());
                let reply =
                    reads.query(route, resolve, &context, hidden, query, &self.account).await;
                guard.silence = None;
                reply
            }
            Err(error) => Err(ContentReadError::Read(error)),
        };

        match result.map_err(ContentError::from) {
            Ok(mut reply) => {
                guard.record_first_byte();
                reply.data = count_data(reply.data, guard);
                Ok(reply)
            }
            Err(error) => {
                guard.record(error.outcome(), &error.to_string());
                Err(error)
            }
        }
    }

    fn id(&self) -> Result<RepositoryId, ContentError> {
        let id = self.route.lock().as_ref().map(|route| route.id);
        id.ok_or(ContentError::Git(GitError::NotFound))
    }

    fn auth_target(&self) -> AuthTarget<'_> {
        AuthTarget { name: &self.name, id: self.id().ok() }
    }

    /// Makes the next query see every push that has been acknowledged by then.
    fn expire_route(&self) {
        self.is_route_outdated.store(true, Ordering::Relaxed);
    }

    async fn current_route(&self) -> Result<Arc<Route>, ContentError> {
        let known = self.route.lock().clone().ok_or(GitError::NotFound)?;
        if !self.is_route_outdated.load(Ordering::Relaxed) {
            return Ok(known);
        }
        // The client was not authorized for another repository that has taken the name.
        let found = self.resolve().await?.filter(|route| route.id == known.id);
        let route = found.ok_or(GitError::NotFound)?;
        *self.route.lock() = Some(Arc::clone(&route));
        self.is_route_outdated.store(false, Ordering::Relaxed);
        Ok(route)
    }

    async fn resolve(&self) -> Result<Option<Arc<Route>>, ContentError> {
        let found = self.backend.route_cache.resolve(&self.context.target).await;
        found.map_err(|_| ContentError::unavailable(LOOKUP_FAILED_MESSAGE))
    }
}

/// Counts the read as running until its data is dropped. Many callers need only the answer, so
/// unread data does not make it abandoned.
fn count_data(data: ByteStream, mut guard: ReadGuard) -> ByteStream {
    guard.default_outcome = RequestOutcome::Served;
    let count = move |block: &io::Result<Bytes>| match block {
        Ok(block) => guard.metrics.count_bytes_sent(block.len()),
        Err(error) => guard.record_error(error),
    };
    data.inspect(count).boxed()
}
