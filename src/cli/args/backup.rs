//! Arguments of `trued backup`.

use clap::{Args, Subcommand};
use trued_backup::PointId;
use trued_model::Timestamp;

use super::ChangeArgs;
use super::resources::parse_replication_factor;

/// Arguments of `trued backup`.
#[derive(Debug, Args)]
pub struct BackupCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: BackupSubcommand,
}

/// Subcommands of `trued backup`.
#[derive(Debug, Subcommand)]
pub enum BackupSubcommand {
    /// Back up a repository without the usual delay. `trued repo show` reports the result.
    Now {
        /// Repository name.
        name: String,
        /// Start a new chain with a full backup.
        #[arg(long)]
        full: bool,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List the repositories in the backup store, or the backup points of one. Needs no fleet.
    ///
    /// Checks manifests only. Exit code 1: one of them is corrupt.
    List {
        /// Current or former repository name.
        name: Option<String>,
        /// The store to read.
        #[command(flatten)]
        source: BackupSourceArgs,
        /// Maximum number of repositories.
        #[arg(long, default_value_t = 1000, value_name = "N", conflicts_with = "name")]
        limit: usize,
    },
    /// Restore one repository or all from the backup store. Never overwrites a repository.
    ///
    /// Each repository is verified in a temporary directory (TMPDIR) and then imported; --dry-run
    /// stops after the verification. Run the command again to resume.
    Restore(RestoreArgs),
}

/// Selects the backups to read.
#[derive(Debug, Args)]
pub struct BackupSourceArgs {
    /// Backup store: an absolute directory path or `s3://BUCKET/PREFIX`. Defaults to backup.url.
    #[arg(long, value_name = "URL")]
    pub from: Option<String>,
    /// ID of the fleet that wrote the backups, if the store has several.
    #[arg(long, value_name = "ID")]
    pub fleet: Option<String>,
}

/// Arguments of `trued backup restore`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent command-line flags")]
pub struct RestoreArgs {
    /// Current or former repository name.
    #[arg(value_name = "NAME", required_unless_present = "all")]
    pub repository: Option<String>,
    /// Restore all repositories of a fleet.
    #[arg(long, conflicts_with_all = ["repository", "name", "id", "point"])]
    pub all: bool,
    /// The store to read.
    #[command(flatten)]
    pub source: BackupSourceArgs,
    /// Repository ID in the backup, if several repositories have had the name.
    #[arg(long, value_name = "ID")]
    pub id: Option<i64>,
    /// Restore this backup point instead of the newest.
    #[arg(long, value_name = "POINT", conflicts_with = "at")]
    pub point: Option<PointId>,
    /// Restore the last backup point up to this time, such as 2026-03-01T08:00:00Z.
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
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64), value_name = "N")]
    pub jobs: u8,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Rounds up, so that the time that a listing shows for a point selects that point.
fn parse_end_of_second(text: &str) -> Result<Timestamp, &'static str> {
    chrono::DateTime::parse_from_rfc3339(text)
        .map(|time| time.timestamp() * 1000 + 999)
        .map_err(|_| "expected an RFC 3339 timestamp such as 2026-03-01T08:00:00Z")
}
