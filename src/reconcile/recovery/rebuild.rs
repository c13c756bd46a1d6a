//! Rolls a restored or empty database forward to the state of the replicas on disk.

use super::backups::Backups;
use super::description::PolicyRebuild;
use super::rebuilder::Rebuilder;
use super::records::RecordTrust;
use super::report::RebuildReport;
use super::roll_forward::Unscanned;
use crate::disks::{DiskCursor, ScanTarget, next_repository, scan_targets};
use crate::revocations::rebuild::RevocationRebuild;
use trued_model::operator::Operator;

use crate::{Fleet, RecoveryError};
use futures::future::{join_all, try_join_all};
use serde_json::json;
use std::collections::{BTreeSet, HashMap};
use trued_db::access::audit::{self, AuditEvent};
use trued_db::access::components::{self, KeyStatus};
use trued_db::description::recover;
use trued_db::rebuild;
use trued_db::topology::fileservers;
use trued_db::topology::fleet::{self, FleetIdentity};
use trued_model::audit::AuditAction;
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Component, Credentials, Endpoint, Role};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::wire::route::Empty;
use trued_model::wire::{calls, scope};
use trued_object_store::Store;
use trued_runtime::recovery_key::RecoveryKeys;

/// Repositories per transaction.
const BATCH_SIZE: usize = 200;
/// Batches between progress reports.
const PROGRESS_INTERVAL: u64 = 10;

/// A fileserver that an admin has named.
#[derive(Debug, Clone, Copy)]
pub enum FileserverChoice<'a> {
    /// Only the fileservers named this way are scanned.
    Only(&'a str),
    /// The database may lack it.
    Register(&'a str, fileservers::AgentLocation<'a>),
}

#[derive(Debug)]
pub struct RebuildOptions<'a> {
    pub fileservers: &'a [FileserverChoice<'a>],
    /// Fileservers that no longer exist. Their replicas are not waited for.
    pub gone: &'a [String],
    /// An agent's credentials. An empty database needs them for the fleet's checksum key and the
    /// key of at least one agent.
    pub key_from: Option<&'a Credentials>,
    pub recovery_keys: &'a RecoveryKeys,
    /// Has one more copy of the fleet description and of each record.
    pub backup_store: Option<&'a Store>,
    /// Whether an admin accepts what is unsigned, or signed with an unknown key.
    pub allow_unauthenticated: bool,
    /// Whether repositories whose record is lost keep the labels and settings in the database.
    pub accept_unrecorded: bool,
    /// Repositories up to this ID are skipped.
    pub after: RepositoryId,
    /// Whether to leave repositories and replicas unchanged.
    pub dry_run: bool,
    /// Called regularly with the last repository that is done.
    pub on_progress: fn(RepositoryId),
}

