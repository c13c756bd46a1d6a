//! The table of open push sessions, with their state transitions and expiry.

pub(crate) mod finished;
pub(crate) mod record;

use super::{StagedObjects, Staging};
use crate::errors::{limit_error, memory_error};
use crate::settings::AgentSettings;
use crate::traffic::admission::MAX_WAITERS;
use finished::{FinishedPush, FinishedPushes};
use parking_lot::{Mutex, MutexGuard};
use record::PushRecord;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::id::RepositoryId;
use trued_model::traffic::OperationOutcome;
use trued_model::wire::push::{FinishRequest, FinishResponse, IngestRequest};
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::fair_share::{FairPermit, FairSemaphore};
use trued_runtime::memory::{MemoryBudget, Reservation};
use trued_runtime::periodic::Ticker;

/// How long the objects of an abandoned push are kept. Exceeds a wait in the write queue.
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);
/// Interval between checks for expired sessions.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a push may pause between two steps and still delay a shutdown. Its router may be dead.
const ACTIVE_PAUSE: Duration = Duration::from_secs(5);
/// How long a pack upload waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Memory in bytes for all copies of a command, without its name.
const COMMAND_MEMORY: usize = 512;
/// Number of copies of a ref name that may exist at once.
const NAME_COPIES: usize = 4;

/// All push sessions of this agent.
#[derive(Debug)]
pub(crate) struct PushSessions {
    settings: AgentSettings,
    started_at: Timestamp,
    next_id: AtomicU64,
    session_permits: FairSemaphore,
    upload_permits: FairSemaphore,
    sessions: Mutex<HashMap<String, PushSession>>,
    finished: FinishedPushes,
}

/// One open push. `since` is the time of its last state change or renewal.
#[derive(Debug)]
struct PushSession {
    id: RepositoryId,
    since: Instant,
    state: SessionState,
    record: Arc<PushRecord>,
    _permit: FairPermit,
    _memory: Reservation,
}

/// The stage that a push has reached, in life cycle order.
#[derive(Debug)]
enum SessionState {
    Announced(Arc<IngestRequest>),
    /// The pack is being uploaded.
    Receiving(CancellationToken),
    Ready(Box<StagedObjects>),
    /// The push is being prepared, or shares the batch of one that is prepared. The flag is set if
    /// it was aborted or discarded meanwhile, so that it does not become ready again.
    Preparing {
        aborted: bool,
    },
    Prepared {
        epoch: i64,
        decisions: mpsc::Sender<PushDecision>,
    },
}

/// A commit or abort request and the channel for its result.
#[derive(Debug)]
pub(crate) struct PushDecision {
    pub(crate) commit: bool,
    pub(crate) reply: oneshot::Sender<Result<FinishResponse, RpcError>>,
}

/// The target of a finish request.
#[derive(Debug)]
pub(crate) enum FinishTarget {
    /// The push is prepared and awaits a decision on this channel.
    Prepared(mpsc::Sender<PushDecision>),
    /// The push has already finished with this response.
    Finished(Box<FinishResponse>),
}

impl PushSessions {
    pub(crate) fn new(settings: AgentSettings) -> Arc<Self> {
        Arc::new(Self {
            started_at: trued_runtime::clock::now(),
            next_id: AtomicU64::new(1),
            session_permits: FairSemaphore::new(
                "the limit of open pushes",
                settings.max_open_pushes,
                0,
            ),
            upload_permits: FairSemaphore::new(
                "agent.max_concurrent_uploads",
                settings.max_concurrent_uploads,
                MAX_WAITERS,
            ),
            sessions: Mutex::default(),
            finished: FinishedPushes::default(),
            settings,
        })
    }

    pub(crate) fn settings(&self) -> &AgentSettings {
        &self.settings
    }

    /// Returns the limits on sessions and on uploads.
    pub(crate) fn limits(&self) -> [&FairSemaphore; 2] {
        [&self.session_permits, &self.upload_permits]
    }

    /// Returns whether any push is making progress.
    pub(crate) fn has_active(&self) -> bool {
        self.sessions.lock().values().any(|session| {
            let is_paused =
                matches!(session.state, SessionState::Announced(_) | SessionState::Ready(_));
            !is_paused || session.since.elapsed() < ACTIVE_PAUSE
        })
    }

