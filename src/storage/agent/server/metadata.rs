//! Handlers for status, inventory, disk contents, trusted keys, revocations and the description,
//! and for a replica's checksum, epochs, identity and record.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::NoContent;
use tokio::time::Instant;
use trued_model::ByteSize;
use trued_model::id::RepositoryId;
use trued_model::record::PutRecordsResponse;
use trued_model::traffic::TrafficMinute;
use trued_model::wire::{
    AgentStatus, ChecksumResponse, ContentsPage, EpochsResponse, InventoryPage, QuarantinePage,
    RevocationPage, RpcError, RpcErrorCode, StoredReplica, StoredVersion, TrustedComponents, calls,
};

use super::guards::{check_same_repository, fence, lock_exclusive};
use super::handler::Authorized;
use super::state::AgentState;
use super::trusted_keys::KeyListRevision;
use super::{acquire_permit, operation};
use crate::repair;
use crate::replica::{self, metadata};

/// Maximum number of replicas in a page of disk contents.
const MAX_PAGE_SIZE: usize = 500;
/// Size of its records at which a page is cut short.
const PAGE_RECORD_BYTES: usize = 4 * 1024 * 1024;
/// Time after which a page is cut short, because reading millions of refs is slow.
const PAGE_TIME_LIMIT: Duration = Duration::from_secs(15);

pub(super) async fn status(
    agent: Arc<AgentState>,
    _call: Authorized<calls::GetStatus>,
) -> Result<Json<AgentStatus>, RpcError> {
    // A stopping agent must not look online, or `ok-to-stop` would count on its replicas.
    agent.check_not_stopping()?;
    Ok(Json(agent.status()))
}

pub(super) async fn set_readiness(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutReadiness>,
) -> Result<NoContent, RpcError> {
    let report = call.json().await?;
    if report.start_id == agent.monitor.start_id {
        agent.readiness.lock().report(&report, Instant::now());
    }
    Ok(NoContent)
}

pub(super) async fn set_trusted_keys(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutTrustedKeys>,
) -> Result<NoContent, RpcError> {
    let list = call.json().await?;
    // This rarely writes one small file, so it does not need a blocking thread.
    agent.authorizer.trusted_keys().replace(&list)?;
    let KeyListRevision { digest, version } = agent.authorizer.trusted_keys().revision();
    tracing::info!(digest, version, "trusted keys updated");
    Ok(NoContent)
}

pub(super) async fn set_quota_overrides(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutQuotaOverrides>,
) -> Result<NoContent, RpcError> {
    let overrides = call.json().await?;
    tracing::info!(count = overrides.len(), "quota overrides updated");
    agent.admission.set_overrides(overrides);
    Ok(NoContent)
}

pub(super) async fn description(
    agent: Arc<AgentState>,
    _call: Authorized<calls::GetDescription>,
) -> Result<Json<Option<String>>, RpcError> {
    Ok(Json(access_file("policy.json", move || agent.description.read()).await?))
}

pub(super) async fn set_description(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutDescription>,
) -> Result<NoContent, RpcError> {
    let update = call.json().await?;
    access_file("policy.json", move || agent.description.replace(&update)).await?;
    Ok(NoContent)
}

pub(super) async fn exchange_revocations(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::ExchangeRevocations>,
) -> Result<Json<RevocationPage>, RpcError> {
    let request = call.json().await?;
    Ok(Json(access_file("revocations.jsonl", move || agent.revocations.exchange(&request)).await?))
}

async fn access_file<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, RpcError> {
    let result = trued_runtime::blocking::run(work).await.map_err(std::io::Error::other).flatten();
    result.map_err(|error| {
        RpcError::new(RpcErrorCode::Failed, format!("cannot access {name}: {error}"))
    })
}

pub(super) async fn versions(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::ReadVersions>,
) -> Result<Json<Vec<StoredVersion>>, RpcError> {
    let ids = call.json().await?;
    let inventory = Arc::clone(&agent.store.inventory);
    let read = move || Ok(ids.into_iter().map(|id| inventory.stored_version(id)).collect());
    crate::disk::blocking(read).await.map(Json)
}

pub(super) async fn inventory(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListInventory>,
) -> Result<Json<InventoryPage>, RpcError> {
    let params = call.query()?;
    Ok(Json(agent.store.inventory.page(
        &agent.monitor.start_id,
        params.since,
        params.after,
        params.limit,
    )))
}

pub(super) async fn traffic(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListTraffic>,
) -> Result<Json<Vec<TrafficMinute>>, RpcError> {
    let params = call.query()?;
    Ok(Json(agent.operation_log.minutes(params.since, params.now)))
}

pub(super) async fn checksum(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::ComputeChecksum>,
) -> Result<Json<ChecksumResponse>, RpcError> {
    let id = call.repository()?;
    let request = call.json().await?;
    if let Some(epoch) = call.verified.grant.epoch {
        agent.epochs.check(id, epoch).await?;
    }
    fence(&agent, id, &call.verified.grant, request.fence).await?;
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    Ok(Json(metadata::checksum(&agent.store, id).await?))
}

