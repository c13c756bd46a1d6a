//! `trued goal list` and `show`, and the descriptions of goals that other subcommands share.

use super::inspect;
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::commands::goal_files;
use crate::failure::Exit;
use crate::output::{self, format_duration, format_optional_timestamp, truncate};
use clap::Args;
use std::collections::BTreeMap;
use trued_api_types::{GetGoal, GoalDetails, GoalGroup, GoalPause, GoalSummary, ListGoals};
use trued_model::goal::Severity;
use trued_model::humanize::pluralize;
use trued_model::{Millis, Timestamp};
use trued_runtime::clock;

/// Maximum width of an error in the goal table, in characters.
const ERROR_WIDTH: usize = 72;

#[derive(Debug, Args)]
pub struct ShowArgs {
    /// Goal name.
    name: String,
    /// Show the query plan.
    #[arg(long, conflicts_with_all = ["history", "limit"])]
    explain: bool,
    /// List the evaluations, newest first, with time, duration, counts and error.
    #[arg(long)]
    history: bool,
    /// Maximum number of evaluations.
    #[arg(long, default_value_t = 20, value_name = "N", requires = "history")]
    limit: usize,
}

pub(super) async fn list(global: &GlobalArgs, all: bool) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListGoals).await?;
    let goals: Vec<_> = list.goals.iter().map(|goal| &goal.row).collect();
    output::print_value(global.output, &list, || render_groups(&goals, all))?;
    Ok(Exit::Done)
}

/// Renders one table per group. Without `all`, engine internals that are met are only counted.
fn render_groups(goals: &[&GoalSummary], all: bool) -> String {
    let is_shown =
        |goal: &GoalSummary| all || goal.group != GoalGroup::Internal || goal.is_notable();
    let mut sections = Vec::new();
    for group in GoalGroup::ALL {
        let shown: Vec<_> =
            goals.iter().copied().filter(|goal| goal.group == group && is_shown(goal)).collect();
        if !shown.is_empty() {
            sections.push(format!("{}\n{}", group.title(), goals_table(shown.into_iter())));
        }
    }

    let hidden = goals.iter().filter(|goal| !is_shown(goal)).count();
    if hidden > 0 {
        sections.push(format!(
            "Engine internals that are met or off: {hidden} (trued goal list --all)"
        ));
    }
    if sections.is_empty() {
        return goals_table(std::iter::empty());
    }
    sections.join("\n\n")
}

pub(super) fn goals_table<'a>(goals: impl Iterator<Item = &'a GoalSummary>) -> String {
    let now = clock::now();
    let columns = ["GOAL", "STATE", "FINDINGS", "EVALUATED", "DURATION", "ERROR"];
    let mut rows = Vec::new();
    let mut is_truncated = false;
    for goal in goals {
        let error = goal.error.as_deref().unwrap_or_default();
        let short_error = truncate(error, ERROR_WIDTH);
        is_truncated |= short_error != error;

        let empty = if goal.no_subjects { " (no subjects)" } else { "" };
        let pause = if goal.is_paused() { " (paused)" } else { "" };
        let evaluated = match goal.evaluated_at {
            Some(at) => format!("{} ago", format_duration(now.since(at))),
            None => "never".to_owned(),
        };
        let duration = match goal.duration_ms {
            Some(Millis(duration)) => format!("{duration} ms"),
            None => "-".to_owned(),
        };
        rows.push(vec![
            goal.name.clone(),
            format!("{}{empty}{pause}", goal.state),
            format_finding_count(goal),
            evaluated,
            duration,
            short_error,
        ]);
    }

    let note = if is_truncated { "\n…: trued goal show GOAL prints the full error" } else { "" };
    output::table(&columns, rows) + note
}

/// Formats the number of findings, with `at least` if it is a lower bound.
fn format_finding_count(goal: &GoalSummary) -> String {
    if goal.is_lower_bound {
        format!("at least {}", goal.findings)
    } else {
        goal.findings.to_string()
    }
}

