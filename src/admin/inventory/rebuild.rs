//! Rebuilds database rows from the replicas on disk.

use super::reconcile::{RestoreDecision, decide};
use super::{DiskCursor, InventoryContext, ScanTarget, next_repository};
use crate::AdminError;
use crate::fileservers::normalize_url;
use serde::Serialize;
use std::collections::HashMap;
use trued_db::audit::{self, AuditEvent};
use trued_db::fleet::FleetIdentity;
use trued_db::rebuild::{self, RestoredRepository};
use trued_db::{components, fileservers, fleet, repositories};
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Component, Credentials, Endpoint, Role};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;

/// Repositories per transaction.
const BATCH_SIZE: usize = 200;
/// Maximum number of conflicts in the report.
pub const MAX_LISTED_CONFLICTS: usize = 10_000;

/// The rows that were created, or would be in a dry run.
#[derive(Debug, Default, Serialize)]
pub struct InventoryImportReport {
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// Fileservers that were scanned.
    pub fileservers: Vec<String>,
    /// Number of repositories created.
    pub repositories: u64,
    /// Number of replicas created.
    pub replicas: u64,
    /// Number of created replicas that are in sync.
    pub in_sync: u64,
    /// Number of repositories that were already in the database.
    pub known: u64,
    /// Highest repository ID on any disk.
    pub highest: i64,
    /// Inconsistencies that were found.
    pub conflicts: Vec<Conflict>,
    /// Whether the list of conflicts was truncated.
    pub more_conflicts: bool,
}

/// An inconsistency between the replicas of a repository, or between them and the database.
#[derive(Debug, Serialize)]
pub struct Conflict {
    /// Repository ID.
    pub repository: i64,
    /// Repository name, or empty if it is unknown.
    pub name: String,
    /// Description of the inconsistency.
    pub message: String,
}

/// Restores the repositories on `fileservers`, each given as `NAME` or `NAME=RACK@URL`, or on all
/// registered fileservers if the list is empty. An empty database needs `key_from`, an agent's
/// credentials, for the fleet's checksum key and the key of at least one agent.
///
/// # Errors
/// Fails if the database belongs to another fleet, or if it or an agent cannot be queried.
pub async fn run(
    context: &InventoryContext,
    fileservers: &[String],
    key_from: Option<&Credentials>,
    dry_run: bool,
) -> anyhow::Result<InventoryImportReport> {
    let checksum_key = key_from.unwrap_or(&context.controller).checksum_key.clone();
    ensure_same_fleet(context, checksum_key).await?;
    let targets = resolve_targets(context, fileservers, key_from).await?;
    let mut report = InventoryImportReport {
        dry_run,
        fileservers: targets.iter().map(|target| target.endpoint.name.clone()).collect(),
        ..InventoryImportReport::default()
    };
    let mut disks: Vec<DiskCursor> = targets.into_iter().map(DiskCursor::new).collect();
    let mut batch = Vec::new();
    while let Some(replicas) = next_repository(&context.agents, &mut disks).await? {
        let Some(id) = replicas.first().map(|(_, _, on_disk)| on_disk.repository) else { break };
        batch.push((id, decide(id, &replicas)));
        if batch.len() == BATCH_SIZE {
            write_batch(context, std::mem::take(&mut batch), &mut report).await?;
        }
    }
    write_batch(context, batch, &mut report).await?;
    let highest = disks.iter().map(|disk| disk.highest).max().unwrap_or(RepositoryId(0));
    report.highest = highest.0;
    if !dry_run {
        rebuild::reserve_ids_through(&context.db, highest).await?;
        let detail =
            serde_json::json!({ "repositories": report.repositories, "replicas": report.replicas });
        let audit_entry = AuditEvent {
            actor: "local",
            action: "inventory.import",
            subject: "fleet",
            reason: None,
            detail,
        };
        audit::append(&context.db, &audit_entry).await?;
    }
    Ok(report)
}

/// Checks that the database belongs to the controller's fleet, and initializes an empty database
/// for that fleet.
async fn ensure_same_fleet(
    context: &InventoryContext,
    key: Option<ChecksumKey>,
) -> anyhow::Result<()> {
    let credentials = &context.controller;
    let found = match (fleet::find(&context.db).await?, key) {
        (Some(found), _) => found,
        (None, Some(checksum_key)) => {
            fleet::ensure(
                &context.db,
                &FleetIdentity { fleet_id: credentials.fleet.clone(), checksum_key },
            )
            .await?
        }
        (None, None) => {
            return Err(AdminError::bad_request(
                "the database is empty and the fleet's checksum key is unknown",
            )
            .hint("pass an agent's credentials file with --key-from")
            .into());
        }
    };
    if found.fleet_id != credentials.fleet {
        return Err(AdminError::unsafe_now(format!(
            "the database belongs to fleet {}, but the controller to fleet {}",
            found.fleet_id, credentials.fleet
        ))
        .hint("import into an empty database")
        .into());
    }
    Ok(components::add(&context.db, &credentials.component).await?)
}

