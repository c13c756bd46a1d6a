//! `trued goal`: shows, runs, evaluates, approves, pauses and overrides active goals.
//!
//! `check`, `test`, `new`, `diff`, `explain` and `history` are in submodules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::Serialize;
use trued_api_types::{
    ApproveRequest, ChangeResponse, EvaluateGoalsRequest, EvaluateGoalsResponse, FleetStatus,
    GoalDetails, GoalList, GoalPause, GoalRun, GoalSummary, OverrideDetails, PauseGoalRequest,
    ResumeGoalRequest, RunningVersion, SetOverridesRequest,
};
use trued_config::value;
use trued_model::finding::{DUPLICATE_SUBJECT_HINT, PlanHints, Subject, Violation};
use trued_model::goal::{GoalState, Severity};
use trued_model::humanize::pluralize;
use trued_model::{DurationMs, Timestamp};
use trued_runtime::clock;

use super::args::{ChangeArgs, GlobalArgs, GoalCommand, GoalSubcommand, OutputFormat};
use super::client::ApiClient;
use super::command_hint::command;
use super::failure::{CliError, Exit};
use super::output::{self, format_duration, format_optional_timestamp, format_timestamp, truncate};
use crate::args::GoalOverrideArgs;

mod check;
pub(super) mod files;
mod fixtures;
mod inspect;
mod new;

/// Maximum width of an error in the goal table, in characters.
const ERROR_WIDTH: usize = 72;

/// Number of digest characters shown to identify a version.
const DIGEST_WIDTH: usize = 12;

/// Interval between checks for whether an evaluation has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `trued goal`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: GoalCommand) -> anyhow::Result<Exit> {
    files::validate_goal_names(&args.verb)?;
    match args.verb {
        GoalSubcommand::List => list(global).await,
        GoalSubcommand::Show { name } => show(global, &name).await,
        GoalSubcommand::Check { lint_rules: true, .. } => check::list_rules(global),
        GoalSubcommand::Check { files, database_url, .. } => {
            check::run(global, &files, database_url).await
        }
        GoalSubcommand::New { name, spec: definition } => {
            new::run(global, &name, &definition).await
        }
        GoalSubcommand::Run { name, limit } => run_query(global, &name, limit).await,
        GoalSubcommand::Approve { name, breaker, change } => {
            approve(global, name, breaker, change).await
        }
        GoalSubcommand::Evaluate { names, timeout } => evaluate(global, &names, &timeout).await,
        GoalSubcommand::Diff { file, limit } => inspect::diff(global, &file, limit).await,
        GoalSubcommand::Explain { name } => inspect::explain(global, &name).await,
        GoalSubcommand::History { name, limit } => inspect::history(global, &name, limit).await,
        GoalSubcommand::Test { goals, postgres } => {
            fixtures::run(global, &goals, postgres.as_deref()).await
        }
        GoalSubcommand::Pause { name, until: deadline, length, reason, dry_run } => {
            let (deadline, for_ms) = parse_end(deadline.as_deref(), length.as_deref())?;
            pause(global, &name, PauseGoalRequest { until: deadline, for_ms, reason, dry_run })
                .await
        }
        GoalSubcommand::Resume { name, change } => resume(global, &name, change).await,
        GoalSubcommand::Set { name, values, reason, dry_run } => {
            set(global, &name, values, reason, dry_run).await
        }
    }
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list: GoalList = ApiClient::new(global)?.get(&["goals"], &[]).await?;
    output::print_value(global.output, &list, || {
        goals_table(list.goals.iter().map(|goal| &goal.row))
    })?;
    Ok(Exit::Done)
}

fn goals_table<'a>(goals: impl Iterator<Item = &'a GoalSummary>) -> String {
    let now = clock::now();
    let columns = ["GOAL", "STATE", "FINDINGS", "EVALUATED", "DURATION", "ERROR"];
    let mut truncated = false;
    let rows: Vec<_> = goals
        .map(|goal| {
            let error = goal.error.clone().unwrap_or_default();
            let short = truncate(&error, ERROR_WIDTH);
            truncated |= short != error;
            vec![
                goal.name.clone(),
                if goal.is_paused() {
                    format!("{} (paused)", goal.state)
                } else {
                    goal.state.to_string()
                },
                format_finding_count(goal),
                goal.evaluated_at
                    .map_or("never".to_owned(), |at| format!("{} ago", format_duration(now - at))),
                goal.duration_ms.map_or("-".to_owned(), |ms| format!("{ms} ms")),
                short,
            ]
        })
        .collect();
    let more = if truncated { "\n…: trued goal show GOAL prints the full error" } else { "" };
    output::table(&columns, rows) + more
}

