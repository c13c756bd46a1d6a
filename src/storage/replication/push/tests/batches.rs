//! Group commit tests. Each holds one push at the agents, so that the next pushes wait for a batch.

use super::*;
use crate::push::testing::coordinator;
use crate::push::{PushCoordinator, PushResult, PushSettings};
use trued_db::serving::pushes::turn;
use trued_model::Timestamp;
use trued_runtime::telemetry::metrics::Registry;
use trued_testkit::agent::push::{ID, LOCKED_REF};
use trued_testkit::wait_until_async;

type Command<'a> = (String, String, &'a str);

const MAIN: &str = "refs/heads/main";
const STALE_MAIN: &str = "ng refs/heads/main incorrect old value provided";
/// A timeout that no passing test reaches.
const TIMEOUT: Duration = Duration::from_mins(1);

fn router(fleet: &TestFleet, router_name: &str) -> PushCoordinator {
    let default = coordinator(fleet.db().clone());
    let settings = PushSettings {
        queue_timeout: TIMEOUT,
        stall_timeout: TIMEOUT,
        rpc_timeout: TIMEOUT,
        straggler_timeout: TIMEOUT,
        ..default.settings.clone()
    };
    PushCoordinator { router: router_name.into(), settings, ..default }
}

async fn start_fleet(scratch: ScratchDatabase) -> TestFleet {
    let mut fleet = fleet(scratch, 3).await;
    fleet.coordinator = Arc::new(router(&fleet, "r1"));
    fleet
}

async fn start_push(via: &Arc<PushCoordinator>, user: &str, body: Bytes) -> PushResult {
    let context = PushContext {
        repository: ID,
        client: Client::new(user, [127, 0, 0, 1].into()),
        access_check: None,
    };
    receive_pack(via, &context, futures::stream::iter([Ok(body)]).boxed()).await.unwrap()
}

fn body(commands: &[Command<'_>]) -> Bytes {
    request(CAPABILITIES, commands, b"PACKx")
}

fn update_main(old: char, new: char) -> Command<'static> {
    (oid(old), oid(new), MAIN)
}

/// Starts a push that every replica commits, but does not acknowledge before [`release`].
async fn hold(fleet: &TestFleet) -> PushResult {
    for number in 1..=3 {
        fleet.inject_fault(&format!("fs-{number} finish held"));
    }
    let held = start_push(&fleet.coordinator, "held", body(&[create("refs/heads/held")])).await;
    let is_applied = async || fleet.ref_on_replicas("refs/heads/held") == [Some('b'); 3];
    wait_until_async("the replicas have committed", TIMEOUT, is_applied).await;
    held
}

async fn release(fleet: &TestFleet, held: PushResult) {
    fleet.disks.lock().unwrap().faults.retain(|fault| !fault.ends_with("held"));
    assert_eq!(results(held).await, ["ok refs/heads/held"]);
}

/// Starts a push and waits until it is last in the queue.
async fn enqueue(fleet: &TestFleet, user: &str, body: Bytes) -> PushResult {
    let queues = &fleet.coordinator.queues;
    let ahead = queues.waiting(ID);
    let result = start_push(&fleet.coordinator, user, body).await;
    wait_until_async("the push is queued", TIMEOUT, async || queues.waiting(ID) > ahead).await;
    result
}

/// Returns the report line of each ref.
async fn results(started: PushResult) -> Vec<String> {
    let mut report = lines(&read(Ok(started)).await);
    assert_eq!(report.remove(0), "unpack ok");
    report
}

/// Returns the push log after the held push as `pusher state base_version refs`, oldest first.
async fn log(fleet: &TestFleet) -> Vec<String> {
    let rows = trued_db::testing::push_log(fleet.db(), ID, i64::MAX, 100).await.unwrap();
    let entries = rows.iter().rev().skip(1).map(|row| {
        let names: Vec<_> = row.commands.iter().map(|command| command.name.to_string()).collect();
        let names = names.join(",").replace("refs/heads/", "");
        format!("{} {} {} {names}", row.pusher, row.state, row.base_version)
    });
    entries.collect()
}