    /// Periodically expires old sessions and releases the pack pins of those that have waited too
    /// long.
    pub(crate) async fn run_expiry(self: Arc<Self>, cancel: CancellationToken) {
        let mut ticker = Ticker::delayed(&cancel);
        while ticker.tick(EXPIRY_INTERVAL.min(self.settings.pin_timeout)).await {
            self.release_pins();
            let expired = self.take_expired();
            // Dropping a session deletes its staging directory.
            let _ = trued_runtime::blocking::run(move || drop(expired)).await;
        }
    }

    /// Opens a session and returns its ingest ID.
    ///
    /// # Errors
    /// Returns `Busy` at the session limit, or `OverShare` if the client has reached its share of
    /// sessions, uploads or memory. Finished pushes do not count.
    pub(crate) fn begin(
        &self,
        id: RepositoryId,
        request: IngestRequest,
        record: Arc<PushRecord>,
    ) -> Result<String, RpcError> {
        drop(self.take_expired());
        // An upload that waited for its share would miss the push and leave this replica out of
        // sync. At this stage the router can still delay the push on all replicas.
        let permit = self
            .upload_permits
            .check_share(&request.client)
            .and_then(|()| self.session_permits.try_acquire(&request.client))
            .inspect_err(|_| record.set_outcome(OperationOutcome::Shed))
            .map_err(|error| limit_error(&error))?;

        let commands = request.commands.iter();
        let needed = commands.map(|command| COMMAND_MEMORY + NAME_COPIES * command.name.0.len());
        let pack_size = request.pack.as_ref().map_or(0, |pack| pack.0.len());
        let memory = MemoryBudget::process()
            .reserve(&request.client, needed.sum::<usize>() + pack_size)
            .inspect_err(|_| record.set_outcome(OperationOutcome::Shed))
            .map_err(|error| memory_error(&error))?;

        // IDs are unique across restarts, so a late caller cannot reach another push.
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let ingest = format!("{:x}-{number:x}", self.started_at.as_millis());
        let state = SessionState::Announced(Arc::new(request));
        let session = PushSession {
            id,
            since: Instant::now(),
            state,
            record,
            _permit: permit,
            _memory: memory,
        };
        self.sessions.lock().insert(ingest.clone(), session);
        Ok(ingest)
    }

    /// Starts the pack upload of an announced push. The session is removed if the upload fails.
    ///
    /// # Errors
    /// Returns `NotFound`, or `Exists` if an upload has already started.
    pub(crate) fn receive(
        self: &Arc<Self>,
        id: RepositoryId,
        ingest: &str,
        cancel: &CancellationToken,
    ) -> Result<ReceivingPush, RpcError> {
        let mut sessions = self.sessions.lock();
        let session = find_session(&mut sessions, id, ingest)?;
        let SessionState::Announced(request) = &session.state else {
            return Err(RpcError::new(
                RpcErrorCode::Exists,
                "the pack for this push was already sent",
            ));
        };
        let request = Arc::clone(request);
        session.state = SessionState::Receiving(cancel.clone());
        session.since = Instant::now();
        Ok(ReceivingPush {
            pushes: Arc::clone(self),
            ingest: ingest.to_owned(),
            request,
            record: Arc::clone(&session.record),
            done: false,
        })
    }

    /// Takes the objects of a batch of ready pushes in order to prepare it.
    ///
    /// # Errors
    /// Returns `NotFound` if a push is unknown, or `BadRequest` if it is not ready.
    pub(crate) fn take(
        self: &Arc<Self>,
        id: RepositoryId,
        ingest: &str,
        batched: &[String],
    ) -> Result<ActiveBatch, RpcError> {
        let (record, staged) = self.take_one(id, ingest)?;
        let mut batch = ActiveBatch {
            pushes: Arc::clone(self),
            id,
            ingests: vec![ingest.to_owned()],
            records: vec![record],
            staged: vec![staged],
            outcome: None,
        };
        for ingest in batched {
            let (record, staged) = self.take_one(id, ingest)?;
            batch.ingests.push(ingest.clone());
            batch.records.push(record);
            batch.staged.push(staged);
        }
        Ok(batch)
    }

