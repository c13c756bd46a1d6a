//! The fake agent's catch-up endpoint, including a simulated hung disk.

use super::{FakeAgent, checksum_of, done_line, grant, reject};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use std::convert::Infallible;
use std::time::Duration;
use trued_model::wire::{CopyResponse, OperationProgress, RpcErrorCode, StreamMessage};

pub(super) async fn handle_catch_up(
    State(agent): State<FakeAgent>,
    headers: HeaderMap,
    _: Bytes,
) -> Response {
    if agent.fault_for("catch-up") == Some("stuck") {
        return stuck();
    }
    let grant = grant(&headers);
    let source = grant.source.unwrap().name;
    let source_state = {
        let disks = agent.disks.lock().unwrap();
        let replica = &disks.replicas[&source];
        (replica.listing.clone(), replica.journal)
    };
    agent
        .handle("catch-up", |replica| {
            if grant.epoch.unwrap() <= replica.fence {
                return reject(RpcErrorCode::StaleEpoch);
            }
            (replica.listing, replica.journal) = source_state;
            let (checksum, message) = (checksum_of(&replica.listing), "brought".to_owned());
            let (moved, bytes, refs_changed, rebuilt, generation) = (1, 1, 1, false, 0);
            done_line(&CopyResponse {
                checksum,
                moved,
                bytes,
                refs_changed,
                rebuilt,
                generation,
                message,
            })
        })
        .await
}

/// Repeats the same progress line forever, like an agent whose disk hangs.
fn stuck() -> Response {
    let progress = OperationProgress { phase: "fetching objects".to_owned(), bytes: 0, total: 0 };
    let text = format!(
        "{}\n",
        serde_json::to_string(&StreamMessage::<CopyResponse>::Progress(progress)).unwrap()
    );
    let lines = futures::stream::unfold(text, |text| async move {
        tokio::time::sleep(Duration::from_millis(10)).await;
        Some((Ok::<_, Infallible>(text.clone()), text))
    });
    Response::new(Body::from_stream(lines))
}
