//! Router crashes during a push. The push is committed or aborted consistently on all replicas,
//! whichever process recovers it.

use crate::push::{clone_with_commit, wait_for_identical_refs};
use crate::removal::{evaluate, evaluate_until_met};
use std::path::Path;
use std::process::Output;
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::postgres::PostgresServer;
use trued_testkit::source::small;
use trued_testkit::{history, secs, wait_until};

const SETTINGS: &str = "[goals]\nschedule = \"*/30 * * * * *\"\n[push]\nlease = \"3s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// A router crash: the failpoint, whether the push should end up committed, and whether another
/// push follows.
type RouterCrash = (&'static str, bool, bool);

fn crash_during_push(engine: &TestDatabase, directory: &Path, crashes: [RouterCrash; 2]) {
    let mut fleet = TestFleet::start(directory, &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"]
        .map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).git));
    let work_dir = clone_with_commit(directory, &urls[1], "one");
    let tip = git(&work_dir, &["rev-parse", "HEAD"]);
    for (point, committed, push_follows) in crashes {
        let branch = format!("refs/heads/{point}");
        std::fs::write(fleet.failpoints_file(), point).expect("written");
        let [first, second] = ["a", "b"].map(|name| format!("{tip}:{branch}/{name}"));
        let broken = git_client(&work_dir, &["push", "-q", "--atomic", &urls[0], &first, &second]);
        assert!(!broken.status.success(), "the push should fail when the router exits at {point}");
        wait_until("the router has exited", secs(30), || {
            if fleet.routers[0].has_exited() { Ok(()) } else { Err("still running".to_owned()) }
        });
        if push_follows {
            // The next push recovers the in-doubt one.
            git_client_ok(&work_dir, &["push", "-q", "origin", &format!("{tip}:{branch}-next")]);
        } else {
            // Without another push, the goal triggers recovery.
            wait_until("a worker recovers the push", secs(120), || {
                let finished = history::attempts(&engine.url);
                let is_recovered = finished.iter().any(|attempt| attempt.repair == "recover-push");
                if is_recovered { Ok(()) } else { Err(format!("{finished:?}\n{}", fleet.logs())) }
            });
            fleet.wait_until_goals_met(secs(60));
        }
        let all = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
        assert_eq!(
            all.matches(&format!("{tip} {branch}/")).count(),
            if committed { 2 } else { 0 },
            "{point}, {push_follows}: {all}"
        );
        fleet.restart_router(1);
        fleet.routers[0].wait_until_ready(secs(60));
    }
    fleet.wait_until_goals_met(secs(60));
}

#[test]
fn push_is_recovered_consistently_after_router_crash() {
    let directory = tempfile::tempdir().expect("create directory");
    for name in ["one", "two"] {
        std::fs::create_dir(directory.path().join(name)).expect("create directory");
    }
    let dir = directory.path().join("one");
    let crashes = [("push.quorum-voted", false, true), ("push.commits-acknowledged", true, false)];
    crash_during_push(&TestDatabase::sqlite(&dir), &dir, crashes);
    if let Some(server) = postgres_server() {
        let crashes =
            [("push.quorum-voted", false, false), ("push.commits-acknowledged", true, true)];
        crash_during_push(
            &TestDatabase::postgres(&server, "settling"),
            &directory.path().join("two"),
            crashes,
        );
    }
}

