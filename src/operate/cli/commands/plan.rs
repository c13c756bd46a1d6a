//! `trued plan`: shows what a change of goals, or an event in the fleet, would do.

use super::goal_files;
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::deadline::with_progress;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, counted, escape_control_chars, single_line};
use clap::Args;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use trued_api_types::{ChangeSource, PlanChange, PlanRequest, PlanResponse};
use trued_goals::library;
use trued_model::revision::{
    ChangeReview, DefinitionFiles, FileChange, GoalPreview, POLICY_FILE, RiskKind,
};
use trued_model::simulation::{NewFileserver, Scenario, SimulationReport};
use trued_model::storage_limit::REFUSES_GROWTH;

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued plan ./fleet",
    "trued plan goals/archive-on-hdd.sql",
    "trued plan --rollback 7",
    "trued plan --lose rack-2",
    "trued plan --evacuate fs-1 --add rack-4,capacity=4TiB,disk=hdd",
]))]
pub struct PlanArgs {
    /// A directory that replaces all of your files, or files to add or replace.
    #[arg(value_name = "DIR|FILE")]
    pub paths: Vec<PathBuf>,
    /// Plan a return to the files of this revision.
    #[arg(long, value_name = "N", conflicts_with = "paths")]
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    pub rollback: Option<i64>,
    /// Suppose that this fileserver, rack or zone is lost; may be repeated.
    #[arg(long, value_name = "FILESERVER|RACK|ZONE")]
    pub lose: Vec<String>,
    /// Suppose that this fileserver, rack or zone is evacuated; may be repeated.
    #[arg(long, value_name = "FILESERVER|RACK|ZONE")]
    pub evacuate: Vec<String>,
    /// Suppose that a fileserver is added: its rack, optionally followed by `,zone=ZONE`,
    /// `,capacity=SIZE` and labels as `,KEY=VALUE`; may be repeated.
    #[arg(long, value_name = "SPEC")]
    pub add: Vec<NewFileserver>,
}

pub async fn run(global: &GlobalArgs, args: PlanArgs) -> anyhow::Result<Exit> {
    let has_event = !(args.lose.is_empty() && args.evacuate.is_empty() && args.add.is_empty());
    let source = if args.paths.is_empty() {
        args.rollback.map(ChangeSource::Revision)
    } else {
        Some(read_source(global, &args.paths).await?)
    };
    if source.is_none() && !has_event {
        let hint = "pass a directory or a goal file, --rollback, --lose, --evacuate or --add";
        return Err(CliError::usage("there is nothing to plan").hint(hint).into());
    }

    let fixtures = match &source {
        Some(source) => read_fixtures(&args.paths, source).await?,
        None => BTreeMap::new(),
    };
    let scenario = Scenario { lose: args.lose, evacuate: args.evacuate, add: args.add };
    let client = ApiClient::new(global)?.with_long_timeout();
    let request = PlanRequest { source, fixtures, scenario, before_apply: false };
    let plan = with_progress("planning", client.call_with(PlanChange, &request)).await?;
    print_diagnostics(&plan.review);
    output::print_value(global.output, &plan, || render(&plan))?;
    Ok(exit_code(&plan))
}

/// Reads one directory, or any number of files.
pub(super) async fn read_source(
    global: &GlobalArgs,
    paths: &[PathBuf],
) -> anyhow::Result<ChangeSource> {
    if let [path] = paths
        && path.is_dir()
    {
        // An SQL file next to the database of `trued up` is not a goal.
        let files = if path.canonicalize().ok() == global.data.canonicalize().ok() {
            trued_revisions::read_subdirectories(path)?
        } else {
            trued_revisions::read_directory(path)?
        };
        return Ok(ChangeSource::Files(files));
    }

    let mut files = DefinitionFiles::new();
    for path in paths {
        let (target, text) = read_one(path).await?;
        if files.insert(target.clone(), text).is_some() {
            return Err(CliError::usage(format!("two of the files would be {target}")).into());
        }
    }
    Ok(ChangeSource::Edit(files))
}

/// Reads a goal, a repair, a data file or `policy.toml`. Returns its path and its text.
async fn read_one(path: &Path) -> anyhow::Result<(String, String)> {
    if path.is_dir() {
        let problem =
            format!("{} is a directory, which replaces all of your files", path.display());
        return Err(CliError::usage(problem).hint("pass one directory, or only files").into());
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("csv")) {
        return Ok((format!("data/{name}"), trued_revisions::read_file(path)?));
    }
    let target = if name == POLICY_FILE {
        name.into_owned()
    } else if path.extension().is_some_and(|extension| extension == "toml") {
        format!("repairs/{name}")
    } else {
        goal_files::validate_path(path)?;
        format!("goals/{name}")
    };
    Ok((target, read_text(path).await?))
}

