//! In-memory fake agents for all fileservers of a synthetic fleet, serving the real protocol on one
//! port.
//!
//! All replicas of a synthetic fleet have the same refs, so the agents store no repositories. They
//! respond for any repository after a simulated network and disk delay, and accept every grant. An
//! unreachable agent never responds, like a machine without power. The agents share one key, so a
//! client needs fewer TLS handshakes than in a real fleet.

use crate::synthetic_fleet;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json};
use parking_lot::RwLock;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use trued_db::Database;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::Fileserver;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::record::PutRecordsResponse;
use trued_model::rng::Rng;
use trued_model::wire::{
    AgentStatus, ChecksumResponse, CopyResponse, DescriptionUpdate, InventoryPage,
    OperationProgress, PackStats, QuarantinePage, QuarantineResponse, RepackResponse, RpcError,
    RpcErrorCode, SignedKeyList, StreamMessage, TrustedComponents, VerifyResponse,
    description_digest,
};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::mtls::Identity;
use trued_runtime::shutdown::Shutdown;

/// Interval between progress messages of a long operation.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Connection limit of all agents together.
const MAX_CONNECTIONS: usize = 16_384;

/// Simulated agent behaviour. The default responds immediately and never fails.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentBehaviour {
    /// Delay before each response.
    pub latency: Duration,
    /// Bytes per second of each transfer. 0 means unlimited.
    pub bandwidth: u64,
    /// Failures per million operations.
    pub failures_per_million: u64,
}

#[derive(Debug)]
pub struct SimulatedAgents {
    behaviour: AgentBehaviour,
    rng: Rng,
    fileservers: BTreeMap<String, Fileserver>,
    unreachable: RwLock<BTreeSet<FileserverId>>,
    /// The key of every agent.
    public_key: PublicKey,
    /// By agent. The controller resends the keys until the agent reports the expected digest.
    key_lists: RwLock<BTreeMap<String, KeyList>>,
    /// By agent. The same holds for the fleet description.
    description_digests: RwLock<BTreeMap<String, String>>,
}

#[derive(Debug, Clone)]
struct KeyList {
    version: u64,
    digest: String,
}

/// Serves a fake agent for each fileserver of a synthetic fleet at `https://HOST:PORT/NAME` until
/// shutdown.
pub async fn spawn(
    db: &Database,
    behaviour: AgentBehaviour,
    shutdown: &Shutdown,
) -> anyhow::Result<Arc<SimulatedAgents>> {
    let identity = Identity::ephemeral()?;
    let agents = Arc::new(SimulatedAgents {
        behaviour,
        rng: Rng::new(1),
        fileservers: fileservers::all(db)
            .await?
            .into_iter()
            .map(|server| (server.name.clone(), server))
            .collect(),
        unreachable: RwLock::default(),
        public_key: identity.public_key(),
        key_lists: RwLock::default(),
        description_digests: RwLock::default(),
    });
    let socket = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", socket.local_addr()?);
    synthetic_fleet::register_agents(db, &url, agents.public_key).await?;
    let (keys, trusted) = watch::channel(HashSet::new());
    let transport = Transport::MutualTls { config: identity.server_config()?, trusted };
    let settings = ListenerSettings {
        connections: MAX_CONNECTIONS,
        // Like a real agent, keep idle connections for longer than the client's pool does.
        header_timeout: Duration::from_mins(1),
        ..ListenerSettings::default()
    };
    let routes = Arc::clone(&agents).routes();
    let tasks = shutdown.clone();
    shutdown.spawn_once(async move {
        listener::serve(socket, transport, settings, routes, tasks).await;
        // Closes all connections, including those that wait for an unreachable agent.
        drop(keys);
    });
    Ok(agents)
}

type AgentsState = State<Arc<SimulatedAgents>>;
type ReplicaPath = Path<(String, RepositoryId)>;

impl SimulatedAgents {
    /// Replaces the set of agents that do not respond.
    pub fn set_unreachable(&self, ids: BTreeSet<FileserverId>) {
        *self.unreachable.write() = ids;
    }

    fn is_unreachable(&self, name: &str) -> bool {
        let unreachable = self.unreachable.read();
        self.fileservers.get(name).is_none_or(|server| unreachable.contains(&server.id))
    }

