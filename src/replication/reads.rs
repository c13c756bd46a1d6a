//! Routes a read: tries replicas in turn until one responds, then streams that response.
//!
//! A fileserver failure counts toward marking the fileserver offline, and the retry spends retry
//! budget. A git failure does neither, because the request may have caused it; see
//! [`super::diagnosis`]. No retry follows the first byte sent to the client.
//!
//! A read that an agent sheds is not a failure of either kind: the next replica is tried, and
//! nothing is recorded against the first.
//!
//! Each try carries the authoritative checksum, and an agent refuses to list other refs. While the
//! database is down, the replicas themselves determine which of them are current; see [`fallback`].
//!
//! A slow ref listing is also sent to the next replica; see [`super::hedge`]. Debug rules apply to
//! each try; see [`super::debug_rules`].
//!
//! The start of each response is buffered, so that a read can still fail over to another replica.
//!
//! A short response is buffered completely, which hides a fileserver failure from the client. A
//! long one starts streaming after 64 KiB or one second. This adds a little latency to the first
//! byte in exchange for fewer client-visible errors.

mod fallback;
mod faults;
mod inspect;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use trued_db::routing::{ReadReplica, Route};
use trued_model::debug_rule::ReadKind;
use trued_model::fleet::Health;
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_model::routing_rules::Reader;
use trued_model::wire::RpcErrorCode;
use trued_model::wire::read::{FailureKind, Frame, GitFailure, RefState};
use trued_rpc::{AgentClient, CallError, ErrorClass, Frames, GitReadOptions};
use trued_runtime::telemetry::metrics::router::RouterMetrics;

use super::balancer::{self, ReadPreference};
use super::debug_rules::{DebugEffect, SelectedRules};
use super::diagnosis::{Failures, SuspectReplicas};
use super::health_tracker::{HealthTracker, RequestGuard};
use super::hedge::{Hedger, Race};
use super::read_context::ReadContext;
use super::replay::ReplayableBody;
use super::rule_store::RuleStore;
use crate::health_tracker::RequestOutcome;
use faults::ReplicaFault;

pub use faults::ReplicaFaults;

/// Pause after the first round over all replicas. It doubles after each round.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// How long a read is retried if no replica is expected to return soon. Covers a route that was
/// read while the repository was being created, renamed or adopted.
const UNAVAILABLE_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of tries for one request, over all replicas and rounds.
pub const MAX_TRIES: u32 = 16;
/// Maximum size in bytes of a request that fits in socket buffers. A larger request can stall or
/// break the connection to a healthy agent, so its transport errors do not count against the
/// fileserver.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;
/// Maximum pause in an agent's response. Git sends a keepalive every five seconds while it prepares
/// a pack, and an agent sends one more often while a read is queued.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Read configuration.
#[derive(Debug, Clone)]
pub struct ReadSettings {
    /// The rack whose replicas are preferred, or empty for none.
    pub rack: String,
    /// Maximum time to the first byte of a read.
    pub deadline: Duration,
    /// Timeout for one replica while others remain to be tried.
    pub per_try_timeout: Duration,
    /// Load average, in thousandths, at which a fileserver is tried last.
    pub max_load_average: i64,
}

/// Routes reads to replicas.
#[derive(Debug)]
pub struct ReadRouter {
    /// Read configuration.
    pub settings: ReadSettings,
    /// Agent client.
    pub agents: AgentClient,
    /// Tracks fileserver health.
    pub health_tracker: Arc<HealthTracker>,
    /// Hedges ref listings, unless hedging is disabled.
    pub hedger: Option<Hedger>,
    /// Replicas to try last.
    pub suspects: Arc<SuspectReplicas>,
    /// Rules set by operators.
    pub rules: Arc<RuleStore>,
    /// Router metrics.
    pub metrics: Arc<RouterMetrics>,
    /// Source of jitter.
    pub rng: Arc<Rng>,
}

