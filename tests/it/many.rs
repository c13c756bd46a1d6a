//! Two controllers, three workers, six agents: killed at random under damage, stopped past leases, with clocks that jump.

use crate::split::PATIENCE;
use crate::support::chance::Chance;
use crate::support::damage::DAMAGES;
use crate::support::engine::{Engine, postgres_server};
use crate::support::fleet::Fleet;
use crate::support::history;
use crate::support::process::faketime;
use crate::support::source::{heavy, small};
use crate::support::up::{are_whole, assert_whole};
use crate::support::{is_long, secs, until};
use std::path::Path;
use std::time::Instant;

const SETTINGS: &str = "[goals]\nschedule = \"*/5 * * * * *\"\n[worker]\nlease = \"9s\"\n";
/// Of all goals, as the settings have it.
const SCHEDULE: &str = "*/5 * * * * *";
const REPOSITORIES: u64 = 12;
/// An attempt's lease, as the settings have it.
const LEASE_MS: i64 = 9_000;
/// For so long a worker is stopped.
const PAST_THE_LEASE: std::time::Duration = secs(12);
/// A repository of this size takes longer than a lease to copy, a mebibyte each second.
const MEBIBYTES: usize = 12;

/// How long parts are killed: half a minute, or `TRUED_TEST_LONG` seconds.
fn how_long() -> std::time::Duration {
    secs(std::env::var("TRUED_TEST_LONG").ok().and_then(|text| text.parse().ok()).unwrap_or(30))
}

