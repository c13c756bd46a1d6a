//! PostgreSQL restarts, dropped sessions, read-only mode, hangs, failover and latency. Health must
//! report each problem within ten seconds, and work must resume automatically.

use crate::lfs::{assert_content, commit, git, init, require_git_lfs, try_git};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::settings::BackpressureSettings;
use trued_testkit::description::wait_for_description;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git_client, output_text};
use trued_testkit::postgres::PostgresServer;
use trued_testkit::proxy::DelayProxy;
use trued_testkit::source::small;
use trued_testkit::{history, holds_within, scaled_timeout, secs, wait_until, wait_until_async};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[worker]\nlease = \"15s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// Time limit for health to report a problem.
const DETECTION_TIMEOUT: Duration = secs(10);

/// Time limit for goal evaluation to resume.
const RESUME_TIMEOUT: Duration = secs(10);
/// Further time limit for a repair: evaluation, dispatch, worker reconnection and the transfer.
const REPAIR_TIMEOUT: Duration = secs(20);

// In another system, the service kept read-only sessions after a failover while reporting
// healthy.
#[test]
fn database_outages_are_reported_and_work_resumes() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut primary) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let mut standby = primary.standby(directory.path(), &["hot_standby=on"]);
    let dir = directory.path().join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let url =
        format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/trued", primary.port, standby.port);
    let mut fleet = TestFleet::start(&dir, &url, 4, SETTINGS);
    fleet.policy().schedule(&["replicas-suffice"], 3);
    fleet.start_worker();
    let sources = dir.join("sources");
    for n in 0..6 {
        small(&sources, &format!("r{n}"), 2);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    fleet.wait_until_goals_met(secs(60));
    let router = fleet.add_router("rt-1", &[]).git;
    assert_warns_of_async_replication(&fleet);

    primary.stop();
    wait_for_database_health(&fleet, Some("read-only"));
    primary.launch();
    assert_work_resumes(&fleet, "restarted", 0);

    primary.query(
        "postgres",
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = 'trued'",
    );
    assert_work_resumes(&fleet, "all sessions ended", 1);

    primary.query("postgres", "ALTER SYSTEM SET default_transaction_read_only = on");
    primary.query("postgres", "SELECT pg_reload_conf()");
    wait_for_database_health(&fleet, Some("read-only"));
    assert_pushes_rejected(&router, &sources.join("r5"));
    std::thread::sleep(secs(read_only_secs()));
    primary.query("postgres", "ALTER SYSTEM RESET default_transaction_read_only");
    primary.query("postgres", "SELECT pg_reload_conf()");
    assert_work_resumes(&fleet, "read-only for a while", 2);

    primary.pause();
    wait_for_database_health(&fleet, Some("read-only"));
    primary.resume();
    assert_work_resumes(&fleet, "hung", 3);

    wait_for_standby(&primary);
    primary.stop();
    wait_for_database_health(&fleet, Some("read-only"));
    standby.promote();
    assert_work_resumes(&fleet, "failed over", 4);
    standby.stop();
    wait_for_database_health(&fleet, Some("the database is unreachable"));
    standby.launch();
    assert_work_resumes(&fleet, "promoted standby restarted", 5);

    fleet.wait_until_goals_met(secs(60));
    let all = history::attempts(&standby.url());
    history::assert_no_overlapping_attempts(&all);
}

