//! Requests for objects that are large, or ask for nothing.

use super::*;

/// An agent with a repository.
async fn serving() -> (tempfile::TempDir, Running) {
    let root = tempfile::tempdir().unwrap();
    start(options(root.path())).await.stop().await;
    make_repository(&Layout::new(root.path()).repository(ID));
    let agent = start(options(root.path())).await;
    (root, agent)
}

/// Asks git's upload-pack just this, in protocol 0.
async fn upload_pack(agent: &Running, request: String) -> reqwest::Response {
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let asked = reqwest::Client::new()
        .post(format!("{}/v1/repositories/{ID}/git/git-upload-pack", agent.url))
        .header(GRANT_HEADER, read.sign(&key(&read.part)))
        .header("content-type", "application/x-git-upload-pack-request")
        .body(request);
    asked.send().await.unwrap()
}

#[tokio::test]
async fn who_asks_for_nothing_gets_nothing_and_may_then_send_much() {
    let (root, agent) = serving().await;
    let answer = upload_pack(&agent, "0000".to_owned()).await;
    assert_eq!(answer.status(), 200);
    assert_eq!(answer.headers()["content-type"], "application/x-git-upload-pack-result");
    assert_eq!(answer.text().await.unwrap(), "");
    // Nearly every request is too large for such a buffer: git asks so before it.
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    for version in ["protocol.version=0", "protocol.version=2"] {
        let to = root.path().join(version);
        let settings = [version, "http.postBuffer=65536"];
        let cloned = git(&agent, &read, &["clone", "--mirror", "URL", to.to_str().unwrap()], &settings).await;
        assert!(cloned.status.success(), "{version}: {}", String::from_utf8_lossy(&cloned.stderr));
    }
    agent.stop().await;
}

// Git waits until somebody reads what it says, and whoever feeds it until it listens again.
#[tokio::test]
async fn what_git_says_before_it_has_all_of_a_request_is_read_meanwhile() {
    let (root, agent) = serving().await;
    let here = format!("--git-dir={}", Layout::new(root.path()).repository(ID).display());
    let tip = Command::new("git").args([&here, "rev-parse", "main"]).output().unwrap().stdout;
    let tip = String::from_utf8(tip).unwrap();
    let tip = tip.trim();
    let line = |text: String| format!("{:04x}{text}", text.len() + 4);
    let want = line(format!("want {tip} multi_ack_detailed\n"));
    let have = line(format!("have {tip}\n"));
    // Each is answered by a line: fewer than are kept of an answer, and more.
    for known in [10_000, 30_000] {
        let request = format!("{want}0000{}0009done\n", have.repeat(known));
        let answered = async { upload_pack(&agent, request).await.bytes().await.unwrap() };
        let answer =
            tokio::time::timeout(Duration::from_mins(1), answered).await.expect("nobody waits for ever");
        assert_eq!(String::from_utf8_lossy(&answer).matches(" common\n").count(), known);
    }
    agent.stop().await;
}

#[tokio::test]
async fn a_replica_is_flagged_when_another_served_the_same_request() {
    let (_root, agent) = serving().await;
    until(async || agent.status().await.inventory_complete.then_some(())).await;
    // A handmade replica starts out flagged. The first read rewrites its config; verification then clears the flag.
    upload_pack(&agent, "0000".to_owned()).await;
    let verify = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Verify, Some(ID), "alpha") };
    // If the inventory scan sees the rewrite during a verification, the flag stays until the next one.
    until(async || {
        let verified =
            agent.ask(Method::POST, "/v1/repositories/7/verify", &verify, r#"{"fence":null}"#).await;
        verified.text().await.unwrap();
        (!agent.inventory().await.entries[0].changed).then_some(())
    })
    .await;
    assert!(!upload_pack(&agent, "000dnonsense\n0000".to_owned()).await.status().is_success());
    assert!(!agent.inventory().await.entries[0].changed, "one failure is not evidence");
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let report = r#"{"evidence":"served-elsewhere"}"#;
    assert_eq!(
        agent.ask(Method::POST, "/v1/repositories/7/read-failures", &read, report).await.status(),
        204
    );
    assert!(agent.inventory().await.entries[0].changed);
    agent.stop().await;
}