/// Returns the goals whose files or values the change names.
pub(super) fn goal_names(source: &ChangeSource) -> Vec<&str> {
    let keys: Vec<_> = match source {
        ChangeSource::Files(files) | ChangeSource::Edit(files) => files.keys().collect(),
        ChangeSource::Set(values) => values.keys().collect(),
        ChangeSource::Revision(_) | ChangeSource::Remove(_) => Vec::new(),
    };
    let of_goals = keys.into_iter().filter(|key| key.starts_with("goals"));
    of_goals.filter_map(|key| key.split(['/', '.']).nth(1)).collect()
}

/// Reads `tests/NAME.toml` beside each goal that was read from `paths`.
pub(super) async fn read_fixtures(
    paths: &[PathBuf],
    source: &ChangeSource,
) -> anyhow::Result<BTreeMap<String, String>> {
    let roots = paths.iter().map(|path| path.parent().filter(|_| path.is_file()).unwrap_or(path));
    let directories = roots.flat_map(|root| ["goals/tests", "tests"].map(|tests| root.join(tests)));
    let directories: Vec<_> = directories.collect();
    let mut fixtures = BTreeMap::new();
    for goal in goal_names(source) {
        let mut files = directories.iter().map(|tests| tests.join(format!("{goal}.toml")));
        if let Some(file) = files.find(|file| file.exists()) {
            fixtures.insert(goal.to_owned(), read_text(&file).await?);
        }
    }
    Ok(fixtures)
}

async fn read_text(path: &Path) -> Result<String, CliError> {
    library::read_text(path).await.map_err(|error| CliError::new(Exit::Failed, error.to_string()))
}

fn exit_code(plan: &PlanResponse) -> Exit {
    if !plan.review.errors.is_empty() {
        return Exit::Failed;
    }
    // An incomplete plan also needs an admin, but has its own code.
    let mut known = plan.review.clone();
    known.risks.retain(|risk| risk.kind != RiskKind::Incomplete);
    if known.needs_admin() {
        return Exit::Unsafe;
    }
    match &plan.simulation {
        Some(report) if report.lost.count > 0 => Exit::Unsafe,
        _ if !known.flags().is_empty() => Exit::Open,
        Some(report)
            if report.read_only.count > 0
                || !report.blocked.is_empty()
                || !report.conflicts.is_empty() =>
        {
            Exit::Open
        }
        Some(report) if report.incomplete.is_empty() && plan.review.risks.is_empty() => Exit::Done,
        _ => Exit::Unknown,
    }
}

/// Prints the errors and warnings of the files to stderr.
pub(super) fn print_diagnostics(review: &ChangeReview) {
    for error in &review.errors {
        eprintln!("{}", escape_control_chars(error));
    }
    for warning in &review.warnings {
        eprintln!("warning: {}", escape_control_chars(warning));
    }
}

/// Formats the effects of a change, and what applying it needs.
pub(super) fn render(plan: &PlanResponse) -> String {
    let review = &plan.review;
    if !review.errors.is_empty() {
        return format!("The change is invalid: {}.", counted(review.errors.len(), "error"));
    }
    let requirements: Vec<_> = review.requirements().iter().map(|line| single_line(line)).collect();
    format!("{}\n{}", render_effects(plan), requirements.join("\n  ")).trim_end().to_owned()
}

/// Formats the three numbers, the diffs, the rows of the changed goals and the predicted effects.
pub(super) fn render_effects(plan: &PlanResponse) -> String {
    let review = &plan.review;
    let mut text = String::new();
    let report = plan.simulation.as_ref().filter(|_| !review.changes.is_empty());
    for line in report.map(SimulationReport::headline).unwrap_or_default() {
        let _ = writeln!(text, "{:17}{}", line.label, single_line(&line.text));
    }
    if !text.is_empty() {
        text.push('\n');
    }
    text += &format_diffs(&review.changes);
    for goal in &review.goals {
        let _ = writeln!(text, "{}", format_preview(goal, &plan.names));
    }
    let base = review.base;
    if review.changes.is_empty() {
        let _ = writeln!(text, "Revision {base}: no file changes");
    } else {
        let _ = writeln!(text, "Revision {base} -> {}: {}", base + 1, review.summary);
    }

    let lines = plan.simulation.as_ref().map(SimulationReport::lines).unwrap_or_default();
    let width = lines.iter().map(|line| line.label.len()).max().unwrap_or_default();
    for line in &lines {
        let description = single_line(&line.text);
        if line.label.is_empty() {
            let _ = writeln!(text, "  {description}");
        } else {
            let _ = writeln!(text, "  {:width$}  {description}", line.label);
        }
    }
    for exception in &plan.exceptions {
        let description = exception.describe(trued_runtime::clock::now());
        let _ = writeln!(text, "Exception {}: {}", exception.id, single_line(&description));
    }
    text
}

