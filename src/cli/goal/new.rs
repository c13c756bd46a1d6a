//! `trued goal new`: generates a goal file and fixture, and has the API check the goal before
//! writing them.

use super::super::args::{GlobalArgs, NewGoalArgs, OutputFormat};
use super::super::client::ApiClient;
use super::super::command_hint::command;
use super::super::failure::{Exit, CliError};
use super::super::output;
use super::{check, files, fixtures};
use trued_goals::draft::{Draft, Texts};
use trued_goals::header;
use trued_goals::lint::LintWarning;
use trued_goals::builtin::write_new;
use trued_goals::value::Unit;
use trued_api::types::{CheckGoalRequest, CheckGoalResponse, GoalDetails, OverrideDetails};
use anyhow::Context as _;
use serde::Serialize;
use std::path::Path;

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

/// Generates and writes the goal file and fixture.
///
/// # Errors
/// Fails if either file exists or the API is unreachable.
pub async fn run(global: &GlobalArgs, name: &str, definition: &NewGoalArgs) -> anyhow::Result<Exit> {
    let texts = generate_texts(name, definition)?;
    let (file, fixture) = files::paths_for_new_goal(&files::directory(global)?, name)?;
    let request = CheckGoalRequest { path: file.display().to_string(), text: texts.goal.clone() };
    let client = ApiClient::new(global)?;
    let checked: CheckGoalResponse = client.post(&["goals", "check"], &request).await?;
    check::print_diagnostics(&checked);
    if !check::is_valid(&checked) {
        eprintln!("nothing was written; the generated goal was:\n{}", with_line_numbers(&texts.goal));
        return Ok(Exit::Failed);
    }
    if let Some(warning) = fixtures::inversion_warning(&file, &texts).await {
        eprintln!("warning: {warning}");
    }
    // A lookup failure is expected for a new name.
    let old: Option<GoalDetails> = client.get(&["goals", name], &[]).await.ok();
    if let Some(leftover) = old.and_then(|old| leftover_overrides_warning(global, name, &old.settings)) {
        eprintln!("warning: {leftover}");
    }
    if !definition.dry_run {
        // The fleet loads a goal as soon as its file appears, so write the fixture first.
        write(&fixture, &texts.fixture)?;
        write(&file, &texts.goal)?;
    }
    let new = |path: &Path, text| NewFile { path: path.display().to_string(), text };
    let outcome = NewGoalOutcome {
        written: !definition.dry_run,
        files: [new(&file, &texts.goal), new(&fixture, &texts.fixture)],
        warnings: &checked.warnings,
    };
    output::print_value(global.output, &outcome, || render(&outcome))?;
    if outcome.written && global.output == OutputFormat::Table {
        eprintln!("{}", next_steps(global, name, &texts.goal));
    }
    Ok(Exit::Done)
}

/// Formats the next steps. `goal` is the text of the goal file.
fn next_steps(global: &GlobalArgs, name: &str, goal: &str) -> String {
    let [test, evaluate] = ["test", "evaluate"].map(|verb| command(global, &format!("goal {verb} {name}")));
    format!(
        "Describe a violation in the fixture, then run `{test}`.\nThe goal is evaluated as soon as it is loaded, and then {}.\n`{evaluate}` evaluates it now.",
        describe_schedule(goal)
    )
}

/// Describes the goal's evaluation schedule.
fn describe_schedule(text: &str) -> String {
    let lines = header::read(text).map(|header| header.lines).unwrap_or_default();
    match lines.iter().find(|line| line.key == "schedule") {
        // A generated goal has its own schedule only if it scans a table that grows with the fleet.
        Some(line) => {
            format!("nightly: `{}` (UTC; at most once an hour for a large table)", line.value)
        }
        None => "on the default schedule".to_owned(),
    }
}

