//! `trued why`: shows the current state of one subject and its history.

use super::args::{GlobalArgs, WhyArgs};
use super::client::ApiClient;
use super::failure::Exit;
use super::output::{
    self, format_duration, format_optional_timestamp, format_timestamp, single_line, yes_no,
};
use super::timeline::wait_description;
use std::fmt::Write as _;
use trued_api_types::{
    AttemptRow, BacklogRow, ClosedFindingRow, ExclusionReason, RepositoryDetails,
    SubjectGoalResult, SubjectReport,
};
use trued_model::Timestamp;
use trued_model::goal::GoalState;
use trued_model::humanize::format_count;

/// Runs `trued why`.
///
/// # Errors
/// Fails if the subject does not exist or the API is unreachable.
pub async fn run(global: &GlobalArgs, args: &WhyArgs) -> anyhow::Result<Exit> {
    let report: SubjectReport =
        ApiClient::new(global)?.get(&["why"], &[("subject", args.subject.clone())]).await?;
    output::print_value(global.output, &report, || render(&report))?;
    Ok(Exit::Done)
}

fn render(report: &SubjectReport) -> String {
    let mut text = format!("{} ({})\n", report.subject, report.id);
    if let Some(entry) = &report.repository {
        write_repository(&mut text, entry, report);
    }
    if let Some(entry) = &report.fileserver {
        let _ = writeln!(
            text,
            "  {} since {}, intent {}, counted: {}, {}",
            entry.row.health,
            format_timestamp(entry.health_since, report.now),
            entry.row.intent,
            yes_no(entry.row.counts_for_replication),
            format_count(entry.row.replicas, "replica")
        );
    }
    write_goals(&mut text, report);
    write_attempts(&mut text, report);
    if !report.closed.is_empty() {
        text.push_str("\nCLOSED FINDINGS\n");
        for entry in &report.closed {
            let _ = writeln!(text, "  {}", single_line(&format_closed(entry, report)));
        }
    }
    text
}

fn write_repository(text: &mut String, entry: &RepositoryDetails, report: &SubjectReport) {
    let checksum = entry.checksum.as_deref().unwrap_or("-");
    let _ = writeln!(
        text,
        "  target {}, {}, version {}, checksum {checksum}",
        format_count(entry.replication_factor, "replica"),
        format_count(entry.voter_count, "voter"),
        entry.version
    );
    let healthy = entry.replicas.iter().filter(|replica| replica.is_healthy()).count();
    if entry.removed_at.is_none()
        && u32::try_from(healthy).is_ok_and(|healthy| healthy < entry.replication_factor)
    {
        let _ = writeln!(text, "  healthy replicas: {healthy} of {}", entry.replication_factor);
    }
    if let Some(wait) = &entry.push_wait_reason {
        let _ = writeln!(text, "  pushes are blocked: {wait}");
    }
    for replica in &entry.replicas {
        let exclusion =
            replica.excluded_reason.as_ref().map_or(String::new(), |reason| format!(", {reason}"));
        let _ = writeln!(
            text,
            "  {} ({}{exclusion}): {}, {}, verified {}",
            replica.fileserver,
            replica.rack,
            replica.state,
            if replica.in_sync { "in sync" } else { "NOT in sync" },
            format_optional_timestamp(replica.verified_at, report.now)
        );
    }
    let offline = Some(ExclusionReason::Offline);
    if entry.replicas.iter().any(|replica| replica.excluded_reason == offline) {
        text.push_str(
            "  an offline replica is shown as last seen; it is replaced once its fileserver has \
             been\n",
        );
        text.push_str(
            "  down for longer than fleet.grace, or sooner if only one healthy replica is left\n",
        );
    }
    for flag in &report.flags {
        let since = format_timestamp(flag.since, report.now);
        let _ = writeln!(text, "  inventory of {}: {} since {since}", flag.fileserver, flag.found);
    }
}

