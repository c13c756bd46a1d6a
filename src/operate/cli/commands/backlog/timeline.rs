//! Renders a finding with its evidence, wait reason and attempt history.

use crate::output::{counted, format_duration, format_timestamp, single_line};
use crate::remedy::status_with_hint;
use std::fmt::Write as _;
use trued_api_types::FindingDetails;
use trued_db::report::rows::{AttemptRow, BacklogRow, ClosedFindingRow};
use trued_model::Timestamp;

pub fn render(finding: &FindingDetails) -> String {
    let mut text = match (&finding.open, &finding.closed) {
        (Some(row), _) => render_open(row, finding.now),
        (None, Some(row)) => render_closed(row, finding.now),
        (None, None) => String::new(),
    };

    if let Some(evidence) = finding.evidence.as_object().filter(|columns| !columns.is_empty()) {
        let _ = writeln!(text, "EVIDENCE");
        for (name, value) in evidence {
            let _ = writeln!(text, "  {} = {value}", single_line(name));
        }
    }

    let attempts = match finding.attempts.len() {
        0 => "none yet".to_owned(),
        count => format!("{}, latest first", counted(count, "attempt")),
    };
    let _ = writeln!(text, "ATTEMPTS    {attempts}");
    for attempt in &finding.attempts {
        let _ = writeln!(text, "  {}", format_attempt(attempt, finding.now));
    }
    text
}

/// Describes what a finding's repair is doing or waiting for, and until when. Returns `None` if it
/// has not been planned yet.
pub fn wait_description(row: &BacklogRow, now: Timestamp) -> Option<String> {
    let status = status_with_hint(row);
    let when = if row.next_at > now {
        format!(" (next check in {})", format_duration(row.next_at.since(now)))
    } else {
        String::new()
    };
    (!status.is_empty()).then(|| format!("{status}{when}"))
}

fn render_open(row: &BacklogRow, now: Timestamp) -> String {
    let mut text = format!(
        "FINDING     {} of goal {}: {}\n",
        row.id,
        row.goal,
        single_line(&row.subject_name())
    );
    let _ = writeln!(text, "REASON      {}", single_line(row.reason.as_deref().unwrap_or("-")));
    let _ = writeln!(text, "OPENED      {}", format_timestamp(row.opened_at, now));
    let repair = match &row.repair {
        Some(repair) => format!("{repair}, {}", row.state),
        None => format!("none ({})", row.reported_as()),
    };
    let _ = writeln!(text, "REPAIR      {repair}, priority {}", row.priority);
    if let Some(wait_description) = wait_description(row, now) {
        let _ = writeln!(text, "WAITING FOR {}", single_line(&wait_description));
    }
    let _ = writeln!(text, "RETRIES     {} failed, {} without effect", row.tries, row.ineffective);
    text
}

fn render_closed(row: &ClosedFindingRow, now: Timestamp) -> String {
    let mut text =
        format!("FINDING     {} of goal {}: {}\n", row.id, row.goal, single_line(&row.subject));
    let _ = writeln!(text, "REASON      {}", single_line(row.reason.as_deref().unwrap_or("-")));
    let _ = writeln!(text, "OPENED      {}", format_timestamp(row.opened_at, now));
    let _ = writeln!(text, "CLOSED      {}", format_timestamp(row.closed_at, now));
    text
}

fn format_attempt(row: &AttemptRow, now: Timestamp) -> String {
    let at = row.finished_at.or(row.started_at).unwrap_or(row.queued_at);
    let endpoints = match (&row.source, &row.destination) {
        (Some(source), Some(destination)) => format!(" {source} → {destination}"),
        (None, Some(destination)) => format!(" on {destination}"),
        _ => String::new(),
    };
    let message = single_line(row.message.as_deref().unwrap_or_default());
    format!(
        "#{} {} {}{endpoints}, {} ago: {message}",
        row.number,
        row.repair,
        row.state,
        format_duration(now.since(at))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::ByteSize;
    use trued_model::attempt::AttemptState;
    use trued_model::finding::FindingState;

    #[test]
    fn renders_evidence_wait_reason_and_attempts() {
        let row = BacklogRow {
            id: 7,
            goal: "replicas-match".into(),
            subject: "replica:1:2".into(),
            repository: Some("a/b".into()),
            fileserver: Some("fs-2".into()),
            repair: Some("resync".into()),
            state: FindingState::Stuck,
            priority: 100,
            reason: Some("not in sync".into()),
            wait_reason: Some("stuck: 12 attempts succeeded, but the goal still returns it".into()),
            occupied_fileservers: None,
            countable: None,
            replication_factor: None,
            opened_at: Timestamp::EPOCH,
            tries: 1,
            ineffective: 12,
            next_at: Timestamp::EPOCH,
            progress: None,
        };
        let attempt = AttemptRow {
            id: 9,
            goal: "replicas-match".into(),
            subject: "replica:1:2".into(),
            repair: "resync".into(),
            step: "resync".into(),
            number: 13,
            state: AttemptState::Succeeded,
            source: Some("fs-1".into()),
            destination: Some("fs-2".into()),
            worker: None,
            bytes: ByteSize::new(0),
            queued_at: Timestamp::EPOCH,
            started_at: Some(Timestamp::EPOCH),
            finished_at: Some(Timestamp::from_secs(30)),
            message: Some("2 refs changed".into()),
        };
        let evidence = serde_json::json!({ "version": 4 });
        let timeline = FindingDetails {
            now: Timestamp::from_secs(60),
            open: Some(row),
            closed: None,
            evidence,
            attempts: vec![attempt],
        };
        insta::assert_snapshot!(render(&timeline), @r"
        FINDING     7 of goal replicas-match: a/b@fs-2
        REASON      not in sync
        OPENED      1970-01-01 00:00:00Z (1m00s ago)
        REPAIR      resync, stuck, priority 100
        WAITING FOR stuck: 12 attempts succeeded, but the goal still returns it
        RETRIES     1 failed, 12 without effect
        EVIDENCE
          version = 4
        ATTEMPTS    1 attempt, latest first
          #13 resync succeeded fs-1 → fs-2, 30s ago: 2 refs changed
        ");
    }
}
