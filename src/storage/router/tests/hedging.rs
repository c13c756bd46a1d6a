//! Tests hedged ref listings. The timeouts are long, so only a backup request can fail over.

use super::*;
use flate2::{Compression, write::GzEncoder};
use std::io::Write as _;

pub(super) const LS_REFS: &[u8] = b"000eagent=git\n0014command=ls-refs\n00010009peel\n0000";

pub(super) async fn start(behaviour: &[AgentBehaviour]) -> Fixture {
    let timeout = Duration::from_secs(5);
    let settings = RouterSettings {
        hedge_listings: true,
        per_try_timeout: timeout,
        deadline: timeout,
        ..settings()
    };
    Fixture::start(behaviour, Authorizer::new(Some(Access::Read), None), settings).await
}

pub(super) fn assert_metrics(fixture: &Fixture, samples: &[&str]) {
    let text = fixture.metrics.text();
    for sample in samples {
        assert!(text.contains(&format!("trued_router_{sample}\n")), "{sample} is not in\n{text}");
    }
}

#[tokio::test]
async fn listings_avoid_a_frozen_agent_and_then_packs_do() {
    let fixture = start(&[AgentBehaviour::GitHangs, AgentBehaviour::Serve]).await;
    let served = (StatusCode::OK, "served by fs-1".to_owned());
    assert_eq!(fixture.get(REFS).await, served);
    assert_eq!(status_and_body(fixture.fetch(LS_REFS.to_vec()).await).await, served);
    assert_metrics(&fixture, &["fileservers_offline 0", "fileserver_demotions_total 0"]);
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(LS_REFS).unwrap();
    let request = trued_testkit::http::http_client()
        .post(format!("{}/team/it.git/git-upload-pack", fixture.url))
        .header("content-type", "application/x-git-upload-pack-request")
        .header("content-encoding", "gzip")
        .header("git-protocol", "version=2")
        .body(gzip.finish().unwrap());
    assert_eq!(status_and_body(request.send().await.unwrap()).await, served);
    assert_eq!(status_and_body(fixture.fetch(vec![1; 3_000]).await).await, served);
    assert_metrics(
        &fixture,
        &[
            "read_hedges_total{outcome=\"won\"} 3",
            "fileserver_demotions_total 1",
            "read_failovers_total 0",
        ],
    );
    fixture.close().await;
}

#[tokio::test]
async fn a_pack_is_not_hedged() {
    let fixture = Fixture::start(
        &[AgentBehaviour::GitHangs, AgentBehaviour::Serve],
        Authorizer::new(Some(Access::Read), None),
        RouterSettings { hedge_listings: true, ..settings() },
    )
    .await;
    let request = b"0012command=fetch\n00010014command=ls-refs\n0000";
    let response = fixture.fetch(request.to_vec()).await;
    assert_eq!(status_and_body(response).await.1, "served by fs-1");
    assert_metrics(&fixture, &["read_failovers_total 1"]);
    fixture.close().await;
}
