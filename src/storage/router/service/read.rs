//! Serves reads through the [`ReadRouter`](trued_replication::reads::ReadRouter) and counts their
//! outcomes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use tokio::time::Instant;
use trued_db::serving::routing::Route;
use trued_git::pktline;
use trued_model::id::RepositoryId;
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::read::{FailureKind, ReadService};
use trued_replication::reads::{ReadError, Remainder, ResponseStream, Silence, StartedRead};
use trued_replication::replay::{MAX_REPLAY_BYTES, ReplayableBody};
use trued_replication::request_tally::Circumstances;
use trued_rpc::GitReadOptions;
use trued_runtime::body::{BodyDeadline, ByteStream};

use super::context::RequestContext;
use super::{Backend, GitError, GitResponse, Rejection};
use crate::metrics::RouterMetrics;

/// A client has been failed if it leaves after waiting this long for an advertisement, or for any
/// word from an agent. Agents send keepalives while they work on an expensive request.
const CLIENT_PATIENCE: Duration = Duration::from_secs(8);

impl Backend {
    pub(super) async fn advertise_fetch(
        &self,
        context: &RequestContext,
        route: Arc<Route>,
    ) -> Result<GitResponse, Rejection> {
        let options = self.read_options(context, ReadService::UploadPack);
        self.route_read(context, route, &options, None).await
    }

    /// Buffers the body of an upload-pack or upload-archive request, then serves it.
    pub(super) async fn read(
        &self,
        context: &RequestContext,
        route: Arc<Route>,
        service: ReadService,
        body: ByteStream,
        gzip: bool,
    ) -> Result<GitResponse, Rejection> {
        let replay = self.buffer(context, body).await.map_err(|error| {
            self.metrics.count_read(RequestOutcome::Abandoned, Circumstances::default());
            Rejection::uncounted(error)
        })?;

        if replay.is_probe() {
            self.metrics.count_read(RequestOutcome::Served, Circumstances::default());
            return Ok(GitResponse::buffered(Bytes::new()));
        }
        let options = GitReadOptions { gzip, ..self.read_options(context, service) };
        self.route_read(context, route, &options, Some(replay)).await
    }

    pub(super) async fn buffer(
        &self,
        context: &RequestContext,
        body: ByteStream,
    ) -> Result<ReplayableBody, GitError> {
        let memory = self.settings.memory.account(&context.client).empty();
        let buffer =
            ReplayableBody::buffer(body, memory, MAX_REPLAY_BYTES, BodyDeadline::default());
        buffer.await.map_err(|reason| GitError::InvalidRequest(reason.to_string()))
    }

    fn read_options(&self, context: &RequestContext, service: ReadService) -> GitReadOptions {
        GitReadOptions {
            client: context.client.clone(),
            service,
            hidden_refs: self.settings.hide_refs.clone(),
            protocol: context.protocol,
            filters: self.settings.filters.clone(),
            gzip: false,
        }
    }

    /// Routes a read to a replica and converts the result to a response.
    async fn route_read(
        &self,
        context: &RequestContext,
        route: Arc<Route>,
        options: &GitReadOptions,
        replay: Option<ReplayableBody>,
    ) -> Result<GitResponse, Rejection> {
        // Even a read that fails shows that someone needs the repository.
        self.recent_reads.add(route.id);
        let mut guard = ReadGuard::new(Arc::clone(&self.metrics), route.id);
        let is_advertisement = replay.is_none();
        guard.is_advertisement = is_advertisement;
        let relayed_body = replay.as_ref().and_then(ReplayableBody::try_clone);
        let can_relay = context.can_relay()
            && options.service == ReadService::UploadPack
            && (is_advertisement || relayed_body.is_some());
        let begin = async {
            let route_override = context.route_override.as_deref();
            let read_context = self.reads.context(&route, &context.client, route_override).await?;
            let resolve = || self.route_cache.resolve(&context.target);
            let again = replay.as_ref().and_then(ReplayableBody::try_clone);
            // An agent is also silent while it waits for the rest of a long request.
            guard.silence = again.is_some().then(|| read_context.silence.clone());
            let first =
                self.reads.begin(Arc::clone(&route), resolve, &read_context, options, replay);
            let started = first.await;
            guard.silence = None;
            let started = started?;
            if is_refused(&started)
                && again.is_some()
                && let Ok(Some(route)) = self.await_missing(context, &route).await
            {
                return self.reads.begin(route, resolve, &read_context, options, again).await;
            }
            Ok(started)
        };

        let result = begin.await;
        if can_relay
            && result.as_ref().map_or_else(ReadError::concerns_replicas, is_refused)
            && let Ok(response) = self.relay_git(context, relayed_body, options.gzip).await
        {
            guard.record(RequestOutcome::Served, "");
            return Ok(response);
        }
        match result {
            Ok(started) => {
                guard.record_first_byte();
                if started.tries > 1 && !matches!(started.rest, Remainder::Failed(_)) {
                    self.metrics.count_failover();
                }
                Ok(response(started, guard))
            }
            // Git shows the body of an HTTP error only for the advertisement.
            Err(error) if error.concerns_replicas() && !is_advertisement => {
                guard.record(RequestOutcome::Unavailable, &error.to_string());
                let mut packet = BytesMut::new();
                pktline::encode(&mut packet, format!("ERR {error}").as_bytes());
                Ok(GitResponse { failed: true, ..GitResponse::buffered(packet.freeze()) })
            }
            Err(error) => {
                let error = match error {
                    ReadError::InvalidRequest(reason) => GitError::InvalidRequest(reason),
                    ReadError::OverShare(_) | ReadError::Busy => {
                        GitError::Overloaded(error.to_string())
                    }
                    _ => GitError::Unavailable(error.to_string()),
                };
                guard.record(error.outcome(), &error.to_string());
                Err(Rejection::uncounted(error))
            }
        }
    }
}

