//! Receives one push: parses its commands, applies the policy and forwards its pack. A
//! [`PushTask`] then completes it.

use super::commands::{self, CommandsError, ParsedRequest, ReceivePackRequest, RequestLimits};
use super::fanout::{self, FanoutError, ReplicaSink, fan_out};
use super::outcome::{OUTCOME_OVERLOADED, OUTCOME_REJECTED, Refusal, ref_names};
use super::report::StatusReport;
use super::snapshot::PushSnapshot;
use super::task::{HookContext, PushTask};
use super::upload::{PackChecks, PackUpload};
use super::{
    DATABASE_DOWN_MESSAGE, PushContext, PushCoordinator, PushError, PushResult, batch, policy,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;
use tracing::Instrument as _;
use trued_db::mirrors;
use trued_git::pktline::{FLUSH, PacketError, PktLineReader};
use trued_model::ByteSize;
use trued_model::client::Client;
use trued_model::wire::push::{RefCommand, RefName};
use trued_runtime::body::{ByteStream, drain, drain_up_to};
use trued_runtime::memory::{Reservation, hold};

pub(super) mod first_push;

/// Size budget per command, enough for the packet header, two object IDs and a long name.
const BYTES_PER_COMMAND: usize = 512;
/// Lower bound of the size budget of all commands and shallow lines.
const MIN_COMMAND_BYTES: usize = 64 * BYTES_PER_COMMAND;
/// Memory in bytes for inflating a request and splitting it into lines.
const PARSER_MEMORY: usize = 384 * 1024;

/// Who sends a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pusher {
    Client,
    /// May also write to a mirror.
    Server,
}

/// Why the client's pack did not reach the replicas.
enum PackFailure {
    Interrupted(io::Error),
    /// Contains the reason for the report.
    Invalid(String),
}

/// Serves `git-receive-pack`. Dropping the future before the body ends cancels the push.
pub async fn receive_pack(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    body: ByteStream,
) -> Result<PushResult, PushError> {
    let span = tracing::info_span!(
        "router.push",
        repository.id = %context.repository,
        pusher = context.client.user
    );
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
    let format = snapshot.repository.object_format;
    let limits = request_limits(coordinator);
    let parsed = match commands::read(&mut reader, format, limits, &mut memory).await {
        Ok(parsed) => parsed,
        Err(error) => return reject_unparsable(coordinator, reader, &error, memory).await,
    };

    let memory = Arc::new(memory);
    let result = match parsed {
        ParsedRequest::Probe => Ok(PushResult::complete(FLUSH)),
        ParsedRequest::Rejected(request, reason) => {
            let refusal = Refusal::rejected(reason);
            Ok(drain_and_reject(coordinator, reader.rest(), &request, refusal, started).await)
        }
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
        Ok(ParsedRequest::Probe) => Ok(PushResult::complete(FLUSH)),
        Ok(ParsedRequest::Push(request) | ParsedRequest::Rejected(request, _)) => {
            let refusal = Refusal::unavailable(reason);
            let result =
                drain_and_reject(coordinator, reader.rest(), &request, refusal, started).await;
            Ok(result.holding(memory))
        }
        Err(error) => reject_unparsable(coordinator, reader, &error, memory).await,
    }
}

