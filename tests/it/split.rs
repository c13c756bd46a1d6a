//! Controller, worker and agents as processes of their own, on both engines. `TRUED_TEST_MEBIBYTES` says how large the
//! repository is whose copy is broken off (24 by default).

use crate::support::chance::Chance;
use crate::support::damage::DAMAGES;
use crate::support::engine::{Engine, postgres_server};
use crate::support::fleet::Fleet;
use crate::support::history;
use crate::support::source::{heavy, small};
use crate::support::up::{Copy, are_whole, assert_whole};
use crate::support::{promised, secs, until};
use std::collections::BTreeMap;
use std::path::Path;
use trued::fleet::Agents;
use trued::model::grant::End;
use trued::model::id::RepositoryId;
use trued::model::wire::QuarantineRequest;

/// Short leases, so that a test sees them run out; slow copies, so that a kill hits one in the middle.
const SETTINGS: &str = r#"
[goals]
schedule = "*/5 * * * * *"
[worker]
lease = "9s"
"#;
const LEASE_MS: i64 = 9_000;

/// Seconds until every goal is met. A large copy is also packed, and while the machine is busy packing rests for a minute
/// after each second.
pub const PATIENCE: u64 = 420;

fn engines(directory: &Path, name: &str) -> Vec<Engine> {
    let mut engines = vec![Engine::sqlite(directory)];
    engines.extend(postgres_server().map(|server| Engine::postgres(&server, name)));
    engines
}

#[test]
fn a_worker_killed_in_the_middle_of_a_copy_is_taken_over() {
    let directory = tempfile::tempdir().expect("a directory");
    for (n, engine) in engines(directory.path(), "takeover").iter().enumerate() {
        let place = directory.path().join(n.to_string());
        std::fs::create_dir(&place).expect("a directory");
        let mut fleet = Fleet::start(&place, &engine.url, 4, SETTINGS);
        fleet.start_worker();
        let source = heavy(&place, "heavy", mebibytes() << 20);
        slow_copies(&fleet);
        fleet.done(&["repo", "import", source.to_str().expect("text")]);
        fleet.met(PATIENCE);
        fleet.done(&["repo", "set-replicas", "heavy", "4"]);
        until("a copy is under way", secs(60), || half_made(&fleet).map_or(Err("none".into()), |_| Ok(())));
        assert_eq!(live(&fleet), 3, "a half copy does not count");
        fleet.workers[0].kill();
        let killed = trued::clock::now();
        fleet.start_worker();
        fleet.met(PATIENCE);
        let ended = history::attempts(&engine.url);
        let mut lost = ended.iter().filter(|one| one.outcome == "lost").map(|one| one.finished_at - killed);
        let taken = lost.find(|after| *after >= 0);
        let soon = LEASE_MS + i64::try_from(promised(secs(5)).as_millis()).expect("seconds");
        assert!(taken.is_some_and(|taken| taken <= soon), "taken over after {taken:?} ms: {ended:#?}");
        assert_whole(&fleet.copies("heavy"), &source, 4);
        let story = fleet.done(&["why", "heavy"]);
        assert!(story.contains("lost") && story.contains("succeeded"), "{story}");
    }
}

#[test]
fn a_worker_that_wakes_after_its_lease_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    for (n, engine) in engines(directory.path(), "wakes").iter().enumerate() {
        let place = directory.path().join(n.to_string());
        std::fs::create_dir(&place).expect("a directory");
        let mut fleet = Fleet::start(&place, &engine.url, 4, SETTINGS);
        fleet.start_worker();
        let source = heavy(&place, "heavy", mebibytes() << 20);
        slow_copies(&fleet);
        fleet.done(&["repo", "import", source.to_str().expect("text")]);
        fleet.met(PATIENCE);
        fleet.done(&["repo", "set-replicas", "heavy", "4"]);
        until("a copy is under way", secs(60), || half_made(&fleet).map_or(Err("none".into()), |_| Ok(())));
        fleet.workers[0].signal("STOP");
        let begun =
            fleet.copies("heavy").into_iter().find(|copy| copy.state == "creating").expect("a half copy");
        fleet.start_worker();
        fleet.met(PATIENCE);
        fleet.workers[0].signal("CONT");
        fleet.workers[0].hears("nothing written", secs(30));
        the_agent_refuses_what_was_lost(&fleet, &begun.fileserver);
        fleet.met(PATIENCE);
        assert_whole(&fleet.copies("heavy"), &source, 4);
    }
}

