//! Tests the router over HTTP against scripted agents, mainly failover between replicas.

use super::authorize::tokens::tests::create_token;
use super::authorize::{Access, Authorizer};
use super::lfs::LfsContext;
use super::{Router, RouterSettings};
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::repositories;
use trued_db::testing::permit;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::checksum::{Checksum, ChecksumKey};
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{GRANT_HEADER, Role};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::rng::Rng;
use trued_model::token::TokenKind;
use trued_model::wire::read::{
    CloneFilter, FailureKind, FailureReport, Frame, GitFailure, RefState, VersionResponse,
};
use trued_model::wire::{LogPosition, RevocationLogStatus, RpcError, RpcErrorCode};
use trued_model::write_gate::{Remove, Rename};
use trued_notify::ReconcileTrigger;
use trued_replication::push;
use trued_rpc::AgentClient;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Registry;
use trued_testkit::agent::serve_agent;
use trued_testkit::agent::status::StatusAgent;
use trued_testkit::mtls::{component, credentials};
use trued_testkit::placement::FirstAvailable;

mod budget;
mod cors;
mod debug_rules;
mod failures;
mod first_push;
mod git_client;
mod hedging;
mod isolation;
mod lfs;
mod local_only;
mod overload;
mod push_fleet;
mod push_metrics;
mod revocation;
mod routing_map;
mod routing_rules;

/// How a fake agent handles a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentBehaviour {
    Serve,
    Status(u16),
    Hang,
    MissingObject,
    Reject(RpcErrorCode),
    BreakEarly,
    BreakLate,
    Endless,
    /// Git fails after this many bytes of output.
    GitFails(FailureKind, usize),
    /// The agent responds, but git produces no output.
    GitHangs,
    /// A long response ends cleanly without an exit frame.
    OmitExit,
    /// Keepalives for longer than the router buffers, then a message and this result.
    Queue(Result<(), FailureKind>),
    /// Cannot verify its refs against version 1, and says so once it has a version to report.
    Repaired,
}

/// A fake agent: its behaviour and the requests it has received.
#[derive(Debug, Clone)]
struct FakeAgent {
    name: String,
    behaviour: Arc<Mutex<AgentBehaviour>>,
    requests: Arc<Mutex<Vec<String>>>,
    reports: Arc<Mutex<Vec<FailureReport>>>,
    /// The version that the agent reports, or `None` to fail that request.
    version: Arc<Mutex<Option<u8>>>,
    record_version: Arc<Mutex<i64>>,
    /// The age of its newest revocation. If set, the agent reports a status.
    revocation_age: Arc<Mutex<Option<Duration>>>,
}

const MISSING_OBJECT_ERROR: &str =
    "0056ERR upload-pack: not our ref 0123456789012345678901234567890123456789";

fn data_frame(data: impl Into<Bytes>) -> Bytes {
    Frame::Data(data.into()).encode().flatten().collect()
}

fn git_response(output: impl Into<Bytes>, result: Result<(), FailureKind>) -> Response {
    let exit = Frame::Exit(result.map_err(|kind| GitFailure { kind, reason: "fatal: no".into() }));
    [data_frame(output).to_vec(), exit.encode().flatten().collect()].concat().into_response()
}

