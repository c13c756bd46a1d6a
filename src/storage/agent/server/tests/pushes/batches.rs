//! Tests for several pushes that share one vote and one commit.

use super::*;
use trued_testkit::{secs, wait_until_async};

const REFS: [&str; 3] = ["refs/heads/a", "refs/heads/b", "refs/heads/c"];

/// Asserts that the pushes have ended and left no session, file or process behind.
async fn assert_ended(fixture: &PushFixture, ingests: &[String], commands: &[Change]) {
    for ingest in ingests {
        let error = fixture.prepare(ingest, 9, commands).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::NotFound, "{error}");
    }
    fixture.assert_no_leftovers();
    wait_until_async("no git process runs", secs(20), async || {
        fixture.agent.status().await.processes == 0
    })
    .await;
    fixture.assert_fsck_passes();
}

/// Commits each push alone, starting at this epoch.
async fn commit_each(fixture: &PushFixture, epoch: i64, ingests: &[String], commands: &[Change]) {
    let mut expected = fixture.listing().await;
    expected.apply(commands);
    for ((ingest, command), epoch) in ingests.iter().zip(commands.chunks(1)).zip(epoch..) {
        fixture.prepare(ingest, epoch, command).await.unwrap();
        assert!(fixture.finish(ingest, epoch, true).await.unwrap().committed);
    }
    assert_eq!(fixture.listing().await, expected);
}

#[tokio::test]
async fn batch_commits_as_one_version_and_one_pack() {
    let fixture = PushFixture::new().await;
    let packs = || crate::testing::pack_files(&fixture.layout().repository(ID), "pack").len();
    let packs_before = packs();
    let (ingests, commands) = fixture.ready_batch(&REFS).await;
    let mut expected = fixture.listing().await;
    expected.apply(&commands);
    let vote = fixture.prepare_batch(&ingests, 1, &commands).await.unwrap();
    assert_eq!(vote.after, fixture.checksum_of(&expected));
    let done = fixture.finish(&ingests[0], 1, true).await.unwrap();
    assert!(done.committed && done.checksum == vote.after, "{done:?}");
    assert_eq!(fixture.listing().await, expected);
    assert_eq!(fixture.version().await, 2);
    assert_eq!(packs(), packs_before + 1);
    assert_ended(&fixture, &ingests, &commands).await;
    let fixture = fixture.restart_without_scans().await;
    assert!(!fixture.agent.inventory().await.entries[0].changed);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn members_of_aborted_batch_commit_alone() {
    let fixture = PushFixture::new().await;
    let (ingests, commands) = fixture.ready_batch(&REFS).await;
    let vote = fixture.prepare_batch(&ingests, 1, &commands).await.unwrap();
    // A repeated abort must not end the first push.
    for _ in 0..2 {
        let done = fixture.finish(&ingests[0], 1, false).await.unwrap();
        assert!(!done.committed && done.checksum == vote.before, "{done:?}");
    }
    commit_each(&fixture, 2, &ingests, &commands).await;
    assert_ended(&fixture, &ingests, &commands).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn members_of_failed_batch_commit_alone() {
    let fixture = PushFixture::new().await;
    let (ingests, commands) =
        fixture.ready_batch(&["refs/heads/a", "refs/heads/b", "refs/heads/main/conflict"]).await;
    let unknown = [&ingests[..], &["none".to_owned()]].concat();
    for (batch, code) in [(&unknown, RpcErrorCode::NotFound), (&ingests, RpcErrorCode::Rejected)] {
        let error = fixture.prepare_batch(batch, 1, &commands).await.unwrap_err();
        assert_eq!(error.code, code, "{error}");
    }
    commit_each(&fixture, 2, &ingests[..2], &commands[..2]).await;
    let error = fixture.prepare(&ingests[2], 4, &commands[2..]).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
    fixture.finish(&ingests[2], 4, false).await.unwrap_err();
    assert_ended(&fixture, &ingests, &commands).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn fence_ends_every_member() {
    let fixture = PushFixture::new().await;
    let (ingests, commands) = fixture.ready_batch(&REFS).await;
    let vote = fixture.prepare_batch(&ingests, 1, &commands).await.unwrap();
    assert_eq!(fixture.fence(2, 1).await.unwrap().checksum, vote.before);
    assert_ended(&fixture, &ingests, &commands).await;
    fixture.agent.stop().await;
}