/// Formats the number of findings, with `at least` if it is a lower bound.
fn format_finding_count(goal: &GoalSummary) -> String {
    if goal.is_lower_bound {
        format!("at least {}", goal.findings)
    } else {
        goal.findings.to_string()
    }
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let goal: GoalDetails = ApiClient::new(global)?.get(&["goals", name], &[]).await?;
    output::print_value(global.output, &goal, || render(&goal, clock::now()))?;
    Ok(Exit::Done)
}

fn render(goal: &GoalDetails, now: Timestamp) -> String {
    let dash = || "-".to_owned();
    // If the file could not be loaded, its settings are unknown, so do not show the defaults.
    let default_or_dash =
        |default_value: &str| if goal.row.no_version { dash() } else { default_value.to_owned() };
    let default_value = goal.default_schedule.as_ref();
    let default_value = default_value.map_or_else(
        || "the default".to_owned(),
        |default_value| format!("{default_value}, the default"),
    );
    let mut lines = vec![
        format!("goal      {}", goal.row.name),
        format!("summary   {}", goal.summary.clone().unwrap_or_else(dash)),
        format!(
            "state     {}, {} {}",
            goal.row.state,
            format_finding_count(&goal.row),
            pluralize(goal.row.findings == 1, "finding")
        ),
        format!("evaluated {}", format_optional_timestamp(goal.row.evaluated_at, now)),
        format!("subject   {}", goal.subject.clone().unwrap_or_else(dash)),
        format!("repair    {}", goal.repair.clone().unwrap_or_else(|| default_or_dash("none"))),
        format!("severity  {}", goal.severity.map_or("-", Severity::as_str)),
        format!(
            "schedule  {}",
            goal.schedule.clone().unwrap_or_else(|| default_or_dash(&default_value))
        ),
        format!("file      {}", goal.path.clone().unwrap_or_else(dash)),
    ];
    lines.extend(goal.population.iter().map(|population| format!("covers    {population}")));
    lines.extend(
        goal.params
            .iter()
            .map(|param| format!("param     {}", format_effective_param(param, &goal.settings))),
    );
    lines.extend(goal.row.paused.iter().map(|pause| format_pause(pause, now)));
    for setting in &goal.settings {
        let error =
            setting.error.as_ref().map_or(String::new(), |error| format!("; ignored: {error}"));
        lines.push(format!(
            "override  {} = {} ({}){error}",
            setting.name, setting.value, setting.origin
        ));
    }
    // Show the file error only once, even if the evaluation reports it too.
    let GoalSummary { error, file_error, .. } = &goal.row;
    lines.extend(error.iter().map(|error| format!("ERROR     {error}")));
    let file_errors = file_error.iter().filter(|message| error.as_ref() != Some(*message));
    lines.extend(file_errors.map(|error| format!("ERROR     {error}")));
    lines.extend(goal.other_version.iter().map(|other| {
        let already_shown =
            [error, file_error].into_iter().flatten().any(|message| *message == other.reason);
        format!("ACTIVE    {}", describe_version_mismatch(other, !already_shown, now))
    }));
    lines.extend(goal.text.iter().map(|text| format!("\n{}", text.trim_end())));
    lines.join("\n")
}

/// Formats a `name = value` parameter with its effective value, which may be an override.
fn format_effective_param(param: &str, settings: &[OverrideDetails]) -> String {
    let (name, file_value) = param.split_once('=').unwrap_or((param, ""));
    let (name, file_value) = (name.trim(), file_value.trim());
    let is_override = |setting: &&OverrideDetails| {
        setting.error.is_none() && setting.name.strip_prefix("param.") == Some(name)
    };
    match settings.iter().find(is_override) {
        Some(setting) => format!("{name} = {} ({file_value} in its file)", setting.value),
        None => param.to_owned(),
    }
}

/// Returns one line per effective override.
fn format_overrides(settings: &[OverrideDetails]) -> Vec<String> {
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
fn warn_version_mismatch(name: &str, other: Option<&RunningVersion>) {
    if let Some(other) = other {
        eprintln!("{name} runs {}", describe_version_mismatch(other, true, clock::now()));
    }
}

/// The result of `trued goal run` with its duration.
#[derive(Serialize)]
struct TimedGoalRun<'a> {
    #[serde(flatten)]
    run: &'a GoalRun,
    duration_ms: u64,
}

