//! Fake agent handlers for removing replicas, and fault injection that pauses calls or kills
//! workers.

use super::{
    FakeAgent, FakeAgentState, OpenCallGuard, WORKER_SEED, WorkerTestFleet, done_response,
    fast_settings, handle_rpc, reject, verified_grant,
};
use crate::Worker;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::reconcile::attempts;
use trued_db::testing::query;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::attempt::AttemptState;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::{
    PurgeRequest, PurgeResponse, PurgeTarget, QuarantineRequest, QuarantineResponse, RpcErrorCode,
    calls, scope,
};
use trued_rpc::CallError;
use trued_testkit::{secs, wait_for};

/// Handles any call. A frozen call blocks until it is released, either before or after it takes
/// effect.
pub(super) async fn handle_freezable(
    State(agent): State<FakeAgent>,
    Path((id, operation)): Path<(i64, String)>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let grant = verified_grant(&headers, WORKER_SEED);
    let call = format!("{} {operation}", grant.destination.name);
    let frozen = agent.disks.lock().unwrap().frozen.get(&call).copied();
    let pushes_to = agent.disks.lock().unwrap().pushes_to.clone();
    if let Some(db) = pushes_to.filter(|_| operation == "checksum") {
        let push = "UPDATE repositories SET version = version + 1";
        query(&db, push).execute().await.unwrap();
    }
    let run = |agent: &FakeAgent| {
        handle_rpc(
            State(agent.clone()),
            Path((id, operation.clone())),
            headers.clone(),
            body.clone(),
        )
    };
    let Some(after_acting) = frozen else { return run(&agent).await };
    let response = if after_acting { Some(run(&agent).await) } else { None };
    agent.open.fetch_add(1, Ordering::SeqCst);
    let _open = OpenCallGuard(Arc::clone(&agent.open));
    while agent.disks.lock().unwrap().frozen.contains_key(&call) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    match response {
        Some(response) => response,
        None => run(&agent).await,
    }
}

/// Handles an identity update, after which lower epochs are rejected.
pub(super) async fn identify(
    State(agent): State<FakeAgent>,
    Path((id, _)): Path<(i64, String)>,
    headers: HeaderMap,
) -> Response {
    let grant = verified_grant(&headers, WORKER_SEED);
    let id = RepositoryId(id);
    let epoch = grant.epoch.unwrap();
    let mut disks = agent.disks.lock().unwrap();
    let highest = disks.epochs.entry(id).or_default();
    if epoch < *highest {
        return reject(RpcErrorCode::StaleEpoch);
    }
    *highest = epoch;
    match disks.replicas.get(&(grant.destination.name, id)) {
        None => reject(RpcErrorCode::NotFound),
        Some(_) => StatusCode::NO_CONTENT.into_response(),
    }
}

pub(super) fn quarantine(
    disks: &mut FakeAgentState,
    replica_key: &(String, RepositoryId),
) -> Response {
    let (fileserver, id) = replica_key;
    let paths =
        disks.quarantined.keys().filter(|(on, _)| on == fileserver).map(|(_, path)| path.clone());
    let mut path: Option<String> = paths.max();
    if let Some(replica) = disks.replicas.remove(replica_key) {
        let new = format!("quarantine/{id}-{}.git", disks.quarantined.len());
        disks.quarantined.insert((fileserver.clone(), new.clone()), replica);
        path = Some(new);
    }
    axum::Json(QuarantineResponse { path, bytes: ByteSize::new(100) }).into_response()
}

pub(super) fn purge(
    disks: &mut FakeAgentState,
    replica_key: &(String, RepositoryId),
    body: &Bytes,
) -> Response {
    let request: PurgeRequest = serde_json::from_slice(body).unwrap();
    let existed = match request.target {
        PurgeTarget::Active { .. } => disks.replicas.remove(replica_key).is_some(),
        PurgeTarget::Quarantined { path } => {
            disks.quarantined.remove(&(replica_key.0.clone(), path)).is_some()
        }
    };
    done_response(&PurgeResponse { existed, bytes: ByteSize::new(100) })
}

