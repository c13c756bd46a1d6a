//! Measures the rate and latency of `git push` on three replicas, beside one stock Git server.
//!
//! Each scenario starts a new fleet with `trued up` and a new stock server. Both receive the same
//! commits from the same clients. Clients and servers share the machine's CPUs.

mod delay;
mod stock;
pub(crate) mod writers;

use crate::herd::fleet::{LocalFleet, NAME, stdout_of};
use crate::herd::percentile;
use crate::{cpu, ms};
use anyhow::ensure;
use delay::DelayProxy;
use futures::future::try_join_all;
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};
use stock::StockServer;
use tempfile::TempDir;
use writers::{Remote, Writers, create_repository, git};

const FILESERVERS: u8 = 3;
const WRITERS: u32 = 16;
/// The `writers` scenario alternates between the servers, so that drift affects both equally.
const ROUNDS: u32 = 4;
const FEW_REFS: u32 = 10;
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// Time after which latency sampling stops early, once it has [`MIN_SAMPLES`].
const SAMPLING_TIME: Duration = Duration::from_secs(30);
const MIN_SAMPLES: u32 = 3;
/// `TMPFS_MAGIC` in statfs(2).
const TMPFS: rustix::fs::FsWord = 0x0102_1994;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Rate and server CPU time of 16 writers on their own branches.
    Writers,
    /// Median latency of one writer.
    Latency,
    /// Median latency with many hidden refs and with ten.
    HiddenRefs,
    /// Rates of 16 writers and of one, with a 20 ms round trip to the agents.
    RoundTrip,
    /// Rates in the first and last tenth of a long run of 16 writers.
    Sustained,
    /// Imports and creations of small repositories per second.
    Repositories,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Sizes {
    /// Pushes by 16 writers in the `writers` and `round-trip` scenarios.
    #[arg(long, default_value_t = 320, value_parser = clap::value_parser!(u32).range(64..=100_000))]
    #[arg(value_name = "N")]
    pub pushes: u32,
    /// Pushes by a single writer. Latency sampling stops early after 30 seconds.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub samples: u32,
    /// Hidden refs in the `hidden-refs` scenario.
    #[arg(long, default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000), value_name = "N")]
    pub hidden_refs: u32,
    /// Pushes in the `sustained` scenario.
    #[arg(long, default_value_t = 5_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(160..=1_000_000), value_name = "N")]
    pub sustained_pushes: u32,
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
    /// The target, such as `trued/stock >= 0.5`.
    pub target: Option<String>,
    /// Whether the target is met. `None` without a target.
    pub met: Option<bool>,
}

/// The limit that a target sets.
#[derive(Debug, Clone, Copy)]
enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Figure {
    pub(crate) fn new(name: &str, [trued, stock]: [f64; 2]) -> Self {
        Self { stock: Some(stock), ..Self::without_stock(name, trued) }
    }

    pub(crate) fn without_stock(name: &str, trued: f64) -> Self {
        Self { name: name.to_owned(), trued, stock: None, target: None, met: None }
    }

    /// Sets a target for trued's value.
    fn with_target(self, bound: Bound) -> Self {
        let value = self.trued;
        self.check("trued", value, bound)
    }

    /// Sets a target for trued's value divided by that of stock git.
    fn with_relative_target(self, bound: Bound) -> Self {
        let value = self.trued / self.stock.unwrap_or(f64::NAN);
        self.check("trued/stock", value, bound)
    }

    fn check(self, label: &str, value: f64, bound: Bound) -> Self {
        let (target, met) = match bound {
            Bound::AtLeast(limit) => (format!("{label} >= {limit}"), value >= limit),
            Bound::AtMost(limit) => (format!("{label} <= {limit}"), value <= limit),
        };
        Self { target: Some(target), met: Some(met), ..self }
    }
}

/// Returns whether the temporary directory is on tmpfs, where `fsync` costs nothing.
pub fn data_is_in_memory() -> bool {
    rustix::fs::statfs(std::env::temp_dir()).is_ok_and(|found| found.f_type == TMPFS)
}

/// Runs a scenario with the `trued` binary at `program`.
pub async fn measure(
    scenario: Scenario,
    program: &Path,
    sizes: Sizes,
) -> anyhow::Result<Vec<Figure>> {
    let servers = Servers::start(program).await?;
    match scenario {
        Scenario::Writers => concurrent_writers(&servers, sizes.pushes).await,
        Scenario::Latency => latency(&servers, sizes.samples).await,
        Scenario::HiddenRefs => hidden_refs(&servers, sizes).await,
        Scenario::RoundTrip => round_trip(&servers, sizes).await,
        Scenario::Sustained => sustained(&servers, sizes.sustained_pushes).await,
        Scenario::Repositories => repositories(&servers.fleet, sizes.repositories),
    }
}

/// A fleet and a stock server. Arrays of two values are in that order throughout this module.
struct Servers {
    fleet: LocalFleet,
    stock: StockServer,
    /// Clone URLs of a repository with one commit and [`FEW_REFS`] hidden refs.
    urls: [String; 2],
}

impl Servers {
    async fn start(program: &Path) -> anyhow::Result<Self> {
        let stock = StockServer::start().await?;
        let (source, stock_url) = stock.create(NAME, FEW_REFS)?;
        let settings = [("TRUED_ROUTER__HIDE_REFS", stock::HIDDEN_REFS)];
        let fleet = LocalFleet::start_with(program, &source, FILESERVERS, &settings).await?;
        let urls = [fleet.repository_field(NAME, "/clone_url")?, stock_url];
        Ok(Self { fleet, stock, urls })
    }

