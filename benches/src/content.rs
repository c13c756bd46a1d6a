//! Measures file reads and commits through the content API, and what branch rules add to a push.
//!
//! Rules belong to a whole fleet, so there are two fleets, of which one has no rules. That one also
//! serves the reads and commits. Whatever is compared takes turns, with one request at a time.

mod files;
mod server;

use crate::herd::fleet::{LocalFleet, stdout_of};
use crate::herd::percentile;
use crate::ms;
use crate::pushes::writers::{Writers, create_repository, git};
use crate::pushes::{Figure, SETTLE_TIME, turns};
use anyhow::ensure;
use server::Server;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Turns that each side of a comparison gets. Counts are rounded up to a multiple of it.
const ROUNDS: u32 = 20;
/// Cached reads per uncached one. They are short, and the CPU clock has a resolution of 10 ms.
const CACHED_READS: u32 = 5;
/// Reads that open connections and fill the cache of every replica.
const WARM_UP_READS: u32 = 30;
const IDLE_TIME: Duration = Duration::from_secs(2);
/// Name of the rule that protects the pushed branch.
const PROTECTING_RULE: &str = "pushed-branch";

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ContentSizes {
    /// Uncached file reads. There are five times as many cached ones.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub reads: u32,
    /// One-file commits through the API, and pushes to compare them with.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub commits: u32,
    /// Pushes with branch rules, and without.
    #[arg(long, default_value_t = 160, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub pushes: u32,
    /// Branch rules. All select the repository, and one protects the pushed branch.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[arg(value_name = "N")]
    pub rules: u32,
}

/// The samples of one kind of request.
#[derive(Debug, Default)]
struct Cost {
    latencies: Vec<Duration>,
    /// Total for all samples.
    cpu: Duration,
}

impl Cost {
    /// Makes `count` requests, each of which returns its latency.
    async fn add_round(
        &mut self,
        fleet: &LocalFleet,
        count: u32,
        mut request: impl AsyncFnMut() -> anyhow::Result<Duration>,
    ) -> anyhow::Result<()> {
        let before = fleet.cpu_time();
        for _ in 0..count {
            self.latencies.push(request().await?);
        }
        tokio::time::sleep(SETTLE_TIME).await;
        self.cpu += fleet.cpu_time().saturating_sub(before);
        Ok(())
    }

    fn median_ms(&self) -> f64 {
        percentile(&self.latencies, 50)
    }

    fn mean_cpu_ms(&self) -> f64 {
        ms(self.cpu) / f64::from(u32::try_from(self.latencies.len()).unwrap_or(u32::MAX))
    }
}

/// Runs every comparison with the `trued` binary at `program`.
pub async fn measure(program: &Path, sizes: ContentSizes) -> anyhow::Result<Vec<Figure>> {
    let directory = TempDir::new()?;
    let source = directory.path().join("source");
    create_repository(&source, 0)?;
    files::add(&source, sizes.reads.next_multiple_of(ROUNDS))?;
    let plain = Server::start(program, &source).await?;
    let protected = Server::start(program, &source).await?;

    // This comes first, while both fleets have the same history.
    let rules = branch_rules([&plain, &protected], &source, sizes).await?;
    drop(protected);
    let mut figures = reads(&plain, &source, sizes.reads).await?;
    figures.extend(commits(&plain, sizes.commits).await?);
    figures.extend(rules);
    figures.push(idle(&plain.fleet).await);
    Ok(figures)
}

async fn reads(server: &Server, source: &Path, count: u32) -> anyhow::Result<Vec<Figure>> {
    let per_round = count.div_ceil(ROUNDS);
    for _ in 0..WARM_UP_READS {
        server.time_read(0).await?;
    }
    let mut cached = Cost::default();
    let mut uncached = Cost::default();
    let mut stock = Cost::default();
    // Each side reads the remaining files once, so the cache never has the answer.
    let mut last_file = [0; 2];
    for side in turns(ROUNDS) {
        let file = &mut last_file[side];
        if side == 0 {
            let read_same = async || server.time_read(0).await;
            cached.add_round(&server.fleet, per_round * CACHED_READS, read_same).await?;
            let read_next = async || {
                *file += 1;
                server.time_read(*file).await
            };
            uncached.add_round(&server.fleet, per_round, read_next).await?;
        } else {
            for _ in 0..per_round {
                *file += 1;
                stock.latencies.push(files::time_cat_file(source, *file, &mut stock.cpu)?);
            }
        }
    }
    let beside_stock = |name: &str, cost: &Cost| {
        [
            Figure::new(&format!("{name}, median ms"), [cost.median_ms(), stock.median_ms()]),
            Figure::new(
                &format!("{name}, server CPU ms"),
                [cost.mean_cpu_ms(), stock.mean_cpu_ms()],
            ),
        ]
    };
    let mut figures = Vec::from(beside_stock("read: cached", &cached));
    figures.extend(beside_stock("read: uncached", &uncached));
    Ok(figures)
}

