//! A soak: controller, worker, router and three agents, as processes, in a sample of a fleet whose other agents are in memory.
//!
//! One fileserver after the other falls silent past the grace and comes back, so that there is always something to make
//! good and to take away, while somebody pushes and clones. Memory stays flat, and no goal is evaluated late by more than a
//! period. `script/soak MINUTES=… REPOSITORIES=…` runs it for as long as one likes; the suite shows that it measures.

mod client;

use crate::support::engine::{Engine, postgres_server, psql};
use crate::support::fleet::Fleet;
use crate::support::process::{Process, trued};
use crate::support::{secs, until};
use client::Client;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use trued::bench::agents::{self, Crowd, Manner};
use trued::database::{Database, evaluations, fileservers, sample};
use trued::goal::shipped::FILES;
use trued::model::fleet::Fileserver;
use trued::shutdown::Shutdown;

/// From here on figures are judged: before, caches fill, and other tests are in the way.
const LONG: Duration = secs(600);
/// Memory may grow by a twentieth.
const FLAT: f64 = 1.05;
/// Whose memory is looked at.
const PARTS: [&str; 6] = ["controller", "worker", "router", "agent 1", "agent 2", "agent 3"];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// What a part holds in memory, in KiB.
fn resident(part: &Process) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/status", part.pid())).expect("it runs");
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its memory");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// The middle of the last third of what was seen, in times of the middle of the third before.
fn grown(seen: &[u64]) -> f64 {
    let third = (seen.len() / 3).max(1);
    let middle = |part: &[u64]| {
        let mut part = part.to_vec();
        part.sort_unstable();
        u32::try_from(part[part.len() / 2]).map_or(f64::MAX, f64::from)
    };
    let last = seen.len() - third;
    middle(&seen[last..]) / middle(&seen[last.saturating_sub(third)..last.max(1)])
}

/// The longest time without an evaluation of some goal since a moment, in milliseconds, and of which.
async fn longest_gap(db: &Database, since: i64) -> (i64, &'static str) {
    let (now, mut longest) = (db.now().await.expect("a clock"), (0, ""));
    for (file, _) in FILES {
        let goal = file.trim_end_matches(".sql");
        let rows = evaluations::history(db, goal, i64::MAX, 10_000).await.expect("a history");
        let began = rows.iter().map(|row| row.began_at).take_while(|at| *at >= since);
        let mut later = now;
        for at in began.chain([since]) {
            longest = longest.max((later - at, goal));
            later = at;
        }
    }
    longest
}

/// These fileservers fall silent by turns; what the [`PARTS`] hold in memory is looked at after each round of the client.
fn go_on(
    fleet: &Fleet,
    client: &Client,
    crowd: &Crowd,
    all: &[Fileserver],
    times: [Duration; 3],
) -> [Vec<u64>; PARTS.len()] {
    let [lasts, silent, back] = times;
    let (began, mut seen) = (Instant::now(), PARTS.map(|_| Vec::new()));
    let turn = (silent + back).as_secs();
    while began.elapsed() < lasts {
        let (number, within) = (began.elapsed().as_secs() / turn, began.elapsed().as_secs() % turn);
        let whom = &all[usize::try_from(number).expect("small") % all.len()];
        let dark = (within < silent.as_secs()).then_some(whom.id);
        crowd.darken(dark.into_iter().collect());
        client.round(seen[0].len());
        let parts = fleet.controller.iter().chain(&fleet.workers).chain(&fleet.routers).chain(&fleet.agents);
        for (seen, part) in seen.iter_mut().zip(parts) {
            seen.push(resident(part));
        }
        std::thread::sleep(secs(2));
    }
    seen
}

