//! `trued status`: a fleet summary that fits in 80 columns and 24 lines.

use std::fmt::Write as _;

use trued_api_types::{
    BacklogForecast, BackpressureStatus, CircuitBreakerStatus, ComponentStatus, DrainSummary,
    FileserverSummary, FleetStatus, GoalForecast, GoalSummary, HealthCode, MutedCode, mutes,
    needs_attention,
};
use trued_model::Timestamp;
use trued_model::fleet::Health;
use trued_model::goal::GoalState;
use trued_model::grant::Role;
use trued_model::humanize::format_list;
use trued_runtime::clock;

use super::args::{GlobalArgs, StatusArgs};
use super::client::ApiClient;
use super::command_hint::command;
use super::failure::Exit;
use super::output::{
    self, counted, format_duration, format_estimate, format_number, truncate, wrap_text,
};
use super::watch::watch;

/// Width of the smallest supported terminal.
const WIDTH: usize = 80;
/// Height of the smallest supported terminal, less one line for the prompt.
const HEIGHT: usize = 23;

/// Health codes that are printed in detail because no other line covers them: dependencies,
/// configuration and Git traffic.
const DETAILED_CODES: [&str; 6] = [
    "DATABASE_DOWN",
    "REDIS_DOWN",
    "REPAIR_INVALID",
    "OVERRIDE_INVALID",
    "PUSHES_FAILING",
    "SATURATED",
];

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
        return watch(global, &args.watch, fetch, |status| text(status).trim_end().to_owned())
            .await;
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
    let warning = mutes::goal_mute_name(&goal.name);
    let is_muted = goal.health == Some(trued_model::goal::GoalHealthCode::Routine)
        || status.health.muted.iter().any(|mute| mute.code == warning);
    goal.state == GoalState::Unmet && !is_muted && mutes::unmutable_code(goal.health).is_none()
}

/// Whether goal states are out of date because evaluations cannot be recorded.
fn is_database_down(status: &FleetStatus) -> bool {
    status.health.codes.iter().any(|code| code == "DATABASE_DOWN")
}

/// Renders the status. `format_command` builds a full command line that can be pasted into a shell.
fn render(
    status: &FleetStatus,
    now: Timestamp,
    all: bool,
    format_command: &dyn Fn(&str) -> String,
) -> String {
    let lines = [
        Some(health_line(status, now)),
        Some(goals_line(status)),
        Some(backlog_line(status)),
        forecast_line(status),
    ];
    let lines = lines.into_iter().flatten().chain([fileservers_line(status)]);
    let mut text: String = lines.map(|item| truncate_line(&item)).collect();
    text.extend(component_lines(status, now).into_iter().map(|lines| lines + "\n"));
    let mut lists = detail_lists(status, now, format_command);
    let omitted = if all {
        0
    } else {
        trim_to_height(&mut lists, HEIGHT.saturating_sub(text.lines().count()))
    };
    text.extend(lists.concat());
    if omitted > 0 {
        let _ = writeln!(text, "  → {} # {omitted} more", format_command("status --all"));
    }
    text
}

/// Truncates text to one terminal line.
fn truncate_line(text: &str) -> String {
    truncate(text.trim_end(), WIDTH) + "\n"
}

/// Wraps text without truncation, with a label in the first column.
fn wrap_with_label(label: &str, text: &str) -> String {
    const COLUMN: &str = "            ";
    let lines = wrap_text(&format!("{COLUMN}{text}"), WIDTH, COLUMN);
    format!("{label}{}\n", lines.get(label.len()..).unwrap_or_default())
}

