//! Fake agents for pushes and push recovery, registered in a real database.
//!
//! They implement epochs, fences, votes and prepared transactions. They discard the
//! objects that they receive, and consider an update to a greater object ID a fast-forward.

use super::{add_repository, done_response, reject, start_fileserver};
use crate::mtls::{credentials, verified_grant};
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{delete, get, post, put};
use futures::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_db::serving::pushes::{self, OpenOutcome, OpenPush, OpenPushRequest, PushEntry};
use trued_db::storage::repositories;
use trued_db::testing::permit;
use trued_model::ByteSize;
use trued_model::checksum::{Checksum, ChecksumKey, RefTarget};
use trued_model::fleet::{ObjectFormat, Repository};
use trued_model::grant::{Grant, Role};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{RefListing, checksum_after};
use trued_model::wire::push::{
    Ancestry, FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestRequest,
    IngestResponse, IngestResult, IngestSizes, PrepareRequest, RefCommand, RefMove, RefName,
    RefSelection, SelectedRefs, Vote,
};
use trued_model::wire::{EpochsResponse, OperationProgress, RpcError, RpcErrorCode, StreamMessage};
use trued_model::write_gate::RefWrite;
use trued_rpc::AgentClient;

mod catch_up;
pub mod client;

const ROUTER_SEED: u8 = 200;

/// ID of the test repository.
pub const ID: RepositoryId = RepositoryId(1);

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
    pub record_version: i64,
    pub fence: i64,
    prepared: Option<PreparedBatch>,
    pub ingests: BTreeSet<String>,
    /// The number of pushes in each prepare request.
    pub batch_sizes: Vec<usize>,
    /// The number of prepare requests with `reread_refs`.
    pub rereads: usize,
    /// The number of ref listings served.
    pub listings: usize,
    /// The number of packs that arrived in a call of their own.
    pub uploads: usize,
    /// The number of times that a router renewed a push.
    pub renewals: usize,
}

struct PreparedBatch {
    ingest: String,
    epoch: i64,
    request: PrepareRequest,
}

