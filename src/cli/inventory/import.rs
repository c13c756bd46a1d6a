//! `trued inventory import`: rebuilds database rows from the replicas on disk.

use super::reconcile::{RestoreDecision, decide};
use super::walk::{self, DiskCursor, ScanTarget};
use super::{InventoryArgs, InventoryContext};
use crate::args::GlobalArgs;
use crate::failure::{Exit, CliError};
use crate::{credentials, output};
use trued_db::audit::{self, AuditEvent as Audited};
use trued_db::fleet::FleetIdentity;
use trued_db::rebuild::{self, RestoredRepository};
use trued_db::{fileservers, fleet, components, repositories};
use trued_model::grant::{Endpoint, Component, Role};
use trued_model::id::RepositoryId;
use serde::Serialize;
use std::path::Path;

/// Repositories per transaction.
const BATCH_SIZE: usize = 200;
/// Maximum number of conflicts in the report.
const MAX_LISTED_CONFLICTS: usize = 10_000;

/// The rows that were created, or would be in a dry run.
#[derive(Debug, Default, Serialize)]
struct InventoryImportReport {
    /// Whether this was a dry run.
    dry_run: bool,
    /// Fileservers that were scanned.
    fileservers: Vec<String>,
    /// Number of repositories created.
    repositories: u64,
    /// Number of replicas created.
    replicas: u64,
    /// Number of created replicas that are in sync.
    in_sync: u64,
    /// Number of repositories that were already in the database.
    known: u64,
    /// Highest repository ID on any disk.
    highest: i64,
    /// Inconsistencies that were found.
    conflicts: Vec<Conflict>,
    /// Whether the list of conflicts was truncated.
    more_conflicts: bool,
}

#[derive(Debug, Serialize)]
struct Conflict {
    repository: i64,
    name: String,
    message: String,
}

pub(super) async fn run(
    global: &GlobalArgs,
    args: &InventoryArgs,
    key_from: Option<&Path>,
    dry_run: bool,
) -> anyhow::Result<Exit> {
    let context = InventoryContext::open(global, args, true).await?;
    ensure_same_fleet(&context, key_from).await?;
    let resolve_targets = resolve_targets(&context, &args.fileservers).await?;
    let mut report = InventoryImportReport {
        dry_run,
        fileservers: resolve_targets.iter().map(|target| target.endpoint.name.clone()).collect(),
        ..InventoryImportReport::default()
    };
    let mut disks: Vec<DiskCursor> = resolve_targets.into_iter().map(DiskCursor::new).collect();
    let mut batch = Vec::new();
    while let Some(replicas) = walk::next(&context.agents, &mut disks).await? {
        let Some(id) = replicas.first().map(|(_, _, on_disk)| on_disk.repository) else { break };
        batch.push((id, decide(id, &replicas)));
        if batch.len() == BATCH_SIZE {
            write_batch(&context, std::mem::take(&mut batch), &mut report).await?;
        }
    }
    write_batch(&context, batch, &mut report).await?;
    let highest = disks.iter().map(|disk| disk.highest).max().unwrap_or(RepositoryId(0));
    report.highest = highest.0;
    if !dry_run {
        rebuild::reserve_ids_through(&context.db, highest).await?;
        let detail = serde_json::json!({ "repositories": report.repositories, "copies": report.replicas });
        let audit_entry = Audited { actor: "local", action: "inventory.import", subject: "fleet", reason: None, detail };
        audit::append(&context.db, &audit_entry).await?;
    }
    output::print_value(global.output, &report, || render(&report))?;
    context.db.close().await;
    Ok(Exit::Done)
}

/// Checks that the database belongs to the controller's fleet, and initializes an empty database
/// for that fleet.
async fn ensure_same_fleet(context: &InventoryContext, key_from: Option<&Path>) -> anyhow::Result<()> {
    let credentials = &context.controller;
    let key = match key_from {
        Some(path) => credentials::read(path, Role::Agent)?.checksum_key,
        None => credentials.checksum_key.clone(),
    };
    let found = match (fleet::find(&context.db).await?, key) {
        (Some(found), _) => found,
        (None, Some(checksum_key)) => {
            fleet::ensure(&context.db, &FleetIdentity { fleet_id: credentials.fleet.clone(), checksum_key }).await?
        }
        (None, None) => {
            return Err(CliError::usage(
                "the database is empty and the fleet's checksum key is unknown",
            )
            .hint("pass an agent's credentials file with --key-from")
            .into());
        }
    };
    if found.fleet_id != credentials.fleet {
        return Err(CliError::new(
            Exit::Unsafe,
            format!("the database belongs to fleet {}, but the controller to fleet {}", found.fleet_id, credentials.fleet),
        )
        .hint("import into an empty database")
        .into());
    }
    Ok(components::add(&context.db, &credentials.component).await?)
}

