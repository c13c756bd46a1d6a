//! Tests of which calls a push saves, and when it still makes them.

use super::*;

/// Returns the pack uploads and the ref listings that the agents have served.
fn separate_calls(fleet: &TestFleet) -> (usize, usize) {
    let disks = fleet.disks.lock().unwrap();
    let uploads = disks.replicas.values().map(|replica| replica.uploads).sum();
    let listings = disks.replicas.values().map(|replica| replica.listings).sum();
    (uploads, listings)
}

async fn start_fleet() -> TestFleet {
    let mut fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
    settings.queue_timeout = Duration::from_mins(1);
    settings.rpc_timeout = Duration::from_mins(1);
    settings.straggler_timeout = Duration::from_mins(1);
    freeze_main(&fleet).await;
    fleet
}

async fn wait_until_discarded(fleet: &TestFleet) {
    let is_discarded = async || {
        fleet.disks.lock().unwrap().replicas.values().all(|replica| replica.ingests.is_empty())
    };
    trued_testkit::wait_until_async("no push is staged", Duration::from_mins(1), is_discarded)
        .await;
}

#[tokio::test]
async fn only_a_large_pack_is_uploaded_separately() {
    let fleet = start_fleet().await;
    assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
    assert_eq!(push(&fleet, &[(oid('b'), null_oid(), "refs/heads/x")]).await[1], "ok refs/heads/x");
    assert_eq!(separate_calls(&fleet), (0, 0));

    let large = request(CAPABILITIES, &[create("refs/heads/y")], &vec![7; 100_000]);
    assert_eq!(lines(&read(send(&fleet, large).await).await)[1], "ok refs/heads/y");
    assert_eq!(separate_calls(&fleet), (3, 0));
    assert!(fleet.disks.lock().unwrap().bytes.values().all(|bytes| *bytes == 100_000));
}

#[tokio::test]
async fn refs_are_listed_if_the_replicas_did_not_see_every_command() {
    let fleet = start_fleet().await;
    let commands = [create("refs/heads/x"), (oid('a'), oid('c'), "refs/heads/main")];
    assert_eq!(push(&fleet, &commands).await[1], "ok refs/heads/x");
    assert_ne!(separate_calls(&fleet).1, 0);
}

#[tokio::test]
async fn retry_at_the_share_uploads_the_pack_separately() {
    let fleet = start_fleet().await;
    fleet.inject_fault("fs-2 ingest over-share");
    assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
    assert_eq!(separate_calls(&fleet), (3, 0));
    assert_eq!(fleet.in_sync().await, [true; 3]);
    wait_until_discarded(&fleet).await;
}
