//! The Git service: everything that a router does for a client, independent of its transport.
//!
//! Requests follow Git's stateless protocol. A transport with sessions splits them into requests.
//!
//! The steps are the same for every name, so responses reveal nothing about repositories that the
//! client may not read. No request body is read before the request is authorized.

mod authorization;
mod backend;
mod content;
mod context;
mod deadline;
mod dispatch;
mod error;
mod lfs;
mod limits;
mod listing;
mod mirror_waits;
mod mirrors;
mod push;
mod read;
mod recheck;
mod ref_locks;
mod relay;
mod request;
mod response;
mod run_queue;
mod scan_limits;
mod telemetry;

use std::sync::Arc;

use tower::layer::layer_fn;
use tower::util::BoxCloneSyncService;
use tower::{Layer, ServiceBuilder, service_fn};
use trued_replication::creation::CreationQuota;

use crate::authorize::Authorizer;
use authorization::{Authorization, LOOKUP_WINDOW, MAX_LOOKUPS};
use deadline::Deadline;
use error::Rejection;

pub(crate) use backend::Backend;
pub use content::{
    Ancestry, CommitChanges, CommitRequest, Committed, ContentCall, ContentError, ContentSession,
    Description, EditAction, ExpectedFile, FileEdit, ForkedRefs, Located, MAX_BODY_BYTES,
    MergeRequest, NO_REPLY_ADDRESS, NewFork, NewRepository, RefValue, RepositoryInfo, Source,
};
pub use error::GitError;
pub use lfs::{LfsCall, LfsRequest};
pub(crate) use limits::ConcurrencyLimits;
pub use listing::{ListOrder, ListRequest, RepositoryList, RepositoryLister, SortKey};
pub(crate) use mirror_waits::MirrorWaits;
pub(crate) use ref_locks::RefLocks;
pub(crate) use request::requested_protocol;
pub use request::{GitCall, GitRequest};
pub use response::GitResponse;
pub(crate) use telemetry::{RejectionCounter, log_denial};

/// The service with all of its layers. It is always ready, and rejects requests beyond its limits.
pub type GitService = BoxCloneSyncService<GitRequest, GitResponse, GitError>;

/// The rest of the service, as a layer sees it.
type Next<Request> = BoxCloneSyncService<Request, GitResponse, Rejection>;

/// Builds the service. A request passes through the layers from top to bottom.
pub(crate) fn build(
    backend: Backend,
    authorizer: Arc<Authorizer>,
    limits: &Arc<ConcurrencyLimits>,
    rejections: &Arc<RejectionCounter>,
) -> GitService {
    let deadline = Deadline::new(backend.settings.deadline);
    let authorization = Authorization {
        authorizer,
        route_cache: Arc::clone(&backend.route_cache),
        limits: Arc::clone(limits),
        lfs: backend.lfs.clone(),
        database: backend.creator.database.clone(),
        agents: backend.creator.agents.clone(),
        lookups: CreationQuota::over(LOOKUP_WINDOW, MAX_LOOKUPS),
    };
    let backend = Arc::new(backend);
    let dispatch = service_fn(move |request| dispatch::dispatch(Arc::clone(&backend), request));
    ServiceBuilder::new()
        .layer(layer(Arc::clone(rejections), telemetry::observe))
        .layer(layer(Arc::new(deadline), Deadline::enforce))
        .layer(layer(Arc::new(authorization), Authorization::authorize))
        .layer(layer(Arc::clone(limits), ConcurrencyLimits::enforce))
        .service(BoxCloneSyncService::new(dispatch))
}

/// Makes a layer from an async function and its shared state.
fn layer<State, Outer, Inner, Error, Fut>(
    state: Arc<State>,
    handle: fn(Arc<State>, Outer, Next<Inner>) -> Fut,
) -> impl Layer<Next<Inner>, Service = BoxCloneSyncService<Outer, GitResponse, Error>>
where
    State: Send + Sync + 'static,
    Outer: 'static,
    Inner: 'static,
    Error: 'static,
    Fut: Future<Output = Result<GitResponse, Error>> + Send + 'static,
{
    layer_fn(move |next: Next<Inner>| {
        let state = Arc::clone(&state);
        let call = move |request: Outer| handle(Arc::clone(&state), request, next.clone());
        BoxCloneSyncService::new(service_fn(call))
    })
}
