//! Measures the import, evacuation and creation of tiny repositories with default settings.
//!
//! One of four fileservers stays empty during the imports, so every repository has a replica on the
//! evacuated fileserver. The fleet is used only through its commands, so that an older binary can
//! be measured too. Its CPU time includes the agents' inventory scans, which never stop.

use crate::herd::fleet::{LocalFleet, stdout_of};
use crate::herd::percentile;
use crate::pushes::writers::{Writers, create_distinct_repository, create_repository, git};
use crate::pushes::{Figure, per_second};
use crate::{cpu, ms};
use anyhow::{Context as _, anyhow, ensure};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const FILESERVERS: u8 = 4;
const EVACUATED: &str = "fs-1";
/// The fileserver that is evacuated while a client pushes.
const EVACUATED_SECOND: &str = "fs-2";
const DESTINATION: &str = "fs-4";
const CONCURRENT_GIT_PROCESSES: usize = 4;
/// Most repositories that are created at each concurrency.
const MAX_CREATIONS: u32 = 200;
const IDLE_PUSHES: u32 = 100;
const MAX_BUSY_PUSHES: u32 = 5_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time without progress after which the benchmark fails.
const STALL_TIMEOUT: Duration = Duration::from_mins(10);

/// Evacuates `count` replicas with the `trued` binary at `program`.
pub async fn measure(
    program: &Path,
    count: u32,
    with_push_latency: bool,
) -> anyhow::Result<Vec<Figure>> {
    eprintln!("generating {count} repositories");
    let sources = TempDir::new()?;
    let numbers: Vec<u32> = (0..count).collect();
    in_parallel(&numbers, CONCURRENT_GIT_PROCESSES, |number| {
        create_distinct_repository(&sources.path().join(format!("tiny-{number}")), *number)
    })?;

    eprintln!("importing");
    let fleet = LocalFleet::start_empty(program, FILESERVERS, &[]).await?;
    fleet.cli(["fileserver", "evacuate", DESTINATION])?;
    let started = Instant::now();
    fleet.cli(["repo", "import", &sources.path().to_string_lossy()])?;
    let imports = per_second(count, started.elapsed());
    let mut figures = vec![Figure::without_stock("imports/s", imports)];

    figures.extend(evacuation(&fleet, count).await?);
    if with_push_latency {
        figures.extend(push_latency(&fleet).await?);
    }
    // Last, so that the empty repositories are not evacuated.
    figures.extend(creations(&fleet, count.min(MAX_CREATIONS))?);
    Ok(figures)
}

async fn evacuation(fleet: &LocalFleet, count: u32) -> anyhow::Result<Vec<Figure>> {
    serve(fleet, DESTINATION).await?;
    let stored = replica_count(fleet, EVACUATED)?;
    ensure!(stored == u64::from(count), "{EVACUATED} has {stored} replicas instead of {count}");

    eprintln!("evacuating");
    let cpu_before = fleet.cpu_time();
    let started = Instant::now();
    fleet.cli(["fileserver", "evacuate", EVACUATED])?;
    wait_until_empty(fleet, EVACUATED).await?;
    let elapsed = started.elapsed();
    let server_cpu = fleet.cpu_time().saturating_sub(cpu_before);

    eprintln!("checking the copies");
    let copies = fleet.replicas_on_disk(DESTINATION);
    check_copies(&copies, count)?;

    eprintln!("cloning with stock git");
    let mirrors = TempDir::new()?;
    let cpu_before = cpu::own_and_reaped_cpu_time();
    let started = Instant::now();
    in_parallel(&copies, CONCURRENT_GIT_PROCESSES, |copy| {
        stdout_of(git(mirrors.path()).args(["clone", "-q", "--mirror", "--no-local"]).arg(copy))
    })?;
    let stock_elapsed = started.elapsed();
    let stock_cpu = cpu::own_and_reaped_cpu_time().saturating_sub(cpu_before);

    let per_replica = |time: Duration| ms(time / count);
    Ok(vec![
        Figure::new(
            &format!("evacuation of {count} replicas, s (stock: git clone --mirror)"),
            [elapsed, stock_elapsed].map(|time| time.as_secs_f64()),
        ),
        Figure::new("server CPU per replica, ms", [server_cpu, stock_cpu].map(per_replica)),
    ])
}

/// Fails unless the copies pass `git fsck` and contain `count` different repositories.
fn check_copies(copies: &[PathBuf], count: u32) -> anyhow::Result<()> {
    let tips = in_parallel(copies, CONCURRENT_GIT_PROCESSES, |copy| {
        let fsck = stdout_of(git(copy).args(["--git-dir=.", "fsck", "--full"]));
        fsck.with_context(|| format!("{} is damaged", copy.display()))?;
        stdout_of(git(copy).args(["--git-dir=.", "rev-parse", "--verify", "refs/heads/main"]))
    })?;
    let distinct = BTreeSet::from_iter(tips).len();
    ensure!(distinct == count as usize, "{DESTINATION} has {distinct} of {count} repositories");
    Ok(())
}