/// Renders the goals, unmet ones first. Goals that have not been evaluated for this subject yet
/// share one line.
fn write_goals(text: &mut String, report: &SubjectReport) {
    text.push_str("\nGOALS\n");
    if report.goals.is_empty() {
        text.push_str("  none evaluated yet\n");
    }
    let is_pending = |goal_status: &SubjectGoalResult| {
        goal_status.not_evaluated
            && goal_status.state != GoalState::Unknown
            && goal_status.findings.is_empty()
            && goal_status.paused.is_none()
    };
    let (pending, evaluated): (Vec<&SubjectGoalResult>, Vec<&SubjectGoalResult>) =
        report.goals.iter().partition(|goal_status| is_pending(goal_status));
    let (met, unmet): (Vec<&SubjectGoalResult>, Vec<&SubjectGoalResult>) =
        evaluated.into_iter().partition(|goal_status| goal_status.findings.is_empty());
    for goal_status in unmet.into_iter().chain(met) {
        write_goal(text, goal_status, report);
    }
    match pending.as_slice() {
        [] => {}
        [entry] => write_goal(text, entry, report),
        several => {
            let next = several.iter().filter_map(|goal_status| goal_status.due_at).min();
            let due = next.map(|at| {
                format!(": the next is due in about {}", format_duration(at - report.now))
            });
            let (count, due) = (format_count(several.len(), "goal"), due.unwrap_or_default());
            let _ = writeln!(
                text,
                "  {count} were not evaluated since this repository was created{due}"
            );
        }
    }
}

fn write_goal(text: &mut String, goal_status: &SubjectGoalResult, report: &SubjectReport) {
    if let Some(pause) = goal_status.paused.as_ref().filter(|pause| !pause.no_effect) {
        let until = pause
            .until
            .map_or(String::new(), |until| format!(" for {}", format_duration(until - report.now)));
        let _ = writeln!(
            text,
            "  {} is PAUSED{until} by {}: {}",
            goal_status.goal,
            pause.by,
            single_line(&pause.reason)
        );
    }
    let last_evaluated = goal_status
        .evaluated_at
        .map_or("never".to_owned(), |at| format!("{} ago", format_duration(report.now - at)));
    let _ = writeln!(
        text,
        "  {}: {} (evaluated {last_evaluated})",
        goal_status.goal,
        describe_state(goal_status, report.now)
    );
    for finding in &goal_status.findings {
        let _ = writeln!(text, "    {}", single_line(&format_finding(finding, report)));
    }
}

/// Describes a goal's state for this subject. An unknown goal shows its last result. A pending
/// evaluation is normal for a new repository, for up to a day with nightly goals.
fn describe_state(goal_status: &SubjectGoalResult, now: Timestamp) -> String {
    let description = match (goal_status.state, goal_status.findings.is_empty()) {
        (GoalState::Unknown, true) => "UNKNOWN, met here at the last successful evaluation",
        (GoalState::Unknown, false) => "UNKNOWN, NOT met at the last successful evaluation",
        (GoalState::Met | GoalState::Unmet, true) if goal_status.not_evaluated => {
            let due = goal_status
                .due_at
                .map(|at| format!(", due in about {}", format_duration(at - now)));
            return format!(
                "not evaluated since this repository was created{}",
                due.unwrap_or_default()
            );
        }
        (GoalState::Met | GoalState::Unmet, true) => match &goal_status.unknown_reason {
            Some(reason) => return format!("UNKNOWN for this subject: {reason}"),
            None => "met here",
        },
        (GoalState::Met | GoalState::Unmet, false) => "NOT met",
    };
    description.to_owned()
}