/// Why a read could not start.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request is invalid on every replica.
    #[error("{0}")]
    InvalidRequest(String),
    /// No replica is currently readable.
    #[error("no replica of this repository is available: {0}")]
    NoReplica(ReplicaFaults),
    /// The database is down, and the replicas cannot prove which refs are current.
    #[error(
        "the database is down, and too few replicas of this repository agree on its current refs: \
         try again"
    )]
    CurrentRefsUnknown,
    /// The repository has in-sync replicas, but the routing rules select none of them.
    #[error("the routing rules allow no in-sync replica for this read; see `trued route explain`")]
    ExcludedByRules,
    /// The retry budget is exhausted.
    #[error("too many reads are being retried")]
    RetryBudgetExhausted,
    /// The client has reached its share of a limit on the agents. Contains an agent's message.
    #[error("{0}")]
    OverShare(String),
    /// The agents have no capacity for any client.
    #[error("the fileservers are busy (agent.max_concurrent_reads); try again later")]
    Busy,
}

impl ReadError {
    /// Returns whether the state of the repository's replicas caused the error, rather than load or
    /// a failed connection.
    #[must_use]
    pub fn concerns_replicas(&self) -> bool {
        match self {
            Self::NoReplica(faults) => !faults.are_all_failed_calls(),
            Self::CurrentRefsUnknown => true,
            _ => false,
        }
    }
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
    /// Every replica tried failed or shed the read. The buffered output contains the reason.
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
        f.debug_struct("ResponseStream")
            .field("request_guard", &self.request_guard)
            .finish_non_exhaustive()
    }
}

impl ResponseStream {
    /// Returns the next block, or `None` when git has exited successfully. An empty block is a
    /// keepalive, not the end.
    ///
    /// # Errors
    /// Fails if git fails, the connection to the agent breaks, or no data arrives for 90 seconds.
    /// The kind is [`io::ErrorKind::ResourceBusy`] if the agent shed the read.
    pub async fn next_block(&mut self) -> io::Result<Option<Bytes>> {
        match tokio::time::timeout(IDLE_TIMEOUT, self.frames.next()).await {
            Ok(Some(Ok(Frame::Data(block)))) => Ok(Some(block)),
            Ok(Some(Ok(Frame::Exit(Err(failure))))) if failure.kind == FailureKind::Overloaded => {
                self.suspects.diagnose(self.id, &self.failures, false);
                Err(io::Error::new(io::ErrorKind::ResourceBusy, failure.reason))
            }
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
            Ok(None) | Err(_) => Err(io::Error::other(format!(
                "{} stopped sending data",
                self.replica.endpoint.name
            ))),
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

impl TryOutcome {
    /// Describes the outcome for the log of a debug rule.
    fn describe(&self) -> String {
        let size = |head: &[Bytes]| head.iter().map(Bytes::len).sum::<usize>();
        match self {
            Self::Served(head) => format!("served {} bytes", size(head)),
            Self::Streaming(head, _) => format!("streaming after {} bytes", size(head)),
            Self::GitFailed(_, failure) => format!("git failed: {}", failure.reason),
            Self::Inconclusive => "no response".to_owned(),
            Self::CallFailed(error) => error.to_string(),
        }
    }
}

/// A try that has reached its first frame, an error or its deadline.
struct OpenedTry {
    replica: ReadReplica,
    effect: DebugEffect,
    /// Time to the first output, if there is any. A keepalive is not output.
    latency: Option<Duration>,
    /// `None` if a debug rule kept the request from being sent.
    call: Option<AgentCall>,
}

/// A request to an agent.
struct AgentCall {
    request_guard: RequestGuard,
    small_request: bool,
    /// Whether a debug rule delayed the request.
    delayed: bool,
    timeout: Duration,
    until: Instant,
    /// All frames, including the first.
    response: Result<Frames, CallError>,
}

/// The replicas that remain in a round.
struct Round<'a> {
    replicas: VecDeque<ReadReplica>,
    /// A backup request to the first of them, kept because the request that it raced has failed.
    backup: Option<BoxFuture<'a, OpenedTry>>,
}

/// The state of a request across rounds.
struct PendingRead<'a> {
    context: &'a ReadContext,
    request: &'a GitReadOptions,
    replay: Option<ReplayableBody>,
    deadline: Instant,
    kind: ReadKind,
    debug_rules: SelectedRules,
    /// The request's packets, if a debug rule selected the read.
    packets: Vec<String>,
    tries: u32,
    /// The authoritative refs, according to the route of the current round.
    refs: Option<RefState>,
    /// Whether the current round met a failure that may end by itself, such as a restart.
    may_recover: bool,
    faults: ReplicaFaults,
    /// The error to report instead of `faults`, such as an agent's limit.
    error: Option<ReadError>,
}

impl PendingRead<'_> {
    /// Returns the error for a read that no replica served.
    fn give_up(&mut self, route: &Route) -> ReadError {
        self.error.take().unwrap_or_else(|| {
            let faults = std::mem::take(&mut self.faults).with_unreadable(route);
            tracing::warn!(
                repository.id = route.id.0,
                tries = self.tries,
                %faults,
                "no replica could serve the read"
            );
            ReadError::NoReplica(faults)
        })
    }

