//! `trued why`: shows what is wrong with one subject, then its state and history.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::commands::backlog::timeline::wait_description;
use crate::commands::fileserver::drain::format_progress;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{
    self, format_duration, format_optional_timestamp, format_timestamp, single_line, yes_no,
};
use clap::Args;
use std::fmt::Write as _;
use trued_api_types::{
    ExclusionReason, ExplainSubject, RepositoryDetails, SubjectGoalResult, SubjectQuery,
    SubjectReport,
};
use trued_db::report::rows::{AttemptRow, BacklogRow, ClosedFindingRow};
use trued_model::Timestamp;
use trued_model::fleet::{Availability, DiskState, Health};
use trued_model::goal::GoalState;
use trued_model::humanize::format_count;

/// Maximum number of findings that the text lists per goal.
const MAX_FINDINGS_SHOWN: usize = 10;

#[derive(Debug, Args)]
#[command(after_help = examples(&["trued why team/site"]))]
pub struct WhyArgs {
    /// Name or ID of a repository or fileserver, REPOSITORY@FILESERVER, owner:NAME, or key:TEXT as
    /// shown in the backlog.
    pub subject: String,
}

pub async fn run(global: &GlobalArgs, args: &WhyArgs) -> anyhow::Result<Exit> {
    let query = SubjectQuery { subject: args.subject.clone() };
    let report = ApiClient::new(global)?.call_with(ExplainSubject, &query).await?;
    output::print_value(global.output, &report, || render(&report))?;
    Ok(Exit::Done)
}

fn render(report: &SubjectReport) -> String {
    let mut text = format!("{} ({})\n", report.subject, report.id);
    let problems = format_problems(report);
    if problems.is_empty() {
        text.push_str("\nNo known problems.\n");
    } else {
        let _ = write!(text, "\nPROBLEMS\n{problems}");
    }

    write_state(&mut text, report);
    write_other_goals(&mut text, report);
    write_history(&mut text, report);
    write_attempts(&mut text, report);
    write_closed_findings(&mut text, report);
    text
}

/// Whether a goal is unmet for the subject, or may be.
fn is_problem(goal: &SubjectGoalResult) -> bool {
    !goal.findings.is_empty() || goal.state == GoalState::Unknown || goal.unknown_reason.is_some()
}

/// Lists what is wrong: first the effects on clients, then unmet goals, then unknown ones.
fn format_problems(report: &SubjectReport) -> String {
    let mut text = String::new();
    if let Some(entry) = &report.repository {
        write_repository_problems(&mut text, entry);
    }
    if let Some(entry) = &report.fileserver
        && entry.row.health != Health::Online
    {
        let since = format_timestamp(entry.health_since, report.now);
        let _ = writeln!(text, "  {} since {since}", entry.row.health);
    }
    if let Some(entry) = &report.fileserver
        && entry.disk_state != DiskState::Ok
    {
        let bytes = entry.row.disk_used.percent_of(entry.capacity);
        let _ = write!(text, "  disk is {}: {bytes} % of bytes", entry.disk_state);
        if entry.inodes.total > 0 {
            let _ = write!(text, " and {} % of inodes", entry.inodes.percent());
        }
        text.push_str(" used\n");
    }
    for blocker in report.evacuation.iter().flat_map(|drain| &drain.blockers) {
        let cause = single_line(&format!("{}: {}", blocker.subject, blocker.reason));
        let _ = writeln!(text, "  evacuation blocked by {cause}");
    }
    for flag in &report.flags {
        let since = format_timestamp(flag.since, report.now);
        let _ = writeln!(text, "  inventory of {}: {} since {since}", flag.fileserver, flag.found);
    }

    let mut goals: Vec<_> = report.goals.iter().filter(|goal| is_problem(goal)).collect();
    goals.sort_by_key(|goal| goal.findings.is_empty());
    for goal in goals {
        write_goal(&mut text, goal, report);
    }
    text
}

