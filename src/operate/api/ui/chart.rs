//! Time series charts. The server renders the title, a summary and the data, and `charts.js` draws
//! the data with uPlot. Without JavaScript, the title and the summary remain.

pub mod requests;
pub mod usage;

use askama::Template;
use serde::{Deserialize, Serialize};
use trued_admin::monitoring::trends::Timed;
use trued_api_types::Period;
use trued_model::Timestamp;
use trued_model::humanize::{format_number, pluralize};

/// Selects the period of a page's charts.
#[derive(Debug, Deserialize)]
pub struct ChartParams {
    period: Option<Period>,
}

impl ChartParams {
    pub fn period(&self) -> Period {
        self.period.unwrap_or(Period::Hour)
    }
}

/// A chart in a panel. Templates embed it with `{{ chart|safe }}`.
#[derive(Debug, Template, Serialize)]
#[template(path = "chart.html")]
pub struct Chart {
    /// Unique on the page. Identifies the chart across refreshes.
    pub id: &'static str,
    #[serde(skip)]
    pub title: String,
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
    /// Hundredths of a percent.
    Ratio,
    /// Thousandths of a load average.
    Load,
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

impl Series {
    fn of<T>(
        points: &[Timed<T>],
        label: &'static str,
        colour: &'static str,
        shape: Shape,
        value: impl Fn(&T) -> Option<i64>,
    ) -> Self {
        let values = points.iter().map(|point| value(&point.value)).collect();
        Self { label, colour, shape, values }
    }
}

impl Chart {
    /// Builds a chart whose series each have a value for each of `points`. The length of the period
    /// is appended to the summary.
    fn over<T>(
        points: &[Timed<T>],
        id: &'static str,
        title: impl Into<String>,
        summary: &str,
        unit: Unit,
        series: Vec<Series>,
    ) -> Self {
        let times: Vec<Timestamp> = points.iter().map(|point| point.at).collect();
        let minutes = match times.as_slice() {
            [first, .., last] => last.since(*first).as_secs() / 60,
            _ => 0,
        };
        let summary = match minutes {
            ..120 => format!("{summary} in {minutes} min"),
            _ => format!("{summary} in {} h", minutes / 60),
        };
        Self { id, title: title.into(), summary, unit, times, series }
    }

    fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

fn per_step(measure: &str, period: Period) -> String {
    match period.step().as_secs() / 60 {
        1 => format!("{measure} per minute"),
        minutes => format!("{measure} per {minutes} min"),
    }
}

fn describe_requests(count: i64) -> String {
    format!("{} {}", format_number(count), pluralize(count, "request"))
}