pub(super) async fn run(global: &GlobalArgs, args: &ShowArgs) -> anyhow::Result<Exit> {
    let name = args.name.as_str();
    goal_files::reject_path(name)?;
    if args.explain {
        return inspect::explain(global, name).await;
    }
    if args.history {
        return inspect::history(global, name, args.limit).await;
    }
    let goal = ApiClient::new(global)?.call(GetGoal::new(name)).await?;
    output::print_value(global.output, &goal, || render(&goal, clock::now()))?;
    Ok(Exit::Done)
}

fn render(goal: &GoalDetails, now: Timestamp) -> String {
    let dash = || "-".to_owned();
    let default_schedule = match &goal.default_schedule {
        Some(schedule) => format!("{schedule}, the default"),
        None => "the default".to_owned(),
    };

    let mut lines = vec![
        format!("goal      {}", goal.row.name),
        format!("summary   {}", goal.summary.clone().unwrap_or_else(dash)),
        format!(
            "state     {}, {} {}",
            goal.row.state,
            format_finding_count(&goal.row),
            pluralize(goal.row.findings, "finding")
        ),
        format!("evaluated {}", format_optional_timestamp(goal.row.evaluated_at, now)),
        format!("subject   {}", goal.subject.clone().unwrap_or_else(dash)),
        format!("repair    {}", goal.repair.as_deref().unwrap_or("none")),
        format!("severity  {}", goal.row.severity.map_or("-", Severity::as_str)),
        format!("schedule  {}", goal.schedule.as_deref().unwrap_or(&default_schedule)),
        format!("origin    {}", goal.origin),
        format!("file      {}", goal.path.clone().unwrap_or_else(dash)),
    ];

    if let Some(interval) = goal.row.slowed_to_ms {
        let interval = format_duration(interval.to_duration());
        lines.push(format!("pace      runs less often, every {interval}: its query is expensive"));
    }
    lines.extend(goal.window.iter().map(|window| format!("window    {window}")));
    for (key, value) in &goal.derived {
        match lines.iter_mut().find(|line| line.starts_with(key.as_str())) {
            Some(line) => *line = format!("{key:<9} {value} (derived)"),
            None => lines.push(format!("{key:<9} {value} (derived)")),
        }
    }
    for param in &goal.params {
        lines.push(format!("param     {}", format_effective_param(param, &goal.settings)));
    }
    lines.extend(goal.row.paused.iter().map(|pause| format_pause(pause, now)));
    for (key, value) in &goal.settings {
        lines.push(format!("set       {key} = {value} (policy.toml)"));
    }
    lines.extend(goal.row.error.iter().map(|error| format!("ERROR     {error}")));
    lines.extend(goal.text.iter().map(|text| format!("\n{}", text.trim_end())));
    lines.join("\n")
}

fn format_pause(pause: &GoalPause, now: Timestamp) -> String {
    let until = pause.until.map_or("until resumed".to_owned(), |until| {
        format!("for another {}", format_duration(until.since(now)))
    });
    let details = format!("{until}, by {}: {}", pause.by, pause.reason);
    if pause.no_effect {
        return format!("paused    {details}; no effect, because the goal has no repair");
    }
    format!("PAUSED    {details}")
}

/// Formats a `name = value` parameter with its effective value, which may be an override.
fn format_effective_param(param: &str, settings: &BTreeMap<String, String>) -> String {
    let (name, file_value) = param.split_once('=').unwrap_or((param, ""));
    let name = name.trim();
    let file_value = file_value.trim();
    match settings.get(&format!("param.{name}")) {
        Some(value) => format!("{name} = {value} ({file_value} in its file)"),
        None => param.to_owned(),
    }
}