async fn handle_request(State(agent): State<FakeAgent>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let header = |name: &str| {
        parts.headers.get(name).map_or("-", |value| value.to_str().unwrap()).to_owned()
    };
    assert_ne!(header(GRANT_HEADER), "-", "every request must carry a grant");
    if parts.uri.path().ends_with("/read-failures") {
        let report =
            serde_json::from_slice(&axum::body::to_bytes(body, 1024).await.unwrap()).unwrap();
        agent.reports.lock().unwrap().push(report);
        return StatusCode::NO_CONTENT.into_response();
    }
    if parts.uri.path().ends_with("/version") {
        let Some(version) = *agent.version.lock().unwrap() else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        // The fixture's repository has the sum 7 at version 1.
        let checksum = Checksum { key: 1, sum: [version + 6; 32] };
        let refs = RefState { version: version.into(), checksum };
        let record_version = *agent.record_version.lock().unwrap();
        return axum::Json(VersionResponse { refs, record_version }).into_response();
    }
    if parts.uri.path().ends_with("/status")
        && let Some(age) = *agent.revocation_age.lock().unwrap()
    {
        let mut status = StatusAgent::new(&agent.name, 0).status();
        let end = LogPosition::default();
        status.revocations = Some(RevocationLogStatus { end, newest_age: Some(age.into()) });
        return axum::Json(status).into_response();
    }
    if parts.uri.path().ends_with("/import") {
        let error = RpcError::new(RpcErrorCode::DiskFull, "no space left");
        return (StatusCode::INSUFFICIENT_STORAGE, axum::Json(error)).into_response();
    }
    let summary =
        format!("{} {} {}", parts.method, header("git-protocol"), header("trued-filters"));
    let remaining_ms: u64 = header("trued-deadline-ms").parse().expect("deadline header");
    assert!(remaining_ms <= 5_000);
    let behaviour = *agent.behaviour.lock().unwrap();
    let body = axum::body::to_bytes(body, 1 << 26).await.unwrap();
    agent.requests.lock().unwrap().push(format!("{summary} {}", body.len()));
    let broken = || Err::<Bytes, _>(std::io::Error::other("broken"));
    match behaviour {
        AgentBehaviour::Repaired if header("trued-refs").contains(r#""version":1,"#) => {
            while agent.version.lock().unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let error = RpcError::new(RpcErrorCode::Corrupt, "no");
            (StatusCode::CONFLICT, axum::Json(error)).into_response()
        }
        AgentBehaviour::Serve | AgentBehaviour::Repaired => {
            git_response(format!("served by {}", agent.name), Ok(()))
        }
        AgentBehaviour::GitFails(kind, size) => git_response(vec![7; size], Err(kind)),
        AgentBehaviour::Queue(result) => {
            let keepalives = futures::stream::iter(0..30).then(|_| async {
                tokio::time::sleep(Duration::from_millis(50)).await;
                Ok::<_, axum::Error>(data_frame(""))
            });
            let rest = git_response("dequeued", result).into_body().into_data_stream();
            Body::from_stream(keepalives.chain(rest)).into_response()
        }
        AgentBehaviour::GitHangs => {
            Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>()).into_response()
        }
        AgentBehaviour::OmitExit => data_frame(vec![7; 300 << 10]).into_response(),
        AgentBehaviour::Status(status) => StatusCode::from_u16(status).unwrap().into_response(),
        AgentBehaviour::Hang => std::future::pending().await,
        AgentBehaviour::MissingObject => {
            git_response(MISSING_OBJECT_ERROR, Err(FailureKind::Rejected))
        }
        AgentBehaviour::Reject(code) => {
            (StatusCode::CONFLICT, axum::Json(RpcError::new(code, "no"))).into_response()
        }
        AgentBehaviour::BreakEarly => {
            let blocks = [Ok(data_frame("beginning")), broken()];
            Body::from_stream(futures::stream::iter(blocks)).into_response()
        }
        AgentBehaviour::Endless => {
            let block = || Ok::<_, std::io::Error>(data_frame(vec![7; 64 << 10]));
            Body::from_stream(futures::stream::repeat_with(block)).into_response()
        }
        AgentBehaviour::BreakLate => {
            let large = data_frame(vec![7; 300 << 10]);
            let later = futures::stream::once(async move {
                // Let the earlier data reach the client, because a connection reset would discard
                // it.
                tokio::time::sleep(Duration::from_millis(200)).await;
                broken()
            });
            Body::from_stream(futures::stream::once(async { Ok(large) }).chain(later))
                .into_response()
        }
    }
}

struct Fixture {
    url: String,
    agents: Vec<FakeAgent>,
    metrics: Registry,
    shutdown: Shutdown,
    scratch: ScratchDatabase,
}