fn format_finding(finding: &BacklogRow, report: &SubjectReport) -> String {
    let mut line = format!(
        "finding {} about {}, open since {}: {}",
        finding.id,
        finding.subject_name(),
        format_timestamp(finding.opened_at, report.now),
        if finding.repair.is_some() { finding.state.as_str() } else { "report only" }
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

fn format_closed(entry: &ClosedFindingRow, report: &SubjectReport) -> String {
    let location = entry.fileserver.as_deref().map_or(String::new(), |name| format!(" on {name}"));
    let reason = entry.reason.as_deref().map_or(String::new(), |reason| format!(": {reason}"));
    format!(
        "{}  {}{location}, open for {}{reason}",
        format_timestamp(entry.closed_at, report.now),
        entry.goal,
        format_duration(entry.closed_at - entry.opened_at)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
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
            opened_at: 0,
            tries: 3,
            ineffective: 0,
            next_at: 300_000,
            progress: None,
        };
        let report = |now| SubjectReport {
            subject: "repository a/b".into(),
            id: "repository:1".into(),
            now,
            repository: None,
            fileserver: None,
            goals: Vec::new(),
            flags: Vec::new(),
            attempts: Vec::new(),
            closed: Vec::new(),
        };
        let text = format_finding(&finding, &report(60_000));
        let until = ": backing off after an attempt (next check in 4m00s); 3 failed";
        assert!(text.contains(until), "{text}");
        let text = format_finding(&finding, &report(300_000));
        assert!(text.contains(": backing off after an attempt; 3 failed"), "{text}");
    }

    #[test]
    fn finding_without_repair_is_report_only() {
        let report = serde_json::json!({
            "subject": "small", "id": "repository:1", "now": 1_000, "goals": [], "flags": [], "attempts": [],
            "closed": []
        });
        let mut finding = serde_json::json!({
            "id": 7, "goal": "repositories-are-small", "subject": "repository:1", "repository": "small",
            "state": "waiting", "priority": 100, "reason": "bytes 818200", "opened_at": 0, "tries": 0,
            "ineffective": 0, "next_at": 0
        });
        let report: SubjectReport = serde_json::from_value(report).unwrap();
        let rendered = |finding: &serde_json::Value| {
            let line = format_finding(&serde_json::from_value(finding.clone()).unwrap(), &report);
            line.split_once(" ago): ").unwrap().1.to_owned()
        };
        assert_eq!(rendered(&finding), "report only; bytes 818200");
        finding["repair"] = "repack".into();
        assert_eq!(rendered(&finding), "waiting; bytes 818200; repair repack");
    }

    #[test]
    fn lists_unmet_goals_first_and_groups_pending_ones() {
        let goal_status = |goal: &str, due_at: Option<Timestamp>| {
            serde_json::json!({
                "goal": goal, "state": "met", "evaluated_at": 0, "findings": [], "not_evaluated": due_at.is_some(),
                "due_at": due_at
            })
        };
        let mut fails = goal_status("d", None);
        fails["findings"] = serde_json::json!([{
            "id": 7, "goal": "d", "subject": "repository:1", "repository": "small", "state": "waiting",
            "priority": 100, "reason": "bytes 818200", "opened_at": 0, "tries": 0, "ineffective": 0, "next_at": 0
        }]);
        let rendered = |all: &[serde_json::Value]| {
            let report = serde_json::json!({
                "subject": "small", "id": "repository:1", "now": 1_000, "goals": all, "flags": [], "attempts": [],
                "closed": []
            });
            let text = render(&serde_json::from_value(report).unwrap());
            let lines = text.lines().skip(3).filter(|line| !line.starts_with("    "));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let all = [
            goal_status("a", Some(61_000)),
            goal_status("b", None),
            goal_status("c", Some(21_000)),
            fails,
        ];
        assert_eq!(
            rendered(&all),
            [
                "  d: NOT met (evaluated 1s ago)",
                "  b: met here (evaluated 1s ago)",
                "  2 goals were not evaluated since this repository was created: the next is due \
                 in about 20s",
            ]
        );
        assert!(
            rendered(&all[..1])[0].starts_with("  a: not evaluated since"),
            "a single pending goal is listed by name"
        );
    }

    #[test]
    fn unknown_goal_is_not_reported_as_met() {
        let goal_status = |state| SubjectGoalResult {
            goal: "replicas-match".into(),
            state,
            evaluated_at: Some(1),
            findings: Vec::new(),
            unknown_reason: None,
            not_evaluated: false,
            due_at: None,
            paused: None,
        };
        let describe_state = |goal_status: &SubjectGoalResult| describe_state(goal_status, 1_000);
        assert_eq!(describe_state(&goal_status(GoalState::Met)), "met here");
        assert_eq!(
            describe_state(&goal_status(GoalState::Unmet)),
            "met here",
            "the goal is unmet for other subjects"
        );
        let pending = SubjectGoalResult { not_evaluated: true, ..goal_status(GoalState::Met) };
        assert_eq!(describe_state(&pending), "not evaluated since this repository was created");
        let nightly = SubjectGoalResult { due_at: Some(7_201_000), ..pending };
        assert!(describe_state(&nightly).ends_with(" was created, due in about 2h00m"));
        let undetermined = SubjectGoalResult {
            unknown_reason: Some("too many".into()),
            ..goal_status(GoalState::Unmet)
        };
        assert_eq!(describe_state(&undetermined), "UNKNOWN for this subject: too many");
        let unknown = describe_state(&goal_status(GoalState::Unknown));
        assert_eq!(unknown, "UNKNOWN, met here at the last successful evaluation");
    }
}
