//! Test fleet for the worker: a real database and real RPCs to in-memory fake agents.

use super::{ProgramRunner, ProgramSettings, Recheck, Worker, WorkerSettings};
use crate::metrics::WorkerMetrics;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::reconcile::attempts;
use trued_db::reconcile::findings::{FindingMerge, MergeParams};
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::repositories;
use trued_db::{Database, Engine};
use trued_goals::SqlEngine;
use trued_model::attempt::Assignment;
use trued_model::checksum::Checksum;
use trued_model::finding::{AssignmentHints, Finding, PriorityClass, Subject, Violation};
use trued_model::fleet::{Replica, Repository};
use trued_model::grant::Role;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::rng::Rng;
use trued_model::step::Step;
use trued_model::wire::{
    ChecksumResponse, CopyResponse, EpochsResponse, OperationProgress, PackStats, RepackResponse,
    RpcErrorCode, StreamMessage,
};
use trued_model::{ByteSize, Millis};
use trued_notify::AttemptNotifier;
use trued_planner::RepairSet;
use trued_planner::testing::repair;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_rpc::AgentClient;
use trued_testkit::agent::{add_repository, done_response, reject, start_fileserver};
use trued_testkit::mtls::{credentials, verified_grant};
use trued_testkit::{secs, wait_until_async};

mod corruption;
mod faults;
mod queries;

const WORKER_SEED: u8 = 200;

pub(super) fn sum(byte: u8) -> Checksum {
    Checksum { key: 1, sum: [byte; 32] }
}

/// State and behaviour of the fake agents.
#[derive(Default)]
pub(super) struct FakeAgentState {
    /// Checksum of each replica, or `None` if it is corrupt.
    pub(super) replicas: BTreeMap<(String, RepositoryId), Option<Checksum>>,
    /// Fileservers whose replicas have corruption that only a full object check finds. Their agents
    /// run that check.
    pub(super) corrupt_objects: BTreeSet<String>,
    /// Number of in-place resyncs that will fail. A rebuild resets it to zero.
    pub(super) failing_fetches: u32,
    /// Fileservers on which long-running operations hang.
    pub(super) hanging: BTreeSet<String>,
    /// Fileservers that reject long-running operations, with the error code.
    pub(super) rejecting: BTreeMap<String, RpcErrorCode>,
    /// Fileservers on which transfers end with different refs, simulating a concurrent push.
    pub(super) stale: BTreeSet<String>,
    /// Repository names stored next to replicas, if a test sets them.
    pub(super) names: BTreeMap<(String, RepositoryId), String>,
    /// Version of the record next to every replica.
    pub(super) record_version: i64,
    /// Text of the record that a fileserver lists, if a test sets it.
    pub(super) records: BTreeMap<String, String>,
    /// Highest repair epoch seen for each repository.
    pub(super) epochs: BTreeMap<RepositoryId, i64>,
    /// Log of calls, such as `fs-1 resync`.
    pub(super) calls: Vec<String>,
    /// Number of calls that yield to clients.
    pub(super) background_calls: usize,
    /// Checksum of each quarantined replica, by fileserver and path.
    pub(super) quarantined: BTreeMap<(String, String), Option<Checksum>>,
    /// Calls that block until released, such as `fs-1 quarantine`. If `true`, the call takes effect
    /// before it blocks.
    pub(super) frozen: BTreeMap<String, bool>,
    /// If set, a push commits in this database during every checksum, despite the write barrier.
    pub(super) pushes_to: Option<Database>,
}

#[derive(Clone)]
struct FakeAgent {
    disks: Arc<Mutex<FakeAgentState>>,
    /// Number of long-running calls in progress.
    open: Arc<AtomicUsize>,
}

/// A fleet with one repository at version 1, whose authoritative checksum is `sum(1)`.
pub(super) struct WorkerTestFleet {
    pub(super) scratch: ScratchDatabase,
    pub(super) repository: Repository,
    pub(super) disks: Arc<Mutex<FakeAgentState>>,
    pub(super) ids: Vec<FileserverId>,
    pub(super) still_violated: Arc<AtomicBool>,
    pub(super) repairs: RepairSet,
    pub(super) programs: BTreeMap<String, ProgramSettings>,
    open: Arc<AtomicUsize>,
    running: JoinSet<()>,
    separate_runtime: Option<tokio::runtime::Runtime>,
}

