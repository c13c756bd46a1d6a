//! `trued status`: a fleet summary that fits in 80 columns and 24 lines.

use super::args::{StatusArgs, GlobalArgs};
use super::client::ApiClient;
use super::command_hint::command;
use super::failure::Exit;
use super::output::{self, format_duration, format_estimate, counted, truncate, format_number, wrap_text};
use super::watch::watch;
use trued_runtime::clock;
use trued_api::health_checks::muted;
use trued_api::types::{
    BacklogForecast, CircuitBreakerStatus, GoalForecast, GoalSummary, HealthCode, MutedCode, BackpressureStatus, FleetStatus, needs_attention,
};
use trued_model::Millis;
use trued_model::goal::GoalState;
use std::fmt::Write as _;

mod fleet;
mod layout;

use layout::DetailList;

/// Width of the smallest supported terminal.
const WIDTH: usize = 80;
/// Height of the smallest supported terminal, less one line for the prompt.
const HEIGHT: usize = 23;

/// Health codes that are printed in detail because no other line covers them: dependencies,
/// configuration and pushes.
const DETAILED_CODES: [&str; 5] = ["SQL_AWAY", "REDIS_AWAY", "REPAIR_INVALID", "SETTING_UNFIT", "PUSHES_FAILING"];

/// Runs `trued status`.
///
/// # Errors
/// Fails if the API is unreachable.
pub async fn run(global: &GlobalArgs, args: &StatusArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let fetch = async || client.get::<FleetStatus>(&["status"], &[]).await;
    let format_command = |arguments: &str| command(global, arguments);
    let text = |status: &FleetStatus| render(status, clock::now(), args.all, &format_command);
    if args.watch.watch {
        return watch(global, &args.watch, fetch, |status| text(status).trim_end().to_owned()).await;
    }
    let status = fetch().await?;
    output::print_value(global.output, &status, || text(&status))?;
    Ok(exit_code(&status))
}

/// Returns 7 if a goal is unknown or inactive or the database cannot record evaluations, and
/// otherwise 3 if findings are open.
fn exit_code(status: &FleetStatus) -> Exit {
    let is_unknown = |goal: &GoalSummary| goal.no_version || goal.state == GoalState::Unknown;
    if is_database_down(status) || status.goals.iter().any(is_unknown) {
        return Exit::Unknown;
    }
    if status.backlog.total > 0 || status.goals.iter().any(|goal| goal.state == GoalState::Unmet) {
        return Exit::Open;
    }
    Exit::Done
}

/// Whether the goal is unmet and its warning can be muted but is not.
fn has_mutable_warning(status: &FleetStatus, goal: &GoalSummary) -> bool {
    let warning = muted::goal_mute_name(&goal.name);
    let is_muted = status.health.muted.iter().any(|mute| mute.code == warning);
    goal.state == GoalState::Unmet && !is_muted && muted::unmutable_code(&warning).is_none()
}

/// Whether goal states are out of date because evaluations cannot be recorded.
fn is_database_down(status: &FleetStatus) -> bool {
    status.health.codes.iter().any(|code| code == "SQL_AWAY")
}

/// Renders the status. `format_command` builds a full command line that can be pasted into a shell.
fn render(status: &FleetStatus, now: Millis, all: bool, format_command: &dyn Fn(&str) -> String) -> String {
    let lines = [Some(health(status, now)), Some(goals(status)), Some(backlog(status)), backlog_forecast(status)];
    let lines = lines.into_iter().flatten().chain([fleet::fileservers(status)]);
    let mut text: String = lines.map(|item| line(&item)).collect();
    text.extend(fleet::components(status, now).into_iter().map(|lines| lines + "\n"));
    let mut lists = details(status, now, format_command);
    let omitted = if all { 0 } else { layout::fit(&mut lists, HEIGHT.saturating_sub(text.lines().count())) };
    text.extend(lists.concat());
    if omitted > 0 {
        let _ = writeln!(text, "  → {} # {omitted} more", format_command("status --all"));
    }
    text
}

/// Truncates text to one terminal line.
fn line(text: &str) -> String {
    truncate(text.trim_end(), WIDTH) + "\n"
}

/// Wraps text without truncation, with a label in the first column.
fn labelled(label: &str, text: &str) -> String {
    const COLUMN: &str = "            ";
    let lines = wrap_text(&format!("{COLUMN}{text}"), WIDTH, COLUMN);
    format!("{label}{}\n", lines.get(label.len()..).unwrap_or_default())
}

