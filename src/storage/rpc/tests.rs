//! Client tests against a stub server that imitates working and broken agents.

mod batch;
mod push;

use super::*;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, Response, StatusCode};
use axum::routing::{get, post, put};
use futures::StreamExt as _;
use std::sync::Mutex;
use tokio::sync::watch;
use trued_model::ByteSize;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::client::Client;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Action, GRANT_HEADER, Role};
use trued_model::id::RepositoryId;
use trued_model::wire::push::RefSelection;
use trued_model::wire::query::InventoryQuery;
use trued_model::wire::{
    ChecksumRequest, ChecksumResponse, CopyResponse, ImportRequest, InventoryPage, PackResponse,
    PackStats, QuarantineRequest, ReplicaIdentity, ReplicateRequest, RpcErrorCode, StreamMessage,
};
use trued_runtime::body::ByteStream;
use trued_testkit::agent::serve_agent;
use trued_testkit::{mtls, wait_for};

const ID: RepositoryId = RepositoryId(7);
/// Seed of the stub agents' key.
const AGENT_SEED: u8 = 1;

fn credentials() -> Credentials {
    mtls::credentials("worker-1", Role::Worker, 3)
}

fn endpoint(name: &str, url: &str) -> Endpoint {
    let keys = vec![mtls::identity(AGENT_SEED).public_key()];
    Endpoint { name: name.to_owned(), url: url.to_owned(), keys }
}

fn client() -> AgentClient {
    AgentClient::new(&credentials()).unwrap()
}

/// Requests and disconnects observed by the stub server.
#[derive(Clone, Default)]
struct Observed {
    grants: Arc<Mutex<Vec<Grant>>>,
    chunks_read: Arc<Mutex<usize>>,
    disconnected: CancellationToken,
}

struct StubAgent {
    endpoint: Endpoint,
    observed: Observed,
    _server: tokio::task::JoinSet<()>,
}

impl StubAgent {
    async fn start(routes: axum::Router, observed: Observed) -> Self {
        let mut server = tokio::task::JoinSet::new();
        let url = serve_agent(&mut server, AGENT_SEED, routes).await;
        Self { endpoint: endpoint("fs1", &format!("{url}/")), observed, _server: server }
    }
}

async fn agent() -> StubAgent {
    let observed = Observed::default();
    let routes = axum::Router::new()
        .route("/v1/status", get(|| async { (StatusCode::OK, "{\"not\": \"a status\"}") }))
        .route("/v1/trusted-keys", put(reject))
        .route("/v1/inventory", get(inventory))
        .route("/v1/repositories/{id}/checksum", post(checksum))
        .route("/v1/repositories/{id}/refs", post(select_refs))
        .route(
            "/v1/repositories/{id}/quarantine",
            post(|| async { (StatusCode::BAD_GATEWAY, "proxy") }),
        )
        .route("/v1/repositories/{id}/{work}", post(operation))
        .route("/v1/repositories/{id}/import/pack", put(pack))
        .with_state(observed.clone());
    StubAgent::start(routes, observed).await
}

impl Observed {
    fn record_grant(&self, headers: &HeaderMap) {
        let grant = Grant::verify(headers[GRANT_HEADER].to_str().unwrap(), |signer| {
            assert_eq!(signer, "worker-1");
            credentials().component.keys()
        });
        self.grants.lock().unwrap().push(grant.unwrap());
    }
}

async fn reject() -> (StatusCode, axum::Json<RpcError>) {
    (StatusCode::CONFLICT, axum::Json(RpcError::new(RpcErrorCode::StaleEpoch, "epoch 3 was seen")))
}

async fn inventory(RawQuery(query): RawQuery) -> axum::Json<InventoryPage> {
    assert_eq!(query.as_deref(), Some("since=5&after=7&limit=100"));
    axum::Json(InventoryPage {
        start_id: "s".to_owned(),
        generation: 6,
        entries: Vec::new(),
        more: false,
    })
}

fn sum() -> Checksum {
    Checksum { key: 1, sum: [1; 32] }
}

async fn checksum(
    State(observed): State<Observed>,
    headers: HeaderMap,
    axum::Json(request): axum::Json<ChecksumRequest>,
) -> axum::Json<ChecksumResponse> {
    observed.record_grant(&headers);
    assert_eq!(request.fence, Some(4));
    axum::Json(ChecksumResponse {
        checksum: sum(),
        refs: 1,
        journal_version: 0,
        record_version: 0,
        has_lfs_objects: false,
    })
}

