//! Push tests that use the real git client and check its output and exit status.

use super::push_fleet::{TestFleet, fleet};
use crate::http::responses;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use futures::StreamExt as _;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use tokio::task::JoinSet;
use trued_model::client::Client;
use trued_replication::push::{PushContext, PushCoordinator, advertise, receive_pack};
use trued_runtime::body::ByteStream;
use trued_testkit::agent::push::ID;
use trued_testkit::git::git_async;
use trued_testkit::{on_each_engine, secs};

async fn info(State(coordinator): State<Arc<PushCoordinator>>) -> Response {
    match advertise(&coordinator, ID, &Client::default(), 0).await {
        Ok(refs) => ([("content-type", responses::PUSH_ADVERTISEMENT_TYPE)], refs).into_response(),
        Err(error) => responses::refused(&error),
    }
}

async fn receive(State(coordinator): State<Arc<PushCoordinator>>, request: Request) -> Response {
    let stream =
        request.into_body().into_data_stream().map(|chunk| chunk.map_err(std::io::Error::other));
    let stream: ByteStream = stream.boxed();
    let context = PushContext {
        repository: ID,
        client: Client::new("p", [127, 0, 0, 1].into()),
        access_check: None,
    };
    match receive_pack(&coordinator, &context, stream).await {
        Ok(result) => responses::streamed(responses::PUSH_RESULT_TYPE, result.report),
        Err(error) => responses::refused(&error),
    }
}

async fn serve(fleet: &TestFleet) -> (String, JoinSet<()>) {
    let routes = Router::new()
        .route("/a/b.git/info/refs", get(info))
        .route("/a/b.git/git-receive-pack", post(receive))
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state(Arc::clone(&fleet.coordinator));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a/b.git", listener.local_addr().unwrap());
    let mut running = JoinSet::new();
    running.spawn(async move { axum::serve(listener, routes).await.unwrap() });
    (url, running)
}

async fn git(work: &Path, arguments: &[&str]) -> Output {
    git_async(work, arguments, secs(60)).await
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

on_each_engine! {
    async fn git_creates_and_deletes_refs_and_shows_results(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (url, _running) = serve(&fleet).await;
        let work = tempfile::tempdir().unwrap();
        let dir = work.path();
        for arguments in [
            &["init", "-q", "."][..],
            &["commit", "-q", "--allow-empty", "-m", "first"],
            &["tag", "v1"],
        ] {
            assert!(git(dir, arguments).await.status.success());
        }
        let pushed = git(dir, &["push", &url, "HEAD:refs/heads/x", "v1"]).await;
        assert!(pushed.status.success(), "{}", stderr(&pushed));
        assert!(fleet.ref_on_replicas("refs/heads/x").iter().all(Option::is_some));
        assert!(
            fleet.disks.lock().unwrap().bytes.values().all(|bytes| *bytes > 100),
            "every replica received a pack"
        );
        assert!(
            git(dir, &["commit", "-q", "--allow-empty", "-m", "second"]).await.status.success()
        );
        let stale = git(
            dir,
            &[
                "push",
                "--force-with-lease=refs/heads/x:0000000000000000000000000000000000000000",
                &url,
                "HEAD:refs/heads/x",
            ],
        )
        .await;
        assert!(!stale.status.success(), "{}", stderr(&stale));
        let atomic =
            git(dir, &["push", "--atomic", &url, "HEAD:refs/heads/y", ":refs/heads/main"]).await;
        assert!(
            !atomic.status.success()
                && stderr(&atomic).contains("deletion of the current branch prohibited"),
            "{}",
            stderr(&atomic)
        );
        let deleted = git(dir, &["push", "-o", "ci.skip", &url, ":refs/heads/x"]).await;
        assert!(deleted.status.success(), "{}", stderr(&deleted));
        assert_eq!(fleet.ref_on_replicas("refs/heads/x"), vec![None; 3]);
        assert_eq!(fleet.ref_on_replicas("refs/heads/y"), vec![None; 3]);
        assert_eq!(fleet.current_repository().await.version, 3);
    }

    async fn git_shows_rejection_reason_without_hanging(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (url, _running) = serve(&fleet).await;
        let work = tempfile::tempdir().unwrap();
        let dir = work.path();
        for arguments in
            [&["init", "-q", "."][..], &["commit", "-q", "--allow-empty", "-m", "first"]]
        {
            assert!(git(dir, arguments).await.status.success());
        }
        for (faults, message) in [
            (
                ["fs-1 prepare refused", "fs-2 prepare refused"],
                "of 3 replicas agreed, 2 required: try again",
            ),
            (["fs-1 ingest refused", "fs-2 ingest refused"], "too few for a write quorum"),
            (["fs-1 pack refused", "fs-2 pack refused"], "unpacker error"),
        ] {
            fleet.disks.lock().unwrap().faults = faults.map(str::to_owned).into();
            let rejected = git(dir, &["push", &url, "HEAD:refs/heads/x"]).await;
            assert!(
                !rejected.status.success() && stderr(&rejected).contains(message),
                "{}",
                stderr(&rejected)
            );
        }
        assert_eq!(fleet.current_repository().await.version, 1);
    }
}