    fn routes(self: Arc<Self>) -> axum::Router {
        let prefix = "/{name}/v1/repositories/{id}";
        let calls = axum::Router::new()
            .route("/{name}/v1/status", get(status))
            .route("/{name}/v1/inventory", get(inventory))
            .route(
                "/{name}/v1/quarantine",
                get(async || Json(QuarantinePage { entries: vec![], more: false })),
            )
            .route("/{name}/v1/trusted-keys", put(put_trusted_keys))
            .route(
                "/{name}/v1/description",
                get(async || Json(None::<String>)).put(put_description),
            )
            .route("/{name}/v1/records", put(async || Json(PutRecordsResponse::default())))
            .route(&format!("{prefix}/checksum"), post(checksum))
            .route(&format!("{prefix}/replicate"), post(transfer))
            .route(&format!("{prefix}/resync"), post(transfer))
            .route(&format!("{prefix}/verify"), post(verify))
            .route(&format!("{prefix}/scrub"), post(verify))
            .route(&format!("{prefix}/repack"), post(repack))
            .route(&format!("{prefix}/quarantine"), post(quarantine))
            .route(&format!("{prefix}/identity"), put(async || StatusCode::NO_CONTENT))
            .layer(middleware::from_fn_with_state(Arc::clone(&self), simulate_latency))
            .with_state(self);
        calls.clone().route("/{name}/v1/batch", trued_rpc::batch::route(calls))
    }

    /// Streams one progress line per second for the simulated transfer time, then the result.
    fn long_operation<T: Serialize>(&self, bytes: ByteSize, done: T) -> Response {
        let failed = self.rng.next() % 1_000_000 < self.behaviour.failures_per_million;
        let failure = || RpcError::new(RpcErrorCode::Failed, "simulated failure");
        let last = if failed { StreamMessage::Error(failure()) } else { StreamMessage::Done(done) };
        let millis = (bytes.as_u64() * 1_000).checked_div(self.behaviour.bandwidth).unwrap_or(0);
        let left = Duration::from_millis(millis);
        let last = encode_line(&last);
        let progress = encode_line(&StreamMessage::<()>::Progress(OperationProgress {
            phase: "copying".into(),
            bytes: ByteSize::ZERO,
            total: bytes,
        }));
        let lines = futures::stream::unfold(Some(left), move |left| {
            let progress = progress.clone();
            let last = last.clone();
            async move {
                let left = left?;
                tokio::time::sleep(left.min(PROGRESS_INTERVAL)).await;
                let remaining = left.checked_sub(PROGRESS_INTERVAL).filter(|left| !left.is_zero());
                let line = if remaining.is_some() { progress } else { last };
                Some((Ok::<_, Infallible>(line), remaining))
            }
        });
        Body::from_stream(lines).into_response()
    }
}

fn encode_line<T: Serialize>(line: &StreamMessage<T>) -> String {
    serde_json::to_string(line).unwrap_or_default() + "\n"
}