/// Builds the detail lists that follow the summary lines.
fn detail_lists(
    status: &FleetStatus,
    now: Timestamp,
    format_command: &dyn Fn(&str) -> String,
) -> Vec<DetailList> {
    let is_listed = |goal: &&GoalSummary| {
        goal.state != GoalState::Met || goal.error.is_some() || needs_attention(goal)
    };
    let mut goals: Vec<_> = status.goals.iter().filter(is_listed).collect();
    goals.sort_by_key(|goal| {
        (goal.file_error.is_none(), goal.error.is_none(), goal.state == GoalState::Met)
    });
    let mut breakers: Vec<_> = status.breakers.iter().collect();
    breakers.sort_by_key(|breaker| !breaker.tripped);
    let breakers = status
        .backpressure
        .iter()
        .map(format_backpressure)
        .chain(breakers.into_iter().map(format_breaker));
    let codes = |selected: &'static [&str]| {
        status.health.details.iter().filter(|item| selected.contains(&item.code.as_str()))
    };
    let format_code = |item: &HealthCode| {
        wrap_text(&format!("  {}: {}", item.code, item.message), WIDTH, "    ")
            + "\n"
            + &format_hint(item)
    };
    vec![
        goals.into_iter().map(|item| format_goal(status, item, now)).collect(),
        suggested_commands(status, format_command),
        status
            .fileservers
            .iter()
            .filter_map(format_unreachable)
            .map(|item| truncate_line(&item))
            .collect(),
        status
            .drains
            .iter()
            .filter_map(format_drain_eta)
            .map(|item| truncate_line(&item))
            .collect(),
        codes(&DETAILED_CODES).map(format_code).collect(),
        breakers.map(|item| wrap_with_label("BREAKER", &item)).collect(),
        codes(&["BREAKER_OPEN"]).map(format_hint).collect(),
        status.health.muted.iter().map(|mute| truncate_line(&format_mute(mute, now))).collect(),
        status.notes.iter().map(|note| wrap_with_label("NOTE", note)).collect(),
        format_stuck(status.backlog.stuck).into_iter().collect(),
    ]
}

/// Formats the state, file error and pause of a goal that needs attention.
fn format_goal(status: &FleetStatus, goal: &GoalSummary, now: Timestamp) -> String {
    // A forecast does not apply while the goal is paused.
    let forecast = status.forecasts.iter().find(|item| item.goal == goal.name && !goal.is_paused());
    let forecast_text = forecast.map(format_forecast).unwrap_or_default();
    let mut text =
        wrap_text(&format!("{}{forecast_text}", format_goal_state(goal)), WIDTH, "    ") + "\n";
    if let Some(error) = &goal.file_error {
        // Do not truncate: the location and code are the useful parts.
        let description = if goal.no_version {
            "invalid file; no version is active"
        } else {
            "invalid file; using the previous version"
        };
        let _ = writeln!(
            text,
            "{}",
            wrap_text(&format!("    {description}: {error}"), WIDTH, "      ")
        );
    }
    if let Some(pause) = &goal.paused {
        let until = pause
            .until
            .map_or(String::new(), |until| format!(" for {}", format_duration(until - now)));
        let description = if pause.no_effect { "no repair to block; paused" } else { "PAUSED" };
        text +=
            &truncate_line(&format!("    {description}{until} by {}: {}", pause.by, pause.reason));
    }
    text
}

fn format_stuck(count: i64) -> Option<String> {
    let need = if count == 1 { "needs" } else { "need" };
    (count > 0).then(|| {
        truncate_line(&format!(
            "STUCK       {count} {need} an operator → trued backlog --state stuck"
        ))
    })
}

/// Suggests commands that show more detail. Each names the first applicable goal, so that it can be
/// pasted.
fn suggested_commands(status: &FleetStatus, format_command: &dyn Fn(&str) -> String) -> DetailList {
    let first = |predicate: fn(&FleetStatus, &GoalSummary) -> bool| {
        status.goals.iter().find(|goal| predicate(status, goal)).map(|goal| goal.name.as_str())
    };
    let found =
        first(|_, goal| goal.findings > 0).map(|name| format_command(&format!("goal run {name}")));
    let warning = first(has_mutable_warning).map(|name| {
        format_command(&format!("health mute GOAL_UNMET:{name} --for 2h --reason TEXT"))
    });
    let failed = first(|_, goal| goal.error.is_some())
        .map(|name| format_command(&format!("goal show {name}")));
    // Findings of goals without a repair are not in the backlog.
    let repairs = (found.is_some() && status.backlog.total > 0).then(|| format_command("backlog"));
    let all = [
        (found, "show findings"),
        (repairs, "show pending repairs"),
        (warning, "mute the warning"),
        (failed, "show the full error"),
    ];
    all.into_iter()
        .filter_map(|(command, description)| Some(format_suggestion(&command?, description)))
        .collect()
}

