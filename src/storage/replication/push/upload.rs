//! Uploads a push's objects to the replicas until a quorum has staged them.
//!
//! A replica that alone rejects the objects is left out. If a quorum rejects them, the push fails
//! with git's message. If too few replicas remain because some lack objects that another has, those
//! are flagged for verification.
//!
//! A small pack travels in the request that begins the push, and its result follows in the same
//! response. The two results are handled as if they came from separate calls.
//!
//! If the client has reached its share on any replica, the whole push waits or is rejected.
//! Otherwise a client could put replicas out of sync by overloading them.

use super::snapshot::PushSnapshot;
use super::{PushCoordinator, PushSettings, quorum_advice};
use crate::failure_detector::CallOutcome;
use crate::fanout::{ReplicaSink, replica_sink};
use crate::index_relay::{IndexRelay, UploadTarget};
use crate::metrics::UploadLabel;
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::serving::pushes::PushReplica;
use trued_db::storage::inventory;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::client::Client;
use trued_model::fleet::quorum;
use trued_model::goal::GoalEvent;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::published::owner_of;
use trued_model::refusal::Refusal;
use trued_model::storage_limit;
use trued_model::wire::push::{
    Ancestry, IngestLimits, IngestRequest, IngestResult, IngestSizes, InlinePack, LfsPointer,
    RefCommand, RefMove, RefName, SelectedRefs, is_limit_exceeded, is_repository_full,
};
use trued_model::wire::query::IndexRole;
use trued_model::wire::route::Empty;
use trued_model::wire::{RpcErrorCode, calls, scope};
use trued_rpc::{CallControl, CallError, UnreadIngest};
use trued_runtime::body::ByteStream;
use trued_runtime::telemetry::with_causes;

/// Extra time given to a replica marked offline after a quorum has responded. The mark may be out
/// of date.
const OFFLINE_STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);

/// Pause before a client that has reached its share tries the replicas again.
const SHARE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A replica that takes part in a push.
#[derive(Debug, Clone)]
pub(super) struct PushParticipant {
    pub(super) replica: PushReplica,
    /// The agent's ingest ID for the push's objects.
    pub(super) ingest: String,
    /// The highest push epoch that the agent has seen.
    pub(super) highest_epoch: i64,
    /// The refs of the push's commands when it began on this replica.
    refs: Option<Arc<SelectedRefs>>,
}

impl PushParticipant {
    /// Returns the scope of agent calls about this replica's objects.
    pub(super) fn scope(&self, repository: RepositoryId) -> scope::Ingest {
        scope::Ingest { repository, ingest: self.ingest.clone() }
    }
}

/// A fileserver and its agent's response to the pack.
type UploadResult = (FileserverId, Result<IngestResult, CallError>);

/// Pack uploads in progress. Dropping this aborts them.
pub(super) struct PackUpload {
    repository: RepositoryId,
    participants: BTreeMap<FileserverId, PushParticipant>,
    /// The results that arrived with the response that began the push.
    finished: Vec<UploadResult>,
    calls: JoinSet<UploadResult>,
    /// The write quorum.
    pub(super) needed: usize,
    request: IngestRequest,
    targets: Vec<FileserverId>,
    readable_count: usize,
    version: i64,
    owner: String,
    /// Replicas that declined the push for lack of capacity.
    pub(super) busy_count: usize,
}

/// The result of a successful upload.
pub(super) struct StagedReplicas {
    /// Replicas that have staged the objects.
    pub(super) ready: Vec<PushParticipant>,
    /// Replicas that were offered the objects, whether or not they accepted them.
    pub(super) targets: Vec<FileserverId>,
    /// The request that the replicas received.
    request: IngestRequest,
    /// Number of replicas that have been serving reads, including unreachable ones.
    pub(super) readable_count: usize,
    /// Commands rejected by the replicas, with git's messages.
    pub(super) rejected_commands: BTreeMap<RefName, String>,
    /// What the replicas found for each move that they were asked about.
    pub(super) ancestry: BTreeMap<RefMove, Ancestry>,
    pub(super) has_objects: bool,
    /// The new pointers that any replica has found.
    pub(super) lfs_pointers: BTreeSet<LfsPointer>,
    /// The largest sizes that the replicas have measured, and the space that a quorum has.
    pub(super) sizes: IngestSizes,
    /// The repository's version before they did.
    pub(super) version: i64,
    pub(super) owner: String,
}

/// How replicas check the objects of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackChecks {
    /// With `git fsck`, the size limits and a search for new LFS pointers, as for a client's push.
    Strict,
    /// With only the search, as for an operator's ref update, which has no pack.
    LfsPointers,
    /// With none of them, as for an import.
    Lenient,
}

/// The replicas that have accepted the start of a push.
struct OpenedIngests {
    ingests: Vec<OpenedIngest>,
    /// Replicas that declined for lack of capacity.
    busy_count: usize,
}

/// A replica that has accepted the start of a push.
struct OpenedIngest {
    participant: PushParticipant,
    /// Its response to the pack, if the request contained one.
    unread: Option<UnreadIngest>,
}

