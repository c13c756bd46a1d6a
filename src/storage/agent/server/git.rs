//! Handlers for Git's smart HTTP protocol, for content queries and for reports of failed reads.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, NoContent, Response};
use futures::future::Either;
use trued_model::grant::Grant;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::wire::query::ServiceQuery;
use trued_model::wire::read::{
    CloneFilter, FILTERS_HEADER, FRAMED_HEADER, FailureReport, HIDE_REFS_HEADER, REFS_HEADER,
    REPAIR_HEADER, ReadService,
};
use trued_model::wire::{RpcError, RpcErrorCode, calls};

use super::acquire_permit_within;
use super::handler::Authorized;
use super::objects::throttled;
use super::shares::{acquire_for_client, named_client, permit_timeout};
use super::state::AgentState;
use crate::errors::limit_error;
use crate::read::upload_pack::{self, ContentEncoding, GitReadRequest, ReadCaller, ReadOptions};

pub(super) async fn advertisement(
    agent: Arc<AgentState>,
    call: Authorized<calls::Advertise>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let service = call.query()?;
    let options = read_options(&call.verified.grant, &call.parts.headers, None);
    advertise(&agent, id, &service, &call.parts.headers, options).await
}

/// Serves the advertisement with a push's staged objects included, for pre-receive hooks.
pub(super) async fn staged_advertisement(
    agent: Arc<AgentState>,
    call: Authorized<calls::AdvertiseStaged>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let staged_objects = agent.pushes.sessions.objects(id, &ingest)?.0.directory().await?;
    let options = read_options(&call.verified.grant, &call.parts.headers, staged_objects);
    let service = call.query()?;
    advertise(&agent, id, &service, &call.parts.headers, options).await
}

pub(super) async fn upload_pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadPack>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let options = read_options(&call.verified.grant, &call.parts.headers, None);
    serve_request(&agent, id, &call.verified.grant, &call.parts.headers, call.body, options).await
}

/// Serves `upload-pack` with a push's staged objects included.
pub(super) async fn staged_upload_pack(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadPackStaged>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let ingest = call.item()?;
    let staged_objects = agent.pushes.sessions.objects(id, &ingest)?.0.directory().await?;
    let options = read_options(&call.verified.grant, &call.parts.headers, staged_objects);
    serve_request(&agent, id, &call.verified.grant, &call.parts.headers, call.body, options).await
}

pub(super) async fn upload_archive(
    agent: Arc<AgentState>,
    call: Authorized<calls::UploadArchive>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let options = read_options(&call.verified.grant, &call.parts.headers, None);
    let options = ReadOptions { service: ReadService::UploadArchive, ..options };
    serve_request(&agent, id, &call.verified.grant, &call.parts.headers, call.body, options).await
}

pub(super) async fn query_content(
    agent: Arc<AgentState>,
    call: Authorized<calls::QueryContent>,
) -> Result<Response, RpcError> {
    let id = call.repository()?;
    let options = read_options(&call.verified.grant, &call.parts.headers, None);
    let options = ReadOptions { service: ReadService::Content, ..options };
    serve_request(&agent, id, &call.verified.grant, &call.parts.headers, call.body, options).await
}

/// Handles a router's report that a read failed on this replica.
pub(super) async fn read_failure(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::ReportReadFailure>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    match call.json().await? {
        FailureReport::ServedElsewhere => {
            tracing::warn!(
                repository.id = id.0,
                "another replica served a read that failed here; replica flagged"
            );
            agent.store.inventory.flag(id);
        }
        FailureReport::Inconclusive => {
            agent.reads.schedule_read_test(id, &named_client(&call.parts.headers));
        }
    }
    Ok(NoContent)
}

