//! One try of a read: the request to one replica, its backup request and its debug rules.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use trued_db::serving::routing::ReadReplica;
use trued_model::debug_rule::ReadKind;
use trued_model::id::RepositoryId;
use trued_model::wire::read::{FailureKind, Frame, GitFailure};
use trued_rpc::{CallError, Frames};

use super::buffer::{Buffered, KeepalivePolicy, buffer_response, skip_keepalives};
use super::faults::ReplicaFault;
use super::{PendingRead, ReadRouter, ResponseStream, Round, SMALL_REQUEST_BYTES};
use crate::debug_rules::DebugEffect;
use crate::diagnosis::{Failures, ReplicaRead, Workload};
use crate::failure_detector::CallOutcome;
use crate::health_tracker::RequestGuard;
use crate::hedge::Race;
use crate::metrics::{HedgeLabel, ReadTryLabel};
use crate::replay::ReplayableBody;

/// The result of one try.
pub(super) enum TryOutcome {
    Served(Vec<Bytes>),
    Streaming(Vec<Bytes>, Box<ResponseStream>),
    GitFailed(Vec<Bytes>, GitFailure),
    /// The agent responded, but git had no output in time.
    NoOutput {
        /// Whether the agent sent keepalives.
        was_alive: bool,
    },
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
            Self::NoOutput { .. } => "no output".to_owned(),
            Self::Inconclusive => "no response".to_owned(),
            Self::CallFailed(error) => error.to_string(),
        }
    }
}

/// How long a try may wait for output.
#[derive(Debug, Clone, Copy)]
pub(super) enum TimeLimit {
    /// The per-try timeout, which leaves time for other replicas.
    PerTry,
    /// The deadline of the read, and beyond it while the replica is alive.
    WholeRead,
}

/// A try that has reached its first frame, an error or its deadline.
pub(super) struct OpenedTry {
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
    /// How long the agent sent keepalives.
    alive_for: Duration,
    /// All frames after the keepalives.
    response: Result<Frames, CallError>,
}