/// Discards the objects of its replicas when it is dropped, as on a client disconnect.
struct DiscardGuard<'a> {
    coordinator: &'a Arc<PushCoordinator>,
    repository: RepositoryId,
    participants: Mutex<Vec<PushParticipant>>,
}

impl Drop for DiscardGuard<'_> {
    fn drop(&mut self) {
        let participants = std::mem::take(self.participants.get_mut());
        discard_staged(self.coordinator, self.repository, participants);
    }
}

/// A quorum of replicas that have staged the objects and reject the same commands.
#[derive(Debug)]
struct AgreeingReplicas {
    ready: Vec<PushParticipant>,
    rejected_commands: BTreeMap<RefName, String>,
}

/// The result of [`await_quorum`].
struct QuorumResponses<T> {
    successes: Vec<T>,
    /// The indexes of the calls that did not finish.
    late: Vec<usize>,
}

impl PackUpload {
    /// Starts an upload to each replica and returns the sinks that feed them, or none if
    /// `whole_pack` is given. Fails with a message if the client stays at its share on a replica.
    pub(super) async fn begin(
        coordinator: &Arc<PushCoordinator>,
        snapshot: &PushSnapshot,
        client: &Client,
        commands: &[RefCommand],
        moves: Vec<RefMove>,
        checks: PackChecks,
        whole_pack: Option<Bytes>,
    ) -> Result<(Vec<ReplicaSink>, Self), String> {
        let repository = snapshot.repository.id;
        let commands = commands.to_vec();
        let mut request = match checks {
            PackChecks::Strict => checked_request(&coordinator.settings, client, commands),
            PackChecks::LfsPointers => IngestRequest {
                finds_lfs_pointers: coordinator.settings.checks_lfs_pointers,
                ..unchecked_request(client, commands)
            },
            PackChecks::Lenient => unchecked_request(client, commands),
        };
        let needed = quorum(snapshot.repository.voter_count) as usize;
        request.limits.leaves_room = checks == PackChecks::Strict && snapshot.blockers.leaves_room;
        request.moves = moves;
        request.pack = whole_pack.clone().map(InlinePack);
        let OpenedIngests { ingests, busy_count } =
            begin_ingests(coordinator, snapshot, &mut request, needed).await?;
        request.pack = None;
        if ingests.len() < needed {
            coordinator.metrics.quorum_missed();
        }

        let mut sinks = Vec::new();
        let mut finished = Vec::new();
        let mut calls = JoinSet::new();
        let mut participants = BTreeMap::new();
        // The replica that responded first leads.
        for (OpenedIngest { participant, unread }, relay) in
            ingests.into_iter().zip(IndexRelay::parts())
        {
            let id = participant.replica.id;
            participants.insert(id, participant.clone());
            let shared = Arc::clone(coordinator);
            if let Some(unread) = unread {
                let mut reading = read_result(shared, participant.replica, unread).boxed();
                if let Some(result) = (&mut reading).now_or_never() {
                    finished.push(result);
                } else {
                    calls.spawn(reading.in_current_span());
                }
                continue;
            }

            let (pack, cancel) = if let Some(pack) = &whole_pack {
                (futures::stream::iter([Ok(pack.clone())]).boxed(), CancellationToken::new())
            } else {
                let (sink, pack) = replica_sink(id);
                let cancel = sink.abort_token();
                sinks.push(sink);
                (pack, cancel)
            };
            let control = upload_control(coordinator.settings.idle_timeout, cancel);
            let sending = upload_to(shared, repository, participant, relay, pack, control);
            calls.spawn(sending.in_current_span());
        }

        let targets = snapshot.writable.iter().map(|replica| replica.id).collect();
        let readable_count = snapshot.readable_count;
        let upload = Self {
            repository,
            participants,
            finished,
            calls,
            needed,
            request,
            targets,
            readable_count,
            version: snapshot.repository.version,
            owner: owner_of(&snapshot.repository.name).to_owned(),
            busy_count,
        };
        Ok((sinks, upload))
    }

    /// Returns the number of replicas that have accepted the start of the push.
    pub(super) fn replica_count(&self) -> usize {
        self.participants.len()
    }

    /// Aborts the upload and tells each replica to discard its objects.
    pub(super) fn abort(mut self, coordinator: &Arc<PushCoordinator>) {
        self.calls.abort_all();
        discard_staged(coordinator, self.repository, self.participants.into_values().collect());
    }

    /// Waits for all replicas or a client disconnect. After a quorum responds, the rest get the
    /// time elapsed since `started` or the straggler timeout, whichever is longer.
    pub(super) async fn await_staged(
        mut self,
        coordinator: &Arc<PushCoordinator>,
        started: Instant,
        disconnected: &CancellationToken,
    ) -> Result<StagedReplicas, Refusal> {
        let mut results = Vec::new();
        let mut failed = Vec::new();
        let mut straggler_deadline = None;
        loop {
            let next = async {
                if let Some(result) = self.finished.pop() {
                    return Some(Ok(result));
                }
                match straggler_deadline {
                    Some(until) => {
                        tokio::time::timeout_at(until, self.calls.join_next()).await.ok().flatten()
                    }
                    None => self.calls.join_next().await,
                }
            };
            let next = tokio::select! {
                biased;
                next = next => next,
                () = disconnected.cancelled() => {
                    self.abort(coordinator);
                    return Err(Refusal::interrupted());
                }
            };
            match next {
                Some(Ok((id, Ok(ready)))) => results.push((id, ready)),
                Some(Ok((id, Err(error)))) => failed.push((id, error)),
                // The task panicked, so its replica counts as one that did not respond.
                Some(Err(_)) => {}
                None => break,
            }
            if straggler_deadline.is_none() && results.len() >= self.needed {
                let now = Instant::now();
                let extra_time = started.elapsed().max(coordinator.settings.straggler_timeout);
                straggler_deadline = Some(now + extra_time);
            }
        }
        self.calls.abort_all();
        self.conclude(coordinator, results, &failed)
    }

