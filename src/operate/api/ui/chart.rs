//! Time series charts. The server renders the title, a summary and the data, and `charts.js` draws
//! the data with uPlot. Without JavaScript, the title and the summary remain.

use askama::Template;
use serde::Serialize;
use trued_admin::monitoring::trends::Trends;
use trued_model::humanize::{format_count, format_duration, format_number, format_size, percent};
use trued_model::traffic::TrafficTotals;
use trued_model::{ByteSize, Millis, Timestamp};

/// A chart in a panel. Templates embed it with `{{ chart|safe }}`.
#[derive(Debug, Template, Serialize)]
#[template(path = "chart.html")]
pub struct Chart {
    /// Unique on the page. Identifies the chart across refreshes.
    pub id: &'static str,
    #[serde(skip)]
    pub title: &'static str,
    /// Describes the data in words.
    #[serde(skip)]
    pub summary: String,
    /// How the values are formatted.
    pub unit: Unit,
    /// The time of each value, ascending.
    pub times: Vec<Timestamp>,
    /// Later series are drawn over earlier ones.
    pub series: Vec<Series>,
}

/// The unit of a chart's values.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    /// A plain number.
    Count,
    Bytes,
    /// 0 to 100.
    Percent,
    Millis,
}

/// How a series is drawn.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Shape {
    /// A bar for each value.
    Bars,
    /// A line through the values.
    Line,
    /// A level that applies until the next value.
    Steps,
    /// A dot for each value. It marks an event, so the legend shows no number.
    Points,
}

/// One series of a chart.
#[derive(Debug, Serialize)]
pub struct Series {
    /// Name in the legend.
    pub label: &'static str,
    /// `blue`, `green`, `amber` or `red`.
    pub colour: &'static str,
    pub shape: Shape,
    /// One value for each time of the chart. `None` leaves a gap.
    pub values: Vec<Option<i64>>,
}

/// One series of a chart of traffic totals.
struct Measure {
    label: &'static str,
    colour: &'static str,
    value: fn(&TrafficTotals) -> i64,
}

impl Chart {
    fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Requests per minute.
    pub fn requests(trends: &Trends) -> Self {
        let measures = [
            Measure { label: "all", colour: "blue", value: |totals| totals.requests },
            Measure { label: "queued", colour: "amber", value: |totals| totals.queued },
            Measure { label: "shed", colour: "red", value: |totals| totals.shed },
        ];
        let total = format_count(sum(trends, |totals| totals.requests), "request");
        Self::per_minute(trends, "requests", "Requests per minute", &total, Unit::Count, &measures)
    }

    /// Bytes per minute.
    pub fn bytes(trends: &Trends) -> Self {
        let measure = Measure {
            label: "sent and received",
            colour: "blue",
            value: |totals| totals.bytes.as_i64(),
        };
        let total = format_size(ByteSize::from_i64(sum(trends, measure.value)));
        Self::per_minute(trends, "bytes", "Bytes per minute", &total, Unit::Bytes, &[measure])
    }

    /// CPU time of git per minute.
    pub fn cpu(trends: &Trends) -> Self {
        let measure = Measure { label: "git", colour: "amber", value: |totals| totals.cpu_ms.0 };
        let total = format_duration(Millis(sum(trends, measure.value)).to_duration());
        Self::per_minute(trends, "cpu", "CPU time per minute", &total, Unit::Millis, &[measure])
    }

    /// The share of requests that the fetch cache served.
    pub fn cache_hits(trends: &Trends) -> Self {
        let rate = |hits, requests| (requests > 0).then(|| percent(hits, requests));
        let hits = sum(trends, |totals| totals.cache_hits);
        let requests = sum(trends, |totals| totals.requests);
        let overall = match rate(hits, requests) {
            Some(overall) => format!("{overall} %"),
            None => "No requests".to_owned(),
        };

        let (times, values) = trends
            .traffic
            .iter()
            .map(|minute| (minute.at, rate(minute.value.cache_hits, minute.value.requests)))
            .unzip();
        Self {
            id: "cache",
            title: "Cache hit rate",
            summary: format!("{overall} in {}", period(trends)),
            unit: Unit::Percent,
            times,
            series: vec![Series { label: "hits", colour: "green", shape: Shape::Line, values }],
        }
    }

    /// The size of the backlog.
    pub fn backlog(trends: &Trends) -> Self {
        let peak = trends.backlog.iter().map(|point| point.value).max().unwrap_or(0);
        let (times, values) =
            trends.backlog.iter().map(|point| (point.at, Some(point.value))).unzip();
        Self {
            id: "backlog",
            title: "Backlog",
            summary: format!("Peak of {} in {}", format_number(peak), period(trends)),
            unit: Unit::Count,
            times,
            series: vec![Series {
                label: "findings",
                colour: "amber",
                shape: Shape::Steps,
                values,
            }],
        }
    }

    fn per_minute(
        trends: &Trends,
        id: &'static str,
        title: &'static str,
        total: &str,
        unit: Unit,
        measures: &[Measure],
    ) -> Self {
        let series = measures.iter().map(|&Measure { label, colour, value }| Series {
            label,
            colour,
            shape: Shape::Bars,
            values: trends.traffic.iter().map(|minute| Some(value(&minute.value))).collect(),
        });
        Self {
            id,
            title,
            summary: format!("{total} in {}", period(trends)),
            unit,
            times: trends.traffic.iter().map(|minute| minute.at).collect(),
            series: series.collect(),
        }
    }
}

fn sum(trends: &Trends, value: fn(&TrafficTotals) -> i64) -> i64 {
    trends.traffic.iter().map(|minute| value(&minute.value)).fold(0, i64::saturating_add)
}

fn period(trends: &Trends) -> String {
    // The current minute has only begun.
    format!("{} min", trends.traffic.len().saturating_sub(1))
}