/// Middleware that adds network latency. Hangs forever for an unreachable agent.
async fn simulate_latency(State(agents): AgentsState, request: Request, next: Next) -> Response {
    let name = request.uri().path().split('/').nth(1).unwrap_or_default();
    if agents.is_unreachable(name) {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(agents.behaviour.latency).await;
    next.run(request).await
}

async fn status(State(agents): AgentsState, Path(name): Path<String>) -> Response {
    let Some(server) = agents.fileservers.get(&name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let key_list = agents.key_lists.read().get(&name).cloned();
    let key_list = key_list.unwrap_or_else(|| KeyList {
        version: 0,
        digest: TrustedComponents { components: Vec::new() }.digest(),
    });
    Json(AgentStatus {
        fileserver: server.name.clone(),
        start_id: text(&server.start_id),
        root_id: text(&server.root_id),
        root: "/memory".to_owned(),
        capacity: server.capacity,
        whole_disk: false,
        disk_used: server.disk_used,
        disk_free: server.disk_free,
        inodes: server.inodes,
        load: 0,
        processes: 0,
        long_reads: 0,
        agent_version: text(&server.agent_version),
        git_version: text(&server.git_version),
        disk_state: trued_model::fleet::DiskState::Ok,
        inventory_generation: 0,
        replicas: None,
        inventory_complete: true,
        first_scan_percent: 100,
        catching_up: false,
        components_digest: key_list.digest,
        components_version: key_list.version,
        quotas_digest: String::new(),
        revocations: None,
        description_digest: agents.description_digests.read().get(&name).cloned(),
        public_key: agents.public_key,
        locks_removed: 0,
        bytes_per_second: 0,
        highest_repository: RepositoryId(0),
        time: None,
        saturation: None,
        traffic: trued_model::traffic::TrafficStatus::default(),
        self_test_error: None,
    })
    .into_response()
}

async fn put_trusted_keys(
    State(agents): AgentsState,
    Path(name): Path<String>,
    Extension(peer): Extension<PublicKey>,
    Json(signed): Json<SignedKeyList>,
) -> StatusCode {
    let Ok(list) = signed.verify(|_| vec![peer]) else {
        return StatusCode::FORBIDDEN;
    };
    let accepted = KeyList { version: list.version, digest: list.trusted.digest() };
    agents.key_lists.write().insert(name, accepted);
    StatusCode::NO_CONTENT
}

async fn put_description(
    State(agents): AgentsState,
    Path(name): Path<String>,
    Json(update): Json<DescriptionUpdate>,
) -> StatusCode {
    agents.description_digests.write().insert(name, description_digest(&update.text));
    StatusCode::NO_CONTENT
}

/// There is no disk, so quarantining leaves nothing behind.
async fn quarantine(_: ReplicaPath) -> Json<QuarantineResponse> {
    Json(QuarantineResponse { path: None, bytes: ByteSize::ZERO })
}

async fn inventory(State(agents): AgentsState, Path(name): Path<String>) -> Json<InventoryPage> {
    let start_id = agents
        .fileservers
        .get(&name)
        .and_then(|server| server.start_id.clone())
        .unwrap_or_default();
    Json(InventoryPage { start_id, generation: 0, entries: Vec::new(), more: false })
}

const fn fixed_checksum() -> Checksum {
    Checksum { key: 1, sum: synthetic_fleet::CHECKSUM }
}

async fn checksum(_: ReplicaPath) -> Json<ChecksumResponse> {
    Json(ChecksumResponse {
        checksum: fixed_checksum(),
        refs: 1,
        journal_version: 0,
        record_version: 0,
        has_lfs_objects: false,
    })
}

async fn transfer(State(agents): AgentsState, Path((_, id)): ReplicaPath) -> Response {
    let bytes = synthetic_fleet::bytes(id);
    agents.long_operation(
        bytes,
        CopyResponse {
            checksum: fixed_checksum(),
            moved: bytes,
            bytes,
            pack_stats: PackStats {
                packs: 1,
                loose: 0,
                indexed: true,
                unpacked_bytes: ByteSize::ZERO,
                old_packs: 0,
                base: None,
            },
            refs_changed: 1,
            rebuilt: false,
            generation: 0,
            message: "simulated transfer".to_owned(),
        },
    )
}

async fn verify(State(agents): AgentsState, Path((_, id)): ReplicaPath) -> Response {
    agents.long_operation(
        ByteSize::ZERO,
        VerifyResponse {
            checksum: Some(fixed_checksum()),
            refs: Some(1),
            problem: None,
            journal_version: 0,
            bytes: synthetic_fleet::bytes(id),
            pack_stats: PackStats {
                packs: 1,
                loose: 0,
                indexed: true,
                unpacked_bytes: ByteSize::ZERO,
                old_packs: 0,
                base: None,
            },
            generation: 0,
            deep: false,
        },
    )
}

async fn repack(State(agents): AgentsState, Path((_, id)): ReplicaPath) -> Response {
    let bytes = synthetic_fleet::bytes(id);
    let message = "simulated repack".to_owned();
    agents.long_operation(
        ByteSize::ZERO,
        RepackResponse {
            bytes,
            pack_stats: PackStats {
                packs: 1,
                loose: 0,
                indexed: true,
                unpacked_bytes: ByteSize::ZERO,
                old_packs: 0,
                base: None,
            },
            message,
            expired_all: true,
        },
    )
}