/// Returns 65 MiB of invalid ref list that ends in the middle of a line.
async fn select_refs(_: Bytes) -> Body {
    let checksum = serde_json::to_string(&Checksum { key: 1, sum: [0; 32] }).unwrap();
    let pieces = std::iter::once(Bytes::from(checksum + "\n"))
        .chain(std::iter::repeat_n(Bytes::from(vec![b'x'; 1 << 20]), 65));
    Body::from_stream(futures::stream::iter(pieces.map(Ok::<_, std::io::Error>)))
}

fn line<T: serde::Serialize>(line: &StreamMessage<T>) -> Bytes {
    let mut text = serde_json::to_vec(line).unwrap();
    text.push(b'\n');
    text.into()
}

fn progress(bytes: ByteSize) -> Bytes {
    line::<()>(&StreamMessage::Progress(OperationProgress {
        phase: "copying packs".to_owned(),
        bytes,
        total: ByteSize::new(10),
    }))
}

fn copy_response() -> CopyResponse {
    let message = "done".to_owned();
    CopyResponse {
        checksum: sum(),
        moved: ByteSize::new(10),
        bytes: ByteSize::new(10),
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
        generation: 1,
        message,
    }
}

/// A long-running operation whose result depends on the repository ID.
async fn operation(
    State(observed): State<Observed>,
    Path((id, _)): Path<(i64, String)>,
    headers: HeaderMap,
) -> Response<Body> {
    observed.record_grant(&headers);
    let first = progress(ByteSize::new(1));
    let second = progress(ByteSize::new(5));
    let split = [first.slice(..9), first.slice(9..), second];
    let prefix = futures::stream::iter(split.map(Ok::<_, std::io::Error>));
    let last = match id {
        1 => line(&StreamMessage::Done(copy_response())),
        2 => line::<()>(&StreamMessage::Error(RpcError::new(
            RpcErrorCode::SourceFailed,
            "it went away",
        ))),
        3 => Bytes::from_static(b"nonsense\n"),
        _ => Bytes::new(),
    };
    if id == 5 {
        let guard = observed.disconnected.clone().drop_guard();
        let stalled = futures::stream::once(async move {
            let _guard = guard;
            futures::future::pending().await
        });
        return Response::new(Body::from_stream(prefix.chain(stalled)));
    }
    Response::new(Body::from_stream(prefix.chain(futures::stream::iter([Ok(last)]))))
}

/// Receives a pack. For repository 9, reads one chunk and then hangs.
async fn pack(
    State(observed): State<Observed>,
    Path(id): Path<i64>,
    RawQuery(query): RawQuery,
    body: Body,
) -> axum::Json<PackResponse> {
    assert_eq!(query.as_deref(), Some("object_format=sha256&role=lead"));
    let mut stream = body.into_data_stream();
    let mut bytes = ByteSize::ZERO;
    while let Some(chunk) = stream.next().await {
        bytes += ByteSize::from_usize(chunk.unwrap().len());
        *observed.chunks_read.lock().unwrap() += 1;
        if id == 9 {
            futures::future::pending::<()>().await;
        }
    }
    axum::Json(PackResponse { bytes, objects: 3 })
}

fn call_control(
    idle_timeout: Duration,
) -> (CallControl, watch::Receiver<Option<OperationProgress>>) {
    let (progress, observed) = watch::channel(None);
    (CallControl { cancel: CancellationToken::new(), idle_timeout, progress }, observed)
}

async fn replicate(
    agent: &StubAgent,
    id: i64,
    control: &CallControl,
) -> Result<CopyResponse, CallError> {
    let object_format = ObjectFormat::Sha1;
    let identity = ReplicaIdentity {
        repository: RepositoryId(id),
        name: "a".to_owned(),
        object_format,
        replication_factor: 3,
        version: 1,
    };
    let source = endpoint("fs2", "https://two");
    let request = ReplicateRequest { identity, bytes_per_second: 0 };
    client()
        .run(
            calls::Replicate,
            &agent.endpoint,
            scope::Transfer { repository: RepositoryId(id), epoch: 8, source },
            &request,
            control,
        )
        .await
}

#[track_caller]
fn assert_rejected(error: &CallError, code: RpcErrorCode) {
    assert!(matches!(error, CallError::Rejected(rejection) if rejection.code == code), "{error}");
}

