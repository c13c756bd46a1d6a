//! `trued repo scrub`: requests a scrub and optionally waits for the results.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::deadline::Deadline;
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use std::time::Duration;
use trued_api_types::{
    ExclusionReason, ExplainSubject, GetRepository, ReplicaDetails, ScrubRepository, ScrubRequest,
    SubjectQuery, SubjectReport,
};
use trued_model::Timestamp;
use trued_model::attempt::AttemptState;
use trued_model::fleet::ReplicaState;
use trued_model::humanize::format_count;
use trued_model::settings::value;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// Repository name or ID.
    name: String,
    /// Wait until the replicas are checked and healthy, then print the results; exit code 3 if
    /// one is unreachable.
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time, with exit code 6. The scrub continues.
    #[arg(long, requires = "wait", value_parser = value::duration, value_name = "DURATION")]
    timeout: Option<Duration>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Requests a scrub of every replica. With `wait`, polls until the results are known.
pub(super) async fn run(global: &GlobalArgs, args: ScrubArgs) -> anyhow::Result<Exit> {
    let ScrubArgs { name, wait, timeout, change } = args;
    let name = name.as_str();
    let client = ApiClient::new(global)?;
    let deadline = Deadline::after(timeout);

    let repository = client.call(GetRepository::new(name)).await?;
    let subject = SubjectQuery { subject: format!("repository:{}", repository.id) };
    // Use the server's time, because it is compared with the times of attempts.
    let requested_at = client.call_with(ExplainSubject, &subject).await?.now;

    let request = ScrubRequest { reason: change.reason, dry_run: change.dry_run };
    let mut response = client.call_with(ScrubRepository::new(name), &request).await?;

    let mut exit = Exit::Done;
    if wait && response.changed {
        let results = loop {
            let history = client.call_with(ExplainSubject, &subject).await?;
            if let Some(results) = scrub_results(&history, requested_at) {
                break results;
            }
            if deadline.has_passed() {
                let message =
                    format!("timed out waiting for the scrub of {name}; the scrub continues");
                let hint = format!("`trued why {name}` shows its progress");
                return Err(CliError::new(Exit::TimedOut, message).hint(hint).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        exit = results.exit;
        response.message = results.text;
    }
    output::print_value(global.output, &response, || response.message.clone())?;
    Ok(exit)
}

struct ScrubResults {
    exit: Exit,
    text: String,
}

/// Returns `None` while a reachable replica awaits its scrub or repair.
fn scrub_results(history: &SubjectReport, requested_at: Timestamp) -> Option<ScrubResults> {
    let replicas = history.repository.iter().flat_map(|repository| &repository.replicas);
    let (healthy, unfinished): (Vec<_>, Vec<_>) = replicas
        .filter(|replica| matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving))
        .partition(|replica| replica.in_sync && !replica.scrub_pending);
    let is_reachable = |replica: &&ReplicaDetails| {
        !matches!(
            replica.excluded_reason,
            Some(ExclusionReason::Offline | ExclusionReason::RootChanged)
        )
    };

    // An attempt updates its replica shortly before it records its own result.
    let is_running = history
        .attempts
        .iter()
        .any(|attempt| attempt.step == "scrub" && attempt.finished_at.is_none());
    // Waiting for the retries of a restore rarely helps.
    let salvage_failed = healthy.is_empty()
        && unfinished.iter().all(|replica| !replica.in_sync)
        && history.attempts.iter().any(|attempt| {
            attempt.step == "restore"
                && attempt.state == AttemptState::Failed
                && attempt.finished_at >= Some(requested_at)
        });
    if !salvage_failed && (is_running || unfinished.iter().any(is_reachable)) {
        return None;
    }

    let attempts =
        history.attempts.iter().rev().filter(|attempt| attempt.finished_at >= Some(requested_at));
    let rows = attempts.map(|attempt| {
        vec![
            attempt.destination.clone().unwrap_or_default(),
            attempt.repair.clone(),
            attempt.state.to_string(),
            attempt.message.clone().unwrap_or_default(),
        ]
    });
    let mut lines = vec![
        output::table(&["FILESERVER", "REPAIR", "OUTCOME", "RESULT"], rows),
        format!(
            "{}: {} checked and healthy",
            history.subject,
            format_count(healthy.len(), "replica")
        ),
    ];
    if salvage_failed {
        lines.push(
            "every replica is corrupt and salvage failed; see the NO_REPLICA runbook".to_owned(),
        );
    }
    for replica in unfinished.iter().filter(|replica| !is_reachable(replica)) {
        lines.push(format!(
            "{} is unavailable; its replica is checked when it returns",
            replica.fileserver
        ));
    }
    let exit = if unfinished.is_empty() && !healthy.is_empty() { Exit::Done } else { Exit::Open };
    Some(ScrubResults { exit, text: lines.join("\n") })
}

/// Formats the `SCRUBBED` column of `repo show`.
pub(super) fn format_status(replica: &ReplicaDetails, now: Timestamp) -> String {
    if replica.corruption.is_some() {
        "corrupt".to_owned()
    } else if replica.scrub_pending {
        "pending".to_owned()
    } else {
        output::format_optional_timestamp(replica.scrubbed_at, now)
    }
}
