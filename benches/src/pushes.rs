//! Measures pushes on three replicas, beside one stock Git server.
//!
//! Each scenario starts a new fleet with `trued up` and a new stock server. Both receive the same
//! commits from the same clients. Clients and servers share the machine's CPUs.

mod delay;
pub mod jobs;
mod prepared;
pub mod reads;
mod stock;
mod sustained;
pub(crate) mod writers;

use crate::cpu::CpuClock;
use crate::herd::fleet::{LocalFleet, NAME, stdout_of};
use crate::herd::percentile;
use crate::ms;
use anyhow::ensure;
use delay::DelayProxy;
use futures::future::try_join_all;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};
use stock::StockServer;
use tempfile::TempDir;
use trued_db::Database;
use trued_model::settings::value;
use writers::{Remote, Writers, create_repository, git};

const FILESERVERS: u8 = 3;
const WRITERS: u32 = 16;
/// Turns that each server gets in a scenario that measures pushes.
const ROUNDS: u32 = 4;
/// Time for the work that a server does after its last response, such as merging packs.
pub(crate) const SETTLE_TIME: Duration = Duration::from_millis(50);
const FEW_REFS: u32 = 10;
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// Time after which latency sampling stops early, once it has [`MIN_SAMPLES`].
const SAMPLING_TIME: Duration = Duration::from_secs(30);
const MIN_SAMPLES: u32 = 3;
/// `TMPFS_MAGIC` in statfs(2).
const TMPFS: rustix::fs::FsWord = 0x0102_1994;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Median latency and server CPU time of one writer.
    Latency,
    /// Rate and server CPU time of 16 writers on their own branches of one repository.
    Writers,
    /// Rate and server CPU time of 16 writers on their own repositories.
    Spread,
    /// Median latency with many hidden refs and with ten.
    HiddenRefs,
    /// Rates of 16 writers and of one, with a 20 ms round trip to the agents.
    RoundTrip,
    /// Rate and server CPU time of 64 writers that send prepared requests to one repository.
    Sustained,
    /// The same with one repository for each writer.
    SustainedSpread,
    /// Imports and creations of small repositories per second.
    Repositories,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Sizes {
    /// Pushes by 16 writers in the `writers`, `spread` and `round-trip` scenarios.
    #[arg(long, default_value_t = 320, value_parser = clap::value_parser!(u32).range(64..=100_000))]
    #[arg(value_name = "N")]
    pub pushes: u32,
    /// Pushes by a single writer. The `hidden-refs` scenario stops after 30 seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub samples: u32,
    /// Hidden refs in the `hidden-refs` scenario.
    #[arg(long, default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000), value_name = "N")]
    pub hidden_refs: u32,
    /// How long each server takes pushes in the `sustained` scenarios.
    #[arg(long = "for", default_value = "30s", value_parser = value::duration, value_name = "DURATION")]
    pub duration: Duration,
    /// Repositories that the `repositories` scenario imports, and that it creates.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub repositories: u32,
}

/// One result. Its name includes the unit.
#[derive(Debug, Serialize)]
pub struct Figure {
    pub name: String,
    /// The value for trued.
    pub trued: f64,
    /// The value for stock git, where the scenario applies to it.
    pub stock: Option<f64>,
}

impl Figure {
    pub(crate) fn new(name: &str, [trued, stock]: [f64; 2]) -> Self {
        Self { stock: Some(stock), ..Self::without_stock(name, trued) }
    }

    pub(crate) fn without_stock(name: &str, trued: f64) -> Self {
        Self { name: name.to_owned(), trued, stock: None }
    }

    /// Returns the figures that could be measured.
    pub(crate) fn available<const N: usize>(values: [(&str, Option<f64>); N]) -> Vec<Self> {
        let figure = |(name, value): (&str, Option<f64>)| Some(Self::without_stock(name, value?));
        values.into_iter().filter_map(figure).collect()
    }
}

/// Returns whether the temporary directory is on tmpfs, where `fsync` costs nothing.
pub fn data_is_in_memory() -> bool {
    rustix::fs::statfs(std::env::temp_dir()).is_ok_and(|found| found.f_type == TMPFS)
}

