//! `trued goal list` and `show`, and the descriptions of goals that other subcommands share.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, format_duration, format_optional_timestamp, format_timestamp, truncate};
use trued_api_types::{
    GetGoal, GoalDetails, GoalPause, GoalSummary, ListGoals, OverrideDetails, RunningVersion,
};
use trued_model::goal::Severity;
use trued_model::humanize::pluralize;
use trued_model::{Millis, Timestamp};
use trued_runtime::clock;

/// Maximum width of an error in the goal table, in characters.
const ERROR_WIDTH: usize = 72;

/// Number of digest characters shown to identify a version.
const DIGEST_WIDTH: usize = 12;

pub(super) async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListGoals).await?;
    output::print_value(global.output, &list, || {
        goals_table(list.goals.iter().map(|goal| &goal.row))
    })?;
    Ok(Exit::Done)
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
            format!("{}{pause}", goal.state),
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

pub(super) async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let goal = ApiClient::new(global)?.call(GetGoal::new(name)).await?;
    output::print_value(global.output, &goal, || render(&goal, clock::now()))?;
    Ok(Exit::Done)
}

fn render(goal: &GoalDetails, now: Timestamp) -> String {
    let dash = || "-".to_owned();
    // If the file could not be loaded, its settings are unknown, so do not show the defaults.
    let default_or_dash =
        |default_value: &str| if goal.row.no_version { dash() } else { default_value.to_owned() };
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
        format!("repair    {}", goal.repair.clone().unwrap_or_else(|| default_or_dash("none"))),
        format!("severity  {}", goal.severity.map_or("-", Severity::as_str)),
        format!(
            "schedule  {}",
            goal.schedule.clone().unwrap_or_else(|| default_or_dash(&default_schedule))
        ),
        format!("file      {}", goal.path.clone().unwrap_or_else(dash)),
    ];

    lines.extend(goal.population.iter().map(|population| format!("covers    {population}")));
    for param in &goal.params {
        lines.push(format!("param     {}", format_effective_param(param, &goal.settings)));
    }
    lines.extend(goal.row.paused.iter().map(|pause| format_pause(pause, now)));
    for setting in &goal.settings {
        let error =
            setting.error.as_ref().map_or(String::new(), |error| format!("; ignored: {error}"));
        lines.push(format!(
            "override  {} = {} ({}){error}",
            setting.name, setting.value, setting.origin
        ));
    }
    lines.extend(problem_lines(goal, now));
    lines.extend(goal.text.iter().map(|text| format!("\n{}", text.trim_end())));
    lines.join("\n")
}

