//! Merges the inventories of several fileservers by repository ID, with about one page of each in
//! memory.

use super::super::failure::{Exit, CliError};
use trued_rpc::{AgentClient, CallError};
use trued_model::contents::StoredReplica;
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use futures::future::join_all;
use std::collections::VecDeque;
use std::time::Duration;

/// Replicas per page.
const PAGE_SIZE: i64 = 200;
/// Buffer size at or below which a disk is prefetched while another disk is being read.
const PREFETCH_THRESHOLD: usize = 100;
/// Retries, one second apart, while an agent is still starting.
const MAX_BUSY_RETRIES: u32 = 120;

/// A fileserver to scan.
#[derive(Debug, Clone)]
pub(super) struct ScanTarget {
    /// Fileserver ID.
    pub(super) id: FileserverId,
    /// Endpoint of its agent.
    pub(super) endpoint: Endpoint,
}

/// Cursor over one fileserver's replicas, ordered by repository ID.
#[derive(Debug)]
pub(super) struct DiskCursor {
    pub(super) target: ScanTarget,
    /// Replicas that were fetched but not yet consumed.
    buffered: VecDeque<StoredReplica>,
    /// Highest repository ID covered so far.
    pub(super) through: RepositoryId,
    has_more: bool,
    /// Highest repository ID ever stored on this disk.
    pub(super) highest: RepositoryId,
}

impl DiskCursor {
    pub(super) fn new(target: ScanTarget) -> Self {
        let zero = RepositoryId(0);
        Self { target, buffered: VecDeque::new(), through: zero, has_more: true, highest: zero }
    }

    /// Fetches the next page if the buffer is empty. Returns `false` if no replicas remain.
    pub(super) async fn fill(&mut self, agents: &AgentClient) -> anyhow::Result<bool> {
        self.prefetch(agents, 0).await?;
        Ok(!self.buffered.is_empty())
    }

    /// Fetches pages until more than `low` replicas are buffered or none remain.
    async fn prefetch(&mut self, agents: &AgentClient, low: usize) -> anyhow::Result<()> {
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
    pub(super) fn take(&mut self) -> Vec<StoredReplica> {
        std::mem::take(&mut self.buffered).into()
    }

    /// Whether all pages have been fetched.
    pub(super) const fn is_exhausted(&self) -> bool {
        !self.has_more
    }

    fn peek_id(&self) -> Option<RepositoryId> {
        self.buffered.front().map(|replica| replica.repository)
    }
}

/// Returns the replicas of the next repository from all disks, or `None` at the end.
pub(super) async fn next(
    agents: &AgentClient,
    disks: &mut [DiskCursor],
) -> anyhow::Result<Option<Vec<(FileserverId, String, StoredReplica)>>> {
    if disks.iter().any(|disk| disk.buffered.is_empty() && disk.has_more) {
        // Query the agents concurrently. If several fail, report the first disk's error.
        let reads = disks.iter_mut().map(|disk| disk.prefetch(agents, PREFETCH_THRESHOLD));
        join_all(reads).await.into_iter().collect::<anyhow::Result<()>>()?;
    }
    let Some(id) = disks.iter().filter_map(DiskCursor::peek_id).min() else { return Ok(None) };
    let matching = disks.iter_mut().filter(|disk| disk.peek_id() == Some(id));
    let replicas = matching.filter_map(|disk| {
        let replica = disk.buffered.pop_front()?;
        Some((disk.target.id, disk.target.endpoint.name.clone(), replica))
    });
    Ok(Some(replicas.collect()))
}

/// Fetches a page, retrying until the agent has finished its first inventory scan.
async fn fetch_page(
    agents: &AgentClient,
    endpoint: &Endpoint,
    after: RepositoryId,
) -> anyhow::Result<trued_model::contents::ContentsPage> {
    let mut retries = 0;
    loop {
        match agents.contents(endpoint, after, PAGE_SIZE).await {
            Ok(page) => return Ok(page),
            Err(CallError::Rejected(rpc_error))
                if rpc_error.code == trued_model::wire::RpcErrorCode::Busy && retries < MAX_BUSY_RETRIES =>
            {
                retries += 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(error @ (CallError::Unreachable { .. } | CallError::TimedOut { .. })) => {
                return Err(CliError::new(Exit::Unreachable, error.to_string())
                    .hint("every fileserver must be reachable; select the reachable ones with --fileserver")
                    .into());
            }
            Err(error) => return Err(anyhow::Error::new(error).context(format!("querying {}", endpoint.name))),
        }
    }
}
