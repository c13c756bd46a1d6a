//! Handles one push from its request to its status report.

use super::access::AccessCheck;
use super::batch::{self, QueueOutcome};
use super::commands::{self, CommandsError, ParsedRequest, ReceivePackRequest, RequestLimits};
use super::commit::CommitOutcome;
use super::fanout::{self, FanoutError, ReplicaSink, fan_out};
use super::pktline::{PacketError, PktLineReader};
use super::policy::pre_receive::HookResult;
use super::queue::QueuedPush;
use super::report::{StatusReport, keepalive, sanitize_reason, side_band_message};
use super::snapshot::PushSnapshot;
use super::upload::{PackUpload, StagedReplicas, UploadError, discard_staged};
use super::waiting;
use super::{DATABASE_DOWN_MESSAGE, PushContext, PushCoordinator, PushError, PushResult, policy};
use bytes::Bytes;
use futures::StreamExt as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::{pushes, route_leases};
use trued_model::client::Client;
use trued_model::fleet::Repository;
use trued_model::goal::GoalEvent;
use trued_model::push::{RejectReason, quorum};
use trued_model::wire::push::{RefCommand, RefName};
use trued_runtime::body::{ByteStream, drain, drain_up_to};
use trued_runtime::memory::{Reservation, hold};

pub(super) mod first_push;

/// Metric outcome for a push that is invalid or not permitted.
const OUTCOME_REJECTED: &str = "refused";
/// Metric outcome for a push that failed temporarily through no fault of the client.
const OUTCOME_UNAVAILABLE: &str = "unavailable";
/// Metric outcome for a push whose client has reached its share of a limit.
const OUTCOME_OVERLOADED: &str = "overloaded";
/// Rejection reason for a push whose client disconnected.
const CLIENT_GONE_MESSAGE: &str = "the client disconnected";
/// Size budget per command, enough for the packet header, two object IDs and a long name.
const BYTES_PER_COMMAND: usize = 512;
/// Memory in bytes for inflating a request and splitting it into lines.
const PARSER_MEMORY: usize = 384 * 1024;
/// Extra lifetime of the hook's grant to read objects, to allow for clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(30);

/// Serves `git-receive-pack`. Dropping the future before the body ends cancels the push.
///
/// # Errors
/// Fails if the repository does not exist, or the request is invalid or interrupted.
pub async fn receive_pack(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    body: ByteStream,
) -> Result<PushResult, PushError> {
    let span = tracing::info_span!("router.push", repository.id = %context.repository, pusher = context.client.user);
    receive(coordinator, context, body).instrument(span).await
}

async fn receive(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    body: ByteStream,
) -> Result<PushResult, PushError> {
    let started = Instant::now();
    let snapshot = match PushSnapshot::read(coordinator, context.repository).await {
        Ok(Some(snapshot)) => snapshot,
        Ok(None) => return Err(PushError::NotFound),
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot route push");
            return reject_unavailable(coordinator, &context.client, DATABASE_DOWN_MESSAGE, body)
                .await;
        }
    };
    let mut memory = reserve_parser(coordinator, &context.client)?;
    let mut reader = PktLineReader::new(body);
    let parsed = match commands::read(
        &mut reader,
        snapshot.repository.object_format,
        request_limits(coordinator),
        &mut memory,
    )
    .await
    {
        Ok(parsed) => parsed,
        Err(error) => return reject_unparsable(coordinator, reader, &error, memory).await,
    };
    let memory = Arc::new(memory);
    let result = match parsed {
        ParsedRequest::Probe => Ok(PushResult::complete("0000")),
        ParsedRequest::Rejected(request, reason) => Ok(drain_and_reject(
            coordinator,
            reader.rest(),
            &request,
            (OUTCOME_REJECTED, &reason),
            started,
        )
        .await),
        ParsedRequest::Push(request) => {
            push(coordinator, &snapshot, request, reader.rest(), context, started, &memory).await
        }
    };
    result.map(|result| result.holding(memory))
}

/// Starts the reservation that covers a push until its task has ended and its report is sent.
fn reserve_parser(
    coordinator: &PushCoordinator,
    client: &Client,
) -> Result<Reservation, PushError> {
    coordinator.memory.reserve(client, PARSER_MEMORY).map_err(|error| {
        coordinator.metrics.rejected_early(OUTCOME_OVERLOADED);
        PushError::Unavailable(error.to_string())
    })
}

