//! `trued status`: the fleet at a glance, in 80 columns and 24 lines.

use super::args::{Glance, Global};
use super::client::Client;
use super::copied::command;
use super::failure::Exit;
use super::output::{self, age, band, counted, cut, number, wrapped};
use super::watch::watch;
use crate::clock;
use crate::http::codes::muted;
use crate::http::shapes::{
    Ahead, BrakeRow, ForecastRow, GoalRow, HealthCode, MutedCode, PressureRow, Status, stands_out,
};
use crate::model::Millis;
use crate::model::goal::GoalState;
use std::fmt::Write as _;

mod fleet;
mod glance;

use glance::List;

/// Columns of the smallest terminal.
const WIDTH: usize = 80;
/// Its lines, but one for the prompt.
const HEIGHT: usize = 23;

/// Codes of what trued runs on, of what is set for it, and of pushes: no other line tells of them.
const TOLD: [&str; 5] = ["SQL_AWAY", "REDIS_AWAY", "REPAIR_INVALID", "SETTING_UNFIT", "PUSHES_FAILING"];

/// Runs it.
///
/// # Errors
/// When nobody answers.
pub async fn run(global: &Global, ask: &Glance) -> anyhow::Result<Exit> {
    let client = Client::new(global)?;
    let look = async || client.get::<Status>(&["status"], &[]).await;
    let whole = |words: &str| command(global, words);
    let text = |status: &Status| render(status, clock::now(), ask.all, &whole);
    if ask.watch.watch {
        return watch(global, &ask.watch, look, |status| text(status).trim_end().to_owned()).await;
    }
    let status = look().await?;
    output::answer(global.output, &status, || text(&status))?;
    Ok(exit(&status))
}

/// 7 when a goal is unknown or does not run, or the database takes no evaluation, else 3 when findings are open.
fn exit(status: &Status) -> Exit {
    let is_unknown = |goal: &GoalRow| goal.no_version || goal.state == GoalState::Unknown;
    if nothing_known(status) || status.goals.iter().any(is_unknown) {
        return Exit::Unknown;
    }
    if status.backlog.total > 0 || status.goals.iter().any(|goal| goal.state == GoalState::Unmet) {
        return Exit::Open;
    }
    Exit::Done
}

/// Whether it is unmet, and a warning that may be muted and is not.
fn warns(status: &Status, goal: &GoalRow) -> bool {
    let warning = muted::of_goal(&goal.name);
    let is_quiet = status.health.muted.iter().any(|mute| mute.code == warning);
    goal.state == GoalState::Unmet && !is_quiet && muted::never(&warning).is_none()
}

/// Whether what is said of goals is of another time: no evaluation can be written.
fn nothing_known(status: &Status) -> bool {
    status.health.codes.iter().any(|code| code == "SQL_AWAY")
}

/// `whole` makes a command of its words, so that it works where it is copied to.
fn render(status: &Status, now: Millis, all: bool, whole: &dyn Fn(&str) -> String) -> String {
    let lines = [Some(health(status, now)), Some(goals(status)), Some(backlog(status)), ahead(status)];
    let lines = lines.into_iter().flatten().chain([fleet::fileservers(status)]);
    let mut text: String = lines.map(|one| line(&one)).collect();
    text.extend(fleet::parts(status, now).into_iter().map(|lines| lines + "\n"));
    let mut lists = details(status, now, whole);
    let gone = if all { 0 } else { glance::fit(&mut lists, HEIGHT.saturating_sub(text.lines().count())) };
    text.extend(lists.concat());
    if gone > 0 {
        let _ = writeln!(text, "  → {} # {gone} more", whole("status --all"));
    }
    text
}

/// One line, cut where it is longer.
fn line(text: &str) -> String {
    cut(text.trim_end(), WIDTH) + "\n"
}

/// Whole, in as many lines as it takes, beside a word in the first column.
fn labelled(label: &str, text: &str) -> String {
    const COLUMN: &str = "            ";
    let lines = wrapped(&format!("{COLUMN}{text}"), WIDTH, COLUMN);
    format!("{label}{}\n", lines.get(label.len()..).unwrap_or_default())
}