    /// Records a failed call. Returns whether the same replica may succeed in another round.
    fn record_call_error(&mut self, replica: &ReadReplica, error: &CallError) -> bool {
        self.faults.record(replica, ReplicaFault::from(error));
        if let Some(message) = error.over_share_message() {
            self.error = Some(ReadError::OverShare(message.to_owned()));
        } else if error.is_busy() {
            self.error = Some(ReadError::Busy);
        }
        let is_retryable = error.class() == ErrorClass::Retry;
        self.may_recover |= is_retryable && replica.health != Health::Offline;
        is_retryable
    }

    fn may_try_at(&self, time: Instant) -> bool {
        self.tries < MAX_TRIES && time < self.deadline
    }
}

impl ReadRouter {
    /// Starts a read. `replay` is the request body, or `None` for the advertisement.
    /// `resolve_route` refreshes the route between rounds; if it fails, the previous route is used.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn begin<F, E>(
        &self,
        mut route: Arc<Route>,
        resolve_route: impl Fn() -> F,
        context: &ReadContext,
        request: &GitReadOptions,
        replay: Option<ReplayableBody>,
    ) -> Result<StartedRead, ReadError>
    where
        F: Future<Output = Result<Option<Arc<Route>>, E>>,
    {
        self.agents.budget().deposit();
        let kind = inspect::kind(request, replay.as_ref());
        let debug_rules =
            self.rules.debug.select(&context.repository, &context.client.user, kind, &self.rng);
        let packets =
            inspect::describe(request, replay.as_ref().filter(|_| !debug_rules.is_empty()));
        let mut read = PendingRead {
            kind,
            debug_rules,
            packets,
            context,
            request,
            replay,
            deadline: Instant::now() + self.settings.deadline,
            tries: 0,
            refs: None,
            may_recover: false,
            faults: ReplicaFaults::default(),
            error: None,
        };
        let grace_end = Instant::now() + UNAVAILABLE_GRACE;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            read.may_recover = false;
            let current = if route.is_fallback {
                Box::pin(self.find_current(&route, &context.client)).await.map(Arc::new)
            } else {
                Some(Arc::clone(&route))
            };
            if let Some(current) = current {
                if let Some((head, rest)) = self.run_round(&current, &mut read).await? {
                    return Ok(StartedRead { head, rest, tries: read.tries });
                }
            } else {
                read.error = Some(ReadError::CurrentRefsUnknown);
            }
            let pause = self.rng.jitter(backoff);
            let next_round = Instant::now() + pause;
            if !read.may_try_at(next_round) || (!read.may_recover && next_round >= grace_end) {
                return Err(read.give_up(&route));
            }
            tokio::time::sleep(pause).await;
            if read.tries > 0 {
                backoff *= 2;
            }
            // Another replica may have caught up, or an address may have changed.
            match resolve_route().await {
                Ok(Some(found)) => route = found,
                Ok(None) => return Err(read.give_up(&route)),
                Err(_) => {}
            }
        }
    }

    /// Tries each replica at most once. Returns `None` if another round may succeed.
    async fn run_round<'a>(
        &'a self,
        route: &Route,
        read: &mut PendingRead<'a>,
    ) -> Result<Option<(Vec<Bytes>, Remainder)>, ReadError> {
        let replicas = self.order(route, read.context)?;
        read.refs = route.refs;
        let (mut failures, mut rejection, mut shed) = (Failures::default(), None, None);
        let (mut retryable, mut is_retry) = (replicas.is_empty(), read.tries > 0);
        let mut round = Round { replicas: replicas.into(), backup: None };
        while let Some(replica) = round.replicas.pop_front() {
            let now = Instant::now();
            // Two replicas can have the same corruption, so a third is tried too, unless it is
            // offline.
            if !read.may_try_at(now)
                || (failures.are_shared()
                    && !self.health_tracker.snapshot(replica.fileserver, now).may_try)
            {
                break;
            }
            let last = round.replicas.is_empty()
                || read.replay.as_ref().is_some_and(ReplayableBody::is_streamed);
            let body = read.replay.as_mut().map(ReplayableBody::body);
            if matches!(body, Some(None)) {
                // The request was too large to buffer, and the previous try consumed it.
                retryable = false;
                break;
            }
            if std::mem::take(&mut is_retry)
                && rejection.is_none()
                && round.backup.is_none()
                && !self.agents.budget().try_withdraw()
            {
                return Err(ReadError::RetryBudgetExhausted);
            }
            read.tries += 1;
            let until = self.try_deadline(read.deadline, last && !failures.are_shared());
            let opening = match round.backup.take() {
                Some(backup) => backup,
                None => self.open(route.id, &replica, read, body.flatten(), until),
            };
            let (replica, outcome) =
                self.run_try(route.id, replica, opening, read, &mut round).await;
            match outcome {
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
                    FailureKind::InvalidRequest => {
                        return Ok(Some((head, Remainder::Failed(failure.kind))));
                    }
                    FailureKind::Overloaded if read.replay.is_some() => {
                        shed = Some((head, Remainder::Failed(failure.kind)));
                    }
                    // An advertisement cannot carry a message.
                    FailureKind::Overloaded => {
                        read.error = Some(ReadError::OverShare(failure.reason));
                    }
                    // The agent has flagged the replica, and the request is not at fault.
                    FailureKind::WrongRefs => {
                        read.faults.record(&replica, ReplicaFault::Invalid);
                        self.suspects.insert(route.id, replica.fileserver);
                    }
                    kind => {
                        read.faults.record(&replica, ReplicaFault::CallFailed);
                        // An advertisement has no client input to reject.
                        rejection =
                            read.replay.is_some().then_some((head, Remainder::Failed(kind)));
                        failures.push(&replica, failure);
                    }
                },
                TryOutcome::Inconclusive => read.faults.record(&replica, ReplicaFault::CallFailed),
                TryOutcome::CallFailed(CallError::Rejected(error))
                    if error.code == RpcErrorCode::BadRequest =>
                {
                    return Err(ReadError::InvalidRequest(error.message));
                }
                TryOutcome::CallFailed(error) => {
                    retryable |= read.record_call_error(&replica, &error);
                    if error.class() == ErrorClass::Fatal {
                        return Err(read.give_up(route));
                    }
                    is_retry = error.class() == ErrorClass::Retry || error.is_fileserver_fault();
                }
            }
        }
        self.suspects.diagnose(route.id, &failures, false);
        // Another round would add load to the replicas that shed the read.
        let response = shed.or(rejection);
        if response.is_some() || retryable { Ok(response) } else { Err(read.give_up(route)) }
    }

    /// Returns the replicas in the order to try them. Fails if the routing rules exclude them all.
    fn order(&self, route: &Route, context: &ReadContext) -> Result<Vec<ReadReplica>, ReadError> {
        let tiers = if let Some(pinned) = &context.route_override {
            let is_pinned = |replica: &ReadReplica| replica.endpoint.name == pinned.fileserver;
            Some(vec![route.replicas.iter().position(is_pinned).into_iter().collect()])
        } else {
            let reader = Reader { repository: &context.repository, user: &context.client.user };
            let tiers = self.rules.tiers(reader, &route.replicas, &self.rng);
            let selects_none = tiers.as_ref().is_some_and(|tiers| tiers.iter().all(Vec::is_empty));
            if selects_none && !route.replicas.is_empty() {
                return Err(ReadError::ExcludedByRules);
            }
            tiers
        };
        let now = Instant::now();
        let preference = ReadPreference {
            rack: &self.settings.rack,
            max_load_average: self.settings.max_load_average,
            tiers: tiers.as_deref(),
        };
        let mut order = balancer::order(
            route.id,
            &route.replicas,
            |id| self.health_tracker.snapshot(id, now),
            preference,
        );
        order.preferred.sort_by_cached_key(|index| {
            route
                .replicas
                .get(*index)
                .is_some_and(|replica| self.suspects.contains(route.id, replica.fileserver, now))
        });
        Ok(order
            .preferred
            .iter()
            .chain(&order.last_resort)
            .filter_map(|index| route.replicas.get(*index).cloned())
            .collect())
    }

    /// Returns the deadline of one try. The last replica gets all remaining time, and others get
    /// the per-try timeout.
    fn try_deadline(&self, deadline: Instant, last: bool) -> Instant {
        if last { deadline } else { deadline.min(Instant::now() + self.settings.per_try_timeout) }
    }

    /// Completes the try on `primary`, and hedges it if it is the first try of a listing. Returns
    /// the outcome and the replica that it is from.
    async fn run_try<'a>(
        &'a self,
        id: RepositoryId,
        primary: ReadReplica,
        opening: BoxFuture<'a, OpenedTry>,
        read: &mut PendingRead<'a>,
        round: &mut Round<'a>,
    ) -> (ReadReplica, TryOutcome) {
        let started = Instant::now();
        let hedger = self.hedger.as_ref().filter(|_| read.kind == ReadKind::List);
        let next = round.replicas.front().filter(|next| {
            read.tries == 1 && hedger.is_some() && {
                let snapshot = self.health_tracker.snapshot(next.fileserver, started);
                snapshot.may_try && !snapshot.busy
            }
        });
        let race = if let (Some(hedger), Some(next)) = (hedger, next) {
            let (last, read) = (round.replicas.len() == 1, &mut *read);
            let start_backup = move || {
                let body = read.replay.as_mut().and_then(ReplayableBody::body);
                self.open(id, next, read, body, self.try_deadline(read.deadline, last))
            };
            hedger.race(opening, start_backup, |opened| opened.latency.is_some()).await
        } else {
            Race::Primary(opening.await, None)
        };
        let mut lost_race = false;
        let OpenedTry { replica, effect, latency, call } = match race {
            Race::Primary(opened, backup) => {
                if backup.is_some() {
                    self.metrics.count_hedge("lost");
                }
                round.backup = backup.filter(|_| opened.latency.is_none());
                opened
            }
            Race::Backup(opened) => {
                self.metrics.count_hedge("won");
                lost_race = read.debug_rules.effect(&primary.endpoint.name).delay.is_zero();
                // The primary has not failed, so it remains available if the backup does.
                round.replicas.pop_front();
                round.replicas.push_back(primary.clone());
                opened
            }
        };
        if let (Some(hedger), Some(latency)) = (hedger, latency) {
            hedger.record_latency(latency);
        }
        let outcome = if let Some(call) = call {
            self.finish_call(id, &replica, call).await
        } else {
            self.metrics.count_read_attempt("injected");
            TryOutcome::Inconclusive
        };
        if lost_race && matches!(outcome, TryOutcome::Served(_) | TryOutcome::Streaming(..)) {
            self.health_tracker.record_lost_race(primary.fileserver, Instant::now());
        }
        if !effect.rules.is_empty() {
            tracing::info!(
                rules = ?effect.rules,
                repository.id = id.0,
                fileserver.name = replica.endpoint.name,
                client = %read.context.client,
                elapsed = ?started.elapsed(),
                outcome = outcome.describe(),
                "debug rule: read result"
            );
        }
        (replica, outcome)
    }

    /// Returns a future that applies the debug rules, sends the request to one replica and waits
    /// for the first frame. Dropping it cancels the request and records no failure.
    fn open<'a>(
        &'a self,
        id: RepositoryId,
        replica: &ReadReplica,
        read: &PendingRead<'a>,
        body: Option<reqwest::Body>,
        until: Instant,
    ) -> BoxFuture<'a, OpenedTry> {
        let (replica, request) = (replica.clone(), read.request);
        let refs = read.refs;
        let effect = read.debug_rules.effect(&replica.endpoint.name);
        if !effect.rules.is_empty() {
            tracing::info!(
                rules = ?effect.rules,
                repository.id = id.0,
                repository.name = read.context.repository,
                fileserver.name = replica.endpoint.name,
                client = %read.context.client,
                kind = read.kind.as_str(),
                protocol = request.protocol,
                gzip = request.gzip,
                packets = ?read.packets,
                delay = ?effect.delay,
                fails = effect.fails,
                "debug rule: read request"
            );
        }
        async move {
            let delayed = !effect.delay.is_zero();
            if delayed {
                let remaining = until.saturating_duration_since(Instant::now());
                tokio::time::sleep(effect.delay.min(remaining)).await;
            }
            let sent = Instant::now();
            if effect.fails || (delayed && sent >= until) {
                return OpenedTry { replica, effect, latency: None, call: None };
            }
            let request_guard = self.health_tracker.begin(replica.fileserver, &replica.endpoint);
            let small_request = body.as_ref().is_none_or(|body| {
                body.as_bytes().is_some_and(|bytes| bytes.len() <= SMALL_REQUEST_BYTES)
            });
            let timeout = until.saturating_duration_since(sent);
            let mut latency = None;
            let response = async {
                let mut frames = self
                    .agents
                    .read_git(&replica.endpoint, id, request, refs, body, timeout)
                    .await?;
                let first = tokio::time::timeout_at(until, frames.next()).await.ok().flatten();
                let has_output = match &first {
                    Some(Ok(Frame::Data(block))) => !block.is_empty(),
                    Some(Ok(Frame::Exit(result))) => result.is_ok(),
                    Some(Err(_)) | None => false,
                };
                latency = has_output.then(|| sent.elapsed());
                Ok::<Frames, CallError>(futures::stream::iter(first).chain(frames).boxed())
            }
            .await;
            let call =
                AgentCall { request_guard, small_request, delayed, timeout, until, response };
            OpenedTry { replica, effect, latency, call: Some(call) }
        }
        .boxed()
    }

    /// Buffers the start of a response and updates the health tracker.
    async fn finish_call(
        &self,
        id: RepositoryId,
        replica: &ReadReplica,
        call: AgentCall,
    ) -> TryOutcome {
        let AgentCall { mut request_guard, small_request, delayed, timeout, until, response } =
            call;
        let buffered = async { buffer_response(response?, until).await };
        match buffered.await {
            Ok(Buffered::Exited(head, Ok(()))) => {
                self.metrics.count_read_attempt("started");
                request_guard.end(RequestOutcome::Success);
                TryOutcome::Served(head)
            }
            Ok(Buffered::Streaming(head, frames)) => {
                self.metrics.count_read_attempt("started");
                request_guard.end(RequestOutcome::Success);
                let (replica, failures, suspects) =
                    (replica.clone(), Failures::default(), Arc::clone(&self.suspects));
                let stream = ResponseStream {
                    frames,
                    request_guard,
                    small_request,
                    id,
                    replica,
                    failures,
                    suspects,
                };
                TryOutcome::Streaming(head, Box::new(stream))
            }
            Ok(Buffered::Exited(head, Err(failure))) => {
                let is_shed = failure.kind == FailureKind::Overloaded;
                self.metrics.count_read_attempt(if is_shed { "overloaded" } else { "git-failed" });
                TryOutcome::GitFailed(head, failure)
            }
            Ok(Buffered::NoOutput) => {
                self.metrics.count_read_attempt("git-timed-out");
                TryOutcome::Inconclusive
            }
            Err(error) => {
                self.metrics.count_read_attempt(error.metric_label());
                tracing::debug!(repository.id = id.0, fileserver.name = replica.endpoint.name, %error, "read failed");
                if error.is_fileserver_fault() {
                    // A debug rule, or earlier tries of an expensive request, may have left too
                    // little time for this one.
                    let timed_out_early = matches!(error, CallError::TimedOut { .. })
                        && (delayed || timeout < self.settings.per_try_timeout / 2);
                    if timed_out_early || !small_request {
                        return TryOutcome::Inconclusive;
                    }
                    request_guard.end(RequestOutcome::Failure);
                }
                if error.is_busy() {
                    self.health_tracker.mark_busy(replica.fileserver, Instant::now());
                }
                TryOutcome::CallFailed(error)
            }
        }
    }
}

