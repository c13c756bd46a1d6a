//! Routes a read: tries replicas in turn until one responds, then streams that response.
//!
//! A fileserver failure counts toward marking the fileserver offline, and the retry spends retry
//! budget. A git failure does neither, because the request may have caused it; see
//! [`super::diagnosis`]. No retry follows the first byte sent to the client.

use super::RouterSettings;
use super::balancer::{self, ReadPreference};
use super::detector::RequestOutcome;
use super::diagnosis::{Failures, SuspectReplicas};
use super::response_buffer::{self, Buffered};
use super::route_cache::{GitRequestTarget, RouteCache};
use super::replay::ReplayableBody;
use super::health_tracker::{RequestGuard, HealthTracker};
use trued_db::routing::{ReadReplica, Route};
use trued_rpc::{AgentClient, CallError, ErrorClass, Frames, GitReadOptions};
use trued_model::rng::Rng;
use trued_model::id::RepositoryId;
use trued_model::wire::RpcErrorCode;
use trued_model::wire::read::{FailureKind, Frame, GitFailure};
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use bytes::Bytes;
use futures::StreamExt as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Pause after the first round over all replicas. It doubles after each round.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of tries for one request, over all replicas and rounds.
pub const MAX_TRIES: u32 = 16;
/// Maximum size in bytes of a request that fits in socket buffers. A larger request can stall or
/// break the connection to a healthy agent, so its transport errors do not count against the
/// fileserver.
const SMALL_REQUEST: usize = 64 * 1024;
/// Maximum pause in an agent's response. Git sends a keepalive every five seconds while it prepares
/// a pack.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Routes reads to replicas.
#[derive(Debug)]
pub struct ReadRouter {
    /// Router configuration.
    pub settings: Arc<RouterSettings>,
    /// Agent client.
    pub agents: AgentClient,
    /// Tracks fileserver health.
    pub health_tracker: Arc<HealthTracker>,
    /// Replicas to try last.
    pub suspects: Arc<SuspectReplicas>,
    /// Resolves the route again between rounds.
    pub route_cache: Arc<RouteCache>,
    /// Router metrics.
    pub metrics: Arc<RouterMetrics>,
    /// Source of jitter and tie-breaking.
    pub rng: Arc<Rng>,
}

/// Why a read could not start.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request is invalid on every replica.
    #[error("{0}")]
    InvalidRequest(String),
    /// No replica is currently readable.
    #[error("no replica of this repository is available")]
    NoReplica,
    /// The retry budget is exhausted.
    #[error("too many reads are being retried")]
    RetryBudgetExhausted,
}

/// A read whose response has started.
#[derive(Debug)]
pub struct StartedRead {
    /// The buffered start of the response.
    pub head: Vec<Bytes>,
    /// The remainder of the response.
    pub rest: Remainder,
    /// Number of tries, over all replicas.
    pub tries: u32,
}

/// The part of a response that follows its buffered start.
#[derive(Debug)]
pub enum Remainder {
    /// Git succeeded, and all its output is buffered.
    Complete,
    /// Git failed on every replica tried. The buffered output contains git's reason.
    Failed(FailureKind),
    /// Git is still running.
    Streaming(Box<ResponseStream>),
}

/// A response that is committed to one replica.
pub struct ResponseStream {
    frames: Frames,
    request_guard: RequestGuard,
    small_request: bool,
    id: RepositoryId,
    replica: ReadReplica,
    /// Failures on the replicas tried earlier. They are diagnosed when git exits on this replica.
    failures: Failures,
    suspects: Arc<SuspectReplicas>,
}

impl std::fmt::Debug for ResponseStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResponseStream").field("trying", &self.request_guard).finish_non_exhaustive()
    }
}

impl ResponseStream {
    /// Returns the next block, or `None` when git has exited successfully.
    ///
    /// # Errors
    /// If git fails, the connection to the agent breaks, or no data arrives for 90 seconds.
    pub async fn next_block(&mut self) -> io::Result<Option<Bytes>> {
        match tokio::time::timeout(IDLE_TIMEOUT, self.frames.next()).await {
            Ok(Some(Ok(Frame::Data(block)))) => Ok(Some(block)),
            Ok(Some(Ok(Frame::Exit(result)))) => {
                if let Err(failure) = &result {
                    self.failures.push(&self.replica, failure.clone());
                }
                self.suspects.diagnose(self.id, &self.failures, result.is_ok());
                result.map(|()| None).map_err(|failure| io::Error::other(failure.reason))
            }
            Ok(Some(Err(error))) => {
                if self.small_request {
                    self.request_guard.record_stream_failure();
                }
                Err(io::Error::other(error))
            }
            Ok(None) | Err(_) => {
                Err(io::Error::other(format!("{} stopped sending data", self.replica.endpoint.name)))
            }
        }
    }
}

