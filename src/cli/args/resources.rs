//! Subcommands and flags for components, repositories and fileservers.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use trued_api_types::{MAX_REPLICATION_FACTOR, MAX_WEIGHT};
use trued_config::value;
use trued_model::fleet::ObjectFormat;

use super::validate_duration;

/// Arguments of `trued component`.
#[derive(Debug, Args)]
pub struct ComponentCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: ComponentSubcommand,
}

/// Subcommands of `trued component`.
#[derive(Debug, Subcommand)]
pub enum ComponentSubcommand {
    /// Add a component and print its credentials file. Keep the file secret.
    ///
    /// Only for a process that cannot use --join, for example because no controller is running.
    Add {
        /// Component role.
        role: ComponentRoleArg,
        /// Component name.
        name: String,
        /// Write directly to this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List components.
    List,
    /// Give a component or fileserver a new key. Restart it afterwards with the new file.
    Rotate {
        /// Component or fileserver name.
        name: String,
        /// Credentials file to replace or create. For a controller, it must be the current one.
        #[arg(long, value_name = "FILE")]
        credentials: PathBuf,
        /// Revoke the old key now. The component is out of service until it is restarted.
        #[arg(long)]
        revoke_old: bool,
        /// Write directly to this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Revoke a controller, worker or router that was decommissioned or whose key leaked.
    Revoke {
        /// Component name.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Roles that `trued component add` accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ComponentRoleArg {
    /// Runs repairs.
    Worker,
    /// Evaluates goals, dispatches repairs and monitors fileservers.
    Controller,
    /// Serves Git clients.
    Router,
}

/// Flags shared by commands that make changes.
#[derive(Debug, Clone, Default, Args)]
pub struct ChangeArgs {
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Show the change without applying it.
    #[arg(long)]
    pub dry_run: bool,
}

/// Arguments of `trued repo`.
#[derive(Debug, Args)]
pub struct RepoCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: RepoSubcommand,
}

/// Subcommands of `trued repo`.
#[derive(Debug, Subcommand)]
pub enum RepoSubcommand {
    /// Import repositories and their LFS objects from URLs, local paths or directories.
    Import(ImportArgs),
    /// Create an empty repository.
    Create {
        /// Repository name.
        name: String,
        /// Replication factor. Defaults to the value of `trued repo default-replicas`.
        #[arg(long, value_parser = parse_replication_factor, value_name = "N")]
        replicas: Option<u32>,
        /// Object hash algorithm: sha1 or sha256.
        #[arg(long, default_value = "sha1", value_name = "FORMAT")]
        object_format: ObjectFormat,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List repositories.
    List {
        /// List only repositories that are degraded, read-only or unavailable, as counted by `trued
        /// status`; exit code 3 if there are any.
        #[arg(long)]
        under_replicated: bool,
        /// List each replica that is out of sync, with its version and lag, even during the grace
        /// period; exit code 3 if there are any.
        #[arg(long, conflicts_with_all = ["under_replicated", "removed"])]
        behind: bool,
        /// List removed repositories that can still be restored.
        #[arg(long, conflicts_with = "under_replicated")]
        removed: bool,
        /// Maximum number of rows.
        #[arg(long, default_value_t = 1_000, value_name = "N")]
        limit: usize,
    },
    /// Show a repository and its replicas.
    Show {
        /// Repository name or ID.
        name: String,
    },
    /// Show who changed which refs, in one repository or in all, newest first.
    Log(super::PushLogArgs),
    /// Revert a push, or a user's pushes in a period, after a preview. The undo is logged too.
    Undo(super::UndoArgs),
    /// Check every replica and LFS object now. Corrupt ones are repaired automatically.
    Scrub {
        /// Repository name or ID.
        name: String,
        /// Wait until the replicas are checked and healthy, then print the results; exit code 3 if
        /// one is unreachable.
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time, with exit code 6. The scrub continues.
        #[arg(long, requires = "wait", value_parser = super::validate_duration, value_name = "DURATION")]
        timeout: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Permanently delete the objects that no ref reaches, such as a secret removed by force-push.
    PurgeUnreachable(super::PurgeUnreachableArgs),
    /// Permanently delete Git LFS objects from a repository and its backups.
    PurgeLfs(super::PurgeLfsArgs),
    /// Point HEAD at another branch. The replicas vote on the change as on a push.
    SetHead {
        /// Repository name or ID.
        name: String,
        /// Short branch name, or refs/heads/….
        branch: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove a repository. It stops serving immediately, and its replicas are deleted after the
    /// retention period.
    Remove {
        /// Repository name or ID.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Make one replica authoritative when trued cannot decide automatically. The others are
    /// resynced from it.
    Adopt {
        /// Repository name or ID.
        name: String,
        /// Fileserver that stores the replica.
        #[arg(long, value_name = "NAME")]
        fileserver: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Restore a removed repository within the retention period.
    Undelete {
        /// Former repository name, or ID.
        name: String,
        /// Restore it under this name. Requires the admin role.
        #[arg(long = "name", value_name = "NAME")]
        new_name: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Rename a repository. Git clients that use the old name are redirected.
    ///
    /// Requires the admin role, because access is granted by name.
    Rename {
        /// Repository name or ID.
        name: String,
        /// New name.
        new_name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Change the replication factor.
    SetReplicas {
        /// Repository name or ID.
        name: String,
        /// Replication factor.
        #[arg(value_parser = parse_replication_factor)]
        replicas: u32,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Show or change the replication factor of new repositories. Existing ones keep theirs.
    DefaultReplicas {
        /// New default replication factor. Omit it to show the current one.
        #[arg(value_parser = parse_replication_factor)]
        replicas: Option<u32>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Set or remove labels, which goals can select on.
    Label(LabelArgs),
}

/// Arguments of `trued repo label` and `trued fileserver label`.
#[derive(Debug, Args)]
pub struct LabelArgs {
    /// Name or ID.
    pub name: String,
    /// More names, then the labels: KEY=VALUE sets one and KEY- removes one. A bare KEY sets an
    /// empty value if it is the last argument or follows another label. Either all objects are
    /// changed or none.
    #[arg(required = true, value_name = "NAME|LABEL")]
    pub rest: Vec<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

fn parse_weight(text: &str) -> Result<u32, String> {
    value::count(text, 0, MAX_WEIGHT)
}

/// Parses a replication factor and checks its range before any request is sent.
pub(super) fn parse_replication_factor(text: &str) -> Result<u32, String> {
    value::count(text, 1, MAX_REPLICATION_FACTOR)
}

/// Arguments of `trued repo import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// HTTP, HTTPS or SSH URLs, local repositories, or directories that contain them. Symlinks
    /// inside directories are reported, and followed only if listed here.
    #[arg(required = true, value_name = "SOURCE")]
    pub paths: Vec<PathBuf>,
    /// Name for a single repository. Defaults to its path below the SOURCE directory, or to the
    /// last segment of SOURCE, without .git. Two repositories with the same name are both rejected.
    #[arg(long)]
    pub name: Option<String>,
    /// Prefix for each name.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// User name for HTTP sources. Defaults to git.
    #[arg(long, value_name = "NAME")]
    pub source_user: Option<String>,
    /// File that contains the password or token for all HTTP sources. Defaults to the value of
    /// `TRUED_SOURCE_TOKEN`, if set.
    #[arg(long, value_name = "FILE")]
    pub source_token_file: Option<PathBuf>,
    /// Do not copy Git LFS objects.
    #[arg(long)]
    pub skip_lfs: bool,
    /// Replication factor. Defaults to the value of `trued repo default-replicas`.
    #[arg(long, value_parser = parse_replication_factor, value_name = "N")]
    pub replicas: Option<u32>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver`.
#[derive(Debug, Args)]
pub struct FileserverCommand {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: FileserverSubcommand,
}

/// Subcommands of `trued fileserver`.
#[derive(Debug, Subcommand)]
pub enum FileserverSubcommand {
    /// List fileservers.
    List,
    /// Show a fileserver.
    Show {
        /// Fileserver name or ID.
        name: String,
    },
    /// Add a fileserver and print its agent's credentials file. Keep the file secret.
    ///
    /// Only for an agent that cannot use --join, for example because it cannot write the file.
    Add {
        /// Fileserver name.
        name: String,
        /// Rack that the fileserver is in.
        #[arg(long)]
        rack: String,
        /// Agent URL, such as <https://10.0.0.7:7100>.
        #[arg(long, value_name = "URL")]
        agent_url: String,
        /// Write directly to this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Change the URL of a fileserver's agent.
    Set {
        /// Fileserver name or ID.
        name: String,
        /// Agent URL, such as <https://10.0.0.7:7100>.
        #[arg(long, value_name = "URL")]
        agent_url: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Set or remove labels, which goals can select on.
    Label(LabelArgs),
    /// Set how strongly a fileserver is preferred for new replicas. Its existing replicas stay.
    Weight {
        /// Fileserver name or ID.
        name: String,
        /// Weight from 0 to 1000. 100 is normal, and 0 means no new replicas.
        #[arg(value_parser = parse_weight)]
        percent: u32,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Put a fileserver in service for new replicas, reads and pushes.
    Serve {
        /// Fileserver name or ID.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Stop giving a fileserver new work. Its replicas stay and still count.
    Quiesce(QuiesceArgs),
    /// Drain fileservers. Their replicas stop counting, are re-replicated elsewhere and are then
    /// removed.
    Evacuate(EvacuateArgs),
    /// Remove a fileserver from the fleet. Fails while it still stores replicas.
    Retire {
        /// Fileserver name or ID.
        name: String,
        /// Reason and dry-run flags.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Declare a fileserver permanently lost. Each replica record is dropped once enough other
    /// replicas exist.
    Lost(LostArgs),
    /// Confirm a disk replacement and rebuild its replicas.
    AcceptEmpty(AcceptEmptyArgs),
    /// Check whether fileservers can stop together without any repository losing quorum. Exit code
    /// 4 if not.
    OkToStop(OkToStopArgs),
}

/// Arguments of `trued fileserver evacuate`.
#[derive(Debug, Args)]
pub struct EvacuateArgs {
    /// Fileserver names or IDs. Either all are evacuated or none.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Show progress and blockers until no replicas or running processes remain.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver quiesce`.
#[derive(Debug, Args)]
pub struct QuiesceArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Wait until no long-running reads remain and it is safe to reboot.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6.
    #[arg(long, requires = "wait", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver lost`.
#[derive(Debug, Args)]
pub struct LostArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Show progress until the last replica record is dropped.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = validate_duration, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver accept-empty`.
#[derive(Debug, Args)]
pub struct AcceptEmptyArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Arguments of `trued fileserver ok-to-stop`.
#[derive(Debug, Args)]
pub struct OkToStopArgs {
    /// Fileserver names or IDs.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Duration of the maintenance lease. Other checks treat these fileservers as stopped until it
    /// expires.
    #[arg(long = "for", default_value = "30m", value_parser = validate_duration, value_name = "DURATION")]
    pub duration: String,
    /// Release the maintenance lease.
    #[arg(long)]
    pub release: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}
