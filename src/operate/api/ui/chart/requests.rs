//! Charts of request rates, error rates and latencies.

use super::{Chart, Series, Shape, Unit, describe_requests, per_step};
use trued_admin::monitoring::trends::{Timed, Trends};
use trued_model::Millis;
use trued_model::humanize::format_number;
use trued_model::request_counts::RequestCounts;
use trued_model::traffic::TrafficTotals;

const NO_REQUESTS: &str = "No requests";

/// Clients' reads and pushes.
pub fn rate(trends: &Trends) -> Chart {
    let pairs = trends.reads.iter().zip(&trends.pushes);
    let values = pairs.map(|(reads, pushes)| Some(reads.value.requests + pushes.value.requests));
    let series = vec![
        Series { label: "all", colour: "blue", shape: Shape::Bars, values: values.collect() },
        Series::of(&trends.pushes, "pushes", "amber", Shape::Bars, |counts| Some(counts.requests)),
    ];
    let title = per_step("Requests", trends.period);
    let summary = describe_requests(total(trends.reads.iter().chain(&trends.pushes)).requests);
    Chart::over(&trends.reads, "client-requests", title, &summary, Unit::Count, series)
}

/// The shares of clients' reads and pushes that failed.
pub fn errors(trends: &Trends) -> Chart {
    let all = total(trends.reads.iter().chain(&trends.pushes));
    let failed = |counts: &RequestCounts| ratio(counts.failed, counts.requests);
    let series = vec![
        Series::of(&trends.reads, "reads", "blue", Shape::Line, failed),
        Series::of(&trends.pushes, "pushes", "amber", Shape::Line, failed),
    ];
    let summary = describe_failures(all.failed, all.requests);
    Chart::over(&trends.reads, "errors", "Error rate", &summary, Unit::Ratio, series)
}

/// The 95th percentiles of clients' reads and pushes.
pub fn latency(trends: &Trends) -> Chart {
    let series = vec![
        percentile(&trends.reads, 95, "reads", "blue"),
        percentile(&trends.pushes, 95, "pushes", "amber"),
    ];
    let summary = describe_latency(&total(trends.reads.iter().chain(&trends.pushes)), 95);
    Chart::over(&trends.reads, "latency", "Latency, p95", &summary, Unit::Millis, series)
}

/// The median and the 99th percentile of one kind of request.
pub fn latency_range(points: &[Timed<RequestCounts>], id: &'static str, title: &str) -> Chart {
    let series =
        vec![percentile(points, 99, "p99", "amber"), percentile(points, 50, "median", "blue")];
    let summary = describe_latency(&total(points.iter()), 50);
    Chart::over(points, id, title, &summary, Unit::Millis, series)
}

/// The shares of a fileserver's requests that failed or were shed.
pub fn fileserver_errors(traffic: &[Timed<TrafficTotals>]) -> Chart {
    let all = super::usage::total(traffic);
    let failed = |totals: &TrafficTotals| ratio(totals.failed, totals.requests);
    let shed = |totals: &TrafficTotals| ratio(totals.shed, totals.requests);
    let series = vec![
        Series::of(traffic, "shed", "amber", Shape::Line, shed),
        Series::of(traffic, "failed", "red", Shape::Line, failed),
    ];
    let summary = describe_failures(all.failed, all.requests);
    Chart::over(traffic, "errors", "Error rate", &summary, Unit::Ratio, series)
}

/// The mean time of a fileserver's requests, and the part of it that they were queued.
pub fn fileserver_latency(traffic: &[Timed<TrafficTotals>]) -> Chart {
    let whole = |totals: &TrafficTotals| totals.duration_ms.0.checked_div(totals.requests);
    let queued = |totals: &TrafficTotals| totals.wait_ms.0.checked_div(totals.requests);
    let series = vec![
        Series::of(traffic, "total", "blue", Shape::Line, whole),
        Series::of(traffic, "queued", "amber", Shape::Line, queued),
    ];
    let summary = match whole(&super::usage::total(traffic)) {
        Some(mean) => format_latency(Millis(mean)),
        None => NO_REQUESTS.to_owned(),
    };
    Chart::over(traffic, "latency", "Mean request time", &summary, Unit::Millis, series)
}

fn total<'a>(points: impl Iterator<Item = &'a Timed<RequestCounts>>) -> RequestCounts {
    let mut total = RequestCounts::default();
    for point in points {
        total.merge(&point.value);
    }
    total
}

fn percentile(
    points: &[Timed<RequestCounts>],
    percent: i64,
    label: &'static str,
    colour: &'static str,
) -> Series {
    let value = |counts: &RequestCounts| counts.percentile(percent).map(|bound| bound.0);
    Series::of(points, label, colour, Shape::Line, value)
}

/// Returns a value in [`Unit::Ratio`], which is zero only if `part` is.
fn ratio(part: i64, whole: i64) -> Option<i64> {
    let rounded = part.saturating_mul(10_000).checked_div(whole)?;
    Some(rounded.max(i64::from(part > 0)))
}

fn describe_failures(failed: i64, requests: i64) -> String {
    if requests == 0 {
        return NO_REQUESTS.to_owned();
    }
    format!("{} of {} failed", format_number(failed), format_number(requests))
}

fn describe_latency(counts: &RequestCounts, percent: i64) -> String {
    match counts.percentile(percent) {
        Some(bound) => format!("{percent} % within {}", format_latency(bound)),
        None => NO_REQUESTS.to_owned(),
    }
}

/// Uses the same units as the axes in `charts.js`.
fn format_latency(Millis(millis): Millis) -> String {
    match (millis / 1_000, millis % 1_000 / 100) {
        (0, _) => format!("{millis} ms"),
        (seconds, 0) => format!("{seconds} s"),
        (seconds, tenths) => format!("{seconds}.{tenths} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_latencies_are_in_seconds() {
        assert_eq!(
            [700, 1_000, 1_500, 30_000].map(|millis| format_latency(Millis(millis))),
            ["700 ms", "1 s", "1.5 s", "30 s"]
        );
    }

    #[test]
    fn one_failure_is_visible_and_an_idle_minute_is_a_gap() {
        assert_eq!(
            [ratio(1, 1_000_000), ratio(1, 4), ratio(0, 4), ratio(0, 0)],
            [Some(1), Some(2_500), Some(0), None]
        );
    }
}