async fn commits(server: &Server, count: u32) -> anyhow::Result<Vec<Figure>> {
    let per_round = count.div_ceil(ROUNDS);
    let writer = Writers::create("single", 1, per_round * ROUNDS + 1)?;
    let mut remote = writer.remote(&server.clone_url);
    remote.time_pushes(1).await?;
    let mut number = 0;
    server.time_commit(number).await?;
    let mut pushed = Cost::default();
    let mut committed = Cost::default();
    for side in turns(ROUNDS) {
        if side == 0 {
            pushed
                .add_round(&server.fleet, per_round, async || remote.time_pushes(1).await)
                .await?;
        } else {
            let commit = async || {
                number += 1;
                server.time_commit(number).await
            };
            committed.add_round(&server.fleet, per_round, commit).await?;
        }
    }
    remote.verify().await?;
    server.verify_commit(number).await?;
    Ok(compare("commit", ["git push", "API"], &[pushed, committed]))
}

/// Adds rules to the second server, and pushes the same commits to both.
async fn branch_rules(
    servers: [&Server; 2],
    source: &Path,
    sizes: ContentSizes,
) -> anyhow::Result<Vec<Figure>> {
    let protected = servers[1];
    for name in (1..sizes.rules).map(|number| format!("release-{number}")) {
        protected.fleet.cli(["branch-rule", "set", &name, "--branch", &format!("{name}/*")])?;
    }
    protected.fleet.cli(["branch-rule", "set", PROTECTING_RULE, "--branch", "guarded-0"])?;
    tokio::try_join!(servers[0].fleet.wait_until_idle(), protected.fleet.wait_until_idle())?;

    let per_round = sizes.pushes.div_ceil(ROUNDS);
    let writer = Writers::create("guarded", 1, per_round * ROUNDS + 1)?;
    let mut remotes = servers.map(|server| writer.remote(&server.clone_url));
    for remote in &mut remotes {
        remote.time_pushes(1).await?;
    }
    let mut costs = [Cost::default(), Cost::default()];
    for side in turns(ROUNDS) {
        let remote = &mut remotes[side];
        let push = async || remote.time_pushes(1).await;
        costs[side].add_round(&servers[side].fleet, per_round, push).await?;
    }

    let deletion = stdout_of(git(source).args(["push", &protected.clone_url, ":guarded-0"]));
    ensure!(
        deletion.as_ref().is_err_and(|error| error.to_string().contains(PROTECTING_RULE)),
        "the rule did not protect the pushed branch from deletion: {deletion:?}"
    );
    for remote in &remotes {
        remote.verify().await?;
    }
    Ok(compare("rules", ["push without", &format!("push with {}", sizes.rules)], &costs))
}

/// Returns both costs, and by how much the second exceeds the first.
fn compare(scenario: &str, names: [&str; 2], costs: &[Cost; 2]) -> Vec<Figure> {
    let medians = costs.each_ref().map(Cost::median_ms);
    let cpu = costs.each_ref().map(Cost::mean_cpu_ms);
    let mut figures = Vec::new();
    for (unit, [first, second]) in [("median ms", medians), ("server CPU ms", cpu)] {
        let rows = [(names[0], first), (names[1], second), ("difference", second - first)];
        for (name, value) in rows {
            figures.push(Figure::without_stock(&format!("{scenario}: {name}, {unit}"), value));
        }
    }
    figures
}

/// Measures the background work, which the other CPU times include.
async fn idle(fleet: &LocalFleet) -> Figure {
    let started = Instant::now();
    let before = fleet.cpu_time();
    tokio::time::sleep(IDLE_TIME).await;
    let rate = ms(fleet.cpu_time().saturating_sub(before)) / started.elapsed().as_secs_f64();
    Figure::without_stock("idle: server CPU ms/s", rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_subtracts_the_first_cost_per_request() {
        let cost = |latencies: [u64; 3], cpu: u64| Cost {
            latencies: latencies.map(Duration::from_secs).to_vec(),
            cpu: Duration::from_secs(cpu),
        };
        let figures = compare("test", ["a", "b"], &[cost([9, 1, 5], 6), cost([4, 4, 4], 9)]);
        let values: Vec<_> = figures.iter().map(|figure| figure.trued.to_string()).collect();
        assert_eq!(values, ["5000", "4000", "-1000", "2000", "3000", "1000"]);
        assert_eq!(figures[5].name, "test: difference, server CPU ms");
    }
}