    fn remotes<'a>(&self, writers: &'a Writers) -> [Remote<'a>; 2] {
        self.urls.each_ref().map(|url| writers.remote(url))
    }
}

pub(crate) fn per_second(count: u32, time: Duration) -> f64 {
    f64::from(count) / time.as_secs_f64()
}

async fn concurrent_writers(servers: &Servers, pushes: u32) -> anyhow::Result<Vec<Figure>> {
    let per_round = pushes / ROUNDS;
    let total = per_round * ROUNDS;
    let writers = Writers::create("writer", WRITERS, pushes)?;
    let mut remotes = servers.remotes(&writers);
    let mut elapsed = [Duration::ZERO; 2];
    let mut local_cpu = [Duration::ZERO; 2];
    let mut fleet_cpu = Duration::ZERO;
    for round in 0..ROUNDS {
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            let fleet_before = servers.fleet.cpu_time();
            let local_before = cpu::own_and_reaped_cpu_time();
            elapsed[side] += remotes[side].time_pushes(per_round).await?;
            local_cpu[side] += cpu::own_and_reaped_cpu_time().saturating_sub(local_before);
            if side == 0 {
                fleet_cpu += servers.fleet.cpu_time().saturating_sub(fleet_before);
            }
        }
    }
    try_join_all(remotes.iter().map(Remote::verify)).await?;
    // This process runs the clients of both sides, and the stock server.
    let server_cpu = [fleet_cpu, local_cpu[1].saturating_sub(local_cpu[0])];
    Ok(vec![
        Figure::new("writers: 16 writers, pushes/s", elapsed.map(|time| per_second(total, time)))
            .with_relative_target(Bound::AtLeast(0.5)),
        Figure::new("writers: server CPU per push, ms", server_cpu.map(|time| ms(time / total))),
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

async fn latency(servers: &Servers, samples: u32) -> anyhow::Result<Vec<Figure>> {
    let writer = Writers::create("single", 1, samples + 1)?;
    let medians = median_latencies(servers.remotes(&writer), samples).await?;
    let figure = Figure::new("latency: one writer, median ms", medians);
    Ok(vec![figure.with_relative_target(Bound::AtMost(1.3))])
}

async fn hidden_refs(servers: &Servers, sizes: Sizes) -> anyhow::Result<Vec<Figure>> {
    let (source, stock_url) = servers.stock.create("large", sizes.hidden_refs)?;
    servers.fleet.cli(["repo", "import", "--name", "large", &source.to_string_lossy()])?;
    servers.fleet.wait_until_idle().await?;
    let trued_url = servers.fleet.repository_field("large", "/clone_url")?;
    let writer = Writers::create("single", 1, sizes.samples + 1)?;
    let urls = [&servers.urls[0], &servers.urls[1], &trued_url, &stock_url];
    let medians = median_latencies(urls.map(|url| writer.remote(url)), sizes.samples).await?;
    let few = [medians[0], medians[1]];
    let many = [medians[2], medians[3]];
    Ok(vec![
        Figure::new(&format!("hidden-refs: {FEW_REFS} refs, median ms"), few),
        Figure::new(&format!("hidden-refs: {} refs, median ms", sizes.hidden_refs), many),
        Figure::new("hidden-refs: many / few", [0, 1].map(|side| many[side] / few[side]))
            .with_target(Bound::AtMost(3.0)),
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
        Figure::without_stock("round-trip: 16 writers / one", rates[1] / rates[0])
            .with_target(Bound::AtLeast(4.0)),
    ])
}

async fn sustained(servers: &Servers, pushes: u32) -> anyhow::Result<Vec<Figure>> {
    let window = pushes / 10;
    let writers = Writers::create("writer", WRITERS, pushes)?;
    let mut first = [0.0; 2];
    let mut last = [0.0; 2];
    for (side, mut remote) in servers.remotes(&writers).into_iter().enumerate() {
        first[side] = per_second(window, remote.time_pushes(window).await?);
        remote.time_pushes(pushes - 2 * window).await?;
        last[side] = per_second(window, remote.time_pushes(window).await?);
        remote.verify().await?;
        // Repacking must not slow down the other side.
        servers.fleet.wait_until_idle().await?;
    }
    Ok(vec![
        Figure::new(&format!("sustained: first {window} of {pushes}, pushes/s"), first),
        Figure::new(&format!("sustained: last {window} of {pushes}, pushes/s"), last),
        Figure::new("sustained: last / first", [0, 1].map(|side| last[side] / first[side]))
            .with_target(Bound::AtLeast(0.8)),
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
    fn checks_targets_against_the_value_or_the_ratio() {
        let figure = || Figure::new("rate", [10.0, 40.0]);
        assert_eq!(figure().with_relative_target(Bound::AtLeast(0.5)).met, Some(false));
        assert_eq!(figure().with_relative_target(Bound::AtMost(0.5)).met, Some(true));
        assert_eq!(figure().with_target(Bound::AtLeast(0.5)).met, Some(true));
        assert_eq!(figure().with_target(Bound::AtMost(0.5)).met, Some(false));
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
