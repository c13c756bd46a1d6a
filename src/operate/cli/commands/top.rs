//! `trued top`: shows the heaviest repositories, users and addresses.

use crate::args::{GlobalArgs, parse_start_time};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, counted, format_duration, format_number, format_rounded_size};
use crate::watch::{WatchArgs, watch};
use clap::Args;
use trued_api_types::{GetTraffic, TopQuery, TrafficReport};
use trued_db::report::rows::{TrafficEntry, TrafficGroup, TrafficSort};
use trued_model::Millis;
use trued_model::settings::value;
use trued_model::traffic::TrafficTotals;
use trued_model::units::percent;
use trued_runtime::clock;

/// Shorter times are shown in milliseconds.
const MILLISECOND_FORMAT_LIMIT: Millis = Millis(10_000);

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued top --watch",
    "trued top --by user --sort bytes --since 1h --fileserver fs-07",
]))]
pub struct TopArgs {
    /// List only one dimension: repository, user, address or operation.
    #[arg(long, value_name = "DIMENSION")]
    pub by: Option<TrafficGroup>,
    /// Rank by cpu, bytes, requests or wait.
    #[arg(long, default_value = "cpu", value_name = "KEY")]
    pub sort: TrafficSort,
    /// Start of the period, at most a day ago, such as 2h or 08:00.
    /// It is rounded down to a whole minute.
    #[arg(long, default_value = "5m", value_parser = parse_age, value_name = "TIME")]
    pub since: Millis,
    /// Count only the traffic of this fileserver.
    #[arg(long, value_name = "NAME")]
    pub fileserver: Option<String>,
    /// Maximum number of rows per dimension. Defaults to 5, or 20 with --by.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1_000), value_name = "N")]
    pub limit: Option<u16>,
    #[command(flatten)]
    pub watch: WatchArgs,
}

fn parse_age(text: &str) -> Result<Millis, &'static str> {
    if let Ok(age) = value::duration(text) {
        return Ok(age.into());
    }
    let since = parse_start_time(text)?;
    Ok(clock::now().since(since).into())
}

pub async fn run(global: &GlobalArgs, args: &TopArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let query = TopQuery {
        by: args.by,
        sort: Some(args.sort),
        window_ms: Some(args.since),
        fileserver: args.fileserver.clone(),
        limit: args.limit.map(i64::from),
    };

    let fetch = async || client.call_with(GetTraffic, &query).await;
    let text = |report: &TrafficReport| render(report, args.sort, args.fileserver.as_deref());
    if args.watch.watch {
        return watch(global, &args.watch, fetch, text).await;
    }
    let report = fetch().await?;
    output::print_value(global.output, &report, || text(&report))?;
    Ok(Exit::Done)
}

fn render(report: &TrafficReport, sort: TrafficSort, fileserver: Option<&str>) -> String {
    let place = fileserver.map_or_else(String::new, |name| format!(" on {name}"));
    let period = format!("last {}{place}", format_duration(report.now.since(report.since)));
    let total = &report.total;
    if total.requests == 0 {
        return format!(
            "no Git requests in the {period}\n\
             A request appears a few seconds after it ends. Use --since for a longer period."
        );
    }

    let mut sections = vec![format!(
        "{period}: {}, {} CPU, {}, {}% cached, {} queued, {} shed",
        counted(total.requests, "request"),
        format_time(total.cpu_ms),
        format_rounded_size(total.bytes),
        percent(total.cache_hits, total.requests),
        format_number(total.queued),
        format_number(total.shed),
    )];
    for entries in report.top.chunk_by(|left, right| left.dimension == right.dimension) {
        let Some(first) = entries.first() else { continue };
        // The name is last, so that a long or crafted user name cannot displace the numbers.
        let name = first.dimension.as_str().to_uppercase();
        let columns =
            ["SHARE", "CPU", "BYTES", "REQUESTS", "CACHED", "QUEUED", "WAIT", "SHED", &name];
        let rows = entries.iter().map(|entry| table_row(entry, total, sort));
        sections.push(output::table(&columns, rows));
    }
    sections.join("\n\n")
}

