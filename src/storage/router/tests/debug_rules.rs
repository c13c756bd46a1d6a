//! Tests that debug rules reach a router and that injected faults are not held against agents.

use super::hedging::{LS_REFS, assert_metrics, start};
use super::*;
use trued_db::testing::exceptions;
use trued_model::exception::Effect;

#[tokio::test]
async fn injected_faults_do_not_count_against_a_fileserver() {
    let fixture = start(&[AgentBehaviour::Serve, AgentBehaviour::Serve]).await;
    for definition in [
        r#"{"action": "delay", "delay_ms": 60000, "percent": 100, "fileserver": "fs-0",
            "kind": "list"}"#,
        r#"{"action": "fail", "percent": 100, "fileserver": "fs-0", "kind": "fetch",
            "repository": "team/it", "user": "anonymous"}"#,
    ] {
        let rule = serde_json::from_str(definition).unwrap();
        exceptions::add(fixture.scratch.database(), Effect::Debug { rule }).await;
    }
    let server = async |body: &[u8]| status_and_body(fixture.fetch(body.to_vec()).await).await.1;
    let loaded = async || server(b"0009done\n").await == "served by fs-1";
    trued_testkit::wait_until_async("the rule is loaded", Duration::from_mins(1), loaded).await;
    let before = fixture.requests(0);
    for _ in 0..4 {
        assert_eq!(server(b"0009done\n").await, "served by fs-1");
        assert_eq!(server(LS_REFS).await, "served by fs-1");
    }
    assert_eq!(fixture.requests(0), before);
    assert_metrics(
        &fixture,
        &[
            "read_tries_total{outcome=\"injected\"} 5",
            "read_hedges_total{outcome=\"won\"} 4",
            "fileserver_demotions_total 0",
            "fileservers_offline 0",
        ],
    );
    assert!(fixture.agents[0].reports.lock().unwrap().is_empty());
    fixture.close().await;
}
