//! Redis is flushed, killed, paused, full or absent. Every finding is still repaired exactly once,
//! at most one poll interval later.

use crate::push::clone_with_commit;
use std::time::Duration;
use trued_db::testing::postgres_server;
use trued_model::Timestamp;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::git_client_ok;
use trued_testkit::history::{self, FinishedAttempt};
use trued_testkit::redis::Redis;
use trued_testkit::source::{references, small};
use trued_testkit::{scaled_timeout, secs, wait_until, wait_until_with_diagnostics};

/// A poll interval long enough to distinguish polling from notifications.
const POLL_INTERVAL: Duration = secs(12);

fn settings(redis: &Redis) -> String {
    format!(
        "[goals]\nschedule = \"*/30 * * * * *\"\n[worker]\nlease = \"15s\"\n[queue]\n\
         poll_interval = \"12s\"\n[redis]\nurl = \"{}\"\n",
        redis.url()
    )
}

// Goals and polling rediscover whatever the queue loses. In another system, an attempt whose
// notification was lost once blocked its repository permanently.
#[test]
fn redis_failures_delay_repairs_by_at_most_one_poll() {
    let Some(mut redis) = Redis::prepare() else {
        return trued_testkit::skip("no redis-server is installed");
    };
    let directory = tempfile::tempdir().expect("create directory");
    let engine = match postgres_server() {
        Some(server) => TestDatabase::postgres(&server, "redis"),
        None => TestDatabase::sqlite(directory.path()),
    };
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 4, &settings(&redis));
    fleet.policy().schedule(&["replicas-suffice"], 3);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    for n in 0..7 {
        small(&sources, &format!("r{n}"), 2);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);

    wait_for_redis_down(&fleet, true);
    let absent = add_replica(&fleet, "r0");
    redis.start();
    wait_for_redis_down(&fleet, false);
    wait_for_worker_connection(&redis);
    let notified = add_replica(&fleet, "r1");
    // Let running attempts finish so that pausing the worker does not lose one.
    fleet.wait_until_goals_met(secs(60));
    fleet.workers[0].signal("STOP");
    wait_for_blocked_workers(&redis, 0);
    let mut resumed_at = Timestamp::EPOCH;
    let failed = deliveries_failed(&fleet);
    let flushed = add_replica_while(&fleet, "r2", || {
        resumed_at = flush_pending_notification(&redis, &fleet, failed);
    });
    redis.send_ok("CLIENT PAUSE 6000 ALL");
    let paused = add_replica(&fleet, "r3");
    wait_until("the pause is over", secs(20), || {
        redis.send("PING").map(drop).ok_or_else(String::new)
    });
    redis.send_ok("CONFIG SET maxmemory 1");
    wait_for_redis_down(&fleet, true);
    let full = add_replica(&fleet, "r4");
    redis.send_ok("CONFIG SET maxmemory 0");
    wait_for_redis_down(&fleet, false);
    redis.kill();
    let killed = add_replica(&fleet, "r5");
    redis.start();
    wait_for_redis_down(&fleet, false);
    wait_for_worker_connection(&redis);
    let again = add_replica(&fleet, "r6");

    for (what, finished) in [("notified", &notified), ("after a restart", &again)] {
        assert!(
            queue_time(finished) < POLL_INTERVAL / 2,
            "{what}: a notification should be faster than polling: {finished:?}"
        );
    }
    let after = flushed.started_at.unwrap_or(flushed.finished_at).since(resumed_at);
    let latest = POLL_INTERVAL * 5 / 4 + scaled_timeout(secs(2));
    assert!(after <= latest, "flushed: should start within one poll of resuming: {flushed:?}");
    for (what, finished) in
        [("absent", absent), ("paused", paused), ("full", full), ("killed", killed)]
    {
        assert!(
            queue_time(&finished) <= latest,
            "{what}: should start within one poll: {finished:?}"
        );
    }
    fleet.wait_until_goals_met(secs(60));
    let all = history::attempts(&engine.url);
    history::assert_no_overlapping_attempts(&all);
    let replicas: Vec<_> = all.iter().filter(|attempt| attempt.repair == "re-replicate").collect();
    assert_eq!(replicas.len(), 7, "each repair should run once: {replicas:#?}");
    assert!(all.iter().all(|attempt| attempt.outcome != "lost"), "{all:#?}");
}