    /// Chooses the replicas that continue with the push, and releases the others.
    fn conclude(
        self,
        coordinator: &Arc<PushCoordinator>,
        mut results: Vec<(FileserverId, IngestResult)>,
        failed: &[(FileserverId, CallError)],
    ) -> Result<StagedReplicas, Refusal> {
        let responded = |id| {
            results.iter().any(|(other, _)| *other == id)
                || failed.iter().any(|(other, _)| *other == id)
        };
        let late =
            self.participants.values().filter(|participant| !responded(participant.replica.id));
        for participant in late {
            // The replica did respond at first, and a slow disk is not an outage.
            coordinator.record_try(
                &participant.replica,
                UploadLabel::Late,
                CallOutcome::Inconclusive,
            );
        }
        for (id, error) in failed {
            tracing::info!(error = with_causes(error), fileserver.id = %id, "replica excluded from push");
        }

        let missing_objects = replicas_missing_objects(&results, failed, self.needed);
        results.retain(|(id, _)| !missing_objects.contains(id));
        flag_for_verification(coordinator, self.repository, missing_objects);
        let ancestry = combine_ancestry(&self.request.moves, &results);
        let sizes: Vec<_> = results.iter().map(|(_, result)| result.sizes).collect();
        let sizes = combine_sizes(&sizes, self.needed);
        let has_objects = results.iter().any(|(_, result)| result.objects > 0);
        let lfs_pointers =
            results.iter().flat_map(|(_, result)| result.lfs_pointers.clone()).collect();
        let staged = find_quorum(&self.participants, results, failed, self.needed).map(
            |AgreeingReplicas { ready, rejected_commands }| StagedReplicas {
                ready,
                targets: self.targets,
                request: self.request,
                readable_count: self.readable_count,
                rejected_commands,
                ancestry,
                has_objects,
                lfs_pointers,
                sizes,
                version: self.version,
                owner: self.owner,
            },
        );

        let used: Vec<FileserverId> = match &staged {
            Ok(staged) => staged.ready.iter().map(|participant| participant.replica.id).collect(),
            Err(_) => Vec::new(),
        };
        let unused = self
            .participants
            .into_values()
            .filter(|participant| !used.contains(&participant.replica.id));
        discard_staged(coordinator, self.repository, unused.collect());
        staged
    }
}

impl StagedReplicas {
    /// Returns the client that sent the push.
    pub(super) fn client(&self) -> &Client {
        &self.request.client
    }