/// Restores the repositories that the database lacks, and updates those that it knows in an older
/// state. Each batch commits separately, and repeating the rebuild is safe.
pub async fn run(
    context: Fleet<'_>,
    controller: &Credentials,
    options: &RebuildOptions<'_>,
) -> Result<RebuildReport, RecoveryError> {
    let checksum_key = options.key_from.unwrap_or(controller).checksum_key.clone();
    // First, because the keys of this controller and of the agents may be newer than the database.
    let mut revocations = RevocationRebuild::new(
        context,
        controller,
        options.key_from,
        options.recovery_keys,
        options.gone,
    );
    revocations.collect().await?;
    ensure_same_fleet(context, controller, checksum_key).await?;
    let targets = resolve_targets(context, controller, options).await?;
    revocations.collect().await?;
    let (targets, unscanned) = probe(context, targets, options.gone).await?;

    let cursor = |target| DiskCursor::new(target, options.after);
    let mut disks: Vec<DiskCursor> = targets.iter().cloned().map(cursor).collect();
    try_join_all(disks.iter_mut().map(|disk| disk.fill(context.agents))).await?;

    // New IDs must exceed those on disk even if the clock is behind or the rebuild is interrupted.
    let highest = disks.iter().map(|disk| disk.highest).max().unwrap_or_default();
    if !options.dry_run {
        // A fleet that has never stored a repository has nothing to protect.
        if highest > RepositoryId::default() {
            rebuild::mark_rebuilt_if_empty(context.db).await?;
        }
        rebuild::reserve_ids_through(context.db, highest).await?;
    }
    // Before any repository, which would otherwise accept pushes without its rules.
    let policy = PolicyRebuild {
        fleet: context,
        keys: options.recovery_keys,
        store: options.backup_store,
        allow_unauthenticated: options.allow_unauthenticated,
        dry_run: options.dry_run,
    };
    let policy_report = policy.start(&targets).await?;

    let report = RebuildReport {
        dry_run: options.dry_run,
        fileservers: disks.iter().map(|disk| disk.target.endpoint.name.clone()).collect(),
        unscanned: unscanned.names().into_iter().collect(),
        highest: highest.0,
        policy: policy_report,
        ..RebuildReport::default()
    };
    let trust = RecordTrust {
        keys: options.recovery_keys,
        fleet: &controller.fleet,
        allow_unauthenticated: options.allow_unauthenticated,
        accept_unrecorded: options.accept_unrecorded,
    };
    let backups = Backups::list(options.backup_store, trust, options.after).await;
    let mut rebuilder =
        Rebuilder::new(context.db, trust, backups, unscanned, options.after, report);

    let mut batch = Vec::new();
    let mut batches = 0_u64;
    while let Some(replicas) = next_repository(context.agents, &mut disks).await? {
        let Some(id) = replicas.first().map(|replica| replica.stored.repository) else { break };
        batch.push((id, replicas));
        if batch.len() == BATCH_SIZE {
            rebuilder.apply_through(&std::mem::take(&mut batch), id).await?;
            batches += 1;
            if batches.is_multiple_of(PROGRESS_INTERVAL) {
                (options.on_progress)(id);
            }
        }
    }
    // The last batch extends to the highest ID, to also list trailing rows that are on no disk.
    rebuilder.apply_through(&batch, highest).await?;
    let report = rebuilder.finish().await?;
    policy.finish(&report.policy).await?;

    if !options.dry_run {
        let detail = json!({
            "repositories": report.repositories,
            "replicas": report.replicas,
            "rolled_forward": report.rolled_forward,
            "unresolved": report.unresolved,
            "unscanned": report.unscanned,
            "gone": options.gone,
        });
        let action = AuditAction::InventoryRebuild;
        let actor = Operator::LOCAL;
        let event = AuditEvent { actor, action, subject: "fleet", reason: None, detail };
        audit::append(context.db, &event).await?;
    }
    Ok(report)
}

/// Returns the targets that respond, and all other fileservers that may store replicas. The agents'
/// trusted keys reveal fileservers that were added after the database's backup.
async fn probe(
    context: Fleet<'_>,
    mut targets: Vec<ScanTarget>,
    gone: &[String],
) -> Result<(Vec<ScanTarget>, Unscanned), RecoveryError> {
    targets.retain(|target| !gone.contains(&target.endpoint.name));
    let probes = targets.iter().map(|target| {
        context.agents.call(calls::GetTrustedKeys, &target.endpoint, scope::Fileserver, &Empty)
    });
    let responses = join_all(probes).await;

    let mut reachable = Vec::new();
    let mut trusted = BTreeSet::new();
    let mut failure = None;
    for (target, response) in targets.into_iter().zip(responses) {
        match response {
            Ok(list) => {
                trusted.extend(agent_keys(&list.components).into_keys());
                reachable.push(target);
            }
            Err(error) => {
                tracing::warn!("{error}");
                failure = Some(error.to_string());
            }
        }
    }
    if reachable.is_empty() {
        let message = failure.unwrap_or_else(|| "no fileserver is left to scan".to_owned());
        return Err(RecoveryError::unavailable(message).hint("start the agents"));
    }

    let registered = fileservers::all(context.db).await?;
    let is_registered = |name: &str| registered.iter().any(|fileserver| fileserver.name == name);
    if let Some(name) = gone.iter().find(|name| !is_registered(name) && !trusted.contains(*name)) {
        return Err(RecoveryError::bad_request(format!("fileserver {name} not found")));
    }

    trusted.retain(|name| !is_registered(name) && !gone.contains(name));
    let mut unscanned = Unscanned { unregistered: trusted, ..Unscanned::default() };
    for ScanTarget { id, endpoint } in scan_targets(context.db, &[]).await? {
        if !gone.contains(&endpoint.name) && !reachable.iter().any(|target| target.id == id) {
            unscanned.known.insert(id, endpoint.name);
        }
    }
    Ok((reachable, unscanned))
}