impl PushResult {
    fn holding(self, memory: impl Send + 'static) -> Self {
        Self { report: hold(self.report, memory) }
    }
}

/// Rejects a `git-receive-pack` request because pushes are unavailable. Uses a status report, since
/// git does not show the text of a transport error.
///
/// # Errors
/// Fails if the request is invalid or interrupted.
pub async fn reject_unavailable(
    coordinator: &PushCoordinator,
    client: &Client,
    reason: &str,
    body: ByteStream,
) -> Result<PushResult, PushError> {
    let started = Instant::now();
    let mut memory = reserve_parser(coordinator, client)?;
    let mut reader = PktLineReader::new(body);
    match commands::read_any_format(&mut reader, request_limits(coordinator), &mut memory).await {
        Ok(ParsedRequest::Probe) => Ok(PushResult::complete("0000")),
        Ok(ParsedRequest::Push(request) | ParsedRequest::Rejected(request, _)) => {
            Ok(drain_and_reject(
                coordinator,
                reader.rest(),
                &request,
                (OUTCOME_UNAVAILABLE, reason),
                started,
            )
            .await
            .holding(memory))
        }
        Err(error) => reject_unparsable(coordinator, reader, &error, memory).await,
    }
}

fn request_limits(coordinator: &PushCoordinator) -> RequestLimits {
    let commands = coordinator.settings.max_ref_updates;
    RequestLimits { commands, bytes: (commands * BYTES_PER_COMMAND).max(64 * BYTES_PER_COMMAND) }
}

/// Counts and reports a parse error. Drains the body first unless the connection broke.
async fn reject_unparsable(
    coordinator: &PushCoordinator,
    reader: PktLineReader,
    error: &CommandsError,
    mut memory: Reservation,
) -> Result<PushResult, PushError> {
    // The commands are gone, and a push that competed with them for memory can now finish.
    memory.shrink_to(PARSER_MEMORY);
    let is_refused = matches!(error, CommandsError::Memory(..));
    coordinator.metrics.rejected_early(if is_refused {
        OUTCOME_OVERLOADED
    } else {
        OUTCOME_REJECTED
    });
    let push_error = match error {
        // Git does not show the body of an HTTP error, so use a status report if possible.
        CommandsError::Memory(_, capabilities) if capabilities.report => {
            drain_up_to(reader.rest(), coordinator.settings.max_pack_size).await;
            let report = StatusReport::rejected(std::iter::empty(), &error.to_string());
            return Ok(PushResult::complete(report.encode(*capabilities)));
        }
        CommandsError::Memory(..) => PushError::Unavailable(error.to_string()),
        CommandsError::TooLarge(_) => PushError::TooLarge(error.to_string()),
        CommandsError::Malformed(_)
        | CommandsError::Packets(PacketError::Malformed | PacketError::Truncated) => {
            PushError::Malformed(error.to_string())
        }
        CommandsError::Packets(PacketError::Interrupted(cause)) => {
            return Err(PushError::from_body(cause));
        }
    };
    drain(reader.rest()).await;
    Err(push_error)
}

fn ref_names(request: &ReceivePackRequest) -> impl Iterator<Item = RefName> {
    request.commands.iter().map(|command| command.name.clone())
}

/// Drains the pack and rejects every ref, with the given metric outcome and reason.
async fn drain_and_reject(
    coordinator: &PushCoordinator,
    rest: ByteStream,
    request: &ReceivePackRequest,
    (outcome, reason): (&str, &str),
    started: Instant,
) -> PushResult {
    drain_up_to(rest, coordinator.settings.max_pack_size).await;
    tracing::info!(outcome, reason, "push rejected");
    coordinator.metrics.completed(outcome, 0, started.elapsed());
    PushResult::complete(
        StatusReport::rejected(ref_names(request), reason).encode(request.capabilities),
    )
}

