//! `trued repair`: lists repairs with their effective limits and validates repair files.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_duration};
use crate::settings::repair_files;
use clap::{Args, Subcommand};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use trued_api_types::{GetRepair, LimitSource, ListRepairs, RepairDetails};
use trued_model::humanize::format_count;
use trued_planner::{Repair, library};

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
    /// Validate repair files. Defaults to those in `repairs.directory`, else those in the data
    /// directory, else the built-in repairs. Exit code 1 if a file is invalid.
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
        RepairSubcommand::Check { files } => check(global, files),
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

/// Formats an effective limit, with `*` if it was overridden at run time.
fn format_limit(row: &RepairDetails, key: &str) -> String {
    let name = format!("{}.{key}", row.name);
    let Some(limit) = row.limits.iter().find(|limit| limit.name == name) else {
        return String::new();
    };
    let mark = if limit.owner == LimitSource::RunTime { "*" } else { "" };
    format!("{}{mark}", limit.value)
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let row = ApiClient::new(global)?.call(GetRepair::new(name)).await?;
    output::print_value(global.output, &row, || render(&row))?;
    Ok(Exit::Done)
}

fn render(row: &RepairDetails) -> String {
    let mut text = format!("REPAIR      {}: {}\n", row.name, row.summary);
    let step = if row.exec.is_empty() { row.step.clone() } else { row.exec.join(" ") };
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

#[derive(Debug)]
struct CheckedFile {
    name: String,
    result: Result<Repair, String>,
}

impl CheckedFile {
    fn to_json(&self) -> serde_json::Value {
        let problem = self.result.as_ref().err();
        serde_json::json!({ "file": self.name, "valid": problem.is_none(), "problem": problem })
    }

    fn to_line(&self) -> String {
        match &self.result {
            Ok(repair) => format!("{}: ok: {}", self.name, repair.summary),
            // The message already names the file.
            Err(message) => message.clone(),
        }
    }
}

/// Validates each file separately, so that all errors are reported in one run.
fn check(global: &GlobalArgs, files: Vec<PathBuf>) -> anyhow::Result<Exit> {
    let files = if files.is_empty() { repair_files(global)? } else { Some(files) };
    let checked = parse_all(files.as_deref());

    let json: Vec<_> = checked.iter().map(CheckedFile::to_json).collect();
    output::print_value(global.output, &serde_json::json!({ "files": json }), || {
        checked.iter().map(CheckedFile::to_line).collect::<Vec<_>>().join("\n")
    })?;

    let is_valid = checked.iter().all(|file| file.result.is_ok());
    Ok(if is_valid { Exit::Done } else { Exit::Failed })
}

/// Parses the files, or the built-in repairs for `None`.
fn parse_all(files: Option<&[PathBuf]>) -> Vec<CheckedFile> {
    let mut checked = Vec::new();
    if let Some(files) = files {
        for file in files {
            checked
                .push(CheckedFile { name: file.display().to_string(), result: parse_file(file) });
        }
    } else {
        for &(repair, text) in library::SHIPPED {
            let name = format!("built-in/{repair}.toml");
            let result = Repair::parse(repair, &name, text).map_err(|error| error.to_string());
            checked.push(CheckedFile { name, result });
        }
    }
    checked
}

fn parse_file(file: &Path) -> Result<Repair, String> {
    let name = file.file_stem().unwrap_or_default().to_string_lossy();
    let text = library::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Repair::parse(&name, &file.display().to_string(), &text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_defaults_to_the_builtin_repairs() {
        let results = parse_all(None);
        assert_eq!(results.len(), library::SHIPPED.len());
        assert!(results.iter().all(|file| file.result.is_ok()), "{results:?}");
    }

    #[test]
    fn check_reports_location_and_suggestion() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("verify.toml");
        let valid = include_str!("../../../../repairs/verify.toml");
        std::fs::write(&file, valid).unwrap();
        assert_eq!(parse_file(&file).unwrap().name, "verify");
        std::fs::write(&file, valid.replace("per_rack", "per_rak")).unwrap();
        let message = parse_file(&file).unwrap_err();
        assert!(
            message.contains("verify.toml:") && message.contains("did you mean per_rack?"),
            "{message}"
        );
        std::fs::write(&file, valid.replace("\"verify\"", "\"verfy\"")).unwrap();
        let message = parse_file(&file).unwrap_err();
        assert!(message.contains("did you mean verify?"), "{message}");
    }
}