async fn agent(shutdown: &Shutdown, number: u8, behaviour: AgentBehaviour) -> (FakeAgent, String) {
    let agent = FakeAgent {
        name: format!("fs-{number}"),
        behaviour: Arc::new(Mutex::new(behaviour)),
        requests: Arc::default(),
        reports: Arc::default(),
        version: Arc::default(),
        record_version: Arc::default(),
        revocation_age: Arc::default(),
    };
    let routes = axum::Router::new().fallback(handle_request).with_state(agent.clone());
    let mut server = tokio::task::JoinSet::new();
    let url = serve_agent(&mut server, number, routes).await;
    let stop = shutdown.token();
    shutdown.spawn_once(async move {
        stop.cancelled().await;
        server.shutdown().await;
    });
    (agent, url)
}

pub(super) const ROUTE_CACHE: crate::RouteCacheSettings =
    crate::RouteCacheSettings { max_stale: Duration::from_mins(1) };

pub(super) fn settings() -> RouterSettings {
    RouterSettings {
        rack: "rack-0".into(),
        max_concurrent_requests: 4,
        deadline: Duration::from_secs(4),
        per_try_timeout: Duration::from_millis(300),
        // Tests count the requests to each agent.
        hedge_listings: false,
        send_timeout: Duration::from_secs(1),
        filters: vec![CloneFilter::BlobNone],
        ..RouterSettings::default()
    }
}

impl Fixture {
    /// Starts agents in racks 0, 1 and so on. The router is in rack 0, so it tries the first agent
    /// first.
    async fn start(
        behaviour: &[AgentBehaviour],
        authorizer: Authorizer,
        settings: RouterSettings,
    ) -> Self {
        Self::start_with_lfs(behaviour, authorizer, settings, None).await
    }

    async fn start_with_lfs(
        behaviour: &[AgentBehaviour],
        authorizer: Authorizer,
        settings: RouterSettings,
        lfs: Option<LfsContext>,
    ) -> Self {
        let shutdown = Shutdown::new();
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database().clone();
        let mut agents = Vec::new();
        let mut ids = Vec::new();
        for (behaviour, n) in behaviour.iter().zip(0_u8..) {
            let name = format!("fs-{n}");
            let (agent, url) = agent(&shutdown, n, *behaviour).await;
            let component = component(&name, Role::Agent, n);
            let id =
                fileservers::add(&db, &name, &format!("rack-{n}"), &url, &component).await.unwrap();
            fileservers::mark_countable(&db, id).await.unwrap();
            agents.push(agent);
            ids.push((id, ByteSize::new(1)));
        }
        let chosen: Vec<_> = ids.iter().map(|(id, _)| *id).collect();
        let replication_factor = u32::try_from(ids.len()).unwrap();
        let import = repositories::plan_import(
            &db,
            "team/it",
            ObjectFormat::Sha1,
            replication_factor,
            ByteSize::new(1),
            &chosen,
        )
        .await
        .unwrap();
        let checksum = Checksum { key: 1, sum: [7; 32] };
        repositories::finish_import(&db, import.id, &checksum, &ids).await.unwrap();
        let credentials = credentials("rt-1", Role::Router, 99);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let metrics = Registry::default();
        let agent_client = AgentClient::new(&credentials).unwrap();
        let rng = Arc::new(Rng::new(1));
        let coordinator = push::PushCoordinator {
            database: db.clone(),
            agents: agent_client.clone(),
            checksum_key: ChecksumKey { id: 1, secret: [7; 32] },
            router: "rt-1".into(),
            settings: push::PushSettings::default(),
            pre_receive_hook: None,
            recovery_deadline: |_, _| Some(Duration::from_mins(2)),
            reconcile_trigger: ReconcileTrigger::new(),
            health_tracker: OnceLock::new(),
            queues: push::PushQueues::default(),
            branch_rules: push::BranchRuleCache::default(),
            memory: settings.memory.clone(),
            metrics: metrics.register(),
            rng: Arc::clone(&rng),
            tasks: shutdown.clone(),
        };
        let router = Router {
            name: "rt-1".into(),
            settings,
            cache_settings: ROUTE_CACHE,
            database: db,
            agents: agent_client,
            authorizer,
            push_coordinator: Arc::new(coordinator),
            placement: Arc::new(FirstAvailable),
            registry: metrics.clone(),
            lease_store: None,
            rng,
            certificate: None,
            ssh: None,
            lfs: lfs.map(Arc::new),
        };
        router.start(&shutdown, listener);
        Self { url, agents, metrics, shutdown, scratch }
    }

