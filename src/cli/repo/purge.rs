//! `trued repo purge-unreachable`, which also reports the copies that remain, and `purge-lfs`.

use crate::args::{GlobalArgs, PurgeLfsArgs, PurgeUnreachableArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::{drain, output};
use std::time::Duration;
use tokio::time::Instant;
use trued_api_types::{
    ChangeResponse, PendingFileserver, PurgeLfsRequest, PurgeProgress, PurgeUnreachableRequest,
};
use trued_model::humanize::format_count;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `trued repo purge-unreachable`.
pub(super) async fn run(global: &GlobalArgs, args: PurgeUnreachableArgs) -> anyhow::Result<Exit> {
    let (client, name) = (ApiClient::new(global)?, args.name.as_str());
    let path = ["repositories", name, "purge-unreachable"];
    if !args.status {
        let Some(reason) = args.change.reason.filter(|reason| !reason.trim().is_empty()) else {
            return Err(CliError::missing_reason("purging objects requires --reason").into());
        };
        let mut request = PurgeUnreachableRequest { reason, dry_run: true };
        let preview: ChangeResponse = client.post(&path, &request).await?;
        if args.change.dry_run {
            return super::print_response(global, &preview);
        }
        confirm_by_name(name, &preview.message, args.yes)?;
        request.dry_run = false;
        let response: ChangeResponse = client.post(&path, &request).await?;
        eprintln!("{}", response.message);
    }
    let deadline = drain::parse_deadline(args.timeout.as_deref())?;
    let mut progress: PurgeProgress = client.get(&path, &[]).await?;
    while args.wait && progress.remaining.iter().any(can_progress) {
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let message = format!("timed out waiting for the purge of {name}; the purge continues");
            let hint = format!("`trued why {name}` shows its progress");
            return Err(CliError::new(Exit::TimedOut, message).hint(hint).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = client.get(&path, &[]).await?;
    }
    output::print_value(global.output, &progress, || render(name, &progress))?;
    let is_open = !is_complete(&progress) && (args.wait || args.status);
    Ok(if is_open { Exit::Open } else { Exit::Done })
}

/// Runs `trued repo purge-lfs`.
pub(super) async fn run_lfs(global: &GlobalArgs, args: PurgeLfsArgs) -> anyhow::Result<Exit> {
    let Some(reason) = args.change.reason.filter(|reason| !reason.trim().is_empty()) else {
        return Err(CliError::missing_reason("purging objects requires --reason").into());
    };
    let client = ApiClient::new(global)?;
    let path = ["repositories", &args.name, "purge-lfs"];
    let mut request = PurgeLfsRequest { oids: args.oids, reason, dry_run: true };
    let mut response: ChangeResponse = client.post(&path, &request).await?;
    if !args.change.dry_run {
        confirm_by_name(&args.name, &response.message, args.yes)?;
        request.dry_run = false;
        response = client.post(&path, &request).await?;
    }
    super::print_response(global, &response)
}

fn can_progress(pending: &PendingFileserver) -> bool {
    matches!(pending.state.as_str(), "queued" | "waiting for repair")
}

/// A large fleet always has unavailable fileservers, so those count only if they have a known copy.
fn is_complete(progress: &PurgeProgress) -> bool {
    progress.remaining.iter().all(|pending| !pending.has_copy && pending.state == "unavailable")
}

fn render(name: &str, progress: &PurgeProgress) -> String {
    let (copies, others): (Vec<_>, Vec<_>) =
        progress.remaining.iter().partition(|pending| pending.has_copy);
    let mut lines = vec![if is_complete(progress) {
        format!("{name}: unreachable objects were deleted from every known copy")
    } else {
        format!("{name}: not finished; check with `trued repo purge-unreachable {name} --status`")
    }];
    lines.extend(copies.iter().map(|copy| format!("  {}: {}", copy.fileserver, copy.state)));
    if !others.is_empty() {
        let others = format_count(others.len(), "fileserver");
        lines.push(format!("  {others} without a known copy will be checked for leftovers"));
    }
    lines.push(if progress.backup_chains.is_empty() {
        "no recorded backup chain predates the purge".to_owned()
    } else {
        let chains: Vec<_> = progress.backup_chains.iter().map(ToString::to_string).collect();
        format!("backup chains that may still hold the objects: {}", chains.join(", "))
    });
    lines.push("not changed: LFS objects, clones, a mirror's upstream and worker cache".to_owned());
    lines.join("\n")
}