/// Maximum number of bytes to buffer. The clients of a shared fetch all buffer at the same time.
pub(crate) const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Maximum buffering time after the first data arrives.
pub(crate) const MAX_BUFFER_TIME: Duration = Duration::from_secs(1);

/// The state of a response when buffering ends.
pub(crate) enum Buffered {
    /// Git exited: its whole output and its result.
    Exited(Vec<Bytes>, Result<(), GitFailure>),
    /// Git is still running: its output so far and the remaining frames.
    Streaming(Vec<Bytes>, Frames),
    /// Git produced no output before the deadline.
    NoOutput,
}

/// Buffers the start of a response. The first frame must arrive before `until`. An empty frame
/// counts, so a queued read keeps its place in the agent's queue.
///
/// # Errors
/// Fails if the connection to the agent breaks while buffering.
pub(crate) async fn buffer_response(
    mut frames: Frames,
    mut until: Instant,
) -> Result<Buffered, CallError> {
    let (mut head, mut size) = (Vec::new(), 0);
    while size < MAX_BUFFERED_BYTES {
        let Ok(Some(frame)) = tokio::time::timeout_at(until, frames.next()).await else { break };
        match frame? {
            Frame::Exit(result) => return Ok(Buffered::Exited(head, result)),
            Frame::Data(block) => {
                if head.is_empty() {
                    until = Instant::now() + MAX_BUFFER_TIME;
                }
                size += block.len();
                head.push(block);
            }
        }
    }
    Ok(if head.is_empty() { Buffered::NoOutput } else { Buffered::Streaming(head, frames) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;

    /// Buffers blocks of the given sizes, followed by `last` and then by silence.
    async fn buffer(
        sizes: &[usize],
        last: Option<Result<Frame, CallError>>,
    ) -> Result<Buffered, CallError> {
        let frames: Vec<_> =
            sizes.iter().map(|size| Ok(Frame::Data(vec![1; *size].into()))).chain(last).collect();
        buffer_response(
            stream::iter(frames).chain(stream::pending()).boxed(),
            Instant::now() + Duration::from_millis(50),
        )
        .await
    }

    fn reset() -> CallError {
        CallError::Unreachable { fileserver: "fs".into(), reason: "reset".into() }
    }

    #[tokio::test]
    async fn a_short_response_is_buffered_until_it_ends() {
        assert!(buffer(&[8], Some(Err(reset()))).await.is_err());
        for sizes in [&[8, 8][..], &[]] {
            let buffered = buffer(sizes, Some(Ok(Frame::Exit(Ok(()))))).await;
            assert!(
                matches!(buffered, Ok(Buffered::Exited(head, Ok(()))) if head.len() == sizes.len())
            );
        }
    }

    #[tokio::test]
    async fn a_long_response_streams_once_the_buffer_is_full() {
        let buffered = buffer(&[MAX_BUFFERED_BYTES / 2; 3], Some(Err(reset()))).await;
        assert!(matches!(buffered, Ok(Buffered::Streaming(head, _)) if head.len() == 2));
    }

    #[tokio::test]
    async fn a_slow_response_streams_and_a_silent_one_times_out() {
        assert!(matches!(buffer(&[1], None).await, Ok(Buffered::Streaming(..))));
        assert!(matches!(buffer(&[], None).await, Ok(Buffered::NoOutput)));
    }

    #[tokio::test(start_paused = true)]
    async fn keepalives_start_a_response_and_do_not_prolong_buffering() {
        let keepalives = stream::repeat(()).then(|()| async {
            tokio::time::sleep(MAX_BUFFER_TIME * 3 / 4).await;
            Ok(Frame::Data(Bytes::new()))
        });
        let buffered = buffer_response(keepalives.boxed(), Instant::now() + MAX_BUFFER_TIME).await;
        assert!(matches!(buffered, Ok(Buffered::Streaming(head, _)) if head.len() == 2));
    }
}