fn write_repository_problems(text: &mut String, entry: &RepositoryDetails) {
    text.push_str(match entry.availability {
        Some(Availability::Unavailable) => "  unavailable: reads and pushes fail\n",
        Some(Availability::ReadOnly) => "  read-only: pushes fail without a write quorum\n",
        Some(Availability::Degraded) => "  degraded: still has a write quorum\n",
        Some(Availability::Healthy) | None => "",
    });
    if let Some(wait) = &entry.push_wait_reason {
        let _ = writeln!(text, "  pushes are blocked: {wait}");
    }

    let healthy = entry.replicas.iter().filter(|replica| replica.is_healthy()).count();
    if entry.removed_at.is_none()
        && u32::try_from(healthy).is_ok_and(|healthy| healthy < entry.replication_factor)
    {
        let _ = writeln!(text, "  healthy replicas: {healthy} of {}", entry.replication_factor);
    }
    for replica in &entry.replicas {
        if replica.excluded_reason == Some(ExclusionReason::Offline) {
            let _ = writeln!(text, "  {} is offline", replica.fileserver);
        }
    }
    for line in super::repo::format_lfs_gaps(entry) {
        let _ = writeln!(text, "  {line}");
    }
}

fn write_state(text: &mut String, report: &SubjectReport) {
    if let Some(entry) = &report.repository {
        write_repository(text, entry, report.now);
    }
    if let Some(entry) = &report.fileserver {
        let _ = writeln!(
            text,
            "\nSTATE\n  {} since {}, intent {}, counted: {}, {}",
            entry.row.health,
            format_timestamp(entry.health_since, report.now),
            entry.row.intent,
            yes_no(entry.row.counts_for_replication),
            format_count(entry.row.replicas, "replica")
        );
    }
    if let Some(drain) = &report.evacuation {
        let _ = writeln!(text, "  evacuation of {}", format_progress(drain, report.now));
    }
}

fn write_repository(text: &mut String, entry: &RepositoryDetails, now: Timestamp) {
    let checksum = entry.checksum.as_deref().unwrap_or("-");
    let _ = writeln!(
        text,
        "\nSTATE\n  target {}, {}, version {}, checksum {checksum}",
        format_count(entry.replication_factor, "replica"),
        format_count(entry.voter_count, "voter"),
        entry.version
    );
    for replica in &entry.replicas {
        let exclusion =
            replica.excluded_reason.as_ref().map_or(String::new(), |reason| format!(", {reason}"));
        let is_offline = replica.excluded_reason == Some(ExclusionReason::Offline);
        let _ = writeln!(
            text,
            "  {} ({}{exclusion}): {}{}, {}, verified {}",
            replica.fileserver,
            replica.rack,
            if is_offline { "last seen " } else { "" },
            replica.state,
            if replica.in_sync { "in sync" } else { "NOT in sync" },
            format_optional_timestamp(replica.verified_at, now)
        );
    }
}

/// Collapses the goals that are met into one line, and those that have not been evaluated for this
/// subject yet into another.
fn write_other_goals(text: &mut String, report: &SubjectReport) {
    text.push_str("\nGOALS\n");
    if report.goals.is_empty() {
        text.push_str("  none evaluated yet\n");
        return;
    }

    let applicable = || report.goals.iter().filter(|goal| goal.state != GoalState::Off);
    let others = || applicable().filter(|goal| !is_problem(goal));
    let met = others().filter(|goal| !goal.not_evaluated).count();
    let _ = writeln!(text, "  {met} of {} met here", applicable().count());

    let pending: Vec<_> = others().filter(|goal| goal.not_evaluated).collect();
    if !pending.is_empty() {
        let next = pending.iter().filter_map(|goal| goal.due_at).min();
        let due = next.map_or(String::new(), |at| {
            format!("; the next is due in about {}", format_duration(at.since(report.now)))
        });
        let count = pending.len();
        let _ = writeln!(text, "  {count} not evaluated since this repository was created{due}");
    }

    for goal in others() {
        write_pause(text, goal, report.now);
    }
}

fn write_pause(text: &mut String, goal: &SubjectGoalResult, now: Timestamp) {
    if let Some(pause) = goal.paused.as_ref().filter(|pause| !pause.no_effect) {
        let until = pause
            .until
            .map_or(String::new(), |until| format!(" for {}", format_duration(until.since(now))));
        let reason = single_line(&pause.reason);
        let _ = writeln!(text, "  {} is PAUSED{until} by {}: {reason}", goal.goal, pause.by);
    }
}

