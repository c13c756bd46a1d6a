//! Soak test: a real controller, worker, router and three agents in a synthetic fleet whose other
//! agents are in memory.
//!
//! Fileservers take turns going down past the grace period and returning, which keeps
//! re-replication and removal busy while a client pushes and clones. Memory must stay flat, and no
//! goal may be evaluated more than one period late. Use `script/soak MINUTES=… REPOSITORIES=…` for
//! long runs; `script/test --full` only checks that the measurements work.

mod client;

use client::SoakClient;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use trued_bench::agents::{self, AgentBehaviour, SimulatedAgents};
use trued_bench::{statistics, synthetic_fleet};
use trued_db::Database;
use trued_db::reconcile::goals;
use trued_db::testing::postgres_server;
use trued_db::topology::fileservers;
use trued_goals::builtin::FILES;
use trued_model::Timestamp;
use trued_model::fleet::Fileserver;
use trued_runtime::shutdown::Shutdown;
use trued_testkit::engine::{TestDatabase, psql};
use trued_testkit::fleet::TestFleet;
use trued_testkit::process::Process;
use trued_testkit::{secs, wait_until};

/// Results are asserted only for runs this long. In shorter runs, caches are still warming and
/// other tests interfere.
const LONG_RUN: Duration = secs(600);
/// Maximum allowed memory growth factor.
const MAX_GROWTH: f64 = 1.05;
/// Components whose memory is sampled.
const COMPONENTS: [&str; 6] = ["controller", "worker", "router", "agent 1", "agent 2", "agent 3"];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// Returns a component's RSS in KiB.
fn rss_kib(component: &Process) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/status", component.pid()))
        .expect("read process status");
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("missing VmRSS");
    line.trim().trim_end_matches(" kB").parse().expect("parse VmRSS")
}

/// Ratio of the median of the last third of the samples to the median of the preceding third.
fn growth_factor(samples: &[u64]) -> f64 {
    let third = (samples.len() / 3).max(1);
    let median = |window: &[u64]| {
        let mut sorted = window.to_vec();
        sorted.sort_unstable();
        u32::try_from(sorted[sorted.len() / 2]).map_or(f64::MAX, f64::from)
    };
    let last = samples.len() - third;
    median(&samples[last..]) / median(&samples[last.saturating_sub(third)..last.max(1)])
}

/// Returns the longest gap between evaluations since a timestamp, and the affected goal.
async fn longest_gap(db: &Database, since: Timestamp) -> (Duration, &'static str) {
    let now = db.now().await.expect("read database clock");
    let mut longest = (Duration::ZERO, "");
    for (file, _) in FILES {
        let goal = file.trim_end_matches(".sql");
        let rows = goals::evaluation_history(db, goal, i64::MAX, 10_000)
            .await
            .expect("read evaluation history");
        let started = rows.iter().map(|row| row.started_at).take_while(|at| *at >= since);
        let mut later = now;
        for at in started.chain([since]) {
            longest = longest.max((later.since(at), goal));
            later = at;
        }
    }
    longest
}

/// Takes fileservers down in turn and samples the memory of the [`COMPONENTS`] after each client
/// round.
fn run_soak(
    fleet: &TestFleet,
    client: &SoakClient,
    fake_agents: &SimulatedAgents,
    all: &[Fileserver],
    times: [Duration; 3],
) -> [Vec<u64>; COMPONENTS.len()] {
    let [duration, downtime, uptime] = times;
    let started = Instant::now();
    let mut samples = COMPONENTS.map(|_| Vec::new());
    let turn = (downtime + uptime).as_secs();
    while started.elapsed() < duration {
        let number = started.elapsed().as_secs() / turn;
        let offset = started.elapsed().as_secs() % turn;
        let target = &all[usize::try_from(number).expect("small") % all.len()];
        let down = (offset < downtime.as_secs()).then_some(target.id);
        fake_agents.set_unreachable(down.into_iter().collect());
        client.round(samples[0].len());
        let components = fleet
            .controller
            .iter()
            .chain(&fleet.workers)
            .chain(&fleet.routers)
            .chain(&fleet.agents);
        for (samples, component) in samples.iter_mut().zip(components) {
            samples.push(rss_kib(component));
        }
        std::thread::sleep(secs(2));
    }
    samples
}