/// Resolves the fileservers to scan. Registers unknown ones, along with the components that their
/// agents trust.
async fn resolve_targets(context: &InventoryContext, named: &[String]) -> anyhow::Result<Vec<ScanTarget>> {
    let mut selected = Vec::new();
    for entry in named {
        let Some((name, target)) = entry.split_once('=') else {
            selected.push(entry.clone());
            continue;
        };
        let Some((rack, url)) = target.split_once('@') else {
            return Err(CliError::usage(format!("{entry:?} is not in the form NAME=RACK@URL")).into());
        };
        let endpoint = Endpoint { name: name.to_owned(), url: url.to_owned() };
        let trusted = context.agents.components(&endpoint).await;
        let trusted = trusted.map_err(|error| CliError::new(Exit::Unreachable, error.to_string()))?;
        let agent = trusted.components.iter().find(|component| component.role == Role::Agent && component.name == name);
        let agent = agent
            .ok_or_else(|| CliError::usage(format!("the agent at {url} does not know fileserver {name}")))?;
        let id = fileservers::add(&context.db, name, rack, url, agent).await?;
        // The whole disk is about to be scanned, so mark it countable now. Otherwise its replicas
        // would appear missing and be re-replicated before a controller checks it.
        fileservers::mark_countable(&context.db, id).await?;
        for component in &trusted.components {
            restore_component(context, component).await?;
        }
        selected.push(name.to_owned());
    }
    let resolve_targets = context.fileservers(&selected).await?;
    if resolve_targets.is_empty() {
        return Err(CliError::usage("the database has no fileservers")
            .hint("specify each with --fileserver NAME=RACK@URL")
            .into());
    }
    Ok(resolve_targets)
}

/// Restores a component and its key. Agents are skipped, because they are added with their
/// fileserver.
async fn restore_component(context: &InventoryContext, component: &Component) -> anyhow::Result<()> {
    if component.role != Role::Agent {
        components::add(&context.db, component).await?;
    }
    Ok(())
}

async fn write_batch(context: &InventoryContext, batch: Vec<(RepositoryId, RestoreDecision)>, report: &mut InventoryImportReport) -> anyhow::Result<()> {
    let restored: Vec<RestoredRepository> = batch.iter().filter_map(|(_, entry)| entry.restored.clone()).collect();
    let rebuilt = rebuild::restore(&context.db, &restored, report.dry_run).await?;
    let ids: Vec<_> = batch.iter().map(|(id, _)| *id).collect();
    let rows = repositories::by_ids(&context.db, &ids).await?;
    for (id, decision) in batch {
        let name = decision.restored.as_ref().map(|entry| entry.name.clone()).unwrap_or_default();
        let mut conflicts = decision.conflicts;
        if let Some(entry) = decision.restored.filter(|_| rebuilt.created.contains(&id)) {
            report.repositories += 1;
            report.replicas += entry.replicas.len() as u64;
            report.in_sync += entry.replicas.iter().filter(|replica| replica.in_sync).count() as u64;
        } else {
            report.known += 1;
            conflicts.clear();
            let row = rows.iter().find(|row| row.id == id);
            if row.is_none() && repositories::import(&context.db, id).await?.is_some() {
                conflicts
                    .push("has an unfinished import; run the same import again to resume it".to_owned());
            }
            let removed_on_disk = restored.iter().any(|entry| entry.id == id && entry.removed);
            if removed_on_disk && row.is_some_and(|row| row.removed_at.is_none()) {
                conflicts.push(
                    "is marked as removed on disk but live in the database; run `trued repo remove` again"
                        .to_owned(),
                );
            }
            let newest = restored.iter().find(|entry| entry.id == id).map_or(0, |entry| entry.version);
            if let Some(row) = row.filter(|row| row.version < newest) {
                conflicts.push(format!(
                    "HISTORY_LOST: the database has version {}, but a disk has {newest}; the row is unchanged",
                    row.version
                ));
            }
        }
        if let Some((_, other)) = rebuilt.renamed.iter().find(|(entry, _)| *entry == id) {
            conflicts.push(format!("its name is taken by another repository; restored as {other}"));
        }
        for description in conflicts {
            report.more_conflicts |= report.conflicts.len() >= MAX_LISTED_CONFLICTS;
            if report.conflicts.len() < MAX_LISTED_CONFLICTS {
                report.conflicts.push(Conflict { repository: id.0, name: name.clone(), message: description });
            }
        }
    }
    Ok(())
}

fn render(report: &InventoryImportReport) -> String {
    let verb = if report.dry_run { "would be restored" } else { "made" };
    let mut lines = vec![
        format!("FILESERVERS  {} scanned: {}", report.fileservers.len(), report.fileservers.join(", ")),
        format!(
            "REPOSITORIES {} {verb}, {} already known; IDs up to {} will not be reused",
            report.repositories, report.known, report.highest
        ),
        format!("REPLICAS     {} {verb}, {} of them in sync", report.replicas, report.in_sync),
    ];
    if !report.conflicts.is_empty() {
        let rows = report
            .conflicts
            .iter()
            .map(|entry| vec![entry.repository.to_string(), entry.name.clone(), entry.message.clone()]);
        lines.push(String::new());
        lines.push(output::table(&["REPOSITORY", "NAME", "CONFLICT"], rows));
    }
    if report.more_conflicts {
        lines.push(format!("only the first {MAX_LISTED_CONFLICTS} conflicts are listed"));
    }
    lines.join("\n")
}