    fn take_one(
        &self,
        id: RepositoryId,
        ingest: &str,
    ) -> Result<(Arc<PushRecord>, StagedObjects), RpcError> {
        let mut sessions = self.sessions.lock();
        let session = find_session(&mut sessions, id, ingest)?;
        match std::mem::replace(&mut session.state, SessionState::Preparing { aborted: false }) {
            SessionState::Ready(staged) => Ok((Arc::clone(&session.record), *staged)),
            other => {
                session.state = other;
                Err(RpcError::new(
                    RpcErrorCode::BadRequest,
                    "this push is not ready to be prepared",
                ))
            }
        }
    }

    /// Returns where the objects of a ready push are, and the size of their upload.
    ///
    /// # Errors
    /// Returns `NotFound` if the push is unknown, or `BadRequest` if it is not ready.
    pub(crate) fn objects(
        &self,
        id: RepositoryId,
        ingest: &str,
    ) -> Result<(Staging, ByteSize), RpcError> {
        match &find_session(&mut self.sessions.lock(), id, ingest)?.state {
            SessionState::Ready(staged) => Ok((staged.objects().clone(), staged.bytes())),
            _ => Err(RpcError::new(
                RpcErrorCode::BadRequest,
                "the objects of this push are not readable in its current state",
            )),
        }
    }

    /// Finds the target of a finish request. An abort also ends a push that has not voted, because
    /// it will not be resumed and would keep its objects for minutes.
    ///
    /// # Errors
    /// Returns `NotFound` if the push is unknown, `BadRequest` if it is not prepared under this
    /// epoch, or `Cancelled` if it ended without a decision.
    pub(crate) fn finish(
        &self,
        id: RepositoryId,
        ingest: &str,
        epoch: i64,
        request: &FinishRequest,
    ) -> Result<FinishTarget, RpcError> {
        let mut sessions = self.sessions.lock();
        let session = match find_session(&mut sessions, id, ingest) {
            Ok(session) => session,
            Err(unknown) => return self.finished.lookup(id, ingest, epoch).unwrap_or(Err(unknown)),
        };
        match &mut session.state {
            SessionState::Prepared { epoch: prepared_epoch, decisions }
                if *prepared_epoch == epoch =>
            {
                Ok(FinishTarget::Prepared(decisions.clone()))
            }
            // A repeated abort of a batch must not end the retry of its first push.
            _ if let Some(outcome) = self.finished.lookup(id, ingest, epoch) => outcome,
            SessionState::Ready(_) if !request.commit => {
                remove_session(sessions, ingest);
                Err(finished::aborted_error())
            }
            SessionState::Preparing { aborted } if !request.commit => {
                *aborted = true;
                Err(finished::aborted_error())
            }
            _ => Err(RpcError::new(
                RpcErrorCode::BadRequest,
                "this push is not prepared under this epoch",
            )),
        }
    }

    /// Restarts the timeout of a push whose router waits for other replicas.
    ///
    /// # Errors
    /// Returns `NotFound` if the push is unknown.
    pub(crate) fn renew(&self, id: RepositoryId, ingest: &str) -> Result<(), RpcError> {
        find_session(&mut self.sessions.lock(), id, ingest)?.since = Instant::now();
        Ok(())
    }

    /// Discards a push that is not prepared. Succeeds if the push is unknown.
    ///
    /// # Errors
    /// Returns `Busy` if the push is prepared. It must be finished or time out.
    pub(crate) fn discard(&self, id: RepositoryId, ingest: &str) -> Result<(), RpcError> {
        let mut sessions = self.sessions.lock();
        let Ok(session) = find_session(&mut sessions, id, ingest) else { return Ok(()) };
        if let SessionState::Preparing { aborted } = &mut session.state {
            *aborted = true;
        }
        match &session.state {
            SessionState::Preparing { .. } | SessionState::Prepared { .. } => {
                return Err(RpcError::new(
                    RpcErrorCode::Busy,
                    "this push is prepared; commit or abort it instead",
                ));
            }
            SessionState::Receiving(cancel) => cancel.cancel(),
            SessionState::Announced(_) | SessionState::Ready(_) => {}
        }
        remove_session(sessions, ingest);
        Ok(())
    }

    fn release_pins(&self) {
        for session in self.sessions.lock().values_mut() {
            if let SessionState::Ready(staged) = &mut session.state
                && session.since.elapsed() >= self.settings.pin_timeout
            {
                staged.release_pin();
            }
        }
    }