/// Resolves the fileservers to scan. Registers unknown ones, along with the components that their
/// agents trust.
async fn resolve_targets(
    context: &InventoryContext,
    named: &[String],
    key_from: Option<&Credentials>,
) -> anyhow::Result<Vec<ScanTarget>> {
    let (mut selected, mut pending) = (Vec::new(), Vec::new());
    for entry in named {
        let Some((name, target)) = entry.split_once('=') else {
            selected.push(entry.clone());
            continue;
        };
        let Some((rack, url)) = target.split_once('@') else {
            return Err(AdminError::bad_request(format!(
                "{entry:?} is not in the form NAME=RACK@URL"
            ))
            .into());
        };
        pending.push((name, rack, normalize_url(url)?));
    }
    // Agents are authenticated by key. The files contain at least one key, and each authenticated
    // agent returns the others. Later sources are more recent and replace earlier ones.
    let mut keys = agent_keys(&context.controller.components);
    keys.extend(agent_keys(&components::list(&context.db).await?));
    if let Some(credentials) = key_from {
        for (name, listed) in agent_keys(&credentials.components) {
            keys.entry(name).or_default().extend(listed);
        }
        keys.extend(agent_keys(std::slice::from_ref(&credentials.component)));
        pending.sort_by_key(|(name, ..)| *name != credentials.component.name);
    }
    while let Some(next) = pending.iter().position(|(name, ..)| keys.contains_key(*name)) {
        let (name, rack, url) = pending.remove(next);
        let pinned = keys.get(name).cloned().unwrap_or_default();
        let endpoint = Endpoint { name: name.to_owned(), url: url.to_owned(), keys: pinned };
        keys.extend(agent_keys(&register(context, &endpoint, rack).await?));
        selected.push(endpoint.name);
    }
    if let Some((name, ..)) = pending.first() {
        return Err(AdminError::bad_request(format!("the key of fileserver {name} is unknown"))
            .hint("check the name, or pass that agent's credentials file with --key-from")
            .into());
    }
    let targets = context.fileservers(&selected).await?;
    if targets.is_empty() {
        return Err(AdminError::bad_request("the database has no fileservers")
            .hint("specify each with --fileserver NAME=RACK@URL")
            .into());
    }
    Ok(targets)
}

/// Returns the keys of the agents among `components`, by fileserver name.
fn agent_keys(components: &[Component]) -> HashMap<String, Vec<PublicKey>> {
    let agents = components.iter().filter(|component| component.role == Role::Agent);
    agents.map(|agent| (agent.name.clone(), agent.keys())).collect()
}

/// Registers a fileserver and the components that its agent trusts, and returns them.
async fn register(
    context: &InventoryContext,
    endpoint: &Endpoint,
    rack: &str,
) -> anyhow::Result<Vec<Component>> {
    let Endpoint { name, url, .. } = endpoint;
    let trusted = context.agents.components(endpoint).await;
    let trusted = trusted.map_err(|error| AdminError::unavailable(error.to_string()))?.components;
    let agent =
        trusted.iter().find(|component| component.role == Role::Agent && component.name == *name);
    let agent = agent.ok_or_else(|| {
        AdminError::bad_request(format!("the agent at {url} does not know fileserver {name}"))
    })?;
    let id = fileservers::add(&context.db, name, rack, url, agent).await?;
    // The whole disk is about to be scanned, so count its replicas now. Otherwise they would appear
    // missing and be re-replicated before a controller checks it.
    fileservers::mark_countable(&context.db, id).await?;
    for component in &trusted {
        restore_component(context, component).await?;
    }
    Ok(trusted)
}

/// Restores a component and its key. Agents are skipped, because they are added with their
/// fileserver.
async fn restore_component(
    context: &InventoryContext,
    component: &Component,
) -> anyhow::Result<()> {
    if component.role != Role::Agent {
        components::add(&context.db, component).await?;
    }
    Ok(())
}

/// Restores a batch of repositories and adds the results and conflicts to the report.
async fn write_batch(
    context: &InventoryContext,
    batch: Vec<(RepositoryId, RestoreDecision)>,
    report: &mut InventoryImportReport,
) -> anyhow::Result<()> {
    let restored: Vec<RestoredRepository> =
        batch.iter().filter_map(|(_, entry)| entry.restored.clone()).collect();
    let rebuilt = rebuild::restore(&context.db, &restored, report.dry_run).await?;
    let ids: Vec<_> = batch.iter().map(|(id, _)| *id).collect();
    let rows = repositories::by_ids(&context.db, &ids).await?;
    for (id, decision) in batch {
        let name = decision.restored.as_ref().map(|entry| entry.name.clone()).unwrap_or_default();
        let mut conflicts = decision.conflicts;
        if let Some(entry) = decision.restored.filter(|_| rebuilt.created.contains(&id)) {
            report.repositories += 1;
            report.replicas += entry.replicas.len() as u64;
            report.in_sync +=
                entry.replicas.iter().filter(|replica| replica.in_sync).count() as u64;
        } else {
            report.known += 1;
            conflicts.clear();
            let row = rows.iter().find(|row| row.id == id);
            if row.is_none() && repositories::find_import(&context.db, id).await?.is_some() {
                conflicts.push(
                    "has an unfinished import; run the same import again to resume it".to_owned(),
                );
            }
            let removed_on_disk = restored.iter().any(|entry| entry.id == id && entry.removed);
            if removed_on_disk && row.is_some_and(|row| row.removed_at.is_none()) {
                conflicts.push(
                    "is marked as removed on disk but live in the database; run `trued repo \
                     remove` again"
                        .to_owned(),
                );
            }
            let newest =
                restored.iter().find(|entry| entry.id == id).map_or(0, |entry| entry.version);
            if let Some(row) = row.filter(|row| row.version < newest) {
                conflicts.push(format!(
                    "DATABASE_BEHIND: the database has version {}, but a disk has {newest}; the \
                     row is unchanged",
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
                report.conflicts.push(Conflict {
                    repository: id.0,
                    name: name.clone(),
                    message: description,
                });
            }
        }
    }
    Ok(())
}
