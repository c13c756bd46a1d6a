//! Real Git clients reading through a router: all protocols, a database outage, and a router
//! that is partitioned, killed or stopped.

use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use trued_db::testing::postgres_server;
use trued_model::id::{FileserverId, RepositoryId};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::{RouterAddresses, TestFleet};
use trued_testkit::git::{git, git_client, git_client_ok, git_command, output_text};
use trued_testkit::postgres::PostgresServer;
use trued_testkit::source::{many_references, small};
use trued_testkit::up::{LocalFleet, ReplicaInfo, replicas};
use trued_testkit::{secs, wait_until};

/// Sends a GET request and returns the raw response.
pub fn http_get(listen: &str, path: &str) -> String {
    let Ok(mut stream) = std::net::TcpStream::connect(listen) else { return String::new() };
    let _ = write!(stream, "GET {path} HTTP/1.1\r\nHost: {listen}\r\nConnection: close\r\n\r\n");
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    response
}

/// Runs a test on PostgreSQL. Most other tests use SQLite, so it is used only in a full run or if
/// PostgreSQL is not available.
pub fn on_engines(name: &str, test: impl Fn(&LocalFleet)) {
    if trued_testkit::is_full_run() || postgres_server().is_none() {
        test(&LocalFleet::quiet(&[]));
    }
    if let Some(server) = postgres_server() {
        let engine = TestDatabase::postgres(&server, name);
        test(&LocalFleet::quiet(&["--database-url", &engine.url]));
    }
}

/// Returns the replicas from the JSON output of `repo show` in the order in which an idle router
/// tries them. Fileserver `fs-N` must have ID N.
pub fn read_order(shown: &Value) -> Vec<ReplicaInfo> {
    let repository = RepositoryId(shown["id"].as_i64().expect("missing id"));
    let mut replicas = replicas(shown);
    replicas.sort_by_key(|replica| {
        let id = FileserverId(i64::try_from(replica.fileserver_number()).expect("small number"));
        std::cmp::Reverse(trued_replication::balancer::affinity(repository, id))
    });
    replicas
}

/// Returns a repository's clone URL from `repo show`.
pub fn clone_url(up: &LocalFleet, name: &str) -> String {
    up.json(&["repo", "show", name])["clone_url"].as_str().expect("missing clone_url").to_owned()
}

#[test]
#[ignore = "runs with --full"]
fn clones_are_routed_with_every_protocol() {
    on_engines("router_reads", |up| {
        let sources = up.sources();
        let source = small(&sources, "plain", 12);
        many_references(&sources, "many.git", 1_500);
        let sha256 = sources.join("long");
        std::fs::create_dir(&sha256).expect("create directory");
        git(&sha256, &["init", "-q", "--object-format=sha256", "-b", "main"]);
        git(&sha256, &["commit", "-q", "--allow-empty", "-m", "one"]);
        up.run_ok(&["repo", "import", sources.to_str().expect("text"), "--prefix", "team/sub/"]);
        up.run_ok(&["repo", "create", "empty", "--replicas", "3"]);
        let dir = up.directory.path().join("clones");
        std::fs::create_dir(&dir).expect("create directory");
        let url = clone_url(up, "team/sub/plain");
        assert!(url.ends_with("/team/sub/plain.git"), "{url}");

        for version in ["0", "1", "2"] {
            let option = format!("protocol.version={version}");
            let target = format!("v{version}");
            git_client_ok(&dir, &["-c", &option, "clone", "-q", "--mirror", &url, &target]);
            assert_eq!(
                git(&dir.join(&target), &["rev-parse", "main"]),
                git(&source, &["rev-parse", "main"])
            );
            assert_eq!(
                git(&dir.join(&target), &["for-each-ref", "--format=%(objectname) %(refname)"]),
                git(&source, &["for-each-ref", "--format=%(objectname) %(refname)"])
            );
            // A small buffer makes Git use chunked encoding for nearly every request.
            let target = format!("small{version}");
            git_client_ok(
                &dir,
                &["-c", &option, "-c", "http.postBuffer=65536", "clone", "-q", &url, &target],
            );
        }
        git_client_ok(&dir, &["clone", "-q", &clone_url(up, "team/sub/long"), "sha256"]);
        assert_eq!(git(&dir.join("sha256"), &["rev-parse", "--show-object-format"]), "sha256");
        git_client_ok(&dir, &["clone", "-q", &clone_url(up, "empty"), "empty"]);
        assert_gzip_fetch(&dir, &clone_url(up, "team/sub/many"));

        // Names are case-sensitive, and look-alike letters do not match.
        for other in ["nothing", "Plain", "pla%C4%B1n"] {
            let missing =
                git_client(&dir, &["clone", "-q", &url.replace("plain", other), "nothing"]);
            assert!(
                output_text(&missing).contains("not found"),
                "{other}: {}",
                output_text(&missing)
            );
        }
    });
}

