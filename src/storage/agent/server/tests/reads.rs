//! Tests for large and empty fetch requests.

use super::*;
use trued_testkit::{secs, wait_for, wait_until_async};

/// Sends a raw protocol 0 request to `upload-pack`.
async fn upload_pack(agent: &TestAgent, request: String) -> reqwest::Response {
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let builder = agent
        .call(Method::POST, &format!("/v1/repositories/{ID}/git/git-upload-pack"), &read)
        .header("content-type", "application/x-git-upload-pack-request")
        .body(request);
    builder.send().await.unwrap()
}

#[tokio::test]
async fn empty_probe_request_succeeds() {
    let (root, agent) = start_with_repository().await;
    let response = upload_pack(&agent, "0000".to_owned()).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "application/x-git-upload-pack-result");
    assert_eq!(response.text().await.unwrap(), "");
    // Git sends such a probe before any request that exceeds its post buffer.
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    for version in ["protocol.version=0", "protocol.version=2"] {
        let to = root.path().join(version);
        let settings = [version, "http.postBuffer=65536"];
        let cloned =
            git(&agent, &read, &["clone", "--mirror", "URL", to.to_str().unwrap()], &settings)
                .await;
        assert!(cloned.status.success(), "{version}: {}", String::from_utf8_lossy(&cloned.stderr));
    }
    agent.stop().await;
}

// Guards against a deadlock: git blocks on writing output while the agent blocks on writing its
// input.
#[tokio::test]
async fn reads_git_output_while_writing_request() {
    let (root, agent) = start_with_repository().await;
    let tip = local_git(&RootLayout::new(root.path()).repository(ID), &["rev-parse", "main"]);
    let line = |text: String| format!("{:04x}{text}", text.len() + 4);
    let want = line(format!("want {tip} multi_ack_detailed\n"));
    let have = line(format!("have {tip}\n"));
    // Each `have` produces one line. The two counts fall below and above the early output buffer
    // size.
    for haves in [10_000, 30_000] {
        let request = format!("{want}0000{}0009done\n", have.repeat(haves));
        let fetch = async { upload_pack(&agent, request).await.bytes().await.unwrap() };
        let response = tokio::time::timeout(Duration::from_mins(1), fetch)
            .await
            .expect("the request should not deadlock");
        assert_eq!(String::from_utf8_lossy(&response).matches(" common\n").count(), haves);
    }
    agent.stop().await;
}

#[tokio::test]
async fn flags_replica_when_another_served_the_request() {
    let (_root, agent) = start_with_repository().await;
    wait_until_async("the inventory is complete", secs(20), async || {
        agent.status().await.inventory_complete
    })
    .await;
    // A handmade replica starts out flagged. The first read rewrites its config; verification then
    // clears the flag.
    upload_pack(&agent, "0000".to_owned()).await;
    let verify = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Verify, Some(ID), "alpha") };
    // If the inventory scan sees the rewrite during a verification, the flag stays until the next
    // one.
    wait_for("the verification releases the replica", secs(20), async || {
        let verified = agent
            .request(Method::POST, "/v1/repositories/7/verify", &verify, r#"{"fence":null}"#)
            .await;
        verified.text().await.unwrap();
        (!agent.inventory().await.entries[0].changed).then_some(())
    })
    .await;
    assert!(!upload_pack(&agent, "000dnonsense\n0000".to_owned()).await.status().is_success());
    assert!(!agent.inventory().await.entries[0].changed, "one failure is not evidence");
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let report = r#"{"evidence":"served-elsewhere"}"#;
    assert_eq!(
        agent
            .request(Method::POST, "/v1/repositories/7/read-failures", &read, report)
            .await
            .status(),
        204
    );
    assert!(agent.inventory().await.entries[0].changed);
    agent.stop().await;
}

#[tokio::test]
async fn pinning_does_not_extend_a_grant() {
    let (_root, agent) = start_with_repository().await;
    let request = async |method: Method, path: &str, read: &Grant| {
        agent.request(method, &format!("/v1/repositories/{ID}/{path}"), read, "").await.status()
    };
    // On a busy machine, a grant may expire before its first use.
    let read = wait_for("a new grant is accepted", secs(20), async || {
        let expires_at = trued_runtime::clock::now() + Duration::from_millis(500);
        let read = Grant { expires_at, ..grant(Role::Router, Action::Read, Some(ID), "alpha") };
        (request(Method::POST, "pins", &read).await == 200).then_some(read)
    })
    .await;
    wait_until_async("the grant has expired", secs(20), async || {
        request(Method::POST, "pins", &read).await == 403
    })
    .await;
    for path in ["refs", "files/objects/pack/x.pack", "git/info/refs?service=git-upload-pack"] {
        assert_eq!(request(Method::GET, path, &read).await, 403, "{path}");
    }
    agent.stop().await;
}
