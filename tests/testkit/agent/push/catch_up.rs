//! The fake agent's catch-up endpoint, including a simulated hung disk.

use super::{FakeAgent, checksum_of, done_response, grant, reject};
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use std::convert::Infallible;
use std::time::Duration;
use trued_model::ByteSize;
use trued_model::wire::{CopyResponse, OperationProgress, PackStats, RpcErrorCode, StreamMessage};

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
    let (listing, journal) = {
        let disks = agent.disks.lock().unwrap();
        let replica = &disks.replicas[&source];
        (replica.listing.clone(), replica.journal)
    };
    agent
        .handle("catch-up", |replica| {
            if grant.epoch.unwrap() <= replica.fence {
                return reject(RpcErrorCode::StaleEpoch);
            }
            replica.listing = listing;
            replica.journal = journal;
            done_response(&CopyResponse {
                checksum: checksum_of(&replica.listing),
                moved: ByteSize::new(1),
                bytes: ByteSize::new(1),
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
                message: "brought".to_owned(),
            })
        })
        .await
}

/// Repeats the same progress line forever, like an agent whose disk hangs.
fn stuck() -> Response {
    let progress = OperationProgress {
        phase: "fetching objects".to_owned(),
        bytes: ByteSize::ZERO,
        total: ByteSize::ZERO,
    };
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