#[test]
#[ignore = "runs with --full"]
fn evaluations_recover_push_after_database_outage() {
    let directory = tempfile::tempdir().expect("create directory");
    let Some(mut server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    assert_recovered_by_evaluations(directory.path(), &server.url(), |fleet, work_dir| {
        let output = push_while_paused(
            fleet,
            "push.commits-acknowledged",
            work_dir,
            &["origin", "one"],
            || server.stop(),
        );
        server.launch();
        output
    });
}

/// Pushes through the first router and runs `meanwhile` while the router is stopped at a failpoint.
fn push_while_paused(
    fleet: &TestFleet,
    point: &str,
    work_dir: &Path,
    args: &[&str],
    meanwhile: impl FnOnce(),
) -> Output {
    std::fs::write(fleet.failpoints_file(), format!("{point} stop")).expect("written");
    std::thread::scope(|scope| {
        let pushing = scope.spawn(|| git_client(work_dir, &[&["push", "-q"], args].concat()));
        wait_until("the router stops at the failpoint", secs(60), || {
            if fleet.failpoints_file().exists() {
                Err("failpoint not reached".to_owned())
            } else {
                Ok(())
            }
        });
        // The router deletes the file before it stops, and a `CONT` in between would be lost.
        let status_file = format!("/proc/{}/status", fleet.routers[0].pid());
        wait_until("the router has stopped", secs(60), || {
            let status = std::fs::read_to_string(&status_file).expect("read process status");
            if status.contains("State:\tT") { Ok(()) } else { Err(status) }
        });
        meanwhile();
        fleet.routers[0].signal("CONT");
        pushing.join().expect("client thread panicked")
    })
}

/// Checks recovery by goal evaluation. `push` must push branch `one` so that replicas commit it but
/// the database does not record it.
fn assert_recovered_by_evaluations(
    directory: &Path,
    database: &str,
    push: impl FnOnce(&TestFleet, &Path) -> Output,
) {
    // Goals are evaluated only on request.
    let settings = SETTINGS.replace("*/30 * * * * *", "0 0 0 1 1 *");
    let mut fleet = TestFleet::start(directory, database, 3, &settings);
    fleet.start_worker();
    let source = small(&directory.join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    evaluate_until_met(&fleet);
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).git);
    let work_dir = clone_with_commit(directory, &url, "one");
    assert!(
        !push(&fleet, &work_dir).status.success(),
        "an unrecorded push must not be acknowledged"
    );
    // Evaluations find nothing until the push's lease expires. The repair of their finding may
    // finish, and the goal be met again, before the command reads the goal's state.
    wait_until("an evaluation finds the in-doubt push", secs(60), || {
        let output = fleet.run(&["goal", "evaluate", "pushes-finish"]);
        let is_found = output.status.code() == Some(3)
            || history::attempts(database).iter().any(|attempt| attempt.repair == "recover-push");
        if is_found { Ok(()) } else { Err(output_text(&output)) }
    });
    wait_until("the push is recovered", secs(60), || {
        let finished = history::attempts(database);
        let is_recovered = finished
            .iter()
            .any(|attempt| attempt.repair == "recover-push" && attempt.outcome == "succeeded");
        if is_recovered { Ok(()) } else { Err(format!("{finished:?}\n{}", fleet.logs())) }
    });
    // A second evaluation resyncs any replica that responded late. No third may be needed.
    let _ = evaluate(&fleet);
    let all = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    let tip = git(&work_dir, &["rev-parse", "one"]);
    assert!(
        all.contains(&format!("{tip} refs/heads/one")),
        "the push committed on replicas should be kept: {all}"
    );
}

// A paused router keeps its connections and is unaware that time has passed.
#[test]
fn router_resuming_after_lease_expiry_cannot_commit() {
    let directory = tempfile::tempdir().expect("create directory");
    // Prefer PostgreSQL: a process paused during a write would lock the SQLite file.
    let engine = postgres_server().map(|server| TestDatabase::postgres(&server, "wakes_late"));
    let engine = engine.unwrap_or_else(|| TestDatabase::sqlite(directory.path()));
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"]
        .map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).git));
    let work_dir = clone_with_commit(directory.path(), &urls[1], "one");
    let late = push_while_paused(
        &fleet,
        "push.quorum-voted",
        &work_dir,
        &[&urls[0], "one:refs/heads/late"],
        || {
            // The next push takes over and aborts this one, since no replica received a commit.
            git_client_ok(&work_dir, &["push", "-q", "origin", "one:refs/heads/next"]);
        },
    );
    assert!(
        !late.status.success(),
        "the push was aborted and must not be acknowledged: {}",
        output_text(&late)
    );
    fleet.wait_until_goals_met(secs(60));
    let all = wait_for_identical_refs(|| fleet.replicas("thing"), 3);
    assert!(all.contains("refs/heads/next") && !all.contains("refs/heads/late"), "{all}");
}
