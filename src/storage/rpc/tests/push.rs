//! Tests of push calls: request paths, grants and full-duplex pack streaming.

use super::*;
use axum::extract::Request;
use axum::response::IntoResponse as _;
use tokio::sync::mpsc;
use trued_model::wire::ResyncRequest;
use trued_model::wire::push::{
    FenceRequest, FenceResponse, FinishRequest, FinishResponse, IngestRequest, IngestResponse,
    IngestResult, PrepareRequest, Vote,
};
use trued_model::wire::query::IndexRole;

/// Starts an agent that accepts every request. Also returns the log of requested paths.
async fn accepting_agent() -> (StubAgent, Arc<Mutex<Vec<String>>>) {
    let observed = Observed::default();
    let paths = Arc::new(Mutex::new(Vec::new()));
    let recorder = observed.clone();
    let requested = Arc::clone(&paths);
    let routes = axum::Router::new().fallback(async move |request: Request| {
        recorder.record_grant(request.headers());
        let path = request.uri().path().to_owned();
        requested.lock().unwrap().push(format!("{} {path}", request.method()));
        respond(&path, request)
    });
    (StubAgent::start(routes, observed).await, paths)
}

fn done(result: impl serde::Serialize) -> Response<Body> {
    Body::from(line(&StreamMessage::Done(result))).into_response()
}

fn respond(path: &str, request: Request) -> Response<Body> {
    match path.rsplit('/').next().unwrap() {
        "pushes" => done(IngestResponse { ingest: "5-1".to_owned(), pushed: 0, refs: None }),
        "prepare" => {
            done(Vote { before: sum(), after: sum(), journal_version: 3, record_version: 0 })
        }
        "finish" => done(FinishResponse {
            committed: true,
            checksum: sum(),
            bytes: ByteSize::new(9),
            pack_stats: None,
        }),
        "fence" => done(FenceResponse { checksum: sum(), journal_version: 3 }),
        "catch-up" => done(copy_response()),
        "pack" => Body::from_stream(progress_lines(request.into_body())).into_response(),
        _ => StatusCode::NO_CONTENT.into_response(),
    }
}

/// Emits a progress line for each received chunk and a result line at the end.
fn progress_lines(pack: Body) -> impl futures::Stream<Item = std::io::Result<Bytes>> {
    futures::stream::unfold(Some((pack.into_data_stream(), ByteSize::ZERO)), |state| async move {
        let (mut pack, bytes) = state?;
        match pack.next().await {
            Some(Ok(piece)) => {
                let bytes = bytes + ByteSize::from_usize(piece.len());
                Some((Ok(progress(bytes)), Some((pack, bytes))))
            }
            Some(Err(_)) => None,
            None => Some((
                Ok(line(&StreamMessage::Done(IngestResult {
                    lfs_pointers: Vec::new(),
                    bytes,
                    objects: 1,
                    rejected: Vec::new(),
                    ancestry: Vec::new(),
                    sizes: trued_model::wire::push::IngestSizes::default(),
                }))),
                None,
            )),
        }
    })
}

fn ingest() -> scope::Ingest {
    scope::Ingest { repository: ID, ingest: "5-1".into() }
}