#[test]
fn the_controller_dies_again_and_again_while_copies_are_damaged() {
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::sqlite(directory.path());
    let mut fleet = Fleet::start(directory.path(), &engine.url, 4, SETTINGS);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    for n in 0..40 {
        small(&sources, &format!("r{n}"), 2);
    }
    fleet.done(&["repo", "import", sources.to_str().expect("text")]);
    fleet.met(90);
    let (mut chance, mut done) = (Chance::new(0x5eed), BTreeMap::<_, u32>::new());
    let (began, first) = (std::time::Instant::now(), chance.below(40));
    for (turn, (kind, damage)) in (0..50).zip(DAMAGES.iter().cycle()) {
        let name = format!("r{}", (first + turn) % 40);
        let copies = fleet.copies(&name);
        // Siblings must be whole on disk, whatever SQL has noticed so far: else nothing good is left.
        if are_whole(&copies, &sources.join(&name)).is_ok() && damage(&copies[chance.index(3)].path) {
            *done.entry(kind).or_default() += 1;
        }
        std::thread::sleep(std::time::Duration::from_millis(chance.below(1000)));
        fleet.controller.as_mut().expect("running").kill();
        fleet.start_controller();
    }
    assert_eq!(done.len(), DAMAGES.len(), "{done:?}");
    let stormed = began.elapsed();
    until("every copy is whole again", secs(180), || {
        (0..40)
            .map(|n| format!("r{n}"))
            .try_for_each(|name| are_whole(&fleet.copies(&name), &sources.join(&name)))
    });
    // Three minutes from the last damage, for both.
    fleet.met((stormed + secs(180)).saturating_sub(began.elapsed()).as_secs());
    println!("within {stormed:.0?}: {done:?}; all is met after {:.0?}", began.elapsed());
    history::assert_one_at_a_time(&history::attempts(&engine.url));
    for n in 0..40 {
        let name = format!("r{n}");
        assert_whole(&fleet.copies(&name), &sources.join(&name), 3);
    }
}

/// A worker that wakes hangs up before it says anything more: this says in its name, and under its epoch, the worst that
/// it could.
fn the_agent_refuses_what_was_lost(fleet: &Fleet, fileserver: &str) {
    let ended = history::attempts(&fleet.database_url);
    let lost = ended.iter().find(|one| one.outcome == "lost").expect("it was taken over");
    let enrolment = std::fs::read(fleet.directory.join("wrk-1.json")).expect("an enrolment");
    let url = fleet.json(&["fileserver", "show", fileserver])["url"].as_str().expect("an address").to_owned();
    let to = End { name: fileserver.to_owned(), url };
    let answer = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let agents = Agents::new(&serde_json::from_slice(&enrolment).expect("JSON")).expect("a client");
        let ask = QuarantineRequest { reason: "too late".to_owned(), version: None };
        agents.quarantine(&to, RepositoryId(lost.repository), lost.epoch, &ask).await
    });
    assert!(format!("{answer:?}").contains("OldEpoch"), "{answer:?}");
}

fn mebibytes() -> usize {
    std::env::var("TRUED_TEST_MEBIBYTES").ok().and_then(|text| text.parse().ok()).unwrap_or(24)
}

/// Copies of re-replicate take twelve seconds from now on.
fn slow_copies(fleet: &Fleet) {
    fleet.limit("re-replicate.bytes_per_second", &format!("{}MiB", mebibytes() / 12));
}

fn live(fleet: &Fleet) -> usize {
    fleet.copies("heavy").iter().filter(|copy| copy.state == "live").count()
}

fn half_made(fleet: &Fleet) -> Option<Copy> {
    let copy = fleet.copies("heavy").into_iter().find(|copy| copy.state == "creating")?;
    assert!(!copy.path.exists(), "a half copy is not where readers look");
    let staging = fleet.directory.join(&copy.fileserver).join("staging");
    let has_bytes = std::fs::read_dir(staging).is_ok_and(|entries| entries.count() > 0);
    has_bytes.then_some(copy)
}