fn table_row(entry: &TrafficEntry, total: &TrafficTotals, sort: TrafficSort) -> Vec<String> {
    let measure = |totals: &TrafficTotals| match sort {
        TrafficSort::Cpu => totals.cpu_ms.0,
        TrafficSort::Bytes => totals.bytes.as_i64(),
        TrafficSort::Requests => totals.requests,
        TrafficSort::Wait => totals.wait_ms.0,
    };
    let own = &entry.totals;
    vec![
        format!("{}%", percent(measure(own), measure(total))),
        format_time(own.cpu_ms),
        format_rounded_size(own.bytes),
        format_number(own.requests),
        format!("{}%", percent(own.cache_hits, own.requests)),
        format_number(own.queued),
        format_time(own.wait_ms),
        format_number(own.shed),
        if entry.name.is_empty() { "-".to_owned() } else { entry.name.clone() },
    ]
}

/// Formats a duration, in milliseconds if it is below ten seconds.
fn format_time(time: Millis) -> String {
    if (1..MILLISECOND_FORMAT_LIMIT.0).contains(&time.0) {
        format!("{}ms", time.0)
    } else {
        format_duration(time.to_duration())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::{ByteSize, Timestamp};

    fn totals(scale: i64) -> TrafficTotals {
        TrafficTotals {
            requests: 400 * scale,
            cpu_ms: Millis(6_000 * scale),
            bytes: ByteSize::new(2_048),
            wait_ms: Millis::ZERO,
            cache_hits: 100 * scale,
            queued: 2 * scale,
            shed: scale,
            ..TrafficTotals::default()
        }
    }

    fn lines(top: &[(TrafficGroup, &str, i64)], sort: TrafficSort) -> Vec<String> {
        let top = top.iter().map(|&(dimension, name, scale)| TrafficEntry {
            dimension,
            name: name.to_owned(),
            totals: totals(scale),
        });
        let report = TrafficReport {
            now: Timestamp::from_secs(310),
            since: Timestamp::EPOCH,
            total: totals(4),
            top: top.collect(),
        };
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        render(&report, sort, None).lines().map(words).collect()
    }

    #[test]
    fn shows_the_total_and_one_table_per_dimension() {
        let top = [
            (TrafficGroup::Repository, "team/site", 4),
            (TrafficGroup::User, "ci\n100% forged", 3),
            (TrafficGroup::User, "", 1),
        ];
        assert_eq!(
            lines(&top, TrafficSort::Cpu),
            [
                "last 5m10s: 1,600 requests, 24s CPU, 2.0 KiB, 25% cached, 8 queued, 4 shed",
                "",
                "SHARE CPU BYTES REQUESTS CACHED QUEUED WAIT SHED REPOSITORY",
                "100% 24s 2.0 KiB 1,600 25% 8 0s 4 team/site",
                "",
                "SHARE CPU BYTES REQUESTS CACHED QUEUED WAIT SHED USER",
                "75% 18s 2.0 KiB 1,200 25% 6 0s 3 ci 100% forged",
                "25% 6000ms 2.0 KiB 400 25% 2 0s 1 -",
            ]
        );
    }

    #[test]
    fn share_follows_the_sort_key() {
        for (sort, share) in [(TrafficSort::Bytes, "100% "), (TrafficSort::Wait, "0% ")] {
            assert!(lines(&[(TrafficGroup::User, "ci", 1)], sort)[3].starts_with(share), "{sort}");
        }
    }

    #[test]
    fn empty_report_names_the_period_and_the_fileserver() {
        let total = TrafficTotals::default();
        let report = TrafficReport {
            now: Timestamp::from_secs(300),
            since: Timestamp::EPOCH,
            total,
            top: Vec::new(),
        };
        let text = render(&report, TrafficSort::Cpu, Some("fs-1"));
        assert!(text.starts_with("no Git requests in the last 5m00s on fs-1\n"), "{text}");
    }
}