/// The result of one try.
enum TryOutcome {
    Served(Vec<Bytes>),
    Streaming(Vec<Bytes>, Box<ResponseStream>),
    GitFailed(Vec<Bytes>, GitFailure),
    /// A timeout or transport error that the request may have caused.
    Inconclusive,
    CallFailed(CallError),
}

/// The state of a request across rounds.
struct PendingRead<'a> {
    request: &'a GitReadOptions,
    replay: Option<ReplayableBody>,
    deadline: Instant,
    tries: u32,
}

impl PendingRead<'_> {
    fn may_try_at(&self, time: Instant) -> bool {
        self.tries < MAX_TRIES && time < self.deadline
    }
}

impl ReadRouter {
    /// Starts a read. `replay` is the request body, or `None` for the advertisement.
    ///
    /// # Errors
    /// As [`ReadError`].
    pub async fn begin(
        &self,
        target: &GitRequestTarget,
        mut route: Arc<Route>,
        request: &GitReadOptions,
        replay: Option<ReplayableBody>,
    ) -> Result<StartedRead, ReadError> {
        self.agents.budget().deposit();
        let mut read =
            PendingRead { request, replay, deadline: Instant::now() + self.settings.deadline, tries: 0 };
        let mut backoff = PAUSE;
        loop {
            if let Some((head, rest)) = self.round(&route, &mut read).await? {
                return Ok(StartedRead { head, rest, tries: read.tries });
            }
            let pause = self.rng.jitter(backoff);
            if !read.may_try_at(Instant::now() + pause) {
                return Err(no_replica(route.id, read.tries));
            }
            tokio::time::sleep(pause).await;
            if read.tries > 0 {
                backoff *= 2;
            }
            // Another replica may have caught up, or an address may have changed.
            match self.route_cache.resolve(target).await {
                Ok(Some(found)) => route = found,
                Ok(None) => return Err(ReadError::NoReplica),
                Err(_) => {}
            }
        }
    }

    /// Tries each replica at most once. Returns `None` if another round may succeed.
    async fn round(
        &self,
        route: &Route,
        read: &mut PendingRead<'_>,
    ) -> Result<Option<(Vec<Bytes>, Remainder)>, ReadError> {
        let replicas = self.order(route);
        let (mut failures, mut rejection) = (Failures::default(), None);
        let (mut retryable, mut is_retry) = (replicas.is_empty(), read.tries > 0);
        for (index, replica) in replicas.iter().enumerate() {
            let now = Instant::now();
            // Two replicas can have the same corruption, so a third is tried too, unless it is
            // offline.
            if !read.may_try_at(now)
                || (failures.are_shared() && !self.health_tracker.snapshot(replica.fileserver, now).may_try)
            {
                break;
            }
            let last = index + 1 == replicas.len() || read.replay.as_ref().is_some_and(ReplayableBody::is_streamed);
            let body = read.replay.as_mut().map(ReplayableBody::body);
            if matches!(body, Some(None)) {
                // The request was too large to buffer, and the previous try consumed it.
                retryable = false;
                break;
            }
            if std::mem::take(&mut is_retry) && rejection.is_none() && !self.agents.budget().try_withdraw() {
                return Err(ReadError::RetryBudgetExhausted);
            }
            read.tries += 1;
            let until = self.try_deadline(read.deadline, last && !failures.are_shared());
            match self.attempt(route.id, replica, read.request, body.flatten(), until).await {
                TryOutcome::Served(head) => {
                    self.suspects.diagnose(route.id, &failures, true);
                    return Ok(Some((head, Remainder::Complete)));
                }
                TryOutcome::Streaming(head, mut stream) => {
                    stream.failures = failures;
                    return Ok(Some((head, Remainder::Streaming(stream))));
                }
                TryOutcome::GitFailed(head, failure) => match failure.kind {
                    FailureKind::BadBody => return Err(ReadError::InvalidRequest(failure.reason)),
                    FailureKind::InvalidRequest => return Ok(Some((head, Remainder::Failed(failure.kind)))),
                    kind => {
                        // An advertisement has no client input to reject.
                        rejection = read.replay.is_some().then_some((head, Remainder::Failed(kind)));
                        failures.push(replica, failure);
                    }
                },
                TryOutcome::Inconclusive => {}
                TryOutcome::CallFailed(error) if error.class() == ErrorClass::Fatal => {
                    return Err(give_up(error));
                }
                TryOutcome::CallFailed(error) => {
                    retryable |= error.class() == ErrorClass::Retry;
                    is_retry = error.class() == ErrorClass::Retry || error.is_fileserver_fault();
                }
            }
        }
        self.suspects.diagnose(route.id, &failures, false);
        if rejection.is_some() || retryable { Ok(rejection) } else { Err(no_replica(route.id, read.tries)) }
    }