/// How an attempt ended, as its history records it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RecordedOutcome {
    pub(super) outcome: String,
    pub(super) message: String,
}

impl RecordedOutcome {
    pub(super) fn new(outcome: &str, message: &str) -> Self {
        Self { outcome: outcome.to_owned(), message: message.to_owned() }
    }
}

struct FixedRecheck(Arc<AtomicBool>);

/// A recheck that panics, simulating a bug in the worker.
pub(super) struct PanickingRecheck;

impl Recheck for PanickingRecheck {
    fn is_still_violated<'a>(&'a self, _: &'a str, _: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        async { panic!("a fault") }.boxed()
    }
}

/// A recheck whose query always fails.
pub(super) struct FailingRecheck;

impl Recheck for FailingRecheck {
    fn is_still_violated<'a>(&'a self, _: &'a str, _: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        async { None }.boxed()
    }
}

impl Recheck for FixedRecheck {
    fn is_still_violated<'a>(&'a self, _: &'a str, _: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        let holds = self.0.load(Ordering::SeqCst);
        async move { Some(holds) }.boxed()
    }
}

/// Creates an empty database of the same engine, for a test that needs one for each case.
pub(super) async fn same_engine_as(scratch: &ScratchDatabase) -> ScratchDatabase {
    match scratch.database().engine() {
        Engine::Sqlite => ScratchDatabase::sqlite().await.unwrap(),
        Engine::Postgres => trued_db::testing::postgres().await.unwrap(),
    }
}

/// Creates fileservers `fs-1`, `fs-2` and so on. The first `replica_count` of them store a healthy
/// replica.
pub(super) async fn fleet(
    scratch: ScratchDatabase,
    fileserver_count: u8,
    replica_count: usize,
) -> WorkerTestFleet {
    let disks = Arc::new(Mutex::new(FakeAgentState::default()));
    let open = Arc::new(AtomicUsize::new(0));
    let mut running = JoinSet::new();
    let mut ids = Vec::new();
    for number in 1..=fileserver_count {
        let agent = FakeAgent { disks: Arc::clone(&disks), open: Arc::clone(&open) };
        let router = Router::new()
            .route("/v1/inventory", get(corruption::inventory))
            .route("/v1/contents", get(corruption::contents))
            .route("/v1/repositories/{id}/epochs", get(epochs))
            .route(
                "/v1/repositories/{id}/{what}",
                post(faults::handle_freezable).put(faults::identify),
            )
            .with_state(agent);
        ids.push(start_fileserver(scratch.database(), &mut running, number, router).await);
    }
    let repository =
        add_repository(scratch.database(), "a/b", 3, &sum(1), &ids[..replica_count]).await;
    for number in 1..=replica_count {
        disks
            .lock()
            .unwrap()
            .replicas
            .insert((format!("fs-{number}"), repository.id), Some(sum(1)));
    }
    let holds = Arc::new(AtomicBool::new(true));
    let repairs = RepairSet::default();
    WorkerTestFleet {
        scratch,
        repository,
        disks,
        ids,
        still_violated: holds,
        repairs,
        programs: BTreeMap::new(),
        open,
        running,
        separate_runtime: None,
    }
}

impl WorkerTestFleet {
    pub(super) fn db(&self) -> &Database {
        self.scratch.database()
    }

    /// Opens a finding and enqueues an attempt for it.
    pub(super) async fn enqueue(&self, step: Step, source: Option<usize>, destination: usize) {
        let assignment = self.assignment(step, source, destination);
        let subject = match step {
            Step::Replicate => Subject::Repository(self.repository.id),
            _ => Subject::Replica(self.repository.id, self.ids[destination - 1]),
        };
        self.enqueue_assignment("a-goal", subject, assignment).await;
    }