/// Lists the errors and any version mismatch. They can share one cause, which is shown only once.
fn problem_lines(goal: &GoalDetails, now: Timestamp) -> Vec<String> {
    let mut errors: Vec<&String> = goal.row.error.iter().chain(&goal.row.file_error).collect();
    errors.dedup();

    let mut lines: Vec<_> = errors.iter().map(|error| format!("ERROR     {error}")).collect();
    if let Some(other) = &goal.other_version {
        let include_reason = !errors.contains(&&other.reason);
        lines.push(format!("ACTIVE    {}", describe_version_mismatch(other, include_reason, now)));
    }
    lines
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
fn format_effective_param(param: &str, settings: &[OverrideDetails]) -> String {
    let (name, file_value) = param.split_once('=').unwrap_or((param, ""));
    let name = name.trim();
    let file_value = file_value.trim();
    let is_override = |setting: &&OverrideDetails| {
        setting.error.is_none() && setting.name.strip_prefix("param.") == Some(name)
    };
    match settings.iter().find(is_override) {
        Some(setting) => format!("{name} = {} ({file_value} in its file)", setting.value),
        None => param.to_owned(),
    }
}

/// Returns one line per effective override.
pub(super) fn format_overrides(settings: &[OverrideDetails]) -> Vec<String> {
    let effective = settings.iter().filter(|setting| setting.error.is_none());
    effective
        .map(|setting| {
            format!("override: {} = {} ({})", setting.name, setting.value, setting.origin)
        })
        .collect()
}

/// Describes how the active version differs from the file on disk, and which of the two the output
/// refers to.
fn describe_version_mismatch(
    other: &RunningVersion,
    include_reason: bool,
    now: Timestamp,
) -> String {
    let digest = other.digest.get(..DIGEST_WIDTH).unwrap_or(&other.digest);
    let since = other
        .since
        .map_or_else(String::new, |since| format!(", since {}", format_timestamp(since, now)));
    let reason = if include_reason { format!(": {}", other.reason) } else { String::new() };
    if other.without_file {
        return format!("its last version, whose file is missing (digest {digest}…){reason}");
    }
    let described = if other.shown { "the active version" } else { "the file" };
    format!(
        "a version that differs from its file{since} (digest {digest}…){reason}; this output \
         refers to {described}"
    )
}

/// Warns on stderr if the active version differs from the file.
pub(super) fn warn_version_mismatch(name: &str, other: Option<&RunningVersion>) {
    if let Some(other) = other {
        eprintln!("{name} runs {}", describe_version_mismatch(other, true, clock::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::goal::GoalState;

    fn goal(name: &str, error: Option<String>) -> GoalSummary {
        GoalSummary {
            name: name.into(),
            state: GoalState::Unknown,
            findings: 0,
            is_lower_bound: false,
            evaluated_at: None,
            duration_ms: None,
            error,
            file_error: None,
            no_version: false,
            health: None,
            paused: None,
        }
    }

    #[test]
    fn shows_invalid_file_path_and_each_error_once() {
        let row = |error: &str, no_version| GoalSummary {
            file_error: Some("goals/a.sql:7:12: no".into()),
            no_version,
            ..goal("a", Some(error.into()))
        };
        let json = |row: &GoalSummary| {
            let mut json = serde_json::to_value(row).unwrap();
            json["failures"] = 0.into();
            json["path"] = "goals/a.sql".into();
            json
        };
        let shown =
            |json| render(&serde_json::from_value::<GoalDetails>(json).unwrap(), Timestamp::EPOCH);
        let new = shown(json(&row("goals/a.sql:7:12: no", true)));
        assert!(
            new.contains("schedule  -\nfile      goals/a.sql\nERROR     goals/a.sql:7:12: no"),
            "{new}"
        );
        let mut default_value = json(&row("timed out", false));
        default_value["default_schedule"] = "0 */2 * * * *".into();
        let default_value = shown(default_value);
        assert!(
            default_value.contains("schedule  0 */2 * * * *, the default\n"),
            "{default_value}"
        );
        let mut both = json(&row("timed out", false));
        both["other_version"] =
            serde_json::json!({ "digest": "d", "reason": "goals/a.sql:7:12: no", "shown": true });
        let both = shown(both);
        assert!(
            both.contains("ERROR     timed out\nERROR     goals/a.sql:7:12: no\nACTIVE"),
            "{both}"
        );
        assert_eq!(both.matches("7:12: no").count(), 1, "{both}");
    }

    #[test]
    fn shows_effective_parameter_value() {
        let set = |name: &str, error: Option<&str>| OverrideDetails {
            name: name.into(),
            value: "2GiB".into(),
            origin: "set by a".into(),
            error: error.map(str::to_owned),
        };
        let settings =
            [set("param.size", Some("overruled")), set("param.size", None), set("mode", None)];
        assert_eq!(
            format_effective_param("size = 1GiB", &settings),
            "size = 2GiB (1GiB in its file)"
        );
        assert_eq!(format_effective_param("size = 1GiB", &settings[..1]), "size = 1GiB");
        assert_eq!(format_effective_param("mode = 1GiB", &settings), "mode = 1GiB");
        let lines = format_overrides(&settings[..2]);
        assert_eq!(lines, ["override: param.size = 2GiB (set by a)"]);
    }

    #[test]
    fn describes_mismatch_between_active_version_and_file() {
        let other = RunningVersion {
            digest: "0123456789abcdef".into(),
            since: Some(Timestamp::from_secs(1_767_225_600)),
            reason: "x.sql:7:1: timed out after 2s".into(),
            shown: true,
            without_file: false,
        };
        assert_eq!(
            describe_version_mismatch(&other, true, Timestamp::from_secs(1_767_225_660)),
            "a version that differs from its file, since 2026-01-01 00:00:00Z (1m00s ago) \
             (digest 0123456789ab…): x.sql:7:1: timed out after 2s; this output refers to the \
             active version"
        );
        let reason = "x.sql was deleted".to_owned();
        let deleted = RunningVersion { reason, since: None, without_file: true, ..other.clone() };
        assert_eq!(
            describe_version_mismatch(&deleted, true, Timestamp::EPOCH),
            "its last version, whose file is missing (digest 0123456789ab…): x.sql was deleted"
        );
        let file = RunningVersion { shown: false, since: None, ..other };
        assert_eq!(
            describe_version_mismatch(&file, false, Timestamp::EPOCH),
            "a version that differs from its file (digest 0123456789ab…); this output refers to \
             the file"
        );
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
