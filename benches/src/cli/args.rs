//! Arguments of `trued-bench`.

use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;
use std::time::Duration;
use trued_cli::args::GlobalArgs;
use trued_model::ByteSize;
use trued_model::settings::value;

const EXAMPLES: &str = "Examples:
  trued-bench fleet --repositories 1000000 --database-url sqlite:///tmp/sample.db
  trued-bench goals --database-url sqlite:///tmp/sample.db
  trued-bench dispatch --database-url postgres://postgres@localhost/postgres";

/// Benchmarks of trued on synthetic fleets.
#[derive(Debug, Parser)]
#[command(name = "trued-bench", version, about, after_help = EXAMPLES, max_term_width = 100)]
pub struct Arguments {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
pub enum Benchmark {
    /// Generate a synthetic fleet in an empty database. Uses no agents or disks.
    Fleet(SyntheticFleetArgs),
    /// Measure the cost of built-in or custom goals on a synthetic fleet.
    Goals {
        /// Goal files to measure instead of the built-in goals.
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Evaluations per goal.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
        #[arg(value_name = "N")]
        rounds: u32,
        /// Measure only goals whose names contain this text.
        #[arg(long, default_value = "", value_name = "TEXT")]
        only: String,
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure dispatch rounds with small and large backlogs, each in a scratch database.
    Dispatch {
        /// Numbers of open findings.
        #[arg(long, value_delimiter = ',', default_value = "1000,350000")]
        #[arg(value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N,…")]
        open: Vec<i64>,
        /// Number of findings that are due at once.
        #[arg(long, default_value_t = 1_000)]
        #[arg(value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N")]
        due: i64,
        /// Number of dispatch rounds.
        #[arg(long, default_value_t = 50)]
        #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
        rounds: u16,
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Simulate fileserver loss and recovery with a real controller and worker and in-memory
    /// agents.
    Agents(Box<LossBenchArgs>),
    /// Measure fetches with and without the fetch cache and admission control, on real processes.
    Herd {
        /// Git repository to serve. It is copied and not modified.
        #[arg(default_value = ".", value_name = "REPOSITORY")]
        repository: PathBuf,
        /// Scenarios to run.
        #[arg(
            long,
            value_delimiter = ',',
            default_value = "herd,miss,isolation,memory",
            value_name = "NAME,…"
        )]
        scenarios: Vec<crate::herd::Scenario>,
        /// The `trued` binary to measure. Default: the one next to `trued-bench`.
        #[arg(long, value_name = "FILE")]
        trued: Option<PathBuf>,
    },
    /// Measure SSH, hedged ref listings and the routing map, on real processes.
    Routing(RoutingBenchArgs),
    /// Measure pushes beside stock git, on real processes. Set TMPDIR to choose the disk.
    Pushes(PushBenchArgs),
    /// Measure clones and fetches of a repository beside stock git, on real processes.
    Reads(ReadBenchArgs),
    /// Measure large pushes, imports, forks, scrubs and API reads of a repository beside stock git,
    /// on real processes. Prints the least efficient first.
    Jobs(JobBenchArgs),
    /// Measure reads and commits through the content API and the cost of branch rules, on real
    /// processes. Set TMPDIR to choose the disk.
    Content(ContentBenchArgs),
    /// Measure many small repositories on real processes: start, idle cost, creation, and the
    /// replacement of a fileserver. Uses a scratch database. Set TMPDIR to choose the disk.
    SmallRepositories(SmallRepositoriesArgs),
    /// Measure forks, and clones of a fork beside its parent, on real processes. Set TMPDIR to
    /// choose the disk.
    Forks(ForkBenchArgs),
}

#[derive(Debug, Args)]
pub struct ReadBenchArgs {
    /// Git repository to serve. It is copied and not modified.
    #[arg(default_value = ".", value_name = "REPOSITORY")]
    pub repository: PathBuf,
    /// Kinds of read to measure.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "clone,branch,blobless,first-depth1,depth1,fetch,blob",
        value_name = "NAME,…"
    )]
    pub only: Vec<crate::pushes::reads::Read>,
    /// Clones of each kind. Fetches and lazy blobs get ten times as many.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    #[arg(value_name = "N")]
    pub samples: u32,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct JobBenchArgs {
    /// Git repository to use. It is copied and not modified.
    #[arg(default_value = ".", value_name = "REPOSITORY")]
    pub repository: PathBuf,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ForkBenchArgs {
    /// Git repository whose history to fork. It is copied and not modified.
    #[arg(default_value = ".", value_name = "REPOSITORY")]
    pub repository: PathBuf,
    #[command(flatten)]
    pub sizes: crate::forks::ForkSizes,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ContentBenchArgs {
    #[command(flatten)]
    pub sizes: crate::content::ContentSizes,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct SmallRepositoriesArgs {
    #[command(flatten)]
    pub shape: crate::small_repositories::FleetShape,
    #[command(flatten)]
    pub database: BenchDatabaseArgs,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, visible_alias = "binary", value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct PushBenchArgs {
    /// Scenarios to run.
    #[arg(
        long,
        visible_alias = "only",
        value_delimiter = ',',
        default_value = "latency,writers,spread,sustained,sustained-spread",
        value_name = "NAME,…"
    )]
    pub scenarios: Vec<crate::pushes::Scenario>,
    #[command(flatten)]
    pub sizes: crate::pushes::Sizes,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
    /// Another `trued` binary, which runs each scenario first.
    #[arg(long, value_name = "FILE")]
    pub before: Option<PathBuf>,
    /// A PostgreSQL server on which to create scratch databases. Default: SQLite.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

#[derive(Debug, Args)]
pub struct RoutingBenchArgs {
    /// Git repository to serve. It is copied and not modified.
    #[arg(default_value = ".", value_name = "REPOSITORY")]
    pub repository: PathBuf,
    /// Scenarios to run.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "clone,memory,hedge,map",
        value_name = "NAME,…"
    )]
    pub scenarios: Vec<crate::routing::Scenario>,
    /// Incompressible data that the `memory` scenario pushes and clones, in MiB.
    #[arg(long, default_value_t = 1536, value_name = "N")]
    pub size_mib: u32,
    /// Redis server for the `map` scenario.
    #[arg(long, default_value = "redis://127.0.0.1:6379", value_name = "URL")]
    pub redis_url: String,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct LossBenchArgs {
    /// Number of fileservers that go down.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub lose: usize,
    /// Number of whole racks that go down, instead of single fileservers.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub lose_racks: usize,
    /// Bring the fileservers back after this time. By default they stay down.
    #[arg(long, value_parser = value::duration, value_name = "DURATION")]
    pub back_after: Option<Duration>,
    /// Grace period after which offline replicas stop counting.
    #[arg(long, default_value = "10s", value_parser = value::duration, value_name = "DURATION")]
    pub grace: Duration,
    /// Evaluation schedule, as a cron expression with seconds. Defaults to the built-in schedule.
    #[arg(long, value_parser = value::schedule, value_name = "CRON")]
    pub schedule: Option<cron::Schedule>,
    /// The setting `worker.concurrency`; 0 disables the worker.
    #[arg(long, default_value_t = 16, value_name = "N")]
    pub concurrency: usize,
    /// Latency of each agent response.
    #[arg(long, default_value = "20ms", value_parser = value::duration, value_name = "DURATION")]
    pub latency: Duration,
    /// Bytes per second for each transfer; 0 makes transfers instant.
    #[arg(long, default_value = "0", value_parser = value::size, value_name = "SIZE")]
    pub bandwidth: ByteSize,
    /// Percentage of transfers that fail.
    #[arg(long, default_value = "0%", value_parser = parse_percent_as_ppm, value_name = "SHARE")]
    pub failures: i64,
    /// Disable the repair limits.
    #[arg(long)]
    pub no_limits: bool,
    /// Disable verification, scrubbing and repacking, so that only repairs are measured.
    #[arg(long)]
    pub no_maintenance: bool,
    /// Maximum duration of the benchmark.
    #[arg(long = "for", default_value = "2h", value_parser = value::duration)]
    #[arg(value_name = "DURATION")]
    pub max_duration: Duration,
    #[command(flatten)]
    pub database: BenchDatabaseArgs,
}

#[derive(Debug, Args)]
pub struct BenchDatabaseArgs {
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

#[derive(Debug, Args)]
pub struct SyntheticFleetArgs {
    /// Number of repositories.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000), value_name = "N")]
    pub repositories: i64,
    /// Number of fileservers.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(i64).range(1..=10_000))]
    #[arg(value_name = "N")]
    pub fileservers: i64,
    /// Number of racks.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(i64).range(1..=1_000))]
    #[arg(value_name = "N")]
    pub racks: i64,
    /// Number of zones, each with the same number of racks. By default there are none.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..=1_000))]
    #[arg(value_name = "N")]
    pub zones: i64,
    /// Replication factor. Each replica is in a different rack.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(i64).range(1..=16))]
    #[arg(value_name = "N")]
    pub replicas: i64,
    /// Percentage of replicas with outdated refs. The same percentage of other replicas needs
    /// repacking.
    #[arg(long, default_value = "0.01%", value_parser = parse_percent_as_ppm, value_name = "SHARE")]
    pub stale: i64,
    /// Random seed. A different seed generates a different fleet of the same size.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i64).range(0..=1_000_000))]
    #[arg(value_name = "N")]
    pub seed: i64,
    /// An empty database. PostgreSQL requires a superuser.
    #[command(flatten)]
    pub database: BenchDatabaseArgs,
}

/// Parses a percentage such as `0.01%` into parts per million.
fn parse_percent_as_ppm(text: &str) -> Result<i64, String> {
    let percent = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    #[expect(clippy::cast_possible_truncation, reason = "the value is between 0 and 500,000")]
    match percent {
        Some(percent) if (0.0..=50.0).contains(&percent) => Ok((percent * 1e4).round() as i64),
        _ => Err("expected a percentage such as 0.01%, at most 50%".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_percent_as_ppm;

    #[test]
    fn parses_percentages() {
        assert_eq!(["0.01%", "50%", "0%"].map(parse_percent_as_ppm), [Ok(100), Ok(500_000), Ok(0)]);
        for invalid in ["0.01", "51%", "-1%", "much", "%", "NaN%"] {
            assert!(parse_percent_as_ppm(invalid).is_err(), "{invalid}");
        }
    }
}
