//! Step chart of a goal's finding count over time.

use super::super::types::GoalHistory;
use trued_db::evaluations::EvaluationRow;
use trued_model::Millis;
use trued_model::humanize::format_count;
use std::fmt::Write as _;

/// Width in SVG user units. The chart scales to the available space.
const WIDTH: i64 = 1_000;
const HEIGHT: i64 = 200;

/// Data for rendering the chart.
#[derive(Debug, PartialEq, Eq)]
pub struct HistoryChart {
    /// Text summary of the chart.
    pub words: String,
    /// SVG path of the line.
    pub line: String,
    /// SVG path of the area below the line.
    pub area: String,
    /// X coordinates of failed evaluations.
    pub errors: Vec<i64>,
    /// Highest finding count.
    pub most: i64,
    /// Start of the time axis.
    pub from: Millis,
    /// End of the time axis.
    pub until: Millis,
}

/// Builds the chart. Returns `None` if there are fewer than two evaluations or none succeeded.
#[must_use]
pub fn chart(history: &GoalHistory) -> Option<HistoryChart> {
    let (last, first) = (history.evaluations.first()?, history.evaluations.last()?);
    let (from, until) = (first.started_at, last.started_at);
    let rows = || history.evaluations.iter().rev();
    let finished: Vec<&EvaluationRow> = rows().filter(|row| row.error.is_none()).collect();
    if until <= from || finished.is_empty() {
        return None;
    }
    let most = finished.iter().map(|row| row.findings).max().unwrap_or(0);
    let x = |at: Millis| (at - from) * WIDTH / (until - from);
    // Leave 10% headroom so that the line is not clipped at its peak.
    let y = |findings: i64| HEIGHT - findings * (HEIGHT * 9 / 10) / most.max(1) - 1;
    let mut line = String::new();
    for (index, row) in finished.iter().enumerate() {
        // A count applies until the next evaluation, so draw steps instead of slopes.
        let _ = match index {
            0 => write!(line, "M{} {}", x(row.started_at), y(row.findings)),
            _ => write!(line, "H{}V{}", x(row.started_at), y(row.findings)),
        };
    }
    let _ = write!(line, "H{WIDTH}");
    let start = finished.first().map_or(0, |row| x(row.started_at));
    let errors: Vec<i64> = rows().filter(|row| row.error.is_some()).map(|row| x(row.started_at)).collect();
    let now = finished.last().map_or(0, |row| row.findings);
    let mut words = format!(
        "{} now; peak of {most} in {}",
        format_count(now, "finding"),
        format_count(rows().count(), "evaluation")
    );
    if !errors.is_empty() {
        let _ = write!(words, ", of which {} failed", errors.len());
    }
    Some(HistoryChart { area: format!("{line}V{HEIGHT}H{start}Z"), line, words, errors, most, from, until })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(began_at: Millis, findings: i64, error: Option<&str>) -> EvaluationRow {
        let error = error.map(str::to_owned);
        EvaluationRow {
            id: began_at,
            started_at: began_at,
            duration_ms: 1,
            findings,
            opened: 0,
            closed: 0,
            changed: 0,
            error,
        }
    }

    fn chart_for(evaluations: Vec<EvaluationRow>) -> Option<HistoryChart> {
        chart(&GoalHistory { goal: "a".into(), now: 0, evaluations, next: None, note: None })
    }

    #[test]
    fn draws_steps_and_marks_failures() {
        let chart =
            chart_for(vec![row(400, 0, None), row(300, 0, Some("timeout")), row(200, 10, None), row(0, 5, None)]);
        let chart = chart.unwrap();
        assert_eq!(chart.line, "M0 109H500V19H1000V199H1000");
        assert_eq!(chart.errors, [750]);
        assert_eq!(chart.words, "0 findings now; peak of 10 in 4 evaluations, of which 1 failed");
    }

    #[test]
    fn needs_two_evaluations() {
        assert_eq!(chart_for(vec![]), None);
        assert_eq!(chart_for(vec![row(1, 1, None)]), None);
        assert_eq!(chart_for(vec![row(2, 0, Some("x")), row(1, 0, Some("x"))]), None);
    }
}
