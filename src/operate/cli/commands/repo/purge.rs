//! `trued repo purge-unreachable` and `purge-lfs`, which also report the copies that remain.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::deadline::{self, Deadline};
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use std::ops::ControlFlow;
use std::time::Duration;
use trued_api_types::{
    GetPurgeProgress, PurgeLfs, PurgeLfsRequest, PurgeLfsResponse, PurgeProgress, PurgeUnreachable,
    PurgeUnreachableRequest,
};
use trued_db::report::rows::PendingPruneState;
use trued_model::circuit_breaker::RECOVERED;
use trued_model::humanize::format_count;
use trued_model::settings::value;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub struct PurgeUnreachableArgs {
    /// Repository name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Also delete the earlier backup chains, once the new one is verified.
    #[arg(long)]
    pub backups: bool,
    /// Show the progress of the last purge instead of starting one; exit code 3 while a fileserver,
    /// worker or backup may have the objects.
    #[arg(long, conflicts_with_all = ["yes", "backups", "reason", "dry_run"])]
    pub status: bool,
    /// Wait until every available copy is purged; exit code 3 if an unavailable one remains, or if
    /// a recovery holds the purge.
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
    /// Stop waiting after this time, with exit code 6. The purge continues.
    #[arg(long, default_value = "5m", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Duration,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub(super) async fn run(global: &GlobalArgs, args: PurgeUnreachableArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let name = args.name.as_str();
    if !args.status {
        let reason = args.change.required_reason("purging objects")?;
        // The prompt shows the message of a dry run.
        let mut request = PurgeUnreachableRequest { reason, backups: args.backups, dry_run: true };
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
    while args.wait && can_progress(&progress, args.status) {
        if deadline.has_passed() {
            let message = format!("timed out waiting for the purge of {name}; the purge continues");
            let hint = format!("`trued why {name}` shows its progress");
            return Err(CliError::new(Exit::TimedOut, message).hint(hint).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = client.call(GetPurgeProgress::new(name)).await?;
    }

    output::print_value(global.output, &progress, || render(name, &progress, args.status))?;
    // A request without `--backups` has done all that it was asked to, although they remain.
    let is_done = if args.status || args.backups {
        is_complete(&progress)
    } else {
        are_disks_purged(&progress)
    };
    let is_open = !is_done && (args.wait || args.status);
    Ok(if is_open { Exit::Open } else { Exit::Done })
}

pub(super) async fn run_lfs(global: &GlobalArgs, args: PurgeLfsArgs) -> anyhow::Result<Exit> {
    let reason = args.change.required_reason("purging objects")?;

    let client = ApiClient::new(global)?;
    let name = args.name.as_str();
    // A dry run provides the prompt, and later the progress.
    let dry_run = PurgeLfsRequest { oids: args.oids, reason, dry_run: true };
    let preview = client.call_with(PurgeLfs::new(name), &dry_run).await?;
    if args.change.dry_run {
        output::print_value(global.output, &preview, || preview.message.clone())?;
        return Ok(Exit::Done);
    }
    confirm_by_name(name, &preview.message, args.yes)?;
    let request = PurgeLfsRequest { dry_run: false, ..dry_run.clone() };
    let response = client.call_with(PurgeLfs::new(name), &request).await?;
    eprintln!("{}", response.message);

    let check = || async {
        let progress = client.call_with(PurgeLfs::new(name), &dry_run).await?;
        if progress.remaining.is_empty() || progress.error.is_some() {
            return Ok(ControlFlow::Break(progress));
        }
        let objects = format_count(progress.remaining.len(), "LFS object");
        Ok(ControlFlow::Continue(format!("a store may still have {objects}")))
    };
    let progress = deadline::poll(name, Deadline::after(Some(args.timeout)), check).await?;
    let result =
        PurgeLfsResponse { message: render_lfs(name, &progress), changed: true, ..progress };
    output::print_value(global.output, &result, || result.message.clone())?;
    Ok(if result.remaining.is_empty() { Exit::Done } else { Exit::Open })
}

fn render_lfs(name: &str, progress: &PurgeLfsResponse) -> String {
    let Some(error) = &progress.error else {
        return format!("{name}: the LFS objects were deleted from its storage and its backups");
    };
    format!(
        "{name}: not finished; a store may still have {}\n  the last attempt failed: {error}\n  \
         the repair retries; repeat this command to check",
        progress.remaining.join(", ")
    )
}

/// Whether waiting can change the result. `counts_backups` is set if the exit code depends on them.
fn can_progress(progress: &PurgeProgress, counts_backups: bool) -> bool {
    if progress.breaker.is_some() {
        return false;
    }
    let fileservers = progress.remaining.iter().map(|pending| pending.state);
    let mut states = fileservers.chain(progress.workers.iter().map(|pending| pending.state));
    let backups_progress = if progress.backup_chains.is_empty() {
        progress.awaits_backup && (counts_backups || progress.deletes_backups)
    } else {
        progress.deletes_backups
    };
    backups_progress
        || states.any(|state| {
            matches!(state, PendingPruneState::Queued | PendingPruneState::WaitingForRepair)
        })
}

/// A large fleet always has unavailable fileservers, so those count only if they have a known copy.
fn are_disks_purged(progress: &PurgeProgress) -> bool {
    progress.unfinished_forks.is_empty()
        && progress.workers.is_empty()
        && progress
            .remaining
            .iter()
            .all(|pending| !pending.has_copy && pending.state == PendingPruneState::Unavailable)
}

fn is_complete(progress: &PurgeProgress) -> bool {
    are_disks_purged(progress) && progress.backup_chains.is_empty() && !progress.awaits_backup
}

fn render(name: &str, progress: &PurgeProgress, is_status: bool) -> String {
    let (copies, others): (Vec<_>, Vec<_>) =
        progress.remaining.iter().partition(|pending| pending.has_copy);
    let summary = if is_complete(progress) {
        format!("{name}: unreachable objects were deleted from every known copy")
    } else if are_disks_purged(progress) {
        format!("{name}: deleted from fileservers and workers, but backups may have the objects")
    } else if is_status {
        format!("{name}: not finished")
    } else {
        format!("{name}: not finished; check with `trued repo purge-unreachable {name} --status`")
    };

    let mut lines = vec![summary];
    if let Some(breaker) = &progress.breaker {
        let advice = if breaker == RECOVERED {
            "`trued goal approve --breaker recovered --reason TEXT` releases them"
        } else {
            "`trued status` shows how to finish the recovery"
        };
        lines.push(format!("  breaker {breaker} holds all deletions after a recovery; {advice}"));
    }
    for copy in copies {
        let error = copy.error.as_ref().map(|error| format!("; the last attempt failed: {error}"));
        lines.push(format!("  {}: {}{}", copy.fileserver, copy.state, error.unwrap_or_default()));
    }
    if !others.is_empty() {
        let others = format_count(others.len(), "fileserver");
        lines.push(format!("  {others} without a known copy will be checked for leftovers"));
    }
    for pending in &progress.workers {
        let advice = match pending.state {
            PendingPruneState::Unavailable => "; start it, or revoke it if its disk is gone",
            _ => "",
        };
        lines.push(format!("  worker {}: {}{advice}", pending.worker, pending.state));
    }
    if !progress.unfinished_forks.is_empty() {
        let ids: Vec<_> = progress.unfinished_forks.iter().map(ToString::to_string).collect();
        lines.push(format!("  unfinished forks that may hold the objects: {}", ids.join(", ")));
        lines.push("  run `trued repo abandon ID` for each".to_owned());
    }

    lines.extend(render_backups(name, progress));
    if !progress.forks.is_empty() {
        lines.push("forks keep their own objects; purge each one that has them:".to_owned());
        lines.extend(progress.forks.iter().map(|fork| {
            let note =
                if fork.removed { format!(" (removed, ID {})", fork.id) } else { String::new() };
            format!("  {}{note}", fork.name)
        }));
    }
    lines.push("not changed: LFS objects, clones, a mirror's upstream".to_owned());
    lines.join("\n")
}

fn render_backups(name: &str, progress: &PurgeProgress) -> Vec<String> {
    if progress.backup_chains.is_empty() {
        let line = if progress.awaits_backup {
            "the next backup will check the store for chains that predate the purge"
        } else {
            "no backup chain predates the purge"
        };
        return vec![line.to_owned()];
    }
    let chains: Vec<_> =
        progress.backup_chains.iter().map(|chain| chain.as_millis().to_string()).collect();
    let fate = if progress.deletes_backups {
        format!(
            "  they are deleted after the new chain is verified; see `trued why {name}` for delays"
        )
    } else {
        format!("  `trued repo purge-unreachable {name} --backups` deletes them before they expire")
    };
    let mut lines =
        vec![format!("backup chains that may still hold the objects: {}", chains.join(", ")), fate];
    let error = progress.backup_error.as_ref();
    lines.extend(error.map(|error| format!("  the last attempt to delete one failed: {error}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_api_types::PendingFileserver;
    use trued_model::Timestamp;

    #[test]
    fn a_held_purge_names_its_breaker_and_is_not_awaited() {
        let queued = PendingFileserver {
            fileserver: "fs-2".to_owned(),
            state: PendingPruneState::Queued,
            has_copy: true,
            error: Some("needs 91 MiB".to_owned()),
        };
        let mut progress = PurgeProgress {
            requested_at: Timestamp::from_millis(1),
            remaining: vec![queued],
            unfinished_forks: Vec::new(),
            backup_chains: Vec::new(),
            backup_error: None,
            deletes_backups: false,
            awaits_backup: false,
            workers: Vec::new(),
            forks: Vec::new(),
            breaker: None,
        };
        assert!(can_progress(&progress, true));

        progress.breaker = Some(RECOVERED.to_owned());
        assert!(!can_progress(&progress, true));
        for is_status in [false, true] {
            let text = render("r/x", &progress, is_status);
            assert!(text.contains("trued goal approve --breaker recovered"), "{text}");
            assert!(text.contains("fs-2: queued; the last attempt failed: needs 91 MiB"), "{text}");
            assert_eq!(text.contains("--status"), !is_status, "{text}");
        }
    }
}
