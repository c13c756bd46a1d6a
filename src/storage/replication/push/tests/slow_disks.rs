//! Tests that a push waits for slow disks, but not for frozen agents or a needless replica.

use super::*;

/// Waits until the open push has run for two renewals, which exceeds the idle and queue timeouts.
async fn outlast_timeouts(fleet: &TestFleet) {
    let renewals = || fleet.disks.lock().unwrap().replicas["fs-3"].renewals;
    let goal = renewals() + 2;
    let renewed = async || renewals() >= goal;
    trued_testkit::wait_until_async(
        "the open push is renewed twice",
        Duration::from_mins(1),
        renewed,
    )
    .await;
}

// Runs in CI.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_quorum_delays_a_push_and_those_behind_it() {
    let mut fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
    settings.lease = Duration::from_millis(1_500);
    settings.queue_timeout = Duration::from_secs(3);
    let make_slow = |step: &str| {
        let faults = [1, 2].map(|number| format!("fs-{number} {step} slow"));
        fleet.disks.lock().unwrap().faults = faults.into();
    };
    let start = async |name| send(&fleet, request(CAPABILITIES, &[create(name)], b"PACKx")).await;
    make_slow("prepare");
    let first = start("refs/heads/x").await;
    outlast_timeouts(&fleet).await;
    make_slow("finish");
    let second = start("refs/heads/y").await;
    outlast_timeouts(&fleet).await;
    fleet.disks.lock().unwrap().faults.clear();
    assert_eq!(lines(&read(first).await), ["unpack ok", "ok refs/heads/x"]);
    assert_eq!(lines(&read(second).await), ["unpack ok", "ok refs/heads/y"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_slow_replica_is_left_behind() {
    for step in ["ingest", "pack", "prepare", "finish"] {
        let fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
        fleet.inject_fault(&format!("fs-2 {step} slow"));
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x", "{step}");
        assert_eq!(fleet.in_sync().await, [true, false, true], "{step}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_quorum_fails_the_vote() {
    let fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    fleet.inject_fault("fs-1 prepare silent");
    fleet.inject_fault("fs-2 prepare silent");
    let output = push(&fleet, &[create("refs/heads/x")]).await;
    assert!(output[1].contains("1 of 3 replicas agreed"), "{output:?}");
}