    /// Opens a finding for the given subject and enqueues an attempt for it.
    pub(super) async fn enqueue_for(
        &self,
        subject: Subject,
        step: Step,
        source: Option<usize>,
        destination: usize,
    ) {
        self.enqueue_assignment("a-goal", subject, self.assignment(step, source, destination))
            .await;
    }

    pub(super) fn assignment(
        &self,
        step: Step,
        source: Option<usize>,
        destination: usize,
    ) -> Assignment {
        Assignment {
            step,
            repository_id: Some(self.repository.id),
            source_id: source.map(|source| self.ids[source - 1]),
            destination_id: Some(self.ids[destination - 1]),
            bytes: ByteSize::new(100),
            deadline_ms: Millis(60_000),
            bytes_per_second: 0,
            write_lock: false,
            path: None,
            factor_change: None,
            moved_from: None,
            program: None,
        }
    }

    pub(super) async fn enqueue_assignment(
        &self,
        goal: &str,
        subject: Subject,
        assignment: Assignment,
    ) {
        let finding = self.open_finding(goal, subject, assignment.step.as_str()).await;
        assert_eq!(attempts::enqueue(self.db(), &[(finding, assignment)]).await.unwrap().len(), 1);
    }

    /// Opens a finding for a key and enqueues an exec attempt that runs `script`.
    pub(super) async fn enqueue_exec(&mut self, script: &str, deadline: Duration) {
        let mut repair = repair(Step::Exec);
        repair.program = Some("script".into());
        let command = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        self.programs.insert("script".into(), ProgramSettings { command, harmless: true });
        self.repairs.by_name.insert(repair.name.clone(), Arc::new(repair));
        let finding = self.open_finding("a-key-goal", Subject::Key("backup".into()), "tell").await;
        let assignment = Assignment {
            step: Step::Exec,
            repository_id: None,
            source_id: None,
            destination_id: None,
            bytes: ByteSize::ZERO,
            deadline_ms: deadline.into(),
            bytes_per_second: 0,
            write_lock: false,
            path: None,
            factor_change: None,
            moved_from: None,
            program: Some("script".into()),
        };
        assert_eq!(attempts::enqueue(self.db(), &[(finding, assignment)]).await.unwrap().len(), 1);
    }

    /// Opens a finding in the ready state.
    pub(super) async fn open_finding(&self, goal: &str, subject: Subject, repair: &str) -> Finding {
        let into = MergeParams {
            goal: goal.into(),
            digest: "d".into(),
            subject: subject.kind(),
            repair: Some(repair.into()),
            last_replicas: false,
            started_at: self.db().now().await.unwrap(),
            lag: Duration::ZERO,
            backoff: vec![Duration::ZERO],
            stuck_after: 9,
            breaker: None,
            step: None,
            max_findings: 500_000,
        };
        let evidence = serde_json::json!({ "size": 7 });
        let row = Violation {
            subject: subject.clone(),
            priority: 100,
            reason: Some("it is late".into()),
            hints: AssignmentHints::default(),
            evidence: evidence.as_object().unwrap().clone(),
        };
        let mut merge = FindingMerge::new(self.db(), into);
        merge.add(&[row]).await.unwrap();
        merge.finish(Duration::from_millis(1)).await.unwrap();
        let class = subject.fileserver().map_or(PriorityClass::Common, PriorityClass::Fileserver);
        let ready = trued_db::testing::class_head(self.db(), class, 50, 0).await.unwrap();
        ready.into_iter().find(|finding| finding.goal == goal).unwrap()
    }