#[tokio::test]
async fn pack_streams_while_progress_is_reported() {
    let (agent, _) = accepting_agent().await;
    let (pieces, blocks) = mpsc::channel::<std::io::Result<Bytes>>(1);
    let pack = futures::stream::unfold(blocks, async |mut blocks: mpsc::Receiver<_>| {
        let block = blocks.recv().await?;
        Some((block, blocks))
    });
    let (control, mut updates) = call_control(Duration::from_secs(20));
    let agents = client();
    let sent = agents.send_pack(&agent.endpoint, ingest(), IndexRole::Lead, pack, &control);
    let producer = async move {
        pieces.send(Ok(Bytes::from_static(b"PACK"))).await.unwrap();
        // Send the second chunk only after the agent has received the first.
        updates
            .wait_for(|updates| updates.as_ref().is_some_and(|updates| updates.bytes.as_u64() == 4))
            .await
            .unwrap();
        pieces.send(Ok(Bytes::from_static(b"more"))).await.unwrap();
    };
    let (ready, ()) = tokio::join!(sent, producer);
    assert_eq!(ready.unwrap().bytes, ByteSize::new(8));
    let (control, _progress) = call_control(Duration::from_secs(20));
    let broken = futures::stream::iter([
        Ok(Bytes::from_static(b"PACK")),
        Err(std::io::Error::other("gone")),
    ]);
    agents
        .send_pack(&agent.endpoint, ingest(), IndexRole::Lead, broken, &control)
        .await
        .unwrap_err();
}

#[tokio::test]
async fn push_grants_are_scoped_to_each_call() {
    let (agent, paths) = accepting_agent().await;
    let agents = client();
    let endpoint = &agent.endpoint;
    let timeout = Duration::from_secs(20);
    let other = super::endpoint("fs2", "https://fs2");
    let request = IngestRequest::default();
    let (opened, unread) = agents.begin_push(endpoint, ID, &request, timeout).await.unwrap();
    assert_eq!(opened.ingest, "5-1");
    assert!(unread.is_none());
    let open = scope::OpenPush { repository: ID, ingest: "5-1".into(), epoch: 8 };
    let request = PrepareRequest { base_version: 3, ..PrepareRequest::default() };
    assert_eq!(
        agents
            .push_step(calls::PreparePush, endpoint, open.clone(), &request, timeout)
            .await
            .unwrap()
            .journal_version,
        3
    );
    let request = FinishRequest { commit: true };
    assert!(
        agents
            .push_step(calls::FinishPush, endpoint, open.clone(), &request, timeout)
            .await
            .unwrap()
            .committed
    );
    agents.send_within(calls::DiscardPush, endpoint, ingest(), &Empty, timeout).await.unwrap();
    agents
        .push_step(
            calls::Fence,
            endpoint,
            scope::Epoch { repository: ID, epoch: 9 },
            &FenceRequest { epoch: 8 },
            timeout,
        )
        .await
        .unwrap();
    let identity = ReplicaIdentity {
        repository: ID,
        name: "a/b".to_owned(),
        object_format: ObjectFormat::Sha1,
        replication_factor: 3,
        version: 4,
    };
    let request = ResyncRequest {
        identity,
        fence: Some(8),
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let (control, _progress) = call_control(Duration::from_secs(20));
    agents
        .run(
            calls::CatchUp,
            endpoint,
            scope::Transfer { repository: ID, epoch: 9, source: other.clone() },
            &request,
            &control,
        )
        .await
        .unwrap();
    let prefix = "/v1/repositories/7";
    let expected = [
        format!("POST {prefix}/pushes"),
        format!("POST {prefix}/pushes/5-1/prepare"),
        format!("POST {prefix}/pushes/5-1/finish"),
        format!("DELETE {prefix}/pushes/5-1"),
        format!("POST {prefix}/fence"),
        format!("POST {prefix}/catch-up"),
    ];
    assert_eq!(*paths.lock().unwrap(), expected);
    let grants = agent.observed.grants.lock().unwrap().clone();
    let scopes: Vec<_> =
        grants.iter().map(|grant| (grant.action, grant.epoch, grant.source.clone())).collect();
    let expected = [
        (Action::Push, None, None),
        (Action::Push, Some(8), None),
        (Action::Push, Some(8), None),
        (Action::Push, None, None),
        (Action::RecoverPush, Some(9), None),
        (Action::RecoverPush, Some(9), Some(other)),
    ];
    assert_eq!(scopes, expected);
    assert!(
        grants
            .iter()
            .all(|grant| grant.repository == Some(ID) && grant.destination == agent.endpoint)
    );
}
