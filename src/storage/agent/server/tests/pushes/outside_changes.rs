//! Tests for votes after a replica's refs have changed under a running agent, which keeps their
//! checksum in memory.

use super::*;
use trued_testkit::{secs, wait_until_async};

/// A ref whose changes modify none of the top directories.
const NESTED: &str = "refs/pull/1/head";

/// Creates `NESTED` at the first commit and moves `main` to a second one. Returns both commits.
/// Uses epochs 1 and 2.
async fn push_twice(fixture: &PushFixture) -> (String, String) {
    let first = fixture.tip();
    let second = fixture.commit("second");
    fixture.push(1, &[change(NESTED, None, Some(&first))], Vec::new()).await;
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    fixture.push(2, &commands, fixture.pack(&second, &first, &[])).await;
    (first, second)
}

/// Overwrites `NESTED` in place.
fn overwrite_nested(fixture: &PushFixture, oid: &str) {
    std::fs::write(fixture.replica_path().join(NESTED), format!("{oid}\n")).unwrap();
}

/// Prepares a push that creates a branch, and returns its ingest ID and vote.
async fn vote_on_branch(fixture: &PushFixture, epoch: i64) -> (String, Vote) {
    let commands = [change(&format!("refs/heads/{epoch}"), None, Some(&fixture.tip()))];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let vote = fixture.prepare(&ingest, epoch, &commands).await.unwrap();
    (ingest, vote)
}

async fn is_flagged(fixture: &PushFixture) -> bool {
    fixture.agent.inventory().await.entries[0].changed
}

#[tokio::test]
async fn restored_git_directory_loses_the_vote() {
    let fixture = PushFixture::new().await.restart_without_scans().await;
    let (first, second) = push_twice(&fixture).await;
    let replica = fixture.replica_path();
    let snapshot = fixture.root.path().join("snapshot");
    assert!(Command::new("cp").arg("-a").args([&replica, &snapshot]).status().unwrap().success());
    let restored = fixture.checksum_of(&fixture.listing().await);
    let commands = [change(NESTED, Some(&first), Some(&second))];
    for (epoch, in_place) in [(3, true), (5, false)] {
        assert_ne!(fixture.push(epoch, &commands, Vec::new()).await.checksum, restored);
        if in_place {
            overwrite_nested(&fixture, &first);
        } else {
            std::fs::remove_dir_all(&replica).unwrap();
            std::fs::rename(&snapshot, &replica).unwrap();
        }
        let (ingest, vote) = vote_on_branch(&fixture, epoch + 1).await;
        assert_eq!(vote.before, restored, "in place: {in_place}");
        fixture.finish(&ingest, epoch + 1, false).await.unwrap();
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn change_to_a_pushed_ref_loses_the_vote() {
    let fixture = PushFixture::new().await.restart_without_scans().await;
    let (first, second) = push_twice(&fixture).await;
    let commands = [change(NESTED, Some(&first), None)];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    overwrite_nested(&fixture, &second);
    let vote = fixture.prepare(&ingest, 3, &commands).await.unwrap();
    let actual = fixture.checksum_of(&fixture.listing().await);
    assert_eq!(vote.before, actual);
    assert_eq!(vote.after, actual);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn change_to_another_ref_loses_a_vote_that_rereads_refs() {
    let fixture = PushFixture::new().await.restart_without_scans().await;
    let (_, second) = push_twice(&fixture).await;
    overwrite_nested(&fixture, &second);
    let commands = vec![change("refs/heads/new", None, Some(&second))];
    let (ingest, _) = fixture.ready(&commands, Vec::new()).await;
    let request = PrepareRequest { base_version: 3, commands, batched: vec![], reread_refs: true };
    let path = format!("/v1/repositories/{ID}/pushes/{ingest}/prepare");
    let vote: Vote = fixture.post(&path, &push_grant(Some(3)), &request).await.unwrap();
    assert_eq!(vote.before, fixture.checksum_of(&fixture.listing().await));
    fixture.agent.stop().await;
}

#[tokio::test]
async fn pushes_do_not_mask_a_change_to_another_ref() {
    let fixture = PushFixture::new().await.restart_without_scans().await;
    let (_, second) = push_twice(&fixture).await;
    overwrite_nested(&fixture, &second);
    for epoch in [3, 4] {
        let (ingest, _) = vote_on_branch(&fixture, epoch).await;
        assert!(fixture.finish(&ingest, epoch, true).await.unwrap().committed);
    }
    assert!(!is_flagged(&fixture).await, "no scan has run yet");
    let fixture = fixture.restart_without_scans().await;
    assert!(is_flagged(&fixture).await);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn change_to_another_ref_loses_the_vote_after_the_scan() {
    let fixture = PushFixture::new().await;
    let (_, second) = push_twice(&fixture).await;
    assert!(!is_flagged(&fixture).await);
    overwrite_nested(&fixture, &second);
    // The scan may run before, during or after this push.
    let (ingest, _) = vote_on_branch(&fixture, 3).await;
    assert!(fixture.finish(&ingest, 3, true).await.unwrap().committed);
    wait_until_async("the replica is flagged", secs(20), async || is_flagged(&fixture).await).await;
    let (_, vote) = vote_on_branch(&fixture, 4).await;
    assert_eq!(vote.before, fixture.checksum_of(&fixture.listing().await));
    fixture.agent.stop().await;
}
