//! Tests for repacking while a push waits with staged objects, possibly for a dead router.

use super::*;
use trued_model::wire::RepackResponse;

/// Creates a replica with two packs and branch `side` at the tip, using the given pin timeout.
async fn in_two_packs(pin_timeout: Duration) -> (PushFixture, String) {
    let fixture = PushFixture::with(
        ObjectFormat::Sha1,
        AgentSettings { pin_timeout, ..AgentSettings::default() },
    )
    .await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    fixture
        .push(
            1,
            &[change("refs/heads/side", None, Some(&second))],
            fixture.pack(&second, &first, &[]),
        )
        .await;
    (fixture, second)
}

/// Stages a push of one more commit without preparing it.
async fn stage_push(fixture: &PushFixture) -> (String, [Change; 1]) {
    let base = fixture.tip();
    let third = fixture.commit("third");
    let commands = [change("refs/heads/late", None, Some(&third))];
    let (ingest, ready) = fixture.ready(&commands, fixture.pack(&third, &base, &[])).await;
    assert_eq!(ready.rejected, []);
    (ingest, commands)
}

#[tokio::test]
async fn waiting_push_pins_packs_until_timeout_and_still_commits() {
    for (pin_timeout, retained) in
        [(Duration::from_hours(1), true), (Duration::from_millis(20), false)]
    {
        let (fixture, _) = in_two_packs(pin_timeout).await;
        let (ingest, commands) = stage_push(&fixture).await;
        let packed: RepackResponse = run_operation(&fixture, Action::Repair, "repack").await;
        assert_eq!(packed.message.contains("old packs stay"), retained, "{}", packed.message);
        assert_eq!(packed.pack_stats.packs > 1, retained, "{}", packed.message);
        fixture.prepare(&ingest, 2, &commands).await.unwrap();
        assert!(fixture.finish(&ingest, 2, true).await.unwrap().committed);
        fixture.assert_no_leftovers();
        fixture.assert_fsck_passes();
        fixture.agent.stop().await;
    }
}

#[tokio::test]
async fn rejects_push_whose_base_was_pruned_after_unpinning() {
    let (fixture, second) = in_two_packs(Duration::from_millis(20)).await;
    fixture.push(2, &[change("refs/heads/side", Some(&second), None)], Vec::new()).await;
    let (ingest, commands) = stage_push(&fixture).await;
    let packed: RepackResponse = run_operation(&fixture, Action::Repair, "repack").await;
    assert!(!packed.message.contains("old packs stay"), "{}", packed.message);
    // Simulate a repack that prunes objects that have been unreachable for 30 days.
    fixture
        .git(&[&format!("--git-dir={}", fixture.replica_path().display()), "repack", "-adq"], b"");
    let before = fixture.listing().await;
    // A rejection must not mark the objects as checked.
    for _ in 0..2 {
        let error = fixture.prepare(&ingest, 3, &commands).await.unwrap_err();
        assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
        assert_eq!(error.message, "refs/heads/late: missing necessary objects");
    }
    assert_eq!(fixture.listing().await, before);
    fixture.assert_fsck_passes();
    fixture.agent.stop().await;
}
