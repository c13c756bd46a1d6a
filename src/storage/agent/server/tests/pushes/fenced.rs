//! Tests for push fences, including across restarts, and for resyncing during push recovery.

use super::*;
use trued_model::wire::{CopyResponse, ReplicateRequest, ResyncRequest};

fn create_branch(fixture: &PushFixture) -> Vec<Change> {
    vec![change("refs/heads/new", None, Some(&fixture.tip()))]
}

#[tokio::test]
async fn fence_rejects_prepare_after_restart() {
    let fixture = PushFixture::new().await;
    let commands = create_branch(&fixture);
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let fenced = fixture.fence(6, 5).await.unwrap();
    assert_eq!(fenced.checksum, fixture.checksum().await.checksum);
    assert_eq!(fenced.journal_version, 1);
    for epoch in [4, 5] {
        let error = fixture.prepare(&ingest, epoch, &commands).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::StaleEpoch, "{epoch}");
    }
    let fixture = fixture.restart().await;
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    assert_eq!(
        fixture.prepare(&ingest, 5, &commands).await.unwrap_err().code,
        RpcErrorCode::StaleEpoch
    );
    assert_eq!(
        fixture.fence(5, 5).await.unwrap_err().code,
        RpcErrorCode::StaleEpoch,
        "a stale recovery must be rejected too"
    );
    fixture.push(7, &commands, Vec::new()).await;
    assert_eq!(
        fixture.fence(7, 4).await.unwrap_err().code,
        RpcErrorCode::StaleEpoch,
        "a fence must not be lowered"
    );
    fixture.agent.stop().await;
}

#[tokio::test]
async fn fence_aborts_prepared_push() {
    let fixture = PushFixture::new().await;
    let commands = create_branch(&fixture);
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let vote = fixture.prepare(&ingest, 5, &commands).await.unwrap();
    // A fence with a lower epoch does not affect the push.
    fixture.fence(5, 4).await.unwrap();
    assert!(!locks(&fixture.replica_path()).is_empty());
    let fenced = fixture.fence(6, 5).await.unwrap();
    assert_eq!(fenced.checksum, vote.before);
    assert_eq!(fenced.journal_version, 1);
    assert!(
        locks(&fixture.replica_path()).is_empty(),
        "git should have exited before the fence returns"
    );
    let error = fixture.finish(&ingest, 5, true).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Cancelled);
    assert_eq!(fixture.checksum().await.checksum, vote.before);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

/// Commits a push that deletes `a/b` and cannot create `a`, because of files in these directories
/// that are not refs.
async fn stop_halfway(fixture: &PushFixture, obstacles: &[&str]) -> Vote {
    let tip = fixture.tip();
    fixture.push(1, &[change("refs/heads/a/b", None, Some(&tip))], Vec::new()).await;
    let commands =
        [change("refs/heads/a/b", Some(&tip), None), change("refs/heads/a", None, Some(&tip))];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let vote = fixture.prepare(&ingest, 2, &commands).await.unwrap();
    for obstacle in obstacles {
        let directory = fixture.replica_path().join(obstacle);
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join(".obstacle"), "").unwrap();
    }
    fixture.finish(&ingest, 2, true).await.unwrap_err();
    vote
}

