//! Routers that die amid a push: what copies have of it stands or falls everywhere alike, whoever comes next.

use crate::push::{equal, work};
use crate::removal::{evaluate, evaluated_until_met};
use crate::router::{client, done, said};
use crate::support::engine::{Engine, postgres_server};
use crate::support::fleet::Fleet;
use crate::support::history;
use crate::support::postgres::Server;
use crate::support::source::{git, small};
use crate::support::{secs, until};
use std::path::Path;
use std::process::Output;

const SETTINGS: &str = "[goals]\nschedule = \"*/5 * * * * *\"\n[push]\nlease = \"3s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\n";

/// A router's end: where; whether the push stands then, for copies have it, or none was told to; and whether somebody
/// pushes next.
type End = (&'static str, bool, bool);

fn amid_a_push(engine: &Engine, directory: &Path, ends: [End; 2]) {
    let mut fleet = Fleet::start(directory, &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"].map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).0));
    let here = work(directory, &urls[1], "one");
    let tip = git(&here, &["rev-parse", "HEAD"]);
    for (point, stands, meets) in ends {
        let branch = format!("refs/heads/{point}");
        std::fs::write(fleet.points(), point).expect("written");
        let broken = client(&here, &["push", "-q", &urls[0], &format!("{tip}:{branch}")]);
        assert!(!broken.status.success(), "its router died at {point}");
        until("the router is gone", secs(30), || {
            if fleet.routers[0].is_gone() { Ok(()) } else { Err("it runs".to_owned()) }
        });
        if meets {
            // Whoever pushes next settles it.
            done(&here, &["push", "-q", "origin", &format!("{tip}:{branch}-next")]);
        } else {
            // Nobody does: the goal finds it.
            fleet.met(60);
        }
        let all = equal(|| fleet.copies("thing"), 3);
        assert_eq!(all.contains(&format!("{tip} {branch} ")), stands, "{point}, {meets}: {all}");
        fleet.restart_router(1);
        fleet.routers[0].is_ready(secs(60));
    }
    fleet.met(60);
}

#[test]
fn a_push_whose_router_died_between_the_copies_commits_and_the_outcome_stands_everywhere() {
    let directory = tempfile::tempdir().expect("a directory");
    for name in ["one", "two"] {
        std::fs::create_dir(directory.path().join(name)).expect("a directory");
    }
    let place = directory.path().join("one");
    let ends = [("push.verdict", false, true), ("push.done", true, false)];
    amid_a_push(&Engine::sqlite(&place), &place, ends);
    if let Some(server) = postgres_server() {
        let ends = [("push.verdict", false, false), ("push.done", true, true)];
        amid_a_push(&Engine::postgres(&server, "settling"), &directory.path().join("two"), ends);
    }
}

#[test]
fn two_evaluations_settle_the_push_of_a_dead_router() {
    let directory = tempfile::tempdir().expect("a directory");
    settled_by_evaluations(directory.path(), &Engine::sqlite(directory.path()).url, |fleet, here| {
        std::fs::write(fleet.points(), "push.done").expect("written");
        client(here, &["push", "-q", "origin", "one"])
    });
}

#[test]
fn two_evaluations_settle_a_push_whose_outcome_found_the_database_away() {
    let directory = tempfile::tempdir().expect("a directory");
    let Some(mut server) = Server::start(directory.path(), &[]) else {
        return eprintln!("skipped: no PostgreSQL server is installed");
    };
    settled_by_evaluations(directory.path(), &server.url(), |fleet, here| {
        let output = while_it_stands_still(fleet, "push.done", here, &["origin", "one"], || server.stop());
        server.again();
        output
    });
}

/// Pushes through the first router, which stands still at a point while something is done.
fn while_it_stands_still(
    fleet: &Fleet,
    point: &str,
    here: &Path,
    what: &[&str],
    meanwhile: impl FnOnce(),
) -> Output {
    std::fs::write(fleet.points(), format!("{point} stop")).expect("written");
    std::thread::scope(|scope| {
        let pushing = scope.spawn(|| client(here, &[&["push", "-q"], what].concat()));
        until("its router stands still", secs(60), || {
            if fleet.points().exists() { Err("it does not".to_owned()) } else { Ok(()) }
        });
        meanwhile();
        fleet.routers[0].signal("CONT");
        pushing.join().expect("a client")
    })
}

/// `push` pushes the branch `one` so that copies commit it and SQL does not hear of that.
fn settled_by_evaluations(directory: &Path, database: &str, push: impl FnOnce(&Fleet, &Path) -> Output) {
    // Goals are evaluated when the test asks for it, and at no other time.
    let settings = SETTINGS.replace("*/5 * * * * *", "0 0 0 1 1 *");
    let mut fleet = Fleet::start(directory, database, 3, &settings);
    fleet.start_worker();
    let source = small(&directory.join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    evaluated_until_met(&fleet);
    let url = format!("http://{}/thing.git", fleet.add_router("rt-1", &[]).0);
    let here = work(directory, &url, "one");
    assert!(!push(&fleet, &here).status.success(), "what SQL does not know is not acknowledged");
    // Those before its lease is over find nothing to settle.
    until("the first evaluation sees it", secs(60), || {
        let output = fleet.run(&["goal", "evaluate", "writes-settle"]);
        if output.status.code() == Some(3) { Ok(()) } else { Err(said(&output)) }
    });
    until("it is settled", secs(60), || {
        let ended = history::attempts(database);
        let is_settled = ended.iter().any(|one| one.repair == "settle" && one.outcome == "succeeded");
        if is_settled { Ok(()) } else { Err(format!("{ended:?}\n{}", fleet.said())) }
    });
    // A copy that was not heard in time is resynced by the second, which is the last that is needed.
    let _ = evaluate(&fleet);
    let (all, tip) = (equal(|| fleet.copies("thing"), 3), git(&here, &["rev-parse", "one"]));
    assert!(all.contains(&format!("{tip} refs/heads/one")), "copies had committed it: {all}");
}

// One that stands still keeps its connections, and knows nothing of the time that went by.
#[test]
fn a_router_that_wakes_past_its_lease_neither_commits_nor_acknowledges() {
    let directory = tempfile::tempdir().expect("a directory");
    // A process that is stopped amid a write keeps all others from a SQLite file.
    let engine = postgres_server().map(|server| Engine::postgres(&server, "wakes_late"));
    let engine = engine.unwrap_or_else(|| Engine::sqlite(directory.path()));
    let mut fleet = Fleet::start(directory.path(), &engine.url, 3, SETTINGS);
    fleet.start_worker();
    let source = small(&directory.path().join("sources"), "thing", 2);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    let urls = ["rt-1", "rt-2"].map(|name| format!("http://{}/thing.git", fleet.add_router(name, &[]).0));
    let here = work(directory.path(), &urls[1], "one");
    let late =
        while_it_stands_still(&fleet, "push.verdict", &here, &[&urls[0], "one:refs/heads/late"], || {
            // Whoever pushes next takes the push over, and settles it: no copy was told to commit.
            done(&here, &["push", "-q", "origin", "one:refs/heads/next"]);
        });
    assert!(!late.status.success(), "it was settled without this router: {}", said(&late));
    fleet.met(60);
    let all = equal(|| fleet.copies("thing"), 3);
    assert!(all.contains("refs/heads/next") && !all.contains("refs/heads/late"), "{all}");
}
