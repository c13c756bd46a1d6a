//! `trued repo`: lists, shows and updates repositories.

mod behind;
mod fork;
pub(super) mod import;
mod interrupted;
pub(super) mod mirror;
mod purge;
mod push_log;
mod route;
mod scrub;

use crate::args::{ChangeArgs, GlobalArgs, parse_replication_factor};
use crate::client::{ApiClient, pages};
use crate::commands::label::{self, LabelArgs};
use crate::commands::set;
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{
    self, counted, format_optional_timestamp, format_rounded_size, format_timestamp,
};
use clap::{Args, Subcommand};
use fork::ForkArgs;
use import::ImportArgs;
use purge::{PurgeLfsArgs, PurgeUnreachableArgs};
use push_log::{PushLogArgs, UndoArgs};
use std::fmt::Write as _;
use std::io::Write as _;
use trued_api_types::{
    AdoptReplica, AdoptReplicaRequest, BackupStatus, GetRepository, LabelRepositories, ListForks,
    ListRepositories, PageQuery, QuarantinedReplicaDetails, RemoveRepository,
    RemoveRepositoryRequest, RenameRepository, RenameRepositoryRequest, RepositoryDetails,
    RepositoryList, RepositoryQuery, RepositorySummary, UndeleteRepository,
    UndeleteRepositoryRequest,
};
use trued_model::Timestamp;
use trued_model::fleet::{ObjectFormat, quorum};
use trued_model::humanize::format_count;
use trued_runtime::clock;

/// Repositories per API request.
const PAGE_SIZE: i64 = 500;

