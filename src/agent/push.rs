//! The life cycle of a push on an agent: announced, receiving, ready, prepared, finished.
//!
//! Push sessions are limited in age and number. A prepared push runs in its own task, which holds
//! the push lock and always ends the transaction, whatever happens to the caller. A commit or abort
//! request, a fence, a newer push, a local timeout or shutdown ends it. Sessions are not persisted;
//! interrupted pushes are recovered at the next startup.
//!
//! The outcomes of finished pushes are kept for callers that missed the response. Outcomes pin no
//! objects and do not count towards the session limit. They are limited in age and number; the
//! oldest are evicted first.

mod record;
mod sessions;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_model::id::RepositoryId;
use trued_model::traffic::OperationOutcome;
use trued_model::wire::push::{FinishRequest, FinishResponse, PrepareRequest, Vote};
use trued_model::wire::{RpcError, RpcErrorCode};

use super::fencing::PushPurpose;
use super::server::AgentState;
use super::storage;
use super::store::OperationContext;
use sessions::ActiveBatch;

pub(super) use record::PushRecord;
pub(super) use sessions::{FinishTarget, PushDecision, PushSessions};

/// How long to wait for a previous agent's git process before leaving the repository to push
/// recovery.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(15);

/// Limits and timeouts for pushes.
#[derive(Debug, Clone, Copy)]
pub struct PushSettings {
    /// Maximum concurrent pack uploads. Further uploads wait ten seconds and are then rejected as
    /// busy. Default: 64.
    pub max_concurrent_uploads: usize,
    /// Maximum number of open push sessions. Default: 1,024.
    pub max_sessions: usize,
    /// How long an announced push waits for its pack, which the router sends immediately. Default:
    /// one minute.
    pub announce_timeout: Duration,
    /// How long a push with staged objects waits to be prepared. Default: ten minutes.
    pub ready_timeout: Duration,
    /// How long a waiting push pins the replica's old packs; release may take up to twice this
    /// time. A waiting push is indistinguishable from one whose router has died. Default: 30
    /// seconds, well below the time that a repack waits.
    pub pin_timeout: Duration,
    /// How long a push stays prepared after its vote, or after the router last renewed it. Default:
    /// ten seconds.
    pub prepare_timeout: Duration,
    /// Loose ref threshold and idle time. Above the threshold, refs are packed after a push once
    /// the repository has been idle for that time, because a new push would cancel the packing.
    /// Default: 2,000 refs, which take 50 ms to read, and ten seconds.
    pub pack_refs_after: (usize, Duration),
}

impl Default for PushSettings {
    fn default() -> Self {
        Self {
            max_concurrent_uploads: 64,
            max_sessions: 1_024,
            announce_timeout: Duration::from_mins(1),
            ready_timeout: Duration::from_mins(10),
            pin_timeout: Duration::from_secs(30),
            prepare_timeout: Duration::from_secs(10),
            pack_refs_after: (2_000, Duration::from_secs(10)),
        }
    }
}

/// Prepares a push with the rest of its batch and returns the vote. A disconnect before the vote
/// aborts the push.
///
/// # Errors
/// See [`storage::prepare`]. Also returns `StaleEpoch` if the epoch is fenced, or `NotFound` if no
/// such push is ready.
pub(super) async fn prepare(
    agent: &Arc<AgentState>,
    id: RepositoryId,
    name: &str,
    epoch: i64,
    request: PrepareRequest,
) -> Result<Vote, RpcError> {
    let batch = agent.pushes.take(id, name, &request.batched)?;
    let cancel = agent.tasks.token().child_token();
    let (vote_sender, vote_receiver) = oneshot::channel();
    let cancel_on_drop = cancel.clone().drop_guard();
    // The first push is charged for the ref transaction.
    let meter = batch.records.first().map(|record| Arc::clone(&record.meter)).unwrap_or_default();
    agent.tasks.spawn_once(
        meter
            .scope(run_push(Arc::clone(agent), batch, epoch, request, cancel, vote_sender))
            .in_current_span(),
    );
    let vote = vote_receiver.await.unwrap_or_else(|_| Err(no_result_error()));
    cancel_on_drop.disarm();
    vote
}

