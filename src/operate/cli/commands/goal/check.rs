//! `trued goal check`: parses goals and repairs, plans each query on the real engine, and lints it.

use super::fixtures;
use crate::args::{GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::commands::goal_files::{self, RepairFile};
use crate::failure::{CliError, Exit};
use crate::{output, settings};
use clap::Args;
use serde::Serialize;
use std::path::{Path, PathBuf};
use trued_admin::reconciliation::goals::check_response;
use trued_api_types::{CheckGoal, CheckGoalRequest, CheckGoalResponse};
use trued_goals::builtin::FILES;
use trued_goals::lint::RULES;
use trued_goals::{data, library};
use trued_model::goal_check::LintWarning;
use trued_server::{database, goal_evaluator};

#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Goal names, goal files or repair files.
    #[arg(value_name = "NAME|FILE")]
    files: Vec<PathBuf>,
    /// Check goals on a scratch database, and run the cases in tests/NAME.toml beside each.
    #[arg(long, conflicts_with_all = ["database_url", "lint_rules"])]
    fixtures: bool,
    /// Also run the fixtures on this PostgreSQL server, as a role that can create databases.
    /// Defaults to `TRUED_TEST_POSTGRES_URL`.
    #[arg(long, value_name = "URL", requires = "fixtures", conflicts_with = "database_url")]
    postgres: Option<String>,
    /// Check directly on this database, bypassing the API.
    #[arg(long, value_name = "URL")]
    database_url: Option<String>,
    /// List the lint rules instead, with ID, rationale and fix.
    #[arg(long, conflicts_with = "files")]
    lint_rules: bool,
}

