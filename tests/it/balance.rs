//! Rebalancing onto a new fileserver: utilization converges to within eight percentage points, rack
//! diversity and replica counts never drop, and moves then stop.
//!
//! `TRUED_TEST_BALANCE=full` uses twelve agents with 3,000 small and 30 large repositories, and
//! watches for further moves for ten minutes.

use std::process::Command;
use std::time::{Duration, Instant};
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::source::heavy;
use trued_testkit::{secs, wait_until};

const MIB: u64 = 1 << 20;

struct BalanceScenario {
    fileservers: usize,
    small: usize,
    large: usize,
    /// Capacity of the smaller fileservers; the others have 50% more.
    capacity: u64,
    timeout_secs: u64,
    quiet: Duration,
}

fn size() -> BalanceScenario {
    if std::env::var("TRUED_TEST_BALANCE").is_ok_and(|text| text == "full") {
        let quiet = Duration::from_mins(10);
        return BalanceScenario {
            fileservers: 12,
            small: 3_000,
            large: 30,
            capacity: 150 * MIB,
            timeout_secs: 7_200,
            quiet,
        };
    }
    BalanceScenario {
        fileservers: 8,
        small: 120,
        large: 3,
        capacity: 11 * MIB,
        timeout_secs: 300,
        quiet: secs(30),
    }
}

/// Short schedules, so that removals and the resulting disk usage show up quickly.
const SETTINGS: &str = r#"
[goals]
schedule = "*/5 * * * * *"
[heartbeat]
interval = "2s"
"#;

/// Direct access to the fleet's database.
struct BalanceStats {
    runtime: tokio::runtime::Runtime,
    pool: sqlx::SqlitePool,
}

impl BalanceStats {
    fn open(url: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("build runtime");
        let pool = runtime.block_on(sqlx::SqlitePool::connect(url)).expect("connect to database");
        Self { runtime, pool }
    }

    fn query_scalar(&self, text: &'static str) -> i64 {
        self.runtime.block_on(sqlx::query_scalar(text).fetch_one(&self.pool)).expect("query scalar")
    }

    /// Lowest number of verified replicas of any repository.
    fn min_replicas(&self) -> i64 {
        self.query_scalar(
            r"SELECT min((SELECT count(*)
                FROM replicas r
               WHERE r.repository_id = p.id
                 AND r.state = 'live'
                 AND r.in_sync
                 AND r.verified_at IS NOT NULL))
    FROM repositories p",
        )
    }

    /// Lowest number of racks used by any repository.
    fn min_racks(&self) -> i64 {
        self.query_scalar(
            r"SELECT min((SELECT count(DISTINCT f.rack_id)
                FROM replicas r
                JOIN fileservers f ON f.id = r.fileserver_id
               WHERE r.repository_id = p.id AND r.state = 'live'))
    FROM repositories p",
        )
    }

    /// Gap between the highest and lowest utilization, in basis points.
    fn spread(&self) -> i64 {
        self.query_scalar(
            r"SELECT max(10000 * disk_used / capacity) - min(10000 * disk_used / capacity)
                FROM fileservers",
        )
    }

    fn moves(&self) -> i64 {
        self.query_scalar(
            r"SELECT (SELECT count(*)
                FROM attempt_history
               WHERE step IN ('move', 'replicate') AND outcome = 'succeeded')
               + (SELECT count(*)
                    FROM attempts
                   WHERE step IN ('move', 'replicate'))",
        )
    }

    /// Consecutive evaluations without findings since the last move or removal. The goal targets
    /// one point less than the documented gap, so a pause between moves can look like convergence.
    fn met_since_the_last_move(&self) -> i64 {
        self.query_scalar(
            r"SELECT count(*)
                FROM evaluations
               WHERE goal = 'disks-balance'
                 AND error IS NULL
                 AND started_at > (
                       SELECT max(finished_at)
                         FROM attempt_history
                        WHERE step IN ('move', 'remove'))
                 AND id > (SELECT max(id)
                             FROM evaluations
                            WHERE goal = 'disks-balance' AND findings > 0)",
        )
    }

    fn assert_invariants(&self) {
        assert!(self.min_replicas() >= 3, "a repository has too few verified replicas");
        assert!(self.min_racks() >= 3, "a repository spans too few racks");
    }
}

#[test]
#[ignore = "runs with --full"]
fn new_fileserver_is_filled_and_rebalancing_stops() {
    let directory = tempfile::tempdir().expect("create directory");
    let size = size();
    let engine = TestDatabase::sqlite(directory.path());
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 0, SETTINGS);
    for n in 1..=size.fileservers {
        fleet.add_agent_in(n, 1 + n % 4, capacity(&size, n));
    }
    fleet.wait_until_countable();
    // The import fills such small disks unevenly between two heartbeats. Replicas that moved to
    // correct that would stay in place for the rest of the test.
    fleet.run_ok(&["exception", "pause", "disks-balance", "--for", "3h", "--reason", "a test"]);
    fleet.start_worker();
    let sources = directory.path().join("sources");
    let first = heavy(&sources, "s0", 48 << 10);
    std::fs::remove_dir_all(first.join(".git/hooks")).expect("remove sample hooks");
    for n in 1..size.small {
        let copied =
            Command::new("cp").arg("-rl").arg(&first).arg(sources.join(format!("s{n}"))).status();
        assert!(copied.expect("run cp").success());
    }
    for n in 0..size.large {
        heavy(&sources, &format!("l{n}"), 1 << 20);
    }
    fleet.run_ok(&["repo", "import", sources.to_str().expect("text")]);
    let stats = BalanceStats::open(&engine.url);

    // In a rack of its own: one that already stores every small repository cannot be filled evenly.
    let new = size.fileservers + 1;
    fleet.add_agent_in(new, 5, capacity(&size, new));
    fleet.wait_until_countable();
    wait_until("the import is verified and reported", secs(size.timeout_secs), || {
        if stats.min_replicas() >= 3 && stats.spread() > 1_000 { Ok(()) } else { Err(fleet.logs()) }
    });
    fleet.run_ok(&["exception", "end", "disks-balance"]);
    let started = Instant::now();
    wait_until("disks are within eight points", secs(size.timeout_secs), || {
        stats.assert_invariants();
        let spread = stats.spread();
        let leaving = stats.query_scalar("SELECT count(*) FROM replicas WHERE state <> 'live'");
        let moving = stats.query_scalar("SELECT count(*) FROM attempts WHERE step = 'move'");
        let progress = format!("spread {spread} basis points, {leaving} not live, {moving} moving");
        if spread <= 800 && leaving == 0 && moving == 0 && stats.met_since_the_last_move() >= 3 {
            Ok(())
        } else {
            Err(format!("{progress}\n{}", fleet.logs()))
        }
    });
    let moved = stats.moves();
    let took = started.elapsed();
    let quiet = Instant::now();
    while quiet.elapsed() < size.quiet {
        stats.assert_invariants();
        assert_eq!(stats.moves(), moved, "a move started {:?} after convergence", quiet.elapsed());
        std::thread::sleep(Duration::from_secs(2));
    }
    assert!(stats.spread() <= 800);
    println!("{moved} moves in {took:?}; spread {} basis points", stats.spread());
}

/// Mixes large and small disks in every rack and makes the new one small. A rack stores at most one
/// of three replicas, so it cannot fill evenly with over a third of the capacity.
fn capacity(size: &BalanceScenario, n: usize) -> String {
    let small = n > size.fileservers || n.div_ceil(4).is_multiple_of(2);
    // Make every capacity distinct.
    format!("{}B", size.capacity / 100 * (n as u64 + if small { 90 } else { 145 }))
}