#[derive(Debug, Args)]
pub struct RepoCommand {
    #[command(subcommand)]
    pub subcommand: RepoSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum RepoSubcommand {
    /// Import repositories and their LFS objects from URLs, local paths or directories.
    #[command(after_help = examples(&["trued repo import /srv/old --prefix team/"]))]
    Import(ImportArgs),
    /// Create an empty repository.
    #[command(after_help = examples(&["trued repo create team/site --replicas 3"]))]
    Create {
        /// Repository name.
        name: String,
        /// Replication factor. Defaults to the policy's `replication.default`.
        #[arg(long, value_parser = parse_replication_factor, value_name = "N")]
        replicas: Option<u32>,
        /// Object hash algorithm: sha1 or sha256.
        #[arg(long, default_value = "sha1", value_name = "FORMAT")]
        object_format: ObjectFormat,
        /// Label to create the repository with, so that placement rules see it. Can be repeated.
        #[arg(long = "label", value_name = "KEY[=VALUE]")]
        labels: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Create a repository with the visible branches and tags of another, sharing its disk space.
    ///
    /// Requires the admin role, because the new name decides who may read the repository.
    #[command(after_help = examples(&[
        "trued repo fork team/site ann/site",
        "trued repo fork team/site ann/preview --branch main",
    ]))]
    Fork(ForkArgs),
    /// List repositories.
    #[command(after_help = examples(&[
        "trued repo list --under-replicated",
        "trued repo list --behind -o json",
    ]))]
    List(ListArgs),
    /// Show a repository and its replicas.
    #[command(after_help = examples(&["trued repo show team/site"]))]
    Show {
        /// Repository name or ID.
        name: String,
    },
    /// Show who changed which refs, in one repository or in all, newest first.
    #[command(after_help = examples(&[
        "trued repo log team/site --ref main",
        "trued repo log --user jenkins --since 2h --forced",
    ]))]
    Log(PushLogArgs),
    /// Revert a push, or a user's pushes in a period, after a preview. The undo is logged too.
    #[command(after_help = examples(&[
        "trued repo undo --user jenkins --since 2h --dry-run",
        "trued repo undo team/site 4711 --reason 'mirror push from a stale clone'",
    ]))]
    Undo(UndoArgs),
    /// Check every replica and LFS object now. Corrupt ones are repaired automatically.
    #[command(after_help = examples(&["trued repo scrub team/site --wait --timeout 1h"]))]
    Scrub(scrub::ScrubArgs),
    /// Permanently delete the objects that no ref reaches, such as a secret removed by force-push.
    #[command(after_help = examples(&[
        "trued repo purge-unreachable team/site --reason 'leaked key' --backups --wait",
        "trued repo purge-unreachable team/site --status",
    ]))]
    PurgeUnreachable(PurgeUnreachableArgs),
    /// Permanently delete Git LFS objects from a repository and its backups.
    ///
    /// Waits until every copy is deleted. The exit code is 3 if a store keeps one.
    #[command(after_help = examples(&[
        "trued repo purge-lfs team/site OID --reason 'leaked key' --dry-run",
    ]))]
    PurgeLfs(PurgeLfsArgs),
    /// Change the default branch or the replication factor.
    #[command(after_help = examples(&[
        "trued repo set team/site --head main --reason 'master was deleted'",
        "trued repo set team/site --replicas 5",
    ]))]
    Set(set::SetRepositoryArgs),
    /// Remove a repository. It stops serving immediately, and its replicas are deleted after the
    /// retention period.
    #[command(after_help = examples(&[
        "trued repo remove team/site --reason 'moved to another fleet'",
    ]))]
    Remove {
        /// Repository name or ID.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Make one replica authoritative when trued cannot decide, or finish an interrupted fork.
    #[command(after_help = examples(&[
        "trued repo adopt team/site --fileserver fs-02 --reason 'pusher confirmed it'",
        "trued repo adopt 4711 --reason 'its owner wants the fork'",
    ]))]
    Adopt {
        /// Repository name or ID. Without --fileserver, the ID of an interrupted fork.
        name: String,
        /// Fileserver that stores the replica. The others are resynced from it.
        #[arg(long, value_name = "NAME")]
        fileserver: Option<String>,
        /// Give the fork this name, if its own is taken.
        #[arg(long = "name", value_name = "NAME", conflicts_with = "fileserver")]
        new_name: Option<String>,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Permanently delete what an interrupted fork or import has left.
    #[command(after_help = examples(&["trued repo abandon 4711 --reason 'forked again'"]))]
    Abandon {
        /// Its ID, from `trued repo list --interrupted`.
        id: i64,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Restore a removed repository within the retention period.
    #[command(after_help = examples(&[
        "trued repo undelete team/site --reason 'removed by mistake'",
    ]))]
    Undelete {
        /// Former repository name, or ID.
        name: String,
        /// Restore it under this name. Requires the admin role.
        #[arg(long = "name", value_name = "NAME")]
        new_name: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Rename a repository. Git clients that use the old name are redirected.
    ///
    /// Requires the admin role, because the new name decides who may read the repository.
    #[command(after_help = examples(&["trued repo rename team/site team/www"]))]
    Rename {
        /// Repository name or ID.
        name: String,
        /// New name.
        new_name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Set or remove labels, which goals can select on.
    #[command(after_help = examples(&["trued repo label team/site team/api tier=prod"]))]
    Label(LabelArgs),
    #[command(flatten)]
    Routing(route::RouteSubcommand),
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
pub struct ListArgs {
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
    /// List the direct forks of this repository.
    #[arg(long, value_name = "NAME")]
    #[arg(conflicts_with_all = ["under_replicated", "behind", "removed"])]
    forks_of: Option<String>,
    /// List interrupted forks and imports.
    #[arg(long, conflicts_with_all = ["under_replicated", "behind", "removed", "forks_of"])]
    interrupted: bool,
    /// Maximum number of rows.
    #[arg(long, default_value_t = 1_000, value_name = "N")]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    limit: usize,
}

pub async fn run(global: &GlobalArgs, args: RepoCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        RepoSubcommand::Import(args) => import::run(global, args).await,
        RepoSubcommand::Create { name, replicas, object_format, labels, change } => {
            let labels = import::parse_labels(&labels)?;
            import::create(global, &name, object_format, replicas, labels, &change).await
        }
        RepoSubcommand::Fork(args) => fork::create(global, args).await,
        RepoSubcommand::List(args) if args.behind => behind::list(global, args.limit).await,
        RepoSubcommand::List(args) if args.interrupted => {
            interrupted::list(global, args.limit).await
        }
        RepoSubcommand::List(args) => list(global, args).await,
        RepoSubcommand::Remove { name, yes, change } => remove(global, &name, yes, change).await,
        RepoSubcommand::Abandon { id, yes, change } => {
            interrupted::abandon(global, id, yes, change).await
        }
        RepoSubcommand::Adopt { name, fileserver: None, new_name, change, .. } => {
            interrupted::adopt(global, &name, new_name, change).await
        }
        RepoSubcommand::Adopt { name, fileserver: Some(fileserver), yes, change, .. } => {
            adopt(global, &name, fileserver, yes, change).await
        }
        RepoSubcommand::Undelete { name, new_name, change } => {
            undelete(global, &name, new_name, change).await
        }
        RepoSubcommand::Rename { name, new_name, change } => {
            rename(global, &name, new_name, change).await
        }
        RepoSubcommand::Show { name } => show(global, &name).await,
        RepoSubcommand::Log(args) => push_log::log(global, args).await,
        RepoSubcommand::Undo(args) => push_log::undo(global, args).await,
        RepoSubcommand::Scrub(args) => scrub::run(global, args).await,
        RepoSubcommand::PurgeUnreachable(args) => purge::run(global, args).await,
        RepoSubcommand::PurgeLfs(args) => purge::run_lfs(global, args).await,
        RepoSubcommand::Set(args) => set::repository(global, args).await,
        RepoSubcommand::Routing(command) => route::run(global, command).await,
        RepoSubcommand::Label(args) => label::run(global, LabelRepositories, args).await,
    }
}

async fn list(global: &GlobalArgs, args: ListArgs) -> anyhow::Result<Exit> {
    let ListArgs { under_replicated, removed, limit, .. } = args;
    let client = &ApiClient::new(global)?;
    let parent = args.forks_of.as_deref();
    let fetch = |after: Option<String>, wanted: i64| async move {
        let after = after.unwrap_or_default();
        let limit = Some(wanted.min(PAGE_SIZE));
        if let Some(parent) = parent {
            return client.call_with(ListForks::new(parent), &PageQuery { after, limit }).await;
        }
        let query = RepositoryQuery { after, limit, under_replicated, removed };
        client.call_with(ListRepositories, &query).await
    };
    let all: RepositoryList = pages::collect(limit, fetch).await?;

    output::print_value(global.output, &all, || {
        if removed { removed_table(&all.repositories) } else { table(&all.repositories) }
    })?;
    if all.next.is_some() {
        eprintln!("more repositories exist; raise --limit to show them");
    }
    Ok(if under_replicated && !all.repositories.is_empty() { Exit::Open } else { Exit::Done })
}

fn table(rows: &[RepositorySummary]) -> String {
    let columns = ["ID", "NAME", "TARGET", "COUNTABLE", "HEALTHY", "VERSION", "SIZE"];
    output::table(&columns, rows.iter().map(table_row))
}

fn table_row(row: &RepositorySummary) -> Vec<String> {
    vec![
        row.id.to_string(),
        row.name.clone(),
        row.replication_factor.to_string(),
        row.countable.to_string(),
        row.healthy.to_string(),
        row.version.to_string(),
        format_rounded_size(row.bytes),
    ]
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let repository = ApiClient::new(global)?.call(GetRepository::new(name)).await?;
    output::print_value(global.output, &repository, || render(&repository))?;
    Ok(Exit::Done)
}

pub fn render(repository: &RepositoryDetails) -> String {
    let now = clock::now();

    let removal = repository
        .removed_at
        .map_or_else(String::new, |at| format!(", removed {}", format_timestamp(at, now)));
    let mut text = format!("{} (repository {}{removal})\n", repository.name, repository.id);
    for url in [&repository.clone_url, &repository.ssh_url].into_iter().flatten() {
        let _ = writeln!(text, "{url}");
    }
    if !repository.labels.is_empty() {
        let _ = writeln!(text, "labels {}", repository.labels);
    }
    text.push_str(&fork::render(repository));
    text.extend(repository.mirror.as_ref().map(mirror::render));

    let _ = writeln!(
        text,
        "target {}; {}, write quorum {}; version {}; checksum {}",
        format_count(repository.replication_factor, "replica"),
        format_count(repository.voter_count, "voter"),
        quorum(repository.voter_count),
        repository.version,
        repository.checksum.as_deref().unwrap_or("-")
    );
    let _ = writeln!(
        text,
        "created {}; pushed {}; read {}",
        format_optional_timestamp(repository.created_at, now),
        format_optional_timestamp(repository.last_pushed_at, now),
        format_optional_timestamp(repository.last_read_at, now)
    );
    text.extend(repository.backup.as_ref().map(|backup| format_backup(backup, now)));
    if let Some(reason) = &repository.push_wait_reason {
        let _ = writeln!(text, "pushes are blocked: {reason}");
    }
    text.extend(format_lfs_gaps(repository).map(|line| line + "\n"));

    let _ = write!(text, "\n{}", replica_table(repository, now));
    text + &quarantine_table(&repository.quarantined, now)
}

/// Returns a line for each replica that lacks LFS objects.
pub(super) fn format_lfs_gaps(repository: &RepositoryDetails) -> impl Iterator<Item = String> {
    repository.replicas.iter().filter_map(|replica| {
        let missing = format_count(replica.missing_lfs_objects?, "LFS object");
        Some(format!("{} lacks {missing}", replica.fileserver))
    })
}

fn replica_table(repository: &RepositoryDetails, now: Timestamp) -> String {
    let rows = repository.replicas.iter().map(|replica| {
        vec![
            replica.fileserver.clone(),
            replica.rack.clone(),
            replica.state.to_string(),
            replica.health().to_owned(),
            replica.checksum.clone().unwrap_or_else(|| "-".into()),
            format_optional_timestamp(replica.verified_at, now),
            scrub::format_status(replica, now),
            replica.path.clone(),
        ]
    });
    let columns =
        ["FILESERVER", "RACK", "STATE", "HEALTH", "CHECKSUM", "VERIFIED", "SCRUBBED", "PATH"];
    output::table(&columns, rows)
}

fn format_backup(backup: &BackupStatus, now: Timestamp) -> String {
    let time =
        |at: Option<Timestamp>| at.map_or_else(|| "never".into(), |at| format_timestamp(at, now));
    let mut verification = match (&backup.error, &backup.verified_point) {
        (Some(error), _) => format!("trial restore failed: {error}"),
        (None, Some(point)) => format!("point {point} verified {}", time(backup.verified_at)),
        (None, None) => "no trial restore yet".to_owned(),
    };
    if backup.verified_point.is_some() && backup.unverified_points > 0 {
        let _ = write!(verification, ", {} later not yet", backup.unverified_points);
    }
    let due = if backup.due { " (next backup due)" } else { "" };
    format!("backed up {}{due}; {verification}\n", time(backup.backed_up_at))
}

async fn remove(
    global: &GlobalArgs,
    name: &str,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("removing a repository")?;
    let client = ApiClient::new(global)?;
    if !yes && !change.dry_run {
        // The argument may be an ID, but the prompt asks for the name.
        let repository = client.call(GetRepository::new(name)).await?;
        let preview = RemoveRepositoryRequest { reason: reason.clone(), dry_run: true };
        eprintln!("{}", client.call_with(RemoveRepository::new(name), &preview).await?.message);
        confirm_removal(&repository.name, repository.replicas.len())?;
    }

    let request = RemoveRepositoryRequest { reason, dry_run: change.dry_run };
    let changed = client.call_with(RemoveRepository::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

/// Prompts the user to confirm by typing the repository name.
fn confirm_removal(name: &str, replicas: usize) -> anyhow::Result<()> {
    eprint!(
        "This removes {name} and its {}. Type the name to continue: ",
        counted(replicas, "replica")
    );
    std::io::stderr().flush()?;
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    if typed.trim() == name {
        return Ok(());
    }

    let message = format!("the input does not match {name}; nothing was removed");
    Err(CliError::new(Exit::Unsafe, message).hint("pass --yes to skip the confirmation").into())
}

async fn adopt(
    global: &GlobalArgs,
    name: &str,
    from: String,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("adopting a replica")?;
    if !change.dry_run {
        let consequence = format!(
            "the replica on {from} becomes authoritative, regardless of pushes to other replicas"
        );
        confirm_by_name(name, &consequence, yes)?;
    }

    let request = AdoptReplicaRequest { from, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(AdoptReplica::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

async fn undelete(
    global: &GlobalArgs,
    name: &str,
    new_name: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = UndeleteRepositoryRequest {
        name: new_name,
        reason: change.reason,
        dry_run: change.dry_run,
    };
    let changed =
        ApiClient::new(global)?.call_with(UndeleteRepository::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

async fn rename(
    global: &GlobalArgs,
    name: &str,
    new_name: String,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request =
        RenameRepositoryRequest { name: new_name, reason: change.reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(RenameRepository::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

fn removed_table(rows: &[RepositorySummary]) -> String {
    let now = clock::now();
    let cells = rows.iter().map(|row| {
        vec![
            row.id.to_string(),
            row.name.clone(),
            format_optional_timestamp(row.removed_at, now),
            format_rounded_size(row.bytes),
        ]
    });
    output::table(&["ID", "NAME", "REMOVED", "SIZE"], cells)
}

/// Renders quarantined replicas as a table, or an empty string if there are none.
fn quarantine_table(replicas: &[QuarantinedReplicaDetails], now: Timestamp) -> String {
    if replicas.is_empty() {
        return String::new();
    }
    let rows = replicas.iter().map(|replica| {
        vec![
            replica.fileserver.clone(),
            format_timestamp(replica.since, now),
            format_rounded_size(replica.bytes),
            replica.path.clone(),
            replica.reason.clone(),
        ]
    });
    let columns = ["QUARANTINED ON", "SINCE", "SIZE", "PATH", "REASON"];
    format!("\n{}", output::table(&columns, rows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn replica_on_offline_fileserver_is_not_shown_as_healthy() {
        let replica = |name: &str, excluded_reason: Option<&str>| {
            json!({
                "fileserver": name, "rack": "r", "excluded_reason": excluded_reason, "path": "p",
                "state": "live", "in_sync": true, "scrub_pending": false,
            })
        };
        let repository = json!({
            "id": 1, "name": "a", "labels": {}, "replication_factor": 2, "voter_count": 2,
            "version": 1, "replicas": [replica("fs-1", Some("offline")), replica("fs-2", None)],
        });
        let text = super::render(&serde_json::from_value(repository).unwrap());
        let rows = text.lines().filter(|line| line.trim_start().starts_with("fs-"));
        let health: Vec<_> = rows.filter_map(|row| row.split_whitespace().nth(3)).collect();
        assert_eq!(health, ["offline", "healthy"], "{text}");
    }

    #[test]
    fn replica_that_lacks_lfs_objects_is_named() {
        let replica = |name: &str, missing: Option<i64>| {
            json!({
                "fileserver": name, "rack": "r", "missing_lfs_objects": missing, "path": "p",
                "state": "live", "in_sync": true, "scrub_pending": false,
            })
        };
        let repository = json!({
            "id": 1, "name": "a", "labels": {}, "replication_factor": 2, "voter_count": 2,
            "version": 1, "replicas": [replica("fs-1", None), replica("fs-2", Some(3))],
        });
        let text = super::render(&serde_json::from_value(repository).unwrap());
        let lines: Vec<_> = text.lines().filter(|line| line.contains("LFS")).collect();
        assert_eq!(lines, ["fs-2 lacks 3 LFS objects"]);
    }
}