fn seed() -> u64 {
    let given = std::env::var("TRUED_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or_else(|| u64::from(std::process::id()) * 7919 + 1);
    println!("TRUED_TEST_SEED={seed}");
    seed
}

fn fleet(directory: &Path, engine: &Engine) -> Fleet {
    let mut fleet = Fleet::start(directory, &engine.url, 6, SETTINGS);
    fleet.add_controller("ctl-2");
    for _ in 0..3 {
        fleet.start_worker();
    }
    let sources = directory.join("sources");
    for n in 0..REPOSITORIES {
        small(&sources, &format!("r{n}"), 2);
    }
    fleet.done(&["repo", "import", sources.to_str().expect("text")]);
    fleet.met(90);
    fleet
}

#[test]
fn parts_are_killed_at_random_under_damage_and_everything_converges() {
    let Some(server) = postgres_server() else {
        return eprintln!("skipped: TRUED_TEST_POSTGRES_URL is not set");
    };
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::postgres(&server, "many");
    let mut fleet = fleet(directory.path(), &engine);
    let sources = directory.path().join("sources");
    let (mut chance, began) = (Chance::new(seed()), Instant::now());
    let (mut killed, mut damaged, mut stopped) = (0, 0, None::<(usize, Instant)>);
    while began.elapsed() < how_long() {
        if let Some((n, _)) = stopped.take_if(|(_, until)| *until <= Instant::now()) {
            fleet.workers[n].signal("CONT");
        }
        let name = format!("r{}", chance.below(REPOSITORIES));
        // The first controller answers commands: it may have been killed a moment ago.
        let copies = fleet.copies_if_answered(&name);
        // Siblings must be whole on disk, whatever SQL has noticed so far: else nothing good is left.
        if copies.len() >= 3 && are_whole(&copies, &sources.join(&name)).is_ok() {
            let (_, damage) = DAMAGES[chance.index(DAMAGES.len())];
            damaged += u32::from(damage(&copies[chance.index(3)].path));
        }
        std::thread::sleep(std::time::Duration::from_millis(chance.below(1500)));
        match chance.index(13) {
            0 => fleet.kill_controller(0),
            1 => fleet.kill_controller(1),
            n @ 2..=4 => fleet.kill_worker(n - 2),
            n @ 5..=10 => fleet.restart_agent(n - 4),
            _ if stopped.is_some() => continue,
            _ => {
                let n = chance.index(3);
                fleet.workers[n].signal("STOP");
                stopped = Some((n, Instant::now() + PAST_THE_LEASE));
                continue;
            }
        }
        killed += 1;
    }
    if let Some((n, _)) = stopped {
        fleet.workers[n].signal("CONT");
    }
    println!("{killed} parts were killed, {damaged} copies damaged");
    assert!(killed >= 5 && damaged >= 2, "{killed} kills, {damaged} damages");
    until("every copy is whole again", secs(240), || {
        let mut names = (0..REPOSITORIES).map(|n| format!("r{n}"));
        names.try_for_each(|name| {
            let copies = fleet.copies_if_answered(&name);
            if copies.len() < 3 {
                Err(format!("{name}: {copies:?}"))
            } else {
                are_whole(&copies, &sources.join(&name))
            }
        })
    });
    fleet.met(90);
    for n in 0..REPOSITORIES {
        let name = format!("r{n}");
        assert_whole(&fleet.copies(&name), &sources.join(&name), 3);
    }
    history::assert_one_at_a_time(&history::attempts(&engine.url));
    history::assert_evaluated_once_a_schedule(&engine.url, SCHEDULE);
}

// One controller and one worker are an hour ahead and others an hour behind, then all are right, then (with
// `TRUED_TEST_LONG`) it is the other way round:
// each time amid a copy that takes longer than a lease. Leases and schedules go by the database's clock.
// Case 11: elsewhere a job of 47 minutes was "rescued" after 6, and ran three times.
#[test]
fn clocks_that_are_an_hour_off_take_nothing_over_early_and_evaluate_nothing_twice() {
    let Some(server) = postgres_server() else {
        return eprintln!("skipped: TRUED_TEST_POSTGRES_URL is not set");
    };
    let Some(library) = faketime() else { return eprintln!("skipped: libfaketime is not installed") };
    let directory = tempfile::tempdir().expect("a directory");
    let engine = Engine::postgres(&server, "clocks");
    let mut fleet = fleet(directory.path(), &engine);
    let sources = directory.path().join("sources");
    let source = heavy(&sources, "heavy", MEBIBYTES << 20);
    fleet.done(&["repo", "import", source.to_str().expect("text")]);
    fleet.met(PATIENCE);
    fleet.limit("re-replicate.bytes_per_second", "1MiB");
    let shifts = ["one", "other"].map(|name| directory.path().join(name));
    for (n, shift) in shifts.iter().enumerate() {
        std::fs::write(shift, "+0").expect("written");
        fleet.environment = shifted_by(&library, shift);
        fleet.kill_controller(n);
        fleet.kill_worker(n);
    }
    until("the controller answers", secs(60), || {
        if fleet.copies_if_answered("heavy").len() == 3 { Ok(()) } else { Err(fleet.said()) }
    });
    let began = trued::clock::now();
    let jumps = [["+3600", "-3600"], ["+0", "+0"], ["-3600", "+3600"]];
    let jumps = if is_long() { &jumps[..] } else { &jumps[..2] };
    for (n, jump) in jumps.iter().enumerate() {
        let (name, wanted) = (format!("r{n}"), 4 + n);
        fleet.done(&["repo", "set-replicas", "heavy", &wanted.to_string()]);
        until("a copy is under way", secs(PATIENCE), || {
            let copies = fleet.copies("heavy");
            let is_begun = copies.iter().any(|copy| copy.state == "creating");
            if is_begun { Ok(()) } else { Err(format!("{copies:?}\n{}", fleet.said())) }
        });
        for (shift, by) in shifts.iter().zip(jump) {
            std::fs::write(shift, by).expect("written");
        }
        std::fs::remove_dir_all(&fleet.copies(&name)[0].path).expect("removed");
        until(&format!("after a jump to {jump:?} s the copy is mended"), secs(90), || {
            are_whole(&fleet.copies(&name), &sources.join(&name))
        });
        until(&format!("after a jump to {jump:?} s the long copy is made"), secs(PATIENCE), || {
            let copies = fleet.copies("heavy");
            if copies.len() == wanted { are_whole(&copies, &source) } else { Err(format!("{copies:?}")) }
        });
    }
    let copies = fleet.copies("heavy");
    let heavy = copies[0].path.file_stem().and_then(|stem| stem.to_str()).expect("a name");
    let heavy: i64 = heavy.parse().expect("a repository's number");
    let mut ended = Vec::new();
    until("the last attempt is written down", secs(20), || {
        ended = history::attempts(&engine.url);
        // What ran when its worker was killed, before any clock jumped, was lost rightly.
        ended.retain(|one| one.queued_at >= began);
        let made = ended.iter().filter(|one| one.repository == heavy && one.repair == "re-replicate");
        if made.count() >= jumps.len() { Ok(()) } else { Err(format!("{ended:#?}")) }
    });
    history::assert_one_at_a_time(&ended);
    assert!(ended.iter().all(|one| one.outcome != "lost"), "nothing is taken over early: {ended:#?}");
    let made: Vec<_> =
        ended.iter().filter(|one| one.repository == heavy && one.outcome == "succeeded").collect();
    let lasting = made.iter().filter(|one| one.repair == "re-replicate");
    assert_eq!(lasting.count(), jumps.len(), "each copy is made once: {made:#?}");
    let longest = made.iter().filter_map(|one| Some(one.finished_at - one.started_at?)).max();
    assert!(longest > Some(LEASE_MS), "none took longer than a lease: {made:#?}");
    history::assert_evaluated_once_a_schedule(&engine.url, SCHEDULE);
}

/// What a part is started with whose clock a file shifts.
fn shifted_by(library: &str, shift: &Path) -> Vec<(String, String)> {
    let shift = shift.display().to_string();
    let environment = [
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", shift.as_str()),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("DONT_FAKE_MONOTONIC", "1"),
    ];
    environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}
