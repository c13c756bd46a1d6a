//! `trued policy repairs`: lists and shows repairs with their effective limits.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, format_duration};
use std::fmt::Write as _;
use trued_api_types::{GetRepair, LimitSource, ListRepairs, RepairDetails};
use trued_model::humanize::format_count;
use trued_planner::limits::{LimitKey, limit_name};

pub(super) async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListRepairs).await?;
    output::print_value(global.output, &list, || {
        let columns = [
            "REPAIR",
            "SUBJECT",
            "STEP",
            "IN FLIGHT",
            "PER FILESERVER",
            "PER RACK",
            "PER MINUTE",
            "SUMMARY",
        ];
        output::table(&columns, list.repairs.iter().map(table_row))
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &RepairDetails) -> Vec<String> {
    vec![
        row.name.clone(),
        row.subject.clone(),
        row.step.clone(),
        format!("{} of {}", row.in_flight, format_limit(row, LimitKey::IN_FLIGHT)),
        format_limit(row, LimitKey::PER_FILESERVER),
        format_limit(row, LimitKey::PER_RACK),
        format_limit(row, LimitKey::STARTS_PER_MINUTE),
        row.summary.clone(),
    ]
}

/// Formats an effective limit, with `*` if an exception sets it.
fn format_limit(row: &RepairDetails, key: &str) -> String {
    let name = limit_name(&row.name, key);
    let Some(limit) = row.limits.iter().find(|limit| limit.name == name) else {
        return String::new();
    };
    let mark = if limit.owner == LimitSource::Exception { "*" } else { "" };
    format!("{}{mark}", limit.value)
}

pub(super) async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let row = ApiClient::new(global)?.call(GetRepair::new(name)).await?;
    output::print_value(global.output, &row, || render(&row))?;
    Ok(Exit::Done)
}

fn render(row: &RepairDetails) -> String {
    let mut text = format!("REPAIR      {}: {}\n", row.name, row.summary);
    let step = match &row.program {
        Some(program) => format!("program {program}"),
        None => row.step.clone(),
    };
    let _ = writeln!(text, "ACTION      {step} on a {}; {} in flight", row.subject, row.in_flight);
    let _ = writeln!(
        text,
        "DEADLINE    {} plus {} per GiB",
        format_duration(row.deadline_ms.to_duration()),
        format_duration(row.per_gib_ms.to_duration())
    );
    let _ = writeln!(
        text,
        "RETRY       after {} to {}",
        format_duration(row.first_ms.to_duration()),
        format_duration(row.max_ms.to_duration())
    );
    let _ = writeln!(
        text,
        "ESCALATION  write lock after {} without effect, stuck after {}",
        format_count(row.lock_after, "attempt"),
        row.stuck_after
    );

    let _ = writeln!(text, "LIMITS");
    for limit in &row.limits {
        let _ = writeln!(
            text,
            "  {} = {} ({}; allowed: {})",
            limit.name, limit.value, limit.owner, limit.allowed
        );
    }
    text
}
