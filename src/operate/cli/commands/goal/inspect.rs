//! `trued goal diff`, `explain` and `history`: preview an edit, show a query plan and list past
//! evaluations.

use super::check;
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, counted, format_number, format_rounded_size, format_timestamp};
use std::fmt::Write as _;
use std::path::Path;
use trued_api_types::{
    DiffGoal, DiffGoalRequest, ExplainGoal, GoalDiff, HistoryQuery, ListEvaluations,
};
use trued_model::goal_check::GoalDiffRow;

/// Compares an edited file with the active version.
pub async fn diff(global: &GlobalArgs, file: &Path, limit: usize) -> anyhow::Result<Exit> {
    let request = DiffGoalRequest {
        path: file.display().to_string(),
        text: check::read(file).await?,
        limit: Some(limit),
    };
    let diff = ApiClient::new(global)?.with_long_timeout().call_with(DiffGoal, &request).await?;
    check::print_diagnostics(&diff.checked);
    if diff.checked.problem.is_some() {
        return Ok(Exit::Failed);
    }

    output::print_value(global.output, &diff, || render(&diff))?;
    if diff.same_text {
        eprintln!(
            "this file is identical to the active version of {}; to preview an edit, edit a copy \
             in another directory",
            diff.goal
        );
    }
    Ok(Exit::Done)
}

fn format_row_count(rows: u64) -> String {
    format_number(i64::try_from(rows).unwrap_or(i64::MAX))
}

fn render(diff: &GoalDiff) -> String {
    let mut text = String::new();
    for row in &diff.rows {
        let _ = writeln!(text, "{}", format_diff_row(row, diff));
    }

    let approx_prefix = if diff.more { "about " } else { "" };
    let before = match (diff.before, &diff.unfinished) {
        (Some(rows), _) => format_row_count(rows),
        (None, Some(_)) => "unknown".to_owned(),
        (None, None) => "none (no active version)".to_owned(),
    };
    let _ = writeln!(
        text,
        "{}: {approx_prefix}{}, before {before}",
        diff.goal,
        counted(diff.after, "row")
    );
    let added = format_row_count(diff.added);
    let removed = format_row_count(diff.removed);
    let changed = format_row_count(diff.changed);
    let _ = writeln!(text, "{approx_prefix}{added} added, {removed} removed, {changed} changed");
    if let Some(reason) = &diff.unfinished {
        let _ = writeln!(
            text,
            "all rows count as added because the active version did not finish: {reason}"
        );
    }

    match &diff.repair {
        None => text.push_str("no repair: findings would only be reported\n"),
        Some(repair) => {
            let moved = format_rounded_size(diff.bytes);
            let _ = writeln!(
                text,
                "{approx_prefix}{} of {repair} would start, moving {moved}",
                counted(diff.attempts, "attempt")
            );
        }
    }
    for held in &diff.held {
        let _ = writeln!(text, "deferred: {held}");
    }
    text
}

fn format_diff_row(row: &GoalDiffRow, diff: &GoalDiff) -> String {
    let subject = row.subject.to_string();
    let subject = diff.names.get(&subject).unwrap_or(&subject);
    let mut line = format!("{} {subject}  priority ", row.sign);
    if let Some(previous) = row.was_priority {
        let _ = write!(line, "{previous} → ");
    }
    let _ = write!(line, "{}", row.priority);
    if let Some(reason) = &row.reason {
        let _ = write!(line, "  {reason}");
    }
    line
}

pub async fn explain(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let plan = ApiClient::new(global)?.call(ExplainGoal::new(name)).await?;
    output::print_value(global.output, &plan, || plan.plan.lines.join("\n"))?;

    for warning in &plan.warnings {
        eprintln!("{}", check::format_warning(warning));
    }
    for entry in &plan.ignored {
        eprintln!("{}: ignored: {}", entry.message, entry.reason);
    }
    super::show::warn_version_mismatch(name, plan.other_version.as_ref());
    Ok(Exit::Done)
}

pub async fn history(global: &GlobalArgs, name: &str, limit: usize) -> anyhow::Result<Exit> {
    let query = HistoryQuery { before: None, limit: Some(limit.try_into()?) };
    let history = ApiClient::new(global)?.call_with(ListEvaluations::new(name), &query).await?;
    output::print_value(global.output, &history, || {
        let columns = ["STARTED", "DURATION", "FINDINGS", "OPENED", "CLOSED", "CHANGED", "ERROR"];
        let rows = history.evaluations.iter().map(|entry| {
            let format_count = |rows: i64| {
                if entry.error.is_some() { "-".to_owned() } else { format_number(rows) }
            };
            vec![
                format_timestamp(entry.started_at, history.now),
                format!("{} ms", entry.duration_ms.0),
                format_count(entry.findings),
                format_count(entry.opened),
                format_count(entry.closed),
                format_count(entry.changed),
                entry.error.clone().unwrap_or_default(),
            ]
        });
        history.note.clone().unwrap_or_else(|| output::table(&columns, rows))
    })?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_api_types::CheckGoalResponse;
    use trued_model::finding::Subject;
    use trued_model::id::RepositoryId;
    use trued_model::{ByteSize, Timestamp};

    #[test]
    fn diff_shows_rows_totals_and_planned_attempts() {
        let row = |sign, id, previous| GoalDiffRow {
            sign,
            subject: Subject::Repository(RepositoryId(id)),
            priority: 300,
            was_priority: previous,
            reason: Some("1 of 3 replicas".into()),
        };
        let diff = GoalDiff {
            goal: "x".into(),
            checked: CheckGoalResponse::default(),
            now: Timestamp::from_millis(1),
            same_text: false,
            before: Some(1_200),
            unfinished: None,
            after: 1_201,
            added: 1,
            removed: 0,
            changed: 1,
            more: false,
            rows: vec![row('+', 4, None), row('~', 7, Some(200))],
            names: [("repository:4".to_owned(), "a/four".to_owned())].into(),
            repair: Some("re-replicate".into()),
            attempts: 1,
            bytes: ByteSize::new(3 << 30),
            held: vec!["held by circuit breaker goal:x, until an operator approves".into()],
        };
        insta::assert_snapshot!(render(&diff), @r"
        + a/four  priority 300  1 of 3 replicas
        ~ repository:7  priority 200 → 300  1 of 3 replicas
        x: 1,201 rows, before 1,200
        1 added, 0 removed, 1 changed
        1 attempt of re-replicate would start, moving 3.0 GiB
        deferred: held by circuit breaker goal:x, until an operator approves
        ");
        let timeout_error = "goals/x.sql:6:1: timed out after 30s";
        let text =
            render(&GoalDiff { before: None, unfinished: Some(timeout_error.into()), ..diff });
        assert!(text.contains("x: 1,201 rows, before unknown\n"), "{text}");
        assert!(
            text.contains(&format!("the active version did not finish: {timeout_error}\n")),
            "{text}"
        );
    }
}
