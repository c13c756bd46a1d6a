//! `trued status`: a fleet summary that fits in 80 columns and 24 lines.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{
    self, counted, format_duration, format_estimate, format_number, format_rounded_size, truncate,
    wrap_text,
};
use crate::watch::{WatchArgs, watch};
use clap::Args;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};
use trued_api_types::{
    BacklogForecast, BackpressureStatus, CircuitBreakerStatus, DrainSummary, FileserverSummary,
    FleetStatus, GetStatus, GoalForecast, GoalSummary, HealthCode, HealthLevel, RaisedCode,
    RoleCount,
};
use trued_model::fleet::{Availability, Health, Intent};
use trued_model::goal::GoalState;
use trued_model::grant::Role;
use trued_model::humanize::format_list;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_runtime::clock;

/// Width of the smallest supported terminal.
const WIDTH: usize = 80;
/// Height of the smallest supported terminal, less one line for the prompt.
const HEIGHT: usize = 23;

/// Lines that health causes leave for other details.
const MIN_DETAIL_LINES: usize = 3;

/// Maximum number of refused owners that are named; the rest are counted.
const MAX_OWNERS: usize = 3;

/// Repository counts that are older than this are shown with their age.
const MAX_UNMARKED_AGE: Duration = Duration::from_secs(3);

/// How long the command waits for the next goal to be evaluated for the first time.
const FIRST_EVALUATION_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_EVALUATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Args)]
#[command(after_help = examples(&["trued status --watch"]))]
pub struct StatusArgs {
    /// Show everything, even if it takes more than 24 lines.
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub watch: WatchArgs,
}

/// How much of the status to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    OneScreen,
    All,
}

pub async fn run(global: &GlobalArgs, args: &StatusArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let fetch = async || client.call(GetStatus).await;
    let format_command = |arguments: &str| command(global, arguments);
    let extent = if args.all { Extent::All } else { Extent::OneScreen };
    let text = |status: &FleetStatus| render(status, clock::now(), extent, &format_command);
    if args.watch.watch {
        return watch(global, &args.watch, fetch, |status| text(status).trim_end().to_owned())
            .await;
    }
    let status = after_first_evaluations(fetch).await?;
    output::print_value(global.output, &status, || text(&status))?;
    Ok(exit_code(&status))
}

/// Fetches the status once every goal has a result, which takes seconds after an apply. Gives up
/// when no further goal gets one. Waits only for a new revision: a goal that has had time and still
/// lacks a result must not delay every call.
async fn after_first_evaluations(
    fetch: impl AsyncFn() -> anyhow::Result<FleetStatus>,
) -> anyhow::Result<FleetStatus> {
    let is_new = |goal: &&GoalSummary| goal.state == GoalState::Unknown && goal.error.is_none();
    let mut fewest = usize::MAX;
    let mut progressed_at = Instant::now();
    let mut status = fetch().await?;
    if !status.revision_is_new {
        return Ok(status);
    }
    loop {
        let remaining = status.goals.iter().filter(is_new).count();
        if remaining < fewest {
            fewest = remaining;
            progressed_at = Instant::now();
        }
        let is_stalled = progressed_at.elapsed() >= FIRST_EVALUATION_TIMEOUT;
        if remaining == 0 || is_stalled || is_database_down(&status) {
            return Ok(status);
        }
        tokio::time::sleep(FIRST_EVALUATION_POLL_INTERVAL).await;
        status = fetch().await?;
    }
}

/// Returns 7 if a goal is unknown or inactive or the database cannot record evaluations, and
/// otherwise 3 unless the level is `HEALTH_OK`.
fn exit_code(status: &FleetStatus) -> Exit {
    let is_unknown = |goal: &GoalSummary| goal.state == GoalState::Unknown;
    if is_database_down(status) || status.goals.iter().any(is_unknown) {
        return Exit::Unknown;
    }
    if status.health.level == HealthLevel::Ok { Exit::Done } else { Exit::Open }
}

/// Whether the goal is unmet only because routine work is due.
fn is_routine_work(goal: &GoalSummary) -> bool {
    goal.is_routine() && goal.state == GoalState::Unmet
}

/// Whether goal states are out of date because evaluations cannot be recorded.
fn is_database_down(status: &FleetStatus) -> bool {
    status.health.raises(HealthCode::DatabaseDown)
}