    pub(super) fn worker(&self, settings: WorkerSettings) -> Worker {
        let agents = AgentClient::new(&credentials("w", Role::Worker, WORKER_SEED)).unwrap();
        let coordinator = trued_replication::push::PushCoordinator::for_server(
            "w",
            self.db().clone(),
            agents.clone(),
            trued_model::checksum::ChecksumKey { id: 1, secret: [7; 32] },
            trued_planner::library::recovery_deadline,
            Arc::new(Rng::new(1)),
        );
        let mut definitions = Definitions::builtin(SqlEngine::Sqlite);
        definitions.repairs = Arc::new(self.repairs.clone());
        Worker {
            name: "w".into(),
            settings,
            queue: crate::QueueSettings { poll_interval: Duration::from_millis(20) },
            outbound: trued_upstream::OutboundSettings::default(),
            database: self.db().clone(),
            agents,
            coordinator: Arc::new(coordinator),
            recovery_keys: trued_testkit::recovery_keys(),
            definitions: ActiveDefinitions::fixed(definitions),
            programs: ProgramRunner::new(self.programs.clone()),
            stores: crate::Stores::default(),
            recheck: Arc::new(FixedRecheck(Arc::clone(&self.still_violated))),
            notifications: AttemptNotifier::in_process(),
            trigger: trued_notify::ReconcileTrigger::new(),
            metrics: WorkerMetrics::default(),
            rng: Arc::new(Rng::new(1)),
        }
    }

    /// Spawns a worker and returns the token that stops it.
    pub(super) fn spawn_worker(&mut self, settings: WorkerSettings) -> CancellationToken {
        self.start(self.worker(settings))
    }

    pub(super) fn start(&mut self, worker: Worker) -> CancellationToken {
        let stop = CancellationToken::new();
        let token = stop.clone();
        self.running.spawn(async move { worker.run(token).await });
        stop
    }

    /// Runs a worker until no attempt is live. Returns how the last attempt ended.
    pub(super) async fn run_until_idle(&mut self) -> RecordedOutcome {
        let stop = CancellationToken::new();
        let mut working = JoinSet::new();
        working.spawn(self.worker(fast_settings()).run(stop.clone()));
        self.wait_until_idle().await;
        stop.cancel();
        // An in-flight claim could take the next attempt that the test enqueues, and raise its
        // epoch.
        working.join_all().await;
        self.last_result().await
    }

    pub(super) async fn wait_until_idle(&self) {
        let is_idle = async || attempts::live(self.db()).await.unwrap().is_empty();
        wait_until_async("no attempt is live", secs(90), is_idle).await;
    }

    pub(super) async fn replica(&self, number: usize) -> Option<Replica> {
        let all = repositories::replicas_of(self.db(), &[self.repository.id]).await.unwrap();
        all.into_iter().find(|replica| replica.fileserver_id == self.ids[number - 1])
    }

    /// Returns the subject for the replica on a fileserver.
    pub(super) fn replica_subject(&self, number: usize) -> Subject {
        Subject::Replica(self.repository.id, self.ids[number - 1])
    }

    pub(super) fn set_checksum(&self, number: usize, checksum: Option<Checksum>) {
        let key = (format!("fs-{number}"), self.repository.id);
        self.disks.lock().unwrap().replicas.insert(key, checksum);
    }

    pub(super) fn calls(&self) -> Vec<String> {
        self.disks.lock().unwrap().calls.clone()
    }

    pub(super) async fn wait_for_open_calls(&self, long_calls: usize) {
        let are_open = async || self.open.load(Ordering::SeqCst) == long_calls;
        wait_until_async(&format!("{long_calls} calls are open"), secs(90), are_open).await;
    }
}

/// Returns settings with short intervals.
pub(super) fn fast_settings() -> WorkerSettings {
    WorkerSettings {
        concurrency: 2,
        fixed_renew_interval: Some(Duration::from_millis(50)),
        shutdown_grace: Duration::from_millis(100),
        unavailable_backoff: Duration::from_millis(10),
        ..WorkerSettings::default()
    }
}

/// Inventory generation of every fake agent.
pub(super) const GENERATION: i64 = 5;

async fn epochs(State(agent): State<FakeAgent>, Path(id): Path<i64>) -> axum::Json<EpochsResponse> {
    let repair =
        agent.disks.lock().unwrap().epochs.get(&RepositoryId(id)).copied().unwrap_or_default();
    axum::Json(EpochsResponse { repair, push: 0 })
}