/// Returns the number of pushes in each prepare request that the first replica received.
fn batch_sizes(fleet: &TestFleet) -> Vec<usize> {
    fleet.disks.lock().unwrap().replicas["fs-1"].batch_sizes.clone()
}

async fn assert_nothing_leaked(fleet: &TestFleet) {
    assert!(fleet.coordinator.tasks.finish(TIMEOUT).await);
    assert!(fleet.coordinator.queues.is_empty());
    for (fileserver, replica) in &fleet.disks.lock().unwrap().replicas {
        assert!(replica.ingests.is_empty(), "{fileserver} has staged {:?}", replica.ingests);
    }
}

on_each_engine! {
    async fn waiting_pushes_share_batch_and_keep_own_results(scratch) {
        let mut fleet = start_fleet(scratch).await;
        let metrics = Registry::default();
        Arc::get_mut(&mut fleet.coordinator).unwrap().metrics = metrics.register();
        let held = hold(&fleet).await;
        let ann = enqueue(&fleet, "ann", body(&[create("refs/heads/a")])).await;
        let abandoned = enqueue(&fleet, "gone", body(&[create("refs/heads/gone")])).await;
        let stale = enqueue(&fleet, "stale", body(&[update_main('9', 'c')])).await;
        let commands = [create("refs/heads/atomic"), update_main('9', 'c')];
        let atomic = request(&format!("{CAPABILITIES} atomic"), &commands, b"PACKx");
        let atomic = enqueue(&fleet, "atomic", atomic).await;
        let conflicting = enqueue(&fleet, "below", body(&[create("refs/heads/a/below")])).await;
        let commands = [create("refs/heads/b"), update_main('9', 'c')];
        let bob = enqueue(&fleet, "bob", body(&commands)).await;
        let commands = [create("refs/heads/c"), create("refs/heads/d")];
        let carol = enqueue(&fleet, "carol", body(&commands)).await;
        drop(abandoned);
        let has_left = async || fleet.coordinator.queues.waiting(ID) == 6;
        wait_until_async("the abandoned push has left", TIMEOUT, has_left).await;
        release(&fleet, held).await;

        assert_eq!(results(ann).await, ["ok refs/heads/a"]);
        assert_eq!(results(stale).await, [STALE_MAIN]);
        assert_eq!(results(atomic).await, ["ng refs/heads/atomic atomic push failure", STALE_MAIN]);
        let conflict = results(conflicting).await;
        assert!(conflict[0].starts_with("ng refs/heads/a/below "), "{conflict:?}");
        assert_eq!(results(bob).await, ["ok refs/heads/b", STALE_MAIN]);
        assert_eq!(results(carol).await, ["ok refs/heads/c", "ok refs/heads/d"]);
        assert_eq!(batch_sizes(&fleet), [1, 3]);
        let text = metrics.text();
        assert!(text.contains("trued_push_batch_size_count 2\n"), "{text}");
        assert!(text.contains("trued_push_batch_size_sum 4.0\n"), "{text}");
        assert_eq!(
            log(&fleet).await,
            ["ann committed 2 a", "bob committed 2 b", "carol committed 2 c,d"]
        );
        assert_eq!(fleet.current_repository().await.version, 3);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        for replica in fleet.disks.lock().unwrap().replicas.values() {
            let expected = ["a", "b", "c", "d", "held", "main"];
            let expected = expected.map(|branch| name(&format!("refs/heads/{branch}")));
            assert_eq!(replica.listing.refs.keys().cloned().collect::<Vec<_>>(), expected);
        }
        assert_nothing_leaked(&fleet).await;
    }

    async fn updates_of_one_ref_have_one_winner(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let commands = [update_main('a', 'b'), create(LOCKED_REF)];
        let doomed = enqueue(&fleet, "ann", body(&commands)).await;
        let winner = enqueue(&fleet, "bob", body(&[update_main('a', 'c')])).await;
        let loser = enqueue(&fleet, "carol", body(&[update_main('a', 'd')])).await;
        release(&fleet, held).await;

        let aborted = results(doomed).await;
        assert!(aborted.iter().all(|line| line.contains("0 of 3 replicas agreed")), "{aborted:?}");
        assert_eq!(results(winner).await, ["ok refs/heads/main"], "the push ahead of it aborted");
        assert_eq!(results(loser).await, [STALE_MAIN]);
        assert_eq!(fleet.ref_on_replicas(MAIN), [Some('c'); 3]);
        assert_eq!(
            log(&fleet).await,
            ["ann aborted 2 main,locked-on-replicas", "bob committed 2 main"]
        );
        assert_nothing_leaked(&fleet).await;
    }

    async fn push_that_replicas_cannot_prepare_fails_alone(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let ann = enqueue(&fleet, "ann", body(&[create("refs/heads/a")])).await;
        let doomed = enqueue(&fleet, "bob", body(&[create(LOCKED_REF)])).await;
        let carol = enqueue(&fleet, "carol", body(&[create("refs/heads/c")])).await;
        release(&fleet, held).await;

        assert_eq!(results(ann).await, ["ok refs/heads/a"]);
        let aborted = results(doomed).await;
        assert!(aborted[0].contains("0 of 3 replicas agreed"), "{aborted:?}");
        assert_eq!(results(carol).await, ["ok refs/heads/c"]);
        assert_eq!(batch_sizes(&fleet)[..2], [1, 3]);
        assert_eq!(fleet.current_repository().await.version, 4);
        assert_eq!(fleet.in_sync().await, [true; 3]);
        assert_nothing_leaked(&fleet).await;
    }

    async fn replica_that_misses_batch_discards_its_objects(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let ann = enqueue(&fleet, "ann", body(&[create("refs/heads/a")])).await;
        let bob = enqueue(&fleet, "bob", body(&[create("refs/heads/b")])).await;
        fleet.inject_fault("fs-3 prepare refused");
        release(&fleet, held).await;

        assert_eq!(results(ann).await, ["ok refs/heads/a"]);
        assert_eq!(results(bob).await, ["ok refs/heads/b"]);
        assert_eq!(batch_sizes(&fleet), [1, 2]);
        assert_eq!(fleet.in_sync().await, [true, true, false]);
        assert_nothing_leaked(&fleet).await;
    }

    async fn recovery_decides_every_push_of_batch(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let ann = enqueue(&fleet, "ann", body(&[create("refs/heads/a")])).await;
        let bob = enqueue(&fleet, "bob", body(&[create("refs/heads/b")])).await;
        fleet.inject_fault("fs-1 finish refused");
        fleet.inject_fault("fs-2 finish refused");
        release(&fleet, held).await;

        assert_eq!(results(ann).await, ["ok refs/heads/a"]);
        assert_eq!(results(bob).await, ["ok refs/heads/b"]);
        assert_eq!(fleet.ref_on_replicas("refs/heads/b"), [Some('b'); 3]);
        assert_eq!(log(&fleet).await, ["ann committed 2 a", "bob committed 2 b"]);
        assert_nothing_leaked(&fleet).await;
    }

    async fn waiting_router_reserves_next_push(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let ann = enqueue(&fleet, "ann", body(&[create("refs/heads/a")])).await;
        let second = Arc::new(router(&fleet, "r2"));
        let bob = start_push(&second, "bob", body(&[create("refs/heads/b")])).await;
        let is_reserved = async || {
            pushes::blockers(fleet.db(), ID).await.unwrap().next_router.as_deref() == Some("r2")
        };
        wait_until_async("the second router has reserved its turn", TIMEOUT, is_reserved).await;
        release(&fleet, held).await;

        assert_eq!(results(bob).await, ["ok refs/heads/b"]);
        assert_eq!(results(ann).await, ["ok refs/heads/a"]);
        assert_eq!(fleet.current_repository().await.version, 4);
        assert_nothing_leaked(&fleet).await;
    }

    async fn router_opens_no_push_during_reservation_of_another(scratch) {
        let fleet = start_fleet(scratch).await;
        turn::reserve(fleet.db(), ID, "r2").await.unwrap();
        let end = "SELECT next_router_until FROM repositories";
        let end: Timestamp = trued_db::testing::query(fleet.db(), end).scalar().await.unwrap();
        assert_eq!(push(&fleet, &[create("refs/heads/a")]).await[1], "ok refs/heads/a");
        let rows = trued_db::testing::push_log(fleet.db(), ID, i64::MAX, 1).await.unwrap();
        assert!(rows[0].opened_at >= end, "opened at {:?}, before {end:?}", rows[0].opened_at);
    }

    async fn advertisement_during_commit_waits_for_its_outcome(scratch) {
        let fleet = start_fleet(scratch).await;
        let held = hold(&fleet).await;
        let listings = || -> usize {
            fleet.disks.lock().unwrap().replicas.values().map(|replica| replica.listings).sum()
        };
        let before = listings();
        let advertised = async {
            let text = advertise(&fleet.coordinator, ID, &Client::default(), 0).await.unwrap();
            assert_eq!(fleet.current_repository().await.version, 2, "the push is recorded");
            String::from_utf8_lossy(&text).into_owned()
        };
        let (advertised, ()) = tokio::join!(advertised, async {
            wait_until_async("a replica has listed its refs", TIMEOUT, async || {
                listings() > before
            })
            .await;
            release(&fleet, held).await;
        });
        assert!(advertised.contains("refs/heads/held"), "{advertised}");
        assert_nothing_leaked(&fleet).await;
    }
}