/// Receives the pack, then continues in a separate task that reports to the client.
async fn push(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
    request: ReceivePackRequest,
    rest: ByteStream,
    context: &PushContext,
    started: Instant,
    memory: &Arc<Reservation>,
) -> Result<PushResult, PushError> {
    let client = &context.client;
    let mut rejected = policy::reject_protected(&request.commands, &coordinator.settings.protected);
    rejected.extend(policy::reject_hidden(&request.commands, &coordinator.settings.hidden_refs));
    if let Some((outcome, reason)) = refusal(coordinator, snapshot, false).await {
        return Ok(drain_and_reject(coordinator, rest, &request, (outcome, &reason), started).await);
    }
    let hook = coordinator.pre_receive_hook.as_ref();
    if let Some(hook) = hook.filter(|hook| !hook.needs_objects) {
        match hook.check(&snapshot.repository, &client.user, &request, None).await {
            HookResult::Accepted(hook_rejections) => rejected.extend(hook_rejections),
            HookResult::Unavailable(reason) => {
                return Ok(drain_and_reject(
                    coordinator,
                    rest,
                    &request,
                    (OUTCOME_UNAVAILABLE, &reason),
                    started,
                )
                .await);
            }
            HookResult::Rejected(reason) => {
                return Ok(drain_and_reject(
                    coordinator,
                    rest,
                    &request,
                    (OUTCOME_REJECTED, &reason),
                    started,
                )
                .await);
            }
        }
    }
    let permitted: Vec<RefCommand> = request
        .commands
        .iter()
        .filter(|command| !rejected.contains_key(&command.name))
        .cloned()
        .collect();
    if permitted.is_empty() || (request.capabilities.atomic && !rejected.is_empty()) {
        return Ok(reject_by_policy(coordinator, rest, &request, &rejected, started).await);
    }
    let (sinks, upload) = match begin_upload(coordinator, snapshot, client, &permitted).await {
        Ok(begun) => begun,
        Err((outcome, reason)) => {
            let rejection = (outcome, reason.as_str());
            return Ok(drain_and_reject(coordinator, rest, &request, rejection, started).await);
        }
    };
    drop(permitted);
    let _buffers = match coordinator.memory.reserve(client, fanout::memory_for(sinks.len())) {
        Ok(buffers) => buffers,
        Err(error) => {
            upload.abort(coordinator);
            let rejection = (OUTCOME_OVERLOADED, &*error.to_string());
            return Ok(drain_and_reject(coordinator, rest, &request, rejection, started).await);
        }
    };
    let settings = &coordinator.settings;
    let rest = if request.has_pack() { rest } else { futures::stream::empty().boxed() };
    let sent = fan_out(rest, sinks, upload.needed, settings.stall_timeout, settings.max_pack_size);
    let bytes = match sent.await {
        // Git sends an empty pack rather than none, so zero bytes is an error.
        Ok(0) if request.has_pack() => {
            upload.abort(coordinator);
            coordinator.metrics.completed(OUTCOME_REJECTED, 0, started.elapsed());
            let report = StatusReport::unpack_failed(
                ref_names(&request),
                "eof before pack header was fully read",
            );
            return Ok(PushResult::complete(report.encode(request.capabilities)));
        }
        Ok(bytes) => bytes,
        Err(FanoutError::Interrupted(cause)) => {
            upload.abort(coordinator);
            coordinator.metrics.completed(OUTCOME_REJECTED, 0, started.elapsed());
            return Err(PushError::from_body(&cause));
        }
        // The replicas' responses explain why. Invalid objects are rejected before the pack ends.
        Err(FanoutError::NoReceivers) => 0,
        Err(error @ FanoutError::TooLarge(_)) => {
            upload.abort(coordinator);
            coordinator.metrics.completed(OUTCOME_REJECTED, 0, started.elapsed());
            let report = StatusReport::unpack_failed(ref_names(&request), &error.to_string());
            return Ok(PushResult::complete(report.encode(request.capabilities)));
        }
    };
    let hook_context = hook.map(|_| HookContext {
        repository: snapshot.repository.clone(),
        pusher: client.user.clone(),
    });
    let (coordinator, repository) = (Arc::clone(coordinator), snapshot.repository.clone());
    let task = PushTask {
        coordinator,
        repository,
        request,
        rejected,
        hook_context,
        access_check: context.access_check.clone(),
        upload,
        bytes,
        started,
    };
    Ok(PushResult { report: task.start(Arc::clone(memory)) })
}