fn generate_texts(name: &str, definition: &NewGoalArgs) -> Result<Texts, CliError> {
    let pairs = definition.params.iter().filter_map(|param| param.split_once('='));
    let params: Vec<_> =
        pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect();
    let draft = Draft {
        name,
        summary: definition.summary.as_deref(),
        why: definition.why.as_deref(),
        subject: definition.subject,
        condition: &definition.condition,
        params: &params,
    };
    if let Some(mistake) = draft.slip() {
        let failure = CliError::usage(mistake);
        return Err(match find_redirection_file(Path::new("."), &definition.condition) {
            Some(name) => {
                failure.hint(format!("the shell treated > as a redirection and created the file `{name}`; delete it"))
            }
            None => failure,
        });
    }
    draft.texts().ok_or_else(|| {
        CliError::usage("goals about keys cannot be generated because no table lists the keys; write the goal by hand")
            .hint("see the `subject: key` recipes in docs/writing-a-goal.md")
    })
}

/// Warns about overrides left by a deleted goal of the same name, which would apply to the new
/// goal.
fn leftover_overrides_warning(global: &GlobalArgs, name: &str, settings: &[OverrideDetails]) -> Option<String> {
    let first = settings.first()?;
    let all: Vec<_> = settings.iter().map(|setting| format!("{} = {}", setting.name, setting.value)).collect();
    let unset = command(global, &format!("goal set {name} --unset {} --reason TEXT", first.name));
    Some(format!(
        "overrides of a deleted goal with this name still apply: {}; remove them with `{unset}`",
        all.join(", ")
    ))
}

/// Finds the empty file that the shell creates when `--where bytes > :size` is typed without
/// quotes.
fn find_redirection_file(directory: &Path, condition: &str) -> Option<String> {
    if condition.contains('>') {
        return None;
    }
    let is_empty = |path: &Path| path.metadata().is_ok_and(|data| data.is_file() && data.len() == 0);
    let paths = std::fs::read_dir(directory).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let mut names = paths.filter(|path| is_empty(path)).filter_map(|path| {
        let name = path.file_name()?.to_str()?;
        (name.starts_with(':') || Unit::of(name).is_some()).then(|| name.to_owned())
    });
    names.next()
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let is_new = write_new(path, text).with_context(|| format!("writing {}", path.display()))?;
    if is_new { Ok(()) } else { Err(files::already_exists_error(path).into()) }
}

fn render(outcome: &NewGoalOutcome<'_>) -> String {
    let [goal, fixture] = &outcome.files;
    if outcome.written {
        format!("wrote {}\nwrote {}", goal.path, fixture.path)
    } else {
        format!("{}:\n{}\n{}:\n{}", goal.path, goal.text, fixture.path, fixture.text.trim_end())
    }
}

/// Adds line numbers, which error messages refer to.
fn with_line_numbers(text: &str) -> String {
    text.lines().enumerate().map(|(index, line)| format!("{:>4}  {line}", index + 1)).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Arguments;
    use clap::Parser as _;

    #[test]
    fn next_steps_end_with_evaluate_command() {
        let arguments = Arguments::try_parse_from(["trued", "--data", "/srv/d", "goal", "list"]).unwrap();
        let text = "-- goal: disks-have-room\n-- schedule:    0 15 3 * * *\nSELECT 1\n";
        let message = next_steps(&arguments.global, "disks-have-room", text);
        assert!(
            message.ends_with("\n`trued --data /srv/d goal evaluate disks-have-room` evaluates it now."),
            "{message}"
        );
        let nightly =
            "as soon as it is loaded, and then nightly: `0 15 3 * * *` (UTC; at most once an hour";
        assert!(message.contains(nightly) && message.lines().count() == 3, "{message}");
        let default_message = next_steps(&arguments.global, "disks-have-room", "-- goal: disks-have-room\nSELECT 1\n");
        assert!(default_message.contains("and then on the default schedule.\n"), "{default_message}");
    }

    #[test]
    fn detects_file_created_by_shell_redirection() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("notes"), "").unwrap();
        assert_eq!(find_redirection_file(directory.path(), "bytes"), None);
        std::fs::write(directory.path().join(":size"), "").unwrap();
        assert_eq!(find_redirection_file(directory.path(), "bytes").as_deref(), Some(":size"));
        assert_eq!(find_redirection_file(directory.path(), "bytes > :size"), None);
    }
}
