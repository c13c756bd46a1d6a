//! Measures SSH, hedged ref listings and the routing map on fleets started with `trued up`.

mod openssh;

use crate::herd::client::FetchClient;
use crate::herd::fleet::{LocalFleet, NAME, stdout_of};
use crate::herd::{Measurement, percentile};
use crate::meter::ratio;
use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use openssh::{SshClient, Sshd};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

const NO_CACHE: (&str, &str) = ("TRUED_FETCH_CACHE__MAX_SIZE", "0");
const CLONES: usize = 9;
const BLOB_SIZE: u64 = 8 << 20;
const HEALTHY_LISTINGS: u32 = 2_000;
const FROZEN_LISTINGS: u32 = 200;
const LISTING_INTERVAL: Duration = Duration::from_millis(5);
const HOT_REPOSITORIES: usize = 20;
const MAP_READS: u32 = 5_000;
const MAP_INTERVAL: Duration = Duration::from_millis(2);
const HEDGES: &str = "trued_router_read_hedges_total";
const SQL_LOOKUPS: &str = r#"trued_router_route_lookups_total{source="sql"}"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Duration of a clone over SSH, compared with OpenSSH's server and stock git.
    Clone,
    /// Memory growth of the router during a large push and clone over SSH.
    Memory,
    /// Share of hedged ref listings, and their latency while the preferred agent is frozen.
    Hedge,
    /// SQL lookups for hot repositories, with and without the routing map.
    Map,
}

/// The inputs of all scenarios.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// The `trued` binary.
    pub program: &'a Path,
    /// The repository, of which a copy is served.
    pub repository: &'a Path,
    /// Mebibytes that [`Scenario::Memory`] sends each way.
    pub size_mib: u32,
    /// The Redis server for [`Scenario::Map`].
    pub redis_url: &'a str,
}

impl Inputs<'_> {
    async fn start(self, fileservers: u8, settings: &[(&str, &str)]) -> anyhow::Result<LocalFleet> {
        LocalFleet::start_with(self.program, self.repository, fileservers, settings).await
    }
}

pub async fn measure(scenario: Scenario, inputs: Inputs<'_>) -> anyhow::Result<Vec<Measurement>> {
    match scenario {
        Scenario::Clone => clone(inputs).await,
        Scenario::Memory => memory(inputs).await,
        Scenario::Hedge => hedge(inputs).await,
        Scenario::Map => map(inputs).await,
    }
}

/// Generates a key that may write to the repository `name`.
fn register_key(fleet: &LocalFleet, name: &str) -> anyhow::Result<SshClient> {
    let client = SshClient::generate()?;
    fleet.cli(["ssh-key", "add", "bench", &client.public_key(), "--write", name])?;
    Ok(client)
}

async fn clone(inputs: Inputs<'_>) -> anyhow::Result<Vec<Measurement>> {
    let fleet = inputs.start(3, &[NO_CACHE]).await?;
    let client = register_key(&fleet, NAME)?;
    let sshd = Sshd::start(&client).await?;
    // Stock git serves a replica, so that both servers read the same packs and bitmaps.
    let replica = fleet.repository_field(NAME, "/replicas/0/path")?;
    let urls = [
        fleet.repository_field(NAME, "/ssh_url")?,
        format!("ssh://127.0.0.1:{}{replica}", sshd.port),
    ];
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..=CLONES {
        // Alternate the order, so that drift affects both sides equally.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            times[side].push(client.time_clone(&urls[side])?);
        }
    }
    // The first round warms the page cache.
    let [trued, stock] = times.map(|times| percentile(&times[1..], 50));
    let name = "clone: median, ms (off: sshd with stock git)";
    Ok(vec![Measurement::new(name, trued, Some(stock), "on/off <= 1.1")])
}

/// Creates a bare repository whose branch `main` has at least `bytes` of incompressible files.
fn generate_repository(client: &SshClient, path: &Path, bytes: u64) -> anyhow::Result<()> {
    stdout_of(client.git(path).args(["init", "-q", "--bare", "-b", "main"]))?;
    // Disable compression and the search for deltas.
    stdout_of(client.git(path).args(["config", "core.compression", "0"]))?;
    stdout_of(client.git(path).args(["config", "core.bigFileThreshold", "1m"]))?;
    let mut import =
        client.git(path).args(["fast-import", "--quiet"]).stdin(Stdio::piped()).spawn()?;
    let mut input = import.stdin.take().context("git fast-import has no input")?;
    let mut noise = blake3::Hasher::new().finalize_xof();
    writeln!(input, "commit refs/heads/main\ncommitter bench <bench@example.org> 1 +0000\ndata 0")?;
    for file in 0..bytes.div_ceil(BLOB_SIZE) {
        writeln!(input, "M 100644 inline {file}\ndata {BLOB_SIZE}")?;
        std::io::copy(&mut (&mut noise).take(BLOB_SIZE), &mut input)?;
    }
    drop(input);
    ensure!(import.wait()?.success(), "git fast-import failed");
    Ok(())
}