/// Commits or aborts a prepared push. For a limited time, a retry returns the same response.
///
/// # Errors Returns `NotFound` for an unknown push, or `Cancelled` if it has already ended another
/// way. See also [`storage::PreparedPush::commit`].
pub(super) async fn finish(
    agent: &AgentState,
    id: RepositoryId,
    name: &str,
    epoch: i64,
    request: &FinishRequest,
) -> Result<FinishResponse, RpcError> {
    let decision_sender = match agent.pushes.finish(id, name, epoch, request.commit)? {
        FinishTarget::Prepared(decision_sender) => decision_sender,
        FinishTarget::Finished(response) => return Ok(*response),
    };
    let (reply, replied) = oneshot::channel();
    decision_sender
        .send(PushDecision { commit: request.commit, reply })
        .await
        .map_err(|_| aborted_error())?;
    replied.await.unwrap_or_else(|_| Err(aborted_error()))
}

/// Drives one batch from prepare to commit or abort.
async fn run_push(
    agent: Arc<AgentState>,
    mut batch: ActiveBatch,
    epoch: i64,
    request: PrepareRequest,
    cancel: CancellationToken,
    vote_sender: oneshot::Sender<Result<Vote, RpcError>>,
) {
    let (store, id) = (Arc::clone(&agent.store), batch.id);
    let prepared = async {
        let writer = agent.epochs.push(id, epoch, PushPurpose::Prepare, &cancel).await?;
        let (prepared, vote) =
            storage::prepare(&store, id, &mut batch.staged, epoch, &request, &writer.cancel)
                .await?;
        Ok((prepared.map(|prepared| (prepared, writer)), vote))
    };
    let prepared = prepared.await;
    let (prepared, writer, vote) = match prepared.inspect_err(|error| batch.set_error(error)) {
        Ok((Some((prepared, writer)), vote)) => (prepared, writer, vote),
        result => {
            // The router may prepare these pushes again as soon as it has the response.
            drop(batch);
            return drop(vote_sender.send(result.map(|(_, vote)| vote)));
        }
    };
    let (decision_sender, decision_receiver) = mpsc::channel(1);
    batch.prepared(epoch, decision_sender);
    let vote_delivered = vote_sender.send(Ok(vote)).is_ok();
    let decision = if vote_delivered {
        wait_for_decision(&batch, decision_receiver, &writer.cancel).await
    } else {
        None
    };
    let (commit, reply) =
        decision.map_or((false, None), |decision| (decision.commit, Some(decision.reply)));
    let result = if commit { prepared.commit(&store).await } else { prepared.abort(&store).await };
    let committed = matches!(&result, Ok(response) if response.committed);
    let outcome = match &result {
        Ok(_) if committed => OperationOutcome::Ok,
        Ok(_) => OperationOutcome::Abandoned,
        Err(error) => {
            tracing::warn!(repository.id = id.0, push.epoch = epoch, %error, "failed to finish push");
            OperationOutcome::Failed
        }
    };
    batch.records.iter().for_each(|record| record.set_outcome(outcome));
    batch.complete(result.as_ref().ok().filter(|_| reply.is_some()).cloned());
    drop(writer);
    if let Some(reply) = reply {
        let _ = reply.send(result);
    }
    if committed {
        merge_small_packs(&agent, id, &cancel).await;
        pack_refs_when_idle(&agent, id, epoch, &cancel).await;
    }
}

/// Merges the packs of recent pushes, unless a repair or another merge is running or a verification
/// is due.
async fn merge_small_packs(agent: &AgentState, id: RepositoryId, cancel: &CancellationToken) {
    let store = &agent.store;
    if store.inventory.is_flagged(id) || storage::has_too_many_packs(store, id).await != Ok(true) {
        return;
    }
    let Some(writer) = agent.epochs.try_write_background(id, cancel) else { return };
    let work = OperationContext { cancel: writer.cancel.clone(), progress: Arc::new(drop) };
    if let Err(error) = storage::merge_small_packs(store, id, &work).await
        && error.code != RpcErrorCode::Cancelled
    {
        tracing::warn!(repository.id = id.0, %error, "failed to merge small packs");
    }
}

/// Packs loose refs once the repository has been idle. Only the next push waits for this, and
/// cancels it.
async fn pack_refs_when_idle(
    agent: &AgentState,
    id: RepositoryId,
    epoch: i64,
    cancel: &CancellationToken,
) {
    let (max_loose, idle_time) = agent.pushes.settings().pack_refs_after;
    let is_due = agent.store.refs.loose_count(id) > max_loose;
    if !is_due || tokio::time::timeout(idle_time, cancel.cancelled()).await.is_ok() {
        return;
    }
    // This is rejected if another push has arrived meanwhile.
    let Ok(writer) = agent.epochs.push(id, epoch, PushPurpose::Prepare, cancel).await else {
        return;
    };
    if let Err(error) = storage::pack_loose_refs(&agent.store, id, &writer.cancel).await
        && error.code != RpcErrorCode::Cancelled
    {
        tracing::warn!(repository.id = id.0, %error, "failed to pack loose refs");
    }
}

