//! The content API: converts requests under `/api/v3` for the Git service, and results to JSON.
//!
//! Nothing about a request is validated until its repository is known to exist and the client is
//! authorized, so a forbidden repository and a missing one give the same response.

mod archives;
mod commits;
mod contents;
mod context;
mod dates;
mod edits;
mod errors;
mod forks;
mod grep;
mod inputs;
mod lifecycle;
mod links;
mod merges;
mod objects;
mod openapi;
mod placeholders;
mod refs;
mod reply;
mod repositories;
mod request;
mod route_table;
mod routes;
mod schemas;
mod tags;
#[cfg(test)]
mod tests;
mod users;

use std::net::IpAddr;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures::future::BoxFuture;
use tower::ServiceExt as _;
use trued_model::request_counts::RequestOutcome;
use trued_runtime::memory::Account;

use super::{
    AuthHeaderError, HttpFrontend, MALFORMED_CREDENTIALS, ROUTE_HEADER, base_url, cors,
    parse_credentials, responses, warnings,
};
use crate::authorize::{Access, ClientCredentials};
use crate::service::{
    ContentCall, ContentError, ContentSession, GitCall, GitError, GitRequest, GitResponse,
    log_denial,
};
use context::Context;
use reply::Reply;
use request::ApiRequest;
use route_table::{Match, NoRoute};
use routes::Action;

const BASE_PATH: &str = "/api/v3";

/// Whether `path` belongs to the content API.
pub(super) fn serves(path: &str) -> bool {
    path.strip_prefix(BASE_PATH).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A client that is not yet authorized.
struct Caller {
    credentials: Option<ClientCredentials>,
    address: IpAddr,
    connection: Account,
    route_override: Option<String>,
}

pub(super) async fn handle(
    frontend: &HttpFrontend,
    address: IpAddr,
    connection: Account,
    request: Request,
) -> Response {
    let reply = serve(frontend, address, connection, request).await;
    let reply = reply.unwrap_or_else(|error| errors::reply(&error));
    match reply.status() {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => reply.map(|_| Body::empty()),
        _ => reply.map(responses::aborting_body),
    }
}

async fn serve(
    frontend: &HttpFrontend,
    address: IpAddr,
    connection: Account,
    request: Request,
) -> Result<Reply, ContentError> {
    // axum removes the body from the response to a HEAD request.
    let method =
        if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
    // Bodies may have any content type, for `curl -d`, so a form on another site could send one.
    if method != Method::GET && cors::forbids_write(&request, &frontend.settings.cors_origins) {
        return Err(GitError::Forbidden("cross-site request rejected".to_owned()).into());
    }
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().strip_prefix(BASE_PATH).unwrap_or_default();
    let Match { route, name, argument } = match route_table::find(&method, path) {
        Ok(found) => found,
        Err(NoRoute::Path) => return Err(GitError::NotFound.into()),
        Err(NoRoute::Method(allowed)) => return Ok(errors::method_not_allowed(&allowed)),
    };

    let credentials = parse_credentials(&parts.headers).map_err(|error| match error {
        AuthHeaderError::Malformed => {
            let access = if method == Method::GET { Access::Read } else { Access::Write };
            frontend.rejections.count(access, RequestOutcome::Refused, "");
            log_denial(address, &name, access, MALFORMED_CREDENTIALS);
            GitError::Unauthenticated
        }
        AuthHeaderError::Duplicate => GitError::InvalidRequest(
            "the request has more than one Authorization header".to_owned(),
        ),
    })?;
    let route_override = parts.headers.get(ROUTE_HEADER);
    let route_override =
        route_override.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let caller = Caller { credentials, address, connection, route_override };
    let request = ApiRequest {
        base_url: base_url(frontend, &parts.headers),
        allows_anonymous_reads: frontend.settings.anonymous_access().is_some(),
        uri: parts.uri,
        headers: parts.headers,
        argument,
    };

    if !matches!(route.action, Action::Repository(..) | Action::Name(..)) {
        inputs::check(&route.request, &request)?;
    }
    match route.action {
        Action::Repository(access, ref handler) | Action::Name(access, ref handler) => {
            let is_write = method != Method::GET;
            let effect = match is_write {
                true => Effect::Writes,
                false if request.is_pinned(&route.path) => Effect::ReadsObjects,
                false => Effect::Reads,
            };
            let run = move |session: ContentSession| async move {
                if !session.exists() && matches!(route.action, Action::Repository(..)) {
                    return Err(ContentError::Git(GitError::NotFound));
                }
                inputs::check(&route.request, &request)?;
                handler(Context::new(&route.request, session, request, body)).await
            };
            call(frontend, caller, name, access, effect, run).await
        }
        Action::CreateRepository => {
            repositories::create(frontend, caller, route, &name, request, body).await
        }
        Action::ListRepositories => repositories::list(frontend, caller, name, &request).await,
        Action::ShowOwner => users::show_owner(frontend, caller, &name, &request).await,
        Action::ShowUser => users::show_user(frontend, caller, &request).await,
        Action::ShowRoot => users::show_root(&request, &caller.connection),
        Action::ShowDocument => Ok(openapi::show(&route_table::DOCUMENT)),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    Writes,
    Reads,
    /// Reads without depending on any ref.
    ReadsObjects,
}

/// Runs `operation` in the Git service, if the caller has `access` to the repository `name`.
async fn call<Work>(
    frontend: &HttpFrontend,
    caller: Caller,
    name: String,
    access: Access,
    effect: Effect,
    operation: impl FnOnce(ContentSession) -> Work + Send + 'static,
) -> Result<Reply, ContentError>
where
    Work: Future<Output = Result<Reply, ContentError>> + Send + 'static,
{
    let run = move |session: ContentSession| -> BoxFuture<'static, Result<GitResponse, GitError>> {
        Box::pin(async move {
            let reply = match operation(session).await {
                Ok(reply) => reply,
                // The service's layers log and count these.
                Err(ContentError::Git(error)) => return Err(error),
                Err(error) => errors::reply(&error),
            };
            let (head, body) = reply.into_parts();
            // The body has its own reservation. A `length` would request another, whose refusal
            // would report a completed write as failed.
            Ok(GitResponse {
                body,
                length: None,
                failed: false,
                head: Some(Box::new(head)),
                warning: None,
            })
        })
    };
    let Caller { credentials, address, connection, route_override } = caller;
    let request = GitRequest {
        name,
        credentials,
        address,
        connection,
        protocol: None,
        route_override,
        call: GitCall::Content(ContentCall {
            access,
            is_write: effect == Effect::Writes,
            is_pinned: effect == Effect::ReadsObjects,
            run: Box::new(run),
        }),
    };
    let GitResponse { head, body, warning, .. } = frontend.service.clone().oneshot(request).await?;
    let mut head = head.ok_or_else(errors::unexpected_answer)?;
    warnings::add_header(&mut head.headers, warning.as_deref());
    Ok(Reply::from_parts(*head, body))
}
