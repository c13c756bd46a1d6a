//! Routes a read: tries replicas in turn until one responds, then streams that response.
//!
//! A round tries each replica at most once, and the [`verdict`] on each failed try decides whether
//! another round follows.
//!
//! A fileserver failure counts toward marking the fileserver offline, and the retry spends retry
//! budget. A git failure does neither, because the request may have caused it; see
//! [`super::diagnosis`]. No retry follows the first byte sent to the client.
//!
//! A replica that sends keepalives instead of output is hung or slow. The first one is left
//! at the timeout of its try. Later ones are awaited, because all may be equally slow.
//!
//! A read that an agent sheds is not a failure of either kind: the next replica is tried, and
//! nothing is recorded against the first.
//!
//! Each try carries the authoritative checksum, and an agent refuses to list refs that it cannot
//! verify. If all refuse and the checksum has changed meanwhile, the read starts again. While the
//! database is down, the replicas themselves determine which of them are current; see [`fallback`].
//!
//! A slow ref listing is also sent to the next replica; see [`super::hedge`]. Debug rules apply to
//! each try; see [`super::debug_rules`].

mod buffer;
mod context;
mod fallback;
mod faults;
mod inspect;
mod silence;
mod stream;
mod tries;
mod verdict;

use std::collections::VecDeque;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tower::retry::budget::Budget as _;
use trued_db::serving::routing::{ReadReplica, Route};
use trued_model::backoff::Backoff;
use trued_model::debug_rule::ReadKind;
use trued_model::id::RepositoryId;
use trued_model::rng::Rng;
use trued_model::routing_rules::Reader;
use trued_model::wire::RpcErrorCode;
use trued_model::wire::read::{FailureKind, GitFailure, RefState};
use trued_rpc::{AgentClient, CallError, ErrorClass, GitReadOptions};

use crate::balancer::{self, ReadPreference};
use crate::debug_rules::SelectedRules;
use crate::diagnosis::{Failures, ReplicaRead, SuspectReplicas, Workload};
use crate::health_tracker::HealthTracker;
use crate::hedge::Hedger;
use crate::metrics::ReplicaMetrics;
use crate::replay::ReplayableBody;
use crate::rule_store::RuleStore;
use buffer::KeepalivePolicy;
use faults::ReplicaFault;
use tries::{OpenedTry, TimeLimit, TryOutcome};
use verdict::{Outlook, TryCost, Verdict};

pub use context::ReadContext;
pub use faults::ReplicaFaults;
pub use silence::Silence;
pub use stream::ResponseStream;

/// Pause between rounds over all replicas. The read's deadline bounds it.
const BACKOFF: Backoff = Backoff::uncapped(Duration::from_millis(250));
/// How long a read is retried if no replica is expected to return soon. Covers a route that was
/// read while the repository was being created, renamed or adopted.
const UNAVAILABLE_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of tries for one request, over all replicas and rounds.
pub const MAX_TRIES: u32 = 16;
/// Maximum size in bytes of a request that fits in socket buffers. A larger request can stall or
/// break the connection to a healthy agent, so its transport errors do not count against the
/// fileserver.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone)]
pub struct ReadSettings {
    /// The rack whose replicas are preferred, or empty for none.
    pub rack: String,
    /// Maximum time to the first byte of a read.
    pub deadline: Duration,
    /// Timeout for one replica while others remain to be tried.
    pub per_try_timeout: Duration,
    /// Load average, in thousandths, at which a fileserver is tried last.
    pub max_load_thousandths: i64,
}

/// Routes reads to replicas.
#[derive(Debug)]
pub struct ReadRouter {
    pub settings: ReadSettings,
    pub agents: AgentClient,
    pub health_tracker: Arc<HealthTracker>,
    /// Hedges ref listings, unless hedging is disabled.
    pub hedger: Option<Hedger>,
    /// Replicas to try last.
    pub suspects: Arc<SuspectReplicas>,
    /// Rules set by operators.
    pub rules: Arc<RuleStore>,
    pub metrics: ReplicaMetrics,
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
        "the database is down, and too few replicas of this repository agree on its current state: \
         try again"
    )]
    CurrentRefsUnknown,
    /// The repository has in-sync replicas, but the routing rules select none of them.
    #[error("the routing rules allow no in-sync replica for this read; see `trued repo route`")]
    ExcludedByRules,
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
    /// Every replica tried failed or shed the read. For a Git client, the buffered output contains
    /// the reason too.
    Failed(GitFailure),
    /// Git is still running.
    Streaming(Box<ResponseStream>),
}

