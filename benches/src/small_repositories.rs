//! Measures real agents with many small, idle repositories, a third of them forks of one template.
//!
//! Three fileservers hold every repository, and two spare ones stay empty until they replace one.
//! The measured binary creates the schema and the first replicas, so it may be an older one.

mod clients;
mod creation;
mod disk;
mod idle;
mod large;
mod replacement;
mod seed;

use crate::herd::fleet::LocalFleet;
use crate::meter::ratio;
use crate::pushes::Figure;
use anyhow::{anyhow, ensure};
use disk::Disk;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use trued_db::Database;
use trued_db::testing::read;
use trued_model::ByteSize;
use trued_model::settings::value;

const SEEDED: [&str; 3] = ["fs-1", "fs-2", "fs-3"];
/// The fileserver that is measured, and then replaced.
const MEASURED: &str = SEEDED[0];
const SPARES: [&str; 2] = ["fs-4", "fs-5"];
const FILESERVERS: u8 = 5;
/// Most repositories that are imported, created or cloned for one figure.
const MAX_SAMPLE: u32 = 300;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const WAIT_TIMEOUT: Duration = Duration::from_hours(1);

/// What to measure after the time to ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Scenario {
    /// The cost of a fleet without clients.
    Idle,
    /// Imports, and creations through the API.
    Create,
    /// The loss of a fileserver: alone, and beside light and saturating traffic.
    Lose,
    /// The evacuation of a fileserver: alone, and beside light traffic and one busy client.
    Evacuate,
    /// For comparison, the loss of a fileserver with a few large repositories, on SQLite.
    Large,
}

#[derive(Debug, clap::Args)]
pub struct FleetShape {
    /// Replicas on each of three fileservers. 30,000 need 7 GB, plus their copies.
    #[arg(long, default_value_t = 30_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(10..=1_000_000), value_name = "N")]
    replicas: u32,
    /// Scenarios to run.
    #[arg(long, value_delimiter = ',', default_value = "idle,create,lose,evacuate,large")]
    #[arg(value_name = "NAME,…")]
    scenarios: Vec<Scenario>,
    /// Longest duration of each measurement.
    #[arg(long = "for", default_value = "30s", value_parser = value::duration)]
    duration: Duration,
    /// Incompressible data in each repository of the `large` scenario.
    #[arg(long, default_value = "200MiB", value_parser = value::size, value_name = "SIZE")]
    large_size: ByteSize,
    /// Give the agents directories instead of file systems, which only root can mount.
    #[arg(long)]
    shared_disk: bool,
}

/// Runs the `trued` binary at `program` on the empty database `db`.
pub async fn measure(
    program: &Path,
    db: &Database,
    shape: &FleetShape,
) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    if shape.scenarios.iter().any(|scenario| *scenario != Scenario::Large) {
        figures.extend(measure_seeded(program, db, shape).await?);
    }
    if shape.scenarios.contains(&Scenario::Large) {
        figures.extend(large::measure(program, shape).await?);
    }
    Ok(figures)
}

async fn measure_seeded(
    program: &Path,
    db: &Database,
    shape: &FleetShape,
) -> anyhow::Result<Vec<Figure>> {
    // Dropped in reverse order: the fleet stops, the disks are unmounted, the images are deleted.
    let directory = Arc::new(TempDir::new()?);
    let capacity = ByteSize::mib(u64::from(shape.replicas) + 16_384);
    let mut disks = Vec::new();
    for name in SEEDED.into_iter().chain(SPARES).filter(|_| !shape.shared_disk) {
        let root = LocalFleet::root_in(&directory, name);
        disks.push(Disk::create(directory.path().join(name), root, capacity)?);
    }
    let capacity = capacity.as_u64().to_string();
    let settings = [("TRUED_DATABASE__URL", db.url()), ("TRUED_AGENT__CAPACITY", &capacity)];
    let start = || LocalFleet::start_in(Arc::clone(&directory), program, FILESERVERS, &settings);

    eprintln!("seeding {} replicas on each fileserver", shape.replicas);
    let fleet = start().await?;
    replacement::reserve_spares(&fleet)?;
    let originals = seed::Originals::create(&fleet, db).await?;
    let roots = SEEDED.map(|name| fleet.root(name));
    drop(fleet);
    let before = rustix::fs::statvfs(&roots[0])?;
    originals.multiply(db, &roots, shape.replicas).await?;
    disks.iter().try_for_each(Disk::drop_cache)?;

    let mut figures = Vec::new();
    if !shape.shared_disk {
        let after = rustix::fs::statvfs(&roots[0])?;
        let inodes = before.f_ffree.saturating_sub(after.f_ffree);
        let bytes = before.f_bfree.saturating_sub(after.f_bfree) * after.f_frsize;
        for (name, total) in [("inodes per replica", inodes), ("disk bytes per replica", bytes)] {
            let each = ratio(total.cast_signed(), shape.replicas.into());
            figures.push(Figure::without_stock(name, each));
        }
    }

    eprintln!("starting");
    let stopped = compared_runs(db).await?;
    let started = Instant::now();
    let fleet = start().await?;
    wait_until("the agents to be ready", async || {
        Ok(compared_runs(db).await?.iter().all(|run| !run.is_empty() && !stopped.contains(run)))
    })
    .await?;
    let cache = if shape.shared_disk { "warm" } else { "cold" };
    let name = format!("time to ready on a {cache} cache, s");
    figures.push(Figure::without_stock(&name, started.elapsed().as_secs_f64()));
    seed::ensure_accepted(db).await?;

    if shape.scenarios.contains(&Scenario::Idle) {
        figures.extend(idle::measure(&fleet, db, shape).await?);
    }
    if shape.scenarios.contains(&Scenario::Create) {
        figures.extend(creation::measure(&fleet, db, shape.replicas.min(MAX_SAMPLE)).await?);
    }
    if shape.scenarios.contains(&Scenario::Lose) {
        figures.extend(replacement::measure_loss(&fleet, db, shape).await?);
    }
    // Last, because the evacuation outlasts it.
    if shape.scenarios.contains(&Scenario::Evacuate) {
        figures.extend(replacement::measure_evacuation(&fleet, db, shape).await?);
    }
    Ok(figures)
}

/// Returns the run of each agent whose complete inventory the controller compared last.
async fn compared_runs(db: &Database) -> trued_db::Result<Vec<String>> {
    let sql = r"/* small_repositories::compared_runs */
        SELECT COALESCE(compared_start_id, '')
          FROM fileservers";
    read(db, sql).scalars().await
}

async fn wait_until(
    event: &str,
    has_happened: impl AsyncFn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while !has_happened().await? {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting for {event}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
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