/// Fetches 400 refs into a repository with its own history, so that Git compresses the request with
/// gzip.
fn assert_gzip_fetch(dir: &Path, url: &str) {
    git_client_ok(dir, &["init", "-q", "wants"]);
    let clone = dir.join("wants");
    let refspecs: Vec<String> = (0..400)
        .map(|n| format!("+refs/heads/topic/{0}/b{n}:refs/remotes/origin/topic/{0}/b{n}", n % 97))
        .collect();
    for n in 0..300 {
        git(&clone, &["commit", "-q", "--allow-empty", "-m", &n.to_string()]);
    }
    let mut arguments = vec!["fetch", "-q", url];
    arguments.extend(refspecs.iter().map(String::as_str));
    let output =
        git_command(&clone).args(&arguments).env("GIT_TRACE_CURL", "1").output().expect("run git");
    let traced = String::from_utf8_lossy(&output.stderr).to_lowercase();
    assert!(output.status.success(), "{traced}");
    assert!(traced.contains("content-encoding: gzip"), "the request should be compressed");
    let fetched = git(&clone, &["for-each-ref", "--format=%(refname)", "refs/remotes"]);
    assert_eq!(fetched.lines().count(), 400);
}

const SETTINGS: &str = "[goals]\nschedule = \"0 0 0 1 1 *\"\n[router]\nanonymous_reads = true\n";

fn fleet(directory: &Path, database_url: &str, more: &str) -> (TestFleet, PathBuf) {
    let fleet = TestFleet::start(directory, database_url, 3, &format!("{SETTINGS}{more}"));
    let sources = directory.join("sources");
    for n in 0..4 {
        small(&sources, &format!("r{n}"), 6);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    (fleet, sources)
}

#[test]
#[ignore = "runs with --full"]
fn cached_reads_continue_during_database_outage() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let dir = directory.path().join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let (mut fleet, _) = fleet(&dir, &server.url(), "");
    fleet.environment.push(("TRUED_ROUTE_CACHE__MAX_STALE".into(), "20s".into()));
    let RouterAddresses { git: router, metrics: metrics_address, .. } =
        fleet.add_router("rt-1", &[]);
    let url = |name: &str| format!("http://{router}/{name}.git");
    git_client_ok(&dir, &["ls-remote", "-q", &url("r1")]);
    assert!(http_get(&metrics_address, "/metrics").contains("trued_router_route_cache_stale 0"));

    // The outage starts here from the router's point of view.
    let outage_start = Instant::now();
    server.pause();
    git_client_ok(&dir, &["ls-remote", "-q", &url("r1")]);
    server.resume();
    server.stop();
    git_client_ok(&dir, &["clone", "-q", "--bare", &url("r1"), "one"]);
    assert!(http_get(&metrics_address, "/metrics").contains("trued_router_route_cache_stale 1"));
    assert!(
        http_get(&metrics_address, "/readyz").contains("200 OK"),
        "the router should be ready while it can serve reads"
    );
    let unknown = git_client(&dir, &["ls-remote", "-q", &url("r2")]);
    assert!(
        output_text(&unknown).contains("503"),
        "an uncached repository should return 503: {}",
        output_text(&unknown)
    );
    let pushed = git_client(&dir.join("one"), &["push", &url("r1"), "main:other"]);
    assert!(!pushed.status.success(), "pushes must fail");
    wait_until("reads fail once the cached route is too stale", secs(40), || {
        let output = git_client(&dir, &["ls-remote", "-q", &url("r1")]);
        if output.status.success() { Err("reads still succeed".to_owned()) } else { Ok(()) }
    });
    assert!(outage_start.elapsed() >= secs(15), "{:?}", outage_start.elapsed());
    assert!(http_get(&metrics_address, "/readyz").contains("503"));
    server.launch();
    wait_until("reads use the database again", secs(30), || {
        let output = git_client(&dir, &["ls-remote", "-q", &url("r2")]);
        if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
    });
    assert!(http_get(&metrics_address, "/metrics").contains("trued_router_route_cache_stale 0"));
}

fn peer_reports(url: &str) -> Vec<trued_db::serving::routing::PeerReport> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("build runtime");
    runtime.block_on(async {
        let db = trued_db::Database::open(url).await.expect("open database");
        trued_db::serving::routing::peer_reports(&db, secs(30)).await.expect("read")
    })
}