/// Runs a scenario with the `trued` binary at `program`, on the empty database `db`.
pub async fn measure(
    scenario: Scenario,
    program: &Path,
    db: &Database,
    sizes: Sizes,
) -> anyhow::Result<Vec<Figure>> {
    let servers = Servers::start(program, db).await?;
    match scenario {
        Scenario::Latency => latency(&servers, sizes.samples).await,
        Scenario::Writers => one_repository(&servers, sizes.pushes).await,
        Scenario::Spread => many_repositories(&servers, sizes.pushes).await,
        Scenario::HiddenRefs => hidden_refs(&servers, sizes).await,
        Scenario::RoundTrip => round_trip(&servers, sizes).await,
        Scenario::Sustained => sustained::measure(&servers, "sustained", 1, sizes.duration).await,
        Scenario::SustainedSpread => {
            sustained::measure(&servers, "sustained-spread", sustained::WRITERS, sizes.duration)
                .await
        }
        Scenario::Repositories => repositories(&servers.fleet, sizes.repositories),
    }
}

/// A fleet and a stock server. Arrays of two values are in that order throughout this module.
struct Servers {
    fleet: LocalFleet,
    database: CpuClock,
    stock: StockServer,
    /// Clone URLs of the same repository.
    urls: [String; 2],
}

impl Servers {
    /// Starts with a repository of one commit and [`FEW_REFS`] hidden refs.
    async fn start(program: &Path, db: &Database) -> anyhow::Result<Self> {
        let stock = StockServer::start().await?;
        let (source, stock_url) = stock.create(NAME, FEW_REFS)?;
        Self::start_beside(stock, &source, stock_url, program, db).await
    }

    /// Imports `source`, which `stock` serves at `stock_url`, into a new fleet.
    async fn start_beside(
        stock: StockServer,
        source: &Path,
        stock_url: String,
        program: &Path,
        db: &Database,
    ) -> anyhow::Result<Self> {
        let settings =
            [("TRUED_ROUTER__HIDE_REFS", stock::HIDDEN_REFS), ("TRUED_DATABASE__URL", db.url())];
        let fleet = LocalFleet::start_with(program, source, FILESERVERS, &settings).await?;
        let urls = [fleet.repository_field(NAME, "/clone_url")?, stock_url];
        Ok(Self { fleet, database: CpuClock::for_database(db).await?, stock, urls })
    }

    fn remotes<'a>(&self, writers: &'a Writers) -> [Remote<'a>; 2] {
        self.urls.each_ref().map(|url| writers.remote(url))
    }

    /// Imports a repository of the stock server into the fleet. Returns its URL there.
    fn import(&self, name: &str, source: &Path) -> anyhow::Result<String> {
        self.fleet.cli(["repo", "import", "--name", name, &source.to_string_lossy()])?;
        self.fleet.repository_field(name, "/clone_url")
    }

    /// Includes a PostgreSQL server on this machine.
    fn cpu_time(&self, side: usize) -> Duration {
        match side {
            0 => self.fleet.cpu_time() + self.database.cpu_times().server.unwrap_or_default(),
            _ => self.stock.cpu_time(),
        }
    }

    /// Runs `work`, and adds the CPU time that it causes on one server to `cpu[side]`.
    async fn metered<T>(
        &self,
        side: usize,
        cpu: &mut [Duration; 2],
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let before = self.cpu_time(side);
        let result = work.await?;
        tokio::time::sleep(SETTLE_TIME).await;
        cpu[side] += self.cpu_time(side).saturating_sub(before);
        Ok(result)
    }
}

/// Returns the sides in an order in which drift affects both equally, each `rounds` times.
pub(crate) fn turns(rounds: u32) -> impl Iterator<Item = usize> {
    (0..rounds).flat_map(|round| if round % 2 == 0 { [0, 1] } else { [1, 0] })
}

pub(crate) fn per_second(count: u32, time: Duration) -> f64 {
    f64::from(count) / time.as_secs_f64()
}

async fn one_repository(servers: &Servers, pushes: u32) -> anyhow::Result<Vec<Figure>> {
    let writers = Writers::create("writer", WRITERS, pushes + WRITERS)?;
    concurrent_writers(servers, "writers", servers.remotes(&writers), pushes).await
}

async fn many_repositories(servers: &Servers, pushes: u32) -> anyhow::Result<Vec<Figure>> {
    let mut urls = [Vec::new(), Vec::new()];
    for name in (0..WRITERS).map(|number| format!("spread-{number}")) {
        let (source, stock_url) = servers.stock.create(&name, FEW_REFS)?;
        urls[0].push(servers.import(&name, &source)?);
        urls[1].push(stock_url);
    }
    servers.fleet.wait_until_idle().await?;
    let writers = Writers::create("writer", WRITERS, pushes + WRITERS)?;
    concurrent_writers(servers, "spread", urls.map(|urls| writers.spread(urls)), pushes).await
}

