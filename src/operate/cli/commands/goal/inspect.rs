//! `trued goal show --explain` and `--history`: show a query plan and list past evaluations.

use super::check;
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, format_number, format_timestamp};
use trued_api_types::{ExplainGoal, HistoryQuery, ListEvaluations};

pub async fn explain(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let plan = ApiClient::new(global)?.call(ExplainGoal::new(name)).await?;
    output::print_value(global.output, &plan, || plan.plan.lines.join("\n"))?;

    for warning in &plan.warnings {
        eprintln!("{}", check::format_warning(warning));
    }
    for entry in &plan.ignored {
        eprintln!("{}: ignored: {}", entry.message, entry.reason);
    }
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