#[test]
#[ignore = "runs with --full"]
fn partitioned_router_triggers_no_repairs() {
    let isolate = ["unshare", "-n", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"];
    let possible = Command::new(isolate[0]).args(&isolate[1..]).arg("true").output();
    if !possible.is_ok_and(|output| output.status.success()) {
        return trued_testkit::skip("cannot create a network namespace");
    }
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    // Replace replicas almost immediately if a fileserver is marked offline.
    let short_grace = "[fleet]\ngrace = \"2s\"\n[heartbeat]\ninterval = \"2s\"\n";
    let (mut fleet, sources) = fleet(directory.path(), &engine.url, short_grace);
    let healthy_router = fleet.add_router("rt-1", &[]).git;
    let partitioned = fleet.add_router("rt-2", &isolate).git;
    let inside = fleet.routers[1].pid().to_string();
    let url = format!("http://{partitioned}/r1.git");
    let started = Instant::now();
    for _ in 0..2 {
        let output = Command::new("nsenter")
            .args(["-t", &inside, "-n", "git", "ls-remote", "-q", &url])
            .env("GIT_TERMINAL_PROMPT", "0")
            .output()
            .expect("run nsenter");
        assert!(
            output_text(&output).contains("503"),
            "the partitioned router's clients should get an error: {}",
            output_text(&output)
        );
    }
    println!("two errors took {:?}", started.elapsed());
    wait_until("the router has reported the fileservers as offline", secs(20), || {
        let peer_reports = peer_reports(&engine.url);
        let partitioned =
            peer_reports.iter().filter(|item| item.observer == "rt-2").collect::<Vec<_>>();
        if !partitioned.is_empty() && partitioned.iter().all(|item| !item.online) {
            Ok(())
        } else {
            Err(format!("{peer_reports:?}"))
        }
    });
    // Wait longer than the controller would need to act on that report.
    for _ in 0..12 {
        let listed = fleet.json(&["fileserver", "list"]);
        let all = listed["fileservers"].as_array().expect("fileservers");
        // On a busy machine the controller may miss a heartbeat, so a fileserver can briefly be
        // suspect.
        assert!(
            all.iter()
                .all(|item| item["health"] != "offline" && item["counts_for_replication"] == true),
            "{listed:#}"
        );
        std::thread::sleep(secs(1));
    }
    fleet.run_ok(&["goal", "evaluate", "replicas-suffice"]);
    // No worker is running, so any dispatched repair stays visible in the queue.
    let attempts = fleet.json(&["backlog", "--attempts"]);
    let copying = ["replicate", "resync", "move", "remove"];
    let is_copying = |item: &serde_json::Value| copying.iter().any(|step| item["step"] == *step);
    let any = attempts["attempts"].as_array().expect("attempts").iter().any(is_copying);
    assert!(!any, "no repair should start: {attempts:#}");
    assert_eq!(
        git_client_ok(
            directory.path(),
            &["ls-remote", "-q", &format!("http://{healthy_router}/r1.git"), "refs/heads/main"]
        )
        .split_whitespace()
        .next(),
        Some(git(&sources.join("r1"), &["rev-parse", "main"]).as_str())
    );
}

#[test]
#[ignore = "runs with --full"]
fn status_fails_while_the_only_router_is_dead() {
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let probes = fleet.add_router("rt-1", &[]).metrics;
    let await_status = |fleet: &TestFleet, is_up: bool| {
        wait_until("status shows the router's state", secs(90), || {
            let output = fleet.run(&["status"]);
            let text = output_text(&output);
            let is_reported = ["HEALTH_ERR", "ROUTERS_DOWN", "no heartbeat from rt-1"]
                .iter()
                .all(|expected| text.contains(expected));
            if output.status.success() == is_up && is_reported != is_up {
                Ok(())
            } else {
                Err(text)
            }
        });
    };
    await_status(&fleet, true);
    fleet.routers[0].kill();
    await_status(&fleet, false);
    fleet.restart_router(1);
    await_status(&fleet, true);

    // A load balancer must learn of a shutdown before the router stops listening.
    fleet.routers[0].signal("TERM");
    wait_until("the router reports not ready", secs(20), || {
        let response = http_get(&probes, "/readyz");
        if response.contains("503") { Ok(()) } else { Err(response) }
    });
    assert_eq!(fleet.routers[0].wait_for_exit(secs(45)), Some(0), "{}", fleet.logs());
}