async fn concurrent_writers(
    servers: &Servers,
    scenario: &str,
    mut remotes: [Remote<'_>; 2],
    pushes: u32,
) -> anyhow::Result<Vec<Figure>> {
    // The first pushes open connections and fill caches.
    for remote in &mut remotes {
        remote.time_pushes(WRITERS).await?;
    }
    let per_round = pushes / ROUNDS;
    let mut elapsed = [Duration::ZERO; 2];
    let mut cpu = [Duration::ZERO; 2];
    for side in turns(ROUNDS) {
        let round = remotes[side].time_pushes(per_round);
        elapsed[side] += servers.metered(side, &mut cpu, round).await?;
    }
    try_join_all(remotes.iter().map(Remote::verify)).await?;

    let total = per_round * ROUNDS;
    let rates = elapsed.map(|time| per_second(total, time));
    Ok(vec![
        Figure::new(&format!("{scenario}: 16 writers, pushes/s"), rates),
        Figure::new(&format!("{scenario}: server CPU per push, ms"), per_request(cpu, total)),
    ])
}

fn per_request(cpu: [Duration; 2], requests: u32) -> [f64; 2] {
    cpu.map(|time| ms(time / requests))
}

async fn latency(servers: &Servers, samples: u32) -> anyhow::Result<Vec<Figure>> {
    let per_round = samples.div_ceil(ROUNDS);
    let total = per_round * ROUNDS;
    let writer = Writers::create("single", 1, total + 1)?;
    let mut remotes = servers.remotes(&writer);
    for remote in &mut remotes {
        remote.time_pushes(1).await?;
    }
    let mut latencies = [Vec::new(), Vec::new()];
    let mut cpu = [Duration::ZERO; 2];
    for side in turns(ROUNDS) {
        let round = async {
            for _ in 0..per_round {
                latencies[side].push(remotes[side].time_pushes(1).await?);
            }
            anyhow::Ok(())
        };
        servers.metered(side, &mut cpu, round).await?;
    }
    try_join_all(remotes.iter().map(Remote::verify)).await?;

    let medians = latencies.map(|times| percentile(&times, 50));
    Ok(vec![
        Figure::new("latency: one writer, median ms", medians),
        Figure::new("latency: server CPU per push, ms", per_request(cpu, total)),
    ])
}

/// Pushes to each remote in turn, and returns the median latencies in milliseconds.
async fn median_latencies<const N: usize>(
    mut remotes: [Remote<'_>; N],
    samples: u32,
) -> anyhow::Result<[f64; N]> {
    // The first push opens connections and fills caches.
    for remote in &mut remotes {
        remote.time_pushes(1).await?;
    }
    let started = Instant::now();
    let mut latencies = [const { Vec::new() }; N];
    for sample in 0..samples {
        if sample >= MIN_SAMPLES && started.elapsed() > SAMPLING_TIME {
            break;
        }
        for (remote, times) in remotes.iter_mut().zip(&mut latencies) {
            times.push(remote.time_pushes(1).await?);
        }
    }
    try_join_all(remotes.iter().map(Remote::verify)).await?;
    Ok(latencies.map(|times| percentile(&times, 50)))
}

async fn hidden_refs(servers: &Servers, sizes: Sizes) -> anyhow::Result<Vec<Figure>> {
    let (source, stock_url) = servers.stock.create("large", sizes.hidden_refs)?;
    let trued_url = servers.import("large", &source)?;
    servers.fleet.wait_until_idle().await?;
    let writer = Writers::create("single", 1, sizes.samples + 1)?;
    let urls = [&servers.urls[0], &servers.urls[1], &trued_url, &stock_url];
    let medians = median_latencies(urls.map(|url| writer.remote(url)), sizes.samples).await?;
    let few = [medians[0], medians[1]];
    let many = [medians[2], medians[3]];
    Ok(vec![
        Figure::new(&format!("hidden-refs: {FEW_REFS} refs, median ms"), few),
        Figure::new(&format!("hidden-refs: {} refs, median ms", sizes.hidden_refs), many),
        Figure::new("hidden-refs: many / few", [0, 1].map(|side| many[side] / few[side])),
    ])
}

async fn round_trip(servers: &Servers, sizes: Sizes) -> anyhow::Result<Vec<Figure>> {
    let mut proxies = Vec::new();
    for name in (1..=FILESERVERS).map(|number| format!("fs-{number}")) {
        let agent = servers.fleet.agent_address(&name)?;
        let proxy = DelayProxy::start(agent, ROUND_TRIP / 2).await?;
        let url = format!("https://{}", proxy.address);
        servers.fleet.cli(["fileserver", "set", &name, "--agent-url", &url])?;
        proxies.push(proxy);
    }
    // Also gives the router time to load the new URLs.
    servers.fleet.wait_until_idle().await?;
    let mut rates = Vec::new();
    for (prefix, count, pushes) in [("single", 1, sizes.samples), ("writer", WRITERS, sizes.pushes)]
    {
        let writers = Writers::create(prefix, count, pushes + count)?;
        let mut remote = writers.remote(&servers.urls[0]);
        // Opens the connections to the agents.
        remote.time_pushes(count).await?;
        rates.push(per_second(pushes, remote.time_pushes(pushes).await?));
        remote.verify().await?;
    }
    drop(proxies);
    Ok(vec![
        Figure::without_stock("round-trip: one writer, pushes/s", rates[0]),
        Figure::without_stock("round-trip: 16 writers, pushes/s", rates[1]),
        Figure::without_stock("round-trip: 16 writers / one", rates[1] / rates[0]),
    ])
}

/// Handles one repository at a time. Stock git runs locally, without a server.
fn repositories(fleet: &LocalFleet, count: u32) -> anyhow::Result<Vec<Figure>> {
    let sources = TempDir::new()?;
    let copies = TempDir::new()?;
    let names: Vec<_> = (0..count).map(|number| format!("small-{number}")).collect();
    for name in &names {
        create_repository(&sources.path().join(name), 0)?;
    }
    let rate_of = |operation: &dyn Fn(&str) -> anyhow::Result<String>| {
        let started = Instant::now();
        names.iter().try_for_each(|name| operation(name).map(drop))?;
        anyhow::Ok(per_second(count, started.elapsed()))
    };
    let started = Instant::now();
    let report = fleet.cli(["repo", "import", &sources.path().to_string_lossy()])?;
    let imports = per_second(count, started.elapsed());
    ensure!(report.lines().count() >= names.len(), "some repositories were skipped:\n{report}");
    let fsync = format!("core.fsync={}", stock::FSYNC);
    let clones = rate_of(&|name| {
        let clone = ["-c", &fsync, "clone", "-q", "--bare", "--no-local"];
        stdout_of(git(copies.path()).args(clone).arg(sources.path().join(name)).arg(name))
    })?;
    let creations = rate_of(&|name| fleet.cli(["repo", "create", &format!("new-{name}")]))?;
    let inits = rate_of(&|name| {
        stdout_of(git(copies.path()).args(["init", "-q", "--bare", &format!("new-{name}")]))
    })?;
    Ok(vec![
        Figure::new("repositories: imports/s (stock: git clone)", [imports, clones]),
        Figure::new("repositories: creations/s (stock: git init)", [creations, inits]),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_take_turns_at_going_first() {
        assert_eq!(turns(3).collect::<Vec<_>>(), [0, 1, 1, 0, 0, 1]);
    }

    #[tokio::test]
    async fn stock_server_serves_a_copy_with_a_bitmap_and_counts_its_cpu_time() {
        let server = StockServer::start().await.unwrap();
        let (source, _) = server.create("source", 1).unwrap();
        writers::add_data(&source, trued_model::ByteSize::kib(200)).unwrap();
        let (path, url) = server.copy("test", &source).unwrap();
        stdout_of(git(&path).args(["rev-list", "--test-bitmap", "data"])).unwrap();
        let copy = TempDir::new().unwrap();
        writers::run(git(copy.path()), &["clone", "-q", "--bare", &url, "."]).await.unwrap();
        let files = stdout_of(git(copy.path()).args(["ls-tree", "data"])).unwrap();
        assert_eq!(files.lines().count(), 1 + 4);
        assert!(server.cpu_time() > Duration::ZERO);
    }

    #[tokio::test]
    async fn stock_server_accepts_pushes_and_verification_detects_wrong_refs() {
        let server = StockServer::start().await.unwrap();
        let (path, url) = server.create("test", 12).unwrap();
        let writers = Writers::create("writer", 2, 3).unwrap();
        let mut remote = writers.remote(&url);
        remote.time_pushes(3).await.unwrap();
        // Three pushes by two writers create both branches.
        let refs = stdout_of(git(&path).arg("for-each-ref")).unwrap();
        assert_eq!(refs.lines().count(), 1 + 12 + 2);
        remote.verify().await.unwrap();
        stdout_of(git(&path).args(["update-ref", "refs/heads/writer-0", "main"])).unwrap();
        assert!(remote.verify().await.is_err());
    }
}