/// The state of all agents, by fileserver name.
#[derive(Default)]
pub struct FakeDisks {
    pub replicas: BTreeMap<String, FakeReplica>,
    /// Each is `FILESERVER CALL KIND`, such as `fs-1 prepare refused`. The kinds are:
    ///
    /// - `refused`: rejects the call.
    /// - `over-share`: rejects one call because the client has reached its share.
    /// - `silent`: never responds.
    /// - `unacknowledged`: performs the call, but returns an error.
    /// - `held`: performs the call, and responds once the fault is cleared.
    /// - `slow`: like `held`, but sends progress lines meanwhile.
    /// - `stuck`: for `catch-up` only; sends progress lines without advancing.
    ///
    /// A fault of `pack` also applies to a pack inside the `ingest` call. Any fault of `ancestry`
    /// makes it unknown.
    pub faults: BTreeSet<String>,
    /// Size of the last pack that each agent received.
    pub bytes: BTreeMap<String, usize>,
    last_ingest: u64,
    /// The moves that each ingest was asked about.
    moves: BTreeMap<String, Vec<RefMove>>,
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

/// Fileservers that each store a replica of the repository [`ID`].
pub struct PushAgents {
    pub scratch: ScratchDatabase,
    pub repository: Repository,
    pub disks: SharedDisks,
    pub ids: Vec<FileserverId>,
    _running: JoinSet<()>,
}

/// Returns the initial refs of every replica.
fn listing() -> RefListing {
    let refs = BTreeMap::from([(name("refs/heads/main"), RefTarget::Object(oid('a')))]);
    RefListing { head: RefTarget::Symbolic("refs/heads/main".to_owned()), refs }
}

/// Starts the given number of fileservers, each with one replica.
pub async fn start_agents(scratch: ScratchDatabase, count: u8) -> PushAgents {
    let disks = SharedDisks::default();
    let mut running = JoinSet::new();
    let mut ids = Vec::new();
    for number in 1..=count {
        let agent = FakeAgent { name: format!("fs-{number}"), disks: Arc::clone(&disks) };
        let replica = FakeReplica {
            listing: listing(),
            journal: 1,
            record_version: 0,
            fence: 0,
            prepared: None,
            ingests: BTreeSet::new(),
            batch_sizes: Vec::new(),
            rereads: 0,
            listings: 0,
            uploads: 0,
            renewals: 0,
        };
        disks.lock().unwrap().replicas.insert(agent.name.clone(), replica);
        ids.push(start_fileserver(scratch.database(), &mut running, number, routes(agent)).await);
    }
    let checksum = checksum_of(&listing());
    let repository = add_repository(scratch.database(), "a/b", count.into(), &checksum, &ids).await;
    PushAgents { scratch, repository, disks, ids, _running: running }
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

/// Returns an agent client with router credentials.
pub fn router_client() -> AgentClient {
    AgentClient::new(&credentials("r", Role::Router, ROUTER_SEED)).unwrap()
}

impl PushAgents {
    pub fn db(&self) -> &Database {
        self.scratch.database()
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

    /// Opens a push whose router has died, and whose lease has already expired.
    pub async fn abandon_push(&self, commands: &[RefCommand]) -> OpenPush {
        let push = self.open_push(commands).await;
        expire_lease(self.db(), &push).await;
        push
    }

    /// Opens a push that holds its lease for a minute.
    pub async fn open_push(&self, commands: &[RefCommand]) -> OpenPush {
        let base = self.current_repository().await;
        let new = checksum_after(&checksum_key(), &base.checksum.unwrap(), commands).unwrap();
        let request = OpenPushRequest {
            permit: permit(RefWrite::Grow, base.id),
            router: "gone",
            base_version: base.version,
            push: PushEntry { pusher: "", origin: None, key: None, commands },
            batched: &[],
            new,
            ready: &self.ids,
            lease: Duration::from_mins(1),
            min_epoch: 0,
        };
        open(self.db(), &request).await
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
        let kinds = ["unacknowledged", "refused", "silent", "stuck", "held", "slow", "over-share"];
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
            Some("over-share") => {
                let fault = format!("{} {call} over-share", self.name);
                self.disks.lock().unwrap().faults.remove(&fault);
                reject(RpcErrorCode::OverShare)
            }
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
                    let progress = OperationProgress {
                        phase: call.to_owned(),
                        bytes: ByteSize::ZERO,
                        total: ByteSize::ZERO,
                    };
                    let line = serde_json::to_string(&StreamMessage::<()>::Progress(progress));
                    Some((Ok(axum::body::Bytes::from(line.unwrap() + "\n")), agent))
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

fn selected_refs(listing: &RefListing, selection: &RefSelection) -> SelectedRefs {
    let mut text = format!("HEAD {}\n", format_target(&listing.head));
    let selected = selected_names(listing, selection);
    for (name, target) in listing.refs.iter().filter(|(name, _)| selected.contains(name)) {
        let _ = writeln!(text, "{} {name}", format_target(target));
    }
    SelectedRefs { checksum: checksum_of(listing), listing: text }
}

async fn select_refs(
    State(agent): State<FakeAgent>,
    axum::Json(selection): axum::Json<RefSelection>,
) -> Response {
    agent
        .handle("refs", |replica| {
            replica.listings += 1;
            let SelectedRefs { checksum, listing } = selected_refs(&replica.listing, &selection);
            format!("{}\n{listing}", serde_json::to_string(&checksum).unwrap()).into_response()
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
        disks.last_ingest += 1;
        disks.last_ingest
    };
    let ingest = format!("i{number}");
    agent.disks.lock().unwrap().moves.insert(ingest.clone(), request.moves.clone());
    // Without the refs in this response, the router makes the call that has the fault.
    let has_refs = !agent.disks.lock().unwrap().faults.iter().any(|fault| fault.contains(" refs "));
    let selection = RefSelection::for_commands(&request.commands);
    let opened = agent
        .handle("ingest", |replica| {
            replica.ingests.insert(ingest.clone());
            let refs = has_refs.then(|| selected_refs(&replica.listing, &selection));
            done_response(&IngestResponse { ingest: ingest.clone(), pushed: replica.fence, refs })
        })
        .await;
    let Some(pack) = request.pack.filter(|_| opened.status().is_success()) else { return opened };

    let staged = futures::stream::once(async move {
        let response = stage(agent, ingest, Body::from(pack.0)).await;
        into_lines(response).await.into_data_stream()
    });
    Body::from_stream(opened.into_body().into_data_stream().chain(staged.flatten())).into_response()
}

/// Returns the body of a response, or its error as a result line.
async fn into_lines(response: Response) -> Body {
    if response.status().is_success() {
        return response.into_body();
    }
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let error: RpcError = serde_json::from_slice(&body).unwrap();
    Body::from(serde_json::to_string(&StreamMessage::<()>::Error(error)).unwrap() + "\n")
}

async fn pack(
    State(agent): State<FakeAgent>,
    Path((_, ingest)): Path<(i64, String)>,
    body: Body,
) -> Response {
    agent.with_replica(|replica| replica.uploads += 1);
    stage(agent, ingest, body).await
}

async fn stage(agent: FakeAgent, ingest: String, body: Body) -> Response {
    if agent.fault_for("pack") == Some("silent") {
        return std::future::pending().await;
    }
    let mut stream = body.into_data_stream();
    let mut bytes = 0;
    while let Some(chunk) = stream.next().await {
        let Ok(chunk) = chunk else { return reject(RpcErrorCode::Cancelled) };
        bytes += chunk.len();
    }
    agent.disks.lock().unwrap().bytes.insert(agent.name.clone(), bytes);
    let bytes = ByteSize::from_usize(bytes);
    let moves = agent.disks.lock().unwrap().moves.remove(&ingest).unwrap_or_default();
    let answer = |change: &RefMove| match agent.fault_for("ancestry") {
        Some(_) => Ancestry::Unknown,
        None if change.old < change.new => Ancestry::FastForward,
        None => Ancestry::Forced,
    };
    let ancestry = moves.iter().map(answer).collect();
    agent
        .handle("pack", |replica| {
            if replica.ingests.contains(&ingest) {
                let sizes = IngestSizes { staged: bytes, ..IngestSizes::default() };
                let rejected = Vec::new();
                // An empty pack has a header and a checksum.
                let objects = i64::from(![0, 32].contains(&bytes.as_u64()));
                done_response(&IngestResult {
                    bytes,
                    objects,
                    rejected,
                    ancestry,
                    sizes,
                    lfs_pointers: Vec::new(),
                })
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
                record_version: replica.record_version,
            };
            replica.prepared = Some(PreparedBatch { ingest, epoch, request });
            done_response(&vote)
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
            let prepared =
                replica.prepared.take_if(|batch| batch.ingest == ingest && batch.epoch == epoch);
            let Some(prepared) = prepared else {
                if !request.commit {
                    replica.ingests.remove(&ingest);
                }
                return reject(RpcErrorCode::NotFound);
            };
            let PrepareRequest { base_version, commands, batched, .. } = prepared.request;
            // The pushes of an aborted batch stay staged for their retries.
            if request.commit || batched.is_empty() {
                replica.ingests.retain(|staged| *staged != ingest && !batched.contains(staged));
            }
            if request.commit {
                replica.listing.apply(&commands);
                replica.journal = base_version + 1;
            }
            let checksum = checksum_of(&replica.listing);
            done_response(&FinishResponse {
                committed: request.commit,
                checksum,
                bytes: ByteSize::new(70),
                pack_stats: None,
            })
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
            done_response(&FenceResponse { checksum, journal_version: replica.journal })
        })
        .await
}

async fn epochs(State(agent): State<FakeAgent>) -> Response {
    agent.with_replica(|replica| {
        axum::Json(EpochsResponse { repair: 0, push: replica.fence }).into_response()
    })
}

/// Opens a push and makes its lease expire, whatever the request asks for.
pub async fn open_expired_push(db: &Database, request: &OpenPushRequest<'_>) {
    let push = open(db, request).await;
    expire_lease(db, &push).await;
}

async fn open(db: &Database, request: &OpenPushRequest<'_>) -> OpenPush {
    match pushes::open(db, request).await.unwrap() {
        OpenOutcome::Open(push) => push,
        other => panic!("{other:?}"),
    }
}

/// A lease is valid through its last millisecond, so even one of zero length would not do.
async fn expire_lease(db: &Database, push: &OpenPush) {
    let sql = r"
        UPDATE pushes
           SET lease_until = opened_at - 1
         WHERE id = $1";
    let expired = trued_db::testing::query(db, sql).bind(push.id).execute().await.unwrap();
    assert_eq!(expired, 1);
}
