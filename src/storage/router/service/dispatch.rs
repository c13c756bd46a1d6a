//! The innermost service: passes an authorized request to the read or push path.

use std::sync::Arc;

use trued_model::refusal::Refusal;
use trued_model::request_counts::RequestKind;
use trued_model::wire::read::ReadService;

use super::error::LOOKUP_FAILED_MESSAGE;
use super::mirrors::Need;
use super::request::AuthorizedRequest;
use super::{Backend, ContentSession, GitCall, GitError, GitResponse, Rejection};
use crate::authorize::Access;
use crate::route_cache::DatabaseDown;

pub(super) async fn dispatch(
    backend: Arc<Backend>,
    mut request: AuthorizedRequest,
) -> Result<GitResponse, Rejection> {
    let awaited = await_mirror(&backend, &mut request).await;
    let AuthorizedRequest { context, route, prefix, call, is_upstream_only, .. } = &mut request;
    let has_copy = awaited.is_ok() && matches!(route, Ok(Some(_)));
    // A mirror that is behind still has most LFS objects, and relays only the others.
    let suffices = has_copy && (awaited == Ok(None) || matches!(call, GitCall::Lfs(_)));
    if !suffices && call.is_relayable() && context.can_relay() {
        match backend.relay(context, call).await {
            Ok(response) => {
                match call {
                    GitCall::AdvertiseFetch if *is_upstream_only => {
                        backend.record_relay(context).await;
                    }
                    GitCall::AdvertiseFetch if prefix.is_some() && matches!(route, Ok(None)) => {
                        backend.record_unmirrored(context).await;
                    }
                    _ => {}
                }
                return Ok(response);
            }
            Err(error) if !has_copy || error == GitError::NotFound => return Err(error.into()),
            Err(error) => tracing::warn!(%error, "cannot relay a read of a mirror"),
        }
    }
    let warning = awaited?;
    let response = serve(backend, request).await?;
    Ok(GitResponse { warning, ..response })
}

/// Creates or awaits a mirror that the request reads. Returns a warning if the mirror is behind.
async fn await_mirror(
    backend: &Backend,
    request: &mut AuthorizedRequest,
) -> Result<Option<String>, GitError> {
    let AuthorizedRequest { context, route, prefix, call, .. } = request;
    if let Some(prefix) = prefix {
        *route = Ok(backend.find_or_create_mirror(context, prefix).await?);
    }
    let (Access::Read, Ok(Some(route))) = (call.access(), route) else { return Ok(None) };
    let need = match call {
        GitCall::Read { service: ReadService::UploadPack, .. } | GitCall::Lfs(_) => Need::FollowUp,
        GitCall::Content(call) if call.is_pinned => Need::Any,
        _ => Need::Fresh,
    };
    let can_relay = call.is_relayable() && context.can_relay();
    let awaited = backend.await_pull(context, Arc::clone(route), need, can_relay).await?;
    *route = awaited.route;
    Ok(awaited.warning)
}

async fn serve(
    backend: Arc<Backend>,
    request: AuthorizedRequest,
) -> Result<GitResponse, Rejection> {
    let AuthorizedRequest { context, route, call, shed, .. } = request;
    if let Some(limit) = shed
        && let GitCall::Push(body) = call
    {
        return backend.reject_push(&context, Refusal::overloaded(limit.to_string()), body).await;
    }
    match (route, call) {
        (Ok(route), GitCall::Lfs(request)) => {
            let is_read = request.call.access() == Access::Read;
            let response = backend.serve_lfs(&context, route, request).await?;
            let kind = if is_read { RequestKind::Read } else { RequestKind::Push };
            backend.metrics.tally.count_uncharted(kind);
            Ok(response)
        }
        (Ok(route), GitCall::Content(call)) => {
            Ok((call.run)(ContentSession::new(backend, context, route)).await?)
        }
        // The client is authorized for the current name, so it can be disclosed. Git follows
        // redirects only on its first request; later requests to a former name are served.
        (Ok(Some(route)), GitCall::AdvertiseFetch | GitCall::AdvertisePush)
            if context.target.uses_former_name(&route) =>
        {
            Err(Rejection::uncounted(GitError::Renamed(route.name.clone())))
        }
        (Ok(Some(route)), GitCall::AdvertiseFetch) => {
            backend.advertise_fetch(&context, route).await
        }
        (Ok(Some(route)), GitCall::Read { service, body, gzip }) => {
            backend.read(&context, route, service, body, gzip).await
        }
        (Ok(Some(route)), GitCall::AdvertisePush) => {
            backend.advertise_push(&context, route.id).await
        }
        (Ok(Some(route)), GitCall::Push(body)) => backend.push(context, route.id, body).await,
        (Ok(None), GitCall::AdvertisePush) if backend.settings.auto_create => {
            super::push::advertise_first_push(&context)
        }
        (Ok(None), GitCall::Push(body)) if backend.settings.auto_create => {
            backend.first_push(&context, body).await
        }
        (Ok(None), _) => Err(Rejection::from(GitError::NotFound)),
        (Err(DatabaseDown), GitCall::Push(body)) => {
            backend.reject_push(&context, Refusal::unavailable(LOOKUP_FAILED_MESSAGE), body).await
        }
        (Err(DatabaseDown), _) => Err(Rejection::unavailable(LOOKUP_FAILED_MESSAGE)),
    }
}