/// Renders the status. `format_command` builds a full command line that can be pasted into a shell.
fn render(
    status: &FleetStatus,
    now: Timestamp,
    extent: Extent,
    format_command: &dyn Fn(&str) -> String,
) -> String {
    let health = health_line(status, now);
    let summary = summary_lines(status, now).join("\n");
    let summary: String = summary.lines().map(truncate_line).collect();
    let causes = if status.health.codes.is_empty() {
        let format = |cause| wrap_text(&format!("  {cause}"), WIDTH, "      ") + "\n";
        status.causes_without_code().into_iter().map(format).collect()
    } else {
        format_causes(&status.health.details)
    };
    let mut causes = [causes];
    let mut details = detail_lists(status, now, extent, format_command);

    let mut omitted = 0;
    // The health line and the summary are never trimmed.
    let room = HEIGHT.saturating_sub(1 + summary.lines().count());
    if extent == Extent::OneScreen && height(&causes) + height(&details) > room {
        // The last line reports what was omitted.
        let room = room.saturating_sub(1);
        let reserved = height(&details).min(MIN_DETAIL_LINES);
        let for_causes = room.saturating_sub(reserved);
        omitted += shorten_errors(&mut causes[0], &status.health.details, for_causes);
        omitted += trim_to_height(&mut causes, for_causes);
        omitted += trim_to_height(&mut details, room.saturating_sub(height(&causes)));
    }

    let mut text = truncate_line(&health);
    text.extend(causes.concat());
    text.push_str(&summary);
    text.extend(details.concat());
    if omitted > 0 {
        let _ = writeln!(text, "  → {} # {omitted} more", format_command("status --all"));
    }
    text
}

/// Returns the lines that are always shown. Only the database can provide most of them.
fn summary_lines(status: &FleetStatus, now: Timestamp) -> Vec<String> {
    if is_database_down(status) && status.roles.is_empty() {
        return vec![repositories_line(status, now), "GOALS       UNKNOWN".to_owned()];
    }
    let mut lines = vec![
        components_line(status),
        repositories_line(status, now),
        capacity_line(status),
        traffic_line(status),
        goals_line(status),
        backlog_line(status),
    ];
    lines.extend(forecast_line(status));
    lines
}

/// Formats each health code with its impact, the remedy in progress and the next step. A remedy
/// that several codes share is shown once.
fn format_causes(codes: &[RaisedCode]) -> DetailList {
    let mut actions = Vec::new();
    let mut causes = Vec::new();
    for item in codes {
        let impact = item.impact.as_ref().map_or_else(String::new, |text| format!("; {text}"));
        let mut lines = vec![format!("  {}: {}{impact}", item.code, item.message)];
        if let Some(action) = item.action.as_ref().filter(|action| !actions.contains(action)) {
            lines.push(format!("    {action}"));
            actions.push(action);
        }
        lines.push(format!("    → {}", item.hint));
        causes.push(lines.iter().map(|line| wrap_text(line, WIDTH, "      ") + "\n").collect());
    }
    causes
}

/// Reduces errors to their message, the last one first, until all fit in `lines`, so that one error
/// does not hide another. Returns the number shortened.
fn shorten_errors(causes: &mut [String], codes: &[RaisedCode], lines: usize) -> usize {
    let errors = codes.iter().rposition(|item| item.is_error).map_or(0, |last| last + 1);
    let Some(causes) = causes.get_mut(..errors) else { return 0 };
    let mut shortened = 0;
    for (index, item) in codes.iter().enumerate().take(errors).rev() {
        if causes.iter().map(|cause| cause.lines().count()).sum::<usize>() <= lines {
            break;
        }
        let message = format!("  {}: {}", item.code, item.message);
        causes[index] = wrap_text(&message, WIDTH, "      ") + "\n";
        shortened += 1;
    }
    shortened
}