/// Formats a command with its purpose as a shell comment. If both do not fit on one line, the
/// purpose moves to the next.
fn format_suggestion(command: &str, description: &str) -> String {
    let line = format!("  → {command} # {description}\n");
    if line.trim_end().chars().count() <= WIDTH {
        line
    } else {
        format!("  → {command}\n    {description}\n")
    }
}

fn format_hint(item: &HealthCode) -> String {
    wrap_text(&format!("  → {}", item.hint), WIDTH, "    ") + "\n"
}

fn format_backpressure(backpressure: &BackpressureStatus) -> String {
    let BackpressureStatus { name, rate_percent: rate, round_trip_ms, .. } = backpressure;
    let latency =
        round_trip_ms.map_or_else(String::new, |ms| format!(": database latency is {ms} ms"));
    format!("{name} throttles dispatch and evaluation to {rate} %{latency}")
}

fn format_breaker(breaker: &CircuitBreakerStatus) -> String {
    let CircuitBreakerStatus { name, reason, held: blocked, .. } = breaker;
    if breaker.tripped {
        return format!("{name} blocks {}: {reason}", format_number(*blocked));
    }
    format!("{name} was approved by an operator: {reason}")
}

/// Formats a mute. The code's message is omitted, since the operator who muted it already knows it.
fn format_mute(MutedCode { code, by, reason, until, .. }: &MutedCode, now: Timestamp) -> String {
    format!("MUTED       {code} for {} by {by}: {reason}", format_duration(until - now))
}

fn health_line(status: &FleetStatus, now: Timestamp) -> String {
    let last = status.goals.iter().filter_map(|goal| goal.evaluated_at).max();
    let evaluated = last.map_or("never evaluated".to_owned(), |at| {
        format!("evaluated {} ago", format_duration(now - at))
    });
    format!("HEALTH      {}   {evaluated}   {}", status.health.level, status.health.codes.join(" "))
}

fn goals_line(status: &FleetStatus) -> String {
    let goals = &status.goals;
    let count_in_state = |state| goals.iter().filter(|goal| goal.state == state).count();
    if is_database_down(status) {
        let met = count_in_state(GoalState::Met);
        return format!(
            "GOALS       UNKNOWN   {met} of {} met at the last evaluation",
            goals.len()
        );
    }
    let mut line = format!(
        "GOALS       {} met   {} unmet",
        count_in_state(GoalState::Met),
        count_in_state(GoalState::Unmet)
    );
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
    if let Some(error) =
        goal.error.as_ref().filter(|error| goal.file_error.as_ref() != Some(*error))
    {
        let _ = write!(line, ": {error}");
    }
    line
}