    /// Returns the replicas in the order to try them.
    fn order(&self, route: &Route) -> Vec<ReadReplica> {
        let now = Instant::now();
        let preference = ReadPreference { rack: &self.settings.rack, max_load_average: self.settings.max_load_average };
        let mut order = balancer::order(&route.replicas, |id| self.health_tracker.snapshot(id, now), preference, &self.rng);
        order.preferred.sort_by_cached_key(|index| {
            route.replicas.get(*index).is_some_and(|replica| self.suspects.contains(route.id, replica.fileserver, now))
        });
        order.preferred.iter().chain(&order.last_resort).filter_map(|index| route.replicas.get(*index).cloned()).collect()
    }

    /// Returns the deadline of one try. The last replica gets all remaining time, and others get
    /// the per-try timeout.
    fn try_deadline(&self, deadline: Instant, last: bool) -> Instant {
        if last { deadline } else { deadline.min(Instant::now() + self.settings.per_try_timeout) }
    }

    async fn attempt(
        &self,
        id: RepositoryId,
        replica: &ReadReplica,
        request: &GitReadOptions,
        body: Option<reqwest::Body>,
        until: Instant,
    ) -> TryOutcome {
        let mut request_guard = self.health_tracker.begin(replica.fileserver, &replica.endpoint);
        let small_request = body
            .as_ref()
            .is_none_or(|body| body.as_bytes().is_some_and(|bytes| bytes.len() <= SMALL_REQUEST));
        let timeout = until.saturating_duration_since(Instant::now());
        let buffered = async {
            let frames = self.agents.read_git(&replica.endpoint, id, request, body, timeout).await?;
            response_buffer::buffer_response(frames, until).await
        };
        match buffered.await {
            Ok(Buffered::Exited(head, Ok(()))) => {
                self.metrics.attempted("begun");
                request_guard.end(RequestOutcome::Success);
                TryOutcome::Served(head)
            }
            Ok(Buffered::Streaming(head, frames)) => {
                self.metrics.attempted("begun");
                request_guard.end(RequestOutcome::Success);
                let (replica, failures, suspects) =
                    (replica.clone(), Failures::default(), Arc::clone(&self.suspects));
                let stream = ResponseStream { frames, request_guard, small_request, id, replica, failures, suspects };
                TryOutcome::Streaming(head, Box::new(stream))
            }
            Ok(Buffered::Exited(head, Err(failure))) => {
                self.metrics.attempted("git-failed");
                TryOutcome::GitFailed(head, failure)
            }
            Ok(Buffered::NoOutput) => {
                self.metrics.attempted("git-timed-out");
                TryOutcome::Inconclusive
            }
            Err(error) => {
                self.metrics.attempted(error.metric_label());
                tracing::debug!(repository.id = id.0, fileserver.name = replica.endpoint.name, %error, "read failed");
                if error.is_fileserver_fault() {
                    // Earlier tries of an expensive request may have left too little time for this
                    // one.
                    let rushed =
                        matches!(error, CallError::TimedOut { .. }) && timeout < self.settings.per_try_timeout / 2;
                    if rushed || !small_request {
                        return TryOutcome::Inconclusive;
                    }
                    request_guard.end(RequestOutcome::Failure);
                }
                if matches!(&error, CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::Busy) {
                    self.health_tracker.mark_busy(replica.fileserver, Instant::now());
                }
                TryOutcome::CallFailed(error)
            }
        }
    }
}

fn no_replica(id: RepositoryId, tries: u32) -> ReadError {
    tracing::warn!(repository.id = id.0, tries, "no replica could serve the read");
    ReadError::NoReplica
}

fn give_up(error: CallError) -> ReadError {
    match error {
        CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::BadRequest => {
            ReadError::InvalidRequest(rpc_error.message)
        }
        _ => ReadError::NoReplica,
    }
}
