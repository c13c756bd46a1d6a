//! Passes a read that a mirror cannot answer on to its upstream, with the client's own credentials,
//! which that upstream has just accepted. The upstream decides again, and nothing is stored.

use std::io;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::header::{ACCEPT, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;
use trued_model::request_counts::RequestOutcome;
use trued_object_store::lfs::LfsObject;
use trued_replication::replay::ReplayableBody;
use trued_replication::request_tally::Circumstances;
use trued_runtime::body::{ByteStream, with_idle_timeout};
use trued_runtime::http::describe_error;
use trued_runtime::memory::hold;

use super::context::RequestContext;
use super::recheck::Proof;
use super::{Backend, GitCall, GitError, GitResponse, LfsCall, LfsRequest};
use crate::authorize::{AuthDecision, AuthTarget};

const RECHECK_AFTER: Duration = Duration::from_secs(5);
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// For the start of a response, and for each later block. Git sends keepalives every 5 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const TOTAL_TIMEOUT: Duration = Duration::from_hours(2);
/// What the HTTP client buffers of one response.
const BUFFER_BYTES: usize = 512 << 10;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Bytes of memory for each byte of JSON, once it is parsed.
const JSON_OVERHEAD: usize = 8;
const LFS_TYPE: &str = "application/vnd.git-lfs+json";

impl Backend {
    /// Leaves `call` fit to be served by the mirror if this fails.
    pub(super) async fn relay(
        &self,
        context: &RequestContext,
        call: &mut GitCall,
    ) -> Result<GitResponse, GitError> {
        let response = match call {
            GitCall::Read { body, gzip, .. } => {
                let consumed = stream::iter([Err(io::Error::other("the request was relayed"))]);
                let replay =
                    self.buffer(context, std::mem::replace(body, consumed.boxed())).await?;
                if !replay.is_streamed() {
                    *body = stream::iter(replay.buffered().to_vec()).map(Ok).boxed();
                }
                self.relay_git(context, Some(replay), *gzip).await?
            }
            GitCall::Lfs(LfsRequest { call: LfsCall::Batch(_, objects), .. }) => {
                self.relay_lfs(context, objects).await?
            }
            _ => self.relay_git(context, None, false).await?,
        };
        self.metrics.count_read(RequestOutcome::Served, Circumstances::default());
        Ok(response)
    }

    /// Relays a request to `upload-pack`, or asks for its advertisement.
    pub(super) async fn relay_git(
        &self,
        context: &RequestContext,
        body: Option<ReplayableBody>,
        gzip: bool,
    ) -> Result<GitResponse, GitError> {
        let mut request = match body.and_then(|mut body| body.body()) {
            Some(body) => begin(context, Method::POST, "/git-upload-pack")?
                .header(CONTENT_TYPE, "application/x-git-upload-pack-request")
                .body(body),
            None => begin(context, Method::GET, "/info/refs?service=git-upload-pack")?,
        };
        if gzip {
            request = request.header(CONTENT_ENCODING, "gzip");
        }
        if let Some(protocol) = context.protocol {
            request = request.header("git-protocol", protocol);
        }
        let body = self.send(context, request, "application/x-git-upload-pack-").await?;
        Ok(GitResponse::streaming(body))
    }

    pub(super) async fn relay_lfs(
        &self,
        context: &RequestContext,
        objects: &[LfsObject],
    ) -> Result<GitResponse, GitError> {
        let objects = self.relay_batch(context, objects).await?;
        let response = json!({ "transfer": "basic", "objects": objects });
        Ok(GitResponse::buffered(response.to_string().into()))
    }

    /// Returns the upstream's entries for a download. The client follows their links itself.
    pub(super) async fn relay_batch(
        &self,
        context: &RequestContext,
        objects: &[LfsObject],
    ) -> Result<Vec<Value>, GitError> {
        let batch = json!({ "operation": "download", "transfers": ["basic"], "objects": objects });
        let request = begin(context, Method::POST, "/info/lfs/objects/batch")?
            .header(ACCEPT, LFS_TYPE)
            .header(CONTENT_TYPE, LFS_TYPE)
            .body(batch.to_string());
        let mut body = self.send(context, request, "application/").await?;
        let mut memory = self.settings.memory.account(&context.client).empty();
        let mut text = Vec::new();
        while let Some(block) = body.try_next().await.map_err(|error| failed(&error.to_string()))? {
            if text.len() + block.len() > MAX_BATCH_BYTES {
                return Err(failed("its LFS response is too large"));
            }
            memory.grow(JSON_OVERHEAD * block.len())?;
            text.extend_from_slice(&block);
        }
        let mut response: Value = serde_json::from_slice(&text).unwrap_or_default();
        match response.get_mut("objects").map(Value::take) {
            Some(Value::Array(entries)) => Ok(entries),
            _ => Err(failed("its LFS response is invalid")),
        }
    }

    /// Authorizes the request again. Returns `None` unless the client may still read.
    async fn may_relay(&self, context: &RequestContext) -> Option<bool> {
        let route = self.route_cache.resolve(&context.target).await.ok().flatten();
        match context.claim.decide(AuthTarget::resolved(&context.target, route.as_deref())).await {
            AuthDecision::Allowed(allowance) | AuthDecision::UpstreamOnly(allowance) => {
                Some(allowance.upstream.is_some_and(|grant| grant.can_relay()))
            }
            _ => None,
        }
    }

    /// Returns the body of a successful response whose media type starts with `media`.
    async fn send(
        &self,
        context: &RequestContext,
        request: RequestBuilder,
        media: &str,
    ) -> Result<ByteStream, GitError> {
        // A forge that has begun to hang during the wait for a pull would double that wait.
        if context.arrived.elapsed() >= RECHECK_AFTER && self.may_relay(context).await != Some(true)
        {
            return Err(failed("it does not answer"));
        }
        let client = &context.client;
        let slot = self.mirror_waits.relays.acquire(client, QUEUE_TIMEOUT).await;
        let slot = slot.map_err(|limit| GitError::Overloaded(limit.to_string()))?;
        let memory = self.settings.memory.reserve(client, BUFFER_BYTES)?;
        let (sender, receiver) = oneshot::channel();
        let exchange = async move {
            let sent = timeout(SILENCE_TIMEOUT, request.timeout(TOTAL_TIMEOUT).send()).await;
            let is_rejected = matches!(&sent, Ok(Ok(r)) if r.status() == StatusCode::UNAUTHORIZED);
            sender.send((sent, slot, memory)).unwrap_or_default();
            is_rejected
        };
        let forge = context.claim.authorizer.forge().ok_or(GitError::NotFound)?;
        let grant = context.upstream_grant().ok_or(GitError::NotFound)?;
        forge.send_relay(grant, context.claim.address, Box::pin(exchange)).await;
        let (sent, slot, memory) =
            receiver.await.map_err(|_| failed("too many logins fail there, or get no answer"))?;
        let response = sent.map_err(|_| failed("it does not answer"))?;
        let response = response.map_err(|error| failed(&describe_error(error)))?;
        let found = response.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        match response.status() {
            StatusCode::OK if found.is_some_and(|found| found.starts_with(media.as_bytes())) => {}
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                // A new check stores a denial.
                if let Proof::Credentials(credentials) = &context.claim.proof {
                    forge.forget(credentials.as_ref());
                }
                return Err(match self.may_relay(context).await {
                    Some(_) => failed(&format!("it returned {}", response.status())),
                    None => GitError::NotFound,
                });
            }
            status => return Err(failed(&format!("it returned {status}"))),
        }
        self.metrics.count_relay();
        Ok(hold(with_idle_timeout(response.bytes_stream(), SILENCE_TIMEOUT), (slot, memory)))
    }
}

fn begin(context: &RequestContext, method: Method, path: &str) -> Result<RequestBuilder, GitError> {
    let request = || {
        let Proof::Credentials(credentials) = &context.claim.proof else { return None };
        let forge = context.claim.authorizer.forge()?;
        forge.relay(context.upstream_grant()?, credentials.as_ref(), method, path)
    };
    request().ok_or(GitError::NotFound)
}

/// An upstream's fault must not count as one of this router.
fn failed(reason: &str) -> GitError {
    GitError::Overloaded(format!("cannot pass the request on to the upstream: {reason}"))
}