/// Writes a goal that is a problem, with its findings.
fn write_goal(text: &mut String, goal: &SubjectGoalResult, report: &SubjectReport) {
    let evaluated = goal
        .evaluated_at
        .map_or("never".to_owned(), |at| format!("{} ago", format_duration(report.now.since(at))));
    let _ = writeln!(text, "  {}: {} (evaluated {evaluated})", goal.goal, describe_problem(goal));
    for finding in goal.findings.iter().take(MAX_FINDINGS_SHOWN) {
        let _ = writeln!(text, "    {}", single_line(&format_finding(finding, report)));
    }
    if goal.findings.len() > MAX_FINDINGS_SHOWN {
        let _ = writeln!(text, "    and more; see `trued goal evaluate --dry-run {}`", goal.goal);
    }
    write_pause(text, goal, report.now);
}

/// Describes a goal that is unmet or unknown for this subject. An unknown goal shows its last
/// result.
fn describe_problem(goal: &SubjectGoalResult) -> String {
    let has_findings = !goal.findings.is_empty();
    if goal.state == GoalState::Unknown {
        let last_result = if has_findings { "NOT met" } else { "met here" };
        format!("UNKNOWN, {last_result} at the last successful evaluation")
    } else if has_findings {
        "NOT met".to_owned()
    } else {
        format!("UNKNOWN for this subject: {}", goal.unknown_reason.as_deref().unwrap_or("-"))
    }
}

fn format_finding(finding: &BacklogRow, report: &SubjectReport) -> String {
    let mut line = format!(
        "finding {} about {}, open since {}: {}",
        finding.id,
        finding.subject_name(),
        format_timestamp(finding.opened_at, report.now),
        if finding.repair.is_some() { finding.state.as_str() } else { finding.reported_as() }
    );
    if let Some(reason) = &finding.reason {
        let _ = write!(line, "; {reason}");
    }
    if let Some(repair) = &finding.repair {
        let _ = write!(line, "; repair {repair}");
    }
    if let Some(waits) = wait_description(finding, report.now) {
        let _ = write!(line, ": {waits}");
    }
    if finding.tries > 0 {
        let _ = write!(line, "; {}", format_count(finding.tries, "failed attempt"));
    }
    if finding.ineffective > 0 {
        let _ = write!(line, "; {} without effect", format_count(finding.ineffective, "attempt"));
    }
    line
}

fn write_history(text: &mut String, report: &SubjectReport) {
    if !report.gaps.is_empty() {
        text.push_str("\nLACKED A REPLICA, latest first\n");
    }
    for gap in &report.gaps {
        let since = format_timestamp(gap.since, report.now);
        let length = format_duration(gap.until.unwrap_or(report.now).since(gap.since));
        let ongoing = if gap.until.is_none() { " so far" } else { "" };
        let end = if gap.is_replaced { ", then replaced" } else { "" };
        let fault = format!("{} {}", gap.fileserver, gap.cause);
        let _ = writeln!(text, "  {since}  for {length}{ongoing}: {fault}{end}");
    }
    if !report.events.is_empty() {
        text.push_str("\nEVENTS, latest first\n");
        for line in super::events::render(&report.events, report.now).lines() {
            let _ = writeln!(text, "  {line}");
        }
    }
}

fn write_attempts(text: &mut String, report: &SubjectReport) {
    if report.attempts.is_empty() {
        return;
    }
    text.push_str("\nATTEMPTS, latest first\n");
    for entry in &report.attempts {
        let _ = writeln!(text, "  {}", single_line(&format_attempt(entry, report)));
    }
}

fn format_attempt(entry: &AttemptRow, report: &SubjectReport) -> String {
    let at = entry.finished_at.or(entry.started_at).unwrap_or(entry.queued_at);
    let mut line =
        format!("{}  {} {}", format_timestamp(at, report.now), entry.repair, entry.state);
    if let Some(destination) = &entry.destination {
        let _ = write!(line, " on {destination}");
    }
    if let Some(source) = &entry.source {
        let _ = write!(line, " from {source}");
    }
    let _ = write!(line, " (attempt {}, number {}, for {})", entry.id, entry.number, entry.goal);
    if let Some(message) = entry.message.as_deref().filter(|message| !message.is_empty()) {
        let _ = write!(line, ": {message}");
    }
    line
}

