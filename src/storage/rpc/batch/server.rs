//! Serves a batch: runs each member in its own task, and merges their responses into one stream.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Extensions, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, post};
use axum::{Json, Router};
use bytes::BytesMut;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tower::ServiceExt as _;
use trued_model::key::PublicKey;
use trued_model::wire::batch::{
    Frame, MAX_DATA_BYTES, MAX_MEMBERS, MAX_REQUEST_BYTES, Member, Part,
};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::listener::ClientAddress;
use trued_runtime::memory::Account;

const READ_TIMEOUT: Duration = Duration::from_mins(1);
/// Frames that may wait for a slow reader, and that are combined into one write.
const MAX_QUEUED_FRAMES: usize = 64;

/// Returns the handler of a batch, which passes each member to `routes`. It reads the request of
/// any peer, so an agent must reject untrusted peers first.
pub fn route(routes: Router) -> MethodRouter {
    post(move |request: Request| respond(routes, request))
}

async fn respond(routes: Router, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let members = match read_members(body).await {
        Ok(members) => members,
        Err(reason) => return bad_request(format!("cannot read the batch: {reason}")),
    };

    // A member may hold a lock, so it must keep running while the peer is not reading.
    let mut tasks = JoinSet::new();
    let (frames, receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
    for (index, member) in (0..=u16::MAX).zip(members) {
        let request = member_request(member, &parts.extensions);
        let output = Output { member: index, frames: frames.clone() };
        let routes = routes.clone();
        tasks.spawn(async move {
            let served = AssertUnwindSafe(serve_member(routes, request, &output)).catch_unwind();
            let last = served.await.unwrap_or(Part::Abort);
            output.send(last).await;
        });
    }

    // The body owns the tasks, so a disconnect cancels every member.
    let chunks = futures::stream::unfold((receiver, tasks), |(mut receiver, tasks)| async move {
        let mut ready: Vec<Frame> = Vec::new();
        if receiver.recv_many(&mut ready, MAX_QUEUED_FRAMES).await == 0 {
            return None;
        }
        let mut chunk = BytesMut::new();
        for frame in ready {
            frame.encode(&mut chunk);
        }
        Some((Ok::<_, Infallible>(chunk.freeze()), (receiver, tasks)))
    });
    Body::from_stream(chunks).into_response()
}

async fn read_members(body: Body) -> Result<Vec<Member>, String> {
    let json = tokio::time::timeout(READ_TIMEOUT, axum::body::to_bytes(body, MAX_REQUEST_BYTES))
        .await
        .map_err(|_| "timed out after one minute".to_owned())?
        .map_err(|error| format!("{error}; the limit is {MAX_REQUEST_BYTES} bytes"))?;
    let members: Vec<Member> = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
    if members.len() > MAX_MEMBERS {
        return Err(format!("it has {} members; the limit is {MAX_MEMBERS}", members.len()));
    }
    Ok(members)
}

/// Builds the request as if it had arrived on the batch's connection.
fn member_request(member: Member, batch: &Extensions) -> Result<Request, axum::http::Error> {
    let mut request = axum::http::Request::builder().method(&*member.method).uri(member.path);
    for (name, value) in member.headers {
        request = request.header(name, value);
    }
    // The other extensions describe the batch's own route.
    if let Some(peer) = batch.get::<PublicKey>() {
        request = request.extension(*peer);
    }
    if let Some(address) = batch.get::<ClientAddress>() {
        request = request.extension(*address);
    }
    if let Some(account) = batch.get::<Account>() {
        request = request.extension(account.clone());
    }
    request.body(Body::from(member.body))
}

/// Sends the status and the body of a member's response, and returns the part that ends it.
async fn serve_member(
    routes: Router,
    request: Result<Request, axum::http::Error>,
    output: &Output,
) -> Part {
    let response = match request {
        Ok(request) => routes.oneshot(request).await.into_response(),
        Err(error) => bad_request(format!("invalid member of a batch: {error}")),
    };
    let status = response.status().as_u16();
    let mut body = response.into_body().into_data_stream();
    output.send(Part::Status(status)).await;
    while let Some(chunk) = body.next().await {
        let Ok(mut chunk) = chunk else { return Part::Abort };
        while !chunk.is_empty() {
            let length = chunk.len().min(MAX_DATA_BYTES);
            output.send(Part::Data(chunk.split_to(length))).await;
        }
    }
    Part::End
}

/// One member's access to the response of its batch.
struct Output {
    member: u16,
    frames: mpsc::Sender<Frame>,
}

impl Output {
    async fn send(&self, part: Part) {
        // This fails only after a disconnect, which also aborts the member's task.
        let _ = self.frames.send(Frame { member: self.member, part }).await;
    }
}

fn bad_request(reason: String) -> Response {
    (StatusCode::BAD_REQUEST, Json(RpcError::new(RpcErrorCode::BadRequest, reason))).into_response()
}