    async fn open(behaviour: &[AgentBehaviour]) -> Self {
        Self::start(behaviour, Authorizer::new(Some(Access::Read), None), settings()).await
    }

    async fn get(&self, path: &str) -> (StatusCode, String) {
        status_and_body(trued_testkit::http::http_get(format!("{}{path}", self.url)).await.unwrap())
            .await
    }

    async fn fetch(&self, body: Vec<u8>) -> reqwest::Response {
        let request = trued_testkit::http::http_client()
            .post(format!("{}/team/it.git/git-upload-pack", self.url));
        let request = request.header("content-type", "application/x-git-upload-pack-request");
        request.header("git-protocol", "version=2:other").body(body).send().await.unwrap()
    }

    fn requests(&self, n: usize) -> Vec<String> {
        self.agents[n].requests.lock().unwrap().clone()
    }

    async fn close(self) {
        self.shutdown.finish(Duration::from_secs(5)).await;
        self.scratch.close().await;
    }
}

async fn status_and_body(response: reqwest::Response) -> (StatusCode, String) {
    (response.status(), response.text().await.unwrap())
}

const REFS: &str = "/team/it.git/info/refs?service=git-upload-pack";

#[tokio::test]
async fn fails_over_before_first_byte() {
    for behaviour in [
        AgentBehaviour::Status(404),
        AgentBehaviour::Status(409),
        AgentBehaviour::Status(403),
        AgentBehaviour::Status(500),
        AgentBehaviour::Status(503),
        AgentBehaviour::Hang,
        AgentBehaviour::GitHangs,
        AgentBehaviour::MissingObject,
        AgentBehaviour::BreakEarly,
    ] {
        let fixture = Fixture::open(&[behaviour, AgentBehaviour::Serve]).await;
        assert_eq!(
            fixture.get(REFS).await,
            (StatusCode::OK, "served by fs-1".into()),
            "{behaviour:?}"
        );
        let (status, text) = status_and_body(fixture.fetch(vec![1; 3_000]).await).await;
        assert_eq!(status, StatusCode::OK, "{behaviour:?}");
        assert_eq!(text, "served by fs-1", "{behaviour:?}");
        assert_eq!(
            fixture.requests(1),
            ["GET - blob:none 0", "POST version=2 blob:none 3000"],
            "{behaviour:?}"
        );
        assert!(
            fixture.metrics.text().contains("trued_router_read_failovers_total 2"),
            "{behaviour:?}"
        );
        fixture.close().await;
    }
}

#[tokio::test]
async fn unreachable_fileserver_is_skipped_and_marked_offline() {
    let fixture = failures::patient_router(&[AgentBehaviour::Serve; 2]).await;
    let db = fixture.scratch.database();
    // Nothing listens on this port.
    fileservers::set_url(db, FileserverId(1), "https://127.0.0.1:1").await.unwrap();
    for _ in 0..6 {
        assert_eq!(fixture.get(REFS).await.1, "served by fs-1");
    }
    let text = fixture.metrics.text();
    assert!(text.contains("trued_router_read_tries_total{outcome=\"unreachable\"} 3"), "{text}");
    assert!(text.contains("trued_router_fileservers_offline 1"), "{text}");
    fixture.close().await;
}

// Otherwise the client would hold its concurrency permit forever.
#[tokio::test]
async fn disconnects_client_that_stops_reading() {
    let fixture = Fixture::open(&[AgentBehaviour::Endless]).await;
    let mut stuck = fixture.fetch(vec![1]).await;
    assert!(stuck.chunk().await.unwrap().is_some());
    let runs = |count: u32| {
        fixture.metrics.text().contains(&format!("trued_router_reads_running {count}\n"))
    };
    assert!(runs(1));
    let ends = async || runs(0);
    trued_testkit::wait_until_async("the read is abandoned", Duration::from_secs(90), ends).await;
    drop(stuck);
    fixture.close().await;
}

