//! Tests for the ways in which a prepared push ends: commit, abort, timeout or disconnect.

use super::*;
use trued_testkit::{secs, wait_for, wait_until_async};

async fn prepared(fixture: &PushFixture, epoch: i64) -> (String, Vec<Change>, Vote) {
    let first = fixture.tip();
    let commands = vec![change("refs/heads/new", None, Some(&first))];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let vote = fixture.prepare(&ingest, epoch, &commands).await.unwrap();
    (ingest, commands, vote)
}

#[tokio::test]
async fn abort_changes_nothing_and_allows_next_push() {
    let fixture = PushFixture::new().await;
    let before = fixture.listing().await;
    let (ingest, commands, vote) = prepared(&fixture, 1).await;
    assert!(!locks(&fixture.replica_path()).is_empty(), "the ref should be locked");
    assert_eq!(fixture.listing().await, before, "the update must not be visible yet");
    let done = fixture.finish(&ingest, 1, false).await.unwrap();
    assert!(!done.committed && done.checksum == vote.before);
    assert_eq!(
        fixture.finish(&ingest, 1, true).await.unwrap(),
        done,
        "a retry should return the same response"
    );
    assert_eq!(fixture.listing().await, before);
    assert_eq!(fixture.version().await, 1);
    fixture.assert_no_leftovers();
    fixture.push(2, &commands, Vec::new()).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn prepared_push_times_out() {
    let settings =
        AgentSettings { prepare_timeout: Duration::from_millis(300), ..AgentSettings::default() };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let (ingest, ..) = prepared(&fixture, 1).await;
    wait_until_async("the locks are released", secs(20), async || {
        locks(&fixture.replica_path()).is_empty()
    })
    .await;
    let late = wait_for("the agent rejects the decision", secs(20), async || {
        fixture.finish(&ingest, 1, true).await.err()
    })
    .await;
    assert_eq!(late.code, RpcErrorCode::Cancelled);
    assert_eq!(fixture.listing().await.refs.len(), 1);
    // Cleanup after the timeout continues after the response.
    wait_until_async("no files are left over", secs(20), async || fixture.leftovers().is_empty())
        .await;
    let unknown = fixture.finish("none", 1, true).await.unwrap_err();
    assert_eq!(unknown.code, RpcErrorCode::NotFound);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn renewed_push_stays_prepared() {
    let prepare_timeout = Duration::from_secs(10);
    let settings = AgentSettings { prepare_timeout, ..AgentSettings::default() };
    let fixture = PushFixture::with(ObjectFormat::Sha1, settings).await;
    let (ingest, ..) = prepared(&fixture, 1).await;
    let path = format!("/v1/repositories/{ID}/pushes/{ingest}/renew");
    for _ in 0..12 {
        let renewed = fixture.send(Method::POST, &path, &push_grant(None), Vec::new()).await;
        assert_eq!(renewed.status(), 204);
        // Skipping the time allows a timeout long enough to survive a stall between renewals.
        tokio::time::pause();
        tokio::time::advance(prepare_timeout / 10).await;
        tokio::time::resume();
    }
    assert!(fixture.finish(&ingest, 1, true).await.unwrap().committed);
    fixture.agent.stop().await;
}

// Regression test: a vote timed out while it read several hundred thousand loose refs.
#[tokio::test]
async fn packs_loose_refs_after_push() {
    let fixture = PushFixture::with(
        ObjectFormat::Sha1,
        AgentSettings {
            max_loose_refs: 2,
            pack_refs_delay: Duration::ZERO,
            ..AgentSettings::default()
        },
    )
    .await;
    let first = fixture.tip();
    let commands =
        ["a", "b/c", "b/d"].map(|name| change(&format!("refs/heads/{name}"), None, Some(&first)));
    fixture.push(1, &commands, Vec::new()).await;
    let loose = fixture.replica_path().join("refs/heads/a");
    wait_until_async("the loose ref is removed", secs(20), async || !loose.exists()).await;
    let before = fixture.listing().await;
    assert_eq!(before.refs.len(), 4);
    // This push may cancel the packing.
    fixture.push(2, &[change("refs/heads/e", None, Some(&first))], Vec::new()).await;
    assert!(
        !fixture.agent.inventory().await.entries[0].changed,
        "packing refs must not flag the replica"
    );
    wait_until_async("no files are left over", secs(20), async || fixture.leftovers().is_empty())
        .await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn stale_old_value_prepares_nothing_and_allows_retry() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let stale = [change("refs/heads/main", Some(&second), Some(&first))];
    let valid = [change("refs/heads/main", Some(&first), Some(&second))];
    let (ingest, _) = fixture.ready(&valid, fixture.pack(&second, &first, &[])).await;
    let vote = fixture.prepare(&ingest, 1, &stale).await.unwrap();
    let actual = fixture.checksum().await.checksum;
    assert_eq!(vote.before, actual, "the vote should report the replica's actual checksum");
    assert_eq!(vote.after, actual, "the vote should report the replica's actual checksum");
    assert!(locks(&fixture.replica_path()).is_empty());
    for (commands, expected) in
        [(&valid[..0], "nothing"), (&[valid[0].clone(), valid[0].clone()][..], "twice")]
    {
        let error = fixture.prepare(&ingest, 1, commands).await.unwrap_err();
        assert!(
            error.code == RpcErrorCode::BadRequest && error.message.contains(expected),
            "{error}"
        );
    }
    fixture.prepare(&ingest, 1, &valid).await.unwrap();
    fixture.finish(&ingest, 1, true).await.unwrap();
    fixture.assert_no_leftovers();
    fixture.assert_fsck_passes();
    fixture.agent.stop().await;
}

// Regression test: the objects stayed pinned for ten minutes and blocked repacking.
#[tokio::test]
async fn abort_ends_push_before_vote() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let stale = [change("refs/heads/main", Some(&second), Some(&first))];
    let (ingest, _) = fixture.ready(&stale, fixture.pack(&second, &first, &[])).await;
    fixture.prepare(&ingest, 1, &[]).await.unwrap_err();
    let ended = fixture.finish(&ingest, 1, false).await.unwrap_err();
    assert_eq!(ended.code, RpcErrorCode::Cancelled);
    let gone = fixture.prepare(&ingest, 1, &stale).await.unwrap_err();
    assert_eq!(gone.code, RpcErrorCode::NotFound);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn stale_lock_does_not_block_push() {
    let fixture = PushFixture::new().await;
    std::fs::create_dir_all(fixture.replica_path().join("refs/heads")).unwrap();
    for lock in ["refs/heads/main.lock", "packed-refs.lock"] {
        std::fs::write(fixture.replica_path().join(lock), "").unwrap();
    }
    let first = fixture.tip();
    let second = fixture.commit("second");
    let commands = [
        change("refs/heads/main", Some(&first), Some(&second)),
        change("refs/heads/x", None, Some(&first)),
    ];
    fixture.push(1, &commands, fixture.pack(&second, &first, &[])).await;
    let gone = [change("refs/heads/x", Some(&first), None)];
    fixture.push(2, &gone, Vec::new()).await;
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn prepare_checks_values_that_the_upload_did_not_accept_for_the_ref() {
    let fixture = PushFixture::new().await;
    let tree = fixture.git(&["rev-parse", "HEAD^{tree}"], b"");
    let missing = "1".repeat(40);
    let uploaded =
        [change("refs/tags/tree", None, Some(&tree)), change("refs/tags/x", None, Some(&missing))];
    let (ingest, ready) = fixture.ready(&uploaded, Vec::new()).await;
    assert_eq!(ready.rejected.len(), 1);
    for (name, new, code, reason) in [
        // The router does this if `refs/tags/tree` is a symbolic ref.
        ("refs/heads/x", tree, RpcErrorCode::Rejected, "non-commit object"),
        ("refs/tags/x", missing, RpcErrorCode::Rejected, "missing necessary objects"),
        ("refs/tags/x", "0".repeat(40), RpcErrorCode::BadRequest, "invalid ref value"),
        ("refs/heads/main/x", fixture.tip(), RpcErrorCode::Rejected, "'refs/heads/main' exists"),
    ] {
        let commands = [change(name, None, Some(&new))];
        let error = fixture.prepare(&ingest, 1, &commands).await.unwrap_err();
        assert!(error.code == code && error.message.contains(reason), "{name}: {error}");
        fixture.assert_no_leftovers();
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn torn_record_is_discarded_with_its_locks_at_startup() {
    let fixture = PushFixture::new().await;
    let before = fixture.listing().await;
    std::fs::create_dir_all(fixture.layout().prepared_pushes()).unwrap();
    std::fs::write(fixture.layout().prepared_push(ID), r#"{"epoch":1,"base"#).unwrap();
    std::fs::write(fixture.replica_path().join("HEAD.lock"), "").unwrap();
    let fixture = fixture.restart().await;
    assert_eq!(fixture.listing().await, before);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn rejects_base_version_behind_replica() {
    let fixture = PushFixture::new().await;
    let (ingest, ..) = prepared(&fixture, 4).await;
    fixture.finish(&ingest, 4, true).await.unwrap();
    assert_eq!(fixture.version().await, 5);
    let second = fixture.commit("second");
    let commands = [change("refs/heads/second", None, Some(&second))];
    let (ingest, _) = fixture
        .ready(&commands, fixture.pack(&second, &fixture.git(&["rev-parse", "HEAD~"], b""), &[]))
        .await;
    let request = PrepareRequest {
        base_version: 3,
        commands: commands.to_vec(),
        ..PrepareRequest::default()
    };
    let path = format!("/v1/repositories/{ID}/pushes/{ingest}/prepare");
    let error = fixture.post::<Vote>(&path, &push_grant(Some(6)), &request).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::DatabaseBehind);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn staged_objects_are_removed_on_request_and_at_startup() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit_noise(ON_DISK_BYTES);
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    let (ingest, _) = fixture.ready(&commands, fixture.pack(&second, &first, &[])).await;
    assert_eq!(std::fs::read_dir(fixture.layout().staging()).unwrap().count(), 1);
    let path = format!("/v1/repositories/{ID}/pushes/{ingest}");
    for _ in 0..2 {
        assert_eq!(
            fixture.send(Method::DELETE, &path, &push_grant(None), Vec::new()).await.status(),
            204
        );
    }
    fixture.assert_no_leftovers();
    let leftover = fixture.layout().ingest(ID, "0-0");
    std::fs::create_dir_all(leftover.join("pack")).unwrap();
    let fixture = fixture.restart().await;
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn disconnect_during_upload_leaves_nothing() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    // Git starts only once the pack is too large for the fast path.
    let second = fixture.commit_noise(2 * trued_pack::MAX_PUSH_BYTES);
    let pack = fixture.pack(&second, &first, &[]);
    let ingest = fixture.begin(&[change("refs/heads/main", Some(&first), Some(&second))]).await;
    let (more, blocks) = mpsc::channel::<std::io::Result<Vec<u8>>>(1);
    more.send(Ok(pack[..pack.len() - 100].to_vec())).await.unwrap();
    let body = futures::stream::unfold(blocks, async |mut blocks: mpsc::Receiver<_>| {
        let block = blocks.recv().await?;
        Some((block, blocks))
    });
    let grant = push_grant(None);
    let sent = fixture
        .agent
        .call(Method::PUT, &format!("/v1/repositories/{ID}/pushes/{ingest}/pack"), &grant)
        .body(reqwest::Body::wrap_stream(body))
        .send();
    let response = tokio::time::timeout(Duration::from_secs(10), sent).await.unwrap().unwrap();
    assert_eq!(response.status(), 200, "the response should start during the upload");
    wait_until_async("a git process runs", secs(20), async || {
        fixture.agent.status().await.processes > 0
    })
    .await;
    drop((response, more));
    wait_until_async("no git process runs", secs(20), async || {
        fixture.agent.status().await.processes == 0
    })
    .await;
    wait_for("the staging directory is empty", secs(20), async || {
        (std::fs::read_dir(fixture.layout().staging()).unwrap().count() == 0).then_some(())
    })
    .await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn push_survives_concurrent_repack() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    let (ingest, _) = fixture.ready(&commands, fixture.pack(&second, &first, &[])).await;
    fixture.prepare(&ingest, 1, &commands).await.unwrap();
    let repair = Grant { epoch: Some(1), ..grant(Role::Worker, Action::Repair, Some(ID), "alpha") };
    let repacked =
        fixture.send(Method::POST, "/v1/repositories/7/repack", &repair, Vec::new()).await;
    let text = repacked.text().await.unwrap();
    assert!(text.lines().last().unwrap().contains("done"), "{text}");
    assert!(fixture.finish(&ingest, 1, true).await.unwrap().committed);
    fixture.assert_no_leftovers();
    fixture.assert_fsck_passes();
    assert!(!fixture.agent.inventory().await.entries[0].changed);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn repack_releases_pins_of_stale_epochs() {
    // The push has epoch 3 and the repack has epoch 7.
    for (action, epoch, retained) in [
        (Action::Repair, 6, false),
        (Action::Repair, 8, true),
        (Action::RecoverPush, 2, false),
        (Action::RecoverPush, 3, true),
    ] {
        let fixture = PushFixture::new().await;
        let source = Some(fixture.agent.endpoint());
        let transfer_grant =
            Grant { epoch: Some(epoch), source, ..grant(Role::Worker, action, Some(ID), "beta") };
        let as_beta = async |method: Method, path: &str| {
            fixture.agent.call_as("beta", method, path, &transfer_grant).send().await.unwrap()
        };
        let manifest = as_beta(Method::POST, "/v1/repositories/7/pins").await;
        let manifest: trued_model::wire::Manifest = manifest.json().await.unwrap();
        let (ingest, ..) = prepared(&fixture, 3).await;
        assert!(fixture.finish(&ingest, 3, true).await.unwrap().committed);
        let repair =
            Grant { epoch: Some(7), ..grant(Role::Worker, Action::Repair, Some(ID), "alpha") };
        let repacked =
            fixture.send(Method::POST, "/v1/repositories/7/repack", &repair, Vec::new()).await;
        repacked.text().await.unwrap();
        let path = format!("/v1/repositories/7/pins/{}", manifest.pin);
        let released = as_beta(Method::DELETE, &path).await;
        assert_eq!(
            released.status().as_u16(),
            if retained { 204 } else { 404 },
            "{action} under epoch {epoch}"
        );
        fixture.agent.stop().await;
    }
}
