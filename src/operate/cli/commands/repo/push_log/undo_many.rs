//! `trued repo undo --since`: reverts the pushes of a period, to one repository or by one user.
//!
//! The pushes are selected once and then named by ID, so the undo covers exactly those that the
//! operator confirmed.

use super::{UndoArgs, read_page};
use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::output::{self, escape_control_chars};
use std::collections::BTreeMap;
use std::time::Duration;
use trued_api_types::{
    PushDetails, PushLogQuery, PushUndoResult, UndoOutcome, UndoPushes, UndoPushesRequest,
    UndoPushesResponse,
};
use trued_db::report::rows::PushState;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::push::UNDO_RETENTION_DAYS;
use trued_runtime::clock;

/// Pushes that one command selects. Their results are held in memory.
const MAX_SELECTED_PUSHES: usize = 100_000;

/// The selection is sent twice: before and after the confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    Preview,
    Apply,
}

/// The pushes to undo.
#[derive(Debug, Default)]
struct Selection {
    /// Push IDs by repository.
    pushes: BTreeMap<RepositoryId, Vec<i64>>,
    /// Pushes that match but cannot be sent.
    failed: Vec<PushUndoResult>,
}

/// Previews the undo, asks for confirmation and applies it. `subject` is what the operator types to
/// confirm.
pub(super) async fn run(
    global: &GlobalArgs,
    args: &UndoArgs,
    subject: &str,
    since: Timestamp,
) -> anyhow::Result<Exit> {
    // The repository would return to a later moment than the operator believes.
    let is_logged = clock::now().since(since) <= Duration::from_hours(24) * UNDO_RETENTION_DAYS;
    if !is_logged && args.selection.user.is_none() {
        let problem = format!("the push log covers only the last {UNDO_RETENTION_DAYS} days");
        let hint = "for an earlier moment, use `trued backup restore NAME --in-place --at TIME`";
        return Err(CliError::usage(problem).hint(hint).into());
    }
    let client = ApiClient::new(global)?.with_long_timeout();
    let selection = select(&client, args).await?;
    let preview = send(&client, args, &selection, Pass::Preview).await?;
    let has_work = preview
        .pushes
        .iter()
        .any(|result| matches!(result.outcome, UndoOutcome::Reverted | UndoOutcome::Skipped));
    if args.change.dry_run || !has_work {
        return report(global, &preview, Pass::Preview);
    }

    eprintln!("{}", escape_control_chars(&render(&preview, Pass::Preview)));
    confirm_by_name(subject, &summarize(&preview, Pass::Preview), args.yes)?;
    let results = send(&client, args, &selection, Pass::Apply).await?;
    report(global, &results, Pass::Apply)
}

async fn select(client: &ApiClient, args: &UndoArgs) -> anyhow::Result<Selection> {
    let mut selection = Selection::default();
    let mut count = 0;
    let mut before = None;
    loop {
        let limit = Some(UndoPushesRequest::MAX_PUSHES.try_into()?);
        let query = PushLogQuery { before, limit, ..args.selection.to_query() };
        let page = read_page(client, args.name.as_deref(), &query).await?;
        for push in page.pushes.into_iter().filter(|push| push.state == PushState::Committed) {
            count += 1;
            let is_forced =
                push.refs.iter().any(|change| change.new.is_none() || change.forced == Some(true));
            // The filter also returns pushes that could not be checked.
            if args.selection.forced && !is_forced {
                selection.failed.push(unchecked_push_result(push));
                continue;
            }

            let ids = selection.pushes.entry(push.repository_id).or_default();
            ids.push(push.id);
            if ids.len() > UndoPushesRequest::MAX_PUSHES {
                let limit = UndoPushesRequest::MAX_PUSHES;
                return Err(too_many(&format!("{limit} pushes to {}", push.repository)));
            }
        }

        if count > MAX_SELECTED_PUSHES {
            return Err(too_many(&format!("{MAX_SELECTED_PUSHES} pushes")));
        }
        before = page.next;
        if before.is_none() {
            return Ok(selection);
        }
    }
}

/// Explains why `--forced` skips a push for which the API could not check the ref updates.
fn unchecked_push_result(push: PushDetails) -> PushUndoResult {
    let message = "no replica could tell whether it was forced; try again, or omit --forced; if \
                   the repository was removed, run `trued repo undelete` first";
    PushUndoResult {
        push: push.id,
        repository: Some(push.repository),
        outcome: UndoOutcome::Failed,
        message: message.to_owned(),
    }
}

