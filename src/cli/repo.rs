//! `trued repo`: lists, shows and updates repositories. Importing is in a separate module.

use super::args::{ChangeArgs, GlobalArgs, RepoCommand, RepoSubcommand};
use super::client::ApiClient;
use super::failure::Exit;
use super::import;
use super::output::{self, format_timestamp, format_optional_timestamp, size, yes_no};
use trued_runtime::clock;
use trued_api::types::{ChangeResponse, RepositoryList, RepositorySummary, RepositoryDetails, SetHeadRequest, SetReplicationFactorRequest};
use trued_model::humanize::format_count;
use trued_model::fleet::quorum;

mod lifecycle;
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
        RepoSubcommand::List { under_replicated, removed, limit } => list(global, under_replicated, removed, limit).await,
        RepoSubcommand::Remove { name, yes, change } => lifecycle::remove(global, &name, yes, change).await,
        RepoSubcommand::Adopt { name, from, yes, change } => {
            lifecycle::adopt(global, &name, from, yes, change).await
        }
        RepoSubcommand::Undelete { name, new_name, change } => {
            lifecycle::undelete(global, &name, new_name, change).await
        }
        RepoSubcommand::Rename { name, new_name, change } => {
            lifecycle::rename(global, &name, new_name, change).await
        }
        RepoSubcommand::Show { name } => show(global, &name).await,
        RepoSubcommand::Scrub { name, wait, timeout, change } => {
            scrub::run(global, &name, wait, timeout.as_deref(), change).await
        }
        RepoSubcommand::SetHead { name, branch, change } => set_head(global, &name, branch, change).await,
        RepoSubcommand::SetReplicas { name, replicas: replication_factor, change } => set_replicas(global, &name, replication_factor, change).await,
    }
}

async fn list(global: &GlobalArgs, under_replicated: bool, removed: bool, limit: usize) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let mut all = RepositoryList { repositories: Vec::new(), next: Some(String::new()) };
    while let Some(after) = all.next.take_if(|_| all.repositories.len() < limit) {
        let page = PAGE_SIZE.min(limit - all.repositories.len());
        let query = [
            ("after", after),
            ("limit", page.to_string()),
            ("behind", under_replicated.to_string()),
            ("removed", removed.to_string()),
        ];
        let page: RepositoryList = client.get(&["repositories"], &query).await?;
        all.repositories.extend(page.repositories);
        all.next = page.next;
    }
    output::print_value(global.output, &all, || {
        if removed {
            return lifecycle::table(&all.repositories);
        }
        let columns = ["ID", "NAME", "WANTED", "COUNTABLE", "GOOD", "VERSION", "SIZE"];
        output::table(&columns, all.repositories.iter().map(cells))
    })?;
    if all.next.is_some() {
        eprintln!("more repositories exist; raise --limit to show them");
    }
    Ok(if under_replicated && !all.repositories.is_empty() { Exit::Open } else { Exit::Done })
}

fn cells(row: &RepositorySummary) -> Vec<String> {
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
    let repository: RepositoryDetails = ApiClient::new(global)?.get(&["repositories", name], &[]).await?;
    output::print_value(global.output, &repository, || render(&repository))?;
    Ok(Exit::Done)
}

/// Renders a repository and its replicas as text.
#[must_use]
pub fn render(repository: &RepositoryDetails) -> String {
    let now = clock::now();
    let rows = repository.replicas.iter().map(|replica| {
        vec![
            match &replica.excluded_reason {
                Some(why) => format!("{} ({why})", replica.fileserver),
                None => replica.fileserver.clone(),
            },
            replica.rack.clone(),
            replica.state.to_string(),
            yes_no(replica.in_sync).to_owned(),
            replica.checksum.clone().unwrap_or_else(|| "-".into()),
            format_optional_timestamp(replica.verified_at, now),
            scrub::status(replica, now),
            replica.path.clone(),
        ]
    });
    let columns = ["FILESERVER", "RACK", "STATE", "IN SYNC", "CHECKSUM", "VERIFIED", "SCRUBBED", "PATH"];
    format!(
        "{} (repository {}{})\n{}target {}; {}, write quorum {}; version {}; checksum {}\n{}\n{}{}",
        repository.name,
        repository.id,
        repository.removed_at.map_or_else(String::new, |at| format!(", removed {}", format_timestamp(at, now))),
        repository.clone_url.as_ref().map_or_else(String::new, |url| format!("{url}\n")),
        format_count(repository.replication_factor, "copy"),
        format_count(repository.voter_count, "seat"),
        quorum(repository.voter_count),
        repository.version,
        repository.checksum.as_deref().unwrap_or("-"),
        repository.push_wait_reason.as_ref().map_or_else(String::new, |why| format!("pushes are blocked: {why}\n")),
        output::table(&columns, rows),
        lifecycle::quarantine_table(&repository.quarantined, now),
    )
}

async fn set_head(global: &GlobalArgs, name: &str, branch: String, change: ChangeArgs) -> anyhow::Result<Exit> {
    let request = SetHeadRequest { branch, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.put(&["repositories", name, "head"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn set_replicas(global: &GlobalArgs, name: &str, replication_factor: u32, change: ChangeArgs) -> anyhow::Result<Exit> {
    let request = SetReplicationFactorRequest { replication_factor, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.put(&["repositories", name, "wanted"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}