/// Whether the replica lacks an object or a feature that the client has asked for.
const fn is_refused(started: &StartedRead) -> bool {
    matches!(&started.rest, Remainder::Failed(failure)
        if matches!(failure.kind, FailureKind::Rejected | FailureKind::UnknownObject))
}

/// Counts a read as running, and records its outcome exactly once.
pub(super) struct ReadGuard {
    pub(super) metrics: Arc<RouterMetrics>,
    /// The outcome if none is recorded. At first, that means that the client disconnected.
    pub(super) default_outcome: RequestOutcome,
    repository: RepositoryId,
    /// The time of the request, until its response starts.
    waiting_since: Option<Instant>,
    is_advertisement: bool,
    /// Present while the client waits for an agent.
    pub(super) silence: Option<Silence>,
    ended: bool,
}

impl ReadGuard {
    pub(super) fn new(metrics: Arc<RouterMetrics>, repository: RepositoryId) -> Self {
        metrics.adjust_running_reads(1);
        let waiting_since = Some(Instant::now());
        Self {
            metrics,
            default_outcome: RequestOutcome::Abandoned,
            repository,
            waiting_since,
            is_advertisement: false,
            silence: None,
            ended: false,
        }
    }

    pub(super) fn record_first_byte(&mut self) {
        if let Some(since) = self.waiting_since.take() {
            self.metrics.observe_first_byte(since.elapsed());
        }
    }

    /// Records an error of [`ResponseStream::next_block`].
    pub(super) fn record_error(&mut self, error: &io::Error) {
        tracing::warn!(%error, "read failed after the response started");
        let outcome = match error.kind() {
            io::ErrorKind::InvalidInput => RequestOutcome::Refused,
            io::ErrorKind::ResourceBusy => RequestOutcome::Overloaded,
            _ => RequestOutcome::Broken,
        };
        self.record(outcome, &error.to_string());
    }

    pub(super) fn record(&mut self, outcome: RequestOutcome, cause: &str) {
        if !self.ended {
            self.ended = true;
            self.metrics.count_read(outcome, Circumstances::new(self.repository, cause));
        }
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let waited = match self.waiting_since {
            Some(since) if self.is_advertisement => since.elapsed(),
            _ => self.silence.as_ref().map_or(Duration::ZERO, Silence::total),
        };
        if waited >= CLIENT_PATIENCE {
            let cause = "no replica sent anything before the client gave up";
            self.record(RequestOutcome::Unavailable, cause);
        }
        self.record(self.default_outcome, "");
        self.metrics.adjust_running_reads(-1);
    }
}

/// Builds the response of a started read.
fn response(started: StartedRead, mut guard: ReadGuard) -> GitResponse {
    let StartedRead { head, rest, .. } = started;
    let failed = matches!(rest, Remainder::Failed(_));
    let (outcome, cause) = match rest {
        Remainder::Complete => (RequestOutcome::Served, String::new()),
        Remainder::Failed(failure) => {
            let outcome = match failure.kind {
                FailureKind::Transfer | FailureKind::Interrupted | FailureKind::Hung => {
                    RequestOutcome::Broken
                }
                FailureKind::Overloaded => RequestOutcome::Overloaded,
                _ => RequestOutcome::Refused,
            };
            (outcome, failure.reason)
        }
        Remainder::Streaming(rest) => {
            let streaming = StreamingBody { head: head.into_iter(), rest: Some(rest), guard };
            let body = stream::unfold(streaming, StreamingBody::next).fuse();
            return GitResponse::streaming(body.boxed());
        }
    };

    let buffered: Vec<u8> = head.concat();
    guard.metrics.count_bytes_sent(buffered.len());
    guard.record(outcome, &cause);
    GitResponse { failed, ..GitResponse::buffered(buffered.into()) }
}

/// The response body of a read that is still running: the buffered start, then the remainder.
struct StreamingBody {
    head: std::vec::IntoIter<Bytes>,
    rest: Option<Box<ResponseStream>>,
    guard: ReadGuard,
}

impl StreamingBody {
    async fn next(mut self) -> Option<(io::Result<Bytes>, Self)> {
        if let Some(block) = self.head.next() {
            self.guard.metrics.count_bytes_sent(block.len());
            return Some((Ok(block), self));
        }
        let mut rest = self.rest.take()?;
        self.guard.silence = Some(Silence::begin());
        let block = rest.next_block().await;
        self.guard.silence = None;
        match block {
            Ok(Some(block)) => {
                self.guard.metrics.count_bytes_sent(block.len());
                self.rest = Some(rest);
                Some((Ok(block), self))
            }
            Ok(None) => {
                self.guard.record(RequestOutcome::Served, "");
                None
            }
            // The response ends with the reason. Aborting would add a misleading network error.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                self.guard.record(RequestOutcome::Overloaded, "");
                None
            }
            Err(error) => {
                self.guard.record_error(&error);
                Some((Err(error), self))
            }
        }
    }
}
