//! `trued repair`: lists repairs with their effective limits and validates repair files.

use super::goal::files::{RepairFile, repairs};
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_duration};
use clap::{Args, Subcommand};
use std::fmt::Write as _;
use std::path::PathBuf;
use trued_api_types::{GetRepair, LimitSource, ListRepairs, RepairDetails};
use trued_model::humanize::format_count;

#[derive(Debug, Args)]
pub struct RepairCommand {
    #[command(subcommand)]
    pub subcommand: RepairSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum RepairSubcommand {
    /// List repairs.
    #[command(after_help = examples(&["trued repair list"]))]
    List,
    /// Show a repair and its limits.
    #[command(after_help = examples(&["trued repair show re-replicate"]))]
    Show {
        /// Repair name.
        name: String,
    },
    /// Validate repair files. Defaults to those in the data directory, else those in `./repairs`,
    /// and the built-in repairs. Exit code 1 if a file is invalid.
    #[command(after_help = examples(&["trued repair check repairs/resync.toml"]))]
    Check {
        /// Repair files.
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

pub async fn run(global: &GlobalArgs, args: RepairCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        RepairSubcommand::List => list(global).await,
        RepairSubcommand::Show { name } => show(global, &name).await,
        RepairSubcommand::Check { files } => check(global, &files),
    }
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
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
        format!("{} of {}", row.in_flight, format_limit(row, "in_flight")),
        format_limit(row, "per_fileserver"),
        format_limit(row, "per_rack"),
        format_limit(row, "starts_per_minute"),
        row.summary.clone(),
    ]
}

/// Formats an effective limit, with `*` if an exception sets it.
fn format_limit(row: &RepairDetails, key: &str) -> String {
    let name = format!("{}.{key}", row.name);
    let Some(limit) = row.limits.iter().find(|limit| limit.name == name) else {
        return String::new();
    };
    let mark = if limit.owner == LimitSource::Exception { "*" } else { "" };
    format!("{}{mark}", limit.value)
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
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

fn to_json(file: &RepairFile) -> serde_json::Value {
    let problem = file.result.as_ref().err();
    serde_json::json!({ "file": file.path, "valid": problem.is_none(), "problem": problem })
}

fn to_line(file: &RepairFile) -> String {
    match &file.result {
        Ok(repair) => format!("{}: ok: {}", file.path, repair.summary),
        // The message already names the file.
        Err(message) => message.clone(),
    }
}

/// Validates each file separately, so that all errors are reported in one run.
fn check(global: &GlobalArgs, files: &[PathBuf]) -> anyhow::Result<Exit> {
    let checked = if files.is_empty() {
        repairs(global)?
    } else {
        files.iter().map(|file| RepairFile::read(file)).collect()
    };

    let json: Vec<_> = checked.iter().map(to_json).collect();
    output::print_value(global.output, &serde_json::json!({ "files": json }), || {
        checked.iter().map(to_line).collect::<Vec<_>>().join("\n")
    })?;

    let is_valid = checked.iter().all(|file| file.result.is_ok());
    Ok(if is_valid { Exit::Done } else { Exit::Failed })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_reports_location_and_suggestion() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("verify.toml");
        let valid = include_str!("../../../../repairs/verify.toml");
        std::fs::write(&file, valid).unwrap();
        assert_eq!(RepairFile::read(&file).result.unwrap().name, "verify");
        std::fs::write(&file, valid.replace("per_rack", "per_rak")).unwrap();
        let message = RepairFile::read(&file).result.unwrap_err();
        assert!(
            message.contains("verify.toml:") && message.contains("did you mean per_rack?"),
            "{message}"
        );
        std::fs::write(&file, valid.replace("\"verify\"", "\"verfy\"")).unwrap();
        let message = RepairFile::read(&file).result.unwrap_err();
        assert!(message.contains("did you mean verify?"), "{message}");
    }
}
