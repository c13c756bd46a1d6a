//! Measures the fetch cache and admission control on real processes and a real repository.
//!
//! Each scenario starts new fleets with `trued up`: one with the default settings ("on") and one
//! without the cache and admission control ("off"). Server CPU time is that of all of a fleet's
//! processes, including git and the otherwise idle controller.

pub(crate) mod client;
pub(crate) mod fleet;

use crate::meter::ratio;
use crate::ms;
use client::{Depth, FetchClient};
use fleet::{Features, LocalFleet};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

const HERD_FETCHES: usize = 200;
const HERD_CONCURRENCY: usize = 50;
const SHALLOW_MISSES: u32 = 60;
const CLONE_MISSES: u32 = 20;
const HEAVY_FETCHES: usize = 100;
const ISOLATION_ROUNDS: usize = 3;
const IDLE_SAMPLES: usize = 15;
/// Pause between the light user's fetches, which keeps that user within its quota.
const LIGHT_PAUSE: Duration = Duration::from_secs(2);
const MEMORY_FETCHES: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Server CPU time of 200 identical depth-1 fetches, 50 at a time.
    Herd,
    /// Server CPU time of sequential fetches that miss the cache.
    Miss,
    /// One user's latency while another runs 100 uncacheable fetches at once.
    Isolation,
    /// Memory growth under 500 concurrent identical fetches.
    Memory,
}

/// One result. Its name includes the unit.
#[derive(Debug, Serialize)]
pub struct Measurement {
    pub name: String,
    /// The value with the measured feature enabled.
    pub on: f64,
    /// The value without that feature, if measured.
    pub off: Option<f64>,
    /// The target, or an empty string.
    pub target: &'static str,
}

impl Measurement {
    pub(crate) fn new(name: &str, on: f64, off: Option<f64>, target: &'static str) -> Self {
        Self { name: name.to_owned(), on, off, target }
    }
}

/// Runs a scenario with the `trued` binary at `program`, on a copy of `repository`.
pub async fn measure(
    scenario: Scenario,
    program: &Path,
    repository: &Path,
) -> anyhow::Result<Vec<Measurement>> {
    // Each agent assumes that it has the machine's CPUs to itself, so several agents on one machine
    // would admit several times too much.
    let fileservers = if scenario == Scenario::Isolation { 1 } else { 3 };
    let start = |features| LocalFleet::start(program, repository, fileservers, features);
    let on = start(Features::On).await?;
    match scenario {
        Scenario::Herd => herd([&on, &start(Features::Off).await?]).await,
        Scenario::Miss => miss([&on, &start(Features::Off).await?]).await,
        Scenario::Isolation => isolation([&on, &start(Features::Off).await?]).await,
        Scenario::Memory => memory(&on).await,
    }
}

async fn herd(fleets: [&LocalFleet; 2]) -> anyhow::Result<Vec<Measurement>> {
    let mut cpu = [0.0; 2];
    let mut elapsed = [0.0; 2];
    for (side, fleet) in fleets.into_iter().enumerate() {
        let client = fleet.client("herd", 1).await?;
        let before = fleet.cpu_time();
        let started = Instant::now();
        stream::iter(0..HERD_FETCHES)
            .map(|_| client.shallow_clone())
            .buffer_unordered(HERD_CONCURRENCY)
            .try_collect::<()>()
            .await?;
        elapsed[side] = ms(started.elapsed());
        cpu[side] = ms(fleet.cpu_time().saturating_sub(before));
    }
    Ok(vec![
        Measurement::new("herd: server CPU, ms", cpu[0], Some(cpu[1]), "on/off <= 0.05"),
        Measurement::new("herd: duration, ms", elapsed[0], Some(elapsed[1]), ""),
    ])
}

/// Sends only the request for the pack, because cached ref listings would hide the cost of a miss.
async fn miss(fleets: [&LocalFleet; 2]) -> anyhow::Result<Vec<Measurement>> {
    let clients = [fleets[0].client("miss", 1).await?, fleets[1].client("miss", 1).await?];
    let mut results = Vec::new();
    for (name, depth, count) in [
        ("miss: server CPU per depth-1 fetch, ms", Depth::One, SHALLOW_MISSES),
        ("miss: server CPU per full clone, ms", Depth::Full, CLONE_MISSES),
    ] {
        let before = fleets.map(LocalFleet::cpu_time);
        for round in 0..count {
            // Alternate the order, so that drift affects both sides equally.
            for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                clients[side].uncacheable_fetch(depth).await?;
            }
        }
        let [on, off] =
            [0, 1].map(|side| ms(fleets[side].cpu_time().saturating_sub(before[side]) / count));
        results.push(Measurement::new(name, on, Some(off), "on/off <= 1.05"));
    }
    Ok(results)
}