// The router is a separate process and the next scheduled evaluation is months away, so only its
// notification can trigger the resync.
#[test]
#[ignore = "runs with --full"]
fn router_triggers_immediate_resync_of_lagging_replica() {
    let Some(mut redis) = Redis::prepare() else {
        return trued_testkit::skip("no redis-server is installed");
    };
    redis.start();
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let settings = format!(
        "[goals]\nschedule = \"0 0 0 1 1 *\"\n[redis]\nurl = \"{}\"\n\
         [router]\nanonymous_reads = true\nanonymous_writes = true\n",
        redis.url()
    );
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, &settings);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let router = fleet.add_router("rt-1", &[]).git;
    let dir = directory.path().join("clients");
    std::fs::create_dir(&dir).expect("create directory");
    let work_dir = clone_with_commit(&dir, &format!("http://{router}/thing.git"), "one");

    fleet.agents[2].signal("STOP");
    git_client_ok(&work_dir, &["push", "-q", "origin", "one"]);
    fleet.agents[2].signal("CONT");
    wait_until("the replica has caught up", secs(60), || {
        let replicas = fleet.replicas("thing");
        let behind =
            replicas.iter().filter(|replica| !references(&replica.path).contains("refs/heads/one"));
        if behind.count() == 0 { Ok(()) } else { Err(format!("{replicas:#?}\n{}", fleet.logs())) }
    });
}

/// Waits for the worker to reconnect. It retries independently of the sender and may be seconds
/// later.
fn wait_for_worker_connection(redis: &Redis) {
    wait_for_blocked_workers(redis, 1);
}

fn wait_for_blocked_workers(redis: &Redis, workers: usize) {
    wait_until(&format!("{workers} workers are waiting for notifications"), secs(20), || {
        let clients = redis.send("INFO clients").unwrap_or_default();
        let expected = format!("blocked_clients:{workers}\r\n");
        if clients.contains(&expected) { Ok(()) } else { Err(clients) }
    });
}

/// Flushes Redis while it stores a queued attempt's notification, then resumes the only worker,
/// which was paused with no pending Redis request. Returns the resume time.
///
/// Notifications are sent once. If the failure count exceeds `failed`, as after a two-second stall,
/// the notification may already be lost.
fn flush_pending_notification(redis: &Redis, fleet: &TestFleet, failed: usize) -> Timestamp {
    let diagnostics = || format!("{:#}\n{}", fleet.json(&["status"]), fleet.logs());
    let is_queued = || match history::queued(&fleet.database_url) {
        repairs if repairs.iter().any(|repair| repair == "re-replicate") => Ok(()),
        repairs => Err(format!("{repairs:?}")),
    };
    // The dispatcher backs off for up to 30 seconds when the database is slow.
    wait_until_with_diagnostics("the attempt is queued", secs(90), is_queued, diagnostics);
    let notification_keys = || redis.send("KEYS trued:*:reminders").unwrap_or_default();
    let is_sent = || match notification_keys() {
        keys if keys.contains(":reminders") || deliveries_failed(fleet) > failed => Ok(()),
        keys => Err(keys),
    };
    wait_until_with_diagnostics("Redis has a notification", secs(30), is_sent, diagnostics);
    redis.send_ok("FLUSHALL");
    assert!(!notification_keys().contains(":reminders"), "the notification should be gone");
    fleet.workers[0].signal("CONT");
    trued_runtime::clock::now()
}

fn deliveries_failed(fleet: &TestFleet) -> usize {
    fleet.logs().matches("Redis is unavailable; workers fall back").count()
}

fn wait_for_redis_down(fleet: &TestFleet, down: bool) {
    wait_until(&format!("REDIS_DOWN is {down}"), secs(20), || {
        let status = fleet.json(&["status"]);
        let codes = status["health"]["codes"].as_array().expect("codes");
        let raised = codes.iter().any(|code| code == "REDIS_DOWN");
        if raised == down { Ok(()) } else { Err(format!("{status:#}")) }
    });
}

fn queue_time(finished: &FinishedAttempt) -> Duration {
    finished.started_at.unwrap_or(finished.finished_at).since(finished.queued_at)
}

/// Raises the replication factor to four and returns the attempt that added the replica.
fn add_replica(fleet: &TestFleet, name: &str) -> FinishedAttempt {
    add_replica_while(fleet, name, || ())
}

/// Like [`add_replica`], but runs a callback while the repair is pending.
fn add_replica_while(fleet: &TestFleet, name: &str, meanwhile: impl FnOnce()) -> FinishedAttempt {
    let completed = || {
        let finished = history::attempts(&fleet.database_url);
        finished
            .into_iter()
            .filter(|attempt| attempt.repair == "re-replicate" && attempt.outcome == "succeeded")
            .collect::<Vec<_>>()
    };
    let before = completed().len();
    fleet.run_ok(&["repo", "set", name, "--replicas", "4"]);
    meanwhile();
    wait_until(&format!("{name} has four replicas"), secs(60), || {
        let replicas = fleet.replicas(name);
        let healthy =
            replicas.iter().filter(|replica| replica.state == "live" && replica.in_sync).count();
        if healthy == 4 { Ok(()) } else { Err(format!("{replicas:?}\n{}", fleet.logs())) }
    });
    let mut last = None;
    wait_until("the attempt is recorded", secs(20), || {
        last = completed().into_iter().nth(before);
        last.as_ref().map(drop).ok_or_else(|| "none".to_owned())
    });
    last.expect("no attempt found")
}
