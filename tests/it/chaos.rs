//! Clients push and read while agents and routers are killed, paused past their leases or
//! partitioned, and a fileserver is drained. Acknowledged pushes must persist, others must be
//! all-or-nothing, and reads must never be stale. After all components recover, replicas must
//! converge within two evaluations.
//!
//! `TRUED_TEST_STORM` sets the duration in seconds (1,200 for a full run) and `TRUED_TEST_SEED`
//! selects the faults.

mod drains;
mod ledger;

use crate::concurrent_pushes::StopOnDrop;
use crate::push::identical_refs;
use ledger::{Ledger, RefChange, RefOutcome};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use trued_model::Timestamp;
use trued_model::rng::Rng;
use trued_testkit::fault_proxy::{FaultProxy, ProxyMode};
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_client_with, git_succeeds, output_text};
use trued_testkit::postgres::PostgresServer;
use trued_testkit::source::small;
use trued_testkit::{secs, wait_until};

/// Uses short leases so that paused routers often outlast them.
const SETTINGS: &str = "[goals]\nschedule = \"*/5 * * * * *\"\n[push]\nlease = \"6s\"\n[router]\n\
     anonymous_reads = true\nanonymous_writes = true\nhedge_listings = true\n[route_cache]\n\
     max_stale = \"0s\"\n";
const FILESERVERS: usize = 6;
const ROUTERS: usize = 2;
const CLIENTS: u64 = 8;
/// Repository names and replication factors.
const REPOSITORIES: [(&str, usize); 2] = [("three", 3), ("four", 4)];

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// A temporary fault in one component.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    AgentKilled(usize),
    AgentStopped(usize),
    /// The agent is unreachable.
    AgentPartitioned(usize),
    /// The agent handles requests, but its responses are dropped.
    AgentResponsesDropped(usize),
    RouterKilled(usize),
    RouterStopped(usize),
    /// The router can reach clients and agents but not the database.
    RouterPartitioned(usize),
    DatabaseStopped,
}

/// Everything that faults can target.
struct ChaosEnv {
    fleet: TestFleet,
    agent_proxies: Vec<FaultProxy>,
    /// Proxies from each router to the database.
    database_proxies: Vec<FaultProxy>,
    server: PostgresServer,
}

impl Fault {
    /// Picks a random fault and its duration.
    fn draw(rng: &Rng) -> (Self, Duration) {
        let below = |bound: usize| usize::try_from(rng.next() % bound as u64).expect("small");
        let agent = below(FILESERVERS);
        let router = below(ROUTERS);
        let (fault, maximum) = match below(19) {
            0..=3 => (Self::AgentKilled(agent), 4),
            4..=5 => (Self::AgentStopped(agent), 12),
            6..=7 => (Self::AgentPartitioned(agent), 8),
            8..=10 => (Self::AgentResponsesDropped(agent), 8),
            11..=12 => (Self::RouterKilled(router), 2),
            13..=14 => (Self::RouterStopped(router), 14),
            15..=16 => (Self::DatabaseStopped, 7),
            _ => (Self::RouterPartitioned(router), 10),
        };
        (fault, Duration::from_millis(rng.next() % (maximum * 1_000)))
    }

    /// Identifies the affected component, which can have only one fault at a time.
    fn component(self) -> (usize, usize) {
        match self {
            Self::AgentKilled(n)
            | Self::AgentStopped(n)
            | Self::AgentPartitioned(n)
            | Self::AgentResponsesDropped(n) => (0, n),
            Self::RouterKilled(n) | Self::RouterStopped(n) | Self::RouterPartitioned(n) => (1, n),
            Self::DatabaseStopped => (2, 0),
        }
    }

    fn inject(self, world: &mut ChaosEnv) {
        let fleet = &mut world.fleet;
        match self {
            Self::AgentKilled(n) => fleet.agents[n].kill(),
            Self::AgentStopped(n) => fleet.agents[n].signal("STOP"),
            Self::AgentPartitioned(n) => world.agent_proxies[n].set(ProxyMode::Blocked),
            Self::AgentResponsesDropped(n) => world.agent_proxies[n].set(ProxyMode::DropResponses),
            Self::RouterKilled(n) => fleet.routers[n].kill(),
            Self::RouterStopped(n) => fleet.routers[n].signal("STOP"),
            Self::DatabaseStopped => world.server.pause(),
            Self::RouterPartitioned(n) => world.database_proxies[n].set(ProxyMode::Blocked),
        }
    }