/// Waits for the decision to commit or abort. Returns `None` on a fence, a newer push, shutdown or
/// timeout.
async fn wait_for_decision(
    batch: &ActiveBatch,
    mut decision_receiver: mpsc::Receiver<PushDecision>,
    cancel: &CancellationToken,
) -> Option<PushDecision> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => None,
        decision = decision_receiver.recv() => decision,
        () = batch.abandoned() => None,
    }
}

/// Recovers the pushes that a previous agent left unfinished. Runs before the agent serves.
pub(super) async fn recover_interrupted(agent: &AgentState) {
    let interrupted = storage::interrupted_pushes(&agent.store).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list interrupted pushes");
        Vec::new()
    });
    let deadline = tokio::time::Instant::now() + ORPHAN_TIMEOUT;
    for id in interrupted {
        let writer = loop {
            match agent.epochs.try_write(id) {
                None if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                attempt => break attempt,
            }
        };
        let result = match writer {
            Some(_writer) => storage::recover_push(&agent.store, id).await,
            None => Err(RpcError::new(
                RpcErrorCode::Busy,
                "a git process started by a previous agent is still running",
            )),
        };
        if let Err(error) = result {
            tracing::warn!(repository.id = id.0, %error, "cannot recover interrupted push");
        }
    }
}

fn aborted_error() -> RpcError {
    RpcError::new(
        RpcErrorCode::Cancelled,
        "the prepared push was aborted by a fence, a timeout or shutdown",
    )
}

fn no_result_error() -> RpcError {
    RpcError::new(RpcErrorCode::Failed, "the push task ended without a result")
}

/// How long an outcome is kept.
const OUTCOME_RETENTION: Duration = Duration::from_mins(2);
/// Maximum number of outcomes: a few megabytes, enough for 130 pushes per second over the retention
/// time.
const MAX_OUTCOMES: usize = 16_384;

/// The outcome of one push.
#[derive(Debug)]
struct FinishedPush {
    id: RepositoryId,
    ingest: String,
    epoch: i64,
    /// `None` if the push ended without a commit or abort request.
    response: Option<Box<FinishResponse>>,
}

/// Recent outcomes in order of completion.
#[derive(Debug, Default)]
struct FinishedPushes {
    entries: Mutex<VecDeque<(Instant, FinishedPush)>>,
}

impl FinishedPushes {
    fn insert(&self, push: FinishedPush, now: Instant) {
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_OUTCOMES {
            entries.pop_front();
        }
        entries.push_back((now, push));
    }

    fn evict_expired(&self, now: Instant) {
        let mut entries = self.entries.lock();
        while entries
            .front()
            .is_some_and(|(since, _)| now.duration_since(*since) > OUTCOME_RETENTION)
        {
            entries.pop_front();
        }
    }

    /// Returns the outcome for a repeated or late finish request, or `None` if the push is unknown.
    fn lookup(
        &self,
        id: RepositoryId,
        ingest: &str,
        epoch: i64,
    ) -> Option<Result<FinishTarget, RpcError>> {
        let entries = self.entries.lock();
        let is_match =
            |push: &FinishedPush| push.id == id && push.ingest == ingest && push.epoch == epoch;
        let (_, push) = entries.iter().rev().find(|(_, push)| is_match(push))?;
        Some(push.response.clone().map(FinishTarget::Finished).ok_or_else(aborted_error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_by_count_and_age() {
        let (finished, start) = (FinishedPushes::default(), Instant::now());
        let id = RepositoryId(7);
        let insert = |number: usize, now| {
            finished.insert(
                FinishedPush { id, ingest: number.to_string(), epoch: 1, response: None },
                now,
            );
        };
        let contains = |number: usize| finished.lookup(id, &number.to_string(), 1).is_some();
        for number in 0..=MAX_OUTCOMES {
            insert(number, start);
        }
        assert_eq!([0, 1, MAX_OUTCOMES].map(contains), [false, true, true]);
        insert(MAX_OUTCOMES + 1, start + OUTCOME_RETENTION);
        finished.evict_expired(start + OUTCOME_RETENTION + Duration::from_secs(1));
        assert_eq!([MAX_OUTCOMES, MAX_OUTCOMES + 1].map(contains), [false, true]);
    }
}
