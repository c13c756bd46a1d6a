//! Arguments of `trued bench`.

use super::{checked_duration, checked_schedule, checked_size};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `trued bench`
#[derive(Debug, Args)]
pub struct BenchCommand {
    /// What to measure.
    #[command(subcommand)]
    pub verb: BenchVerb,
}

/// What to measure.
#[derive(Debug, Subcommand)]
pub enum BenchVerb {
    /// Make a fleet to measure, inside an empty database. Agents and disks are not touched.
    Fleet(SampleFleet),
    /// What each shipped goal costs over such a fleet, or goals of your own.
    Goals {
        /// Files of goals, instead of the shipped ones.
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Times that each is evaluated.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
        rounds: u32,
        /// Only goals whose names hold this.
        #[arg(long, default_value = "", value_name = "TEXT")]
        only: String,
        /// The database that holds the fleet.
        #[command(flatten)]
        database: Named,
    },
    /// How the cost of shipped goals grows with the fleet: one after the other is made in a database of its own.
    Growth {
        /// Sizes of the fleets; 38 million take 50 GB on PostgreSQL.
        #[arg(long, value_delimiter = ',', default_value = "10000,100000,1000000", value_parser = clap::value_parser!(i64).range(1..=1_000_000_000), value_name = "N,…")]
        repositories: Vec<i64>,
        /// Times that each goal is evaluated.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "N")]
        rounds: u32,
        /// Make the largest one in the database itself, which must be empty, and leave it there for other measurements. One
        /// of that size that is there already is measured as it is.
        #[arg(long)]
        keep: bool,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// What it costs to merge a goal's rows into the open findings, in a database of its own beside the one named.
    Merge {
        /// Rows; one of 300 fileservers of 38 million repositories holds so many.
        #[arg(long, default_value_t = crate::bench::merge::ROWS, value_parser = clap::value_parser!(i64).range(0..=10_000_000), value_name = "N")]
        rows: i64,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// What dispatch rounds cost with few and with very many open findings, each in a database of its own.
    Dispatch {
        /// Open findings.
        #[arg(long, value_delimiter = ',', default_value = "1000,350000", value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N,…")]
        open: Vec<i64>,
        /// So many of them are due at once.
        #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N")]
        due: i64,
        /// Rounds.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
        rounds: u16,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// How many attempts that do nothing the queue takes a second, and what each costs; each in a database of its own.
    Attempts {
        /// Open findings, all of which could start.
        #[arg(long, value_delimiter = ',', default_value = "1000,350000", value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N,…")]
        open: Vec<i64>,
        /// How long each is measured.
        #[arg(long = "for", default_value = "20s", value_parser = checked_duration, value_name = "DURATION")]
        length: String,
        /// Attempts that each of the two workers does at once.
        #[arg(long, default_value_t = crate::bench::attempts::CONCURRENCY, value_parser = clap::value_parser!(u16).range(1..=256), value_name = "N")]
        concurrency: u16,
        /// A Redis that carries reminders; without it they stay in the process.
        #[arg(long, value_name = "URL")]
        redis: Option<String>,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// What a worker's claim costs with few and very many open findings and ended attempts, in databases of their own.
    Claims {
        /// Open findings that are held against a thousand.
        #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(i64).range(1_000..=10_000_000), value_name = "N")]
        open: i64,
        /// Ended attempts that are held against none.
        #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(i64).range(1..=100_000_000), value_name = "N")]
        ended: i64,
        /// Turns of ten claims, with each.
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000), value_name = "N")]
        turns: u16,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// How long pages, the API's answers, a scrape and commands take with very many open findings, in a database of its own.
    Answers {
        /// Open findings.
        #[arg(long, default_value_t = 350_000, value_parser = clap::value_parser!(i64).range(1..=10_000_000), value_name = "N")]
        open: i64,
        /// Times that each is asked for.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
        rounds: u16,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// What a push's transactions cost with and without our indexes and triggers, in databases of their own.
    PushCost {
        /// Repositories in each of the two databases.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(i64).range(1_000..=100_000_000), value_name = "N")]
        repositories: i64,
        /// Turns of 25 pushes, in each of the two.
        #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(i64).range(1..=10_000), value_name = "N")]
        turns: i64,
        /// By how much each push makes its repository larger; these have 10 kB to 4 MB.
        #[arg(long, default_value = "1000", value_parser = checked_size, value_name = "SIZE")]
        adds: String,
        /// The engine.
        #[command(flatten)]
        database: Named,
    },
    /// A loss from beginning to end: fileservers fall silent, and the real controller and a worker make good what was
    /// on them, against agents in memory.
    Agents(Loss),
}

/// `trued bench agents`
#[derive(Debug, Args)]
pub struct Loss {
    /// How many fileservers fall silent.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub lose: usize,
    /// How many racks fall silent as a whole, instead.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub lose_racks: usize,
    /// They answer again after this time; without it, never.
    #[arg(long, value_parser = checked_duration, value_name = "DURATION")]
    pub back_after: Option<String>,
    /// Time offline after which copies no longer count.
    #[arg(long, default_value = "10s", value_parser = checked_duration, value_name = "DURATION")]
    pub grace: String,
    /// When goals are evaluated, cron with seconds; without it, as shipped.
    #[arg(long, value_parser = checked_schedule, value_name = "CRON")]
    pub schedule: Option<String>,
    /// Attempts that the worker does at once; 0: there is no worker.
    #[arg(long, default_value_t = 64, value_name = "N")]
    pub concurrency: usize,
    /// Time before each answer of an agent.
    #[arg(long, default_value = "20ms", value_parser = checked_duration, value_name = "DURATION")]
    pub latency: String,
    /// Bytes a second of each copy; 0: they take no time.
    #[arg(long, default_value = "0", value_parser = checked_size, value_name = "SIZE")]
    pub bandwidth: String,
    /// Share of copies that fail.
    #[arg(long, default_value = "0%", value_parser = millionths, value_name = "SHARE")]
    pub failures: i64,
    /// Without the repairs' limits.
    #[arg(long)]
    pub lifted: bool,
    /// Without verifying, scrubbing and packing meanwhile: what is counted is then the repairs' alone.
    #[arg(long)]
    pub no_upkeep: bool,
    /// Longest time to look on.
    #[arg(long = "for", default_value = "2h", value_parser = checked_duration, value_name = "DURATION")]
    pub within: String,
    /// The database that holds the fleet.
    #[command(flatten)]
    pub database: Named,
}

/// The database.
#[derive(Debug, Args)]
pub struct Named {
    /// The database.
    #[arg(long, value_name = "URL")]
    pub database_url: Option<String>,
}

/// `trued bench fleet`
#[derive(Debug, Args)]
pub struct SampleFleet {
    /// How many repositories.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..=1_000_000_000), value_name = "N")]
    pub repositories: i64,
    /// How many fileservers.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(i64).range(1..=10_000), value_name = "N")]
    pub fileservers: i64,
    /// How many racks they stand in.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(i64).range(1..=1_000), value_name = "N")]
    pub racks: i64,
    /// Copies of each repository, each in another rack.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(i64).range(1..=16), value_name = "N")]
    pub wanted: i64,
    /// Share of copies that have old references, and of others that want to be packed.
    #[arg(long, default_value = "0.01%", value_parser = millionths, value_name = "SHARE")]
    pub stale: i64,
    /// Another seed gives another fleet of the same size.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i64).range(0..=1_000_000), value_name = "N")]
    pub seed: i64,
    /// The database: empty, and on PostgreSQL with a superuser's name.
    #[command(flatten)]
    pub database: Named,
}

/// Millionths of `0.01%`.
fn millionths(text: &str) -> Result<i64, String> {
    let share = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    #[allow(clippy::cast_possible_truncation, reason = "between 0 and half a million")]
    match share {
        Some(share) if (0.0..=50.0).contains(&share) => Ok((share * 1e4).round() as i64),
        _ => Err("a share is written as 0.01%, and is at most 50%".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::millionths;

    #[test]
    fn a_share_is_given_in_percent() {
        assert_eq!((millionths("0.01%"), millionths("50%"), millionths("0%")), (Ok(100), Ok(500_000), Ok(0)));
        for wrong in ["0.01", "51%", "-1%", "much", "%", "NaN%"] {
            assert!(millionths(wrong).is_err(), "{wrong}");
        }
    }
}
