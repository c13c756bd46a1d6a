//! Tests of batched calls against a stub whose behaviour depends on the repository ID.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::IntoResponse as _;
use futures::future::join_all;
use trued_model::wire::batch::{MAX_MEMBER_BYTES, MAX_MEMBERS};
use trued_testkit::agent::reject as rejection;
use trued_testkit::{secs, wait_until_async};

use super::*;

const STALE: i64 = 1_001;
const PANICS: i64 = 1_002;
const BUSY_ONCE: i64 = 1_003;
/// This ID and higher ones wait for [`Stub::release`].
const SLOW: i64 = 2_000;

#[derive(Default)]
struct Stub {
    batches: AtomicUsize,
    single_calls: AtomicUsize,
    busy_calls: AtomicUsize,
    /// Has one further reference for each slow call that is running.
    running: Arc<()>,
    release: CancellationToken,
}

async fn stub_checksum(
    State(stub): State<Arc<Stub>>,
    Path(id): Path<i64>,
    headers: HeaderMap,
    _: Bytes,
) -> axum::response::Response {
    assert_eq!(mtls::verified_grant(&headers, 3).repository, Some(RepositoryId(id)));
    assert!(headers.contains_key(trued_model::wire::read::DEADLINE_HEADER));
    assert_ne!(id, PANICS, "in a test");
    if id == STALE {
        return rejection(RpcErrorCode::StaleEpoch);
    }
    if id == BUSY_ONCE && stub.busy_calls.fetch_add(1, Ordering::SeqCst) == 0 {
        return rejection(RpcErrorCode::Busy);
    }
    if id >= SLOW {
        let _running = Arc::clone(&stub.running);
        stub.release.cancelled().await;
    }
    axum::Json(ChecksumResponse {
        checksum: sum(),
        refs: id,
        journal_version: 0,
        record_version: 0,
        has_lfs_objects: false,
    })
    .into_response()
}

fn binary(seed: u8) -> Vec<u8> {
    (seed..=u8::MAX).cycle().take(300_000).collect()
}

async fn count(State(stub): State<Arc<Stub>>, request: Request, next: Next) -> Response<Body> {
    let is_batch = request.uri().path() == calls::Batch::PATH;
    let counter = if is_batch { &stub.batches } else { &stub.single_calls };
    counter.fetch_add(1, Ordering::SeqCst);
    next.run(request).await
}

struct Fixture {
    stub: Arc<Stub>,
    agent: Endpoint,
    client: AgentClient,
    server: tokio::task::JoinSet<()>,
}

impl Fixture {
    async fn start() -> Self {
        Self::with_batch_route(crate::batch::route).await
    }

    async fn with_batch_route(route: fn(axum::Router) -> axum::routing::MethodRouter) -> Self {
        let stub = Arc::new(Stub::default());
        let members = axum::Router::new()
            .route("/v1/repositories/{id}/checksum", post(stub_checksum))
            .route("/binary/{seed}", post(async |Path(seed): Path<u8>, _: Bytes| binary(seed)))
            .with_state(Arc::clone(&stub));
        let all = members.clone().route(calls::Batch::PATH, route(members));
        let all = all.layer(middleware::from_fn_with_state(Arc::clone(&stub), count));

        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let agent = endpoint("fs1", &format!("https://{}", socket.local_addr().unwrap()));
        let mut server = tokio::task::JoinSet::new();
        server.spawn(mtls::serve_mtls(socket, mtls::identity(AGENT_SEED), all));
        Self { stub, agent, client: client().batched(), server }
    }

    /// Returns the ID that the response belongs to.
    fn checksum(&self, id: i64) -> BoxFuture<'static, Result<i64, CallError>> {
        let client = self.client.clone();
        let agent = self.agent.clone();
        Box::pin(async move {
            let request = ChecksumRequest::default();
            let response = client.call(calls::ComputeChecksum, &agent, RepositoryId(id), &request);
            Ok(response.await?.refs)
        })
    }

    /// Returns the numbers of batches and of single calls that the stub has received.
    fn requests(&self) -> (usize, usize) {
        (self.stub.batches.load(Ordering::SeqCst), self.stub.single_calls.load(Ordering::SeqCst))
    }

    async fn wait_for_slow_calls(&self, expected: usize) {
        wait_until_async("the expected slow calls are running", secs(60), async || {
            Arc::strong_count(&self.stub.running) == expected + 1
        })
        .await;
    }
}