fn write_closed_findings(text: &mut String, report: &SubjectReport) {
    if report.closed.is_empty() {
        return;
    }
    text.push_str("\nCLOSED FINDINGS\n");
    for entry in &report.closed {
        let _ = writeln!(text, "  {}", single_line(&format_closed(entry, report)));
    }
}

fn format_closed(entry: &ClosedFindingRow, report: &SubjectReport) -> String {
    let location = entry.fileserver.as_deref().map_or(String::new(), |name| format!(" on {name}"));
    let reason = entry.reason.as_deref().map_or(String::new(), |reason| format!(": {reason}"));
    format!(
        "{}  {}{location}, open for {}{reason}",
        format_timestamp(entry.closed_at, report.now),
        entry.goal,
        format_duration(entry.closed_at.since(entry.opened_at))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use trued_model::finding::FindingState;

    #[test]
    fn backoff_shows_next_check_time() {
        let finding = BacklogRow {
            id: 7,
            goal: "replicas-match".into(),
            subject: "replica:1:2".into(),
            repository: Some("a/b".into()),
            fileserver: Some("fs-2".into()),
            repair: Some("resync".into()),
            state: FindingState::Waiting,
            priority: 100,
            reason: None,
            wait_reason: Some("backing off after an attempt".into()),
            occupied_fileservers: None,
            countable: None,
            replication_factor: None,
            opened_at: Timestamp::EPOCH,
            tries: 3,
            ineffective: 0,
            next_at: Timestamp::from_secs(300),
            progress: None,
        };
        let report = |now| SubjectReport {
            subject: "repository a/b".into(),
            id: "repository:1".into(),
            now,
            repository: None,
            fileserver: None,
            evacuation: None,
            goals: Vec::new(),
            flags: Vec::new(),
            attempts: Vec::new(),
            closed: Vec::new(),
            gaps: Vec::new(),
            events: Vec::new(),
        };
        let text = format_finding(&finding, &report(Timestamp::from_secs(60)));
        let until = ": backing off after an attempt (next check in 4m00s); 3 failed";
        assert!(text.contains(until), "{text}");
        let text = format_finding(&finding, &report(Timestamp::from_secs(300)));
        assert!(text.contains(": backing off after an attempt; 3 failed"), "{text}");
    }

    #[test]
    fn finding_without_repair_is_report_only() {
        let report = json!({
            "subject": "small", "id": "repository:1", "now": 1_000, "goals": [], "flags": [],
            "attempts": [], "closed": []
        });
        let mut finding = json!({
            "id": 7, "goal": "repositories-are-small", "subject": "repository:1",
            "repository": "small", "state": "waiting", "priority": 100, "reason": "bytes 818200",
            "opened_at": 0, "tries": 0, "ineffective": 0, "next_at": 0
        });
        let report: SubjectReport = serde_json::from_value(report).unwrap();
        let rendered = |finding: &Value| {
            let line = format_finding(&serde_json::from_value(finding.clone()).unwrap(), &report);
            line.split_once(" ago): ").unwrap().1.to_owned()
        };
        assert_eq!(rendered(&finding), "report only; bytes 818200");
        finding["repair"] = "repack".into();
        assert_eq!(rendered(&finding), "waiting; bytes 818200; repair repack");
    }

    fn goal(name: &str, state: &str) -> Value {
        json!({ "goal": name, "state": state, "evaluated_at": 0, "findings": [] })
    }

    fn rendered(goals: &[Value], evacuation: &Value) -> String {
        let report = json!({
            "subject": "it", "id": "ID", "now": 1_000, "goals": goals, "evacuation": evacuation,
            "flags": [], "attempts": [], "closed": []
        });
        render(&serde_json::from_value(report).unwrap())
    }

    #[test]
    fn leads_with_problems_and_collapses_other_goals() {
        let pending = |name: &str, due_at: i64| {
            let mut goal = goal(name, "met");
            goal["not_evaluated"] = json!(true);
            goal["due_at"] = json!(due_at);
            goal
        };
        let mut truncated = goal("truncated", "unmet");
        let mut unmet = goal("small", "unmet");
        truncated["unknown_reason"] = json!("too many rows");
        unmet["findings"] = json!([{
            "id": 7, "goal": "small", "subject": "repository:1", "repository": "it",
            "state": "waiting", "priority": 100, "opened_at": 0, "tries": 0, "ineffective": 0,
            "next_at": 0
        }]);
        let goals = [
            goal("met", "met"),
            goal("unmet-elsewhere", "unmet"),
            pending("nightly", 61_000),
            pending("hourly", 21_000),
            goal("broken", "unknown"),
            truncated,
            unmet,
        ];
        let text = rendered(&goals, &Value::Null);
        assert!(text.contains("ago)\n    finding 7 about it"), "{text}");
        assert_eq!(
            text.lines().skip(2).filter(|line| !line.starts_with("    ")).collect::<Vec<_>>(),
            [
                "PROBLEMS",
                "  small: NOT met (evaluated 1s ago)",
                "  broken: UNKNOWN, met here at the last successful evaluation (evaluated 1s ago)",
                "  truncated: UNKNOWN for this subject: too many rows (evaluated 1s ago)",
                "",
                "GOALS",
                "  2 of 7 met here",
                "  2 not evaluated since this repository was created; the next is due in about 20s",
            ]
        );
        assert_eq!(
            rendered(&goals[..2], &Value::Null),
            "it (ID)\n\nNo known problems.\n\nGOALS\n  2 of 2 met here\n"
        );
    }

    #[test]
    fn nearly_full_disk_is_a_problem() {
        let fileserver = json!({
            "name": "fs-7", "rack": "r", "intent": "serve", "health": "online", "replicas": 1,
            "counts_for_replication": true, "disk_used": 5, "disk_free": 95, "weight": 100,
            "labels": {}, "url": "", "health_since": 0, "offline_ms": 0, "capacity": 100,
            "inodes": { "total": 100, "used": 92 }, "disk_state": "nearly-full", "load": 0,
            "processes": 0
        });
        let report = json!({
            "subject": "fs-7", "id": "ID", "now": 1_000, "goals": [], "fileserver": fileserver,
            "flags": [], "attempts": [], "closed": []
        });
        assert_eq!(
            format_problems(&serde_json::from_value(report).unwrap()),
            "  disk is nearly-full: 5 % of bytes and 92 % of inodes used\n"
        );
    }

    #[test]
    fn leads_with_availability_and_offline_fileservers() {
        let problems = |availability: &str, healthy: usize| {
            let replica = |name: &str, excluded_reason: Option<&str>| {
                json!({
                    "fileserver": name, "rack": "r", "excluded_reason": excluded_reason,
                    "path": "", "state": "live", "in_sync": true, "scrub_pending": false
                })
            };
            let mut replicas = vec![replica("fs-up", None); healthy];
            replicas.push(replica("fs-1", Some("offline")));
            let entry = json!({
                "id": 1, "name": "two", "availability": availability, "labels": {}, "version": 1,
                "replication_factor": healthy + 1, "voter_count": healthy + 1, "replicas": replicas
            });
            let mut text = String::new();
            write_repository_problems(&mut text, &serde_json::from_value(entry).unwrap());
            text
        };
        assert_eq!(
            problems("read-only", 1),
            "  read-only: pushes fail without a write quorum\n  healthy replicas: 1 of 2\n  \
             fs-1 is offline\n"
        );
        assert!(problems("degraded", 2).starts_with("  degraded: "));
        assert!(problems("unavailable", 0).starts_with("  unavailable: "));
    }

    #[test]
    fn names_what_blocks_an_evacuation() {
        let evacuation = json!({
            "name": "fs-1", "since": 0, "replicas": 4, "left": 1, "bytes": 10, "processes": 0,
            "lost": false, "moved_at": 0, "done": false,
            "blockers": [{ "subject": "repository a/b", "reason": "no fileserver is eligible" }]
        });
        let text = rendered(&[goal("met", "met")], &evacuation);
        let blocked = "PROBLEMS\n  evacuation blocked by repository a/b: no fileserver is eligible";
        assert!(text.contains(blocked) && text.contains("1 of 4 replicas left"), "{text}");
    }
}
