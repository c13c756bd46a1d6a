//! Clients push and read while agents and routers are killed, stopped past their leases and cut off, and a fileserver is
//! emptied: what was acknowledged stays, what was not is all or nothing, nobody reads what is older than he was told.
//! Once all parts are back, copies are equal after two evaluations at most.
//!
//! `TRUED_TEST_STORM` says for how many seconds (full: 1,200), `TRUED_TEST_SEED` which troubles come.

mod drains;
mod ledger;

use crate::push::equal_copies;
use crate::router::{client_by, said};
use crate::seats::Over;
use crate::support::door::{Door, Passes};
use crate::support::fleet::Fleet;
use crate::support::postgres::Server;
use crate::support::source::{git, git_passes, small};
use crate::support::{secs, until};
use ledger::{Change, Ledger, Verdict};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use trued::model::chance::Chance;

/// Leases are short, so that a router is often stopped past its own.
const SETTINGS: &str = "[goals]\nschedule = \"*/5 * * * * *\"\n[push]\nlease = \"6s\"\n\
                        [router]\nanonymous_reads = true\nanonymous_writes = true\nsql_away = \"0s\"\n";
const FILESERVERS: usize = 6;
const ROUTERS: usize = 2;
const CLIENTS: u64 = 8;
/// Their names, and how many copies they are to have.
const REPOSITORIES: [(&str, usize); 2] = [("three", 3), ("four", 4)];

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// What is wrong with one part for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    AgentKilled(usize),
    AgentStopped(usize),
    /// Nothing reaches it.
    AgentCut(usize),
    /// It does what it is asked, and nobody hears of it.
    AgentMute(usize),
    RouterKilled(usize),
    RouterStopped(usize),
    /// It reaches clients and agents, and not the database.
    RouterCut(usize),
    DatabaseStopped,
}

/// All that trouble can come to.
struct World {
    fleet: Fleet,
    doors: Vec<Door>,
    /// From each router to the database.
    ways: Vec<Door>,
    server: Server,
}

impl Trouble {
    /// One of all, and how long it lasts.
    fn draw(chance: &Chance) -> (Self, Duration) {
        let below = |bound: usize| usize::try_from(chance.next() % bound as u64).expect("small");
        let (agent, router) = (below(FILESERVERS), below(ROUTERS));
        let (trouble, most) = match below(19) {
            0..=3 => (Self::AgentKilled(agent), 4),
            4..=5 => (Self::AgentStopped(agent), 12),
            6..=7 => (Self::AgentCut(agent), 8),
            8..=10 => (Self::AgentMute(agent), 8),
            11..=12 => (Self::RouterKilled(router), 2),
            13..=14 => (Self::RouterStopped(router), 14),
            15..=16 => (Self::DatabaseStopped, 7),
            _ => (Self::RouterCut(router), 10),
        };
        (trouble, Duration::from_millis(chance.next() % (most * 1_000)))
    }

    /// Two troubles of one part at once are one.
    fn part(self) -> (usize, usize) {
        match self {
            Self::AgentKilled(n) | Self::AgentStopped(n) | Self::AgentCut(n) | Self::AgentMute(n) => (0, n),
            Self::RouterKilled(n) | Self::RouterStopped(n) | Self::RouterCut(n) => (1, n),
            Self::DatabaseStopped => (2, 0),
        }
    }

    fn begin(self, world: &mut World) {
        let fleet = &mut world.fleet;
        match self {
            Self::AgentKilled(n) => fleet.agents[n].kill(),
            Self::AgentStopped(n) => fleet.agents[n].signal("STOP"),
            Self::AgentCut(n) => world.doors[n].set(Passes::Nothing),
            Self::AgentMute(n) => world.doors[n].set(Passes::Questions),
            Self::RouterKilled(n) => fleet.routers[n].kill(),
            Self::RouterStopped(n) => fleet.routers[n].signal("STOP"),
            Self::DatabaseStopped => world.server.pause(true),
            Self::RouterCut(n) => world.ways[n].set(Passes::Nothing),
        }
    }

    fn end(self, world: &mut World) {
        let fleet = &mut world.fleet;
        match self {
            Self::AgentKilled(n) => fleet.restart_agent(n + 1),
            Self::AgentStopped(n) => fleet.agents[n].signal("CONT"),
            Self::AgentCut(n) | Self::AgentMute(n) => world.doors[n].set(Passes::All),
            Self::RouterKilled(n) => {
                fleet.database_url = through(&world.ways[n]);
                fleet.restart_router(n + 1);
            }
            Self::RouterStopped(n) => fleet.routers[n].signal("CONT"),
            Self::DatabaseStopped => world.server.pause(false),
            Self::RouterCut(n) => world.ways[n].set(Passes::All),
        }
    }
}

/// The database's URL for who reaches it through this door.
fn through(door: &Door) -> String {
    format!("postgres://postgres@{}/trued", door.address)
}