fn request_limits(coordinator: &PushCoordinator) -> RequestLimits {
    let commands = coordinator.settings.max_ref_updates;
    RequestLimits { commands, bytes: (commands * BYTES_PER_COMMAND).max(MIN_COMMAND_BYTES) }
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
    let lacks_memory = matches!(error, CommandsError::Memory(..));
    let outcome = if lacks_memory { OUTCOME_OVERLOADED } else { OUTCOME_REJECTED };
    coordinator.metrics.rejected_early(outcome);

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

/// Drains the pack and rejects every ref.
async fn drain_and_reject(
    coordinator: &PushCoordinator,
    rest: ByteStream,
    request: &ReceivePackRequest,
    refusal: Refusal,
    started: Instant,
) -> PushResult {
    let Refusal { outcome, reason } = refusal;
    drain_up_to(rest, coordinator.settings.max_pack_size).await;
    tracing::info!(outcome, reason, "push rejected");
    coordinator.metrics.completed(outcome, ByteSize::ZERO, started.elapsed());
    PushResult::complete(
        StatusReport::rejected(ref_names(request), &reason).encode(request.capabilities),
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
    let rejected = match apply_policy(coordinator, snapshot, client, &request).await {
        Ok(rejected) => rejected,
        Err(refusal) => {
            return Ok(drain_and_reject(coordinator, rest, &request, refusal, started).await);
        }
    };
    let permitted = policy::permitted(&request.commands, &rejected);
    if permitted.is_empty() || (request.capabilities.atomic && !rejected.is_empty()) {
        return Ok(reject_by_policy(coordinator, rest, &request, &rejected, started).await);
    }

    // The parser's memory covers what is read ahead.
    let (whole_pack, rest) = if request.has_pack() {
        fanout::read_ahead(rest, coordinator.settings.max_pack_size).await
    } else {
        (Some(Bytes::new()), rest)
    };
    let whole_size = whole_pack.as_ref().map(|pack| ByteSize::from_usize(pack.len()));
    let begun = begin_upload(coordinator, snapshot, client, &permitted, whole_pack).await;
    let (sinks, upload) = match begun {
        Ok(begun) => begun,
        Err(refusal) => {
            return Ok(drain_and_reject(coordinator, rest, &request, refusal, started).await);
        }
    };
    drop(permitted);

    let forwarded = if let Some(size) = whole_size {
        Ok(size)
    } else {
        let _buffers = match coordinator.memory.reserve(client, fanout::memory_for(sinks.len())) {
            Ok(buffers) => buffers,
            Err(error) => {
                upload.abort(coordinator);
                let refusal = Refusal::overloaded(error.to_string());
                return Ok(drain_and_reject(coordinator, rest, &request, refusal, started).await);
            }
        };
        forward_pack(coordinator, rest, sinks, upload.needed).await
    };
    let pack_size = match forwarded {
        Ok(size) => size,
        Err(failure) => {
            upload.abort(coordinator);
            coordinator.metrics.completed(OUTCOME_REJECTED, ByteSize::ZERO, started.elapsed());
            let report = match failure {
                PackFailure::Interrupted(cause) => return Err(PushError::from_body(&cause)),
                PackFailure::Invalid(reason) => {
                    StatusReport::unpack_failed(ref_names(&request), &reason)
                }
            };
            return Ok(PushResult::complete(report.encode(request.capabilities)));
        }
    };

    let hook_context = coordinator.pre_receive_hook.is_some().then(|| HookContext {
        repository: snapshot.repository.clone(),
        pusher: client.user.clone(),
    });
    let task = PushTask {
        coordinator: Arc::clone(coordinator),
        repository: snapshot.repository.id,
        request,
        rejected,
        hook_context,
        access_check: context.access_check.clone(),
        upload,
        pack_size,
        started,
    };
    Ok(PushResult { report: task.start(Arc::clone(memory)) })
}

/// Runs the checks that need no objects. Returns the rejected refs, each with its reason.
async fn apply_policy(
    coordinator: &PushCoordinator,
    snapshot: &PushSnapshot,
    client: &Client,
    request: &ReceivePackRequest,
) -> Result<BTreeMap<RefName, String>, Refusal> {
    check_writable(coordinator, snapshot, Pusher::Client)?;
    let mut rejected = policy::reject_by_name(&request.commands, &coordinator.settings);
    if let Some(hook) = &coordinator.pre_receive_hook
        && !hook.needs_objects
    {
        let result = hook.check(&snapshot.repository, &client.user, request, None).await;
        rejected.extend(result.into_rejections()?);
    }
    Ok(rejected)
}

/// Copies the client's pack to the replicas. Returns its size.
async fn forward_pack(
    coordinator: &PushCoordinator,
    pack: ByteStream,
    sinks: Vec<ReplicaSink>,
    needed: usize,
) -> Result<ByteSize, PackFailure> {
    let settings = &coordinator.settings;
    match fan_out(pack, sinks, needed, settings.stall_timeout, settings.max_pack_size).await {
        // Git sends an empty pack rather than none, so zero bytes is an error.
        Ok(ByteSize::ZERO) => {
            Err(PackFailure::Invalid("eof before pack header was fully read".to_owned()))
        }
        Ok(size) => Ok(size),
        Err(FanoutError::Interrupted(cause)) => Err(PackFailure::Interrupted(cause)),
        // The replicas' responses explain why. Invalid objects are rejected before the pack ends.
        Err(FanoutError::NoReceivers) => Ok(ByteSize::ZERO),
        Err(error @ FanoutError::TooLarge(_)) => Err(PackFailure::Invalid(error.to_string())),
    }
}

/// Starts the upload on a quorum of replicas.
async fn begin_upload(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
    client: &Client,
    commands: &[RefCommand],
    whole_pack: Option<Bytes>,
) -> Result<(Vec<ReplicaSink>, PackUpload), Refusal> {
    let inline_size = whole_pack.as_ref().map_or(0, Bytes::len);
    let _requests = coordinator
        .memory
        .reserve(client, fanout::memory_for_inline(inline_size, snapshot.writable.len()))
        .map_err(|error| Refusal::overloaded(error.to_string()))?;
    let (sinks, upload) =
        PackUpload::begin(coordinator, snapshot, client, commands, PackChecks::Strict, whole_pack)
            .await
            .map_err(Refusal::overloaded)?;
    let count = upload.replica_count();
    if count >= upload.needed {
        return Ok((sinks, upload));
    }

    let cause = if upload.found_busy { " (agent.max_open_pushes is reached)" } else { "" };
    upload.abort(coordinator);
    let reason =
        format!("{count} replicas can accept a push{cause}, too few for a write quorum: try again");
    Err(Refusal::unavailable(reason))
}

/// Fails if the repository cannot accept any push now.
pub(super) fn check_writable(
    coordinator: &PushCoordinator,
    snapshot: &PushSnapshot,
    pusher: Pusher,
) -> Result<(), Refusal> {
    if let Some(reason) = coordinator.database_unavailable() {
        return Err(Refusal::unavailable(reason));
    }
    let blockers = &snapshot.blockers;
    if pusher == Pusher::Client
        && let Some(url) = &blockers.upstream
    {
        return Err(Refusal::rejected(mirrors::refusal_message(url)));
    }
    if let Some(lock) = &blockers.lock {
        return Err(Refusal::unavailable(batch::write_lock_message(lock)));
    }
    if let Some(reason) = snapshot.quorum_error() {
        coordinator.metrics.quorum_missed();
        return Err(Refusal::unavailable(reason));
    }
    Ok(())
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
    coordinator.metrics.completed(OUTCOME_REJECTED, ByteSize::ZERO, started.elapsed());
    let refs = policy::reject_all(&request.commands, rejected);
    PushResult::complete(StatusReport { unpack: None, refs }.encode(request.capabilities))
}