fn read_options(
    grant: &Grant,
    headers: &HeaderMap,
    staged_objects: Option<PathBuf>,
) -> ReadOptions {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let caller = if grant.source.is_some() {
        ReadCaller::Peer
    } else if headers.contains_key(REPAIR_HEADER) {
        ReadCaller::Worker
    } else if headers.contains_key(FRAMED_HEADER) {
        ReadCaller::Router
    } else {
        ReadCaller::Direct
    };
    ReadOptions {
        caller,
        client: named_client(headers),
        service: ReadService::UploadPack,
        protocol: upload_pack::protocol(text("git-protocol")),
        filters: CloneFilter::split(text(FILTERS_HEADER).unwrap_or_default()),
        hidden_refs: HiddenRefs::from_header(text(HIDE_REFS_HEADER).unwrap_or_default()),
        expected_refs: text(REFS_HEADER).and_then(|json| serde_json::from_str(json).ok()),
        staged_objects,
    }
}

async fn advertise(
    agent: &AgentState,
    id: RepositoryId,
    service: &ServiceQuery,
    headers: &HeaderMap,
    options: ReadOptions,
) -> Result<Response, RpcError> {
    if *service != ServiceQuery::upload_pack() {
        let reason = "only git-upload-pack is supported";
        return Err(RpcError::new(RpcErrorCode::BadRequest, reason));
    }
    let body = run_git(agent, id, headers, GitReadRequest::Advertisement, options).await?;
    Ok(git_response("application/x-git-upload-pack-advertisement", body))
}

async fn serve_request(
    agent: &AgentState,
    id: RepositoryId,
    grant: &Grant,
    headers: &HeaderMap,
    request: Body,
    options: ReadOptions,
) -> Result<Response, RpcError> {
    let header_is = |name, known: &[&str]| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| known.contains(&value))
    };
    let service = options.service;
    let is_repair = options.is_repair();
    if !header_is(header::CONTENT_TYPE, &[service.request_type()]) {
        return Err(RpcError::new(
            RpcErrorCode::BadRequest,
            "the content type is not that of a git request",
        ));
    }
    let is_gzip = header_is(header::CONTENT_ENCODING, &["gzip", "x-gzip"]);
    if !is_gzip && headers.contains_key(header::CONTENT_ENCODING) {
        let error =
            RpcError::new(RpcErrorCode::BadRequest, "only gzip content encoding is supported");
        return Ok((StatusCode::UNSUPPORTED_MEDIA_TYPE, Json(error)).into_response());
    }

    let encoding = if is_gzip { ContentEncoding::Gzip } else { ContentEncoding::Identity };
    let body =
        run_git(agent, id, headers, GitReadRequest::Service { request, encoding }, options).await?;
    let body =
        if is_repair { throttled(agent, agent.client_load.pace_for(grant), body) } else { body };
    Ok(git_response(service.result_type(), body))
}

async fn run_git(
    agent: &AgentState,
    id: RepositoryId,
    headers: &HeaderMap,
    request: GitReadRequest,
    options: ReadOptions,
) -> Result<Body, RpcError> {
    let is_peer = options.caller == ReadCaller::Peer;
    let response_permit = if is_peer {
        None
    } else {
        let permit = agent.response_permits.try_acquire(&options.client);
        Some(permit.map_err(|error| limit_error(&error))?)
    };
    // This is not awaited here, because a response from the cache needs no git process.
    let process_permit = async {
        Ok(if is_peer {
            let timeout = permit_timeout(headers);
            Either::Left(acquire_permit_within(&agent.peer_read_permits, "reads", timeout).await?)
        } else {
            Either::Right(acquire_for_client(&agent.read_permits, headers).await?)
        })
    };
    let guard = agent.reads.begin(response_permit);
    // This follows `begin`, so that a stopping agent either sees the read or rejects it. The read
    // of a pre-receive hook belongs to a push that has begun.
    if options.caller != ReadCaller::Direct {
        agent.check_not_stopping()?;
    }
    agent.reads.serve(id, options, request, guard, process_permit).await
}

fn git_response(content_type: &'static str, body: Body) -> Response {
    let headers = [(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "no-cache")];
    (headers, body).into_response()
}