#[tokio::test]
async fn forwards_git_error_when_all_replicas_reject() {
    let fixture = failures::patient_router(&[AgentBehaviour::MissingObject; 2]).await;
    let (status, text) = status_and_body(fixture.fetch(vec![1]).await).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(text, MISSING_OBJECT_ERROR);
    assert_eq!(fixture.requests(0).len(), 1);
    assert_eq!(fixture.requests(1).len(), 1);
    fixture.close().await;
}

#[tokio::test]
async fn failure_after_first_byte_aborts_response() {
    let fixture =
        failures::patient_router(&[AgentBehaviour::BreakLate, AgentBehaviour::Serve]).await;
    let response = fixture.fetch(vec![1]).await;
    assert_eq!(response.status(), StatusCode::OK);
    let mut blocks = response.bytes_stream();
    let mut size = 0;
    let mut interrupted = false;
    while let Some(block) = blocks.next().await {
        match block {
            Ok(block) => size += block.len(),
            Err(_) => interrupted = true,
        }
    }
    assert!(interrupted && size > 128 << 10, "{size}");
    assert!(fixture.requests(1).is_empty(), "no retry after the first byte");
    fixture.close().await;
}

#[tokio::test]
async fn returns_retry_after_when_no_replica_is_available() {
    let fixture = Fixture::open(&[AgentBehaviour::Status(404), AgentBehaviour::Status(404)]).await;
    let response = trued_testkit::http::http_get(format!("{}{REFS}", fixture.url)).await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "5");
    fixture.close().await;
}

#[tokio::test]
async fn rejects_requests_over_concurrency_limit() {
    let few = RouterSettings { max_concurrent_requests: 2, ..settings() };
    let fixture =
        Fixture::start(&[AgentBehaviour::Hang], Authorizer::new(Some(Access::Read), None), few)
            .await;
    let hanging: Vec<_> = (0..2)
        .map(|_| {
            let address = format!("{}{REFS}", fixture.url);
            Box::pin(trued_testkit::http::http_get(address))
        })
        .collect();
    let mut hanging = futures::future::join_all(hanging);
    let third = async {
        trued_testkit::wait_until_async(
            "two requests reach the agent",
            Duration::from_mins(1),
            async || fixture.requests(0).len() >= 2,
        )
        .await;
        trued_testkit::http::http_get(format!("{}{REFS}", fixture.url)).await.unwrap()
    };
    let response = tokio::select! {
        _ = &mut hanging => panic!("the first two requests must hang"),
        response = third => response,
    };
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(response.headers().contains_key("retry-after"));
    fixture.close().await;
}

#[tokio::test]
async fn read_is_recorded_by_the_end_of_shutdown() {
    let fixture = Fixture::open(&[AgentBehaviour::Serve]).await;
    assert_eq!(fixture.get(REFS).await.0, StatusCode::OK);
    fixture.shutdown.finish(Duration::from_secs(5)).await;
    let db = fixture.scratch.database();
    let id = repositories::by_name(db, "team/it").await.unwrap().unwrap().id;
    let times = trued_db::serving::use_times::of(db, id).await.unwrap().unwrap();
    assert_eq!(times.last_read_at, Some(times.last_used_at));
    fixture.close().await;
}

// Git sends this probe before a request larger than `http.postBuffer`, and aborts unless it
// gets 200.
#[tokio::test]
async fn answers_probe_without_calling_agent() {
    let fixture = Fixture::open(&[AgentBehaviour::Status(500)]).await;
    let response = fixture.fetch(b"0000".to_vec()).await;
    assert_eq!(response.headers()["content-type"], "application/x-git-upload-pack-result");
    assert_eq!(status_and_body(response).await, (StatusCode::OK, String::new()));
    assert!(fixture.requests(0).is_empty());
    fixture.close().await;
}