impl WorkerTestFleet {
    /// Blocks a call, such as `fs-4 quarantine`, before or after it takes effect.
    pub(crate) fn freeze(&self, call: &str, after_acting: bool) {
        self.disks.lock().unwrap().frozen.insert(call.to_owned(), after_acting);
    }

    /// Simulates a worker that was presumed dead and now quarantines a replica under its old epoch.
    pub(crate) async fn quarantine_with_epoch(
        &self,
        number: usize,
        epoch: i64,
    ) -> Result<(), CallError> {
        let all = fileservers::all(self.db()).await.unwrap();
        let fileserver =
            all.into_iter().find(|fileserver| fileserver.id == self.ids[number - 1]).unwrap();
        let endpoint = fileserver.endpoint();
        let worker = self.worker(fast_settings());
        let request = QuarantineRequest { reason: "late".into(), version: Some(1) };
        let scope = scope::Epoch { repository: self.repository.id, epoch };
        worker.agents.call(calls::Quarantine, &endpoint, scope, &request).await.map(drop)
    }

    /// Releases all frozen calls.
    pub(crate) fn thaw(&self) {
        self.disks.lock().unwrap().frozen.clear();
    }

    /// Runs a worker in its own runtime with its own connections, so that it can be killed
    /// abruptly.
    pub(crate) fn spawn_killable_worker(&mut self) {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let worker = self.worker(fast_settings());
        let url = self.scratch.url().to_owned();
        runtime.spawn(async move {
            let database = Database::open(&url).await.unwrap();
            Worker { database, ..worker }.run(CancellationToken::new()).await;
        });
        self.separate_runtime = Some(runtime);
    }

    /// Kills that worker like `kill -9` and expires its attempt's lease.
    pub(crate) async fn kill_worker(&mut self) {
        if let Some(runtime) = self.separate_runtime.take() {
            runtime.shutdown_background();
        }
        self.wait_for_open_calls(0).await;
        self.repeat_until_none_running(async || {
            let expired = "UPDATE attempts SET lease_until = 0 WHERE state = 'running'";
            query(self.db(), expired).execute().await.unwrap();
            attempts::reap_lost(self.db(), 10).await.unwrap();
        })
        .await;
    }

    /// Cancels the running attempt, which must be obsolete.
    pub(crate) async fn cancel(&self) {
        self.repeat_until_none_running(async || {
            _ = attempts::cancel_obsolete(self.db(), 10).await.unwrap();
        })
        .await;
    }

    /// Repeats `round` until no attempt is running, as the dispatcher does. A single round skips
    /// rows locked by a lease renewal.
    async fn repeat_until_none_running(&self, round: impl AsyncFn()) {
        wait_for("no attempt is running", secs(90), async || {
            round().await;
            let live = attempts::live(self.db()).await.unwrap();
            live.iter().all(|attempt| attempt.state != AttemptState::Running).then_some(())
        })
        .await;
    }

    /// Returns the replica's checksum on disk: `None` if it is missing, `Some(None)` if it is
    /// corrupt.
    #[allow(clippy::option_option, reason = "distinguishes a missing replica from a corrupt one")]
    pub(crate) fn on_disk(&self, number: usize) -> Option<Option<Checksum>> {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().replicas.get(&key).copied()
    }

    /// Counts the replicas on all disks that have `checksum`, excluding quarantined ones.
    pub(crate) fn count_on_disk(&self, checksum: Checksum) -> usize {
        let disks = self.disks.lock().unwrap();
        disks.replicas.values().filter(|replica| **replica == Some(checksum)).count()
    }

    /// Sets the authoritative checksum, and that of every in-sync replica, in the database.
    pub(crate) async fn set_recorded_checksums(&self, byte: u8) {
        let sum = vec![byte; 32];
        for sql in [
            "UPDATE repositories SET checksum = $1",
            "UPDATE replicas SET checksum = $1 WHERE in_sync",
        ] {
            query(self.db(), sql).bind(&sum).execute().await.unwrap();
        }
    }
}