/// Handles all repository RPCs.
async fn handle_rpc(
    State(agent): State<FakeAgent>,
    Path((id, operation)): Path<(i64, String)>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let grant = verified_grant(&headers, WORKER_SEED);
    let id = RepositoryId(id);
    let fileserver_name = grant.destination.name.clone();
    let mut disks = agent.disks.lock().unwrap();
    disks.calls.push(format!("{fileserver_name} {operation}"));
    disks.background_calls += usize::from(grant.is_background);
    if let Some(epoch) = grant.epoch {
        let highest = disks.epochs.entry(id).or_default();
        if epoch < *highest {
            return reject(RpcErrorCode::StaleEpoch);
        }
        *highest = epoch;
    }
    if disks.hanging.contains(&fileserver_name) && operation != "checksum" {
        return hang(&agent);
    }
    if let Some(code) = disks.rejecting.get(&fileserver_name).filter(|_| operation != "checksum") {
        return reject(*code);
    }
    if operation == "resync" && disks.failing_fetches > 0 {
        if serde_json::from_slice::<serde_json::Value>(&body).unwrap()["rebuild"] == false {
            disks.failing_fetches -= 1;
            return reject(RpcErrorCode::SourceFailed);
        }
        disks.failing_fetches = 0;
        disks.calls.push(format!("{fileserver_name} rebuild"));
    }
    let replica_key = (fileserver_name, id);
    match operation.as_str() {
        "checksum" => match disks.replicas.get(&replica_key) {
            None => reject(RpcErrorCode::NotFound),
            Some(None) => reject(RpcErrorCode::Corrupt),
            Some(Some(checksum)) => axum::Json(ChecksumResponse {
                checksum: *checksum,
                refs: 1,
                journal_version: 1,
                record_version: disks.record_version,
                has_lfs_objects: false,
            })
            .into_response(),
        },
        "verify" | "scrub" => {
            done_response(&corruption::verify_response(&disks, &replica_key, operation == "scrub"))
        }
        "repack" => done_response(&RepackResponse {
            bytes: ByteSize::new(40),
            pack_stats: PackStats {
                packs: 1,
                loose: 0,
                indexed: true,
                unpacked_bytes: ByteSize::ZERO,
                old_packs: 0,
                base: None,
            },
            message: "packed".to_owned(),
            expired_all: true,
        }),
        "quarantine" => faults::quarantine(&mut disks, &replica_key),
        "purge" => faults::purge(&mut disks, &replica_key, &body),
        "replicate" if disks.replicas.contains_key(&replica_key) => reject(RpcErrorCode::Exists),
        _ => {
            let source = grant.source.map(|source| (source.name, id));
            let Some(Some(checksum)) =
                source.and_then(|source| disks.replicas.get(&source).copied())
            else {
                return reject(RpcErrorCode::SourceFailed);
            };
            let checksum = if disks.stale.contains(&replica_key.0) { sum(9) } else { checksum };
            let rebuilt = disks.replicas.insert(replica_key, Some(checksum)).is_none();
            done_response(&CopyResponse {
                checksum,
                moved: ByteSize::new(70),
                bytes: ByteSize::new(80),
                pack_stats: PackStats { packs: 2, ..PackStats::default() },
                refs_changed: 1,
                rebuilt,
                generation: GENERATION,
                message: operation.clone(),
            })
        }
    }
}

/// Counts a call as in progress until the caller disconnects.
struct OpenCallGuard(Arc<AtomicUsize>);

impl Drop for OpenCallGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

fn hang(agent: &FakeAgent) -> Response {
    agent.open.fetch_add(1, Ordering::SeqCst);
    let open = OpenCallGuard(Arc::clone(&agent.open));
    let progress = StreamMessage::<()>::Progress(OperationProgress {
        phase: "copying packs".into(),
        bytes: ByteSize::new(1),
        total: ByteSize::new(2),
    });
    let text = format!("{}\n", serde_json::to_string(&progress).unwrap());
    let lines = futures::stream::unfold(open, move |open| {
        let text = text.clone();
        async move {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Some((Ok::<_, std::convert::Infallible>(text), open))
        }
    });
    Body::from_stream(lines).into_response()
}
