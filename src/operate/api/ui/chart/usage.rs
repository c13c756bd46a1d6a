//! Charts of how much work there is, and of the resources that it uses.

use super::{Chart, Series, Shape, Unit, describe_requests, per_step};
use trued_admin::monitoring::trends::Timed;
use trued_api_types::Period;
use trued_db::topology::fileserver_minutes::FileserverMinute;
use trued_model::humanize::{format_duration, format_number, format_size};
use trued_model::traffic::TrafficTotals;
use trued_model::units::percent;

const NO_HEARTBEAT: &str = "No heartbeat";

/// Requests to fileservers, each of which counts its part of a push. `name` starts the title.
pub fn requests(traffic: &[Timed<TrafficTotals>], period: Period, name: &str) -> Chart {
    let series = vec![
        Series::of(traffic, "all", "blue", Shape::Bars, |totals| Some(totals.requests)),
        Series::of(traffic, "queued", "amber", Shape::Bars, |totals| Some(totals.queued)),
        Series::of(traffic, "shed", "red", Shape::Bars, |totals| Some(totals.shed)),
    ];
    let summary = describe_requests(total(traffic).requests);
    Chart::over(traffic, "requests", per_step(name, period), &summary, Unit::Count, series)
}

pub fn bytes(traffic: &[Timed<TrafficTotals>], period: Period) -> Chart {
    let value = |totals: &TrafficTotals| Some(totals.bytes.as_i64());
    let series = vec![Series::of(traffic, "sent and received", "blue", Shape::Bars, value)];
    let summary = format_size(total(traffic).bytes);
    Chart::over(traffic, "bytes", per_step("Bytes", period), &summary, Unit::Bytes, series)
}

/// CPU time of git.
pub fn cpu(traffic: &[Timed<TrafficTotals>], period: Period) -> Chart {
    let value = |totals: &TrafficTotals| Some(totals.cpu_ms.0);
    let series = vec![Series::of(traffic, "git", "amber", Shape::Bars, value)];
    let summary = format_duration(total(traffic).cpu_ms.to_duration());
    Chart::over(traffic, "cpu", per_step("CPU time", period), &summary, Unit::Millis, series)
}

/// The share of requests that the fetch cache served.
pub fn cache_hits(traffic: &[Timed<TrafficTotals>]) -> Chart {
    let rate = |totals: &TrafficTotals| {
        (totals.requests > 0).then(|| percent(totals.cache_hits, totals.requests))
    };
    let series = vec![Series::of(traffic, "hits", "green", Shape::Line, rate)];
    let summary = match rate(&total(traffic)) {
        Some(overall) => format!("{overall} %"),
        None => "No requests".to_owned(),
    };
    Chart::over(traffic, "cache", "Cache hit rate", &summary, Unit::Percent, series)
}

pub fn backlog(points: &[Timed<i64>]) -> Chart {
    let series = vec![Series::of(points, "findings", "amber", Shape::Steps, |count| Some(*count))];
    let peak = points.iter().map(|point| point.value).max().unwrap_or(0);
    let summary = format!("Peak of {} sampled", format_number(peak));
    Chart::over(points, "backlog", "Backlog", &summary, Unit::Count, series)
}

pub fn disk(points: &[Timed<Option<FileserverMinute>>]) -> Chart {
    let series = vec![
        Series::of(points, "free", "green", Shape::Line, |sample| {
            sample.map(|sample| sample.disk_free.as_i64())
        }),
        Series::of(points, "used", "blue", Shape::Line, |sample| {
            sample.map(|sample| sample.disk_used.as_i64())
        }),
    ];
    let samples = points.iter().filter_map(|point| point.value);
    let summary = match samples.map(|sample| sample.disk_used).max() {
        Some(peak) => format!("Peak of {} used", format_size(peak)),
        None => NO_HEARTBEAT.to_owned(),
    };
    Chart::over(points, "disk", "Disk", &summary, Unit::Bytes, series)
}

pub fn load(points: &[Timed<Option<FileserverMinute>>]) -> Chart {
    let series = Series::of(points, "load average", "blue", Shape::Line, |sample| {
        sample.map(|sample| sample.load)
    });
    let summary = match series.values.iter().flatten().max().map(|peak| (peak + 50) / 100) {
        Some(tenths) => format!("Peak of {}.{} sampled", tenths / 10, tenths % 10),
        None => NO_HEARTBEAT.to_owned(),
    };
    Chart::over(points, "load", "Load", &summary, Unit::Load, vec![series])
}

pub(super) fn total(traffic: &[Timed<TrafficTotals>]) -> TrafficTotals {
    let mut total = TrafficTotals::default();
    for point in traffic {
        total.merge(&point.value);
    }
    total
}