async fn run_query(global: &GlobalArgs, name: &str, limit: usize) -> anyhow::Result<Exit> {
    let query = [("limit", limit.to_string())];
    let started = Instant::now();
    let run: GoalRun =
        ApiClient::new(global)?.with_goal_timeout().get(&["goals", name, "run"], &query).await?;
    let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    // A table header without rows would look like truncated output.
    if global.output != OutputFormat::Table || !run.rows.is_empty() {
        output::print_value(global.output, &TimedGoalRun { run: &run, duration_ms }, || {
            let columns = ["SUBJECT", "PRIO", "REASON", "EVIDENCE"];
            output::table(&columns, run.rows.iter().map(|row| table_row(row, &run)))
        })?;
    }
    let more = if run.more { "at least " } else { "" };
    let rows =
        if run.total == 0 { "no violations".to_owned() } else { output::counted(run.total, "row") };
    eprintln!("{name} returned {more}{rows} in {duration_ms} ms");
    for line in format_overrides(&run.settings) {
        eprintln!("{line}");
    }
    run.warnings.iter().for_each(|warning| eprintln!("{}", check::format_warning(warning)));
    if let Some(subject) = first_duplicate_subject(&run.rows).map(ToString::to_string) {
        let subject = run.names.get(&subject).unwrap_or(&subject);
        eprintln!(
            "warning: {subject} is returned twice, which fails an evaluation: \
             {DUPLICATE_SUBJECT_HINT}"
        );
    }
    warn_version_mismatch(name, run.other_version.as_ref());
    Ok(if run.total > 0 { Exit::Open } else { Exit::Done })
}

/// Returns the first subject that appears more than once.
fn first_duplicate_subject(rows: &[Violation]) -> Option<&Subject> {
    let mut seen = BTreeSet::new();
    rows.iter().map(|row| &row.subject).find(|subject| !seen.insert(*subject))
}

fn table_row(row: &Violation, run: &GoalRun) -> Vec<String> {
    let subject = row.subject.to_string();
    // Show the repair planning hints as evidence.
    let PlanHints { source_id, destination_id, bytes, path, .. } = &row.hints;
    let number = |name: &str, value: Option<i64>| value.map(|value| format!("{name}={value}"));
    let mut evidence: Vec<_> =
        row.evidence.iter().map(|(key, value)| format!("{key}={value}")).collect();
    evidence.extend(number("bytes", *bytes));
    evidence.extend(number("source_id", source_id.map(|id| id.0)));
    evidence.extend(number("destination_id", destination_id.map(|id| id.0)));
    evidence.extend(path.iter().map(|path| format!("path={path}")));
    vec![
        run.names.get(&subject).cloned().unwrap_or(subject),
        row.priority.to_string(),
        row.reason.clone().unwrap_or_default(),
        evidence.join(" "),
    ]
}