/// Builds the detail lists that follow the summary lines.
fn details(status: &FleetStatus, now: Millis, format_command: &dyn Fn(&str) -> String) -> Vec<DetailList> {
    let needs_attention = |goal: &&GoalSummary| goal.state != GoalState::Met || goal.error.is_some() || needs_attention(goal);
    let mut goals: Vec<_> = status.goals.iter().filter(needs_attention).collect();
    goals.sort_by_key(|goal| (goal.file_error.is_none(), goal.error.is_none(), goal.state == GoalState::Met));
    let mut breakers: Vec<_> = status.breakers.iter().collect();
    breakers.sort_by_key(|breaker| !breaker.tripped);
    let breakers = status.backpressure.iter().map(format_backpressure).chain(breakers.into_iter().map(blocked));
    let codes = |selected: &'static [&str]| {
        status.health.details.iter().filter(|item| selected.contains(&item.code.as_str()))
    };
    let format_code = |item: &HealthCode| {
        wrap_text(&format!("  {}: {}", item.code, item.message), WIDTH, "    ") + "\n" + &format_hint(item)
    };
    vec![
        goals.into_iter().map(|item| goal(status, item, now)).collect(),
        tips(status, format_command),
        status.fileservers.iter().filter_map(fleet::format_unreachable).map(|item| line(&item)).collect(),
        status.drains.iter().filter_map(fleet::format_drain_eta).map(|item| line(&item)).collect(),
        codes(&DETAILED_CODES).map(format_code).collect(),
        breakers.map(|item| labelled("BRAKE", &item)).collect(),
        codes(&["GOAL_BRAKED"]).map(format_hint).collect(),
        status.health.muted.iter().map(|mute| line(&muted(mute, now))).collect(),
        status.notes.iter().map(|note| labelled("NOTE", note)).collect(),
        stuck(status.backlog.stuck).into_iter().collect(),
    ]
}

/// Formats the state, file error and pause of a goal that needs attention.
fn goal(status: &FleetStatus, goal: &GoalSummary, now: Millis) -> String {
    // A forecast does not apply while the goal is paused.
    let forecast = status.forecasts.iter().find(|item| item.goal == goal.name && !goal.is_paused());
    let forecast_text = forecast.map(format_forecast).unwrap_or_default();
    let mut text = wrap_text(&format!("{}{forecast_text}", format_goal_state(goal)), WIDTH, "    ") + "\n";
    if let Some(error) = &goal.file_error {
        // Do not truncate: the location and code are the useful parts.
        let description = if goal.no_version {
            "invalid file; no version is active"
        } else {
            "invalid file; using the previous version"
        };
        let _ = writeln!(text, "{}", wrap_text(&format!("    {description}: {error}"), WIDTH, "      "));
    }
    if let Some(pause) = &goal.paused {
        let until = pause.until.map_or(String::new(), |until| format!(" for {}", format_duration(until - now)));
        let description = if pause.no_effect { "no repair to block; paused" } else { "PAUSED" };
        text += &line(&format!("    {description}{until} by {}: {}", pause.by, pause.reason));
    }
    text
}

fn stuck(count: i64) -> Option<String> {
    let need = if count == 1 { "needs" } else { "need" };
    (count > 0).then(|| line(&format!("STUCK       {count} {need} an operator → trued backlog --state stuck")))
}

/// Suggests commands that show more detail. Each names the first applicable goal, so that it can be
/// pasted.
fn tips(status: &FleetStatus, format_command: &dyn Fn(&str) -> String) -> DetailList {
    let first = |predicate: fn(&FleetStatus, &GoalSummary) -> bool| {
        status.goals.iter().find(|goal| predicate(status, goal)).map(|goal| goal.name.as_str())
    };
    let found = first(|_, goal| goal.findings > 0).map(|name| format_command(&format!("goal run {name}")));
    let warning =
        first(has_mutable_warning).map(|name| format_command(&format!("health mute GOAL_UNMET:{name} --for 2h --reason TEXT")));
    let failed = first(|_, goal| goal.error.is_some()).map(|name| format_command(&format!("goal show {name}")));
    // Findings of goals without a repair are not in the backlog.
    let repairs = (found.is_some() && status.backlog.total > 0).then(|| format_command("backlog"));
    let all = [
        (found, "show findings"),
        (repairs, "show pending repairs"),
        (warning, "mute the warning"),
        (failed, "show the full error"),
    ];
    all.into_iter().filter_map(|(command, description)| Some(tip(&command?, description))).collect()
}

/// Formats a command with its purpose as a shell comment. If both do not fit on one line, the
/// purpose moves to the next.
fn tip(command: &str, description: &str) -> String {
    let line = format!("  → {command} # {description}\n");
    if line.trim_end().chars().count() <= WIDTH { line } else { format!("  → {command}\n    {description}\n") }
}

fn format_hint(item: &HealthCode) -> String {
    wrap_text(&format!("  → {}", item.hint), WIDTH, "    ") + "\n"
}