async fn memory(inputs: Inputs<'_>) -> anyhow::Result<Vec<Measurement>> {
    let fleet = inputs.start(1, &[NO_CACHE]).await?;
    fleet.cli(["repo", "create", "large", "--replicas", "1"])?;
    let client = register_key(&fleet, "large")?;
    let source = tempfile::tempdir()?;
    let url = fleet.repository_field("large", "/ssh_url")?;
    generate_repository(&client, source.path(), u64::from(inputs.size_mib) << 20)?;
    let router = fleet.reset_peak_memory()?.swap_remove(0);
    let growth = |operations: &str| {
        let name =
            format!("memory: growth of router, {operations} of {} MiB, MiB", inputs.size_mib);
        let mebibytes = ratio(router.peak_growth().as_i64(), 1 << 20);
        Measurement::new(&name, mebibytes, None, "on <= 64")
    };
    stdout_of(client.git(source.path()).args(["push", "-q", &url, "main"]))?;
    let push = growth("push");
    drop(source);
    client.time_clone(&url)?;
    Ok(vec![push, growth("push and clone")])
}

/// Starts a listing every `interval` without waiting for responses. Returns the latencies.
async fn list_refs(
    clients: &[FetchClient],
    count: u32,
    interval: Duration,
) -> anyhow::Result<Vec<Duration>> {
    let listings = (0..count).zip(clients.iter().cycle()).map(|(index, client)| async move {
        tokio::time::sleep(interval * index).await;
        let started = Instant::now();
        client.list_refs().await?;
        anyhow::Ok(started.elapsed())
    });
    try_join_all(listings).await
}

/// A process that is stopped until this value is dropped.
struct FrozenProcess(Pid);

impl FrozenProcess {
    fn new(pid: Pid) -> anyhow::Result<Self> {
        kill_process(pid, Signal::STOP)?;
        Ok(Self(pid))
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

async fn hedge(inputs: Inputs<'_>) -> anyhow::Result<Vec<Measurement>> {
    let fleet = inputs.start(3, &[]).await?;
    let clients = [fleet.client("hedge", 1).await?];
    let healthy = list_refs(&clients, HEALTHY_LISTINGS, LISTING_INTERVAL).await?;
    let share = 100.0 * fleet.metric(HEDGES).await? / f64::from(HEALTHY_LISTINGS);
    let _frozen = FrozenProcess::new(fleet.busiest_agent()?)?;
    let frozen = list_refs(&clients, FROZEN_LISTINGS, LISTING_INTERVAL * 4).await?;
    Ok([
        ("hedge: hedged listings when healthy, %", share, "on <= 2"),
        ("hedge: p99 when healthy, ms", percentile(&healthy, 99), ""),
        ("hedge: p50 with a frozen agent, ms", percentile(&frozen, 50), ""),
        ("hedge: maximum with a frozen agent, ms", percentile(&frozen, 100), "on <= 300"),
    ]
    .map(|(name, value, target)| Measurement::new(name, value, None, target))
    .into())
}

async fn map(inputs: Inputs<'_>) -> anyhow::Result<Vec<Measurement>> {
    let enabled = [("TRUED_REDIS__URL", inputs.redis_url), ("TRUED_REDIS__ROUTING_MAP", "true")];
    let mut lookups = [0.0; 2];
    let mut latency = [0.0; 2];
    for (side, settings) in [enabled.as_slice(), &[]].into_iter().enumerate() {
        let fleet = inputs.start(1, settings).await?;
        let client = fleet.client("map", 1).await?;
        let mut clients = Vec::new();
        for name in (0..HOT_REPOSITORIES).map(|number| format!("hot-{number}")) {
            fleet.cli(["repo", "create", &name, "--replicas", "1"])?;
            clients.push(client.with_url(fleet.repository_field(&name, "/clone_url")?));
        }
        list_refs(&clients, 100, MAP_INTERVAL * 10).await?;
        let before = fleet.metric(SQL_LOOKUPS).await?;
        latency[side] = percentile(&list_refs(&clients, MAP_READS, MAP_INTERVAL).await?, 50);
        lookups[side] = fleet.metric(SQL_LOOKUPS).await? - before;
    }
    let name = format!("map: SQL lookups for {MAP_READS} listings");
    Ok(vec![
        Measurement::new(&name, lookups[0], Some(lookups[1]), "on/off <= 0.05"),
        Measurement::new("map: p50, ms", latency[0], Some(latency[1]), ""),
    ])
}
