//! Reads the replicas on the fileservers' disks, in the order of their repository IDs.

use crate::RecoveryError;
use futures::future::join_all;
use std::collections::VecDeque;
use std::time::Duration;
use trued_db::Database;
use trued_db::topology::{drains, fileservers};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::query::ContentsQuery;
use trued_model::wire::{ContentsPage, RpcErrorCode, StoredReplica, calls, scope};
use trued_rpc::{AgentClient, CallError};

/// Replicas per page.
const PAGE_SIZE: usize = 200;
/// Buffer size at or below which a disk is prefetched while another disk is being read.
const PREFETCH_THRESHOLD: usize = 100;
/// Retries while an agent is still starting.
const MAX_BUSY_RETRIES: u32 = 120;
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the named fileservers, or all that are not retired or lost if `names` is empty.
pub async fn scan_targets(
    db: &Database,
    names: &[String],
) -> Result<Vec<ScanTarget>, RecoveryError> {
    let all = fileservers::all(db).await?;
    if let Some(unknown) =
        names.iter().find(|name| !all.iter().any(|fileserver| fileserver.name == **name))
    {
        return Err(RecoveryError::bad_request(format!(
            "fileserver {unknown} is not in the database"
        ))
        .hint("specify an unregistered fileserver as NAME=RACK@URL"));
    }

    let drains = drains::all(db).await?;
    let selected = all.into_iter().filter(|fileserver| {
        names.contains(&fileserver.name)
            || (names.is_empty() && !drains::is_retired_or_lost(fileserver, &drains))
    });
    Ok(selected
        .map(|fileserver| ScanTarget { id: fileserver.id, endpoint: fileserver.endpoint() })
        .collect())
}

/// A fileserver to scan.
#[derive(Debug, Clone)]
pub struct ScanTarget {
    pub id: FileserverId,
    pub endpoint: Endpoint,
}

/// A replica that a scan found.
#[derive(Debug, Clone)]
pub(crate) struct DiskReplica {
    pub(crate) fileserver_id: FileserverId,
    pub(crate) fileserver: String,
    pub(crate) stored: StoredReplica,
}

/// Cursor over one fileserver's replicas, ordered by repository ID.
#[derive(Debug)]
pub struct DiskCursor {
    pub target: ScanTarget,
    /// Replicas that were fetched but not yet consumed.
    buffered: VecDeque<StoredReplica>,
    /// Highest repository ID covered so far.
    pub through: RepositoryId,
    has_more: bool,
    /// Highest repository ID ever stored on this disk.
    pub(crate) highest: RepositoryId,
}

impl DiskCursor {
    pub fn new(target: ScanTarget, after: RepositoryId) -> Self {
        let highest = RepositoryId(0);
        Self { target, buffered: VecDeque::new(), through: after, has_more: true, highest }
    }

    /// Fetches the next page if the buffer is empty. Returns `false` if no replicas remain.
    pub async fn fill(&mut self, agents: &AgentClient) -> Result<bool, RecoveryError> {
        self.prefetch(agents, 0).await?;
        Ok(!self.buffered.is_empty())
    }

    /// Fetches pages until more than `low` replicas are buffered or none remain.
    async fn prefetch(&mut self, agents: &AgentClient, low: usize) -> Result<(), RecoveryError> {
        while self.buffered.len() <= low && self.has_more {
            let page = fetch_page(agents, &self.target.endpoint, self.through).await?;
            self.through = page.through;
            self.has_more = page.more;
            self.highest = self.highest.max(page.highest);
            self.buffered.extend(page.replicas);
        }
        Ok(())
    }

    /// Drains the buffer.
    pub fn take(&mut self) -> Vec<StoredReplica> {
        std::mem::take(&mut self.buffered).into()
    }

    /// Whether all pages have been fetched.
    pub const fn is_exhausted(&self) -> bool {
        !self.has_more
    }

    fn peek_id(&self) -> Option<RepositoryId> {
        self.buffered.front().map(|replica| replica.repository)
    }
}

/// Returns the replicas of the next repository from all disks, or `None` at the end.
pub(crate) async fn next_repository(
    agents: &AgentClient,
    disks: &mut [DiskCursor],
) -> Result<Option<Vec<DiskReplica>>, RecoveryError> {
    if disks.iter().any(|disk| disk.buffered.is_empty() && disk.has_more) {
        // Query the agents concurrently. If several fail, report the first disk's error.
        let reads = disks.iter_mut().map(|disk| disk.prefetch(agents, PREFETCH_THRESHOLD));
        join_all(reads).await.into_iter().collect::<Result<(), _>>()?;
    }

    // Every disk is ordered by ID, so all replicas of the lowest ID are at the front of a buffer.
    let Some(id) = disks.iter().filter_map(DiskCursor::peek_id).min() else { return Ok(None) };
    let matching = disks.iter_mut().filter(|disk| disk.peek_id() == Some(id));
    let replicas = matching.filter_map(|disk| {
        Some(DiskReplica {
            fileserver_id: disk.target.id,
            fileserver: disk.target.endpoint.name.clone(),
            stored: disk.buffered.pop_front()?,
        })
    });
    Ok(Some(replicas.collect()))
}

/// Fetches a page, retrying until the agent has finished its first inventory scan.
async fn fetch_page(
    agents: &AgentClient,
    endpoint: &Endpoint,
    after: RepositoryId,
) -> Result<ContentsPage, RecoveryError> {
    let query = ContentsQuery { after, limit: PAGE_SIZE };
    let mut retries = 0;
    loop {
        match agents.call(calls::ListContents, endpoint, scope::Fileserver, &query).await {
            Ok(page) => return Ok(page),
            Err(CallError::Rejected(rpc_error))
                if rpc_error.code == RpcErrorCode::Busy && retries < MAX_BUSY_RETRIES =>
            {
                retries += 1;
                tokio::time::sleep(BUSY_RETRY_DELAY).await;
            }
            Err(error @ (CallError::Unreachable { .. } | CallError::TimedOut { .. })) => {
                return Err(RecoveryError::unavailable(error.to_string())
                    .hint("start its agent, or select the reachable ones with --fileserver"));
            }
            Err(error) => {
                let Endpoint { name, url, .. } = endpoint;
                let message = format!("cannot list the replicas of {name} at {url}: {error}");
                return Err(RecoveryError::refused(message).hint(
                    "check that this is the URL of its own agent, and read that agent's log; or \
                     select the other fileservers with --fileserver",
                ));
            }
        }
    }
}