impl ReadRouter {
    /// Completes the try on `primary`, and hedges it if it is the first try of a listing. Returns
    /// the outcome and the replica that it is from.
    pub(super) async fn run_try<'a>(
        &'a self,
        id: RepositoryId,
        primary: ReadReplica,
        opening: BoxFuture<'a, OpenedTry>,
        read: &mut PendingRead<'a>,
        round: &mut Round<'a>,
    ) -> (ReadReplica, TryOutcome) {
        let started = Instant::now();
        let hedger = self.hedger.as_ref().filter(|_| read.kind == ReadKind::List);
        let is_healthy = |replica: &ReadReplica| {
            let snapshot = self.health_tracker.snapshot(replica.fileserver, started);
            snapshot.may_try && !snapshot.busy
        };

        let race = if read.tries == 1
            && let Some(hedger) = hedger
            && let Some(next) = round.replicas.front()
            && is_healthy(next)
        {
            let limit =
                if round.replicas.len() == 1 { TimeLimit::WholeRead } else { TimeLimit::PerTry };
            let read = &mut *read;
            let start_backup = move || {
                let body = read.replay.as_mut().and_then(ReplayableBody::body);
                self.open(id, next, read, body, limit)
            };
            hedger.race(opening, start_backup, |opened| opened.latency.is_some()).await
        } else {
            Race::Primary(opening.await, None)
        };

        let mut lost_race = false;
        let OpenedTry { replica, effect, latency, call } = match race {
            Race::Primary(opened, backup) => {
                if backup.is_some() {
                    self.metrics.count_hedge(HedgeLabel::Lost);
                }
                // The backup is still needed only if the primary produced no output.
                round.backup = backup.filter(|_| opened.latency.is_none());
                opened
            }
            Race::Backup(opened) => {
                self.metrics.count_hedge(HedgeLabel::Won);
                // An injected delay does not count against the fileserver.
                lost_race = read.debug_rules.effect(&primary.endpoint.name).delay.is_zero();
                // The primary has not failed, so it remains available if the backup does.
                round.replicas.pop_front();
                round.replicas.push_back(primary.clone());
                opened
            }
        };

        if let Some(hedger) = hedger
            && let Some(latency) = latency
        {
            hedger.record_latency(latency);
        }

        let outcome = if let Some(call) = call {
            // The time that a live replica worked does not count against the other replicas.
            read.deadline += call.alive_for;
            let had_time = !call.delayed && call.timeout >= self.settings.per_try_timeout / 2;
            let is_fair = had_time && call.small_request;
            let outcome = self.finish_call(id, read.workload, &replica, call).await;
            if matches!(outcome, TryOutcome::NoOutput { .. }) {
                round.failures.timeouts.extend(is_fair.then(|| replica.clone()));
            } else if latency.is_some_and(|latency| latency > self.settings.per_try_timeout / 2) {
                // This replica was slow too, so the request explains the timeouts.
                round.failures.timeouts.clear();
            }
            outcome
        } else {
            self.metrics.count_read_attempt(ReadTryLabel::Injected);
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
    pub(super) fn open<'a>(
        &'a self,
        id: RepositoryId,
        replica: &ReadReplica,
        read: &PendingRead<'a>,
        body: Option<reqwest::Body>,
        limit: TimeLimit,
    ) -> BoxFuture<'a, OpenedTry> {
        self.suspects.record_start(ReplicaRead {
            repository: id,
            workload: read.workload,
            replica,
        });
        let (until, keepalive_policy) = match limit {
            TimeLimit::PerTry => {
                let timeout = Instant::now() + self.settings.per_try_timeout;
                (read.deadline.min(timeout), read.keepalive_policy)
            }
            TimeLimit::WholeRead => (read.deadline, KeepalivePolicy::ExtendDeadline),
        };
        let replica = replica.clone();
        let request = read.request;
        let refs = read.refs;
        let silence = read.context.silence.clone();
        let effect = read.debug_rules.effect(&replica.endpoint.name);
        if !effect.rules.is_empty() {
            log_debugged_request(id, &replica, read, &effect);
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
            let mut alive_for = Duration::ZERO;
            let response = async {
                let mut frames = self
                    .agents
                    .read_git(&replica.endpoint, id, request, refs, body, timeout)
                    .await?
                    .inspect(move |_| silence.interrupt())
                    .boxed();
                let first = skip_keepalives(&mut frames, until, keepalive_policy).await;
                alive_for = first.alive_for;
                latency = is_output(first.frame.as_ref()).then(|| sent.elapsed());
                Ok::<Frames, CallError>(match first.frame {
                    Some(frame) => futures::stream::iter([frame]).chain(frames).boxed(),
                    None => futures::stream::empty().boxed(),
                })
            }
            .await;

            let call = AgentCall {
                request_guard,
                small_request,
                delayed,
                timeout,
                until,
                alive_for,
                response,
            };
            OpenedTry { replica, effect, latency, call: Some(call) }
        }
        .boxed()
    }

    /// Buffers the start of a response and updates the health tracker.
    async fn finish_call(
        &self,
        id: RepositoryId,
        workload: Workload,
        replica: &ReadReplica,
        call: AgentCall,
    ) -> TryOutcome {
        let AgentCall {
            mut request_guard,
            small_request,
            delayed,
            timeout,
            until,
            alive_for,
            response,
        } = call;
        let buffered = match response {
            Ok(frames) => buffer_response(frames, until).await,
            Err(error) => Err(error),
        };
        match buffered {
            Ok(Buffered::Exited(head, Ok(()))) => {
                self.metrics.count_read_attempt(ReadTryLabel::Started);
                request_guard.end(CallOutcome::Success);
                TryOutcome::Served(head)
            }
            Ok(Buffered::Streaming(head, frames)) => {
                self.metrics.count_read_attempt(ReadTryLabel::Started);
                request_guard.end(CallOutcome::Success);
                let replica = replica.clone();
                let failures = Failures::default();
                let suspects = Arc::clone(&self.suspects);
                let stream = ResponseStream {
                    frames,
                    request_guard,
                    small_request,
                    id,
                    workload,
                    replica,
                    failures,
                    suspects,
                };
                TryOutcome::Streaming(head, Box::new(stream))
            }
            Ok(Buffered::Exited(head, Err(failure))) => {
                if failure.kind == FailureKind::Hung {
                    self.suspects.record_hang(ReplicaRead { repository: id, workload, replica });
                }
                let is_shed = failure.kind == FailureKind::Overloaded;
                let label =
                    if is_shed { ReadTryLabel::Overloaded } else { ReadTryLabel::GitFailed };
                self.metrics.count_read_attempt(label);
                TryOutcome::GitFailed(head, failure)
            }
            Ok(Buffered::NoOutput) => {
                self.metrics.count_read_attempt(ReadTryLabel::GitTimedOut);
                TryOutcome::NoOutput { was_alive: !alive_for.is_zero() }
            }
            Err(error) => {
                self.metrics.count_read_attempt(ReadTryLabel::CallFailed(&error));
                tracing::debug!(
                    repository.id = id.0,
                    fileserver.name = replica.endpoint.name,
                    %error,
                    "read failed"
                );
                if error.is_fileserver_fault() {
                    // A debug rule, or earlier tries of an expensive request, may have left too
                    // little time for this one.
                    let timed_out_early = matches!(error, CallError::TimedOut { .. })
                        && (delayed || timeout < self.settings.per_try_timeout / 2);
                    if timed_out_early || !small_request {
                        return TryOutcome::Inconclusive;
                    }
                    request_guard.end(CallOutcome::Failure);
                }
                // A request that is too large to send twice cannot fail over, but its retry can.
                if !small_request && ReplicaFault::from(&error) == ReplicaFault::Invalid {
                    self.suspects.insert(id, replica.fileserver);
                }
                if error.is_busy() {
                    self.health_tracker.mark_busy(replica.fileserver, Instant::now());
                }
                TryOutcome::CallFailed(error)
            }
        }
    }
}

/// A keepalive and a failure are not output.
fn is_output(frame: Option<&Result<Frame, CallError>>) -> bool {
    match frame {
        Some(Ok(Frame::Data(block))) => !block.is_empty(),
        Some(Ok(Frame::Exit(result))) => result.is_ok(),
        Some(Err(_)) | None => false,
    }
}

fn log_debugged_request(
    id: RepositoryId,
    replica: &ReadReplica,
    read: &PendingRead<'_>,
    effect: &DebugEffect,
) {
    tracing::info!(
        rules = ?effect.rules,
        repository.id = id.0,
        repository.name = read.context.repository,
        fileserver.name = replica.endpoint.name,
        client = %read.context.client,
        kind = read.kind.as_str(),
        protocol = read.request.protocol,
        gzip = read.request.gzip,
        packets = ?read.packets,
        delay = ?effect.delay,
        fails = effect.fails,
        "debug rule: read request"
    );
}