#[tokio::test]
async fn large_request_uses_one_replica_and_full_deadline() {
    let impatient = RouterSettings { per_try_timeout: Duration::ZERO, ..settings() };
    let anonymous = Authorizer::new(Some(Access::Read), None);
    let fixture =
        Fixture::start(&[AgentBehaviour::Serve, AgentBehaviour::Serve], anonymous, impatient).await;
    let (status, _) = status_and_body(fixture.fetch(vec![1; 9 << 20]).await).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(fixture.requests(0), [format!("POST version=2 blob:none {}", 9 << 20)]);
    *fixture.agents[0].behaviour.lock().unwrap() = AgentBehaviour::Status(500);
    let (status, _) = status_and_body(fixture.fetch(vec![1; 9 << 20]).await).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "a streamed request cannot be retried");
    assert!(fixture.requests(1).is_empty());
    fixture.close().await;
}

#[tokio::test]
async fn forbidden_repository_looks_like_missing_one() {
    let fixture =
        Fixture::start(&[AgentBehaviour::Serve], Authorizer::new(None, None), settings()).await;
    let token = create_token(fixture.scratch.database(), 1, Access::Read, "other/*", None).await;
    let unknown = TokenKind::Git.encode(&[2; 32]);
    let client = trued_testkit::http::http_client();
    let discover = async |name: &str, service: &str, secret: Option<&str>| {
        let request = client.get(format!("{}/{name}/info/refs?service={service}", fixture.url));
        let request = match secret {
            Some(secret) => request.basic_auth("anyone", Some(secret)),
            None => request,
        };
        let response = request.send().await.unwrap();
        let mut headers: Vec<_> =
            response.headers().iter().map(|(name, value)| format!("{name}: {value:?}")).collect();
        headers.retain(|header| !header.starts_with("date"));
        (response.status(), headers, response.text().await.unwrap())
    };
    for service in ["git-upload-pack", "git-receive-pack"] {
        for secret in [None, Some(token.as_str()), Some(unknown.as_str()), Some("nonsense")] {
            let existing = discover("team/it.git", service, secret).await;
            assert_eq!(
                existing,
                discover("team/not.git", service, secret).await,
                "{service} {secret:?}"
            );
            let expected = if secret == Some(token.as_str()) {
                StatusCode::NOT_FOUND
            } else {
                StatusCode::UNAUTHORIZED
            };
            assert_eq!(existing.0, expected);
            let challenged = existing.1.iter().any(|header| header.starts_with("www-authenticate"));
            assert_eq!(challenged, expected == StatusCode::UNAUTHORIZED);
        }
    }
    assert!(fixture.requests(0).is_empty(), "no agent may be called");
    fixture.close().await;
}

#[tokio::test]
async fn rename_and_removal_take_effect_immediately() {
    let fixture = Fixture::open(&[AgentBehaviour::Serve]).await;
    let db = fixture.scratch.database();
    assert_eq!(fixture.get(REFS).await.0, StatusCode::OK);
    repositories::rename(db, RepositoryId(1), &permit(Rename::AnyOwner, "team/other"))
        .await
        .unwrap();
    let redirected = trued_testkit::http::http_get(format!("{}{REFS}", fixture.url)).await.unwrap();
    assert_eq!(redirected.url().path(), "/team/other/info/refs");
    assert_eq!(status_and_body(redirected).await.0, StatusCode::OK);
    assert_eq!(fixture.get(&REFS.replace("it.git", "other")).await.0, StatusCode::OK);
    for path in ["/", "/x", "/team/IT.git/info/refs?service=git-upload-pack"] {
        assert_eq!(fixture.get(path).await.0, StatusCode::NOT_FOUND, "{path}");
    }
    assert_eq!(fixture.get("/team/other/info/refs").await.0, StatusCode::FORBIDDEN, "dumb HTTP");
    repositories::remove(db, permit(Remove, RepositoryId(1))).await.unwrap();
    assert_eq!(fixture.get(REFS).await.0, StatusCode::NOT_FOUND);
    fixture.close().await;
}