/// Starts the upload on a quorum of replicas. The error is a metric outcome and a reason.
async fn begin_upload(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
    client: &Client,
    commands: &[RefCommand],
) -> Result<(Vec<ReplicaSink>, PackUpload), (&'static str, String)> {
    let (sinks, upload) = PackUpload::begin(coordinator, snapshot, client, commands, false)
        .await
        .map_err(|reason| (OUTCOME_OVERLOADED, reason))?;
    if sinks.len() >= quorum(snapshot.repository.voter_count) as usize {
        return Ok((sinks, upload));
    }
    let cause = if upload.found_busy { " (agent.max_open_pushes is reached)" } else { "" };
    upload.abort(coordinator);
    let count = sinks.len();
    let reason =
        format!("{count} replicas can accept a push{cause}, too few for a write quorum: try again");
    Err((OUTCOME_UNAVAILABLE, reason))
}

/// Returns why the repository cannot accept any push now, as a metric outcome and a reason.
pub(super) async fn refusal(
    coordinator: &PushCoordinator,
    snapshot: &PushSnapshot,
    by_server: bool,
) -> Option<(&'static str, String)> {
    if let Some(reason) = coordinator.database_unavailable() {
        return Some((OUTCOME_UNAVAILABLE, reason.to_owned()));
    }
    let reason = match pushes::blockers(&coordinator.database, snapshot.repository.id).await {
        Ok(state) => {
            if let Some(url) = state.upstream.filter(|_| !by_server) {
                return Some((OUTCOME_REJECTED, trued_db::mirrors::refusal_message(&url)));
            }
            let locked = state.lock.map(|lock| batch::write_lock_message(&lock));
            locked.or_else(|| {
                snapshot.quorum_error().inspect(|_| coordinator.metrics.quorum_missed())
            })?
        }
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot route push");
            DATABASE_DOWN_MESSAGE.to_owned()
        }
    };
    Some((OUTCOME_UNAVAILABLE, reason))
}

/// Drains the pack and reports the per-ref rejections. The other refs of an atomic push fail too.
async fn reject_by_policy(
    coordinator: &PushCoordinator,
    rest: ByteStream,
    request: &ReceivePackRequest,
    rejected: &BTreeMap<RefName, String>,
    started: Instant,
) -> PushResult {
    drain_up_to(rest, coordinator.settings.max_pack_size).await;
    let reason = rejected.values().next();
    tracing::info!(outcome = OUTCOME_REJECTED, reason, "push rejected");
    coordinator.metrics.completed(OUTCOME_REJECTED, 0, started.elapsed());
    let reason =
        |name| rejected.get(name).cloned().unwrap_or_else(|| RejectReason::Atomic.to_string());
    let refs = request
        .commands
        .iter()
        .map(|command| (command.name.clone(), Some(reason(&command.name))))
        .collect();
    PushResult::complete(StatusReport { unpack: None, refs }.encode(request.capabilities))
}

/// A push whose pack has been received.
pub(super) struct PushTask {
    pub(super) coordinator: Arc<PushCoordinator>,
    pub(super) repository: Repository,
    pub(super) request: ReceivePackRequest,
    pub(super) rejected: BTreeMap<RefName, String>,
    /// Context for the remaining hook runs: the whole push if the hook needs objects, and symbolic
    /// ref targets.
    pub(super) hook_context: Option<HookContext>,
    pub(super) access_check: Option<Arc<dyn AccessCheck>>,
    pub(super) upload: PackUpload,
    pub(super) bytes: u64,
    pub(super) started: Instant,
}

/// The repository and user to pass to the pre-receive hook.
pub(super) struct HookContext {
    repository: Repository,
    pusher: String,
}