#[tokio::test]
async fn grant_is_scoped_to_call() {
    let agent = agent().await;
    let before = clock::now();
    let found = client()
        .call(calls::ComputeChecksum, &agent.endpoint, ID, &ChecksumRequest { fence: Some(4) })
        .await
        .unwrap();
    assert_eq!(found.checksum, sum());
    let (control, _) = call_control(Duration::from_secs(5));
    replicate(&agent, 1, &control).await.unwrap();
    let grants = agent.observed.grants.lock().unwrap();
    let [short, long] = grants.as_slice() else { panic!("{grants:?}") };
    assert_eq!(short.action, Action::Verify);
    assert_eq!(short.repository, Some(ID));
    assert_eq!(short.epoch, None);
    assert_eq!(short.source, None);
    assert_eq!(short.fleet, "fleet");
    assert_eq!(short.destination, agent.endpoint);
    let earliest = before + SHORT_GRANT_TTL;
    assert!((earliest..earliest + Duration::from_secs(30)).contains(&short.expires_at));
    assert_eq!(long.action, Action::Repair);
    assert_eq!(long.epoch, Some(8));
    assert_eq!(long.source.as_ref().unwrap().name, "fs2");
    assert!(long.expires_at >= before + LONG_GRANT_TTL);
}

// Regression: agents reject expired grants, so a component whose clock was behind considered all of
// them dead.
#[tokio::test]
async fn grants_use_synchronized_clock() {
    const HOUR: Duration = Duration::from_hours(1);
    let agent = agent().await;
    let synced = clock::DatabaseClock::default();
    let before = clock::now();
    synced.sync(async { Ok::<_, ()>(before + HOUR) }).await.unwrap();
    client()
        .with_clock(&synced)
        .call(calls::ComputeChecksum, &agent.endpoint, ID, &ChecksumRequest { fence: Some(4) })
        .await
        .unwrap();
    let expires = agent.observed.grants.lock().unwrap()[0].expires_at;
    assert!(expires >= before + HOUR + SHORT_GRANT_TTL, "{expires:?}, requested at {before:?}");
}

#[tokio::test]
async fn errors_are_classified_by_kind() {
    let agent = agent().await;
    let page = client()
        .call(
            calls::ListInventory,
            &agent.endpoint,
            scope::Fileserver,
            &InventoryQuery { since: 5, after: ID, limit: 100 },
        )
        .await
        .unwrap();
    assert_eq!(page.generation, 6);
    let status = client().status(&agent.endpoint, Duration::from_secs(5)).await.unwrap_err();
    assert!(matches!(status, CallError::InvalidResponse { .. }), "{status}");
    let keys = client()
        .put_components(&agent.endpoint, 1, TrustedComponents { components: Vec::new() })
        .await
        .unwrap_err();
    assert_rejected(&keys, RpcErrorCode::StaleEpoch);
    let request = QuarantineRequest { reason: "x".to_owned(), version: None };
    let proxy = client()
        .call(
            calls::Quarantine,
            &agent.endpoint,
            scope::Epoch { repository: ID, epoch: 1 },
            &request,
        )
        .await
        .unwrap_err();
    assert_rejected(&proxy, RpcErrorCode::Failed);
}

// Regression: pushes to a repository with a million refs failed because every ref list exceeded the
// size limit.
#[tokio::test]
async fn large_ref_list_is_read_completely() {
    let agent = agent().await;
    let listed = client()
        .select_refs(
            &agent.endpoint,
            ID,
            ObjectFormat::Sha1,
            &Client::default(),
            &RefSelection::any(),
            Duration::from_mins(1),
        )
        .await;
    let error = listed.unwrap_err();
    let CallError::InvalidResponse { reason, .. } = &error else { panic!("{error}") };
    assert!(reason.contains("the last line is truncated"), "{error}");
}

#[tokio::test]
async fn reports_unreachable_and_unresponsive_agents() {
    let unreachable = endpoint("fs9", "https://127.0.0.1:1");
    let error = client().status(&unreachable, Duration::from_secs(5)).await.unwrap_err();
    assert!(
        matches!(&error, CallError::Unreachable { reason, .. } if reason.contains("refused")),
        "{error}"
    );
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unresponsive = endpoint("fs9", &format!("https://{}", listener.local_addr().unwrap()));
    let error = client().status(&unresponsive, Duration::from_millis(50)).await.unwrap_err();
    assert!(matches!(error, CallError::TimedOut { .. }), "{error}");
}

