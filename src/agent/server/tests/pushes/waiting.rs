//! A push that waits with its objects, perhaps for a router that is gone, and a packing beside it.

use super::*;
use crate::model::wire::RepackAnswer;

/// A copy in two packs whose branch `side` is at the tip; a push holds it for so long.
async fn in_two_packs(holds: Duration) -> (World, String) {
    let world = World::with(ObjectFormat::Sha1, PushSettings { holds, ..PushSettings::default() }).await;
    let first = world.tip();
    let second = world.commit("second");
    world.push(1, &[change("refs/heads/side", None, Some(&second))], world.pack(&second, &first, &[])).await;
    (world, second)
}

/// A push of one commit more, of which nobody has asked for a vote.
async fn waiting(world: &World) -> (String, [Change; 1]) {
    let base = world.tip();
    let third = world.commit("third");
    let commands = [change("refs/heads/late", None, Some(&third))];
    let (ingest, ready) = world.ready(&commands, world.pack(&third, &base, &[])).await;
    assert_eq!(ready.unfit, []);
    (ingest, commands)
}

#[tokio::test]
async fn old_packs_stay_only_for_the_first_of_its_wait_and_it_stands_after_they_went() {
    for (holds, stay) in [(Duration::from_hours(1), true), (Duration::from_millis(20), false)] {
        let (world, _) = in_two_packs(holds).await;
        let (ingest, commands) = waiting(&world).await;
        let packed: RepackAnswer = done(&world, Action::Repair, "repack").await;
        assert_eq!(packed.message.contains("old packs stay"), stay, "{}", packed.message);
        assert_eq!(packed.packs > 1, stay, "{}", packed.message);
        world.prepare(&ingest, 2, &commands).await.unwrap();
        assert!(world.finish(&ingest, 2, true).await.unwrap().committed);
        world.assert_tidy();
        world.assert_whole();
        world.agent.stop().await;
    }
}

#[tokio::test]
async fn it_is_refused_where_what_it_builds_on_went_after_it_let_go() {
    let (world, second) = in_two_packs(Duration::from_millis(20)).await;
    world.push(2, &[change("refs/heads/side", Some(&second), None)], Vec::new()).await;
    let (ingest, commands) = waiting(&world).await;
    let packed: RepackAnswer = done(&world, Action::Repair, "repack").await;
    assert!(!packed.message.contains("old packs stay"), "{}", packed.message);
    // As a packing does with what has been out of reach for 30 days.
    world.git(&[&format!("--git-dir={}", world.place().display()), "repack", "-adq"], b"");
    let before = world.listing().await;
    // Having been refused is not having been checked.
    for _ in 0..2 {
        let refusal = world.prepare(&ingest, 3, &commands).await.unwrap_err();
        assert_eq!(refusal.code, RefusalCode::Rejected, "{refusal}");
        assert_eq!(refusal.message, "refs/heads/late: missing necessary objects");
    }
    assert_eq!(world.listing().await, before);
    world.assert_whole();
    world.agent.stop().await;
}