#[tokio::test]
async fn commit_that_cannot_finish_is_reverted() {
    let fixture = PushFixture::new().await;
    let vote = stop_halfway(&fixture, &["refs/heads/a"]).await;
    assert_eq!(fixture.checksum().await.checksum, vote.before);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn fence_finishes_or_reverts_a_commit_that_stopped_halfway() {
    let obstacles = ["refs/heads/a", "refs/heads/a/b.lock"];
    for (cleared, is_finished) in obstacles.into_iter().zip([true, false]) {
        let fixture = PushFixture::new().await;
        let vote = stop_halfway(&fixture, &obstacles).await;
        let mixture = fixture.fence(3, 2).await.unwrap().checksum;
        assert!(mixture != vote.before && mixture != vote.after);

        std::fs::remove_dir_all(fixture.replica_path().join(cleared)).unwrap();
        let fenced = fixture.fence(4, 3).await.unwrap();
        let expected = if is_finished { (vote.after, 3) } else { (vote.before, 2) };
        assert_eq!((fenced.checksum, fenced.journal_version), expected);
        fixture.assert_no_leftovers();
        fixture.agent.stop().await;
    }
}

#[tokio::test]
async fn fence_reports_committed_state() {
    let fixture = PushFixture::new().await;
    let done = fixture.push(5, &create_branch(&fixture), Vec::new()).await;
    let fenced = fixture.fence(6, 5).await.unwrap();
    assert_eq!(fenced.checksum, done.checksum);
    assert_eq!(fenced.journal_version, 6);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn rejects_stale_push_epoch_after_restart() {
    let fixture = PushFixture::new().await;
    fixture.push(5, &create_branch(&fixture), Vec::new()).await;
    let fixture = fixture.restart().await;
    let commands = [change("refs/heads/late", None, Some(&fixture.tip()))];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let error = fixture.prepare(&ingest, 4, &commands).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::StaleEpoch);
    assert!(error.message.ends_with("the current epoch is 5"), "{error}");
    fixture.push(6, &commands, Vec::new()).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn newer_push_aborts_prepared_push_but_verify_does_not() {
    let fixture = PushFixture::new().await;
    let commands = create_branch(&fixture);
    let (old, _) = fixture.ready(&commands, Vec::new()).await;
    fixture.prepare(&old, 5, &commands).await.unwrap();
    let verify = Grant { epoch: Some(9), ..grant(Role::Worker, Action::Verify, Some(ID), "alpha") };
    let request = serde_json::to_string(&ChecksumRequest { fence: Some(4) }).unwrap();
    let verified =
        fixture.agent.request(Method::POST, "/v1/repositories/7/verify", &verify, &request).await;
    assert!(verified.text().await.unwrap().contains("done"));
    assert!(!locks(&fixture.replica_path()).is_empty(), "verification must not abort the push");
    fixture.push(6, &commands, Vec::new()).await;
    assert_eq!(fixture.finish(&old, 5, true).await.unwrap_err().code, RpcErrorCode::Cancelled);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn quarantine_waits_for_prepared_push() {
    let settings =
        AgentSettings { prepare_timeout: Duration::from_millis(500), ..AgentSettings::default() };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let commands = create_branch(&fixture);
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    fixture.prepare(&ingest, 5, &commands).await.unwrap();
    let started = std::time::Instant::now();
    let repair = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Repair, Some(ID), "alpha") };
    let response = fixture
        .agent
        .request(Method::POST, "/v1/repositories/7/quarantine", &repair, r#"{"reason":"test"}"#)
        .await;
    assert_eq!(response.status(), 200);
    assert!(started.elapsed() >= Duration::from_millis(300), "{:?}", started.elapsed());
    assert_eq!(fixture.finish(&ingest, 5, true).await.unwrap_err().code, RpcErrorCode::Cancelled);
    fixture.agent.stop().await;
}

/// Starts a second agent, beta, with a replica of alpha's repository.
async fn start_beta(fixture: &PushFixture) -> (tempfile::TempDir, TestAgent) {
    let root = tempfile::tempdir().unwrap();
    let mut options = options(root.path());
    options.credentials = credentials("fleet", "beta");
    let beta = start(options).await;
    let request = ReplicateRequest { identity: identity(1), bytes_per_second: 0 };
    let grant = to_beta(fixture, Role::Worker, Action::Repair, 1);
    let _: CopyResponse = run_operation(&beta, "replicate", &grant, &request).await.unwrap();
    (root, beta)
}

fn identity(version: i64) -> ReplicaIdentity {
    ReplicaIdentity {
        repository: ID,
        name: "a/b".into(),
        object_format: ObjectFormat::Sha1,
        replication_factor: 1,
        version,
    }
}

fn to_beta(fixture: &PushFixture, role: Role, action: Action, epoch: i64) -> Grant {
    let source = Some(fixture.agent.endpoint());
    Grant { source, epoch: Some(epoch), ..grant(role, action, Some(ID), "beta") }
}

async fn run_operation<T: DeserializeOwned>(
    agent: &TestAgent,
    operation: &str,
    grant: &Grant,
    request: &impl Serialize,
) -> Result<T, RpcError> {
    let body = serde_json::to_string(request).unwrap();
    let response =
        agent.request(Method::POST, &format!("/v1/repositories/7/{operation}"), grant, &body).await;
    if !response.status().is_success() {
        return Err(response.json().await.unwrap());
    }
    let text = response.text().await.unwrap();
    match serde_json::from_str(text.lines().last().unwrap()).unwrap() {
        StreamMessage::Done(response) => Ok(response),
        StreamMessage::Error(error) => Err(error),
        StreamMessage::Progress(_) => panic!("{operation} ended without a result: {text}"),
    }
}

#[tokio::test]
async fn recovery_resyncs_replica_and_rejects_stale_epoch() {
    let fixture = PushFixture::new().await;
    let (_root, beta) = start_beta(&fixture).await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    let done = fixture.push(1, &commands, fixture.pack(&second, &first, &[])).await;
    let request = ResyncRequest {
        identity: identity(2),
        fence: Some(2),
        bytes_per_second: 0,
        rebuild: false,
        incremental: false,
        last_in_sync: None,
        keep: Vec::new(),
    };
    let recovery_grant = |epoch| to_beta(&fixture, Role::Router, Action::RecoverPush, epoch);
    let resynced: CopyResponse =
        run_operation(&beta, "catch-up", &recovery_grant(3), &request).await.unwrap();
    assert_eq!(resynced.checksum, done.checksum);
    let grant =
        Grant { epoch: Some(4), ..grant(Role::Router, Action::RecoverPush, Some(ID), "beta") };
    let body = serde_json::to_string(&FenceRequest { epoch: 3 }).unwrap();
    let fenced = beta.request(Method::POST, "/v1/repositories/7/fence", &grant, &body).await;
    let fenced: FenceResponse = read_result(fenced).await.unwrap();
    assert_eq!(fenced.checksum, done.checksum);
    assert_eq!(fenced.journal_version, 2);
    // A recovery with a higher epoch has made the first one stale.
    let error = run_operation::<CopyResponse>(&beta, "catch-up", &recovery_grant(3), &request)
        .await
        .unwrap_err();
    assert_eq!(error.code, RpcErrorCode::StaleEpoch);
    let without = Grant { epoch: None, ..recovery_grant(5) };
    assert_eq!(
        run_operation::<CopyResponse>(&beta, "catch-up", &without, &request)
            .await
            .unwrap_err()
            .code,
        RpcErrorCode::Forbidden
    );
    beta.stop().await;
    fixture.agent.stop().await;
}