    /// Removes and returns the expired sessions.
    fn take_expired(&self) -> Vec<PushSession> {
        self.finished.evict_expired(Instant::now());
        let mut sessions = self.sessions.lock();
        let announce_timeout = self.settings.announce_timeout;
        let is_expired = |session: &PushSession| match session.state {
            SessionState::Announced(_) => session.since.elapsed() >= announce_timeout,
            SessionState::Ready(_) => session.since.elapsed() > IDLE_TIMEOUT,
            SessionState::Receiving(_)
            | SessionState::Preparing { .. }
            | SessionState::Prepared { .. } => false,
        };
        sessions.extract_if(|_, session| is_expired(session)).map(|(_, session)| session).collect()
    }

    fn set_state(&self, ingest: &str, state: SessionState) {
        if let Some(session) = self.sessions.lock().get_mut(ingest) {
            session.state = state;
            session.since = Instant::now();
        }
    }
}

/// Unlocks the table before it drops the session, which deletes the staging directory.
fn remove_session(mut sessions: MutexGuard<'_, HashMap<String, PushSession>>, ingest: &str) {
    let removed = sessions.remove(ingest);
    drop(sessions);
    drop(removed);
}

fn find_session<'a>(
    sessions: &'a mut HashMap<String, PushSession>,
    id: RepositoryId,
    ingest: &str,
) -> Result<&'a mut PushSession, RpcError> {
    let session = sessions.get_mut(ingest).filter(|session| session.id == id);
    session.ok_or_else(|| {
        RpcError::new(RpcErrorCode::NotFound, "push not found: it has finished or expired")
    })
}

/// A push whose pack is being uploaded.
#[derive(Debug)]
pub(crate) struct ReceivingPush {
    pushes: Arc<PushSessions>,
    pub(crate) ingest: String,
    /// The request that announced the push.
    pub(crate) request: Arc<IngestRequest>,
    pub(crate) record: Arc<PushRecord>,
    done: bool,
}

impl ReceivingPush {
    /// Waits for an upload permit.
    ///
    /// # Errors
    /// Returns `Busy` or `OverShare` on timeout.
    pub(crate) async fn acquire_permit(&self) -> Result<FairPermit, RpcError> {
        let permit = self.pushes.upload_permits.acquire(&self.request.client, PERMIT_TIMEOUT).await;
        permit
            .inspect_err(|_| self.record.set_outcome(OperationOutcome::Shed))
            .map_err(|error| limit_error(&error))
    }

    /// Marks the upload as complete.
    pub(crate) fn ready(mut self, staged: StagedObjects) {
        self.done = true;
        self.pushes.set_state(&self.ingest, SessionState::Ready(Box::new(staged)));
    }
}

impl Drop for ReceivingPush {
    fn drop(&mut self) {
        if !self.done {
            remove_session(self.pushes.sessions.lock(), &self.ingest);
        }
    }
}

/// The pushes that are being prepared and committed together. Their objects stay pinned until this
/// is dropped. They then become ready again, unless they were committed or finally aborted.
#[derive(Debug)]
pub(crate) struct ActiveBatch {
    pushes: Arc<PushSessions>,
    pub(crate) id: RepositoryId,
    /// The ingest IDs. The first identifies the batch.
    ingests: Vec<String>,
    pub(crate) records: Vec<Arc<PushRecord>>,
    pub(crate) staged: Vec<StagedObjects>,
    /// Set once the batch is prepared.
    outcome: Option<FinishedPush>,
}

impl ActiveBatch {
    /// Marks the batch as prepared and registers the channel for its decision.
    pub(crate) fn prepared(&mut self, epoch: i64, decisions: mpsc::Sender<PushDecision>) {
        let ingest = self.ingests.first().cloned().unwrap_or_default();
        self.pushes.set_state(&ingest, SessionState::Prepared { epoch, decisions });
        self.outcome = Some(FinishedPush { id: self.id, ingest, epoch, response: None });
    }

    /// Completes when the router has neither decided nor renewed the prepared batch in time.
    pub(crate) async fn abandoned(&self) {
        let deadline = || {
            let since = self.pushes.sessions.lock().get(self.ingests.first()?)?.since;
            Some(since + self.pushes.settings.prepare_timeout)
        };
        // A renewal moves the deadline, so read it again after each sleep.
        while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
            tokio::time::sleep_until(deadline).await;
        }
    }

    /// Ends the batch, recording the response if a commit or abort request ended it.
    pub(crate) fn complete(mut self, response: Option<FinishResponse>) {
        if let Some(outcome) = &mut self.outcome {
            outcome.response = response.map(Box::new);
        }
    }

    /// Sets the outcome of every push from the error of a step.
    pub(crate) fn set_error(&self, error: &RpcError) {
        self.records.iter().for_each(|record| record.set_error(error));
    }
}