fn format_preview(goal: &GoalPreview, names: &BTreeMap<String, String>) -> String {
    let repair = match &goal.repair {
        Some(repair) => format!("repair {repair}"),
        None if goal.refuses_growth => REFUSES_GROWTH.to_owned(),
        None => "report only".to_owned(),
    };
    let mut text = format!("{}: {} now, {repair}\n", goal.goal, counted(goal.rows, "row"));
    for row in &goal.sample {
        let subject = row.subject.to_string();
        let name = names.get(&subject).unwrap_or(&subject);
        let line = format!("  {name}  {}", row.reason.as_deref().unwrap_or_default());
        let _ = writeln!(text, "{}", single_line(line.trim_end()));
    }
    let omitted = goal.rows.saturating_sub(goal.sample.len() as u64);
    if omitted > 0 {
        let _ = writeln!(text, "  and {}", counted(omitted, "other row"));
    }
    if let Some(effect) = &goal.destructive {
        let budget = match effect.daily_budget {
            Some(budget) => format!("at most {budget} a day"),
            None => "without a daily budget".to_owned(),
        };
        let subjects = counted(effect.subjects, "subject");
        let _ =
            writeln!(text, "  DESTRUCTIVE: {}: {subjects} now, then {budget}", effect.description);
    }
    text
}

/// Formats each change as a unified diff, followed by an empty line.
pub(super) fn format_diffs(changes: &[FileChange]) -> String {
    let mut text = String::new();
    for change in changes {
        let _ = writeln!(text, "{}\n", change.unified_diff().trim_end());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::finding::{AssignmentHints, Subject, Violation};
    use trued_model::id::RepositoryId;
    use trued_model::revision::DestructiveEffect;
    use trued_model::simulation::SubjectGroup;

    #[test]
    fn exit_code_reports_the_most_serious_outcome() {
        let mut plan = PlanResponse {
            exceptions: Vec::new(),
            review: ChangeReview::default(),
            names: BTreeMap::new(),
            simulation: None,
        };
        assert_eq!(exit_code(&plan), Exit::Unknown);
        plan.simulation = Some(SimulationReport::default());
        assert_eq!(exit_code(&plan), Exit::Done);
        for (kind, exit) in [
            (RiskKind::Incomplete, Exit::Unknown),
            (RiskKind::Fixture, Exit::Open),
            (RiskKind::StopsHealing, Exit::Unsafe),
        ] {
            plan.review.add_risk(kind, "a risk".into());
            assert_eq!(exit_code(&plan), exit);
        }
        plan.review.risks.clear();
        plan.simulation.as_mut().unwrap().incomplete.push("timed out".into());
        assert_eq!(exit_code(&plan), Exit::Unknown);
        let blocked =
            SubjectGroup { goal: "x".into(), reason: "no rack".into(), count: 1, subjects: vec![] };
        plan.simulation.as_mut().unwrap().blocked.push(blocked);
        assert_eq!(exit_code(&plan), Exit::Open);
        plan.review.add_destructive(0, "deletes".into());
        assert_eq!(exit_code(&plan), Exit::Unsafe);
        plan.review.errors.push("goals/x.sql:1:1: no".into());
        assert_eq!(exit_code(&plan), Exit::Failed);
    }

    #[test]
    fn data_loss_is_unsafe_and_a_lost_write_quorum_is_not_a_success() {
        let mut plan = PlanResponse {
            exceptions: Vec::new(),
            review: ChangeReview::default(),
            names: BTreeMap::new(),
            simulation: Some(SimulationReport::default()),
        };
        plan.simulation.as_mut().unwrap().read_only.count = 1;
        assert_eq!(exit_code(&plan), Exit::Open);
        plan.simulation.as_mut().unwrap().lost.count = 1;
        assert_eq!(exit_code(&plan), Exit::Unsafe);
    }

    #[test]
    fn preview_shows_rows_by_name_and_the_destructive_effect() {
        let row = |id| Violation {
            subject: Subject::Repository(RepositoryId(id)),
            priority: 100,
            reason: Some("too\nold".into()),
            hints: AssignmentHints::default(),
            evidence: serde_json::Map::new(),
        };
        let goal = GoalPreview {
            goal: "x".into(),
            repair: Some("remove".into()),
            rows: 1_202,
            sample: vec![row(4), row(7)],
            refuses_growth: false,
            destructive: Some(DestructiveEffect {
                description: "removes repositories".into(),
                subjects: 1_202,
                daily_budget: Some(10),
            }),
        };
        let names = [("repository:4".to_owned(), "a/four".to_owned())].into();
        insta::assert_snapshot!(format_preview(&goal, &names), @r"
        x: 1,202 rows now, repair remove
          a/four  too old
          repository:7  too old
          and 1,200 other rows
          DESTRUCTIVE: removes repositories: 1,202 subjects now, then at most 10 a day
        ");
    }
}
