//! Measures forks of a small and a large repository, and clones of a fork beside its parent.

use crate::herd::fleet::{LocalFleet, stdout_of};
use crate::herd::percentile;
use crate::ms;
use crate::pushes::writers::{Writers, add_data, git};
use crate::pushes::{Figure, turns};
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use trued_model::ByteSize;

/// With `main`, a source has ten refs. The large one also has the branch with its data.
const TAGS: u32 = 9;
/// Clones of the parent, and of the fork.
const CLONES: u32 = 6;

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ForkSizes {
    /// Warm forks of each repository.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub forks: u32,
    /// Incompressible data that the large repository adds to the history, in MiB.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..=4_096))]
    #[arg(value_name = "N")]
    pub size_mib: u64,
}

/// Measures the `trued` binary at `program` with the history of `HEAD` in `repository`.
pub async fn measure(
    program: &Path,
    repository: &Path,
    sizes: ForkSizes,
) -> anyhow::Result<Vec<Figure>> {
    let directory = TempDir::new()?;
    let source = directory.path().join("source");
    copy_history(repository, &source)?;
    // The cache would answer all clones but the first.
    let fleet =
        LocalFleet::start_empty(program, 3, &[("TRUED_FETCH_CACHE__MAX_SIZE", "0")]).await?;
    let path = source.to_string_lossy();
    fleet.cli(["repo", "import", "--name", "small", &path])?;
    add_data(&source, ByteSize::mib(sizes.size_mib))?;
    fleet.cli(["repo", "import", "--name", "large", &path])?;

    let mut figures = Vec::new();
    for parent in ["small", "large"] {
        fleet.wait_until_idle().await?;
        figures.extend(forks(&fleet, parent, sizes.forks)?);
        figures.extend(clones(&fleet, parent, &directory.path().join("clone")).await?);
    }
    Ok(figures)
}

fn copy_history(repository: &Path, copy: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(copy)?;
    stdout_of(git(copy).args(["init", "-q", "--bare", "-b", "main"]))?;
    let mut fetch = git(copy);
    fetch.args(["fetch", "-q", "--no-tags"]).arg(repository.canonicalize()?);
    stdout_of(fetch.arg("HEAD:refs/heads/main"))?;
    for number in 0..TAGS {
        stdout_of(git(copy).args(["tag", &format!("v{number}"), "main"]))?;
    }
    Ok(())
}

/// Creates `PARENT-0`, which builds the base, and `count` more forks.
fn forks(fleet: &LocalFleet, parent: &str, count: u32) -> anyhow::Result<[Figure; 4]> {
    let time = |arguments: &[&str]| -> anyhow::Result<Duration> {
        let started = Instant::now();
        fleet.cli(arguments)?;
        Ok(started.elapsed())
    };
    let cold = time(&["repo", "fork", parent, &format!("{parent}-0")])?;
    let mut warm = Vec::new();
    let mut shows = Vec::new();
    for number in 1..=count {
        warm.push(time(&["repo", "fork", parent, &format!("{parent}-{number}")])?);
        shows.push(time(&["repo", "show", parent])?);
    }
    let figure = |name: &str, value| Figure::without_stock(&format!("{parent}: {name}"), value);
    Ok([
        figure("cold fork, ms", ms(cold)),
        figure("warm fork, median ms", percentile(&warm, 50)),
        figure("warm fork, p95 ms", percentile(&warm, 95)),
        figure("`repo show`, median ms", percentile(&shows, 50)),
    ])
}

/// Clones the parent and its first fork in turns, after pushing the same commit to both.
async fn clones(fleet: &LocalFleet, parent: &str, copy: &Path) -> anyhow::Result<[Figure; 4]> {
    let writer = Writers::create("edit", 1, 1)?;
    let mut remotes = Vec::new();
    for name in [parent.to_owned(), format!("{parent}-0")] {
        let mut remote = writer.remote(&fleet.repository_field(&name, "/clone_url")?);
        remote.time_pushes(1).await?;
        remotes.push(remote);
    }
    fleet.wait_until_idle().await?;

    let mut latencies = [Vec::new(), Vec::new()];
    let mut cpu = [Duration::ZERO; 2];
    for side in turns(CLONES) {
        let before = fleet.cpu_time();
        latencies[side].push(remotes[side].time_read(copy).await?);
        cpu[side] += fleet.cpu_time().saturating_sub(before);
        std::fs::remove_dir_all(copy)?;
    }
    let figure = |name: &str, value| Figure::without_stock(&format!("{parent}: {name}"), value);
    Ok([
        figure("clone of the parent, median ms", percentile(&latencies[0], 50)),
        figure("clone of a fork, median ms", percentile(&latencies[1], 50)),
        figure("clone of the parent, server CPU ms", ms(cpu[0] / CLONES)),
        figure("clone of a fork, server CPU ms", ms(cpu[1] / CLONES)),
    ])
}