/// The clients and results of the isolation scenario on one fleet.
struct IsolationRun {
    heavy: FetchClient,
    light: FetchClient,
    idle_latencies: Vec<Duration>,
    busy_latencies: Vec<Duration>,
    heavy_durations: Vec<Duration>,
}

impl IsolationRun {
    /// Creates both users and measures the light user's idle latency.
    async fn start(fleet: &LocalFleet) -> anyhow::Result<Self> {
        let heavy = fleet.client("heavy", 1).await?;
        let light = fleet.client("light", 2).await?;
        // Warms the page cache and the cost model.
        heavy.uncacheable_fetch(Depth::One).await?;
        let mut idle_latencies = Vec::new();
        for _ in 0..IDLE_SAMPLES {
            idle_latencies.push(light.uncacheable_fetch(Depth::One).await?);
        }
        Ok(Self {
            heavy,
            light,
            idle_latencies,
            busy_latencies: Vec::new(),
            heavy_durations: Vec::new(),
        })
    }

    async fn round(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        let finished = tokio_util::sync::CancellationToken::new();
        let heavy = async {
            let fetches = (0..HEAVY_FETCHES).map(|_| self.heavy.uncacheable_fetch(Depth::One));
            try_join_all(fetches).await?;
            finished.cancel();
            self.heavy_durations.push(started.elapsed());
            anyhow::Ok(())
        };
        let light = async {
            // The first sample competes with the arrival of the heavy user's requests.
            let mut pause = LIGHT_PAUSE / 10;
            while finished.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
                self.busy_latencies.push(self.light.uncacheable_fetch(Depth::One).await?);
                pause = LIGHT_PAUSE;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(heavy, light).map(drop)
    }
}

async fn isolation(fleets: [&LocalFleet; 2]) -> anyhow::Result<Vec<Measurement>> {
    let mut on = IsolationRun::start(fleets[0]).await?;
    let mut off = IsolationRun::start(fleets[1]).await?;
    for _ in 0..ISOLATION_ROUNDS {
        on.round().await?;
        off.round().await?;
    }
    let compare = |name: &str, value: fn(&IsolationRun) -> f64, target| {
        Measurement::new(&format!("isolation: {name}"), value(&on), Some(value(&off)), target)
    };
    let samples = format!("{} and {} samples", on.busy_latencies.len(), off.busy_latencies.len());
    Ok(vec![
        compare("light p95 when idle, ms", |run| percentile(&run.idle_latencies, 95), ""),
        compare("light p50 under load, ms", |run| percentile(&run.busy_latencies, 50), ""),
        compare(
            &format!("light p95 under load, ms ({samples})"),
            |run| percentile(&run.busy_latencies, 95),
            "",
        ),
        compare(
            "light p95, load / idle",
            |run| percentile(&run.busy_latencies, 95) / percentile(&run.idle_latencies, 95),
            "on <= 3",
        ),
        compare(
            "100 heavy fetches, median ms",
            |run| percentile(&run.heavy_durations, 50),
            "on/off <= 1.2",
        ),
    ])
}

/// Opens all responses before reading any, so that they are concurrent and their buffers fill.
async fn memory(fleet: &LocalFleet) -> anyhow::Result<Vec<Measurement>> {
    let client = fleet.client("memory", 1).await?;
    let before = fleet.reset_peak_memory()?;
    let mut results = Vec::new();
    for (kind, depth) in [("depth-1 fetches", Depth::One), ("full clones", Depth::Full)] {
        let requests = (0..MEMORY_FETCHES).map(|_| client.request_pack(depth, None));
        try_join_all(try_join_all(requests).await?.into_iter().map(client::discard_pack)).await?;
        for (index, process) in before.iter().enumerate() {
            let role = if index == 0 { "router".to_owned() } else { format!("agent {index}") };
            let name = format!("memory: growth of {role}, {kind}, MiB");
            let growth = ratio(process.peak_growth().as_i64(), 1 << 20);
            results.push(Measurement::new(&name, growth, None, "on <= 100"));
        }
    }
    Ok(results)
}

/// Returns a nearest-rank percentile in milliseconds, or 0 without samples.
pub(crate) fn percentile(times: &[Duration], percent: usize) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied().map_or(0.0, ms)
}