/// Checks that the database belongs to the controller's fleet, and initializes an empty database
/// for that fleet.
async fn ensure_same_fleet(
    context: Fleet<'_>,
    credentials: &Credentials,
    key: Option<ChecksumKey>,
) -> Result<(), RecoveryError> {
    let found = match (fleet::find(context.db).await?, key) {
        (Some(found), _) => found,
        (None, Some(checksum_key)) => {
            fleet::ensure(
                context.db,
                &FleetIdentity { fleet_id: credentials.fleet.clone(), checksum_key },
            )
            .await?
        }
        (None, None) => {
            return Err(RecoveryError::bad_request(
                "the database is empty and the fleet's checksum key is unknown",
            )
            .hint("pass an agent's credentials file with --key-from"));
        }
    };

    if found.fleet_id != credentials.fleet {
        return Err(RecoveryError::unsafe_now(format!(
            "the database belongs to fleet {}, but the controller to fleet {}",
            found.fleet_id, credentials.fleet
        ))
        .hint("rebuild into an empty database"));
    }
    Ok(components::add(context.db, &credentials.component).await?)
}

/// A fileserver that was given as `NAME=[ZONE/]RACK@URL`.
struct NewFileserver<'a> {
    name: &'a str,
    location: fileservers::AgentLocation<'a>,
}

/// Resolves the fileservers to scan. Registers unknown ones, along with the components that their
/// agents trust.
async fn resolve_targets(
    context: Fleet<'_>,
    controller: &Credentials,
    options: &RebuildOptions<'_>,
) -> Result<Vec<ScanTarget>, RecoveryError> {
    let mut selected = Vec::new();
    let mut pending = Vec::new();
    for entry in options.fileservers {
        match *entry {
            FileserverChoice::Only(name) => selected.push(name.to_owned()),
            FileserverChoice::Register(name, location) => {
                pending.push(NewFileserver { name, location });
            }
        }
    }

    // Agents are authenticated by key. The files contain at least one key, and each authenticated
    // agent returns the others. Later sources are more recent and replace earlier ones.
    let mut keys = agent_keys(&controller.components);
    keys.extend(agent_keys(&components::list(context.db).await?));
    if let Some(credentials) = options.key_from {
        for (name, listed) in agent_keys(&credentials.components) {
            keys.entry(name).or_default().extend(listed);
        }
        keys.extend(agent_keys(std::slice::from_ref(&credentials.component)));
        // Start with the agent whose own credentials were given, because its key is known.
        pending.sort_by_key(|fileserver| fileserver.name != credentials.component.name);
    }
    if pending.iter().any(|fileserver| !keys.contains_key(fileserver.name)) {
        for (name, trusted) in keys_from_registered_agents(context, options.gone).await? {
            keys.entry(name).or_insert(trusted);
        }
    }

    while let Some(next) = pending.iter().position(|fileserver| keys.contains_key(fileserver.name))
    {
        let NewFileserver { name, location } = pending.remove(next);
        let pinned = keys.get(name).cloned().unwrap_or_default();
        let endpoint =
            Endpoint { name: name.to_owned(), url: location.url.to_owned(), keys: pinned };
        keys.extend(agent_keys(&register(context, &endpoint, location).await?));
    }
    if let Some(NewFileserver { name, .. }) = pending.first() {
        return Err(RecoveryError::bad_request(format!("the key of fileserver {name} is unknown"))
            .hint("check the name, start a registered agent, or pass --key-from"));
    }

    let targets = scan_targets(context.db, &selected).await?;
    if targets.is_empty() {
        return Err(RecoveryError::bad_request("the database has no fileservers")
            .hint("specify each with --fileserver NAME=RACK@URL"));
    }
    Ok(targets)
}