/// Creates a synthetic fleet with the default layout of `trued-bench fleet`.
fn create_fleet(url: &str, repositories: u64) {
    let fleet = synthetic_fleet::SyntheticFleet {
        repositories: i64::try_from(repositories).expect("too many repositories"),
        fileservers: 300,
        racks: 30,
        zones: 0,
        replication_factor: 3,
        stale_per_million: 100,
        seed: 1,
    };
    Runtime::new().expect("build runtime").block_on(async {
        let db = Database::open(url).await.expect("open database");
        db.migrate().await.expect("migrate database");
        fleet.create(&db, |_| ()).await.expect("create fleet");
        db.close().await;
    });
}

// A short run checks only that the measurements work.
#[test]
#[ignore = "runs with --full"]
fn memory_stays_flat_and_evaluations_are_on_time() {
    let duration = secs(env_number("TRUED_TEST_SOAK").unwrap_or(30));
    let repositories = env_number("TRUED_TEST_REPOSITORIES").unwrap_or(2_000);
    let is_long = duration >= LONG_RUN;
    let (period, schedule) = if is_long { (120, "0 */2 * * * *") } else { (5, "*/5 * * * * *") };
    let directory = tempfile::tempdir().expect("create directory");
    let Some(server) = postgres_server() else { return };
    let engine = TestDatabase::postgres(&server, "soak");
    create_fleet(&engine.url, repositories);
    // Avoid name clashes with the real fileservers.
    psql(&engine.url, "UPDATE fileservers SET name = 'memory-' || name");

    let runtime = Runtime::new().expect("build runtime");
    let shutdown = Shutdown::new();
    let behaviour =
        AgentBehaviour { latency: Duration::from_millis(5), ..AgentBehaviour::default() };
    let (db, fake_agents) = runtime.block_on(async {
        let db = Database::open(&engine.url).await.expect("opened");
        let fake_agents = agents::spawn(&db, behaviour, &shutdown).await.expect("agents");
        (db, fake_agents)
    });
    let in_memory = runtime.block_on(fileservers::all(&db)).expect("fileservers");
    let heartbeat = if is_long { 10 } else { 2 };
    let settings = format!(
        "[goals]\nschedule = \"{schedule}\"\n[fleet]\ngrace = \"3s\"\n[heartbeat]\n\
         interval = \"{heartbeat}s\"\n[router]\nanonymous_reads = true\nanonymous_writes = true\n"
    );
    let mut fleet = TestFleet::start(directory.path(), &engine.url, 3, &settings);
    let client = SoakClient::start(&mut fleet);
    fleet.start_worker();

    let since = runtime.block_on(db.now()).expect("read database clock");
    let times = [duration, secs(2 * period + 10), secs(period)];
    let samples = run_soak(&fleet, &client, &fake_agents, &in_memory, times);
    let (gap, goal) = runtime.block_on(longest_gap(&db, since));
    let late = gap.saturating_sub(secs(period));
    let mut created = 0;
    // A fileserver that is down at the end of a short run stays down.
    wait_until("replicas are created elsewhere", secs(120), || {
        let progress =
            runtime.block_on(statistics::progress(&db, "replicas-suffice", since)).expect("asked");
        created = progress.succeeded;
        if created > 0 { Ok(()) } else { Err(format!("{progress:?}\n{}", fleet.logs())) }
    });
    let memory = COMPONENTS.iter().zip(&samples).map(|(component, samples)| {
        let peak = samples.iter().max().copied().unwrap_or_default() / 1_024;
        format!("{component} {peak} MiB, growth factor {:.3}", growth_factor(samples))
    });
    println!(
        "soak: {} s, {repositories} repositories, {created} replicas created, {} pushes, latest \
         evaluation: {goal} by {late:?}, memory: {}",
        duration.as_secs(),
        samples[0].len(),
        memory.collect::<Vec<_>>().join("; ")
    );
    // A slow database makes the controller delay evaluations and log a warning.
    let warned: Vec<String> =
        fleet.logs().lines().filter(|line| line.contains("WARN")).map(Into::into).collect();
    drop(fleet);
    runtime.block_on(async move {
        db.close().await;
        shutdown.finish(secs(5)).await;
    });
    assert!(
        !is_long || samples.iter().all(|samples| growth_factor(samples) <= MAX_GROWTH),
        "memory grew: see above"
    );
    assert!(!is_long || late <= secs(period), "{goal} was late: {warned:#?}");
}

#[test]
fn growth_factor_ignores_startup() {
    let rounded = |samples: &[u64]| format!("{:.2}", growth_factor(samples));
    assert_eq!(rounded(&[10, 50, 100, 100, 100, 90, 100, 100, 100]), "1.00");
    assert_eq!(rounded(&[10, 50, 100, 100, 100, 100, 110, 120, 130]), "1.20");
    assert_eq!(rounded(&[10]), "1.00");
}
