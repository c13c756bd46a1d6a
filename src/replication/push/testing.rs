//! A test fleet for pushes and push recovery, with a real database, real RPCs and in-memory agents.
//!
//! The fake agents implement epochs, fences, votes and prepared transactions. They discard the
//! objects that they receive.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "test support"
)]

use super::{PushCoordinator, PushSettings};
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{delete, get, post, put};
use futures::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use trued_db::pushes::{self, OpenOutcome, OpenPush, OpenPushRequest, PushEntry};
use trued_db::scratch::ScratchDatabase;
use trued_db::{Database, fileservers, repositories};
use trued_model::checksum::{Checksum, ChecksumKey, RefTarget};
use trued_model::contents::EpochsResponse;
use trued_model::fleet::{Health, ObjectFormat, Repository};
use trued_model::grant::{Grant, Role};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{RefListing, checksum_after};
use trued_model::rng::Rng;
use trued_model::wire::push::{
    FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestRequest, IngestResponse,
    IngestResult, PrepareRequest, RefCommand, RefName, RefSelection, Vote,
};
use trued_model::wire::{OperationProgress, RpcError, RpcErrorCode, StreamMessage};
use trued_queue::ReconcileTrigger;
use trued_rpc::AgentClient;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::PushMetrics;
use trued_runtime::testing::{component, credentials, stub_agent, verified_grant};

mod catch_up;
pub mod client;