/// All that stands below the first lines.
fn details(status: &Status, now: Millis, whole: &dyn Fn(&str) -> String) -> Vec<List> {
    let shown = |goal: &&GoalRow| goal.state != GoalState::Met || goal.error.is_some() || stands_out(goal);
    let mut goals: Vec<_> = status.goals.iter().filter(shown).collect();
    goals.sort_by_key(|goal| (goal.file_error.is_none(), goal.error.is_none(), goal.state == GoalState::Met));
    let mut brakes: Vec<_> = status.brakes.iter().collect();
    brakes.sort_by_key(|brake| !brake.holds);
    let brakes = status.pressure.iter().map(slowed).chain(brakes.into_iter().map(held));
    let codes = |these: &'static [&str]| {
        status.health.details.iter().filter(|one| these.contains(&one.code.as_str()))
    };
    let told = |one: &HealthCode| {
        wrapped(&format!("  {}: {}", one.code, one.sentence), WIDTH, "    ") + "\n" + &remedy(one)
    };
    vec![
        goals.into_iter().map(|one| goal(status, one, now)).collect(),
        tips(status, whole),
        status.fileservers.iter().filter_map(fleet::away).map(|one| line(&one)).collect(),
        status.drains.iter().filter_map(fleet::emptied).map(|one| line(&one)).collect(),
        codes(&TOLD).map(told).collect(),
        brakes.map(|one| labelled("BRAKE", &one)).collect(),
        codes(&["GOAL_BRAKED"]).map(remedy).collect(),
        status.health.muted.iter().map(|mute| line(&muted(mute, now))).collect(),
        status.notes.iter().map(|note| labelled("NOTE", note)).collect(),
        stuck(status.backlog.stuck).into_iter().collect(),
    ]
}

/// A goal that is not simply met: its state, its file, its pause.
fn goal(status: &Status, goal: &GoalRow, now: Millis) -> String {
    // What was foretold before a pause does not come true during it.
    let forecast = status.forecasts.iter().find(|one| one.goal == goal.name && !goal.is_paused());
    let told = forecast.map(foretold).unwrap_or_default();
    let mut text = wrapped(&format!("{}{told}", trouble(goal)), WIDTH, "    ") + "\n";
    if let Some(error) = &goal.file_error {
        // Whole: the place and the code are what it is for.
        let what = if goal.no_version {
            "its file does not check, and no version of it runs"
        } else {
            "its file is not what runs"
        };
        let _ = writeln!(text, "{}", wrapped(&format!("    {what}: {error}"), WIDTH, "      "));
    }
    if let Some(pause) = &goal.paused {
        let until = pause.until.map_or(String::new(), |until| format!(" for {}", age(until - now)));
        let what = if pause.holds_nothing { "no repair, so nothing is held; paused" } else { "PAUSED" };
        text += &line(&format!("    {what}{until} by {}: {}", pause.by, pause.reason));
    }
    text
}

fn stuck(many: i64) -> Option<String> {
    let need = if many == 1 { "needs" } else { "need" };
    (many > 0).then(|| line(&format!("STUCK       {many} {need} a person → trued backlog --state stuck")))
}

/// Which command tells more, where there is more: of the first goal that has it, so that it can be copied.
fn tips(status: &Status, whole: &dyn Fn(&str) -> String) -> List {
    let first = |is_meant: fn(&Status, &GoalRow) -> bool| {
        status.goals.iter().find(|goal| is_meant(status, goal)).map(|goal| goal.name.as_str())
    };
    let found = first(|_, goal| goal.findings > 0).map(|name| whole(&format!("goal run {name}")));
    let warning =
        first(warns).map(|name| whole(&format!("health mute GOAL_UNMET:{name} --for 2h --reason TEXT")));
    let failed = first(|_, goal| goal.error.is_some()).map(|name| whole(&format!("goal show {name}")));
    // Goals without a repair only list what they find: the backlog has none of it.
    let repairs = (found.is_some() && status.backlog.total > 0).then(|| whole("backlog"));
    let all = [
        (found, "its findings"),
        (repairs, "those to repair"),
        (warning, "no warning of it"),
        (failed, "its error, whole"),
    ];
    all.into_iter().filter_map(|(command, what)| Some(tip(&command?, what))).collect()
}

/// A command and what it is for, which a shell passes over where the line is copied; where both have no room in a line,
/// the command stays whole.
fn tip(command: &str, what: &str) -> String {
    let line = format!("  → {command} # {what}\n");
    if line.trim_end().chars().count() <= WIDTH { line } else { format!("  → {command}\n    {what}\n") }
}

