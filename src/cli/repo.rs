//! `trued repo`: lists, shows and updates repositories. Importing is in a separate module.

use std::io::Write as _;

use trued_api_types::{
    AdoptReplicaRequest, ChangeResponse, DefaultReplicationFactor, QuarantinedReplicaDetails,
    RemoveRepositoryRequest, RenameRepositoryRequest, RepositoryDetails, RepositoryList,
    RepositorySummary, SetHeadRequest, SetReplicationFactorRequest, UndeleteRepositoryRequest,
};
use trued_model::Timestamp;
use trued_model::fleet::quorum;
use trued_model::humanize::format_count;
use trued_runtime::clock;

use super::args::{ChangeArgs, GlobalArgs, RepoCommand, RepoSubcommand};
use super::client::ApiClient;
use super::failure::Exit;
use super::output::{self, format_optional_timestamp, format_timestamp, size};
use super::{import, label};
use crate::confirm::confirm_by_name;
use crate::failure::CliError;
use crate::output::counted;

mod behind;
mod purge;
mod push_log;
mod scrub;

/// Repositories per API request.
const PAGE_SIZE: usize = 500;

/// Runs `trued repo`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: RepoCommand) -> anyhow::Result<Exit> {
    match args.verb {
        RepoSubcommand::Import(args) => import::run(global, args).await,
        RepoSubcommand::Create { name, replicas, object_format, change } => {
            import::create(global, &name, object_format, replicas, &change).await
        }
        RepoSubcommand::List { behind: true, limit, .. } => behind::list(global, limit).await,
        RepoSubcommand::List { under_replicated, removed, limit, .. } => {
            list(global, under_replicated, removed, limit).await
        }
        RepoSubcommand::Remove { name, yes, change } => remove(global, &name, yes, change).await,
        RepoSubcommand::Adopt { name, fileserver, yes, change } => {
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
        RepoSubcommand::Scrub { name, wait, timeout, change } => {
            scrub::run(global, &name, wait, timeout.as_deref(), change).await
        }
        RepoSubcommand::PurgeUnreachable(args) => purge::run(global, args).await,
        RepoSubcommand::PurgeLfs(args) => purge::run_lfs(global, args).await,
        RepoSubcommand::SetHead { name, branch, change } => {
            set_head(global, &name, branch, change).await
        }
        RepoSubcommand::SetReplicas { name, replicas: replication_factor, change } => {
            set_replicas(global, &name, replication_factor, change).await
        }
        RepoSubcommand::DefaultReplicas { replicas, change } => {
            default_replicas(global, replicas, change).await
        }
        RepoSubcommand::Label(args) => label::run(global, "repositories", args).await,
    }
}

async fn list(
    global: &GlobalArgs,
    under_replicated: bool,
    removed: bool,
    limit: usize,
) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let mut all = RepositoryList { repositories: Vec::new(), next: Some(String::new()) };
    while let Some(after) = all.next.take_if(|_| all.repositories.len() < limit) {
        let page = PAGE_SIZE.min(limit - all.repositories.len());
        let query = [
            ("after", after),
            ("limit", page.to_string()),
            ("under_replicated", under_replicated.to_string()),
            ("removed", removed.to_string()),
        ];
        let page: RepositoryList = client.get(&["repositories"], &query).await?;
        all.repositories.extend(page.repositories);
        all.next = page.next;
    }
    output::print_value(global.output, &all, || {
        if removed {
            return removed_table(&all.repositories);
        }
        let columns = ["ID", "NAME", "TARGET", "COUNTABLE", "HEALTHY", "VERSION", "SIZE"];
        output::table(&columns, all.repositories.iter().map(table_row))
    })?;
    if all.next.is_some() {
        eprintln!("more repositories exist; raise --limit to show them");
    }
    Ok(if under_replicated && !all.repositories.is_empty() { Exit::Open } else { Exit::Done })
}

fn table_row(row: &RepositorySummary) -> Vec<String> {
    vec![
        row.id.to_string(),
        row.name.clone(),
        row.replication_factor.to_string(),
        row.countable.to_string(),
        row.healthy.to_string(),
        row.version.to_string(),
        size(row.bytes),
    ]
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let repository: RepositoryDetails =
        ApiClient::new(global)?.get(&["repositories", name], &[]).await?;
    output::print_value(global.output, &repository, || render(&repository))?;
    Ok(Exit::Done)
}

