//! `trued backup restore --in-place`: chooses a point, requests its restore and follows the worker.

use super::restore::{RestoreArgs, execute};
use crate::args::{GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::deadline::Deadline;
use crate::failure::{CliError, Exit};
use crate::output;
use anyhow::{Context as _, bail};
use std::time::Duration;
use tokio::sync::mpsc;
use trued_api_types::{
    ChangeResponse, ExplainSubject, GetRepository, RepositoryDetails, RestoreInPlace,
    RestoreInPlaceRequest, SubjectQuery, SubjectReport,
};
use trued_db::report::rows::AttemptRow;
use trued_model::Timestamp;
use trued_model::attempt::AttemptState;
use trued_model::backup_restore::RestoreEvent;
use trued_model::fleet::Availability;
use trued_model::step::Step;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for a write quorum. The fleet may have too few fileservers for one.
const QUORUM_WAIT: Duration = Duration::from_mins(1);

pub(super) async fn run(global: &GlobalArgs, args: &RestoreArgs) -> anyhow::Result<Exit> {
    let name = args.repository.as_deref().unwrap_or_default();
    let dry_run = args.change.dry_run;
    let reason =
        if dry_run { String::new() } else { args.change.required_reason("a restore in place")? };
    let client = ApiClient::new(global)?;
    let repository = client.call(GetRepository::new(name)).await?;
    let name = repository.name.as_str();
    let (point, is_served) = choose_point(global, args, &repository).await?;
    if pending_point(&repository).is_none()
        && let Some(is_served) = is_served
    {
        if is_served {
            let message = format!("{name} already serves the refs of point {point}");
            return output::print_change(
                global.output,
                &ChangeResponse { message, changed: false },
            );
        }
        // Otherwise a repeated command would discard the pushes since its first run.
        if args.point.is_none() && args.at.is_none() {
            let error = CliError::usage(format!("{name} is available, and newer than its backup"));
            return Err(error.hint(format!("to discard its pushes, pass --point {point}")).into());
        }
    }

    let subject = SubjectQuery { subject: format!("repository:{}", repository.id) };
    let requested_at = client.call_with(ExplainSubject, &subject).await?.now;
    let allow_unauthenticated = args.source.allow_unauthenticated;
    let request = RestoreInPlaceRequest { point, allow_unauthenticated, reason, dry_run };
    let send = async || client.call_with(RestoreInPlace::new(name), &request).await;
    let response = send().await?;
    output::print_value(global.output, &response, || response.message.clone())?;
    if dry_run {
        return Ok(Exit::Done);
    }

    let result = follow(&client, &subject, requested_at, send).await?;
    wait_for_quorum(&client, name).await?;
    if global.output == OutputFormat::Table {
        output::line(&result);
    }
    Ok(Exit::Done)
}

fn pending_point(repository: &RepositoryDetails) -> Option<&String> {
    repository.backup.as_ref()?.restoring.as_ref()
}

/// Also returns whether the repository has the point's refs, if a replica can tell.
async fn choose_point(
    global: &GlobalArgs,
    args: &RestoreArgs,
    repository: &RepositoryDetails,
) -> anyhow::Result<(String, Option<bool>)> {
    let mut options = args.options();
    options.repository = Some(repository.name.clone());
    if options.point.is_none() && options.at.is_none() {
        options.point = pending_point(repository).cloned();
    }
    let (sender, mut events) = mpsc::unbounded_channel();
    execute(global, &args.source, &options, sender).await?;
    let Some(RestoreEvent::Chosen { point, is_served }) = events.recv().await else {
        bail!("no backup point of {} was chosen", repository.name);
    };
    Ok((point, is_served))
}

/// Prints progress until the request has ended, and returns the worker's message.
async fn follow(
    client: &ApiClient,
    subject: &SubjectQuery,
    mut requested_at: Timestamp,
    repeat: impl AsyncFn() -> anyhow::Result<ChangeResponse>,
) -> anyhow::Result<String> {
    let mut shown = String::new();
    let mut first_seen_at = None;
    loop {
        let report = client.call_with(ExplainSubject, subject).await?;
        let stored_by = *first_seen_at.get_or_insert(report.now);
        // An attempt that was already running fails for want of the request. Repeating the request
        // ends the backoff that follows.
        if last_attempt(&report, requested_at).is_some_and(|attempt| {
            attempt.state == AttemptState::Failed
                && attempt.started_at.unwrap_or(attempt.queued_at) < stored_by
        }) {
            requested_at = report.now;
            repeat().await?;
            continue;
        }
        if let Some(result) = conclude(&report, requested_at)? {
            return Ok(result);
        }
        let findings = report.goals.iter().flat_map(|goal| &goal.findings);
        if let Some(finding) = findings.max_by_key(|finding| finding.priority)
            && finding.status_text() != shown
        {
            finding.status_text().clone_into(&mut shown);
            eprintln!("{}", output::escape_control_chars(&shown));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn last_attempt(report: &SubjectReport, requested_at: Timestamp) -> Option<&AttemptRow> {
    report.attempts.iter().find(|attempt| {
        attempt.step == Step::Restore.as_str()
            && attempt.state != AttemptState::Stale
            && attempt.finished_at.is_none_or(|at| at >= requested_at)
    })
}

/// Returns `None` while the restore is waiting or running.
fn conclude(report: &SubjectReport, requested_at: Timestamp) -> anyhow::Result<Option<String>> {
    let repository = report.repository.as_ref().filter(|found| found.removed_at.is_none());
    let is_pending = pending_point(repository.context("the repository was removed")?).is_some();
    let last = last_attempt(report, requested_at);
    let message = last.and_then(|attempt| attempt.message.clone());
    let hint =
        format!("`trued why {}` shows its state; repeat the command to retry", report.subject);
    match last {
        Some(attempt) if attempt.finished_at.is_none() => Ok(None),
        Some(attempt) if attempt.state == AttemptState::Succeeded && !is_pending => {
            Ok(Some(message.unwrap_or_default()))
        }
        _ if is_pending && last.is_none_or(|attempt| attempt.state != AttemptState::Failed) => {
            Ok(None)
        }
        _ => {
            let why = message.unwrap_or_else(|| "another request replaced it".to_owned());
            Err(CliError::new(Exit::Failed, format!("the restore failed: {why}")).hint(hint).into())
        }
    }
}

async fn wait_for_quorum(client: &ApiClient, name: &str) -> anyhow::Result<()> {
    eprintln!("{name} is readable, and accepts pushes once a write quorum of replicas is rebuilt");
    let deadline = Deadline::after(Some(QUORUM_WAIT));
    while !deadline.has_passed()
        && client.call(GetRepository::new(name)).await?.availability == Some(Availability::ReadOnly)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
