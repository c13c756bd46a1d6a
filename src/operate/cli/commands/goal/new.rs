//! `trued goal new`: writes a goal file and fixture from a template.

use super::check;
use crate::args::{GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::commands::goal_files;
use crate::failure::{CliError, Exit};
use crate::output;
use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use std::path::Path;
use trued_api_types::{CheckGoal, CheckGoalRequest};
use trued_goals::builtin::write_new;
use trued_goals::template::GoalTemplate;
use trued_model::goal::SubjectKind;
use trued_model::goal_check::LintWarning;

#[derive(Debug, Args)]
pub struct NewGoalArgs {
    /// Subject of each row: repository, replica or fileserver.
    #[arg(long = "subject-kind", default_value = "repository", value_name = "KIND")]
    pub subject: SubjectKind,
    /// Print the files without writing them.
    #[arg(long)]
    pub dry_run: bool,
}

/// The files that were written, or would be in a dry run.
#[derive(Serialize)]
struct NewGoalOutcome<'a> {
    written: bool,
    files: [NewFile<'a>; 2],
    warnings: &'a [LintWarning],
}

#[derive(Serialize)]
struct NewFile<'a> {
    path: String,
    text: &'a str,
}

pub async fn run(global: &GlobalArgs, name: &str, args: &NewGoalArgs) -> anyhow::Result<Exit> {
    goal_files::validate_new_name(name)?;
    let template = GoalTemplate::new(name, args.subject).ok_or_else(|| {
        CliError::usage(
            "there is no template for goals about keys or owners; write the goal by hand",
        )
        .hint("see docs/how-to/write-a-goal.md")
    })?;
    let goal_files::NewGoalPaths { file, fixture } =
        goal_files::paths_for_new_goal(&goal_files::editable_directory(global), name)?;

    let path = file.display().to_string();
    let request = CheckGoalRequest { path, text: template.goal.clone(), data: [].into() };
    let client = ApiClient::new(global)?.with_long_timeout();
    let checked = client.call_with(CheckGoal, &request).await?;
    check::print_diagnostics(&checked);
    if checked.problem.is_some() {
        eprintln!("nothing was written");
        return Ok(Exit::Failed);
    }

    if !args.dry_run {
        // `trued up` applies a goal as soon as its file appears, so write the fixture first.
        write(&fixture, &template.fixture)?;
        write(&file, &template.goal)?;
    }

    let new_file = |path: &Path, text| NewFile { path: path.display().to_string(), text };
    let outcome = NewGoalOutcome {
        written: !args.dry_run,
        files: [new_file(&file, &template.goal), new_file(&fixture, &template.fixture)],
        warnings: &checked.warnings,
    };
    output::print_value(global.output, &outcome, || render(&outcome))?;
    if outcome.written && global.output == OutputFormat::Table {
        eprintln!("{}", next_steps(global, name));
    }
    Ok(Exit::Done)
}

fn next_steps(global: &GlobalArgs, name: &str) -> String {
    let [test, evaluate] = ["check --fixtures", "evaluate"]
        .map(|verb| command(global, &format!("goal {verb} {name}")));
    format!(
        "Edit the condition and the fixture, then run `{test}`.\n\
         `trued up` applies its own directory; elsewhere, run `trued apply DIR`.\n\
         The goal is evaluated as soon as it is loaded, and then on the default schedule.\n\
         `{evaluate}` evaluates it now."
    )
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let is_new = write_new(path, text).with_context(|| format!("writing {}", path.display()))?;
    if is_new { Ok(()) } else { Err(goal_files::already_exists_error(path).into()) }
}

fn render(outcome: &NewGoalOutcome<'_>) -> String {
    let [goal, fixture] = &outcome.files;
    if outcome.written {
        format!("wrote {}\nwrote {}", goal.path, fixture.path)
    } else {
        format!("{}:\n{}\n{}:\n{}", goal.path, goal.text, fixture.path, fixture.text.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Arguments;
    use clap::Parser as _;

    #[test]
    fn next_steps_end_with_evaluate_command() {
        let arguments =
            Arguments::try_parse_from(["trued", "--data", "/srv/d", "goal", "list"]).unwrap();
        let message = next_steps(&arguments.global, "disks-have-room");
        assert!(
            message.ends_with(
                "\n`trued --data /srv/d goal evaluate disks-have-room` evaluates it now."
            ),
            "{message}"
        );
    }
}
