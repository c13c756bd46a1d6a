//! Flags of `trued top`.

use super::WatchArgs;
use clap::Args;
use trued_api_types::{TrafficGroup, TrafficSort};
use trued_config::value;
use trued_model::DurationMs;
use trued_runtime::clock;

/// Arguments of `trued top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// List only one dimension: repository, user, address or operation.
    #[arg(long, value_name = "DIMENSION")]
    pub by: Option<TrafficGroup>,
    /// Rank by cpu, bytes, requests or wait.
    #[arg(long, default_value = "cpu", value_name = "KEY")]
    pub sort: TrafficSort,
    /// Start of the period: an age of at most 1d, or an RFC 3339 timestamp.
    /// It is rounded down to a whole minute.
    #[arg(long, default_value = "5m", value_parser = parse_age, value_name = "TIME")]
    pub since: DurationMs,
    /// Count only the traffic of this fileserver.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Maximum number of rows per dimension. Defaults to 5, or 20 with --by.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1_000), value_name = "N")]
    pub limit: Option<u16>,
    /// Refresh flags.
    #[command(flatten)]
    pub watch: WatchArgs,
}

fn parse_age(text: &str) -> Result<DurationMs, &'static str> {
    let age_of_timestamp = || Ok(clock::now() - super::push_log::parse_past_time(text)?);
    value::duration(text).or_else(|_| age_of_timestamp())
}