#[tokio::test]
async fn impersonated_agent_receives_no_request() {
    let agent = agent().await;
    let client = client();
    let request = ChecksumRequest { fence: Some(4) };
    let actual = agent.endpoint.keys[0];
    let other = mtls::identity(2).public_key();
    let expecting = |keys| Endpoint { keys, ..agent.endpoint.clone() };
    // This leaves a pooled connection to the same address, which the next calls must not reuse.
    client
        .call(calls::ComputeChecksum, &expecting(vec![other, actual]), ID, &request)
        .await
        .unwrap();
    for keys in [vec![other], Vec::new()] {
        let error =
            client.call(calls::ComputeChecksum, &expecting(keys), ID, &request).await.unwrap_err();
        assert!(matches!(error, CallError::Unreachable { .. }), "{error}");
        assert!(error.to_string().contains("is not registered"), "{error}");
        assert!(error.is_authentication_failure());
    }
    assert_eq!(agent.observed.grants.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn never_connects_without_tls() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let plain = endpoint("fs1", &format!("http://{}", listener.local_addr().unwrap()));
    let error = client().status(&plain, Duration::from_secs(5)).await.unwrap_err();
    assert!(matches!(error, CallError::Unreachable { .. }), "{error}");
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[tokio::test]
async fn operation_result_comes_from_last_line() {
    let agent = agent().await;
    let (control, observed) = call_control(Duration::from_secs(5));
    assert_eq!(replicate(&agent, 1, &control).await.unwrap(), copy_response());
    assert_eq!(observed.borrow().as_ref().map(|progress| progress.bytes.as_u64()), Some(5));
    let error = replicate(&agent, 2, &control).await.unwrap_err();
    assert_rejected(&error, RpcErrorCode::SourceFailed);
    let error = replicate(&agent, 3, &control).await.unwrap_err();
    assert!(matches!(error, CallError::InvalidResponse { .. }), "{error}");
    let error = replicate(&agent, 4, &control).await.unwrap_err();
    assert!(
        matches!(&error, CallError::Unreachable { reason, .. } if reason.contains("truncated")),
        "{error}"
    );
}

#[tokio::test]
async fn idle_or_cancelled_operation_disconnects() {
    let agent = agent().await;
    let (control, _) = call_control(Duration::from_millis(100));
    let error = replicate(&agent, 5, &control).await.unwrap_err();
    assert!(matches!(error, CallError::TimedOut { .. }), "{error}");
    agent.observed.disconnected.cancelled().await;

    let (control, mut observed) = call_control(Duration::from_mins(1));
    let cancel = control.cancel.clone();
    let (result, ()) = tokio::join!(replicate(&agent, 5, &control), async move {
        observed.wait_for(Option::is_some).await.unwrap();
        cancel.cancel();
    });
    assert!(matches!(result, Err(CallError::Cancelled)));
}

async fn send(
    agent: &StubAgent,
    id: i64,
    body: ByteStream,
    idle_timeout: Duration,
) -> Result<PackResponse, CallError> {
    client()
        .import_pack(
            &agent.endpoint,
            RepositoryId(id),
            ObjectFormat::Sha256.into(),
            body,
            idle_timeout,
        )
        .await
}

fn chunks(count: usize, pause: Duration) -> ByteStream {
    let chunks = futures::stream::iter(0..count).then(move |_| async move {
        tokio::time::sleep(pause).await;
        Ok::<_, std::io::Error>(Bytes::from(vec![0; 64 * 1024]))
    });
    chunks.boxed()
}

#[tokio::test]
async fn slow_pack_source_does_not_time_out() {
    let agent = agent().await;
    // On a busy machine, the handshake or the response can take longer than the timeout. If the
    // source's pauses counted, every attempt would time out.
    let upload = async || {
        let pack = chunks(3, Duration::from_millis(120));
        match send(&agent, 8, pack, Duration::from_millis(100)).await {
            Err(CallError::TimedOut { .. }) => None,
            result => Some(result.unwrap()),
        }
    };
    let response = wait_for("an upload does not time out", Duration::from_secs(30), upload).await;
    assert_eq!(response, PackResponse { bytes: ByteSize::kib(3 * 64), objects: 3 });
}

#[tokio::test]
async fn stalled_pack_upload_times_out() {
    // The timeout also covers the handshake, so on a busy machine it can precede the first chunk.
    let upload = async || {
        let agent = agent().await;
        let sending = send(&agent, 9, chunks(1000, Duration::ZERO), Duration::from_millis(200));
        let error = sending.await.unwrap_err();
        assert!(matches!(error, CallError::TimedOut { .. }), "{error}");
        let chunks_read = *agent.observed.chunks_read.lock().unwrap();
        (chunks_read > 0).then_some(chunks_read)
    };
    assert_eq!(wait_for("the agent reads a chunk", Duration::from_secs(30), upload).await, 1);
}

#[tokio::test]
async fn import_finish_reports_invalid_response() {
    let agent = agent().await;
    let object_format = ObjectFormat::Sha1;
    let identity = ReplicaIdentity {
        repository: ID,
        name: "a".to_owned(),
        object_format,
        replication_factor: 3,
        version: 1,
    };
    let request =
        ImportRequest { identity, head: RefTarget::Object("1".repeat(40)), refs: "".into() };
    let mut wrong = agent.endpoint.clone();
    wrong.url.push_str("nowhere");
    let error = client().finish_import(&wrong, &request).await.unwrap_err();
    assert!(matches!(error, CallError::InvalidResponse { .. }), "{error}");
}