pub(super) async fn trusted_keys(
    agent: Arc<AgentState>,
    _call: Authorized<calls::GetTrustedKeys>,
) -> Result<Json<TrustedComponents>, RpcError> {
    Ok(Json(agent.authorizer.trusted_keys().list()))
}

pub(super) async fn contents(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListContents>,
) -> Result<Json<ContentsPage>, RpcError> {
    let params = call.query()?;
    if !agent.store.inventory.progress().complete {
        let reason =
            "the disk contents are not known yet: the first inventory scan is still running";
        return Err(RpcError::new(RpcErrorCode::Busy, reason));
    }
    let _permit = acquire_permit(&agent.check_permits, "checks").await?;
    let limit = params.limit.clamp(1, MAX_PAGE_SIZE);
    Ok(Json(read_contents_page(&agent, params.after, limit).await?))
}

async fn read_contents_page(
    agent: &AgentState,
    after: RepositoryId,
    limit: usize,
) -> Result<ContentsPage, RpcError> {
    let started = Instant::now();
    // Every generation is above -1, so this lists all entries.
    let inventory_page = agent.store.inventory.page(&agent.monitor.start_id, -1, after, limit);
    let mut page = ContentsPage {
        start_id: inventory_page.start_id,
        replicas: Vec::new(),
        through: after,
        more: inventory_page.more,
        highest: metadata::highest_repository_id(&agent.store).await?,
    };

    let mut record_bytes = 0;
    for entry in inventory_page.entries {
        if started.elapsed() > PAGE_TIME_LIMIT || record_bytes > PAGE_RECORD_BYTES {
            page.more = true;
            break;
        }
        page.through = entry.repository;
        if entry.present {
            let replica = describe_replica(agent, entry.repository, entry.bytes).await?;
            record_bytes += replica.record.as_ref().map_or(0, String::len);
            page.replicas.push(replica);
        }
    }
    Ok(page)
}

/// Describes one replica. Its faults are reported in the entry and do not affect others. An error
/// means that the fileserver is temporarily unable to check.
async fn describe_replica(
    agent: &AgentState,
    id: RepositoryId,
    bytes: ByteSize,
) -> Result<StoredReplica, RpcError> {
    let journal = agent.epochs.recorded(id).await;
    let recorded = match &journal {
        Ok(recorded) => *recorded,
        Err(error) if error.code == RpcErrorCode::Busy => return Err(error.clone()),
        // The fileserver's highest epochs are a safe upper bound: the database must not restart
        // from a lower one.
        Err(_) => agent.epochs.highest(),
    };

    let checked = match metadata::checksum(&agent.store, id).await {
        Err(error) if error.code == RpcErrorCode::Busy => return Err(error),
        // The refs may be intact, but the replica is not writable until its journal is repaired.
        result => journal.and(result),
    };
    let checksum = checked.as_ref().ok().map(|response| response.checksum);
    let problem = checked.err().map(|error| error.message);

    let identity = metadata::read_identity(&agent.store, id).await?;
    let epochs = EpochsResponse { repair: recorded.repair, push: recorded.highest_push() };
    let record = replica::record::read(&agent.store, id).await?;
    Ok(StoredReplica { repository: id, identity, checksum, problem, bytes, epochs, record })
}

pub(super) async fn list_quarantine(
    agent: Arc<AgentState>,
    call: Authorized<calls::ListQuarantine>,
) -> Result<Json<QuarantinePage>, RpcError> {
    let params = call.query()?;
    Ok(Json(repair::list_quarantined(&agent.store, params.after, params.limit).await?))
}

pub(super) async fn epochs(
    agent: Arc<AgentState>,
    call: Authorized<calls::GetEpochs>,
) -> Result<Json<EpochsResponse>, RpcError> {
    let id = call.repository()?;
    let recorded = agent.epochs.recorded(id).await?;
    Ok(Json(EpochsResponse { repair: recorded.repair, push: recorded.highest_push() }))
}

pub(super) async fn put_identity(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutIdentity>,
) -> Result<NoContent, RpcError> {
    let id = call.repository()?;
    let identity = call.json().await?;
    check_same_repository(id, identity.repository)?;
    let guards = lock_exclusive(&agent, id, &call.verified.grant).await?;
    let store = Arc::clone(&agent.store);
    let written =
        operation::run_detached(&agent.tasks, guards.cancel_token(), move |_| async move {
            let _guards = guards;
            metadata::update_identity(&store, id, identity).await
        });
    written.await?;
    Ok(NoContent)
}

pub(super) async fn put_records(
    agent: Arc<AgentState>,
    mut call: Authorized<calls::PutRecords>,
) -> Result<Json<PutRecordsResponse>, RpcError> {
    let records = call.json().await?;
    Ok(Json(replica::record::write_all(&agent.store, records).await?))
}