/// Times one client's pushes while the fleet is idle, and during another evacuation.
async fn push_latency(fleet: &LocalFleet) -> anyhow::Result<Vec<Figure>> {
    eprintln!("pushing while idle");
    let directory = TempDir::new()?;
    let source = directory.path().join("pushed");
    create_repository(&source, 0)?;
    fleet.cli(["repo", "import", "--name", "pushed", &source.to_string_lossy()])?;
    let url = fleet.repository_field("pushed", "/clone_url")?;
    let writer = Writers::create("single", 1, 1 + IDLE_PUSHES + MAX_BUSY_PUSHES)?;
    let mut remote = writer.remote(&url);
    serve(fleet, EVACUATED).await?;
    // The first push opens connections and fills caches.
    remote.time_pushes(1).await?;
    let mut idle = Vec::new();
    for _ in 0..IDLE_PUSHES {
        idle.push(remote.time_pushes(1).await?);
    }

    eprintln!("pushing during an evacuation");
    fleet.cli(["fileserver", "evacuate", EVACUATED_SECOND])?;
    let mut busy = Vec::new();
    let mut polled = Instant::now();
    for _ in 0..MAX_BUSY_PUSHES {
        busy.push(remote.time_pushes(1).await?);
        if polled.elapsed() >= POLL_INTERVAL {
            // The last replica may be the client's own, which its pushes can hold back.
            if replica_count(fleet, EVACUATED_SECOND)? <= 1 {
                break;
            }
            polled = Instant::now();
        }
    }
    wait_until_empty(fleet, EVACUATED_SECOND).await?;
    remote.verify().await?;

    let idle_p95 = percentile(&idle, 95);
    let busy_p95 = percentile(&busy, 95);
    Ok(vec![
        Figure::without_stock(&format!("p95 of {} pushes while idle, ms", idle.len()), idle_p95),
        Figure::without_stock(&format!("p95 of {} pushes in evacuation, ms", busy.len()), busy_p95),
        Figure::without_stock("p95 in evacuation / idle", busy_p95 / idle_p95),
    ])
}

/// Each creation is one `trued repo create`, so the rates include the start of that command.
fn creations(fleet: &LocalFleet, count: u32) -> anyhow::Result<Vec<Figure>> {
    eprintln!("creating empty repositories");
    let mut figures = Vec::new();
    for concurrency in [1, 8] {
        let names: Vec<_> = (0..count).map(|n| format!("empty-{concurrency}-{n}")).collect();
        let started = Instant::now();
        in_parallel(&names, concurrency, |name| fleet.cli(["repo", "create", name.as_str()]))?;
        let rate = per_second(count, started.elapsed());
        figures.push(Figure::without_stock(&format!("creations/s, {concurrency} at a time"), rate));
    }
    Ok(figures)
}

/// Returns an evacuated fileserver to service, and waits until it counts for replication.
async fn serve(fleet: &LocalFleet, name: &str) -> anyhow::Result<()> {
    fleet.cli(["fileserver", "serve", name])?;
    let started = Instant::now();
    while fleet.fileserver(name)?["counts_for_replication"] != true {
        ensure!(started.elapsed() < STALL_TIMEOUT, "{name} did not return to service");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn replica_count(fleet: &LocalFleet, name: &str) -> anyhow::Result<u64> {
    let count = fleet.fileserver(name)?["replicas"].as_u64();
    count.with_context(|| format!("`fileserver show {name}` has no replica count"))
}

async fn wait_until_empty(fleet: &LocalFleet, name: &str) -> anyhow::Result<()> {
    let mut fewest = u64::MAX;
    let mut progressed = Instant::now();
    loop {
        let left = replica_count(fleet, name)?;
        if left == 0 {
            return Ok(());
        }
        if left < fewest {
            fewest = left;
            progressed = Instant::now();
        }
        ensure!(progressed.elapsed() < STALL_TIMEOUT, "{name} stalled with {left} replicas left");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `operation` on every item, on `threads` threads.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    operation: impl Fn(&T) -> anyhow::Result<R> + Sync,
) -> anyhow::Result<Vec<R>> {
    let operation = &operation;
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for share in items.chunks(items.len().div_ceil(threads).max(1)) {
            let run = move || share.iter().map(operation).collect::<anyhow::Result<Vec<R>>>();
            running.push(scope.spawn(run));
        }
        let mut results = Vec::new();
        for thread in running {
            results.extend(thread.join().map_err(|_| anyhow!("a thread panicked"))??);
        }
        Ok(results)
    })
}