/// Runs a test on SQLite, and on PostgreSQL if `TRUED_TEST_POSTGRES_URL` is set.
#[macro_export]
macro_rules! on_each_engine {
    ($(async fn $name:ident($scratch:ident) $body:block)+) => { $(
        mod $name {
            use super::*;

            async fn run_test($scratch: ScratchDatabase) $body

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_sqlite() {
                run_test(ScratchDatabase::sqlite().await.unwrap()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_postgres() {
                if let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") {
                    run_test(ScratchDatabase::postgres(&url).await.unwrap()).await;
                }
            }
        }
    )+ };
}

const ROUTER_SEED: u8 = 200;

/// A ref that every replica refuses to prepare, as if it were locked.
pub const LOCKED_REF: &str = "refs/heads/locked-on-replicas";

pub fn checksum_key() -> ChecksumKey {
    ChecksumKey { id: 1, secret: [7; 32] }
}

pub fn oid(digit: char) -> String {
    std::iter::repeat_n(digit, 40).collect()
}

pub fn name(text: &str) -> RefName {
    RefName(text.as_bytes().to_vec())
}

/// An in-memory replica.
pub struct FakeReplica {
    pub listing: RefListing,
    pub journal: i64,
    pub fence: i64,
    /// The ingest ID, epoch and request of the prepared batch.
    prepared: Option<(String, i64, PrepareRequest)>,
    pub ingests: BTreeSet<String>,
    /// The number of pushes in each prepare request.
    pub batch_sizes: Vec<usize>,
    /// The number of prepare requests with `reread_refs`.
    pub rereads: usize,
    /// The number of ref listings served.
    pub listings: usize,
    /// The number of times that a router renewed a push.
    pub renewals: usize,
}

/// All replicas by fileserver, and injected faults such as `fs-1 prepare refused`. With `unheard`
/// the agent performs the call but returns an error. `refused` rejects the call, `silent` never
/// responds, `held` performs the call and responds once the fault is cleared, `slow` also sends
/// progress lines until then, and `catch-up stuck` sends progress lines without advancing.
#[derive(Default)]
pub struct FakeDisks {
    pub replicas: BTreeMap<String, FakeReplica>,
    pub faults: BTreeSet<String>,
    pub bytes: BTreeMap<String, usize>,
    next: u64,
}

type SharedDisks = Arc<Mutex<FakeDisks>>;

impl FakeDisks {
    /// Resets every replica to the authoritative refs, as a resync would, and clears all faults.
    pub fn heal(&mut self, authoritative: Option<Checksum>) {
        self.faults.clear();
        let healthy = self
            .replicas
            .values()
            .find(|replica| Some(checksum_of(&replica.listing)) == authoritative);
        let healthy = healthy.unwrap().listing.clone();
        for replica in self.replicas.values_mut() {
            replica.listing = healthy.clone();
            replica.prepared = None;
        }
    }
}

#[derive(Clone)]
struct FakeAgent {
    name: String,
    disks: SharedDisks,
}

pub struct TestFleet {
    pub scratch: ScratchDatabase,
    pub repository: Repository,
    pub disks: SharedDisks,
    pub ids: Vec<FileserverId>,
    pub coordinator: Arc<PushCoordinator>,
    _running: JoinSet<()>,
}

/// Returns the initial refs of every replica.
fn listing() -> RefListing {
    let refs = BTreeMap::from([(name("refs/heads/main"), RefTarget::Object(oid('a')))]);
    RefListing { head: RefTarget::Symbolic("refs/heads/main".to_owned()), refs }
}

/// Starts the given number of fileservers, each with one replica.
pub async fn fleet(scratch: ScratchDatabase, count: u8) -> TestFleet {
    let disks = SharedDisks::default();
    let (mut running, mut ids) = (JoinSet::new(), Vec::new());
    for number in 1..=count {
        let agent = FakeAgent { name: format!("fs-{number}"), disks: Arc::clone(&disks) };
        let replica = FakeReplica {
            listing: listing(),
            journal: 1,
            fence: 0,
            prepared: None,
            ingests: BTreeSet::new(),
            batch_sizes: Vec::new(),
            rereads: 0,
            listings: 0,
            renewals: 0,
        };
        disks.lock().unwrap().replicas.insert(agent.name.clone(), replica);
        let (url, server) = stub_agent(number, routes(agent)).await;
        ids.push(fileserver(scratch.database(), number, &url).await);
        running.spawn(server);
    }
    let db = scratch.database();
    let import = repositories::plan_import(db, "a/b", ObjectFormat::Sha1, count.into(), 10, &ids)
        .await
        .unwrap();
    let holders: Vec<_> = ids.iter().map(|id| (*id, 100)).collect();
    let initial_checksum = listing().checksum(&checksum_key(), ObjectFormat::Sha1);
    let repository =
        repositories::finish_import(db, import.id, &initial_checksum, &holders).await.unwrap();
    let coordinator = Arc::new(coordinator(db.clone()));
    TestFleet { scratch, repository, disks, ids, coordinator, _running: running }
}

fn routes(agent: FakeAgent) -> Router {
    Router::new()
        .route("/v1/repositories/{id}/refs", post(select_refs))
        .route("/v1/repositories/{id}/pushes", post(ingest))
        .route(
            "/v1/repositories/{id}/pushes/{ingest}/pack",
            put(pack).get(|| async { "PACK from a sibling" }),
        )
        .route("/v1/repositories/{id}/pushes/{ingest}/prepare", post(prepare))
        .route("/v1/repositories/{id}/pushes/{ingest}/renew", post(renew))
        .route("/v1/repositories/{id}/pushes/{ingest}/finish", post(finish))
        .route("/v1/repositories/{id}/pushes/{ingest}", delete(drop_ingest))
        .route("/v1/repositories/{id}/fence", post(fence))
        .route("/v1/repositories/{id}/epochs", get(epochs))
        .route("/v1/repositories/{id}/catch-up", post(catch_up::handle_catch_up))
        .with_state(agent)
}

/// Adds the online fileserver `fs-{number}`, whose agent key has the seed `number`.
pub async fn fileserver(db: &Database, number: u8, url: &str) -> FileserverId {
    let name = format!("fs-{number}");
    let component = component(&name, Role::Agent, number);
    let id = fileservers::add(db, &name, &format!("rack-{number}"), url, &component).await.unwrap();
    let health = Health::Online;
    let verdict = fileservers::HealthAssessment {
        id,
        health,
        health_since: 1,
        offline_ms: 0,
        counts: true,
        empty_since: None,
    };
    fileservers::record_assessments(db, &[verdict]).await.unwrap();
    id
}

/// Returns an agent client with router credentials.
pub fn agents() -> AgentClient {
    AgentClient::new(&credentials("r", Role::Router, ROUTER_SEED)).unwrap()
}

pub fn coordinator(database: Database) -> PushCoordinator {
    let settings = PushSettings {
        max_ref_updates: 1_000,
        max_pack_size: 1 << 20,
        queue_timeout: Duration::from_secs(4),
        stall_timeout: Duration::from_millis(300),
        rpc_timeout: Duration::from_secs(2),
        straggler_timeout: Duration::from_secs(1),
        keepalive_interval: Duration::from_millis(50),
        record_timeout: Duration::from_secs(10),
        ..PushSettings::default()
    };
    PushCoordinator {
        database,
        agents: agents(),
        checksum_key: checksum_key(),
        router: "r".into(),
        settings,
        pre_receive_hook: None,
        reconcile_trigger: ReconcileTrigger::new(),
        health_tracker: OnceLock::new(),
        queues: super::PushQueues::default(),
        memory: trued_runtime::memory::MemoryBudget::process(),
        metrics: PushMetrics::default(),
        rng: Arc::new(Rng::new(1)),
        tasks: Shutdown::new(),
    }
}

impl TestFleet {
    pub fn db(&self) -> &Database {
        self.scratch.database()
    }

    /// Recovers the open push if its router is gone, as a waiting push does.
    pub async fn recover_pending_push(&self) {
        super::waiting::pending_push(&self.coordinator, self.repository.id).await.unwrap();
    }

    pub fn inject_fault(&self, call: &str) {
        self.disks.lock().unwrap().faults.insert(call.to_owned());
    }

    /// Returns the first digit of a ref's value on each replica.
    pub fn ref_on_replicas(&self, ref_name: &str) -> Vec<Option<char>> {
        let disks = self.disks.lock().unwrap();
        let first = |replica: &FakeReplica| match replica.listing.get(&name(ref_name)) {
            Some(RefTarget::Object(oid)) => oid.chars().next(),
            _ => None,
        };
        disks.replicas.values().map(first).collect()
    }

    pub async fn in_sync(&self) -> Vec<bool> {
        let all = repositories::replicas_of(self.db(), &[self.repository.id]).await.unwrap();
        all.into_iter().map(|replica| replica.in_sync).collect()
    }

    pub async fn current_repository(&self) -> Repository {
        repositories::by_ids(self.db(), &[self.repository.id]).await.unwrap().pop().unwrap()
    }

    /// Opens a push and abandons it. With `dead`, its lease has already expired.
    pub async fn abandon_push(&self, commands: &[RefCommand], dead: bool) -> OpenPush {
        let base = self.current_repository().await;
        let new = checksum_after(&checksum_key(), &base.checksum.unwrap(), commands).unwrap();
        let request = OpenPushRequest {
            repository: base.id,
            router: "gone",
            base_version: base.version,
            push: PushEntry { pusher: "", commands },
            batched: &[],
            new,
            ready: &self.ids,
            lease_ms: if dead { -1 } else { 60_000 },
            min_epoch: 0,
        };
        match pushes::open(self.db(), &request).await.unwrap() {
            OpenOutcome::Open(open) => open,
            other => panic!("{other:?}"),
        }
    }

    /// Applies commands to one replica as if it had committed them.
    pub fn commit_on(&self, number: usize, commands: &[RefCommand]) {
        let mut disks = self.disks.lock().unwrap();
        let replica = disks.replicas.get_mut(&format!("fs-{number}")).unwrap();
        replica.listing.apply(commands);
        replica.journal += 1;
    }
}

impl FakeAgent {
    /// Returns the fault injected for a call, if any.
    fn fault_for(&self, call: &str) -> Option<&'static str> {
        let disks = self.disks.lock().unwrap();
        let kinds = ["unheard", "refused", "silent", "stuck", "held", "slow"];
        kinds
            .into_iter()
            .find(|kind| disks.faults.contains(&format!("{} {call} {kind}", self.name)))
    }

    fn with_replica<T>(&self, change: impl FnOnce(&mut FakeReplica) -> T) -> T {
        change(self.disks.lock().unwrap().replicas.get_mut(&self.name).unwrap())
    }

    /// Handles a call, applying any injected fault.
    async fn handle(
        &self,
        call: &'static str,
        work: impl FnOnce(&mut FakeReplica) -> Response,
    ) -> Response {
        match self.fault_for(call) {
            None => self.with_replica(work),
            Some("refused") => reject(RpcErrorCode::Rejected),
            Some("silent") => std::future::pending().await,
            Some("held") => {
                let response = self.with_replica(work);
                while self.fault_for(call) == Some("held") {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                response
            }
            Some("slow") => {
                let result = self.with_replica(work).into_body().into_data_stream();
                let progress = futures::stream::unfold(self.clone(), move |agent| async move {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    agent.fault_for(call)?;
                    let progress = OperationProgress { phase: call.to_owned(), bytes: 0, total: 0 };
                    let line = serde_json::to_string(&StreamMessage::<()>::Progress(progress));
                    Some((Ok(bytes::Bytes::from(line.unwrap() + "\n")), agent))
                });
                Body::from_stream(progress.chain(result)).into_response()
            }
            Some(_) => {
                self.with_replica(work);
                reject(RpcErrorCode::Failed)
            }
        }
    }
}

fn checksum_of(listing: &RefListing) -> Checksum {
    listing.checksum(&checksum_key(), ObjectFormat::Sha1)
}

fn reject(code: RpcErrorCode) -> Response {
    (StatusCode::CONFLICT, axum::Json(RpcError::new(code, format!("refused: {code}"))))
        .into_response()
}

fn done_line<T: serde::Serialize + Clone>(done: &T) -> Response {
    format!("{}\n", serde_json::to_string(&StreamMessage::Done(done.clone())).unwrap())
        .into_response()
}

fn grant(headers: &HeaderMap) -> Grant {
    verified_grant(headers, ROUTER_SEED)
}

fn format_target(target: &RefTarget) -> String {
    match target {
        RefTarget::Object(oid) => oid.clone(),
        RefTarget::Symbolic(to) => format!("ref:{to}"),
    }
}

/// Returns the names that `selection` covers. Some of them may not exist.
fn selected_names(listing: &RefListing, selection: &RefSelection) -> BTreeSet<RefName> {
    let is_below = |name: &RefName, ancestor: &RefName| {
        matches!(name.0.strip_prefix(ancestor.0.as_slice()), Some([b'/', ..]))
    };
    let refs = || listing.refs.keys();
    let mut names: BTreeSet<_> = selection.names.iter().cloned().collect();
    for named in &selection.names {
        names.extend(refs().filter(|other| is_below(named, other)).cloned());
        let descendant =
            refs().find(|other| is_below(other, named) && !selection.names.contains(other));
        names.extend(descendant.cloned());
    }
    if let Some(hidden) = &selection.visible {
        names.extend(refs().filter(|other| !hidden.hides(&other.0)).cloned());
    }
    let mut pending: Vec<_> = names.iter().cloned().chain([name("HEAD")]).collect();
    while let Some(next) = pending.pop() {
        if let Some(RefTarget::Symbolic(target)) = listing.get(&next)
            && names.insert(name(target))
        {
            pending.push(name(target));
        }
    }
    names
}

async fn select_refs(
    State(agent): State<FakeAgent>,
    axum::Json(selection): axum::Json<RefSelection>,
) -> Response {
    agent
        .handle("refs", |replica| {
            replica.listings += 1;
            let listing = &replica.listing;
            let checksum = serde_json::to_string(&checksum_of(listing)).unwrap();
            let mut text = format!("{checksum}\nHEAD {}\n", format_target(&listing.head));
            let selected = selected_names(listing, &selection);
            for (name, target) in listing.refs.iter().filter(|(name, _)| selected.contains(name)) {
                let _ = writeln!(text, "{} {name}", format_target(target));
            }
            text.into_response()
        })
        .await
}

async fn ingest(
    State(agent): State<FakeAgent>,
    axum::Json(request): axum::Json<IngestRequest>,
) -> Response {
    assert!(!request.commands.is_empty());
    let number = {
        let mut disks = agent.disks.lock().unwrap();
        disks.next += 1;
        disks.next
    };
    let ingest = format!("i{number}");
    agent
        .handle("ingest", |replica| {
            replica.ingests.insert(ingest.clone());
            done_line(&IngestResponse { ingest, pushed: replica.fence })
        })
        .await
}

async fn pack(
    State(agent): State<FakeAgent>,
    Path((_, ingest)): Path<(i64, String)>,
    body: Body,
) -> Response {
    if agent.fault_for("pack") == Some("silent") {
        return std::future::pending().await;
    }
    let (mut stream, mut bytes) = (body.into_data_stream(), 0);
    while let Some(chunk) = stream.next().await {
        let Ok(chunk) = chunk else { return reject(RpcErrorCode::Cancelled) };
        bytes += chunk.len();
    }
    agent.disks.lock().unwrap().bytes.insert(agent.name.clone(), bytes);
    let bytes = i64::try_from(bytes).unwrap();
    agent
        .handle("pack", |replica| {
            if replica.ingests.contains(&ingest) {
                done_line(&IngestResult { bytes, objects: 1, rejected: Vec::new() })
            } else {
                reject(RpcErrorCode::NotFound)
            }
        })
        .await
}

async fn prepare(
    State(agent): State<FakeAgent>,
    Path((_, ingest)): Path<(i64, String)>,
    headers: HeaderMap,
    axum::Json(request): axum::Json<PrepareRequest>,
) -> Response {
    let epoch = grant(&headers).epoch.unwrap();
    agent
        .handle("prepare", |replica| {
            if epoch <= replica.fence {
                return reject(RpcErrorCode::StaleEpoch);
            }
            replica.batch_sizes.push(1 + request.batched.len());
            replica.rereads += usize::from(request.reread_refs);
            let is_staged = |ingest: &String| replica.ingests.contains(ingest);
            if !request.batched.iter().chain([&ingest]).all(is_staged) || replica.prepared.is_some()
            {
                return reject(RpcErrorCode::Busy);
            }
            if request.commands.iter().any(|command| command.name == name(LOCKED_REF)) {
                return reject(RpcErrorCode::Rejected);
            }
            let mut updated = replica.listing.clone();
            updated.apply(&request.commands);
            let vote = Vote {
                before: checksum_of(&replica.listing),
                after: checksum_of(&updated),
                journal_version: replica.journal,
            };
            replica.prepared = Some((ingest, epoch, request));
            done_line(&vote)
        })
        .await
}

async fn finish(
    State(agent): State<FakeAgent>,
    Path((_, ingest)): Path<(i64, String)>,
    headers: HeaderMap,
    axum::Json(request): axum::Json<FinishRequest>,
) -> Response {
    let epoch = grant(&headers).epoch.unwrap();
    agent
        .handle("finish", |replica| {
            let prepared = replica
                .prepared
                .take_if(|(of, prepared_epoch, ..)| *of == ingest && *prepared_epoch == epoch);
            let Some((_, _, PrepareRequest { base_version, commands, batched, .. })) = prepared
            else {
                if !request.commit {
                    replica.ingests.remove(&ingest);
                }
                return reject(RpcErrorCode::NotFound);
            };
            // The pushes of an aborted batch stay staged for their retries.
            if request.commit || batched.is_empty() {
                replica.ingests.retain(|staged| *staged != ingest && !batched.contains(staged));
            }
            if request.commit {
                replica.listing.apply(&commands);
                replica.journal = base_version + 1;
            }
            let checksum = checksum_of(&replica.listing);
            done_line(&FinishResponse { committed: request.commit, checksum, bytes: 70 })
        })
        .await
}

async fn renew(State(agent): State<FakeAgent>) -> StatusCode {
    agent.with_replica(|replica| replica.renewals += 1);
    StatusCode::NO_CONTENT
}

async fn drop_ingest(
    State(agent): State<FakeAgent>,
    Path((_, ingest)): Path<(i64, String)>,
) -> StatusCode {
    agent.with_replica(|replica| replica.ingests.remove(&ingest));
    StatusCode::NO_CONTENT
}

async fn fence(
    State(agent): State<FakeAgent>,
    headers: HeaderMap,
    axum::Json(request): axum::Json<FenceRequest>,
) -> Response {
    let epoch = grant(&headers).epoch.unwrap();
    agent
        .handle("fence", |replica| {
            if epoch <= replica.fence {
                return reject(RpcErrorCode::StaleEpoch);
            }
            replica.fence = replica.fence.max(request.epoch);
            replica.prepared = None;
            let checksum = checksum_of(&replica.listing);
            done_line(&FenceResponse { checksum, journal_version: replica.journal })
        })
        .await
}

async fn epochs(State(agent): State<FakeAgent>) -> Response {
    agent.with_replica(|replica| {
        axum::Json(EpochsResponse { repair: 0, push: replica.fence }).into_response()
    })
}

/// ID of the test repository.
pub const ID: RepositoryId = RepositoryId(1);