#[tokio::test]
async fn auto_create_errors_are_visible_to_git() {
    let auto_create = RouterSettings { auto_create: true, ..settings() };
    let fixture = Fixture::start(
        &[AgentBehaviour::Serve],
        Authorizer::new(Some(Access::Write), None),
        auto_create,
    )
    .await;
    let discovery_path = |name: &str| format!("/{name}/info/refs?service=git-receive-pack");
    let (status, text) = fixture.get(&discovery_path("12")).await;
    assert!(
        status == StatusCode::BAD_REQUEST && text.contains("invalid repository name"),
        "{text}"
    );
    let (status, text) = fixture.get(&discovery_path("team/it.git.git")).await;
    assert!(status == StatusCode::BAD_REQUEST && text.contains("would shadow the name"), "{text}");
    assert_eq!(fixture.get(&discovery_path("team/new.git")).await.0, StatusCode::OK);
    let command = format!("{} {} refs/heads/main\0report-status", "0".repeat(40), "a".repeat(40));
    let request = trued_testkit::http::http_client()
        .post(format!("{}/team/new.git/git-receive-pack", fixture.url));
    let request = request.header("content-type", "application/x-git-receive-pack-request");
    let body = format!("{:04x}{command}0000PACK\0\0\0\x02\0\0\0\x01", command.len() + 4);
    let (status, text) = status_and_body(request.body(body).send().await.unwrap()).await;
    assert!(status == StatusCode::OK && text.contains("ng refs/heads/main "), "{status} {text}");
    assert!(text.contains("of 3 replicas can be created, 2 required: try again"), "{text}");
    fixture.close().await;
}

#[tokio::test]
async fn a_former_name_reveals_nothing_without_access_to_the_current_name() {
    let authorizer = Authorizer::new(None, None);
    let fixture = Fixture::start(
        &[AgentBehaviour::Serve],
        authorizer,
        RouterSettings { auto_create: true, ..settings() },
    )
    .await;
    let db = fixture.scratch.database();
    let factors = trued_model::revision::ReplicationPolicy { default: 1, minimum: 1 };
    trued_db::policy::fleet_settings::set_factors(db, factors).await.unwrap();
    let valid = create_token(db, 1, Access::Write, "team/*", None).await;
    repositories::rename(db, RepositoryId(1), &permit(Rename::AnyOwner, "secret/it"))
        .await
        .unwrap();
    let client = trued_runtime::http::plain_client_builder().unwrap().build().unwrap();
    let url = format!("{}/team/it.git", fixture.url);
    for service in ["git-upload-pack", "git-receive-pack"] {
        for (token, expected) in
            [(valid.as_str(), StatusCode::NOT_FOUND), ("wrong", StatusCode::UNAUTHORIZED)]
        {
            let discovery = client.get(format!("{url}/info/refs?service={service}"));
            for request in [discovery, client.post(format!("{url}/{service}"))] {
                let (status, body) =
                    status_and_body(request.bearer_auth(token).send().await.unwrap()).await;
                assert!(
                    status == expected && !body.contains("secret"),
                    "{service}: {status} {body}"
                );
            }
        }
    }
    fixture.close().await;
}

#[tokio::test]
async fn lfs_endpoints_report_that_lfs_is_disabled() {
    let fixture = Fixture::open(&[AgentBehaviour::Status(500)]).await;
    for endpoint in ["objects/batch", "locks", "locks/verify", "locks/7/unlock"] {
        let (status, body) = fixture.get(&format!("/a.git/info/lfs/{endpoint}")).await;
        assert_eq!(status, StatusCode::NOT_IMPLEMENTED);
        assert!(body.starts_with(r#"{"message":"Git LFS is not enabled"#), "{body}");
    }
    assert_eq!(
        fixture.get("/a/info/lfs/b.git/info/refs?service=git-upload-pack").await.0,
        StatusCode::NOT_FOUND
    );
    fixture.close().await;
}