/// A [`StartedRead`] whose number of tries is not yet final.
struct Response {
    head: Vec<Bytes>,
    rest: Remainder,
}

/// One pass over the replicas.
struct Round<'a> {
    /// The replicas that remain.
    replicas: VecDeque<ReadReplica>,
    /// A backup request to the first of them, kept because the request that it raced has failed.
    backup: Option<BoxFuture<'a, OpenedTry>>,
    failures: Failures,
    /// The best outlook of any try so far.
    outlook: Outlook,
    next_try: TryCost,
    /// The response of the last replica on which git failed, in case no other serves the read.
    rejection: Option<Response>,
    /// Likewise, of the last replica that shed the read.
    shed: Option<Response>,
}

impl Round<'_> {
    fn new(replicas: Vec<ReadReplica>, earlier_tries: u32) -> Self {
        Self {
            outlook: if replicas.is_empty() { Outlook::Doubtful } else { Outlook::Hopeless },
            next_try: if earlier_tries == 0 { TryCost::Free } else { TryCost::RetryBudget },
            replicas: replicas.into(),
            backup: None,
            failures: Failures::default(),
            rejection: None,
            shed: None,
        }
    }

    fn record(&mut self, verdict: Verdict) {
        self.outlook = self.outlook.max(verdict.outlook);
        self.next_try = verdict.next_try;
    }

    /// Records that the request cannot be sent again, so a replica that recovers is of no use.
    fn record_consumed_body(&mut self) {
        if self.outlook <= Outlook::MayRecover {
            self.outlook = Outlook::Hopeless;
        }
    }

    /// A backup request has already been sent, and an exhausted budget must not replace git's
    /// rejection with a vaguer error.
    fn needs_retry_budget(&self) -> bool {
        self.next_try == TryCost::RetryBudget && self.backup.is_none() && self.rejection.is_none()
    }

    /// Returns the limit for the replica that was just taken. The last one that can be tried gets
    /// all the time, unless the failures of the others suggest that it will fail too.
    fn time_limit(&self, read: &PendingRead<'_>) -> TimeLimit {
        // A streamed body can be sent only once.
        let can_fail_over = !self.replicas.is_empty()
            && !read.replay.as_ref().is_some_and(ReplayableBody::is_streamed);
        if can_fail_over || self.failures.are_shared() {
            TimeLimit::PerTry
        } else {
            TimeLimit::WholeRead
        }
    }
}

/// The state of a request across rounds.
struct PendingRead<'a> {
    context: &'a ReadContext,
    request: &'a GitReadOptions,
    replay: Option<ReplayableBody>,
    deadline: Instant,
    kind: ReadKind,
    workload: Workload,
    keepalive_policy: KeepalivePolicy,
    debug_rules: SelectedRules,
    /// The request's packets, if a debug rule selected the read.
    packets: Vec<String>,
    tries: u32,
    /// The authoritative refs, according to the route of the current round.
    refs: Option<RefState>,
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

    fn record_call_error(&mut self, replica: &ReadReplica, error: &CallError) {
        self.faults.record(replica, ReplicaFault::from(error));
        if let Some(message) = error.over_share_message() {
            self.error = Some(ReadError::OverShare(message.to_owned()));
        } else if error.is_busy() {
            self.error = Some(ReadError::Busy);
        } else {
            return;
        }
        self.context.silence.excuse();
    }

    /// Whether the request was too large to buffer, and a try has consumed it.
    fn is_body_consumed(&self) -> bool {
        self.replay.as_ref().is_some_and(ReplayableBody::is_consumed)
    }

    fn may_try_at(&self, time: Instant) -> bool {
        self.tries < MAX_TRIES && time < self.deadline
    }
}

impl ReadRouter {
    /// Starts a read. `replay` is the request body, or `None` for the advertisement.
    /// `resolve_route` refreshes the route between rounds; if it fails, the previous route is used.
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
        let packets = if debug_rules.is_empty() {
            Vec::new()
        } else {
            inspect::describe(request, replay.as_ref())
        };
        // A content query may take long, and wait in a queue, before it has any output.
        let keepalive_policy = if kind == ReadKind::Content {
            KeepalivePolicy::ExtendDeadline
        } else {
            KeepalivePolicy::KeepDeadline
        };
        let mut read = PendingRead {
            kind,
            workload: inspect::workload(kind, replay.as_ref()),
            keepalive_policy,
            debug_rules,
            packets,
            context,
            request,
            replay,
            deadline: Instant::now() + self.settings.deadline,
            tries: 0,
            refs: None,
            faults: ReplicaFaults::default(),
            error: None,
        };

