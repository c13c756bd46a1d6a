//! Connects a handler to the declaration of its call. The declaration supplies the route and the
//! required action, and fixes the types of the request and the response.
//!
//! A handler's argument exists only once the grant has been verified, so no handler can skip the
//! check, and an unauthorized client cannot make the agent read a body.

use std::collections::HashMap;
use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, NoContent, Response};
use axum::routing::{self, MethodRouter};
use axum::{Json, Router};
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use trued_model::grant::{Action, GRANT_HEADER};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::wire::route::{Call, Empty, Method, Progress, Raw, Route};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::listener::ClientAddress;
use trued_runtime::telemetry::LogLimit;

use super::auth::VerifiedGrant;
use super::operation::ProgressStream;
use super::state::AgentState;
use super::{CALL_TIMEOUT, RpcErrorResponse};

/// A request for the call `C` whose grant permits that call.
pub(super) struct Authorized<C> {
    pub(super) verified: VerifiedGrant,
    /// The key that the sender proved in the TLS handshake.
    pub(super) peer: PublicKey,
    pub(super) parts: Parts,
    pub(super) body: Body,
    repository: Option<RepositoryId>,
    item: Option<String>,
    call: PhantomData<fn() -> C>,
}

impl<C: Call> Authorized<C> {
    /// Returns the repository that both the path and the grant name.
    pub(super) fn repository(&self) -> Result<RepositoryId, RpcError> {
        self.repository.ok_or_else(no_such_repository)
    }

    /// Returns the ingest, pin, file or LFS object that the path names.
    pub(super) fn item(&self) -> Result<String, RpcError> {
        self.item.clone().ok_or_else(no_such_path)
    }

    pub(super) fn push_epoch(&self) -> Result<i64, RpcError> {
        self.verified.grant.epoch.ok_or_else(|| {
            let reason = format!("a {} grant must include the push epoch", C::ROUTE.action);
            RpcError::new(RpcErrorCode::Forbidden, reason)
        })
    }

    pub(super) fn query(&self) -> Result<C::Request, RpcError>
    where
        C::Request: DeserializeOwned,
    {
        let Query(query) = Query::try_from_uri(&self.parts.uri)
            .map_err(|error| RpcError::new(RpcErrorCode::BadRequest, error.body_text()))?;
        Ok(query)
    }

    /// Reads the body, up to the declared size.
    pub(super) async fn json(&mut self) -> Result<C::Request, RpcError>
    where
        C::Request: DeserializeOwned,
    {
        let body = std::mem::take(&mut self.body);
        let bytes = read_body(body, C::ROUTE.max_request_bytes).await?;
        serde_json::from_slice(&bytes).map_err(|error| unreadable_body(&error.to_string()))
    }
}

impl Authorized<()> {
    /// Verifies that the request's grant permits `action` on the repository in its path, or on the
    /// fileserver if the path names none.
    fn check(
        agent: &AgentState,
        action: Action,
        mut parameters: HashMap<String, String>,
        request: Request,
    ) -> Result<Self, RpcError> {
        let (parts, body) = request.into_parts();
        let peer = parts.extensions.get::<PublicKey>().copied().ok_or_else(|| {
            RpcError::new(RpcErrorCode::Forbidden, "the connection has no client certificate")
        })?;
        let repository = parameters.remove("id").map(|id| parse_repository_id(&id)).transpose()?;

        // A request with several grants is treated as having none.
        let mut values = parts.headers.get_all(GRANT_HEADER).iter();
        let text = match (values.next(), values.next()) {
            (Some(value), None) => value.to_str().ok(),
            _ => None,
        };
        let verified = agent
            .authorizer
            .check(peer, text, action, repository, trued_runtime::clock::now())
            .inspect_err(|error| log_rejection(&parts, action, repository, error))?;
        if action == Action::Repair && verified.grant.epoch.is_none() {
            let reason = "a repair grant must include an epoch";
            return Err(RpcError::new(RpcErrorCode::Forbidden, reason));
        }

        if let Some(id) = repository {
            agent.store.inventory.record_use(id);
        }

        // A path has at most one parameter besides the repository ID.
        let item = parameters.into_values().next();
        Ok(Self { verified, peer, parts, repository, item, body, call: PhantomData })
    }

