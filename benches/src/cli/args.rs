//! Arguments of `trued-bench`.

use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;
use trued_cli::args::{GlobalArgs, validate_duration, validate_schedule, validate_size};

const EXAMPLES: &str = "Examples:
  trued-bench fleet --repositories 1000000 --database-url sqlite:///tmp/sample.db
  trued-bench goals --database-url sqlite:///tmp/sample.db
  trued-bench attempts --for 30s --database-url postgres://postgres@localhost/postgres";

/// Benchmarks of trued on synthetic fleets.
#[derive(Debug, Parser)]
#[command(name = "trued-bench", version, about, after_help = EXAMPLES, max_term_width = 100)]
pub struct Arguments {
    /// Flags shared with `trued`.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The benchmark to run.
    #[command(subcommand)]
    pub benchmark: Benchmark,
}

/// Subcommands of `trued-bench`.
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
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
        rounds: u32,
        /// Measure only goals whose names contain this text.
        #[arg(long, default_value = "", value_name = "TEXT")]
        only: String,
        /// Database that contains the fleet.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure how the cost of built-in goals scales with fleet size, using one scratch database at
    /// a time.
    Growth {
        /// Fleet sizes in repositories. 38 million need 50 GB on PostgreSQL.
        #[arg(long, value_delimiter = ',', default_value = "10000,100000,1000000", value_parser = clap::value_parser!(i64).range(1..=1_000_000_000), value_name = "N,…")]
        repositories: Vec<i64>,
        /// Evaluations per goal.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
        rounds: u32,
        /// Generate the largest fleet in the given database, which must be empty, and keep it for
        /// other benchmarks. An existing fleet of that size is reused.
        #[arg(long)]
        keep: bool,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure merging a goal's rows into the open findings, in a scratch database.
    Merge {
        /// Number of rows. The default matches one of 300 fileservers in a fleet of 38 million
        /// repositories.
        #[arg(long, default_value_t = crate::merge::ROWS, value_parser = clap::value_parser!(i64).range(0..=10_000_000), value_name = "N")]
        rows: i64,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure dispatch rounds with small and large backlogs, each in a scratch database.
    Dispatch {
        /// Numbers of open findings.
        #[arg(long, value_delimiter = ',', default_value = "1000,350000", value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N,…")]
        open: Vec<i64>,
        /// Number of findings that are due at once.
        #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N")]
        due: i64,
        /// Number of dispatch rounds.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
        rounds: u16,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure queue throughput and per-attempt cost with no-op attempts, in scratch databases.
    Attempts {
        /// Numbers of open findings, all ready to start.
        #[arg(long, value_delimiter = ',', default_value = "1000,350000", value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N,…")]
        open: Vec<i64>,
        /// Duration of each measurement.
        #[arg(long = "for", default_value = "20s", value_parser = validate_duration, value_name = "DURATION")]
        length: String,
        /// Concurrent attempts on each of the two workers.
        #[arg(long, default_value_t = crate::attempts::CONCURRENCY, value_parser = clap::value_parser!(u16).range(1..=256), value_name = "N")]
        concurrency: u16,
        /// Redis URL for notifications. Defaults to in-process notifications.
        #[arg(long, value_name = "URL")]
        redis: Option<String>,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure claim latency with few and many open findings and finished attempts, in scratch
    /// databases.
    Claims {
        /// Number of open findings to compare with a baseline of 1,000.
        #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(i64).range(1_000..=10_000_000), value_name = "N")]
        open: i64,
        /// Number of finished attempts to compare with a baseline of none.
        #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(i64).range(1..=100_000_000), value_name = "N")]
        ended: i64,
        /// Rounds of ten claims per scenario.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000), value_name = "N")]
        turns: u16,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure web UI, API, metrics scrape and command latency with a large backlog, in a scratch
    /// database.
    Responses {
        /// Number of open findings.
        #[arg(long, default_value_t = 350_000, value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N")]
        open: i64,
        /// Repetitions of each request.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
        rounds: u16,
        /// The `trued` binary whose commands are measured. Default: the one next to `trued-bench`.
        #[arg(long, value_name = "FILE")]
        trued: Option<PathBuf>,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Measure push transactions with and without trued's indexes and triggers, in scratch
    /// databases.
    PushCost {
        /// Repositories in each of the two databases.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(i64).range(1_000..=100_000_000), value_name = "N")]
        repositories: i64,
        /// Rounds of 25 pushes in each database.
        #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(i64).range(1..=10_000), value_name = "N")]
        turns: i64,
        /// Bytes that each push adds. Repository sizes range from 10 kB to 4 MB.
        #[arg(long, default_value = "1000", value_parser = validate_size, value_name = "SIZE")]
        adds: String,
        /// Database engine to use.
        #[command(flatten)]
        database: BenchDatabaseArgs,
    },
    /// Simulate fileserver loss and recovery with a real controller and worker and in-memory
    /// agents.
    Agents(LossBenchArgs),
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
    /// Measure push rate and latency beside stock git, on real processes. Set TMPDIR to choose the
    /// disk.
    Pushes(PushBenchArgs),
}

/// Arguments of `trued-bench pushes`.
#[derive(Debug, Args)]
pub struct PushBenchArgs {
    /// Scenarios to run.
    #[arg(
        long,
        visible_alias = "only",
        value_delimiter = ',',
        default_value = "writers,latency,hidden-refs,round-trip,sustained,repositories",
        value_name = "NAME,…"
    )]
    pub scenarios: Vec<crate::pushes::Scenario>,
    /// Sizes of the workloads.
    #[command(flatten)]
    pub sizes: crate::pushes::Sizes,
    /// The `trued` binary to measure. Default: the one next to `trued-bench`.
    #[arg(long, value_name = "FILE")]
    pub trued: Option<PathBuf>,
}

/// Arguments of `trued-bench routing`.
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

/// Arguments of `trued-bench agents`.
#[derive(Debug, Args)]
pub struct LossBenchArgs {
    /// Number of fileservers that go down.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub lose: usize,
    /// Number of whole racks that go down, instead of single fileservers.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub lose_racks: usize,
    /// Bring the fileservers back after this time. By default they stay down.
    #[arg(long, value_parser = validate_duration, value_name = "DURATION")]
    pub back_after: Option<String>,
    /// Grace period after which offline replicas stop counting.
    #[arg(long, default_value = "10s", value_parser = validate_duration, value_name = "DURATION")]
    pub grace: String,
    /// Evaluation schedule, as a cron expression with seconds. Defaults to the built-in schedule.
    #[arg(long, value_parser = validate_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// Concurrent attempts on the worker; 0 disables the worker.
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub concurrency: usize,
    /// Latency of each agent response.
    #[arg(long, default_value = "20ms", value_parser = validate_duration, value_name = "DURATION")]
    pub latency: String,
    /// Bytes per second for each transfer; 0 makes transfers instant.
    #[arg(long, default_value = "0", value_parser = validate_size, value_name = "SIZE")]
    pub bandwidth: String,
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
    #[arg(long = "for", default_value = "2h", value_parser = validate_duration, value_name = "DURATION")]
    pub max_duration: String,
    /// Database that contains the fleet.
    #[command(flatten)]
    pub database: BenchDatabaseArgs,
}

/// Database selection for benchmarks.
#[derive(Debug, Args)]
pub struct BenchDatabaseArgs {
    /// Database URL.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

/// Arguments of `trued-bench fleet`.
#[derive(Debug, Args)]
pub struct SyntheticFleetArgs {
    /// Number of repositories.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000), value_name = "N")]
    pub repositories: i64,
    /// Number of fileservers.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(i64).range(1..=10_000), value_name = "N")]
    pub fileservers: i64,
    /// Number of racks.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(i64).range(1..=1_000), value_name = "N")]
    pub racks: i64,
    /// Replication factor. Each replica is in a different rack.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(i64).range(1..=16), value_name = "N")]
    pub replicas: i64,
    /// Percentage of replicas with outdated refs. The same percentage of other replicas needs
    /// repacking.
    #[arg(long, default_value = "0.01%", value_parser = parse_percent_as_ppm, value_name = "SHARE")]
    pub stale: i64,
    /// Random seed. A different seed generates a different fleet of the same size.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i64).range(0..=1_000_000), value_name = "N")]
    pub seed: i64,
    /// An empty database. PostgreSQL requires a superuser.
    #[command(flatten)]
    pub database: BenchDatabaseArgs,
}

/// Parses a percentage such as `0.01%` into parts per million.
fn parse_percent_as_ppm(text: &str) -> Result<i64, String> {
    let percent = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    #[allow(clippy::cast_possible_truncation, reason = "the value is between 0 and 500,000")]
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
        assert_eq!(
            (
                parse_percent_as_ppm("0.01%"),
                parse_percent_as_ppm("50%"),
                parse_percent_as_ppm("0%")
            ),
            (Ok(100), Ok(500_000), Ok(0))
        );
        for invalid in ["0.01", "51%", "-1%", "much", "%", "NaN%"] {
            assert!(parse_percent_as_ppm(invalid).is_err(), "{invalid}");
        }
    }
}