        let grace_end = Instant::now() + UNAVAILABLE_GRACE;
        let mut retry = 0;
        loop {
            let current = if route.is_fallback {
                self.find_current(&route, &context.client).await.map(Arc::new)
            } else {
                Some(Arc::clone(&route))
            };
            let outlook = if let Some(current) = current {
                match self.run_round(&current, &mut read).await? {
                    Break(Response { head, rest }) => {
                        return Ok(StartedRead { head, rest, tries: read.tries });
                    }
                    Continue(outlook) => outlook,
                }
            } else {
                read.error = Some(ReadError::CurrentRefsUnknown);
                Outlook::Doubtful
            };

            if outlook == Outlook::Hopeless {
                // A replica that a repair has moved on can verify its refs only with a newer route.
                if read.faults.has_invalid()
                    && !read.is_body_consumed()
                    && read.may_try_at(Instant::now())
                    && let Ok(Some(found)) = resolve_route().await
                    && found.refs != route.refs
                {
                    route = found;
                    continue;
                }
                return Err(read.give_up(&route));
            }

            let pause = self.rng.jitter(BACKOFF.delay(retry));
            let next_round = Instant::now() + pause;
            let is_worthwhile = outlook > Outlook::Doubtful || next_round < grace_end;
            if !is_worthwhile || !read.may_try_at(next_round) {
                return Err(read.give_up(&route));
            }
            tokio::time::sleep(pause).await;
            if read.tries > 0 {
                retry += 1;
            }
            // Another replica may have caught up, or an address may have changed.
            match resolve_route().await {
                Ok(Some(found)) => route = found,
                Ok(None) => return Err(read.give_up(&route)),
                // Retry with the previous route.
                Err(_) => {}
            }
        }
    }

    /// Tries each replica at most once. Returns the response for the client, or the outlook for
    /// another round.
    async fn run_round<'a>(
        &'a self,
        route: &Route,
        read: &mut PendingRead<'a>,
    ) -> Result<ControlFlow<Response, Outlook>, ReadError> {
        let replicas = self.order(route, read.context, read.workload)?;
        read.refs = route.refs;

        let mut round = Round::new(replicas, read.tries);
        while let Some(replica) = self.next_replica(read, &mut round) {
            let opening = self.start_try(route.id, &replica, read, &mut round)?;
            let (replica, outcome) =
                self.run_try(route.id, replica, opening, read, &mut round).await;
            match self.judge(route, &replica, outcome, read, &mut round)? {
                Break(response) => return Ok(Break(response)),
                Continue(verdict) => round.record(verdict),
            }
        }

        self.suspects.record_unserved(route.id, &round.failures);
        // Another round would add load to the replicas that shed the read.
        Ok(round.shed.or(round.rejection).map_or(Continue(round.outlook), Break))
    }

    /// Takes the replica to try next, or returns `None` if the round is over.
    fn next_replica(&self, read: &PendingRead<'_>, round: &mut Round<'_>) -> Option<ReadReplica> {
        let replica = round.replicas.pop_front()?;
        let now = Instant::now();
        if !read.may_try_at(now) {
            return None;
        }
        // Two replicas can have the same corruption, so a third is tried too, unless it is offline.
        if round.failures.are_shared()
            && !self.health_tracker.snapshot(replica.fileserver, now).may_try
        {
            return None;
        }
        if read.is_body_consumed() {
            round.record_consumed_body();
            return None;
        }
        Some(replica)
    }

    /// Pays for a try, and returns its request: the backup request, if one is under way.
    fn start_try<'a>(
        &'a self,
        id: RepositoryId,
        replica: &ReadReplica,
        read: &mut PendingRead<'a>,
        round: &mut Round<'a>,
    ) -> Result<BoxFuture<'a, OpenedTry>, ReadError> {
        if round.needs_retry_budget() && !self.agents.budget().withdraw() {
            // Retries at an agent's limit also spend the budget, and are no failure.
            return Err(read.error.take().unwrap_or(ReadError::RetryBudgetExhausted));
        }
        read.tries += 1;
        let limit = round.time_limit(read);
        let body = read.replay.as_mut().and_then(ReplayableBody::body);
        Ok(round.backup.take().unwrap_or_else(|| self.open(id, replica, read, body, limit)))
    }

    /// Records the outcome of a try. Returns the response for the client, or the verdict if the
    /// read goes on. Fails if no replica could do better.
    fn judge(
        &self,
        route: &Route,
        replica: &ReadReplica,
        outcome: TryOutcome,
        read: &mut PendingRead<'_>,
        round: &mut Round<'_>,
    ) -> Result<ControlFlow<Response, Verdict>, ReadError> {
        match outcome {
            TryOutcome::Served(head) => {
                let served = ReplicaRead { repository: route.id, workload: read.workload, replica };
                self.suspects.record_served(served, &round.failures);
                Ok(Break(Response { head, rest: Remainder::Complete }))
            }
            TryOutcome::Streaming(head, mut stream) => {
                stream.failures = std::mem::take(&mut round.failures);
                Ok(Break(Response { head, rest: Remainder::Streaming(stream) }))
            }
            TryOutcome::GitFailed(head, failure) => {
                let response = Response { head, rest: Remainder::Failed(failure.clone()) };
                match failure.kind {
                    FailureKind::BadBody => Err(ReadError::InvalidRequest(failure.reason)),
                    FailureKind::InvalidRequest => Ok(Break(response)),
                    _ => {
                        self.record_git_failure(route.id, replica, failure, response, read, round);
                        Ok(Continue(Verdict::FAIL_OVER))
                    }
                }
            }
            TryOutcome::NoOutput { was_alive: true }
                if read.keepalive_policy == KeepalivePolicy::KeepDeadline =>
            {
                read.faults.record(replica, ReplicaFault::CallFailed);
                // The request may be as slow on every replica.
                read.keepalive_policy = KeepalivePolicy::ExtendDeadline;
                Ok(Continue(Verdict::SLOW))
            }
            TryOutcome::NoOutput { .. } | TryOutcome::Inconclusive => {
                read.faults.record(replica, ReplicaFault::CallFailed);
                Ok(Continue(Verdict::FAIL_OVER))
            }
            TryOutcome::CallFailed(CallError::Rejected(error))
                if error.code == RpcErrorCode::BadRequest =>
            {
                Err(ReadError::InvalidRequest(error.message))
            }
            TryOutcome::CallFailed(error) => {
                read.record_call_error(replica, &error);
                if error.class() == ErrorClass::Fatal {
                    return Err(read.give_up(route));
                }
                Ok(Continue(Verdict::of_call(&error, replica.health)))
            }
        }
    }

    /// Records a failure of git after which another replica may succeed.
    fn record_git_failure(
        &self,
        id: RepositoryId,
        replica: &ReadReplica,
        failure: GitFailure,
        response: Response,
        read: &mut PendingRead<'_>,
        round: &mut Round<'_>,
    ) {
        match failure.kind {
            FailureKind::Overloaded if read.replay.is_some() => round.shed = Some(response),
            // An advertisement cannot carry a message.
            FailureKind::Overloaded => read.error = Some(ReadError::OverShare(failure.reason)),
            // The request is not at fault, and the agent has flagged the replica if it is damaged.
            FailureKind::WrongRefs => {
                read.faults.record(replica, ReplicaFault::Invalid);
                self.suspects.insert(id, replica.fileserver);
            }
            _ => {
                read.faults.record(replica, ReplicaFault::CallFailed);
                // "Not found" must not replace the error of a replica that may have the object.
                let is_absent =
                    read.kind == ReadKind::Content && failure.kind == FailureKind::UnknownObject;
                if !is_absent || round.rejection.is_none() {
                    // An advertisement has no client input to reject.
                    round.rejection = read.replay.is_some().then_some(response);
                }
                round.failures.push(replica, failure);
            }
        }
    }

    /// Returns the replicas in the order to try them. Fails if the routing rules exclude them all.
    fn order(
        &self,
        route: &Route,
        context: &ReadContext,
        workload: Workload,
    ) -> Result<Vec<ReadReplica>, ReadError> {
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
            max_load_thousandths: self.settings.max_load_thousandths,
            tiers: tiers.as_deref(),
        };
        let snapshot = |id| self.health_tracker.snapshot(id, now);
        let mut order = balancer::order(route.id, &route.replicas, snapshot, preference);
        // The sort is stable, so it only moves the suspects to the end.
        order.preferred.sort_by_cached_key(|index| {
            let replica = route.replicas.get(*index)?;
            Some(self.suspects.rank(ReplicaRead { repository: route.id, workload, replica }, now))
        });
        let indexes = order.preferred.iter().chain(&order.last_resort);
        Ok(indexes.filter_map(|index| route.replicas.get(*index).cloned()).collect())
    }
}