    fn for_call<C>(self) -> Authorized<C> {
        let Self { verified, peer, parts, repository, item, body, .. } = self;
        Authorized { verified, peer, parts, repository, item, body, call: PhantomData }
    }
}

/// What a handler returns for a call that declares the response `Declared`.
pub(super) trait Reply: IntoResponse {
    type Declared;
}

impl<T: Serialize> Reply for Json<T> {
    type Declared = T;
}

impl<T> Reply for ProgressStream<T> {
    type Declared = Progress<T>;
}

impl Reply for NoContent {
    type Declared = Empty;
}

impl Reply for Response {
    type Declared = Raw;
}

type ResponseFuture = BoxFuture<'static, Result<Response, RpcError>>;

/// A route and its handler. The handler is boxed, so that axum's code is compiled only once.
pub(super) struct Handler {
    pub(super) route: Route,
    handle: Arc<dyn Fn(Arc<AgentState>, Authorized<()>) -> ResponseFuture + Send + Sync>,
}

impl Handler {
    pub(super) fn new<C, F, R>(
        handle: impl Fn(Arc<AgentState>, Authorized<C>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        C: Call,
        F: Future<Output = Result<R, RpcError>> + Send + 'static,
        R: Reply<Declared = C::Response> + 'static,
    {
        let handle = move |agent: Arc<AgentState>, call: Authorized<()>| -> ResponseFuture {
            let reply = handle(agent, call.for_call());
            Box::pin(async move { reply.await.map(IntoResponse::into_response) })
        };
        Self { route: C::ROUTE, handle: Arc::new(handle) }
    }

    fn into_method_router(self) -> MethodRouter<Arc<AgentState>> {
        let Self { route, handle } = self;
        let action = route.action;
        let serve = move |State(agent): State<Arc<AgentState>>,
                          Path(parameters): Path<HashMap<String, String>>,
                          request: Request| async move {
            let call =
                Authorized::check(&agent, action, parameters, request).map_err(RpcErrorResponse)?;
            handle(agent, call).await.map_err(RpcErrorResponse)
        };
        match route.method {
            Method::Get => routing::get(serve),
            Method::Post => routing::post(serve),
            Method::Put => routing::put(serve),
            Method::Delete => routing::delete(serve),
        }
    }
}

pub(super) fn router(handlers: Vec<Handler>) -> Router<Arc<AgentState>> {
    let mut router = Router::new();
    for handler in handlers {
        router = router.route(handler.route.path, handler.into_method_router());
    }
    router
}

fn log_rejection(
    parts: &Parts,
    action: Action,
    repository: Option<RepositoryId>,
    error: &RpcError,
) {
    static REJECTIONS: LogLimit = LogLimit::new();
    let address = parts.extensions.get::<ClientAddress>();
    let address = address.map_or(IpAddr::from(Ipv4Addr::UNSPECIFIED), |address| address.0);
    if let Some(suppressed) = REJECTIONS.allow(address) {
        tracing::warn!(
            client = %address,
            %action,
            repository.id = repository.map(|id| id.0),
            reason = error.message,
            suppressed,
            "grant rejected"
        );
    }
}

/// Accepts only canonical positive decimal numbers.
fn parse_repository_id(text: &str) -> Result<RepositoryId, RpcError> {
    match text.parse::<i64>() {
        Ok(number) if number > 0 && number.to_string() == text => Ok(RepositoryId(number)),
        _ => Err(no_such_repository()),
    }
}

async fn read_body(body: Body, max_size: usize) -> Result<Bytes, RpcError> {
    tokio::time::timeout(CALL_TIMEOUT, axum::body::to_bytes(body, max_size))
        .await
        .map_err(|_| unreadable_body("timed out after one minute"))?
        .map_err(|error| unreadable_body(&format!("{error}; the limit is {max_size} bytes")))
}

fn unreadable_body(reason: &str) -> RpcError {
    RpcError::new(RpcErrorCode::BadRequest, format!("cannot read the request body: {reason}"))
}

fn no_such_repository() -> RpcError {
    RpcError::new(RpcErrorCode::NotFound, "no such repository")
}

pub(super) fn no_such_path() -> RpcError {
    RpcError::new(RpcErrorCode::NotFound, "no such path")
}