/// Up to two troubles at a time, until the time is over, or a client has seen what must not be; how many there were.
fn trouble(world: &mut World, chance: &Chance, until: Instant, over: &AtomicBool) -> usize {
    // The clients end with this, however it ends.
    let _ended = Over(over);
    let (mut now, mut count): (Vec<(Trouble, Instant)>, usize) = (Vec::new(), 0);
    while Instant::now() < until && !over.load(Ordering::Relaxed) {
        let (over, rest) = now.into_iter().partition(|(_, until)| *until <= Instant::now());
        now = rest;
        for (trouble, _) in over {
            trouble.end(world);
        }
        if now.len() < 2 && chance.next().is_multiple_of(4) {
            let (trouble, lasting) = Trouble::draw(chance);
            if now.iter().all(|(other, _)| other.part() != trouble.part()) {
                trouble.begin(world);
                now.push((trouble, Instant::now() + lasting));
                count += 1;
            }
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    // The database first: others need it.
    now.sort_by_key(|(trouble, _)| *trouble != Trouble::DatabaseStopped);
    for (trouble, _) in now {
        trouble.end(world);
    }
    count
}

/// What clients share.
struct Shore<'a> {
    /// Everybody's commits.
    here: &'a Path,
    routers: Vec<String>,
    ledger: Mutex<Ledger>,
    over: AtomicBool,
}

/// Every reference of a repository through some router, by name; none: it did not answer.
fn listed(shore: &Shore<'_>, repository: &str, chance: &Chance) -> Option<BTreeMap<String, String>> {
    let router = &shore.routers[usize::try_from(chance.next()).unwrap_or(0) % shore.routers.len()];
    let url = format!("http://{router}/{repository}.git");
    let output = client_by(Path::new("git"), secs(60), shore.here, &["ls-remote", "-q", &url]);
    let text = String::from_utf8(output.stdout).expect("text");
    let pair = |line: &str| line.split_once('\t').map(|(oid, name)| (name.to_owned(), oid.to_owned()));
    output.status.success().then(|| text.lines().filter_map(pair).collect())
}

/// Reads and pushes, again and again: references of its own, ones that all push to, and both at once.
fn sail(shore: &Shore<'_>, who: u64, seed: u64) {
    let (chance, _ended) = (Chance::new(seed + who), Over(&shore.over));
    while !shore.over.load(Ordering::Relaxed) {
        let (repository, _) = REPOSITORIES[usize::from(chance.next().is_multiple_of(2))];
        let known = shore.ledger.lock().expect("no panic").acknowledged(repository);
        let Some(now) = listed(shore, repository, &chance) else { continue };
        shore.ledger.lock().expect("no panic").is_not_older(repository, &known, &now);
        let (own, shared) =
            (format!("refs/heads/own/{who}"), format!("refs/heads/shared/{}", chance.next() % 2));
        let (names, atomic) = match chance.next() % 4 {
            0 => (vec![own], false),
            1 => (vec![shared], false),
            n => (vec![own, shared], n == 2),
        };
        let main = &now["refs/heads/main"];
        let changes: Vec<Change> = names
            .into_iter()
            .map(|name| {
                let old = now.get(&name).unwrap_or(main).clone();
                let words = format!("{name} by {who}, {}", chance.next());
                let new =
                    git(shore.here, &["commit-tree", &format!("{old}^{{tree}}"), "-p", &old, "-m", &words]);
                Change { fresh: !now.contains_key(&name), name, old, new, verdict: Verdict::Unknown }
            })
            .collect();
        shore.ledger.lock().expect("no panic").tried(&changes);
        let ended = push(shore, repository, changes, atomic, &chance);
        shore.ledger.lock().expect("no panic").ended(repository, ended, atomic);
    }
}

/// Pushes, and notes of each reference what git was told.
fn push(
    shore: &Shore<'_>,
    repository: &str,
    mut changes: Vec<Change>,
    atomic: bool,
    chance: &Chance,
) -> Vec<Change> {
    let router = &shore.routers[usize::try_from(chance.next()).unwrap_or(0) % shore.routers.len()];
    let url = format!("http://{router}/{repository}.git");
    let mut arguments = vec!["push".to_owned(), "--porcelain".to_owned()];
    arguments.extend(atomic.then(|| "--atomic".to_owned()));
    // Only from what was read: never over what somebody else pushed meanwhile.
    arguments.extend(
        changes
            .iter()
            .map(|one| format!("--force-with-lease={}:{}", one.name, if one.fresh { "" } else { &one.old })),
    );
    arguments.push(url);
    arguments.extend(changes.iter().map(|one| format!("{}:{}", one.new, one.name)));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output = client_by(Path::new("git"), secs(120), shore.here, &arguments);
    let text = said(&output);
    for change in &mut changes {
        change.verdict = Verdict::read(&text, &change.name);
    }
    changes
}

/// Has something pushed to each repository. A push whose router died is open until its lease is over, and whoever pushes
/// next settles it.
fn settle(fleet: &Fleet, here: &Path) {
    for (name, _) in REPOSITORIES {
        let url = format!("http://{}/{name}.git", fleet.front(1));
        until("a push goes through", secs(180), || {
            let push = ["push", "-q", &url, "main:refs/heads/last"];
            let output = client_by(Path::new("git"), secs(60), here, &push);
            if output.status.success() { Ok(()) } else { Err(said(&output)) }
        });
    }
}

/// How many evaluations it took to mend each copy that differed after a moment, a line each. Those that began before do not
/// count, and those that found it while its repair was waited for are one: it takes another where a repair did not help.
fn evaluations(server: &Server, since: i64) -> String {
    let text = format!(
        "SELECT a.subject, count(DISTINCT e.id) FROM attempt_history a JOIN evaluations e ON e.id = \
           (SELECT max(id) FROM evaluations \
             WHERE goal = a.goal AND error IS NULL AND began_at + took_ms <= a.queued_at) \
          WHERE a.goal = 'replicas-match' AND a.outcome IN ('succeeded', 'failed') AND e.began_at > {since} \
          GROUP BY a.subject"
    );
    server.ask("trued", &text)
}

fn world(directory: &Path, server: Server) -> World {
    let mut fleet = Fleet::start(directory, &server.url(), 0, SETTINGS);
    let doors = (1..=FILESERVERS).map(|n| fleet.add_agent_behind_door(n)).collect();
    fleet.all_online();
    fleet.start_worker();
    for (name, copies) in REPOSITORIES {
        let source = small(&directory.join("sources"), name, 2);
        fleet.done(&["repo", "import", source.to_str().expect("text"), "--replicas", &copies.to_string()]);
    }
    let ways: Vec<Door> = (0..ROUTERS).map(|_| Door::to(&format!("127.0.0.1:{}", server.port))).collect();
    for (n, way) in (1..).zip(&ways) {
        fleet.database_url = through(way);
        fleet.add_router(&format!("rt-{n}"), &[]);
    }
    World { fleet, doors, ways, server }
}

#[test]
fn what_was_acknowledged_in_a_storm_stays_and_the_rest_is_all_or_nothing() {
    let (lasting, seed) =
        (number("TRUED_TEST_STORM", 30), number("TRUED_TEST_SEED", std::process::id().into()));
    println!("TRUED_TEST_STORM={lasting} TRUED_TEST_SEED={seed}");
    let directory = tempfile::tempdir().expect("a directory");
    // A process that is stopped amid a write keeps all others from a SQLite file.
    let Some(server) = Server::start(directory.path(), &[]) else {
        return eprintln!("skipped: no PostgreSQL server is installed");
    };
    let place = directory.path().join("fleet");
    std::fs::create_dir(&place).expect("a directory");
    let mut world = world(&place, server);
    let here = place.join("sources/three");
    git(&here, &["fetch", "-q", "../four", "main:refs/heads/four"]);
    let routers = (1..=ROUTERS).map(|n| world.fleet.front(n).to_owned()).collect();
    let shore = Shore { here: &here, routers, ledger: Mutex::default(), over: AtomicBool::new(false) };
    let chance = Chance::new(seed);
    let (api, is_long) = (world.fleet.url.clone(), secs(lasting) >= 3 * drains::PATIENCE);
    let (troubles, calm, emptied) = std::thread::scope(|scope| {
        let emptying = scope.spawn(|| drains::one_after_the_other(&api, "four", &shore.over, is_long));
        let troubles = std::thread::scope(|scope| {
            for who in 0..CLIENTS {
                let shore = &shore;
                scope.spawn(move || sail(shore, who, seed));
            }
            trouble(&mut world, &chance, Instant::now() + secs(lasting), &shore.over)
        });
        // Goals leave a copy alone whose fileserver is away: they are met before it is back.
        world.fleet.all_answer();
        settle(&world.fleet, &here);
        (troubles, trued::clock::now(), emptying.join().expect("fileservers are emptied"))
    });
    let fleet = &world.fleet;
    fleet.all_online();
    fleet.met(180);
    let found = evaluations(&world.server, calm);
    let counts = found.lines().filter_map(|line| line.rsplit('|').next()?.parse::<u32>().ok());
    let most = counts.max().unwrap_or(0);
    assert!(most <= 2, "copies differed for more than two evaluations:\n{found}\n{}", fleet.said());
    for (name, wanted) in REPOSITORIES {
        let copies = fleet.copies(name);
        equal_copies(&copies, wanted).unwrap_or_else(|why| panic!("{name}: {why}\n{}", fleet.said()));
        for copy in copies.iter().filter(|copy| copy.state == "live") {
            assert!(git_passes(&copy.path, &["fsck", "--connectivity-only"]), "{name}: {copy:?}");
        }
        let mut now = None;
        until("a router answers", secs(60), || {
            now = listed(&shore, name, &chance);
            now.as_ref().map(drop).ok_or_else(String::new)
        });
        shore.ledger.lock().expect("no panic").holds(name, &here, &now.expect("it answered"));
    }
    println!(
        "{troubles} troubles, {emptied} fileservers emptied, {most} evaluations after them; {}",
        shore.ledger.lock().expect("no panic").summary()
    );
    // Chance may leave no majority together for all of a short one.
    let acknowledged = shore.ledger.lock().expect("no panic").count(Verdict::Acknowledged);
    assert!(acknowledged >= 100 || !is_long, "too little was acknowledged to show anything");
    assert!(emptied > 0 || !is_long, "no drain came to its end");
}