    /// Returns the fileservers that have staged the objects, in ascending order.
    pub(super) fn ready_ids(&self) -> Vec<FileserverId> {
        let mut ids: Vec<_> = self.ready.iter().map(|participant| participant.replica.id).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the refs for `commands` that a replica has reported together with `checksum`.
    pub(super) fn selected_refs(
        &self,
        commands: &[RefCommand],
        checksum: Checksum,
    ) -> Option<&SelectedRefs> {
        // The replicas did not receive the commands that the policy rejected.
        if self.request.commands != commands {
            return None;
        }
        let mut reported = self.ready.iter().filter_map(|participant| participant.refs.as_deref());
        reported.find(|refs| refs.checksum == checksum)
    }

    /// Stages the objects on replicas that caught up after the upload began. Otherwise this push
    /// would leave them behind again at once. Each replica gets one try of at most
    /// `push.stall_timeout`.
    pub(super) async fn include_new_replicas(
        &mut self,
        coordinator: &Arc<PushCoordinator>,
        snapshot: &PushSnapshot,
    ) {
        let id = snapshot.repository.id;
        for replica in &snapshot.writable {
            if self.targets.contains(&replica.id) {
                continue;
            }
            self.targets.push(replica.id);
            self.readable_count = snapshot.readable_count.max(self.targets.len());
            // A quorum has validated the pack already, and completing a thin pack has enlarged it.
            let request = unchecked_request(self.client(), self.request.commands.clone());
            let opened = begin_ingest(coordinator, id, replica, &request).await;
            let Ok(OpenedIngest { participant, .. }) = opened else { continue };

            let forwarded = self.forward_pack(coordinator, id, &participant);
            match tokio::time::timeout(coordinator.settings.stall_timeout, forwarded).await {
                Ok(Ok(ingest)) if self.agrees_with(&ingest) => self.ready.push(participant),
                result => {
                    tracing::info!(
                        ?result,
                        fileserver.name = replica.endpoint.name,
                        "replica cannot join a push in progress"
                    );
                    discard_staged(coordinator, id, vec![participant]);
                }
            }
        }
    }

    /// Whether a replica rejects only commands that the quorum has rejected too.
    fn agrees_with(&self, ingest: &IngestResult) -> bool {
        ingest.rejected.iter().all(|command| self.rejected_commands.contains_key(&command.name))
    }

    /// Streams the staged pack from a ready replica to `to`.
    async fn forward_pack(
        &self,
        coordinator: &PushCoordinator,
        id: RepositoryId,
        to: &PushParticipant,
    ) -> Result<IngestResult, CallError> {
        let from = self.ready.first().ok_or(CallError::Cancelled)?;
        let agents = &coordinator.agents;
        let timeout = coordinator.settings.rpc_timeout;
        let call = calls::DownloadPushPack;
        let pack =
            agents.download_staged(call, &from.replica.endpoint, from.scope(id), timeout).await?;
        let control = upload_control(coordinator.settings.idle_timeout, CancellationToken::new());
        agents.send_pack(&to.replica.endpoint, to.scope(id), IndexRole::Lead, pack, &control).await
    }
}

/// Streams the pack to one replica and records the result.
async fn upload_to(
    coordinator: Arc<PushCoordinator>,
    id: RepositoryId,
    participant: PushParticipant,
    relay: IndexRelay,
    pack: ByteStream,
    control: CallControl,
) -> UploadResult {
    let replica = &participant.replica;
    let agents = &coordinator.agents;
    let upload =
        agents.send_pack(&replica.endpoint, participant.scope(id), relay.role(), pack, &control);
    let target = UploadTarget { agent: replica.endpoint.clone(), upload: participant.scope(id) };
    // A lead that lacks objects may also have missed LFS pointers.
    let sent = relay.run(agents, target, upload, |result| result.rejected.is_empty()).await;
    if sent.is_err() {
        // The connection to a frozen agent may outlive the call.
        control.cancel.cancel();
    }
    record_result(&coordinator, replica, sent)
}

/// Waits for a replica to check the pack that began the push, and records the result.
async fn read_result(
    coordinator: Arc<PushCoordinator>,
    replica: PushReplica,
    unread: UnreadIngest,
) -> UploadResult {
    let result = unread.read(&replica.endpoint, coordinator.settings.idle_timeout).await;
    record_result(&coordinator, &replica, result)
}

fn record_result(
    coordinator: &PushCoordinator,
    replica: &PushReplica,
    result: Result<IngestResult, CallError>,
) -> UploadResult {
    match &result {
        // Count success only now: an agent that responds but cannot store a pack has not recovered.
        Ok(_) => coordinator.record_try(replica, UploadLabel::Ready, CallOutcome::Success),
        // A client disconnect is indistinguishable from a fileserver failure here.
        Err(error) => {
            coordinator.record_try(
                replica,
                UploadLabel::CallFailed(error),
                CallOutcome::Inconclusive,
            );
        }
    }
    (replica.id, result)
}

fn checked_request(
    settings: &PushSettings,
    client: &Client,
    commands: Vec<RefCommand>,
) -> IngestRequest {
    IngestRequest {
        client: client.clone(),
        commands,
        max_bytes: settings.max_pack_size,
        skip_fsck: false,
        limits: IngestLimits {
            max_object_size: settings.max_object_size,
            max_inflated_size: settings.max_inflated_size,
            max_repository_size: settings.max_repository_size,
            leaves_room: false,
        },
        moves: Vec::new(),
        finds_lfs_pointers: settings.checks_lfs_pointers,
        pack: None,
    }
}

/// Builds a request without limits or object checks.
fn unchecked_request(client: &Client, commands: Vec<RefCommand>) -> IngestRequest {
    IngestRequest { client: client.clone(), commands, skip_fsck: true, ..IngestRequest::default() }
}

/// Returns a control that ends an upload when `cancel` fires or the agent is idle for too long.
fn upload_control(idle_timeout: Duration, cancel: CancellationToken) -> CallControl {
    CallControl { cancel, idle_timeout, progress: watch::channel(None).0 }
}

/// Runs calls, each given with its straggler timeout. Once `needed` have succeeded, the rest get
/// only that long, so a hung replica cannot delay the push further.
async fn await_quorum<T>(
    requests: Vec<(Duration, impl Future<Output = Option<T>>)>,
    needed: usize,
) -> QuorumResponses<T> {
    let mut pending = BTreeMap::new();
    let mut calls = FuturesUnordered::new();
    for (index, (straggler_timeout, call)) in requests.into_iter().enumerate() {
        pending.insert(index, straggler_timeout);
        calls.push(async move { (index, call.await) });
    }

    let mut successes = Vec::new();
    let mut quorum_at: Option<Instant> = None;
    while let Some(straggler_timeout) = pending.values().max().copied() {
        let response = match quorum_at {
            Some(since) => tokio::time::timeout_at(since + straggler_timeout, calls.next())
                .await
                .unwrap_or(None),
            None => calls.next().await,
        };
        let Some((index, response)) = response else { break };
        pending.remove(&index);
        successes.extend(response);
        if successes.len() >= needed {
            quorum_at.get_or_insert_with(Instant::now);
        }
    }
    QuorumResponses { successes, late: pending.into_keys().collect() }
}

/// Opens an ingest on each writable replica. While the client is at its share on any replica,
/// releases the others and retries for up to `push.queue_timeout`, and then returns the agent's
/// message.
async fn begin_ingests(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
    request: &mut IngestRequest,
    needed: usize,
) -> Result<OpenedIngests, String> {
    let id = snapshot.repository.id;
    let until = Instant::now() + coordinator.settings.queue_timeout;
    loop {
        let errors = Mutex::new(Vec::new());
        let guard = DiscardGuard { coordinator, repository: id, participants: Mutex::default() };
        let mut requests = Vec::new();
        for replica in &snapshot.writable {
            let straggler_timeout = if coordinator.is_offline(replica) {
                OFFLINE_STRAGGLER_TIMEOUT
            } else {
                coordinator.settings.straggler_timeout
            };
            let errors = &errors;
            let guard = &guard;
            let request = &*request;
            requests.push((straggler_timeout, async move {
                let result = begin_ingest(coordinator, id, replica, request).await;
                let opened = result.map_err(|error| errors.lock().push(error)).ok()?;
                guard.participants.lock().push(opened.participant.clone());
                Some(opened)
            }));
        }
        let QuorumResponses { successes: ingests, late } = await_quorum(requests, needed).await;
        for replica in late.into_iter().filter_map(|index| snapshot.writable.get(index)) {
            coordinator.record_try(replica, UploadLabel::Late, CallOutcome::Failure);
        }

        let errors = std::mem::take(&mut *errors.lock());
        let Some(message) = errors.iter().find_map(CallError::over_share_message) else {
            let busy_count = errors.iter().filter(|error| error.is_busy()).count();
            guard.participants.lock().clear();
            return Ok(OpenedIngests { ingests, busy_count });
        };
        drop(ingests);
        drop(guard);
        // Otherwise the other replicas would check the pack again at every retry.
        request.pack = None;
        let retry_at = Instant::now() + coordinator.rng.jitter(SHARE_RETRY_INTERVAL);
        if retry_at >= until {
            return Err(message.to_owned());
        }
        tokio::time::sleep_until(retry_at).await;
    }
}

/// Opens an ingest on one replica. Records and logs a failure.
async fn begin_ingest(
    coordinator: &PushCoordinator,
    id: RepositoryId,
    replica: &PushReplica,
    request: &IngestRequest,
) -> Result<OpenedIngest, CallError> {
    let timeout = coordinator.settings.rpc_timeout;
    match coordinator.agents.begin_push(&replica.endpoint, id, request, timeout).await {
        Ok((response, unread)) => {
            let participant = PushParticipant {
                replica: replica.clone(),
                ingest: response.ingest,
                highest_epoch: response.pushed,
                refs: response.refs.map(Arc::new),
            };
            Ok(OpenedIngest { participant, unread })
        }
        Err(error) => {
            let outcome = if error.is_fileserver_fault() {
                CallOutcome::Failure
            } else {
                CallOutcome::Inconclusive
            };
            coordinator.record_try(replica, UploadLabel::CallFailed(&error), outcome);
            // A client at its share retries, and would flood the log.
            if error.over_share_message().is_none() {
                trued_runtime::warn_or_info!(
                    error.is_fileserver_fault(),
                    error = with_causes(&error),
                    fileserver.name = replica.endpoint.name,
                    "replica did not accept push"
                );
            }
            Err(error)
        }
    }
}

/// Tells agents in the background to discard their staged objects. An unreachable agent cleans up
/// by itself.
pub(super) fn discard_staged(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    participants: Vec<PushParticipant>,
) {
    if participants.is_empty() {
        return;
    }
    let shared = Arc::clone(coordinator);
    coordinator.tasks.spawn_once(async move {
        let timeout = shared.settings.rpc_timeout;
        let discards = participants.iter().map(|participant| {
            let agent = &participant.replica.endpoint;
            shared.agents.send_within(
                calls::DiscardPush,
                agent,
                participant.scope(id),
                &Empty,
                timeout,
            )
        });
        for error in join_all(discards).await.into_iter().filter_map(Result::err) {
            tracing::debug!(error = with_causes(&error), "cannot discard staged objects");
        }
    });
}

/// If too few replicas have the needed objects, returns those that lack them. Objects that are
/// connected on one replica are valid, so the others have lost base objects, for example in a
/// snapshot restore. With a quorum this is unnecessary, because missing the push exposes them.
fn replicas_missing_objects(
    results: &[(FileserverId, IngestResult)],
    failed: &[(FileserverId, CallError)],
    needed: usize,
) -> Vec<FileserverId> {
    let fewest = results.iter().map(|(_, ready)| ready.rejected.len()).min();
    let (best, rest): (Vec<_>, Vec<_>) =
        results.iter().partition(|(_, ready)| Some(ready.rejected.len()) == fewest);
    // Without a pack, the caller may have named an unreachable object, which no replica must keep.
    let has_pack = results.iter().any(|(_, ready)| ready.bytes > ByteSize::ZERO);
    if best.is_empty() || best.len() >= needed || !has_pack {
        return Vec::new();
    }
    // Memory use varies, so a healthy replica can reach a limit that another one stays below.
    let is_suspect = |error: &CallError| {
        rejection_message(error).is_some_and(|message| {
            !is_limit_exceeded(message) && !storage_limit::is_refusal(message)
        })
    };
    let rejected = failed.iter().filter(|(_, error)| is_suspect(error)).map(|(id, _)| *id);
    rest.into_iter().map(|(id, _)| *id).chain(rejected).collect()
}

/// Ancestry follows from the object IDs, so one replica's answer suffices unless another one
/// contradicts it.
fn combine_ancestry(
    moves: &[RefMove],
    results: &[(FileserverId, IngestResult)],
) -> BTreeMap<RefMove, Ancestry> {
    let combine = |index: usize| {
        let answers = results.iter().filter_map(|(_, ready)| ready.ancestry.get(index).copied());
        let known = answers.filter(|answer| *answer != Ancestry::Unknown);
        let agreed = known.reduce(|one, other| if one == other { one } else { Ancestry::Unknown });
        agreed.unwrap_or(Ancestry::Unknown)
    };
    moves.iter().enumerate().map(|(index, change)| (change.clone(), combine(index))).collect()
}

/// Flags replicas for verification in the background.
fn flag_for_verification(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    fileservers: Vec<FileserverId>,
) {
    if fileservers.is_empty() {
        return;
    }
    let shared = Arc::clone(coordinator);
    coordinator.tasks.spawn_once(async move {
        for fileserver in fileservers {
            let flagged = inventory::request_verification(&shared.database, id, fileserver).await;
            if let Err(error) = flagged {
                tracing::warn!(
                    error = with_causes(&error),
                    fileserver.id = %fileserver,
                    "cannot flag a replica with missing objects for verification"
                );
            }
        }
        shared.reconcile_trigger.raise(GoalEvent::InventoryDrift);
    });
}

/// Returns the largest group of replicas that agree on every command, if it is a quorum.
fn find_quorum(
    participants: &BTreeMap<FileserverId, PushParticipant>,
    results: Vec<(FileserverId, IngestResult)>,
    failed: &[(FileserverId, CallError)],
    needed: usize,
) -> Result<AgreeingReplicas, Refusal> {
    if let Some(message) = failed.iter().find_map(|(_, error)| error.over_share_message()) {
        return Err(Refusal::overloaded(message.to_owned()));
    }
    let rejected =
        failed.iter().filter_map(|(_, error)| rejection_message(error)).collect::<Vec<_>>();
    // Replicas differ in size, and the largest must not go out of sync for that.
    if let Some(full) = rejected.iter().find(|message| is_repository_full(message)) {
        // Only the lead reads a large pack, and so knows that an oversized object is the cause.
        let cause = rejected
            .iter()
            .find(|message| is_limit_exceeded(message) && !is_repository_full(message));
        return Err(Refusal::invalid_pack(*cause.unwrap_or(full)));
    }

    let received = results.len();
    let mut groups: BTreeMap<Vec<RefName>, Vec<(FileserverId, IngestResult)>> = BTreeMap::new();
    for (id, ready) in results {
        let mut names: Vec<RefName> =
            ready.rejected.iter().map(|command| command.name.clone()).collect();
        names.sort();
        groups.entry(names).or_default().push((id, ready));
    }
    let largest = groups.into_values().max_by_key(Vec::len).unwrap_or_default();
    if largest.len() >= needed {
        let ready = largest.iter().filter_map(|(id, _)| participants.get(id).cloned()).collect();
        // All members reject the same refs, so the first one's reasons stand for the group.
        let rejections =
            largest.into_iter().next().map(|(_, ready)| ready.rejected).unwrap_or_default();
        let rejected_commands =
            rejections.into_iter().map(|command| (command.name, command.reason)).collect();
        return Ok(AgreeingReplicas { ready, rejected_commands });
    }

    if rejected.iter().copied().any(storage_limit::is_refusal) {
        return Err(storage_limit::lack_of_room());
    }
    let busy_count = failed.iter().filter(|(_, error)| error.is_busy()).count();
    match rejected.first() {
        Some(message) if rejected.len() >= needed || received == 0 => {
            Err(Refusal::invalid_pack(*message))
        }
        _ if busy_count > 0 && received + busy_count >= needed => Err(Refusal::overloaded(
            "the fileservers are busy (agent.max_concurrent_uploads); try again later",
        )),
        _ => Err(Refusal::unavailable(format!(
            "{received} replicas received the objects, {needed} required: {}",
            quorum_advice(failed.iter().filter_map(|(_, error)| error.disk_fault()))
        ))),
    }
}

/// Returns the agent's message if it rejected the objects as invalid.
fn rejection_message(error: &CallError) -> Option<&str> {
    match error {
        CallError::Rejected(rpc_error) if rpc_error.code == RpcErrorCode::Rejected => {
            Some(&rpc_error.message)
        }
        _ => None,
    }
}

/// Returns the largest sizes, and the space that the `needed` emptiest replicas have. One nearly
/// full fileserver therefore refuses nothing.
fn combine_sizes(sizes: &[IngestSizes], needed: usize) -> IngestSizes {
    let mut spaces: Vec<_> = sizes.iter().map(|size| size.scarce_space).collect();
    spaces.sort_unstable_by_key(|space| Reverse((space.is_none(), *space)));
    IngestSizes {
        replica: sizes.iter().map(|size| size.replica).max().unwrap_or_default(),
        staged: sizes.iter().map(|size| size.staged).max().unwrap_or_default(),
        scarce_space: spaces.into_iter().take(needed).next_back().flatten(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::fleet::{DiskState, Health, Intent, ReplicaState};
    use trued_model::grant::Endpoint;
    use trued_model::id::RackId;
    use trued_model::request_counts::RequestOutcome;
    use trued_model::wire::RpcError;
    use trued_model::wire::push::RejectedCommand;
    use trued_model::wire::push::{LIMIT_EXCEEDED, REPOSITORY_FULL};

    fn participants() -> BTreeMap<FileserverId, PushParticipant> {
        let participant = |id: i64| {
            let replica = PushReplica {
                id: FileserverId(id),
                endpoint: Endpoint {
                    name: format!("fs-{id}"),
                    url: String::new(),
                    keys: Vec::new(),
                },
                rack: RackId(id),
                zone: None,
                state: ReplicaState::Live,
                in_sync: true,
                intent: Intent::Serve,
                health: Health::Online,
                counts: true,
                root_replaced: false,
                disk_state: DiskState::Ok,
            };
            let ingest = "i".to_owned();
            (replica.id, PushParticipant { replica, ingest, highest_epoch: 0, refs: None })
        };
        (1..=3).map(participant).collect()
    }

    fn ready(id: i64, rejected_commands: &[&str]) -> (FileserverId, IngestResult) {
        let rejected_commands = rejected_commands.iter().map(|name| RejectedCommand {
            name: RefName(name.as_bytes().to_vec()),
            reason: "missing necessary objects".to_owned(),
        });
        (
            FileserverId(id),
            IngestResult {
                lfs_pointers: Vec::new(),
                bytes: ByteSize::new(1),
                objects: 1,
                rejected: rejected_commands.collect(),
                ancestry: Vec::new(),
                sizes: IngestSizes::default(),
            },
        )
    }

    fn rejected(id: i64) -> (FileserverId, CallError) {
        (FileserverId(id), RpcError::new(RpcErrorCode::Rejected, "index-pack abnormal exit").into())
    }

    #[tokio::test]
    async fn stops_waiting_for_hung_replica_after_quorum() {
        let straggler_timeout = Duration::from_millis(50);
        let response = async |hangs: bool, value: Option<u64>| {
            if hangs { std::future::pending().await } else { value }
        };
        let requests = [(false, Some(1)), (true, Some(2)), (false, Some(3))];
        let ingest_request = |(hangs, value)| (straggler_timeout, response(hangs, value));
        let QuorumResponses { successes: mut participants, late } =
            await_quorum(Vec::from(requests.map(ingest_request)), 2).await;
        participants.sort_unstable();
        assert_eq!(participants, [1, 3]);
        assert_eq!(late, [1]);
        let few = [(false, Some(1)), (false, None)].map(ingest_request);
        let responses = await_quorum(Vec::from(few), 2).await;
        assert_eq!(responses.successes, [1]);
        assert!(responses.late.is_empty());
    }

    #[test]
    fn excludes_replica_with_missing_objects() {
        let results = vec![ready(1, &[]), ready(2, &["refs/heads/a"]), ready(3, &[])];
        let AgreeingReplicas { ready, rejected_commands } =
            find_quorum(&participants(), results, &[], 2).unwrap();
        let ready: Vec<_> = ready.iter().map(|participant| participant.replica.id.0).collect();
        assert_eq!(ready, [1, 3]);
        assert_eq!(rejected_commands.len(), 0);
    }

    #[test]
    fn flags_replicas_with_missing_objects_without_quorum() {
        let lost = vec![ready(1, &["refs/heads/a"]), ready(2, &[])];
        assert_eq!(
            replicas_missing_objects(&lost, &[rejected(3)], 2),
            [FileserverId(1), FileserverId(3)]
        );
        assert_eq!(
            replicas_missing_objects(
                &[ready(1, &["refs/heads/a"]), ready(2, &[]), ready(3, &[])],
                &[],
                2
            ),
            []
        );
        let all = [ready(1, &["refs/heads/a"]), ready(2, &["refs/heads/a"])];
        assert_eq!(
            replicas_missing_objects(&all, &[rejected(3)], 2),
            [],
            "the push itself is invalid"
        );
        assert_eq!(replicas_missing_objects(&[], &[rejected(1), rejected(2), rejected(3)], 2), []);
    }

    #[test]
    fn unreachable_object_on_one_replica_flags_no_other() {
        let mut results = [ready(1, &["refs/heads/a"]), ready(2, &["refs/heads/a"]), ready(3, &[])];
        for (_, result) in &mut results {
            result.bytes = ByteSize::ZERO;
        }
        assert_eq!(replicas_missing_objects(&results, &[], 2), []);
    }

    #[test]
    fn ancestry_needs_an_answer_and_no_contradiction() {
        use Ancestry::{FastForward, Forced, Unknown};
        let moves = [RefMove { old: "a".to_owned(), new: "b".to_owned() }];
        for (answers, expected) in [
            ([None, None, None], Unknown),
            ([None, Some(Unknown), Some(FastForward)], FastForward),
            ([Some(Forced), Some(Unknown), Some(Forced)], Forced),
            ([Some(Forced), Some(FastForward), Some(FastForward)], Unknown),
        ] {
            let results = answers.map(|answer| {
                let (id, result) = ready(1, &[]);
                (id, IngestResult { ancestry: answer.into_iter().collect(), ..result })
            });
            assert_eq!(combine_ancestry(&moves, &results)[&moves[0]], expected, "{answers:?}");
        }
    }

    #[test]
    fn exceeded_limit_does_not_flag_a_replica() {
        let error = RpcError::new(RpcErrorCode::Rejected, format!("{LIMIT_EXCEEDED}memory"));
        let failed = [(FileserverId(2), error.into()), rejected(3)];
        assert_eq!(replicas_missing_objects(&[ready(1, &[])], &failed, 2), [FileserverId(3)]);
    }

    #[test]
    fn missed_quorum_names_a_disk_fault() {
        for (code, expected) in [
            (RpcErrorCode::DiskFull, "disk is full"),
            (RpcErrorCode::DiskFailing, "disk is failing"),
            (RpcErrorCode::Failed, "try again"),
        ] {
            let failed = [2, 3].map(|id| (FileserverId(id), RpcError::new(code, "/srv").into()));
            let error = find_quorum(&participants(), vec![ready(1, &[])], &failed, 2).unwrap_err();
            assert!(
                error.outcome() == RequestOutcome::Unavailable && error.reason.contains(expected)
            );
        }
    }

    #[test]
    fn missing_quorum_is_overload_only_if_the_busy_replicas_would_complete_it() {
        use RpcErrorCode::{Busy, Failed};
        for (codes, is_overload) in [([Busy, Busy, Failed], true), ([Busy, Failed, Failed], false)]
        {
            let errors = codes.map(|code| RpcError::new(code, "no").into());
            let failed: Vec<_> = (1..).map(FileserverId).zip(errors).collect();
            let error = find_quorum(&participants(), Vec::new(), &failed, 2).unwrap_err();
            assert_eq!(error.outcome() == RequestOutcome::Overloaded, is_overload, "{codes:?}");
        }
    }

    #[test]
    fn share_reached_on_one_replica_rejects_the_push() {
        let failed = [(FileserverId(3), RpcError::new(RpcErrorCode::OverShare, "share").into())];
        let result = find_quorum(&participants(), vec![ready(1, &[]), ready(2, &[])], &failed, 2);
        assert_eq!(result.err(), Some(Refusal::overloaded("share")));
    }

    #[test]
    fn size_limit_reached_on_one_replica_rejects_the_push() {
        let error = RpcError::new(RpcErrorCode::Rejected, REPOSITORY_FULL);
        let failed = [(FileserverId(3), error.into())];
        let result = find_quorum(&participants(), vec![ready(1, &[]), ready(2, &[])], &failed, 2);
        assert_eq!(result.err(), Some(Refusal::invalid_pack(REPOSITORY_FULL.to_owned())));
    }

    #[test]
    fn unanimous_command_rejection_applies() {
        let results = vec![
            ready(1, &["refs/heads/a"]),
            ready(2, &["refs/heads/a"]),
            ready(3, &["refs/heads/a"]),
        ];
        let AgreeingReplicas { ready, rejected_commands } =
            find_quorum(&participants(), results, &[], 2).unwrap();
        assert_eq!(ready.len(), 3);
        assert_eq!(rejected_commands.len(), 1);
    }

    #[test]
    fn only_quorum_rejection_invalidates_objects() {
        let entry =
            find_quorum(&participants(), vec![ready(2, &[]), ready(3, &[])], &[rejected(1)], 2);
        assert_eq!(entry.unwrap().ready.len(), 2);
        let two = find_quorum(&participants(), vec![ready(3, &[])], &[rejected(1), rejected(2)], 2);
        assert_eq!(two.err(), Some(Refusal::invalid_pack("index-pack abnormal exit")));
        let few = find_quorum(&participants(), vec![ready(3, &[])], &[rejected(1)], 2);
        assert_eq!(few.unwrap_err().outcome(), RequestOutcome::Unavailable);
    }

    #[test]
    fn space_is_scarce_only_if_no_quorum_has_room() {
        for (spaces, expected) in [
            ([Some(1), None, None], None),
            ([Some(1), None, Some(2)], Some(2)),
            ([Some(3), Some(1), Some(2)], Some(2)),
        ] {
            let sizes = spaces.map(|space| IngestSizes {
                scarce_space: space.map(ByteSize::new),
                ..IngestSizes::default()
            });
            assert_eq!(combine_sizes(&sizes, 2).scarce_space, expected.map(ByteSize::new));
        }
    }
}