/// Orders goals for lists that are trimmed from the end: errors, then those with a health code.
fn display_order(goal: &GoalSummary) -> impl Ord + use<> {
    let has_no_code = !goal.severity.is_some_and(trued_model::goal::Severity::is_health_code);
    (goal.error.is_none(), goal.state.is_settled(), has_no_code, goal.group)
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
    extent: Extent,
    format_command: &dyn Fn(&str) -> String,
) -> Vec<DetailList> {
    let is_listed = |goal: &&GoalSummary| {
        let is_quiet =
            goal.state.is_settled() || (is_routine_work(goal) && extent == Extent::OneScreen);
        !is_quiet || goal.error.is_some() || goal.is_paused() || goal.slowed_to_ms.is_some()
    };
    let mut goals: Vec<_> = status.goals.iter().filter(is_listed).collect();
    goals.sort_by_key(|goal| display_order(goal));

    let mut breakers: Vec<_> = status.breakers.iter().collect();
    breakers.sort_by_key(|breaker| !breaker.tripped);
    let mut throttles: Vec<_> = status.backpressure.iter().map(format_backpressure).collect();
    throttles.extend(breakers.into_iter().map(format_breaker));

    let absences = status.fileservers.iter().filter_map(|server| format_absence(server, now));
    let fileservers = format_zones(&status.fileservers).into_iter().chain(absences);
    let exceptions = status.exceptions.iter().map(|exception| exception.describe(now));
    let refused = (!status.refused_owners.is_empty()).then(|| {
        let owners = format_list(&status.refused_owners, MAX_OWNERS);
        wrap_with_label("POLICY", &output::single_line(&format!("writes are refused for {owners}")))
    });
    vec![
        refused.into_iter().collect(),
        goals.into_iter().map(|goal| format_goal(status, goal, now)).collect(),
        suggested_commands(status, format_command),
        fileservers.map(|line| truncate_line(&line)).collect(),
        status.drains.iter().map(|drain| truncate_line(&format_drain(drain))).collect(),
        throttles.iter().map(|line| wrap_with_label("BREAKER", line)).collect(),
        exceptions.map(|line| wrap_with_label("EXCEPTION", &output::single_line(&line))).collect(),
        status.notes.iter().map(|note| wrap_with_label("NOTE", note)).collect(),
    ]
}

/// Formats the state and pause of a goal that needs attention.
fn format_goal(status: &FleetStatus, goal: &GoalSummary, now: Timestamp) -> String {
    // A forecast does not apply while the goal is paused.
    let forecast = status.forecasts.iter().find(|item| item.goal == goal.name && !goal.is_paused());
    let forecast_text = forecast.map(format_forecast).unwrap_or_default();
    let mut text =
        wrap_text(&format!("{}{forecast_text}", format_goal_state(goal)), WIDTH, "    ") + "\n";

    if let Some(pause) = &goal.paused {
        let until = pause
            .until
            .map_or(String::new(), |until| format!(" for {}", format_duration(until.since(now))));
        let description = if pause.no_effect { "no repair to block; paused" } else { "PAUSED" };
        text +=
            &truncate_line(&format!("    {description}{until} by {}: {}", pause.by, pause.reason));
    }
    text
}