    fn revert(self, world: &mut ChaosEnv) {
        let fleet = &mut world.fleet;
        match self {
            Self::AgentKilled(n) => fleet.restart_agent(n + 1),
            Self::AgentStopped(n) => fleet.agents[n].signal("CONT"),
            Self::AgentPartitioned(n) | Self::AgentResponsesDropped(n) => {
                world.agent_proxies[n].set(ProxyMode::All);
            }
            Self::RouterKilled(n) => {
                fleet.database_url = database_url_via(&world.database_proxies[n]);
                fleet.restart_router(n + 1);
            }
            Self::RouterStopped(n) => fleet.routers[n].signal("CONT"),
            Self::DatabaseStopped => world.server.resume(),
            Self::RouterPartitioned(n) => world.database_proxies[n].set(ProxyMode::All),
        }
    }
}

/// Returns the database URL through the given proxy.
fn database_url_via(proxy: &FaultProxy) -> String {
    format!("postgres://postgres@{}/trued", proxy.address)
}

/// Injects up to two concurrent faults until the deadline or a client failure. Returns the number
/// injected.
fn fault(world: &mut ChaosEnv, rng: &Rng, deadline: Instant, over: &AtomicBool) -> usize {
    // Stop the clients when this function returns or panics.
    let _ended = StopOnDrop(over);
    let mut now: Vec<(Fault, Instant)> = Vec::new();
    let mut count = 0;
    while Instant::now() < deadline && !over.load(Ordering::Relaxed) {
        let (over, rest) = now.into_iter().partition(|(_, deadline)| *deadline <= Instant::now());
        now = rest;
        for (fault, _) in over {
            fault.revert(world);
        }
        if now.len() < 2 && rng.next().is_multiple_of(4) {
            let (fault, duration) = Fault::draw(rng);
            if now.iter().all(|(other, _)| other.component() != fault.component()) {
                fault.inject(world);
                now.push((fault, Instant::now() + duration));
                count += 1;
            }
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    // Restore the database first, because the other components need it.
    now.sort_by_key(|(fault, _)| *fault != Fault::DatabaseStopped);
    for (fault, _) in now {
        fault.revert(world);
    }
    count
}

/// State shared by the clients.
struct ClientState<'a> {
    /// Repository that stores all clients' commits.
    work_dir: &'a Path,
    routers: Vec<String>,
    ledger: Mutex<Ledger>,
    over: AtomicBool,
}

/// Lists a repository's refs through a random router. Returns `None` on failure.
fn list_refs(
    state: &ClientState<'_>,
    repository: &str,
    rng: &Rng,
) -> Option<BTreeMap<String, String>> {
    let router = &state.routers[usize::try_from(rng.next()).unwrap_or(0) % state.routers.len()];
    let url = format!("http://{router}/{repository}.git");
    let output =
        git_client_with(Path::new("git"), secs(60), state.work_dir, &["ls-remote", "-q", &url]);
    let text = String::from_utf8(output.stdout).expect("text");
    let pair =
        |line: &str| line.split_once('\t').map(|(oid, name)| (name.to_owned(), oid.to_owned()));
    output.status.success().then(|| text.lines().filter_map(pair).collect())
}

/// Repeatedly reads and pushes a private ref, a shared ref, or both.
fn run_client(state: &ClientState<'_>, client_id: u64, seed: u64) {
    let rng = Rng::new(seed + client_id);
    let _ended = StopOnDrop(&state.over);
    while !state.over.load(Ordering::Relaxed) {
        let (repository, _) = REPOSITORIES[usize::from(rng.next().is_multiple_of(2))];
        let known = state.ledger.lock().expect("mutex poisoned").acknowledged(repository);
        let Some(now) = list_refs(state, repository, &rng) else { continue };
        state.ledger.lock().expect("mutex poisoned").assert_not_stale(repository, &known, &now);
        let own = format!("refs/heads/own/{client_id}");
        let shared = format!("refs/heads/shared/{}", rng.next() % 2);
        let (names, atomic) = match rng.next() % 4 {
            0 => (vec![own], false),
            1 => (vec![shared], false),
            n => (vec![own, shared], n == 2),
        };
        let main = &now["refs/heads/main"];
        let changes: Vec<RefChange> = names
            .into_iter()
            .map(|name| {
                let old = now.get(&name).unwrap_or(main).clone();
                let message = format!("{name} by {client_id}, {}", rng.next());
                let new = git(
                    state.work_dir,
                    &["commit-tree", &format!("{old}^{{tree}}"), "-p", &old, "-m", &message],
                );
                RefChange {
                    creates: !now.contains_key(&name),
                    name,
                    old,
                    new,
                    outcome: RefOutcome::Unknown,
                }
            })
            .collect();
        state.ledger.lock().expect("mutex poisoned").register(&changes);
        let results = push(state, repository, changes, atomic, &rng);
        state.ledger.lock().expect("mutex poisoned").record(repository, results, atomic);
    }
}

/// Pushes the changes and records each ref's reported result.
fn push(
    state: &ClientState<'_>,
    repository: &str,
    mut changes: Vec<RefChange>,
    atomic: bool,
    rng: &Rng,
) -> Vec<RefChange> {
    let router = &state.routers[usize::try_from(rng.next()).unwrap_or(0) % state.routers.len()];
    let url = format!("http://{router}/{repository}.git");
    let mut arguments = vec!["push".to_owned(), "--porcelain".to_owned()];
    arguments.extend(atomic.then(|| "--atomic".to_owned()));
    // Update only from the value that was read, never over a concurrent push.
    arguments.extend(changes.iter().map(|item| {
        format!("--force-with-lease={}:{}", item.name, if item.creates { "" } else { &item.old })
    }));
    arguments.push(url);
    arguments.extend(changes.iter().map(|item| format!("{}:{}", item.new, item.name)));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output = git_client_with(Path::new("git"), secs(120), state.work_dir, &arguments);
    let text = output_text(&output);
    for change in &mut changes {
        change.outcome = RefOutcome::read(&text, &change.name);
    }
    changes
}

/// Pushes to each repository, which recovers any push left open by a dead router once its lease
/// expires.
fn recover_open_pushes(fleet: &TestFleet, work_dir: &Path) {
    for (name, _) in REPOSITORIES {
        let url = format!("http://{}/{name}.git", fleet.router_address(1));
        wait_until("a push succeeds", secs(180), || {
            let push = ["push", "-q", &url, "main:refs/heads/last"];
            let output = git_client_with(Path::new("git"), secs(60), work_dir, &push);
            if output.status.success() { Ok(()) } else { Err(output_text(&output)) }
        });
    }
}

/// Returns, one line per replica, how many evaluations after `since` its repair needed. Evaluations
/// during a pending repair count as one, so the count rises only when a repair was ineffective.
fn evaluations(server: &PostgresServer, since: Timestamp) -> String {
    let since = since.as_millis();
    let text = format!(
        r"SELECT a.subject, count(DISTINCT e.id)
            FROM attempt_history a
            JOIN evaluations e
              ON e.id = (SELECT max(id)
                           FROM evaluations
                          WHERE goal = a.goal
                            AND error IS NULL
                            AND started_at + duration_ms <= a.queued_at)
           WHERE a.goal = 'replicas-match'
             AND a.outcome IN ('succeeded', 'failed')
             AND e.started_at > {since}
           GROUP BY a.subject"
    );
    server.query("trued", &text)
}

fn world(directory: &Path, server: PostgresServer) -> ChaosEnv {
    let mut fleet = TestFleet::start(directory, &server.url(), 0, SETTINGS);
    let agent_proxies = (1..=FILESERVERS).map(|n| fleet.add_agent_behind_proxy(n)).collect();
    fleet.wait_until_countable();
    fleet.start_worker();
    for (name, replicas) in REPOSITORIES {
        let source = small(&directory.join("sources"), name, 2);
        fleet.run_ok(&[
            "repo",
            "import",
            source.to_str().expect("text"),
            "--replicas",
            &replicas.to_string(),
        ]);
    }
    let database_proxies: Vec<FaultProxy> =
        (0..ROUTERS).map(|_| FaultProxy::to(&format!("127.0.0.1:{}", server.port))).collect();
    for (n, proxy) in (1..).zip(&database_proxies) {
        fleet.database_url = database_url_via(proxy);
        fleet.add_router(&format!("rt-{n}"), &[]);
    }
    ChaosEnv { fleet, agent_proxies, database_proxies, server }
}

// `tests/fleet` checks pushes under faults in every run.
#[test]
fn pushes_are_durable_and_atomic_under_faults() {
    if !trued_testkit::require_full_run() {
        return;
    }
    let duration = env_number("TRUED_TEST_STORM", 30);
    let seed = env_number("TRUED_TEST_SEED", std::process::id().into());
    println!("TRUED_TEST_STORM={duration} TRUED_TEST_SEED={seed}");
    let directory = tempfile::tempdir().expect("create directory");
    // Use PostgreSQL: a process paused during a write would lock a SQLite file.
    let Some(server) = PostgresServer::start(directory.path(), &[]) else {
        return trued_testkit::skip("no PostgreSQL server is installed");
    };
    let dir = directory.path().join("fleet");
    std::fs::create_dir(&dir).expect("create directory");
    let mut world = world(&dir, server);
    let work_dir = dir.join("sources/three");
    git(&work_dir, &["fetch", "-q", "../four", "main:refs/heads/four"]);
    let routers = (1..=ROUTERS).map(|n| world.fleet.router_address(n).to_owned()).collect();
    let state = ClientState {
        work_dir: &work_dir,
        routers,
        ledger: Mutex::default(),
        over: AtomicBool::new(false),
    };
    let rng = Rng::new(seed);
    let api = world.fleet.url.clone();
    let is_long = secs(duration) >= 3 * drains::DRAIN_TIMEOUT;
    let (fault_count, faults_ended_at, drained) = std::thread::scope(|scope| {
        let draining = scope.spawn(|| drains::drain_repeatedly(&api, "four", &state.over, is_long));
        let fault_count = std::thread::scope(|scope| {
            for client_id in 0..CLIENTS {
                let state = &state;
                scope.spawn(move || run_client(state, client_id, seed));
            }
            fault(&mut world, &rng, Instant::now() + secs(duration), &state.over)
        });
        // Goals ignore offline fileservers, so wait for them to be online first.
        world.fleet.wait_until_online();
        recover_open_pushes(&world.fleet, &work_dir);
        (fault_count, trued_runtime::clock::now(), draining.join().expect("drain thread panicked"))
    });
    let fleet = &world.fleet;
    fleet.wait_until_countable();
    fleet.wait_until_goals_met(secs(180));
    let found = evaluations(&world.server, faults_ended_at);
    let counts = found.lines().filter_map(|line| line.rsplit('|').next()?.parse::<u32>().ok());
    let maximum = counts.max().unwrap_or(0);
    assert!(
        maximum <= 2,
        "replicas differed for more than two evaluations:\n{found}\n{}",
        fleet.logs()
    );
    for (name, replication_factor) in REPOSITORIES {
        let replicas = fleet.replicas(name);
        identical_refs(&replicas, replication_factor)
            .unwrap_or_else(|why| panic!("{name}: {why}\n{}", fleet.logs()));
        for replica in replicas.iter().filter(|replica| replica.state == "live") {
            assert!(
                git_succeeds(&replica.path, &["fsck", "--connectivity-only"]),
                "{name}: {replica:?}"
            );
        }
        let mut now = None;
        wait_until("a router responds", secs(60), || {
            now = list_refs(&state, name, &rng);
            now.as_ref().map(drop).ok_or_else(String::new)
        });
        state.ledger.lock().expect("mutex poisoned").assert_final_state(
            name,
            &work_dir,
            &now.expect("no refs were listed"),
        );
    }
    println!(
        "{fault_count} faults, {drained} fileservers drained, {maximum} evaluations to converge; \
         {}",
        state.ledger.lock().expect("mutex poisoned").summary()
    );
    // A short run may by chance never have a quorum.
    let acknowledged = state.ledger.lock().expect("mutex poisoned").count(RefOutcome::Acknowledged);
    assert!(acknowledged >= 100 || !is_long, "too few pushes were acknowledged");
    assert!(drained > 0 || !is_long, "no drain completed");
}