fn too_many(limit: &str) -> anyhow::Error {
    CliError::usage(format!("more than {limit} match; nothing was changed"))
        .hint("undo shorter periods with --since and --until, the latest first")
        .into()
}

/// Packs the pushes into requests, keeping those of one repository together.
fn batches(pushes: &BTreeMap<RepositoryId, Vec<i64>>) -> Vec<Vec<i64>> {
    let mut batches: Vec<Vec<i64>> = Vec::new();
    let mut repositories = 0;
    for ids in pushes.values() {
        match batches.last_mut() {
            Some(batch)
                if repositories < UndoPushesRequest::MAX_REPOSITORIES
                    && batch.len() + ids.len() <= UndoPushesRequest::MAX_PUSHES =>
            {
                batch.extend(ids);
                repositories += 1;
            }
            _ => {
                batches.push(ids.clone());
                repositories = 1;
            }
        }
    }
    batches
}

async fn send(
    client: &ApiClient,
    args: &UndoArgs,
    selection: &Selection,
    pass: Pass,
) -> anyhow::Result<UndoPushesResponse> {
    let mut all = UndoPushesResponse::default();
    for pushes in batches(&selection.pushes) {
        let request = UndoPushesRequest {
            pushes,
            skip_moved: args.skip_moved,
            reason: args.change.reason.clone(),
            dry_run: pass == Pass::Preview,
        };
        let response = client.call_with(UndoPushes, &request).await;
        // Earlier batches may already be applied, so show their results before failing.
        let response = response.inspect_err(|_| {
            if pass == Pass::Apply {
                eprintln!("{}", escape_control_chars(&render(&all, pass)));
                eprintln!("the undo was interrupted; repeating it for the same period is safe");
            }
        })?;
        all.changed |= response.changed;
        all.pushes.extend(response.pushes);
    }
    all.pushes.extend(selection.failed.iter().cloned());
    Ok(all)
}

fn report(global: &GlobalArgs, results: &UndoPushesResponse, pass: Pass) -> anyhow::Result<Exit> {
    output::print_value(global.output, results, || {
        format!("{}\n{}", render(results, pass), summarize(results, pass))
    })?;
    let has_failure = results.pushes.iter().any(|result| result.outcome == UndoOutcome::Failed);
    Ok(if has_failure { Exit::Failed } else { Exit::Done })
}

fn label(outcome: UndoOutcome, pass: Pass) -> &'static str {
    match outcome {
        UndoOutcome::Reverted if pass == Pass::Preview => "to revert",
        UndoOutcome::Reverted => "reverted",
        UndoOutcome::Unchanged => "unchanged",
        UndoOutcome::Skipped => "skipped",
        UndoOutcome::Failed => "failed",
    }
}

fn render(results: &UndoPushesResponse, pass: Pass) -> String {
    let rows = results.pushes.iter().map(|result| {
        vec![
            result.repository.clone().unwrap_or_else(|| "-".to_owned()),
            result.push.to_string(),
            label(result.outcome, pass).to_owned(),
            result.message.clone(),
        ]
    });
    output::table(&["REPOSITORY", "PUSH", "OUTCOME", "DETAILS"], rows)
}

fn summarize(results: &UndoPushesResponse, pass: Pass) -> String {
    let outcomes =
        [UndoOutcome::Reverted, UndoOutcome::Unchanged, UndoOutcome::Skipped, UndoOutcome::Failed];
    let counts = outcomes.map(|outcome| {
        let count = results.pushes.iter().filter(|result| result.outcome == outcome).count();
        format!("{count} {}", label(outcome, pass))
    });
    format!("pushes: {}", counts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_respect_both_limits_and_never_split_a_repository() {
        let sizes = |counts: &[usize]| -> Vec<usize> {
            let pushes = (1..).map(RepositoryId).zip(counts.iter().map(|count| vec![0; *count]));
            batches(&pushes.collect()).iter().map(Vec::len).collect()
        };
        assert_eq!(sizes(&[1; 250]), [100, 100, 50]);
        assert_eq!(sizes(&[600, 400, 1, 1_000]), [1_000, 1, 1_000]);
        assert!(sizes(&[]).is_empty());
    }
}