#[tokio::test]
async fn lone_call_is_sent_as_it_is_and_a_burst_in_full_batches() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.checksum(1).await.unwrap(), 1);
    assert_eq!(fixture.requests(), (0, 1));

    let ids = 1..=i64::try_from(2 * MAX_MEMBERS).unwrap();
    let results = join_all(ids.clone().map(|id| fixture.checksum(id))).await;
    assert!(results.into_iter().map(Result::unwrap).eq(ids));
    let (batches, single_calls) = fixture.requests();
    assert!(batches >= 2 && batches + single_calls <= 10, "{batches} and {single_calls}");
}

#[tokio::test]
async fn members_fail_and_retry_on_their_own() {
    let fixture = Fixture::start().await;
    let (stale, panicked, busy, good) = tokio::join!(
        fixture.checksum(STALE),
        fixture.checksum(PANICS),
        fixture.checksum(BUSY_ONCE),
        fixture.checksum(1),
    );
    assert_eq!(stale.unwrap_err().metric_label(), "stale-epoch");
    assert_eq!(panicked.unwrap_err().metric_label(), "unreachable");
    assert_eq!(busy.unwrap(), BUSY_ONCE);
    assert_eq!(good.unwrap(), 1);
    assert!(fixture.requests().0 >= 1);
}

#[tokio::test]
async fn slow_or_abandoned_member_does_not_affect_the_others() {
    let fixture = Fixture::start().await;
    let mut slow = fixture.checksum(SLOW);
    let mut abandoned = fixture.checksum(SLOW + 1);
    tokio::select! {
        _ = &mut slow => panic!("the slow call ended"),
        _ = &mut abandoned => panic!("the slow call ended"),
        fast = fixture.checksum(1) => assert_eq!(fast.unwrap(), 1),
    }
    assert_eq!(fixture.requests(), (1, 0));

    drop(abandoned);
    assert_eq!(fixture.checksum(2).await.unwrap(), 2, "a later call should not wait");
    fixture.stub.release.cancel();
    assert_eq!(slow.await.unwrap(), SLOW);
    assert_eq!(fixture.requests(), (1, 1));
}

#[tokio::test]
async fn agent_cancels_the_members_when_all_callers_have_left() {
    let fixture = Fixture::start().await;
    for size in [1, 3] {
        tokio::select! {
            _ = join_all((SLOW..).take(size).map(|id| fixture.checksum(id))) => panic!("ended"),
            () = fixture.wait_for_slow_calls(size) => {}
        }
        fixture.wait_for_slow_calls(0).await;
    }
    assert_eq!(fixture.requests(), (1, 1));
}

#[tokio::test]
async fn lost_connection_fails_the_unfinished_members() {
    let mut fixture = Fixture::start().await;
    let mut pending = Box::pin(join_all([SLOW, SLOW + 1].map(|id| fixture.checksum(id))));
    tokio::select! {
        _ = &mut pending => panic!("the slow calls ended"),
        () = fixture.wait_for_slow_calls(2) => {}
    }
    fixture.server.shutdown().await;
    for result in pending.await {
        assert_eq!(result.unwrap_err().metric_label(), "unreachable");
    }
}

#[tokio::test]
async fn members_are_sent_singly_to_a_server_without_batches() {
    let fixture = Fixture::with_batch_route(|_| post(async |_: Bytes| StatusCode::NOT_FOUND)).await;
    let results = join_all([1, 2, 3].map(|id| fixture.checksum(id))).await;
    assert!(results.into_iter().map(Result::unwrap).eq([1, 2, 3]));
    assert_eq!(fixture.requests(), (1, 3));
}

#[tokio::test]
async fn rejection_of_a_batch_reaches_every_member() {
    let fixture =
        Fixture::with_batch_route(|_| post(async |_: Bytes| rejection(RpcErrorCode::Forbidden)))
            .await;
    for result in join_all([1, 2].map(|id| fixture.checksum(id))).await {
        assert!(result.unwrap_err().is_authentication_failure());
    }
    assert_eq!(fixture.requests(), (1, 0));
}

#[tokio::test]
async fn binary_responses_stay_apart_and_a_large_request_is_not_batched() {
    let fixture = Fixture::start().await;
    let http = fixture.client.clients.get(&fixture.agent.keys).unwrap();
    let download = async |seed: u8, padding: usize| {
        let url = format!("{}/binary/{seed}", fixture.agent.url);
        let request = http.post(url).body("x".repeat(padding));
        let response = fixture.client.batches.send(&fixture.agent, request).await.unwrap();
        let is_intact = response.bytes().await.unwrap() == binary(seed);
        assert!(is_intact, "{seed}");
    };
    tokio::join!(download(0, 0), download(1, 100), download(2, MAX_MEMBER_BYTES));
    assert_eq!(fixture.requests(), (1, 1));
}