fn backlog_line(status: &FleetStatus) -> String {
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
fn forecast_line(status: &FleetStatus) -> Option<String> {
    let forecast = BacklogForecast::of(&status.forecasts)?;
    let empty =
        |likely| format!("   empty in {}", format_estimate(likely, forecast.least, forecast.most));
    let is_paused = status.goals.iter().any(|goal| goal.is_paused() && goal.findings > 0);
    let end = forecast.likely.filter(|_| !is_paused).map_or_else(String::new, empty);
    Some(format!("            done {}{end}", forecast.rate()))
}

/// Formats a forecast, such as `, met in ~1h23m; limited by per_fileserver on fs-07`.
fn format_forecast(item: &GoalForecast) -> String {
    let end = item.seconds.map_or_else(String::new, |seconds| {
        format!(", met in ~{}", format_duration(seconds * 1_000))
    });
    let bottleneck =
        item.bottleneck.as_ref().map_or_else(String::new, |limit| format!("; limited by {limit}"));
    format!("{end}{bottleneck}")
}

/// Maximum number of unreachable components listed by name.
const MAX_LISTED_COMPONENTS: usize = 5;

/// Formats fileserver counts by health, followed by evacuations.
fn fileservers_line(status: &FleetStatus) -> String {
    let count_of =
        |health| status.fileservers.iter().filter(|server| server.health == health).count();
    let mut line = format!("FILESERVERS {} online", count_of(Health::Online));
    for health in [Health::Suspect, Health::Offline] {
        if count_of(health) > 0 {
            let _ = write!(line, "   {} {health}", count_of(health));
        }
    }
    for drain in &status.drains {
        let activity = if drain.lost { "lost" } else { "evacuating" };
        let _ = write!(line, "   {activity} {} ({}", drain.name, format_drain_progress(drain));
    }
    line
}

/// Formats a fileserver that is not online. Returns `None` if it is online.
fn format_unreachable(server: &FileserverSummary) -> Option<String> {
    let counts = if server.counts_for_replication { "still counts" } else { "does not count" };
    let replicas = counted(server.replicas.unsigned_abs(), "replica");
    (server.health != Health::Online)
        .then(|| format!("  {} is {}, {replicas}, {counts}", server.name, server.health))
}

/// Formats the responding controller, component counts and unreachable components. Returns nothing
/// if each role has at most one component and all are reachable.
fn component_lines(status: &FleetStatus, now: Timestamp) -> Vec<String> {
    let count_of = |role| {
        status.components.iter().filter(|component| component.role == role).map(|_| 1).sum::<u64>()
    };
    let roles = [Role::Controller, Role::Worker, Role::Router];
    let unreachable: Vec<_> = status.components.iter().filter(|component| component.down).collect();
    if unreachable.is_empty() && roles.iter().all(|role| count_of(*role) < 2) {
        return Vec::new();
    }
    let responder = status
        .components
        .iter()
        .find(|component| component.is_self)
        .map(|component| format!("served by {}", component.name));
    let counts = roles.iter().map(|role| counted(count_of(*role), role.as_str()));
    let line = responder.into_iter().chain(counts).collect::<Vec<_>>().join("   ");
    let mut lines = vec![truncate(&format!("COMPONENTS  {line}"), WIDTH)];
    if !unreachable.is_empty() {
        let descriptions: Vec<_> =
            unreachable.into_iter().map(|component| format_last_seen(component, now)).collect();
        lines.push(wrap_text(
            &format!("  unreachable: {}", format_list(&descriptions, MAX_LISTED_COMPONENTS)),
            WIDTH,
            "    ",
        ));
    }
    lines
}

/// Formats an unreachable component, such as `worker w-2 for 12m00s`.
fn format_last_seen(component: &ComponentStatus, now: Timestamp) -> String {
    let since = component.seen_at.map_or_else(
        || "since it was added".to_owned(),
        |at| format!("for {}", format_duration(now - at)),
    );
    format!("{} {} {since}", component.role, component.name)
}

/// Formats evacuation progress: `61 %, ~40m)`, `1 process)` or `empty)`.
fn format_drain_progress(drain: &DrainSummary) -> String {
    if drain.left == 0 {
        return match drain.processes {
            0 => "empty)".to_owned(),
            1 => "1 process)".to_owned(),
            more => format!("{more} processes)"),
        };
    }
    let eta = drain
        .seconds_left
        .map_or_else(String::new, |seconds| format!(", ~{}", format_duration(seconds * 1_000)));
    format!("{} %{eta})", drain.percent)
}

/// Formats the estimated end of an evacuation. Returns `None` if there is no estimate or the
/// fileserver is empty.
fn format_drain_eta(drain: &DrainSummary) -> Option<String> {
    let likely = drain.seconds_left.filter(|_| drain.left > 0)?;
    let when = format_estimate(likely, drain.min_seconds_left, drain.max_seconds_left);
    Some(format!("  {} will be empty in {when}", drain.name))
}

/// Details of one kind, most important first. Each entry consists of whole lines and is never
/// split.
type DetailList = Vec<String>;

/// Drops entries until the lists fit in `lines`, reserving one line for a notice if any are
/// dropped. Returns the number dropped.
///
/// The summary lines must stay visible even when many things fail. The longest list is trimmed
/// first, so that forty unreachable fileservers do not hide one circuit breaker.
fn trim_to_height(lists: &mut [DetailList], lines: usize) -> usize {
    let height = |list: &DetailList| list.iter().map(|entry| entry.lines().count()).sum::<usize>();
    let mut dropped = 0;
    while lists.iter().map(height).sum::<usize>() + usize::from(dropped > 0) > lines {
        let longest = lists.iter_mut().max_by_key(|list| (list.len() > 1, height(list)));
        if longest.and_then(Vec::pop).is_none() {
            break;
        }
        dropped += 1;
    }
    dropped
}

#[cfg(test)]
mod tests;