#[test]
#[ignore = "runs with --full"]
fn repository_that_a_failover_forgot_keeps_its_id_and_is_recovered() {
    if !require_git_lfs() {
        return;
    }
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut primary) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let mut standby = primary.standby(directory.path(), &["hot_standby=on"]);
    let dir = directory.path().join("fleet");
    let store = dir.join("store");
    std::fs::create_dir_all(&store).expect("create directory");
    let url =
        format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/trued", primary.port, standby.port);
    let settings = format!("{SETTINGS}[lfs]\nurl = \"{}\"\n", store.display());
    let mut fleet = TestFleet::start(&dir, &url, 2, &settings);
    fleet.policy().schedule(&["replicas-suffice"], 3);
    let router = fleet.add_router("rt-1", &[]).git;
    let clone_url = |name: &str| format!("http://{router}/{name}.git");
    fleet.policy().set(&["replication.minimum=1"]);
    wait_for_description(&dir.join("fs-1"), "minimum");
    // Each repository gets its own fileserver, so that no agent notices a repeated ID.
    fleet.run_ok(&["fileserver", "quiesce", "fs-2", "--reason", "a test"]);
    let position = primary.query("postgres", "SELECT pg_current_wal_lsn()");
    wait_until("the standby has the fleet", secs(30), || {
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
        if standby.query("postgres", &replayed) == "t" { Ok(()) } else { Err(position.clone()) }
    });
    standby.stop();

    fleet.run_ok(&["repo", "create", "first", "--replicas", "1"]);
    let first = fleet.json(&["repo", "show", "first"])["id"].as_i64();
    let source = init(&dir);
    commit(&source, "secret.bin", b"hello");
    git(&source, &["push", &clone_url("first"), "main"]);
    crate::records::wait_for_record(&fleet.replicas("first"), "first");

    // Until it resumes, the only agent that knows the ID cannot report it.
    fleet.agents[0].signal("STOP");
    primary.stop();
    standby.launch();
    standby.promote();
    let retry = |arguments: &[&str]| {
        wait_until("the promoted standby accepts the change", secs(90), || {
            let output = fleet.run(arguments);
            if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
        });
    };
    retry(&["fileserver", "serve", "fs-2", "--reason", "a test"]);
    retry(&["fileserver", "set", "fs-1", "--weight", "0", "--reason", "a test"]);
    retry(&["repo", "create", "second", "--replicas", "1", "--label", "external-lfs"]);
    fleet.agents[0].signal("CONT");
    assert!(fleet.json(&["repo", "show", "second"])["id"].as_i64() > first);
    wait_until("the router accepts a push", secs(60), || {
        let output = try_git(&source, &["push", "--no-verify", &clone_url("second"), "main"]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    let stolen = try_git(&dir, &["clone", &clone_url("second"), "stolen"]);
    assert!(!stolen.status.success() && output_text(&stolen).contains("secret.bin"));

    wait_until("the recovered repository is served", secs(60), || {
        let output = try_git(&dir, &["ls-remote", &clone_url("first")]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    assert_eq!(fleet.json(&["repo", "show", "first"])["id"].as_i64(), first);
    git(&dir, &["clone", &clone_url("first"), "recovered"]);
    assert_content(&dir.join("recovered/secret.bin"), b"hello");
}

// Commits block while reads stay fast.
#[test]
#[ignore = "runs with --full"]
fn missing_synchronous_standby_is_reported_and_recovers() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let dir = directory.path().join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let fleet = TestFleet::start(&dir, &server.url(), 3, SETTINGS);
    fleet.policy().schedule(&["replicas-suffice"], 3);
    wait_for_database_health(&fleet, None);
    server.query("postgres", "ALTER SYSTEM SET synchronous_standby_names = 'gone'");
    server.query("postgres", "SELECT pg_reload_conf()");
    wait_for_database_health(&fleet, Some("synchronous standby"));
    server.query("postgres", "ALTER SYSTEM RESET synchronous_standby_names");
    server.query("postgres", "SELECT pg_reload_conf()");
    wait_for_database_health(&fleet, None);
}

/// Seconds to stay read-only: 60 with `TRUED_TEST_LONG`, otherwise just long enough for all
/// components to notice.
fn read_only_secs() -> u64 {
    std::env::var("TRUED_TEST_LONG").map_or(5, |_| 60)
}

/// Waits until pushes are rejected up front, with the reason.
fn assert_pushes_rejected(router: &str, source: &Path) {
    let url = format!("http://{router}/r5.git");
    wait_until("a push is rejected with the reason", scaled_timeout(DETECTION_TIMEOUT), || {
        let output = git_client(source, &["push", "-q", &url, "main:refs/heads/new"]);
        let message = output_text(&output);
        if message.contains("the database is not writable") { Ok(()) } else { Err(message) }
    });
}

fn assert_warns_of_async_replication(fleet: &TestFleet) {
    wait_until("status warns that a failover may lose pushes", secs(30), || {
        let reported =
            fleet.run_unchecked(&["status"]).split_whitespace().collect::<Vec<_>>().join(" ");
        let ok = reported.contains("DATABASE_UNSAFE: AN ACKNOWLEDGED PUSH CAN BE LOST")
            && reported.contains("synchronous_standby_names is empty");
        if ok { Ok(()) } else { Err(reported) }
    });
}

/// Waits until `DATABASE_DOWN` is raised with this text in its message, or until it clears if
/// `None`.
fn wait_for_database_health(fleet: &TestFleet, fragment: Option<&str>) {
    let started = Instant::now();
    wait_until(&format!("health reports {fragment:?}"), scaled_timeout(DETECTION_TIMEOUT), || {
        let status = fleet.json(&["status"]);
        let details = status["health"]["details"].as_array().expect("details");
        let reported = details
            .iter()
            .find(|detail| detail["code"] == "DATABASE_DOWN")
            .and_then(|detail| detail["message"].as_str());
        let ok = match (fragment, reported) {
            (Some(fragment), Some(reported)) => reported.contains(fragment),
            (None, None) => true,
            _ => false,
        };
        if ok { Ok(()) } else { Err(format!("{status:#}")) }
    });
    eprintln!("health reported {fragment:?} after {:?}", started.elapsed());
}

/// Asserts that health recovers, a goal is evaluated and a repair completes.
fn assert_work_resumes(fleet: &TestFleet, after: &str, repository: usize) {
    let returned = Instant::now();
    let since = trued_runtime::clock::now().as_millis();
    wait_until(
        &format!("{after}: goals are evaluated again"),
        scaled_timeout(RESUME_TIMEOUT),
        || {
            let status = fleet.json(&["status"]);
            let goals = status["goals"].as_array().expect("goals").iter();
            let latest = goals
                .filter(|goal| goal["state"] != "unknown")
                .filter_map(|goal| goal["evaluated_at"].as_i64())
                .max();
            if latest.is_some_and(|at| at > since) {
                Ok(())
            } else {
                Err(format!("{status:#}\n{}", fleet.logs()))
            }
        },
    );
    eprintln!("{after}: a goal was evaluated after {:?}", returned.elapsed());
    wait_for_database_health(fleet, None);
    let name = format!("r{repository}");
    fleet.run_ok(&["repo", "set", &name, "--replicas", "4"]);
    wait_until(
        &format!("{after}: {name} has four replicas"),
        scaled_timeout(REPAIR_TIMEOUT),
        || {
            let replicas = fleet.replicas(&name);
            let ok = replicas
                .iter()
                .filter(|replica| replica.state == "live" && replica.in_sync)
                .count();
            if ok == 4 { Ok(()) } else { Err(format!("{replicas:?}\n{}", fleet.logs())) }
        },
    );
}

/// Waits for the asynchronous standby to catch up. Data loss on failover is not under test here.
fn wait_for_standby(primary: &PostgresServer) {
    wait_until("the standby has caught up", secs(20), || {
        let behind = primary.query(
            "postgres",
            r"SELECT count(*)
                FROM pg_stat_replication
               WHERE replay_lsn >= pg_current_wal_lsn() - 100000",
        );
        if behind == "1" { Ok(()) } else { Err(behind) }
    });
}

#[test]
#[ignore = "runs with --full"]
fn slow_database_throttles_dispatch_and_recovers_gradually() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let proxy = DelayProxy::start(format!("127.0.0.1:{}", server.port), "127.0.0.1");
    let dir = directory.path().join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let url = format!("postgres://postgres@127.0.0.1:{}/trued", proxy.port);
    let mut fleet = TestFleet::start(&dir, &url, 3, SETTINGS);
    fleet.policy().schedule(&["replicas-suffice"], 3);
    fleet.start_worker();
    // `status` waits for first evaluations, which the delay would slow down.
    fleet.run_unchecked(&["status"]);
    proxy.delay(Duration::from_millis(200));
    let low = wait_for_rate(&fleet, secs(40), |rate| rate <= 25);
    let reported = fleet.run_unchecked(&["status"]);
    assert!(
        reported.contains("BREAKER     sql throttles dispatch and evaluation to"),
        "{reported}"
    );
    assert!(reported.contains("SATURATED"), "{reported}");
    proxy.delay(Duration::ZERO);
    let back = wait_for_rate(&fleet, secs(180), |rate| rate == 100);
    assert!(low.iter().any(|rate| *rate < 100), "{low:?}");
    assert!(back.len() >= 4, "the rate should recover in steps: {back:?}");
}

// `commit_delay` slows only the commits that wait for the disk, and no query.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs with --full"]
async fn slow_commits_throttle_even_an_idle_process() {
    let directory = tempfile::tempdir().expect("create directory");
    let slow = ["fsync=on", "synchronous_commit=on", "commit_delay=100000", "commit_siblings=0"];
    let Some(server) = PostgresServer::start(directory.path(), &slow) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    server.query("trued", "CREATE TABLE fleet AS SELECT 1 AS id");
    let db = Database::open(&server.url()).await.expect("opened");
    let max_latency = Duration::from_millis(20);
    let settings = BackpressureSettings { max_latency, ..BackpressureSettings::default() };
    let stop = CancellationToken::new();
    let limited = async {
        let is_limited = async || {
            let pressure = db.backpressure();
            pressure.has_slow_commits && pressure.client_rate().is_some()
        };
        wait_until_async("clients are limited", secs(90), is_limited).await;
        stop.cancel();
    };
    tokio::join!(db.run_monitor(settings, stop.clone()), limited);
    db.close().await;
}

/// Waits until the dispatch rate satisfies the predicate and returns the successive values
/// observed.
fn wait_for_rate(fleet: &TestFleet, timeout: Duration, ok: impl Fn(i64) -> bool) -> Vec<i64> {
    let mut observed: Vec<i64> = Vec::new();
    wait_until("the dispatch rate reaches the target", timeout, || {
        let status = fleet.json(&["status"]);
        let rate = status["backpressure"]["rate_percent"].as_i64().unwrap_or(100);
        if observed.last() != Some(&rate) {
            observed.push(rate);
        }
        if ok(rate) { Ok(()) } else { Err(format!("{observed:?}\n{status:#}")) }
    });
    observed
}

// Existing sessions survive the password change. New ones fail until the file is updated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs with --full"]
async fn password_file_is_reloaded_without_restart() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    server.query("postgres", "CREATE ROLE app LOGIN PASSWORD 'old'");
    server.write("pg_hba.conf", "host all app all scram-sha-256\nhost all all all trust\n");
    server.query("postgres", "SELECT pg_reload_conf()");
    let url = |password: &str| format!("postgres://app:{password}@127.0.0.1:{}/trued", server.port);
    let is_rejected = async || Database::open(&url("wrong")).await.is_err();
    wait_until_async("the server checks passwords", secs(60), is_rejected).await;
    let file = directory.path().join("password");
    std::fs::write(&file, "old\n").expect("written");
    let db = Database::open(&url("old")).await.expect("opened");
    db.set_password_file(file.clone());
    let stop = CancellationToken::new();
    let changing = async {
        server.query("postgres", "ALTER ROLE app PASSWORD 'new'");
        let end =
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'app'";
        server.query("postgres", end);
        wait_for_pool_health(&db, |problem| problem.is_some_and(|why| why.contains("password")))
            .await;
        std::fs::write(&file, "new\n").expect("written");
        wait_for_pool_health(&db, |problem| problem.is_none()).await;
        db.schema().await.expect("asked");
        stop.cancel();
    };
    tokio::join!(db.run_monitor(BackpressureSettings::default(), stop.clone()), changing);
    db.close().await;
}

async fn wait_for_pool_health(db: &Database, predicate: impl Fn(Option<String>) -> bool) {
    let holds = holds_within(secs(30), async || predicate(db.health().problem())).await;
    assert!(holds, "{:?}", db.health().problem());
}
