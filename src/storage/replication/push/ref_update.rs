//! Server-initiated updates of `HEAD` and refs, using the same path and vote as client pushes.
//!
//! Without a pack, the target objects must already exist. A pack gets an import's lenient checks.
//! Unlike clients, the server may change `HEAD` and symbolic refs, and ignores branch rules.
//! After an error nothing has changed, unless its message says that the outcome is unknown.

use super::PushCoordinator;
use super::commands::{Capabilities, ReceivePackRequest};
use super::receive::check_writable;
use super::snapshot::PushSnapshot;
use super::task::PushTask;
use super::upload::{PackChecks, PackUpload};
use crate::fanout::{FanoutError, ReplicaSink, fan_out};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::route_leases;
use trued_db::serving::pushes::IdempotencyKey;
use trued_db::storage::repositories;
use trued_model::ByteSize;
use trued_model::checksum::RefTarget;
use trued_model::client::Client;
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::RepositoryId;
use trued_model::push::{HEAD, INITIAL_HEAD, RefListing, RefUpdateError, RejectReason};
use trued_model::wire::push::{RefCommand, RefName, RefSelection};
use trued_model::write_gate::{Actor, Permit, RefWrite};
use trued_runtime::body::{ByteStream, drain};
use trued_runtime::telemetry::with_causes;

/// Each ref in request order, with its rejection reason if any.
pub type RefUpdateResults = Vec<(RefName, Option<String>)>;

/// Maximum attempts when a concurrent push moves `HEAD`.
const MAX_ATTEMPTS: usize = 3;

/// A push by the server, which skips the policy and the pre-receive hook.
struct ServerPush<'a> {
    /// Recorded as the pusher.
    actor: &'a str,
    commands: Vec<RefCommand>,
    atomic: bool,
    pack: Option<ByteStream>,
    checks: PackChecks,
    key: Option<IdempotencyKey>,
}

/// Updates refs, checking each old value. With `atomic`, updates all or none. Continues if the
/// caller is dropped. The push log records `actor` as the pusher.
pub async fn update_refs(
    coordinator: &Arc<PushCoordinator>,
    permit: Permit<RefWrite>,
    actor: &str,
    commands: Vec<RefCommand>,
    atomic: bool,
) -> Result<RefUpdateResults, RefUpdateError> {
    let snapshot = read_snapshot(coordinator, permit.id()).await?;
    let push = ServerPush {
        actor,
        commands,
        atomic,
        pack: None,
        checks: PackChecks::LfsPointers,
        key: None,
    };
    push_commands(coordinator, &snapshot, push).await
}

/// Updates all refs or none, checking each old value. `pack` contains the objects that the
/// repository lacks, and may be thin. The push log records `actor` as the pusher.
pub async fn update_refs_with_pack(
    coordinator: &Arc<PushCoordinator>,
    permit: Permit<RefWrite>,
    actor: &str,
    commands: Vec<RefCommand>,
    pack: Option<ByteStream>,
) -> Result<(), RefUpdateError> {
    let snapshot = read_snapshot(coordinator, permit.id()).await?;
    let push =
        ServerPush { actor, commands, atomic: true, pack, checks: PackChecks::Lenient, key: None };
    require_all(push_commands(coordinator, &snapshot, push).await?)
}

/// Returns `HEAD` and all authoritative refs, including hidden ones.
pub async fn list_refs(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
) -> Result<RefListing, RefUpdateError> {
    let snapshot = read_snapshot(coordinator, id).await?;
    let all = RefSelection::visible(HiddenRefs::default());
    let found = snapshot.authoritative_refs(coordinator, &Client::default(), &all).await;
    found.map(|found| found.listing).ok_or(RefUpdateError::NoAuthoritativeReplica)
}

/// Returns whether a repository has no refs and so can be populated.
pub async fn is_empty(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
) -> Result<bool, RefUpdateError> {
    let snapshot = read_snapshot(coordinator, id).await?;
    Ok(authoritative_listing(coordinator, &snapshot).await?.refs.is_empty())
}

