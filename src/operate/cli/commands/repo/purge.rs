//! `trued repo purge-unreachable`, which also reports the copies that remain, and `purge-lfs`.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::deadline::Deadline;
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use std::time::Duration;
use trued_api_types::{
    GetPurgeProgress, PendingFileserver, PurgeLfs, PurgeLfsRequest, PurgeProgress,
    PurgeUnreachable, PurgeUnreachableRequest,
};
use trued_db::report::rows::PendingPruneState;
use trued_model::humanize::format_count;
use trued_model::settings::value;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct PurgeUnreachableArgs {
    /// Repository name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Show the progress of the last purge instead of starting one; exit code 3 if copies remain.
    #[arg(long, conflicts_with_all = ["yes", "reason", "dry_run"])]
    pub status: bool,
    /// Wait until every available fileserver is purged; exit code 3 if a copy remains elsewhere.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6. The purge continues.
    #[arg(long, requires = "wait", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct PurgeLfsArgs {
    /// Repository name or ID.
    pub name: String,
    /// Object IDs, as `git lfs ls-files --all --long` prints them; at most 1,000.
    #[arg(required = true, value_name = "OID")]
    pub oids: Vec<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub(super) async fn run(global: &GlobalArgs, args: PurgeUnreachableArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let name = args.name.as_str();
    if !args.status {
        let reason = args.change.required_reason("purging objects")?;
        // The prompt shows the message of a dry run.
        let mut request = PurgeUnreachableRequest { reason, dry_run: true };
        let preview = client.call_with(PurgeUnreachable::new(name), &request).await?;
        if args.change.dry_run {
            return output::print_change(global.output, &preview);
        }
        confirm_by_name(name, &preview.message, args.yes)?;

        request.dry_run = false;
        let response = client.call_with(PurgeUnreachable::new(name), &request).await?;
        eprintln!("{}", response.message);
    }

    let deadline = Deadline::after(args.timeout);
    let mut progress = client.call(GetPurgeProgress::new(name)).await?;
    while args.wait && progress.remaining.iter().any(can_progress) {
        if deadline.has_passed() {
            let message = format!("timed out waiting for the purge of {name}; the purge continues");
            let hint = format!("`trued why {name}` shows its progress");
            return Err(CliError::new(Exit::TimedOut, message).hint(hint).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = client.call(GetPurgeProgress::new(name)).await?;
    }

    output::print_value(global.output, &progress, || render(name, &progress))?;
    let is_open = !is_complete(&progress) && (args.wait || args.status);
    Ok(if is_open { Exit::Open } else { Exit::Done })
}

pub(super) async fn run_lfs(global: &GlobalArgs, args: PurgeLfsArgs) -> anyhow::Result<Exit> {
    let reason = args.change.required_reason("purging objects")?;

    let client = ApiClient::new(global)?;
    let mut request = PurgeLfsRequest { oids: args.oids, reason, dry_run: true };
    let mut response = client.call_with(PurgeLfs::new(&args.name), &request).await?;
    if !args.change.dry_run {
        confirm_by_name(&args.name, &response.message, args.yes)?;
        request.dry_run = false;
        response = client.call_with(PurgeLfs::new(&args.name), &request).await?;
    }
    output::print_change(global.output, &response)
}

fn can_progress(pending: &PendingFileserver) -> bool {
    matches!(pending.state, PendingPruneState::Queued | PendingPruneState::WaitingForRepair)
}

/// A large fleet always has unavailable fileservers, so those count only if they have a known copy.
fn is_complete(progress: &PurgeProgress) -> bool {
    progress.unfinished_forks.is_empty()
        && progress
            .remaining
            .iter()
            .all(|pending| !pending.has_copy && pending.state == PendingPruneState::Unavailable)
}

fn render(name: &str, progress: &PurgeProgress) -> String {
    let (copies, others): (Vec<_>, Vec<_>) =
        progress.remaining.iter().partition(|pending| pending.has_copy);
    let summary = if is_complete(progress) {
        format!("{name}: unreachable objects were deleted from every known copy")
    } else {
        format!("{name}: not finished; check with `trued repo purge-unreachable {name} --status`")
    };

    let mut lines = vec![summary];
    lines.extend(copies.iter().map(|copy| format!("  {}: {}", copy.fileserver, copy.state)));
    if !others.is_empty() {
        let others = format_count(others.len(), "fileserver");
        lines.push(format!("  {others} without a known copy will be checked for leftovers"));
    }
    if !progress.unfinished_forks.is_empty() {
        let ids: Vec<_> = progress.unfinished_forks.iter().map(ToString::to_string).collect();
        lines.push(format!("  unfinished forks that may hold the objects: {}", ids.join(", ")));
        lines.push(
            "  if the database was restored or failed over, run `trued inventory rebuild` first; \
             then run `trued repo abandon ID` for those that remain"
                .to_owned(),
        );
    }

    if progress.backup_chains.is_empty() {
        lines.push("no recorded backup chain predates the purge".to_owned());
    } else {
        let chains: Vec<_> =
            progress.backup_chains.iter().map(|chain| chain.as_millis().to_string()).collect();
        lines.push(format!("backup chains that may still hold the objects: {}", chains.join(", ")));
    }
    lines.push(
        "not changed: LFS objects, clones, a mirror's upstream and worker cache, forks".to_owned(),
    );
    lines.join("\n")
}
