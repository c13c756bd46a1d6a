//! Two controllers and three workers whose clocks jump.

use crate::takeover::CONVERGENCE_TIMEOUT;
use std::path::Path;
use std::time::Duration;
use trued_db::testing::postgres_server;
use trued_goals::schedule::Timetable;
use trued_model::Timestamp;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::process::faketime;
use trued_testkit::source::{heavy, small};
use trued_testkit::up::check_healthy;
use trued_testkit::{history, is_long, scaled_timeout, secs, wait_until};

/// Evaluates every goal at least once per long transfer, and so once per clock jump.
const SCHEDULE: &str = "*/10 * * * * *";
/// Attempt lease.
const LEASE: Duration = secs(9);
/// At 1 MiB/s, a repository of this size takes longer than a lease to copy.
const MEBIBYTES: usize = 12;

fn fleet(directory: &Path, engine: &TestDatabase) -> TestFleet {
    let lease = LEASE.as_secs();
    let settings = format!("[goals]\nschedule = \"{SCHEDULE}\"\n[worker]\nlease = \"{lease}s\"\n");
    let mut fleet = TestFleet::start(directory, &engine.url, 6, &settings);
    fleet.add_controller("ctl-2");
    for _ in 0..3 {
        fleet.start_worker();
    }
    let sources = directory.join("sources");
    for n in 0..3 {
        small(&sources, &format!("r{n}"), 2);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    fleet
}

// One controller and worker jump an hour ahead and another pair an hour behind, then back, then
// (with `TRUED_TEST_LONG`) the other way. Each jump happens during a transfer that outlasts a
// lease. Leases and schedules use the database's clock. In another system, a 47-minute job
// was "rescued" after 6 minutes and ran three times.
#[test]
#[ignore = "runs with --full"]
fn clock_skew_causes_no_early_takeover_or_duplicate_evaluation() {
    let Some(server) = postgres_server() else { return };
    let Some(library) = faketime() else {
        return trued_testkit::skip("libfaketime is not installed");
    };
    let directory = tempfile::tempdir().expect("create directory");
    let engine = TestDatabase::postgres(&server, "clocks");
    let mut fleet = fleet(directory.path(), &engine);
    let sources = directory.path().join("sources");
    let source = heavy(&sources, "heavy", MEBIBYTES << 20);
    fleet.run_ok(&["repo", "import", source.to_str().expect("text")]);
    fleet.wait_until_goals_met(CONVERGENCE_TIMEOUT);
    fleet.set_limit("re-replicate.bytes_per_second", "1MiB");
    let shifts = ["one", "other"].map(|name| directory.path().join(name));
    for (n, shift) in shifts.iter().enumerate() {
        std::fs::write(shift, "+0").expect("written");
        fleet.environment = faketime_env(&library, shift);
        fleet.kill_controller(n);
        fleet.kill_worker(n);
    }
    wait_until("the controller responds", secs(60), || {
        if fleet.try_replicas("heavy").len() == 3 { Ok(()) } else { Err(fleet.logs()) }
    });
    let started = trued_runtime::clock::now();
    let jumps = [["+3600", "-3600"], ["+0", "+0"], ["-3600", "+3600"]];
    let jumps = if is_long() { &jumps[..] } else { &jumps[..2] };
    for (n, jump) in jumps.iter().enumerate() {
        let name = format!("r{n}");
        let replication_factor = 4 + n;
        fleet.run_ok(&["repo", "set", "heavy", "--replicas", &replication_factor.to_string()]);
        wait_until("a transfer is running", CONVERGENCE_TIMEOUT, || {
            let replicas = fleet.replicas("heavy");
            let is_creating = replicas.iter().any(|replica| replica.state == "creating");
            if is_creating { Ok(()) } else { Err(format!("{replicas:?}\n{}", fleet.logs())) }
        });
        for (shift, by) in shifts.iter().zip(jump) {
            std::fs::write(shift, by).expect("written");
        }
        std::fs::remove_dir_all(&fleet.replicas(&name)[0].path).expect("removed");
        wait_until(
            &format!("the replica is repaired after a jump to {jump:?} s"),
            secs(90),
            || check_healthy(&fleet.replicas(&name), &sources.join(&name)),
        );
        wait_until(
            &format!("the long transfer finishes after a jump to {jump:?} s"),
            CONVERGENCE_TIMEOUT,
            || {
                let replicas = fleet.replicas("heavy");
                if replicas.len() == replication_factor {
                    check_healthy(&replicas, &source)
                } else {
                    Err(format!("{replicas:?}"))
                }
            },
        );
    }
    let replicas = fleet.replicas("heavy");
    let heavy =
        replicas[0].path.file_stem().and_then(|stem| stem.to_str()).expect("missing file name");
    let heavy: i64 = heavy.parse().expect("parse repository ID");
    let mut finished = Vec::new();
    wait_until("the last attempt is recorded", secs(20), || {
        finished = history::attempts(&engine.url);
        // Ignore attempts that were legitimately lost when workers were restarted before the first
        // jump.
        finished.retain(|attempt| attempt.queued_at >= started);
        let completed = finished
            .iter()
            .filter(|attempt| attempt.repository == heavy && attempt.repair == "re-replicate")
            .filter(|attempt| attempt.outcome == "succeeded");
        if completed.count() >= jumps.len() { Ok(()) } else { Err(format!("{finished:#?}")) }
    });
    history::assert_no_overlapping_attempts(&finished);
    assert!(
        finished.iter().all(|attempt| attempt.outcome != "lost"),
        "an attempt was taken over early: {finished:#?}"
    );
    let completed: Vec<_> = finished
        .iter()
        .filter(|attempt| attempt.repository == heavy && attempt.outcome == "succeeded")
        .collect();
    let replications = completed.iter().filter(|attempt| attempt.repair == "re-replicate");
    assert_eq!(
        replications.count(),
        jumps.len(),
        "each replica should be created once: {completed:#?}"
    );
    let longest = completed
        .iter()
        .filter_map(|attempt| Some(attempt.finished_at.since(attempt.started_at?)))
        .max();
    assert!(longest > Some(LEASE), "no attempt outlasted a lease: {completed:#?}");
    assert_no_duplicate_evaluations(&engine.url);
}

/// Returns the environment for a component whose clock offset is read from a file.
fn faketime_env(library: &str, shift: &Path) -> Vec<(String, String)> {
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

/// Asserts that goals are evaluated once per scheduled time. A late evaluation can start just
/// before the next, so two count as duplicates only if they are close together with no scheduled
/// time between them.
fn assert_no_duplicate_evaluations(url: &str) {
    let schedule = SCHEDULE.parse::<cron::Schedule>().expect("parse schedule");
    let text = r"
        SELECT goal, started_at
          FROM evaluations
         WHERE error IS NULL
         ORDER BY goal, started_at";
    let rows: Vec<(String, Timestamp)> = history::rows(url, text);
    // Skip each goal's first evaluation, which runs immediately regardless of the schedule.
    let mut seen = std::collections::HashSet::new();
    let rows: Vec<_> = rows.into_iter().filter(|(goal, _)| !seen.insert(goal.clone())).collect();
    let same_slot = |goal: &str, current: Timestamp, next: Timestamp| {
        let times = Timetable { schedule: &schedule, goal, staggered: false };
        next.since(current) < times.next(current).period / 2 && times.missed(current, next) == 0
    };
    // Events cause additional evaluations by design.
    let goals =
        trued_goals::builtin::builtin_goals(trued_goals::SqlEngine::Postgres).expect("goals");
    let has_triggers =
        |name: &str| goals.iter().any(|goal| goal.name == name && !goal.triggers.is_empty());
    let duplicates: Vec<_> = rows
        .windows(2)
        .filter(|pair| !has_triggers(&pair[0].0))
        .filter(|pair| pair[0].0 == pair[1].0 && same_slot(&pair[0].0, pair[0].1, pair[1].1))
        .collect();
    let gaps = rows
        .windows(2)
        .filter(|pair| pair[0].0 == pair[1].0)
        .map(|pair| pair[1].1.since(pair[0].1));
    let longest = gaps.max().unwrap_or_default();
    println!("{} evaluations, longest gap {longest:?}; duplicates: {duplicates:?}", rows.len());
    // A controller killed during an evaluation blocks the goal until its lease expires, and this
    // can happen twice in a row.
    assert!(longest < scaled_timeout(secs(60)), "a goal was not evaluated for too long");
    assert!(rows.len() > 10, "too few evaluations");
    // A restarted controller evaluates overdue goals immediately, so allow a few early evaluations.
    assert!(
        duplicates.len() * 50 <= rows.len(),
        "duplicate evaluations: {duplicates:?} of {}",
        rows.len()
    );
}