#[tokio::test]
async fn tag_cannot_share_a_batch_with_the_protected_branch_that_it_would_shadow() {
    let fleet = start_fleet(ScratchDatabase::sqlite().await.unwrap()).await;
    protect(&fleet, "refs/heads/*").await;
    let held = hold(&fleet).await;
    let branch = enqueue(&fleet, "ann", body(&[create("refs/heads/v1")])).await;
    let tag = enqueue(&fleet, "bob", body(&[create("refs/tags/v1")])).await;
    release(&fleet, held).await;
    assert_eq!(results(branch).await, ["ok refs/heads/v1"]);
    assert!(results(tag).await[0].starts_with("ng refs/tags/v1 "));
}

#[tokio::test]
async fn two_routers_cannot_create_a_protected_branch_and_the_tag_that_shadows_it() {
    let fleet = start_fleet(ScratchDatabase::sqlite().await.unwrap()).await;
    protect(&fleet, "refs/heads/*").await;
    let other = Arc::new(router(&fleet, "r2"));
    let held = hold(&fleet).await;
    let branch = enqueue(&fleet, "ann", body(&[create("refs/heads/v1")])).await;
    let tag = start_push(&other, "bob", body(&[create("refs/tags/v1")])).await;
    release(&fleet, held).await;
    let mut report = [results(branch).await, results(tag).await].concat();
    report.sort();
    assert!(report[0].contains("ambiguous name") && report[1].starts_with("ok "), "{report:?}");
}

#[tokio::test]
async fn pushes_that_together_exceed_the_size_limit_share_no_batch() {
    let mut fleet = start_fleet(ScratchDatabase::sqlite().await.unwrap()).await;
    let settings = &mut Arc::get_mut(&mut fleet.coordinator).unwrap().settings;
    settings.max_repository_size = trued_model::ByteSize::kib(100);
    let held = hold(&fleet).await;
    let mut waiting = Vec::new();
    for branch in ["refs/heads/a", "refs/heads/b", "refs/heads/c"] {
        let body = request(CAPABILITIES, &[create(branch)], &vec![7; 40_000]);
        waiting.push(enqueue(&fleet, "ann", body).await);
    }
    release(&fleet, held).await;
    for started in waiting {
        results(started).await;
    }
    // The fake replicas never grow, so the last push fits afterwards.
    assert_eq!(batch_sizes(&fleet), [1, 2, 1]);
}