/// Returns the agent keys that the registered agents trust, by fileserver name. They include
/// fileservers that were added after the database's backup. Unreachable agents are skipped.
async fn keys_from_registered_agents(
    context: Fleet<'_>,
    gone: &[String],
) -> Result<HashMap<String, Vec<PublicKey>>, RecoveryError> {
    let mut targets = scan_targets(context.db, &[]).await?;
    targets.retain(|target| !gone.contains(&target.endpoint.name));
    let requests = targets.iter().map(|target| {
        context.agents.call(calls::GetTrustedKeys, &target.endpoint, scope::Fileserver, &Empty)
    });

    let mut keys: HashMap<String, Vec<PublicKey>> = HashMap::new();
    for list in join_all(requests).await.into_iter().flatten() {
        for (name, listed) in agent_keys(&list.components) {
            let known = keys.entry(name).or_default();
            known.retain(|key| !listed.contains(key));
            known.extend(listed);
        }
    }
    Ok(keys)
}

/// Returns the keys of the agents among `components`, by fileserver name.
fn agent_keys(components: &[Component]) -> HashMap<String, Vec<PublicKey>> {
    let agents = components.iter().filter(|component| component.role == Role::Agent);
    agents.map(|agent| (agent.name.clone(), agent.keys())).collect()
}

/// Registers a fileserver and the components that its agent trusts, and returns them.
async fn register(
    context: Fleet<'_>,
    endpoint: &Endpoint,
    location: fileservers::AgentLocation<'_>,
) -> Result<Vec<Component>, RecoveryError> {
    let Endpoint { name, url, .. } = endpoint;
    let response =
        context.agents.call(calls::GetTrustedKeys, endpoint, scope::Fileserver, &Empty).await;
    let trusted =
        response.map_err(|error| RecoveryError::unavailable(error.to_string()))?.components;
    let agent =
        trusted.iter().find(|component| component.role == Role::Agent && component.name == *name);
    let agent = agent.ok_or_else(|| {
        RecoveryError::bad_request(format!("the agent at {url} does not know fileserver {name}"))
    })?;

    // Also in a dry run, after which the database no longer looks empty.
    rebuild::mark_rebuilt_if_empty(context.db).await?;
    // In an earlier run, the description may have corrected the given rack and zone.
    let known = fileservers::all(context.db).await?.into_iter().find(|row| row.name == *name);
    let location = match &known {
        Some(row) if recover::source(context.db).await?.is_some() => {
            fileservers::AgentLocation { rack: &row.rack, zone: None, url }
        }
        _ => location,
    };
    let id = fileservers::add_at(context.db, name, location, agent).await?;
    // The whole disk is about to be scanned, so count its replicas now. Otherwise they would appear
    // missing and be re-replicated before a controller checks it.
    fileservers::mark_countable(context.db, id).await?;
    for component in &trusted {
        // Agents are added with their fileserver. This one may have missed a revocation.
        let status =
            components::key_status(context.db, &component.id, component.public_key).await?;
        if component.role != Role::Agent
            && !matches!(status, KeyStatus::Revoked | KeyStatus::Replaced)
        {
            components::add(context.db, component).await?;
        }
    }
    Ok(trusted)
}