/// Returns one line per effective override.
pub(super) fn format_overrides(settings: &BTreeMap<String, String>) -> Vec<String> {
    settings.iter().map(|(key, value)| format!("policy.toml: {key} = {value}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::goal::GoalState;

    fn goal(name: &str, error: Option<String>) -> GoalSummary {
        GoalSummary {
            group: GoalGroup::Own,
            no_subjects: false,
            warns: true,
            slowed_to_ms: None,
            name: name.into(),
            state: GoalState::Unknown,
            findings: 0,
            is_lower_bound: false,
            evaluated_at: None,
            duration_ms: None,
            error,
            severity: None,
            paused: None,
        }
    }

    #[test]
    fn shows_origin_default_schedule_and_error() {
        let mut json = serde_json::to_value(goal("a", Some("timed out".into()))).unwrap();
        json["failures"] = 0.into();
        json["origin"] = "overridden".into();
        json["path"] = "goals/a.sql".into();
        json["default_schedule"] = "0 */2 * * * *".into();
        let shown = render(&serde_json::from_value(json).unwrap(), Timestamp::EPOCH);
        let expected = "schedule  0 */2 * * * *, the default\norigin    overridden\n\
                        file      goals/a.sql\nERROR     timed out";
        assert!(shown.contains(expected), "{shown}");
    }

    #[test]
    fn marks_derived_values() {
        let mut json = serde_json::to_value(goal("a", None)).unwrap();
        json["failures"] = 0.into();
        json["origin"] = "operator".into();
        json["repair"] = "scrub".into();
        json["derived"] = serde_json::json!({"subject": "replica", "timeout": "30s"});
        let shown = render(&serde_json::from_value(json).unwrap(), Timestamp::EPOCH);
        assert!(shown.contains("\nsubject   replica (derived)\nrepair    scrub\n"), "{shown}");
        assert!(shown.ends_with("\ntimeout   30s (derived)"), "{shown}");
    }

    #[test]
    fn shows_effective_parameter_value() {
        let settings = BTreeMap::from([("param.size".to_owned(), "2GiB".to_owned())]);
        assert_eq!(
            format_effective_param("size = 1GiB", &settings),
            "size = 2GiB (1GiB in its file)"
        );
        assert_eq!(format_effective_param("mode = 1GiB", &settings), "mode = 1GiB");
        let lines = format_overrides(&settings);
        assert_eq!(lines, ["policy.toml: param.size = 2GiB"]);
    }

    #[test]
    fn list_puts_own_goals_first_and_counts_met_internals() {
        let of = |name: &str, group, state| GoalSummary { group, state, ..goal(name, None) };
        let goals = [
            of("a-quiet", GoalGroup::Internal, GoalState::Met),
            of("b-unmet", GoalGroup::Internal, GoalState::Unmet),
            of("c-tunable", GoalGroup::Tunable, GoalState::Met),
            of("d-mine", GoalGroup::Own, GoalState::Met),
        ];
        let goals: Vec<_> = goals.iter().collect();
        let text = render_groups(&goals, false);
        let positions = ["d-mine", "c-tunable", "b-unmet"].map(|name| text.find(name).unwrap());
        assert!(positions.is_sorted() && !text.contains("a-quiet"), "{text}");
        assert!(text.ends_with("that are met or off: 1 (trued goal list --all)"), "{text}");

        let text = render_groups(&goals, true);
        assert!(text.contains("a-quiet") && !text.contains("--all"), "{text}");
    }

    #[test]
    fn list_labels_goals_without_subjects() {
        let met = GoalSummary { state: GoalState::Met, ..goal("a", None) };
        assert!(!goals_table([&met].into_iter()).contains("no subjects"));
        let empty = GoalSummary { no_subjects: true, ..met };
        assert!(goals_table([&empty].into_iter()).contains("met (no subjects)"));
    }

    #[test]
    fn list_truncates_long_errors() {
        let short = goals_table([goal("a", Some("timed out".into()))].iter());
        assert!(short.ends_with("timed out"), "{short}");
        let long = goals_table([goal("a", Some("x".repeat(300))), goal("b", None)].iter());
        assert!(long.lines().all(|line| line.chars().count() < 130), "{long}");
        assert!(long.contains(&format!("{}…\n", "x".repeat(ERROR_WIDTH - 1))), "{long}");
        assert!(long.ends_with("\n…: trued goal show GOAL prints the full error"), "{long}");
    }
}
