//! `trued backup restore`: runs a restore, and prints its progress.

use super::{BackupSourceArgs, local, remote};
use crate::args::{
    ChangeArgs, GlobalArgs, OutputFormat, parse_past_time, parse_replication_factor,
};
use crate::failure::Exit;
use crate::output;
use clap::Args;
use std::time::Duration;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use trued_backup::PointId;
use trued_model::Timestamp;
use trued_model::backup_restore::{RestoreEvent, RestoreOptions, RestoreOutcome};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent command-line flags")]
pub struct RestoreArgs {
    /// Current or former repository name.
    #[arg(value_name = "NAME", required_unless_present = "all")]
    pub repository: Option<String>,
    /// Restore a fleet's policy, and then all its repositories. Requires an admin.
    #[arg(long, conflicts_with_all = ["repository", "name", "id", "point"])]
    pub all: bool,
    /// Replace the refs of the existing repository, and list the pushes that are lost.
    #[arg(long, conflicts_with_all = ["all", "name", "id", "fleet", "replicas", "fall_back"])]
    #[arg(conflicts_with_all = ["include_removed", "skip_damaged_lfs"])]
    pub in_place: bool,
    /// With --all, keep the policy in force instead of restoring the one in the backup.
    #[arg(long, conflicts_with = "repository")]
    pub keep_policy: bool,
    #[command(flatten)]
    pub source: BackupSourceArgs,
    /// Repository ID in the backup, if several repositories have had the name.
    #[arg(long, value_name = "ID")]
    pub id: Option<i64>,
    /// Restore this backup point instead of the newest.
    #[arg(long, value_name = "POINT", conflicts_with = "at")]
    pub point: Option<PointId>,
    /// Restore the last backup point up to this time, such as yesterday or 2026-03-01T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_end_of_second)]
    pub at: Option<Timestamp>,
    /// Name of the restored repository. Defaults to NAME.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Also restore repositories that were removed.
    #[arg(long)]
    pub include_removed: bool,
    /// If a point is corrupt or incomplete, restore the newest intact point before it.
    #[arg(long)]
    pub fall_back: bool,
    /// Restore a point without its damaged LFS objects, and list them. The exit code is then 1.
    #[arg(long)]
    pub skip_damaged_lfs: bool,
    /// Replication factor. Defaults to the one in the backup.
    #[arg(long, value_parser = parse_replication_factor, value_name = "N")]
    pub replicas: Option<u32>,
    /// Number of repositories to restore at the same time.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    #[arg(value_name = "N")]
    pub jobs: u8,
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Rounds up, so that the time that a listing shows for a point selects that point.
fn parse_end_of_second(text: &str) -> Result<Timestamp, &'static str> {
    let second = parse_past_time(text)?.floor(Duration::from_secs(1));
    Ok(second + Duration::from_millis(999))
}

impl RestoreArgs {
    pub(super) fn options(&self) -> RestoreOptions {
        RestoreOptions {
            repository: self.repository.clone(),
            all: self.all,
            in_place: self.in_place,
            keep_policy: self.keep_policy,
            fleet: self.source.fleet.clone(),
            allow_unauthenticated: self.source.allow_unauthenticated,
            id: self.id,
            point: self.point.map(String::from),
            at: self.at,
            name: self.name.clone(),
            include_removed: self.include_removed,
            fall_back: self.fall_back,
            skip_damaged_lfs: self.skip_damaged_lfs,
            replicas: self.replicas,
            jobs: Some(self.jobs),
            reason: self.change.reason.clone(),
            dry_run: self.change.dry_run,
        }
    }
}

pub(super) async fn run(global: &GlobalArgs, args: &RestoreArgs) -> anyhow::Result<Exit> {
    let options = args.options();
    let (sender, events) = mpsc::unbounded_channel();
    let restore = execute(global, &args.source, &options, sender);
    let (restored, exit) = tokio::join!(restore, print(global, events));
    restored.and(exit)
}

/// Runs the restore on this machine if that names a store, and otherwise on a worker.
pub(super) async fn execute(
    global: &GlobalArgs,
    source: &BackupSourceArgs,
    options: &RestoreOptions,
    events: UnboundedSender<RestoreEvent>,
) -> anyhow::Result<()> {
    match source.open(global).await? {
        Some(source) => Box::pin(local::run(global, options, source, events)).await,
        None => remote::run(global, options, events).await,
    }
}

/// Prints the events as they arrive, and chooses the exit code.
async fn print(
    global: &GlobalArgs,
    mut events: UnboundedReceiver<RestoreEvent>,
) -> anyhow::Result<Exit> {
    let mut reports = Vec::new();
    let mut failed = 0_usize;
    while let Some(event) = events.recv().await {
        match event {
            RestoreEvent::Notice { message } => {
                eprintln!("{}", output::escape_control_chars(&message));
            }
            RestoreEvent::Repository { report, selected } => {
                let id = report.repository_id;
                let name = report.name.clone().unwrap_or_else(|| format!("repository {id}"));
                let number = reports.len() + 1;
                let progress =
                    if selected > 1 { format!(" [{number}/{selected}]") } else { String::new() };
                let line = format!("{} {name}: {}{progress}", report.outcome, report.message);
                if matches!(report.outcome, RestoreOutcome::Failed | RestoreOutcome::Partial) {
                    failed += 1;
                    eprintln!("{}", output::escape_control_chars(&line));
                } else if global.output == OutputFormat::Table {
                    output::line(&line);
                }
                reports.push(report);
            }
            RestoreEvent::Summary { fleet } => {
                if global.output != OutputFormat::Table {
                    let value = serde_json::json!({ "fleet": fleet, "restores": reports });
                    output::print_value(global.output, &value, String::new)?;
                }
                if failed > 0 {
                    eprintln!("{failed} of {} were not fully restored", reports.len());
                }
            }
            RestoreEvent::Chosen { .. } => {}
        }
    }
    Ok(if failed > 0 { Exit::Failed } else { Exit::Done })
}