/// Populates an empty repository atomically with all refs and `HEAD`, from a pack of their objects.
pub async fn populate(
    coordinator: &Arc<PushCoordinator>,
    permit: Permit<RefWrite>,
    actor: &str,
    desired: RefListing,
    pack: ByteStream,
) -> Result<(), RefUpdateError> {
    let (snapshot, current) = match require_empty(coordinator, permit.id()).await {
        Ok(found) => found,
        Err(reason) => return drain_and_reject(Some(pack), reason).await,
    };

    let create = |(name, new)| RefCommand { name, old: None, new: Some(new) };
    let mut commands: Vec<RefCommand> = desired.refs.into_iter().map(create).collect();
    if current.head != desired.head {
        let name = RefName(HEAD.to_vec());
        commands.push(RefCommand { name, old: Some(current.head), new: Some(desired.head) });
    }
    if commands.is_empty() {
        route_leases::wait_for_outdated(&coordinator.database, permit.id()).await;
        return Ok(());
    }
    let push = ServerPush {
        actor,
        commands,
        atomic: true,
        pack: Some(pack),
        checks: PackChecks::Lenient,
        key: None,
    };
    require_all(push_commands(coordinator, &snapshot, push).await?)
}

/// Returns the rejection that failed an atomic update, if any.
fn require_all(results: RefUpdateResults) -> Result<(), RefUpdateError> {
    let failed = results.into_iter().filter_map(|(name, reason)| Some((name, reason?)));
    // Prefer the ref that caused the failure to those that only failed with it.
    match failed.min_by_key(|(_, reason)| reason == RejectReason::Atomic.message()) {
        Some((name, reason)) => Err(RefUpdateError::Rejected(name, reason)),
        None => Ok(()),
    }
}

/// Returns the repository's snapshot and listing, or an error if it has refs.
async fn require_empty(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
) -> Result<(PushSnapshot, RefListing), RefUpdateError> {
    let snapshot = read_snapshot(coordinator, id).await?;
    let current = authoritative_listing(coordinator, &snapshot).await?;
    if current.refs.is_empty() { Ok((snapshot, current)) } else { Err(RefUpdateError::NotEmpty) }
}

/// Returns an error before any upload. Drains the pack first, or the sender might not receive the
/// error.
async fn drain_and_reject<T>(
    pack: Option<ByteStream>,
    reason: RefUpdateError,
) -> Result<T, RefUpdateError> {
    if let Some(pack) = pack {
        drain(pack).await;
    }
    Err(reason)
}

/// Points `HEAD` at a branch, which need not exist yet.
pub async fn set_head(
    coordinator: &Arc<PushCoordinator>,
    permit: Permit<RefWrite>,
    actor: &str,
    branch: &str,
    key: Option<&IdempotencyKey>,
) -> Result<(), RefUpdateError> {
    let new = RefTarget::Symbolic(branch.to_owned());
    let mut reason = String::new();
    for _ in 0..MAX_ATTEMPTS {
        let snapshot = read_snapshot(coordinator, permit.id()).await?;
        let current = authoritative_listing(coordinator, &snapshot).await?;
        let name = RefName(HEAD.to_vec());
        let command = RefCommand { name, old: Some(current.head), new: Some(new.clone()) };
        let push = ServerPush {
            actor,
            commands: vec![command],
            atomic: true,
            pack: None,
            checks: PackChecks::Lenient,
            key: key.cloned(),
        };
        match push_commands(coordinator, &snapshot, push).await?.pop() {
            Some((_, Some(rejection))) => reason = rejection,
            Some((_, None)) | None => return Ok(()),
        }
    }
    Err(RefUpdateError::Push(reason))
}