impl HookContext {
    /// Runs the hook. If it needs objects, it gets access to those staged on one replica.
    pub(super) async fn run_hook(
        &self,
        coordinator: &PushCoordinator,
        request: &ReceivePackRequest,
        staged: &StagedReplicas,
    ) -> HookResult {
        let Some(hook) = &coordinator.pre_receive_hook else {
            return HookResult::Accepted(BTreeMap::new());
        };
        let (id, grant_lifetime) = (self.repository.id, hook.timeout + CLOCK_SKEW_ALLOWANCE);
        let participant = staged.ready.first().filter(|_| hook.needs_objects);
        let objects = participant.map(|participant| {
            coordinator.agents.pushed_objects(
                &participant.replica.endpoint,
                id,
                &participant.ingest,
                grant_lifetime,
            )
        });
        let objects = match objects.transpose() {
            Ok(objects) => objects,
            Err(error) => {
                tracing::error!(%error, "cannot create a key for the pre-receive hook");
                return HookResult::Unavailable(
                    "cannot run the pre-receive hook: try again".into(),
                );
            }
        };
        hook.check(&self.repository, &self.pusher, request, objects.as_ref()).await
    }
}

/// The result of a push, for the client and for metrics.
pub(super) struct FinishedPush {
    outcome: &'static str,
    pub(super) report: StatusReport,
    /// An additional message for the client.
    pub(super) message: Option<String>,
}

impl PushTask {
    /// Spawns the task and returns the response stream. The task keeps `memory`, because it
    /// outlives a client that disconnects.
    fn start(self, memory: Arc<Reservation>) -> ByteStream {
        let (sender, receiver) = mpsc::channel::<Bytes>(4);
        let (coordinator, capabilities, keepalive_interval) = (
            Arc::clone(&self.coordinator),
            self.request.capabilities,
            self.coordinator.settings.keepalive_interval,
        );
        let disconnected = CancellationToken::new();
        let work = async move {
            let _memory = memory;
            let result = {
                let mut work = std::pin::pin!(self.run(disconnected.clone()));
                loop {
                    tokio::select! {
                        biased;
                        result = &mut work => break result,
                        () = tokio::time::sleep(keepalive_interval) => {
                            if let Some(packet) = keepalive(capabilities) {
                                // If the channel is full, the client has keepalives pending or has
                                // disconnected.
                                let _ = sender.try_send(packet);
                            }
                            if sender.is_closed() {
                                disconnected.cancel();
                            }
                        }
                    }
                }
            };
            let side_band_message =
                result.message.as_deref().and_then(|text| side_band_message(text, capabilities));
            for packet in side_band_message.into_iter().chain([result.report.encode(capabilities)])
            {
                if sender.send(packet).await.is_err() {
                    tracing::info!(
                        outcome = result.outcome,
                        "client disconnected before receiving the push result"
                    );
                    break;
                }
            }
        };
        coordinator.tasks.spawn_once(work.in_current_span());
        let body = futures::stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|packet| (Ok(packet), receiver))
        });
        body.boxed()
    }

    /// Waits for a quorum to stage the pack, runs the hook if it needs objects, and commits the
    /// push.
    pub(super) async fn run(self, disconnected: CancellationToken) -> FinishedPush {
        let Self {
            coordinator,
            repository,
            request,
            mut rejected,
            hook_context,
            access_check,
            upload,
            bytes,
            started,
        } = self;
        let result = match upload.await_staged(&coordinator, started, &disconnected).await {
            Err(UploadError::Rejected(reason)) => pack_rejected(&request, reason),
            Err(UploadError::NoQuorum(reason)) => {
                coordinator.metrics.quorum_missed();
                rejected_result(&request, OUTCOME_UNAVAILABLE, &reason)
            }
            Err(UploadError::OverShare(reason)) => {
                rejected_result(&request, OUTCOME_OVERLOADED, &reason)
            }
            Err(UploadError::ClientGone) => {
                rejected_result(&request, OUTCOME_REJECTED, CLIENT_GONE_MESSAGE)
            }
            Ok(staged) => {
                rejected.extend(staged.rejected_commands.clone());
                let needs_objects =
                    coordinator.pre_receive_hook.as_ref().is_some_and(|hook| hook.needs_objects);
                let hook_result = match &hook_context {
                    Some(hook_context) if needs_objects => {
                        hook_context.run_hook(&coordinator, &request, &staged).await
                    }
                    _ => HookResult::Accepted(BTreeMap::new()),
                };
                match hook_result {
                    HookResult::Accepted(hook_rejections) => {
                        rejected.extend(hook_rejections);
                        let push = QueuedPush {
                            request: request.clone(),
                            rejected,
                            hook_checked: hook_context.as_ref().map(|_| BTreeMap::new()),
                            access_check,
                            staged,
                            disconnected,
                            alone: false,
                        };
                        let (id, hook_context) = (repository.id, hook_context.as_ref());
                        let outcome = waiting::commit(&coordinator, id, push, hook_context).await;
                        queue_result(&coordinator, &request, outcome)
                    }
                    HookResult::Unavailable(reason) => {
                        discard_staged(&coordinator, repository.id, staged.ready);
                        rejected_result(&request, OUTCOME_UNAVAILABLE, &reason)
                    }
                    HookResult::Rejected(reason) => {
                        discard_staged(&coordinator, repository.id, staged.ready);
                        rejected_result(&request, OUTCOME_REJECTED, &reason)
                    }
                }
            }
        };
        // The push is closed, so this wait delays no other push.
        if result.report.refs.iter().any(|(_, rejection)| rejection.is_none()) {
            route_leases::wait_for_outdated(&coordinator.database, repository.id).await;
        }
        tracing::info!(
            outcome = result.outcome,
            bytes,
            duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
            "push finished"
        );
        coordinator.metrics.completed(result.outcome, bytes, started.elapsed());
        result
    }
}