fn remedy(one: &HealthCode) -> String {
    wrapped(&format!("  → {}", one.hint), WIDTH, "    ") + "\n"
}

fn slowed(pressure: &PressureRow) -> String {
    let PressureRow { name, pace, round_trip_ms, .. } = pressure;
    let answer = round_trip_ms.map_or_else(String::new, |ms| format!(": SQL answers in {ms} ms"));
    format!("{name} holds dispatch and evaluation at {pace} %{answer}")
}

fn held(brake: &BrakeRow) -> String {
    let BrakeRow { name, reason, held, .. } = brake;
    if brake.holds {
        return format!("{name} holds {}: {reason}", number(*held));
    }
    format!("{name} was released by a person: {reason}")
}

/// What a code says is left out: whoever muted it knows.
fn muted(MutedCode { code, by, reason, until, .. }: &MutedCode, now: Millis) -> String {
    format!("MUTED       {code} for {} by {by}: {reason}", age(until - now))
}

fn health(status: &Status, now: Millis) -> String {
    let last = status.goals.iter().filter_map(|goal| goal.evaluated_at).max();
    let evaluated =
        last.map_or("never evaluated".to_owned(), |at| format!("evaluated {} ago", age(now - at)));
    format!("HEALTH      {}   {evaluated}   {}", status.health.level, status.health.codes.join(" "))
}

fn goals(status: &Status) -> String {
    let goals = &status.goals;
    let of = |state| goals.iter().filter(|goal| goal.state == state).count();
    if nothing_known(status) {
        let met = of(GoalState::Met);
        return format!("GOALS       NOT KNOWN now   {met} of {} met when they last were", goals.len());
    }
    let mut line = format!("GOALS       {} met   {} unmet", of(GoalState::Met), of(GoalState::Unmet));
    if of(GoalState::Unknown) > 0 {
        let _ = write!(line, "   {} UNKNOWN", of(GoalState::Unknown));
    }
    let paused = goals.iter().filter(|goal| goal.is_paused()).count();
    let files = goals.iter().filter(|goal| goal.file_error.is_some()).count();
    for (count, what) in
        [(paused, "paused"), (files, "with a bad file")].iter().filter(|(count, _)| *count > 0)
    {
        let _ = write!(line, "   {count} {what}");
    }
    line
}

fn trouble(goal: &GoalRow) -> String {
    let mut line = format!("  {} is {}", goal.name, goal.state);
    if goal.findings > 0 {
        let bound = if goal.at_least { "at least " } else { "" };
        let _ = write!(line, ", {bound}{}", counted(goal.findings.unsigned_abs(), "finding"));
    }
    if let Some(error) = goal.error.as_ref().filter(|error| goal.file_error.as_ref() != Some(*error)) {
        let _ = write!(line, ": {error}");
    }
    line
}

fn backlog(status: &Status) -> String {
    let backlog = &status.backlog;
    let mut line = format!("BACKLOG     {}", number(backlog.total));
    if let Some(oldest) = backlog.oldest_seconds {
        let _ = write!(line, "   oldest {}", age(oldest * 1_000));
    }
    let kinds = [
        (backlog.running, "running"),
        (backlog.ready, "ready"),
        (backlog.waiting, "waiting"),
        (backlog.held, "held"),
        (backlog.stuck, "stuck"),
    ];
    for (count, state) in kinds.into_iter().filter(|(count, _)| *count > 0) {
        let _ = write!(line, "   {} {state}", number(count));
    }
    line
}

/// How fast the backlog goes, and when the last of it will be gone.
fn ahead(status: &Status) -> Option<String> {
    let ahead = Ahead::of(&status.forecasts)?;
    let empty = |likely| format!("   empty in {}", band(likely, ahead.least, ahead.most));
    let is_held = status.goals.iter().any(|goal| goal.is_paused() && goal.findings > 0);
    let end = ahead.likely.filter(|_| !is_held).map_or_else(String::new, empty);
    Some(format!("            done {}{end}", ahead.rate()))
}

/// `, met in ~1h23m; per_fileserver on fs-07 binds`
fn foretold(one: &ForecastRow) -> String {
    let end = one.seconds.map_or_else(String::new, |seconds| format!(", met in ~{}", age(seconds * 1_000)));
    let binds = one.binds.as_ref().map_or_else(String::new, |limit| format!("; {limit} binds"));
    format!("{end}{binds}")
}

#[cfg(test)]
mod tests;