async fn evaluate(global: &GlobalArgs, names: &[String], wait: &str) -> anyhow::Result<Exit> {
    let wait = value::duration(wait).map_err(CliError::usage)?;
    let client = ApiClient::new(global)?;
    let accepted: EvaluateGoalsResponse = client
        .post(&["goals", "evaluate"], &EvaluateGoalsRequest { goals: names.to_vec() })
        .await?;
    let deadline = clock::now() + wait;
    let goals = loop {
        let status: FleetStatus = client.get(&["status"], &[]).await?;
        let requested: Vec<_> =
            status.goals.into_iter().filter(|goal| accepted.goals.contains(&goal.name)).collect();
        // A goal without an active version is never evaluated; its state is already unknown.
        let is_finished = |goal: &GoalSummary| {
            goal.no_version || goal.evaluated_at.is_some_and(|at| at >= accepted.at)
        };
        if requested.iter().all(is_finished) {
            break requested;
        }
        if clock::now() > deadline {
            return Err(CliError::new(
                Exit::TimedOut,
                "timed out waiting for the evaluation, which continues",
            )
            .hint("`trued status` shows when it has finished")
            .into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let list = serde_json::json!({ "goals": goals });
    output::print_value(global.output, &list, || goals_table(goals.iter()))?;
    for name in names {
        // The evaluation has finished, so failing to fetch the overrides must not fail the command.
        let shown: Option<GoalDetails> = client.get(&["goals", name.as_str()], &[]).await.ok();
        for line in shown.map(|shown| format_overrides(&shown.settings)).unwrap_or_default() {
            eprintln!("{name}: {line}");
        }
    }
    if let Some(found) = goals.iter().find(|goal| goal.findings > 0) {
        eprintln!("`{}` shows its findings", command(global, &format!("goal run {}", found.name)));
    }
    // The user probably wants to test an edit. The table truncates errors, so print the file error
    // in full.
    let invalid_files: Vec<_> =
        goals.iter().filter_map(|goal| Some((&goal.name, goal.file_error.as_ref()?))).collect();
    for (name, error) in &invalid_files {
        eprintln!("{name}: the current file was not evaluated: {error}");
    }
    Ok(if invalid_files.is_empty() { exit_code(&goals) } else { Exit::Unknown })
}

async fn approve(
    global: &GlobalArgs,
    goal: Option<String>,
    breaker: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason =
        change.reason.ok_or_else(|| CliError::missing_reason("approving requires --reason"))?;
    let request = ApproveRequest { goal, breaker, reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["breakers", "approve"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

fn exit_code(goals: &[GoalSummary]) -> Exit {
    // The state of a goal without an active version is out of date.
    if goals.iter().any(|goal| goal.no_version || goal.state == GoalState::Unknown) {
        return Exit::Unknown;
    }
    if goals.iter().any(|goal| goal.state == GoalState::Unmet) { Exit::Open } else { Exit::Done }
}

/// Parses the end of a pause or mute into either a timestamp or a duration.
///
/// # Errors
/// Fails if neither is given.
pub fn parse_end(
    until: Option<&str>,
    length: Option<&str>,
) -> anyhow::Result<(Option<Timestamp>, Option<DurationMs>)> {
    match (until, length) {
        (Some(until), _) => {
            let at = chrono::DateTime::parse_from_rfc3339(until)
                .map_err(|error| CliError::usage(error.to_string()))?;
            Ok((Some(at.timestamp_millis()), None))
        }
        (None, Some(length)) => Ok((None, Some(value::duration(length).map_err(CliError::usage)?))),
        (None, None) => Err(CliError::usage("a pause or mute requires an end time")
            .hint("pass --until 2026-03-01T08:00:00Z or --for 2h")
            .into()),
    }
}

/// Pauses a goal.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn pause(
    global: &GlobalArgs,
    name: &str,
    request: PauseGoalRequest,
) -> anyhow::Result<Exit> {
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["goals", name, "pause"], &request).await?;
    let exit = print_response(global, &changed)?;
    if changed.changed {
        eprintln!("`{}` ends the pause early", command(global, &format!("goal resume {name}")));
    }
    Ok(exit)
}

/// Resumes a paused goal.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn resume(global: &GlobalArgs, name: &str, change: ChangeArgs) -> anyhow::Result<Exit> {
    let request = ResumeGoalRequest { reason: change.reason, dry_run: change.dry_run };
    print_response(
        global,
        &ApiClient::new(global)?.post(&["goals", name, "resume"], &request).await?,
    )
}

/// Sets or unsets a goal's overrides.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn set(
    global: &GlobalArgs,
    name: &str,
    values: GoalOverrideArgs,
    reason: String,
    dry_run: bool,
) -> anyhow::Result<Exit> {
    let settings =
        [("mode", values.mode), ("schedule", values.schedule), ("breaker", values.breaker)];
    let mut set: Vec<_> =
        settings.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    set.extend(parse_params(&values.params)?);
    let request = SetOverridesRequest { set, unset: values.unset, reason, dry_run };
    print_response(
        global,
        &ApiClient::new(global)?.put(&["goals", name, "settings"], &request).await?,
    )
}

/// Parses `--param` values into override keys and values, rejecting duplicates.
fn parse_params(arguments: &[String]) -> Result<Vec<(String, String)>, CliError> {
    let mut params: Vec<(String, String)> = Vec::new();
    for (name, value) in arguments.iter().filter_map(|argument| argument.split_once('=')) {
        let (name, value) = (name.trim(), value.trim());
        let key = format!("param.{}", name.strip_prefix("param.").unwrap_or(name));
        if value.is_empty() {
            return Err(CliError::usage(format!("{key} has no value"))
                .hint(format!("to remove the override, use --unset {key}")));
        }
        if params.iter().any(|(other, _)| *other == key) {
            return Err(CliError::usage(format!("{key} was given two values")));
        }
        params.push((key, value.to_owned()));
    }
    Ok(params)
}

fn print_response(global: &GlobalArgs, changed: &ChangeResponse) -> anyhow::Result<Exit> {
    output::print_value(global.output, changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Formats a pause for `trued goal show`.
#[must_use]
pub fn format_pause(pause: &GoalPause, now: Timestamp) -> String {
    let until = pause.until.map_or("until resumed".to_owned(), |until| {
        format!("for another {}", format_duration(until - now))
    });
    let details = format!("{until}, by {}: {}", pause.by, pause.reason);
    if pause.no_effect {
        return format!("paused    {details}; no effect, because the goal has no repair");
    }
    format!("PAUSED    {details}")
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn finds_duplicate_subject() {
        let row = |key: &str| Violation {
            subject: Subject::Key(key.to_owned()),
            priority: 100,
            reason: None,
            hints: PlanHints::default(),
            evidence: serde_json::Map::new(),
        };
        assert_eq!(first_duplicate_subject(&[row("a"), row("b")]), None);
        assert_eq!(
            first_duplicate_subject(&[row("a"), row("b"), row("a")]),
            Some(&Subject::Key("a".to_owned()))
        );
    }

    #[test]
    fn shows_hints_with_evidence() {
        let row = Violation {
            subject: Subject::Key("a".to_owned()),
            priority: 100,
            reason: None,
            hints: PlanHints { bytes: Some(7), path: Some("q".into()), ..PlanHints::default() },
            evidence: serde_json::Map::from_iter([("age".to_owned(), 3.into())]),
        };
        let run =
            serde_json::json!({ "goal": "x", "now": 1, "rows": [], "total": 1, "more": false });
        let run: GoalRun = serde_json::from_value(run).unwrap();
        assert_eq!(table_row(&row, &run)[3], "age=3 bytes=7 path=q");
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
        let shown = |json| render(&serde_json::from_value::<GoalDetails>(json).unwrap(), 0);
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
            since: Some(1_767_225_600_000),
            reason: "x.sql:7:1: timed out after 2s".into(),
            shown: true,
            without_file: false,
        };
        insta::assert_snapshot!(
            describe_version_mismatch(&other, true, 1_767_225_660_000),
            @"a version that differs from its file, since 2026-01-01 00:00:00Z (1m00s ago) (digest 0123456789ab…): x.sql:7:1: timed out after 2s; this output refers to the active version"
        );
        let reason = "x.sql was deleted".to_owned();
        let deleted = RunningVersion { reason, since: None, without_file: true, ..other.clone() };
        insta::assert_snapshot!(
            describe_version_mismatch(&deleted, true, 0),
            @"its last version, whose file is missing (digest 0123456789ab…): x.sql was deleted"
        );
        let file = RunningVersion { shown: false, since: None, ..other };
        insta::assert_snapshot!(
            describe_version_mismatch(&file, false, 0),
            @"a version that differs from its file (digest 0123456789ab…); this output refers to the file"
        );
    }

    #[test]
    fn goal_without_active_version_exits_unknown() {
        let goal = |state, no_version| GoalSummary { state, no_version, ..goal("a", None) };
        assert_eq!(
            exit_code(&[goal(GoalState::Met, true), goal(GoalState::Unmet, false)]),
            Exit::Unknown
        );
        assert_eq!(
            exit_code(&[goal(GoalState::Met, false), goal(GoalState::Unmet, false)]),
            Exit::Open
        );
        assert_eq!(exit_code(&[goal(GoalState::Met, false)]), Exit::Done);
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

    #[test]
    fn params_accept_prefix_and_require_one_value() {
        let parse = |arguments: &[&str]| {
            parse_params(
                &arguments.iter().map(|argument| (*argument).to_owned()).collect::<Vec<_>>(),
            )
        };
        let size = vec![("param.size".to_owned(), "1B".to_owned())];
        assert_eq!(
            (parse(&["size=1B"]), parse(&["param.size = 1B"])),
            (Ok(size.clone()), Ok(size))
        );
        assert!(parse(&["size=1B", "size=2B"]).unwrap_err().message.contains("two values"));
        assert!(parse(&["size="]).unwrap_err().hint.unwrap().ends_with("--unset param.size"));
    }
}