/// Renders a repository and its replicas as text.
#[must_use]
pub fn render(repository: &RepositoryDetails) -> String {
    let now = clock::now();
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
    let backup = repository.backup.as_ref().map(|backup| format_backup(backup, now));
    let labels = if repository.labels.is_empty() {
        String::new()
    } else {
        format!("labels {}\n", repository.labels)
    };
    let mirror = repository.mirror.as_ref().map_or_else(String::new, super::mirror::render);
    format!(
        "{} (repository {}{})\n{}{labels}{mirror}target {}; {}, write quorum {}; version {}; \
         checksum {}\n{}{}\n{}{}",
        repository.name,
        repository.id,
        repository
            .removed_at
            .map_or_else(String::new, |at| format!(", removed {}", format_timestamp(at, now))),
        [&repository.clone_url, &repository.ssh_url]
            .into_iter()
            .flatten()
            .fold(String::new(), |lines, url| lines + url + "\n"),
        format_count(repository.replication_factor, "replica"),
        format_count(repository.voter_count, "voter"),
        quorum(repository.voter_count),
        repository.version,
        repository.checksum.as_deref().unwrap_or("-"),
        backup.unwrap_or_default(),
        repository
            .push_wait_reason
            .as_ref()
            .map_or_else(String::new, |reason| format!("pushes are blocked: {reason}\n")),
        output::table(&columns, rows),
        quarantine_table(&repository.quarantined, now),
    )
}

fn format_backup(backup: &trued_api_types::BackupStatus, now: Timestamp) -> String {
    let time =
        |at: Option<Timestamp>| at.map_or_else(|| "never".into(), |at| format_timestamp(at, now));
    let verification = match &backup.error {
        Some(error) => format!("trial restore failed: {error}"),
        None => format!("verified {}", time(backup.verified_at)),
    };
    let due = if backup.due { " (next backup due)" } else { "" };
    format!("backed up {}{due}; {verification}\n", time(backup.backed_up_at))
}

async fn set_head(
    global: &GlobalArgs,
    name: &str,
    branch: String,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetHeadRequest { branch, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.put(&["repositories", name, "head"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn set_replicas(
    global: &GlobalArgs,
    name: &str,
    replication_factor: u32,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetReplicationFactorRequest {
        replication_factor,
        reason: change.reason,
        dry_run: change.dry_run,
    };
    let changed: ChangeResponse = ApiClient::new(global)?
        .put(&["repositories", name, "replication-factor"], &request)
        .await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn default_replicas(
    global: &GlobalArgs,
    replication_factor: Option<u32>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let (client, path) = (ApiClient::new(global)?, ["default-replication-factor"]);
    let Some(replication_factor) = replication_factor else {
        let default: DefaultReplicationFactor = client.get(&path, &[]).await?;
        output::print_value(global.output, &default, || default.replication_factor.to_string())?;
        return Ok(Exit::Done);
    };
    let request = SetReplicationFactorRequest {
        replication_factor,
        reason: change.reason,
        dry_run: change.dry_run,
    };
    print_response(global, &client.put(&path, &request).await?)
}

async fn remove(
    global: &GlobalArgs,
    name: &str,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let Some(reason) = change.reason.filter(|reason| !reason.trim().is_empty()) else {
        return Err(CliError::missing_reason("removing a repository requires --reason").into());
    };
    let client = ApiClient::new(global)?;
    if !yes && !change.dry_run {
        let repository: RepositoryDetails = client.get(&["repositories", name], &[]).await?;
        confirm_removal(&repository.name, repository.replicas.len())?;
    }
    let request = RemoveRepositoryRequest { reason, dry_run: change.dry_run };
    let changed: ChangeResponse = client.post(&["repositories", name, "remove"], &request).await?;
    print_response(global, &changed)
}

/// Prompts the user to confirm by typing the repository name.
fn confirm_removal(name: &str, replicas: usize) -> anyhow::Result<()> {
    eprint!(
        "This removes {name} and its {}. Type the name to continue: ",
        counted(replicas as u64, "replica")
    );
    std::io::stderr().flush()?;
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    if typed.trim() == name {
        return Ok(());
    }
    Err(CliError::new(
        Exit::Unsafe,
        format!("the input does not match {name}; nothing was removed"),
    )
    .hint("pass --yes to skip the confirmation")
    .into())
}

async fn adopt(
    global: &GlobalArgs,
    name: &str,
    from: String,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let Some(reason) = change.reason.filter(|reason| !reason.trim().is_empty()) else {
        return Err(CliError::missing_reason("adopting a replica requires --reason").into());
    };
    if !change.dry_run {
        let consequence = format!(
            "the replica on {from} becomes authoritative, regardless of pushes to other replicas"
        );
        confirm_by_name(name, &consequence, yes)?;
    }
    let request = AdoptReplicaRequest { from, reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["repositories", name, "adopt"], &request).await?;
    print_response(global, &changed)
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
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["repositories", name, "undelete"], &request).await?;
    print_response(global, &changed)
}

async fn rename(
    global: &GlobalArgs,
    name: &str,
    new_name: String,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request =
        RenameRepositoryRequest { name: new_name, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.put(&["repositories", name, "name"], &request).await?;
    print_response(global, &changed)
}

fn print_response(global: &GlobalArgs, changed: &ChangeResponse) -> anyhow::Result<Exit> {
    output::print_value(global.output, changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Renders removed repositories as a table.
fn removed_table(rows: &[RepositorySummary]) -> String {
    let now = clock::now();
    let cells = rows.iter().map(|row| {
        vec![
            row.id.to_string(),
            row.name.clone(),
            format_optional_timestamp(row.removed_at, now),
            size(row.bytes),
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
            size(replica.bytes),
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
}
