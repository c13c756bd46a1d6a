//! Renders the results of benchmarks as tables.

use crate::meter::ratio;
use crate::{dispatch, goals, herd, loss, pushes};
use trued_cli::output::{format_number, format_rounded_size, table};

pub fn goals_table(costs: &goals::GoalCosts) -> String {
    let all = costs.goals.iter().chain([&costs.candidates, &costs.background_scan, &costs.total]);
    let rows = all.map(|cost| {
        let cpu = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.1}"));
        let share = 100.0 * cost.median_ms / costs.total.median_ms.max(f64::MIN_POSITIVE);
        vec![
            cost.name.clone(),
            format!("{:.1}", cost.median_ms),
            cpu(cost.cpu_ms),
            cpu(cost.database_cpu_ms),
            cost.rows.to_string(),
            format!("{share:.0}%"),
        ]
    });
    table(&["GOAL", "MEDIAN MS", "CPU MS", "DATABASE CPU MS", "ROWS", "% OF TOTAL"], rows)
}

pub fn dispatch_table(costs: &[dispatch::DispatchCost]) -> String {
    let baseline = costs.first().map_or(1.0, |cost| cost.median_ms);
    let rows = costs.iter().map(|cost| {
        vec![
            format_number(cost.open),
            format_number(cost.due),
            format!("{:.1}", cost.median_ms),
            format!("{:.1}", cost.p99_ms),
            format!("{:.1}", cost.first_ms),
            format!("{:.2}", cost.median_ms / baseline),
            format_number(i64::try_from(cost.started).unwrap_or(i64::MAX)),
            format_rounded_size(cost.memory_bytes),
        ]
    });
    let columns =
        ["OPEN", "DUE", "MEDIAN MS", "P99 MS", "FIRST MS", "VS FIRST", "STARTED", "EXTRA MEMORY"];
    table(&columns, rows)
}

/// Formats a number with two decimals, or a dash if it was not measured.
fn format_decimal(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
}

pub fn measurement_table(results: &[herd::Measurement]) -> String {
    let rows = results.iter().map(|result| {
        vec![
            result.name.clone(),
            format!("{:.1}", result.on),
            result.off.map(|off| format!("{off:.1}")).unwrap_or_default(),
            result.off.map(|off| format!("{:.3}", result.on / off)).unwrap_or_default(),
            result.target.to_owned(),
        ]
    });
    table(&["MEASUREMENT", "ON", "OFF", "ON/OFF", "TARGET"], rows)
}

pub fn job_table(jobs: &[pushes::jobs::JobCost]) -> String {
    let rows = jobs.iter().map(|job| {
        let numbers = [job.efficiency(), job.cpu_ms, job.stock_cpu_ms, job.ms, job.stock_ms];
        let numbers = numbers.map(|number| format!("{number:.2}"));
        [job.name.clone()].into_iter().chain(numbers).chain([job.baseline.clone()]).collect()
    });
    table(&["JOB", "EFFICIENCY", "CPU MS", "STOCK CPU MS", "MS", "STOCK MS", "BASELINE"], rows)
}

pub fn figure_table(figures: &[pushes::Figure]) -> String {
    let rows = figures.iter().map(|figure| {
        vec![
            figure.name.clone(),
            format!("{:.2}", figure.trued),
            format_decimal(figure.stock),
            format_decimal(figure.stock.map(|stock| figure.trued / stock)),
        ]
    });
    table(&["MEASUREMENT", "TRUED", "STOCK", "TRUED/STOCK"], rows)
}

pub fn loss_table(report: &loss::LossReport) -> String {
    format!("{}\n\n{}", loss_summary(report), loss_evaluations(report))
}

fn loss_summary(report: &loss::LossReport) -> String {
    let seconds = |value_s: Option<f64>| {
        value_s.map_or_else(|| "not yet".to_owned(), |value_s| format!("{value_s:.1} s"))
    };
    let per_repair = |ms: Option<f64>| {
        format_decimal(report.per_attempt.and(ms).map(|ms| ms / ratio(report.attempts, 1)))
    };
    let total = |ms: Option<f64>| format_decimal(ms.map(|ms| ms / 1e3));
    let goals: Vec<_> = report
        .attempts_by_goal
        .iter()
        .map(|(goal, done)| format!("{goal} {}", format_number(*done)))
        .collect();
    let breakers: Vec<_> = report.breakers.iter().map(String::as_str).collect();
    let summary = [
        ("time from outage to detection", seconds(report.waited_s)),
        ("time from detection to first repair", seconds(report.first_repair_s)),
        ("time until all findings are in the backlog", seconds(report.backlog_s)),
        ("time until all are repaired or back online", seconds(report.done_s)),
        ("repairs completed", format_number(report.attempts)),
        ("repairs per second", format!("{:.0}", report.attempts_per_s)),
        (
            "log bytes per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.log_bytes)),
        ),
        (
            "transactions per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.transactions)),
        ),
        (
            "statements per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.statements)),
        ),
        ("CPU ms per repair: controller", per_repair(Some(report.cpu_by_process.controller))),
        ("CPU ms per repair: worker", per_repair(Some(report.cpu_by_process.worker))),
        ("CPU ms per repair: database", per_repair(report.cpu_by_process.database)),
        (
            "total CPU s: controller, worker",
            total(Some(report.cpu_by_process.controller + report.cpu_by_process.worker)),
        ),
        ("total CPU s: database", total(report.cpu_by_process.database)),
        ("total log MB", format_decimal(report.total.log_bytes.map(|bytes| bytes / 1e6))),
        ("peak memory of all three components", format_rounded_size(report.memory_bytes)),
        ("attempts per goal", if goals.is_empty() { "none".to_owned() } else { goals.join(", ") }),
        ("wasted attempts", format_number(report.unsuccessful)),
        (
            "tripped circuit breakers",
            if breakers.is_empty() { "none".to_owned() } else { breakers.join(", ") },
        ),
    ];
    table(&["LOSS AND RECOVERY", ""], summary.map(|(name, value)| vec![name.to_owned(), value]))
}

fn loss_evaluations(report: &loss::LossReport) -> String {
    let rows = report.evaluations.iter().map(|evaluation| {
        let counts =
            [evaluation.findings, evaluation.opened, evaluation.closed, evaluation.changed]
                .map(format_number);
        let error = evaluation.error.as_deref().unwrap_or("-").to_owned();
        let started = [format!("{:.1}", evaluation.after_s), evaluation.duration_ms.0.to_string()];
        started.into_iter().chain(counts).chain([error]).collect()
    });

    let columns = [
        "EVALUATION AFTER S",
        "DURATION MS",
        "FINDINGS",
        "OPENED",
        "CLOSED",
        "CHANGED",
        "EVALUATION ERROR",
    ];
    table(&columns, rows)
}