impl Drop for ActiveBatch {
    fn drop(&mut self) {
        // The router retries the pushes of a shared batch that it has aborted.
        let may_retry = self.outcome.as_ref().is_none_or(|outcome| {
            self.ingests.len() > 1
                && outcome.response.as_ref().is_some_and(|response| !response.committed)
        });
        // Record the outcome before removing the session, so that a concurrent request finds one of
        // the two.
        if let Some(outcome) = self.outcome.take() {
            self.pushes.finished.insert(outcome, Instant::now());
        }

        let mut all_staged = std::mem::take(&mut self.staged).into_iter();
        for ingest in &self.ingests {
            let mut staged = all_staged.next();
            let mut sessions = self.pushes.sessions.lock();
            let Some(session) = sessions.get_mut(ingest) else { continue };
            let is_aborted = matches!(session.state, SessionState::Preparing { aborted: true });
            if let Some(mut staged) = staged.take_if(|_| may_retry && !is_aborted) {
                // The pin may block deletion, which a waiting push must not do.
                staged.release_pin();
                session.state = SessionState::Ready(Box::new(staged));
                session.since = Instant::now();
            } else {
                remove_session(sessions, ingest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::checksum::Checksum;
    use trued_model::client::Client;

    const ID: RepositoryId = RepositoryId(7);

    fn begin(pushes: &PushSessions) -> Result<String, RpcErrorCode> {
        pushes.begin(ID, IngestRequest::default(), Arc::default()).map_err(|error| error.code)
    }

    #[test]
    fn finished_push_frees_slot_and_repeats_response() {
        let pushes =
            PushSessions::new(AgentSettings { max_open_pushes: 1, ..AgentSettings::default() });
        for epoch in 1..=3 {
            let ingest = begin(&pushes).unwrap();
            assert_eq!(begin(&pushes), Err(RpcErrorCode::Busy), "one push is already in progress");
            let mut session = ActiveBatch {
                pushes: Arc::clone(&pushes),
                id: ID,
                ingests: vec![ingest.clone()],
                records: Vec::new(),
                staged: Vec::new(),
                outcome: None,
            };
            session.prepared(epoch, mpsc::channel(1).0);
            let checksum = Checksum { key: 1, sum: [0; 32] };
            let bytes = ByteSize::from_i64(epoch);
            let response = FinishResponse { committed: true, checksum, bytes, pack_stats: None };
            session.complete(Some(response));
            let retried =
                pushes.finish(ID, &ingest, epoch, &FinishRequest { commit: true }).unwrap();
            assert!(matches!(retried, FinishTarget::Finished(response) if response.bytes == bytes));
        }
    }

    #[tokio::test]
    async fn stalled_uploads_of_one_client_leave_room_for_others() {
        let pushes = PushSessions::new(AgentSettings::default());
        let upload = async |user: &str| {
            let client = Client::new(user, [10, 0, 0, 1].into());
            let request = IngestRequest { client, ..IngestRequest::default() };
            let ingest = pushes.begin(ID, request, Arc::default())?;
            let receiving = pushes.receive(ID, &ingest, &CancellationToken::new())?;
            Ok::<_, RpcError>((receiving.acquire_permit().await?, receiving))
        };
        let mut stalled = Vec::new();
        let error = loop {
            match upload("ci").await {
                Ok(held) => stalled.push(held),
                Err(error) => break error,
            }
        };
        assert_eq!(stalled.len(), 57);
        assert_eq!(error.code, RpcErrorCode::OverShare);
        assert!(error.message.contains("agent.max_concurrent_uploads"), "{error}");
        assert_eq!(pushes.session_permits.available(), 1_024 - 57);
        upload("ann").await.unwrap();
    }

    #[test]
    fn announced_push_expires_without_pack() {
        let settings = AgentSettings {
            max_open_pushes: 1,
            announce_timeout: Duration::ZERO,
            ..AgentSettings::default()
        };
        let pushes = PushSessions::new(settings);
        assert_ne!(begin(&pushes).unwrap(), begin(&pushes).unwrap());
    }
}