#[derive(Serialize)]
struct FileOutcome {
    file: String,
    valid: bool,
    #[serde(flatten)]
    details: Details,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details {
    Goal {
        builtin: bool,
        #[serde(flatten)]
        checked: CheckGoalResponse,
    },
    Repair {
        problem: Option<String>,
    },
}

pub async fn run(global: &GlobalArgs, args: CheckArgs) -> anyhow::Result<Exit> {
    if args.lint_rules {
        return list_rules(global);
    }
    if args.fixtures {
        let postgres = args.postgres.or_else(|| std::env::var("TRUED_TEST_POSTGRES_URL").ok());
        return fixtures::run(global, &args.files, postgres.as_deref()).await;
    }

    let checks_all = args.files.is_empty();
    let (repairs, goals): (Vec<_>, Vec<_>) =
        args.files.into_iter().partition(|file| goal_files::is_repair_file(file));
    let repairs = if checks_all {
        goal_files::repairs(global)?
    } else {
        repairs.iter().map(|file| RepairFile::read(file)).collect()
    };
    let mut outcomes: Vec<_> = repairs.into_iter().map(report_repair).collect();
    if checks_all || !goals.is_empty() {
        outcomes.extend(check_goals(global, &goals, args.database_url).await?);
    }

    if outcomes.is_empty() {
        eprintln!("no goals were checked");
    }
    print_outcomes(global.output, &outcomes)?;

    let failed = outcomes.is_empty() || outcomes.iter().any(|outcome| !outcome.valid);
    Ok(if failed { Exit::Failed } else { Exit::Done })
}

fn report_repair(file: RepairFile) -> FileOutcome {
    let problem = file.result.err();
    if let Some(problem) = &problem {
        eprintln!("{}", output::escape_control_chars(problem));
    }
    FileOutcome { file: file.path, valid: problem.is_none(), details: Details::Repair { problem } }
}

/// Checks goals by file or name, or all goals in the directory if none is given. A file is skipped
/// with a note if the fleet's engine uses another variant of its goal.
async fn check_goals(
    global: &GlobalArgs,
    files: &[PathBuf],
    database_url: Option<String>,
) -> anyhow::Result<Vec<FileOutcome>> {
    let database_url =
        database_url.map(|url| settings::database_url(global, Some(&url))).transpose()?;
    let resolved = goal_files::resolve_arguments(global, files)?;

    let mut outcomes = Vec::new();
    for file in &resolved.paths {
        let text = goal_files::read(file).await?;
        let checked = if let Some(url) = &database_url {
            check_on_database(global, url, file, &text).await?
        } else {
            let mut data = goal_files::data_files(file)?;
            // A check of all goals would otherwise send every file with each.
            let lower = text.to_lowercase();
            data.retain(|path, _| {
                let table = trued_model::revision::data_file(path).and_then(data::table_name);
                table.is_some_and(|table| lower.contains(&table))
            });
            let request = CheckGoalRequest { path: file.display().to_string(), text, data };
            ApiClient::new(global)?.with_long_timeout().call_with(CheckGoal, &request).await?
        };
        if goal_files::is_superseded(file, &checked.engine) {
            eprintln!("note: skipped {}: {} uses another variant", file.display(), checked.engine);
            continue;
        }

        print_diagnostics(&checked);
        let builtin = is_builtin(file);
        let valid = checked.problem.is_none();
        if builtin && (!valid || !checked.warnings.is_empty()) {
            eprintln!("note: {} is a built-in goal", file.display());
        }
        let details = Details::Goal { builtin, checked };
        outcomes.push(FileOutcome { file: file.display().to_string(), valid, details });
    }
    Ok(outcomes)
}

fn print_outcomes(format: OutputFormat, outcomes: &[FileOutcome]) -> anyhow::Result<()> {
    if format != OutputFormat::Table {
        return output::print_value(format, &serde_json::json!({ "files": outcomes }), String::new);
    }
    // The errors of invalid files are already on stderr.
    for outcome in outcomes.iter().filter(|outcome| outcome.valid) {
        let Details::Goal { builtin, checked } = &outcome.details else {
            output::line(&format!("{}: ok", outcome.file));
            continue;
        };
        let cost = checked.cost.map_or(String::new(), |cost| format!(", cost {cost:.0}"));
        let builtin = if *builtin { " (built-in)" } else { "" };
        output::line(&format!("{}: ok{cost}{builtin}", outcome.file));
    }
    Ok(())
}

/// Whether the file has the name of a built-in goal.
fn is_builtin(file: &Path) -> bool {
    file.file_name().is_some_and(|name| FILES.iter().any(|(builtin, _)| name == *builtin))
}

/// Prints the error and lint warnings to stderr.
pub fn print_diagnostics(checked: &CheckGoalResponse) {
    if let Some(problem) = &checked.problem {
        eprintln!("{problem}");
    }
    for warning in &checked.warnings {
        eprintln!("{}", format_warning(warning));
    }
}

/// Formats a lint warning with its rationale and fix.
pub fn format_warning(warning: &LintWarning) -> String {
    format!(
        "{} (warning: {})\n  why: {}\n  fix: {}",
        warning.message, warning.id, warning.rationale, warning.fix
    )
}

fn list_rules(global: &GlobalArgs) -> anyhow::Result<Exit> {
    output::print_value(global.output, &serde_json::json!({ "rules": RULES }), || {
        let rows = RULES.iter().map(|rule| {
            let level = if rule.safety { "error" } else { "warning" };
            vec![
                rule.id.to_owned(),
                level.to_owned(),
                rule.rationale.to_owned(),
                rule.fix.to_owned(),
            ]
        });
        output::table(&["RULE", "LEVEL", "RATIONALE", "FIX"], rows)
    })?;
    Ok(Exit::Done)
}

async fn check_on_database(
    global: &GlobalArgs,
    url: &str,
    file: &Path,
    text: &str,
) -> anyhow::Result<CheckGoalResponse> {
    let config = settings::load(global, &[])?;
    let db = database::open_existing(url).await?;
    let evaluator = goal_files::with_data(&goal_evaluator::build(&config, &db).await?, file)?;
    let repair_subjects = goal_files::repair_subjects(global)?;

    let result = match library::check(file, text, &evaluator, &repair_subjects).await {
        // Such an error says nothing about the file, so it must not mark the file as invalid.
        Err(problem) if !problem.is_definition_error => {
            return Err(CliError::new(Exit::Unreachable, problem.message).into());
        }
        result => result.map_err(|problem| problem.message),
    };
    Ok(check_response(&evaluator, result))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_builtin_goal_files() {
        assert!(is_builtin(Path::new("trued-data/goals/racks-differ.sql")));
        assert!(!is_builtin(Path::new("trued-data/goals/repositories-are-small.sql")));
    }
}