/// Suggests commands that show more detail. Each names the first applicable goal, so that it can be
/// pasted.
fn suggested_commands(status: &FleetStatus, format_command: &dyn Fn(&str) -> String) -> DetailList {
    let first = |predicate: fn(&FleetStatus, &GoalSummary) -> bool| {
        let matching = status.goals.iter().filter(|goal| predicate(status, goal));
        matching.min_by_key(|goal| display_order(goal)).map(|goal| goal.name.as_str())
    };
    let mut suggestions = Vec::new();
    let mut suggest = |arguments: &str, description: &str| {
        suggestions.push(format_suggestion(&format_command(arguments), description));
    };

    if let Some(name) = first(|_, goal| goal.findings > 0 && !goal.is_routine()) {
        suggest(&format!("goal evaluate --dry-run {name}"), "show findings");
        // Findings of goals without a repair are not in the backlog.
        if status.backlog.total > 0 {
            suggest("backlog", "show pending repairs");
        }
    }
    if let Some(name) = first(FleetStatus::warns_of) {
        let mute = format!("exception mute GOAL_UNMET:{name} --for 2h --reason TEXT");
        suggest(&mute, "mute the warning");
    }
    if let Some(name) = first(|_, goal| goal.error.is_some()) {
        suggest(&format!("goal show {name}"), "show the full error");
    }
    suggestions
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

fn format_backpressure(backpressure: &BackpressureStatus) -> String {
    let BackpressureStatus { name, rate_percent: rate, round_trip_ms, .. } = backpressure;
    let latency = round_trip_ms
        .map_or_else(String::new, |Millis(latency)| format!(": database latency is {latency} ms"));
    format!("{name} throttles dispatch and evaluation to {rate} %{latency}")
}

fn format_breaker(breaker: &CircuitBreakerStatus) -> String {
    let CircuitBreakerStatus { name, reason, held: blocked, .. } = breaker;
    if breaker.tripped {
        return format!("{name} blocks {}: {reason}", format_number(*blocked));
    }
    format!("{name} was approved by an operator: {reason}")
}

fn health_line(status: &FleetStatus, now: Timestamp) -> String {
    let last = status.goals.iter().filter_map(|goal| goal.evaluated_at).max();
    let evaluated = last
        .map_or_else(String::new, |at| format!("evaluated {} ago", format_duration(now.since(at))));
    format!("HEALTH      {}   {evaluated}", status.health.level)
}

fn components_line(status: &FleetStatus) -> String {
    let format_role = |count: &RoleCount| {
        let role = if count.role == Role::Agent { "fileserver" } else { count.role.as_str() };
        format!("{}/{} {role}s", count.up, count.total())
    };
    let roles: Vec<_> = status.roles.iter().map(format_role).collect();
    format!("UP          {}", roles.join("   "))
}

fn repositories_line(status: &FleetStatus, now: Timestamp) -> String {
    let Some(counts) = &status.repositories else {
        let cause = if is_database_down(status) { "" } else { "   counting; retry shortly" };
        return format!("REPOS       UNKNOWN{cause}");
    };
    let format_count = |kind: &Availability| format!("{} {kind}", format_number(counts.of(*kind)));
    let kinds: Vec<_> = Availability::ALL.iter().map(format_count).collect();
    let age = now.since(counts.counted_at);
    let line = format!("REPOS       {}", kinds.join("   "));
    if age > MAX_UNMARKED_AGE {
        format!("{line}\n            counted {} ago", format_duration(age))
    } else {
        line
    }
}

fn capacity_line(status: &FleetStatus) -> String {
    let capacity = &status.capacity;
    let totals = format!(
        "CAPACITY    {} of {} used ({} %)   {} free",
        format_rounded_size(capacity.used),
        format_rounded_size(capacity.total),
        capacity.utilization(),
        format_rounded_size(capacity.free),
    );
    let resource = if capacity.inodes_are_scarcer { " of inodes" } else { "" };
    let fullest = format!("fullest {} %{resource}", capacity.max_utilization);
    let line = format!("{totals}   {fullest}");
    if line.chars().count() <= WIDTH { line } else { format!("{totals}\n            {fullest}") }
}

fn traffic_line(status: &FleetStatus) -> String {
    let traffic = &status.traffic;
    let hits = match traffic.cache_hit_percent() {
        Some(percent) => percent,
        None if traffic.pushes > 0 => 0,
        None => return "TRAFFIC     idle".to_owned(),
    };
    format!(
        "TRAFFIC     {} requests, {} pushes, {} per minute   {hits} % cached",
        format_number(traffic.per_minute(traffic.requests)),
        format_number(traffic.per_minute(traffic.pushes)),
        format_rounded_size(ByteSize::from_i64(traffic.per_minute(traffic.bytes.as_i64())))
    )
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

    let routine = goals.iter().filter(|goal| is_routine_work(goal)).count();
    let mut line = format!(
        "GOALS       {} met   {} unmet",
        count_in_state(GoalState::Met),
        count_in_state(GoalState::Unmet) - routine
    );
    if routine > 0 {
        let _ = write!(line, "   {routine} routine");
    }
    let off = count_in_state(GoalState::Off);
    if off > 0 {
        let _ = write!(line, "   {off} off");
    }
    let unknown = count_in_state(GoalState::Unknown);
    if unknown > 0 {
        let _ = write!(line, "   {unknown} UNKNOWN");
    }
    let paused = goals.iter().filter(|goal| goal.is_paused()).count();
    if paused > 0 {
        let _ = write!(line, "   {paused} paused");
    }
    if status.revision > 0 {
        let _ = write!(line, "   revision {}", status.revision);
    }
    line
}

fn format_goal_state(goal: &GoalSummary) -> String {
    let mut line = format!("  {} is {}", goal.name, goal.state);
    if goal.findings > 0 {
        let bound = if goal.is_lower_bound { "at least " } else { "" };
        let _ = write!(line, ", {bound}{}", counted(goal.findings, "finding"));
    }
    if let Some(error) = &goal.error {
        let _ = write!(line, ": {error}");
    } else if goal.state == GoalState::Unknown {
        line.push_str(": this version has not been evaluated yet");
    }
    if let Some(interval) = goal.slowed_to_ms {
        let interval = format_duration(interval.to_duration());
        let _ = write!(line, "; its query is expensive, so it runs less often: every {interval}");
    }
    line
}

fn backlog_line(status: &FleetStatus) -> String {
    let backlog = &status.backlog;
    let mut line = format!("BACKLOG     {}", format_number(backlog.total));
    if backlog.routine > 0 {
        let _ = write!(line, " ({} routine)", format_number(backlog.routine));
    }
    if let Some(oldest) = backlog.oldest_seconds {
        let _ = write!(line, "   oldest {}", output::format_seconds(oldest));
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
    let forecast = BacklogForecast::of(status)?;
    let empty = |seconds| format!("   empty in {}", format_estimate(seconds));
    let end = forecast.seconds.map_or_else(String::new, empty);
    Some(format!("            done {}{end}", forecast.rate()))
}

/// Formats a forecast, such as `, done in ~1h23m; limited by per_fileserver on fs-07`.
fn format_forecast(item: &GoalForecast) -> String {
    if let Some(cause) = &item.blocked {
        return format!("; blocked: {cause}");
    }
    let end = item
        .seconds
        .map_or_else(String::new, |seconds| format!(", done in {}", format_estimate(seconds)));
    let bottleneck =
        item.bottleneck.as_ref().map_or_else(String::new, |limit| format!("; limited by {limit}"));
    format!("{end}{bottleneck}")
}

/// Formats how many of each zone's fileservers are online. Returns `None` without zones.
fn format_zones(fileservers: &[FileserverSummary]) -> Option<String> {
    let mut zones: BTreeMap<Option<&str>, Vec<Health>> = BTreeMap::new();
    for server in fileservers {
        zones.entry(server.zone.as_deref()).or_default().push(server.health);
    }
    if zones.keys().all(Option::is_none) {
        return None;
    }
    let counts = zones.iter().map(|(zone, members)| {
        let online = members.iter().filter(|health| **health == Health::Online).count();
        format!("{online}/{} {}", members.len(), zone.unwrap_or("in no zone"))
    });
    Some(format!("ZONES       {}", counts.collect::<Vec<_>>().join("   ")))
}

/// Formats a fileserver that is starting, in maintenance, not online or quiesced, and no other.
fn format_absence(server: &FileserverSummary, now: Timestamp) -> Option<String> {
    if let Some(percent) = server.first_scan_percent {
        return Some(format!("  {} is scanning its disk after a start: {percent} %", server.name));
    }
    if let Some(lease) = &server.maintenance {
        let lease = super::fileserver::lease::describe(lease, now);
        return Some(format!(
            "  {} is {}, planned maintenance {lease}",
            server.name, server.health
        ));
    }
    if server.health == Health::Online {
        return (server.intent == Intent::Quiesce)
            .then(|| format!("  {} is quiesced", server.name));
    }
    let counts = if server.counts_for_replication { "still counts" } else { "does not count" };
    let replicas = counted(server.replicas, "replica");
    Some(format!("  {} is {}, {replicas}, {counts}", server.name, server.health))
}

/// Formats an evacuation's progress and, if there is one, its estimated end.
fn format_drain(drain: &DrainSummary) -> String {
    let progress = if drain.left == 0 {
        match drain.processes {
            0 => "empty".to_owned(),
            1 => "1 process".to_owned(),
            processes => format!("{processes} processes"),
        }
    } else if let Some(seconds) = drain.seconds_left {
        format!("{} %, empty in {}", drain.percent, format_estimate(seconds))
    } else {
        format!("{} %", drain.percent)
    };
    format!("  {} is {}: {progress}", drain.name, if drain.lost { "lost" } else { "evacuating" })
}

/// Details of one kind, most important first. Each entry consists of whole lines and is never
/// split.
type DetailList = Vec<String>;

fn height(lists: &[DetailList]) -> usize {
    lists.iter().flatten().map(|entry| entry.lines().count()).sum()
}

/// Drops entries until the lists fit in `lines`. Returns the number dropped.
///
/// The longest list is trimmed first, so that forty unreachable fileservers do not hide one circuit
/// breaker.
fn trim_to_height(lists: &mut [DetailList], lines: usize) -> usize {
    let mut dropped = 0;
    while height(lists) > lines {
        // A list is emptied only when no list has more than one entry.
        let longest = lists
            .iter_mut()
            .max_by_key(|list| (list.len() > 1, height(std::slice::from_ref(&**list))));
        if longest.and_then(Vec::pop).is_none() {
            break;
        }
        dropped += 1;
    }
    dropped
}

#[cfg(test)]
mod tests;