/// Reports a pack that the replicas rejected. `reason` is the error from `git index-pack`.
fn pack_rejected(request: &ReceivePackRequest, reason: String) -> FinishedPush {
    if request.shallow && reason.contains("did not receive expected object") {
        let hint = "the server lacks history behind this shallow clone; run `git fetch --unshallow` and \
             push again";
        let message = Some(format!("{reason}\n{hint}"));
        return FinishedPush {
            message,
            ..rejected_result(request, OUTCOME_REJECTED, "shallow update not allowed")
        };
    }
    FinishedPush {
        outcome: OUTCOME_REJECTED,
        report: StatusReport::unpack_failed(ref_names(request), &reason),
        message: Some(reason),
    }
}

fn rejected_result(
    request: &ReceivePackRequest,
    outcome: &'static str,
    reason: &str,
) -> FinishedPush {
    FinishedPush {
        outcome,
        report: StatusReport::rejected(ref_names(request), reason),
        message: None,
    }
}

/// Builds the result of a push that has left the write queue.
fn queue_result(
    coordinator: &PushCoordinator,
    request: &ReceivePackRequest,
    outcome: QueueOutcome,
) -> FinishedPush {
    match outcome {
        QueueOutcome::Finished(outcome, refs) => build_result(coordinator, outcome, refs),
        QueueOutcome::NoChange(refs) => {
            let any_accepted = refs.iter().any(|(_, reason)| reason.is_none());
            let outcome = if any_accepted { "committed" } else { OUTCOME_REJECTED };
            FinishedPush { outcome, report: StatusReport { unpack: None, refs }, message: None }
        }
        QueueOutcome::Rejected(reason) => rejected_result(request, OUTCOME_REJECTED, &reason),
        QueueOutcome::Unavailable(reason) => rejected_result(request, OUTCOME_UNAVAILABLE, &reason),
        QueueOutcome::ClientGone => rejected_result(request, OUTCOME_REJECTED, CLIENT_GONE_MESSAGE),
    }
}

/// Builds the result of a push that was opened.
fn build_result(
    coordinator: &PushCoordinator,
    commit_outcome: CommitOutcome,
    validated: Vec<(RefName, Option<String>)>,
) -> FinishedPush {
    let reject_all = |reason: &str| -> Vec<(RefName, Option<String>)> {
        let reason = sanitize_reason(reason);
        validated
            .iter()
            .map(|(name, rejection)| {
                (name.clone(), rejection.clone().or_else(|| Some(reason.clone())))
            })
            .collect()
    };
    let (outcome, refs, message) = match commit_outcome {
        CommitOutcome::Committed { needs_resync } => {
            if needs_resync {
                coordinator.reconcile_trigger.raise(GoalEvent::ReplicaStale);
            }
            ("committed", validated, None)
        }
        CommitOutcome::Aborted(reason) | CommitOutcome::VoteFailed(reason) => {
            ("aborted", reject_all(&reason), None)
        }
        CommitOutcome::Unknown(reason) => {
            ("unknown", reject_all("push outcome unknown"), Some(reason))
        }
    };
    FinishedPush { outcome, report: StatusReport { unpack: None, refs }, message }
}
