//! `trued repo remove`, `undelete`, `rename` and `adopt`.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::{Exit, CliError};
use crate::output::{self, counted, format_timestamp, format_optional_timestamp, size};
use trued_runtime::clock;
use trued_api::types::{
    AdoptReplicaRequest, ChangeResponse, QuarantinedReplicaDetails, RemoveRepositoryRequest, RenameRepositoryRequest, RepositorySummary, RepositoryDetails,
    UndeleteRepositoryRequest,
};
use trued_model::Millis;
use std::io::Write as _;

pub(super) async fn remove(global: &GlobalArgs, name: &str, yes: bool, change: ChangeArgs) -> anyhow::Result<Exit> {
    let Some(reason) = change.reason.filter(|reason| !reason.trim().is_empty()) else {
        return Err(CliError::missing_reason("removing a repository requires --reason").into());
    };
    let client = ApiClient::new(global)?;
    if !yes && !change.dry_run {
        let repository: RepositoryDetails = client.get(&["repositories", name], &[]).await?;
        confirm(&repository.name, repository.replicas.len())?;
    }
    let request = RemoveRepositoryRequest { reason, dry_run: change.dry_run };
    let changed: ChangeResponse = client.post(&["repositories", name, "remove"], &request).await?;
    print_response(global, &changed)
}

/// Prompts the user to confirm by typing the repository name.
fn confirm(name: &str, replicas: usize) -> anyhow::Result<()> {
    eprint!("This removes {name} and its {}. Type the name to continue: ", counted(replicas as u64, "copy"));
    std::io::stderr().flush()?;
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    if typed.trim() == name {
        return Ok(());
    }
    Err(CliError::new(Exit::Unsafe, format!("the input does not match {name}; nothing was removed"))
        .hint("pass --yes to skip the confirmation")
        .into())
}

pub(super) async fn adopt(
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
        let consequence = format!("the replica on {from} becomes authoritative, regardless of pushes to other replicas");
        confirm_by_name(name, &consequence, yes)?;
    }
    let request = AdoptReplicaRequest { from, reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.post(&["repositories", name, "adopt"], &request).await?;
    print_response(global, &changed)
}

pub(super) async fn undelete(
    global: &GlobalArgs,
    name: &str,
    new_name: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = UndeleteRepositoryRequest { name: new_name, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.post(&["repositories", name, "undelete"], &request).await?;
    print_response(global, &changed)
}

pub(super) async fn rename(
    global: &GlobalArgs,
    name: &str,
    new_name: String,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = RenameRepositoryRequest { name: new_name, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse = ApiClient::new(global)?.put(&["repositories", name, "name"], &request).await?;
    print_response(global, &changed)
}

fn print_response(global: &GlobalArgs, changed: &ChangeResponse) -> anyhow::Result<Exit> {
    output::print_value(global.output, changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Renders removed repositories as a table.
pub(super) fn table(rows: &[RepositorySummary]) -> String {
    let now = clock::now();
    let cells = rows.iter().map(|row| {
        vec![row.id.to_string(), row.name.clone(), format_optional_timestamp(row.removed_at, now), size(row.bytes)]
    });
    output::table(&["ID", "NAME", "REMOVED", "SIZE"], cells)
}

/// Renders quarantined replicas as a table, or an empty string if there are none.
pub(super) fn quarantine_table(replicas: &[QuarantinedReplicaDetails], now: Millis) -> String {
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
    let columns = ["SET ASIDE ON", "SINCE", "SIZE", "PATH", "WHY"];
    format!("\n{}", output::table(&columns, rows))
}