pub(super) async fn read_snapshot(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> Result<PushSnapshot, RefUpdateError> {
    match PushSnapshot::read(coordinator, id).await {
        Ok(Some(snapshot)) => Ok(snapshot),
        Ok(None) => Err(RefUpdateError::NotFound),
        Err(error) => {
            tracing::warn!(error = with_causes(&error), "cannot route ref update");
            Err(RefUpdateError::DatabaseDown)
        }
    }
}

/// Returns `HEAD` and at most a few refs: none only if the repository is empty.
async fn authoritative_listing(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
) -> Result<RefListing, RefUpdateError> {
    match snapshot.authoritative_refs(coordinator, &Client::default(), &RefSelection::any()).await {
        Some(authoritative) => Ok(authoritative.listing),
        None => Err(RefUpdateError::NoAuthoritativeReplica),
    }
}

async fn push_commands(
    coordinator: &Arc<PushCoordinator>,
    snapshot: &PushSnapshot,
    push: ServerPush<'_>,
) -> Result<RefUpdateResults, RefUpdateError> {
    let ServerPush { actor, commands, atomic, pack, checks, key } = push;
    let started = Instant::now();
    if let Err(refusal) = check_writable(coordinator, snapshot, Actor::Server) {
        return drain_and_reject(pack, RefUpdateError::Push(refusal.reason)).await;
    }

    // Choosing the initial HEAD changes nothing on the replicas, so only SQL can record the choice.
    let initial = Some(RefTarget::Symbolic(INITIAL_HEAD.to_owned()));
    if commands.iter().any(|command| command.name.0 == HEAD && command.new == initial)
        && let Err(error) =
            repositories::pin_head(&coordinator.database, snapshot.repository.id).await
    {
        return drain_and_reject(pack, RefUpdateError::Push(error.to_string())).await;
    }

    let capabilities = Capabilities { atomic, ..Capabilities::default() };
    let request = ReceivePackRequest {
        commands,
        capabilities,
        by_server: true,
        key,
        ..ReceivePackRequest::default()
    };
    let client = Client::new(actor, Client::default().address);
    let whole_pack = pack.is_none().then(bytes::Bytes::new);
    let commands = &request.commands;
    let begun =
        PackUpload::begin(coordinator, snapshot, &client, commands, Vec::new(), checks, whole_pack);
    let (sinks, upload) = match begun.await {
        Ok(begun) => begun,
        Err(reason) => return drain_and_reject(pack, RefUpdateError::Push(reason)).await,
    };
    let count = upload.replica_count();
    if count < upload.needed {
        upload.abort(coordinator);
        return drain_and_reject(pack, RefUpdateError::NoQuorum(count)).await;
    }

    let pack_size = match send_pack(coordinator, sinks, upload.needed, pack).await {
        Ok(size) => size,
        Err(reason) => {
            upload.abort(coordinator);
            return Err(reason);
        }
    };

    let task = PushTask {
        coordinator: Arc::clone(coordinator),
        repository: snapshot.repository.id,
        request,
        rejected: BTreeMap::new(),
        hook_context: None,
        access_check: None,
        upload,
        pack_size,
        started,
    };
    let (result_tx, result_rx) = oneshot::channel();
    coordinator.tasks.spawn_once(async move {
        let _ = result_tx.send(task.run(CancellationToken::new()).await);
    });
    let result = result_rx.await.map_err(|_| RefUpdateError::ShuttingDown)?;
    match result.message {
        // The replicas rejected the pack, or the outcome is not yet known.
        Some(message) => Err(RefUpdateError::Push(message)),
        None => Ok(result.report.refs),
    }
}

/// Sends the pack, if there is one, to all sinks. As with an import, the size is unlimited.
async fn send_pack(
    coordinator: &PushCoordinator,
    sinks: Vec<ReplicaSink>,
    needed: usize,
    pack: Option<ByteStream>,
) -> Result<ByteSize, RefUpdateError> {
    let Some(pack) = pack else { return Ok(ByteSize::ZERO) };
    match fan_out(pack, sinks, needed, coordinator.settings.stall_timeout, ByteSize::ZERO).await {
        Ok(size) => Ok(size),
        // The replicas' responses explain why they stopped.
        Err(FanoutError::NoReceivers) => Ok(ByteSize::ZERO),
        Err(error) => Err(RefUpdateError::Push(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::push::testing::fleet;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::permit;
    use trued_testkit::agent::push::{ID, name, oid};

    #[tokio::test]
    async fn populate_reports_the_conflicting_ref() {
        let fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
        let tip = || RefTarget::Object(oid('a'));
        let delete = RefCommand { name: name("refs/heads/main"), old: Some(tip()), new: None };
        let head = |to: &str| RefTarget::Symbolic(format!("refs/heads/{to}"));
        let point =
            RefCommand { name: name("HEAD"), old: Some(head("main")), new: Some(head("a")) };
        for command in [point, delete] {
            assert_eq!(
                update_refs(
                    &fleet.coordinator,
                    permit(RefWrite::Update, ID),
                    "",
                    vec![command],
                    true
                )
                .await
                .unwrap()[0]
                    .1,
                None
            );
        }
        let refs =
            ["a", "b", "b/c"].map(|branch| (name(&format!("refs/heads/{branch}")), tip())).into();
        let pack = Box::pin(futures::stream::iter([Ok(bytes::Bytes::from_static(b"PACK"))]));
        let reason = populate(
            &fleet.coordinator,
            permit(RefWrite::Grow, ID),
            "",
            RefListing { head: head("a"), refs },
            pack,
        )
        .await
        .unwrap_err()
        .to_string();
        assert!(reason.starts_with("refs/heads/b"), "{reason}");
    }
}