fn format_backpressure(pressure: &BackpressureStatus) -> String {
    let BackpressureStatus { name, rate_percent: rate, round_trip_ms, .. } = pressure;
    let latency = round_trip_ms.map_or_else(String::new, |ms| format!(": database latency is {ms} ms"));
    format!("{name} throttles dispatch and evaluation to {rate} %{latency}")
}

fn blocked(breaker: &CircuitBreakerStatus) -> String {
    let CircuitBreakerStatus { name, reason, held: blocked, .. } = breaker;
    if breaker.tripped {
        return format!("{name} blocks {}: {reason}", format_number(*blocked));
    }
    format!("{name} was approved by an operator: {reason}")
}

/// Formats a mute. The code's message is omitted, since the operator who muted it already knows it.
fn muted(MutedCode { code, by, reason, until, .. }: &MutedCode, now: Millis) -> String {
    format!("MUTED       {code} for {} by {by}: {reason}", format_duration(until - now))
}

fn health(status: &FleetStatus, now: Millis) -> String {
    let last = status.goals.iter().filter_map(|goal| goal.evaluated_at).max();
    let evaluated =
        last.map_or("never evaluated".to_owned(), |at| format!("evaluated {} ago", format_duration(now - at)));
    format!("HEALTH      {}   {evaluated}   {}", status.health.level, status.health.codes.join(" "))
}

fn goals(status: &FleetStatus) -> String {
    let goals = &status.goals;
    let count_in_state = |state| goals.iter().filter(|goal| goal.state == state).count();
    if is_database_down(status) {
        let met = count_in_state(GoalState::Met);
        return format!("GOALS       NOT KNOWN now   {met} of {} met at the last evaluation", goals.len());
    }
    let mut line = format!("GOALS       {} met   {} unmet", count_in_state(GoalState::Met), count_in_state(GoalState::Unmet));
    if count_in_state(GoalState::Unknown) > 0 {
        let _ = write!(line, "   {} UNKNOWN", count_in_state(GoalState::Unknown));
    }
    let paused = goals.iter().filter(|goal| goal.is_paused()).count();
    let files = goals.iter().filter(|goal| goal.file_error.is_some()).count();
    for (count, description) in
        [(paused, "paused"), (files, "with an invalid file")].iter().filter(|(count, _)| *count > 0)
    {
        let _ = write!(line, "   {count} {description}");
    }
    line
}

fn format_goal_state(goal: &GoalSummary) -> String {
    let mut line = format!("  {} is {}", goal.name, goal.state);
    if goal.findings > 0 {
        let bound = if goal.is_lower_bound { "at least " } else { "" };
        let _ = write!(line, ", {bound}{}", counted(goal.findings.unsigned_abs(), "finding"));
    }
    if let Some(error) = goal.error.as_ref().filter(|error| goal.file_error.as_ref() != Some(*error)) {
        let _ = write!(line, ": {error}");
    }
    line
}

fn backlog(status: &FleetStatus) -> String {
    let backlog = &status.backlog;
    let mut line = format!("BACKLOG     {}", format_number(backlog.total));
    if let Some(oldest) = backlog.oldest_seconds {
        let _ = write!(line, "   oldest {}", format_duration(oldest * 1_000));
    }
    let kinds = [
        (backlog.running, "running"),
        (backlog.ready, "ready"),
        (backlog.waiting, "waiting"),
        (backlog.held, "held"),
        (backlog.stuck, "stuck"),
    ];
    for (count, state) in kinds.into_iter().filter(|(count, _)| *count > 0) {
        let _ = write!(line, "   {} {state}", format_number(count));
    }
    line
}

/// Formats the backlog's completion rate and the estimated time until it is empty.
fn backlog_forecast(status: &FleetStatus) -> Option<String> {
    let backlog_forecast = BacklogForecast::of(&status.forecasts)?;
    let empty = |likely| format!("   empty in {}", format_estimate(likely, backlog_forecast.least, backlog_forecast.most));
    let is_paused = status.goals.iter().any(|goal| goal.is_paused() && goal.findings > 0);
    let end = backlog_forecast.likely.filter(|_| !is_paused).map_or_else(String::new, empty);
    Some(format!("            done {}{end}", backlog_forecast.rate()))
}

/// Formats a forecast, such as `, met in ~1h23m; limited by per_fileserver on fs-07`.
fn format_forecast(item: &GoalForecast) -> String {
    let end = item.seconds.map_or_else(String::new, |seconds| format!(", met in ~{}", format_duration(seconds * 1_000)));
    let bottleneck = item.bottleneck.as_ref().map_or_else(String::new, |limit| format!("; limited by {limit}"));
    format!("{end}{bottleneck}")
}

#[cfg(test)]
mod tests;