#[test]
fn memory_stays_flat_and_no_evaluation_is_late_while_fileservers_come_and_go() {
    let lasts = secs(number("TRUED_TEST_SOAK").unwrap_or(30));
    let repositories = number("TRUED_TEST_REPOSITORIES").unwrap_or(2_000).to_string();
    let is_long = lasts >= LONG;
    let (period, schedule) = if is_long { (120, "0 */2 * * * *") } else { (5, "*/5 * * * * *") };
    let directory = tempfile::tempdir().expect("a directory");
    let Some(server) = postgres_server() else { return eprintln!("skipped: no PostgreSQL") };
    let engine = Engine::postgres(&server, "soak");
    let made = trued()
        .args(["bench", "fleet", "--repositories", &repositories, "--database-url", &engine.url])
        .output()
        .expect("it runs");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    // Real ones are called as these are.
    psql(&engine.url, "UPDATE fileservers SET name = 'memory-' || name");

    let (runtime, shutdown) = (Runtime::new().expect("a runtime"), Shutdown::new());
    let manner = Manner { latency: Duration::from_millis(5), ..Manner::default() };
    let (db, crowd) = runtime.block_on(async {
        let db = Database::open(&engine.url).await.expect("opened");
        let crowd = agents::gather(&db, manner, &shutdown).await.expect("agents");
        (db, crowd)
    });
    let in_memory = runtime.block_on(fileservers::all(&db)).expect("fileservers");
    let observe = if is_long { 10 } else { 2 };
    let settings = format!(
        "[goals]\nschedule = \"{schedule}\"\n[fleet]\ngrace = \"3s\"\n[observe]\nperiod = \"{observe}s\"\n\
         [router]\nanonymous_reads = true\nanonymous_writes = true\n"
    );
    let mut fleet = Fleet::start(directory.path(), &engine.url, 3, &settings);
    let client = Client::start(&mut fleet);
    fleet.start_worker();

    let since = runtime.block_on(db.now()).expect("a clock");
    let times = [lasts, secs(2 * period + 10), secs(period)];
    let seen = go_on(&fleet, &client, &crowd, &in_memory, times);
    let (gap, goal) = runtime.block_on(longest_gap(&db, since));
    let late = (gap - 1_000 * i64::try_from(period).expect("small")).max(0);
    let mut made = 0;
    // Who is silent at the end of a short run stays so.
    until("copies are made elsewhere", secs(120), || {
        let progress = runtime.block_on(sample::progress(&db, "replicas-suffice", since)).expect("asked");
        made = progress.succeeded;
        if made > 0 { Ok(()) } else { Err(format!("{progress:?}\n{}", fleet.said())) }
    });
    let memory = PARTS.iter().zip(&seen).map(|(part, seen)| {
        let most = seen.iter().max().copied().unwrap_or_default() / 1_024;
        format!("{part} {most} MiB, grown {:.3} times", grown(seen))
    });
    println!(
        "soak: {} s, {repositories} repositories, {made} copies made, {} pushes, latest evaluation: {goal} by {late} ms, \
         memory: {}",
        lasts.as_secs(),
        seen[0].len(),
        memory.collect::<Vec<_>>().join("; ")
    );
    // A database that is slow has the controller rest between evaluations, and it says so.
    let warned: Vec<String> =
        fleet.said().lines().filter(|line| line.contains("WARN")).map(Into::into).collect();
    drop(fleet);
    runtime.block_on(async move {
        db.close().await;
        shutdown.finish(secs(5)).await;
    });
    assert!(!is_long || seen.iter().all(|seen| grown(seen) <= FLAT), "memory grows: see above");
    assert!(
        !is_long || late <= 1_000 * i64::try_from(period).expect("small"),
        "{goal} was late: {warned:#?}"
    );
}

#[test]
fn growth_is_told_from_what_a_start_takes() {
    let rounded = |seen: &[u64]| format!("{:.2}", grown(seen));
    assert_eq!(rounded(&[10, 50, 100, 100, 100, 90, 100, 100, 100]), "1.00");
    assert_eq!(rounded(&[10, 50, 100, 100, 100, 100, 110, 120, 130]), "1.20");
    assert_eq!(rounded(&[10]), "1.00");
}
