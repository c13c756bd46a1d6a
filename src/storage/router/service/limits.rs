//! The concurrency layer: rejects requests beyond a limit or the client's share of it at once.
//!
//! While the database is slow, writes also wait for one of a few slots, or are shed unstarted.
//! While replicas are restored on an overloaded machine, all requests wait for a CPU.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tower::ServiceExt as _;
use trued_db::Database;
use trued_db::engine::backpressure;
use trued_model::client::Client;
use trued_runtime::fair_share::{self, FairPermit, FairSemaphore, LimitReached};
use trued_runtime::memory::{MemoryBudget, hold};

use super::request::AuthorizedRequest;
use super::run_queue::RunQueueLimit;
use super::{GitCall, GitResponse, Next, Rejection};
use crate::RouterSettings;

/// Memory in bytes for the connection to an agent and the start of its response, which every
/// request may need. Handlers reserve whatever else they buffer.
const REQUEST_MEMORY: usize = 192 * 1024;
/// Concurrent writes, of which backpressure allows a percentage. At its minimum, they leave most of
/// the connection pool free.
const THROTTLED_WRITES: u32 = 256;
/// How long a write waits for a slot while commits are slow.
const SHED_AFTER: Duration = Duration::from_secs(5);
/// Likewise while they are fast, so that the queue is only a burst that will drain.
const BURST_WAIT: Duration = Duration::from_mins(1);

/// The limits on requests and their memory, over all transports.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimits {
    /// Limits requests that await authorization. Shared by address.
    authorizing: FairSemaphore,
    /// Limits authorized requests. Shared by user and address.
    authorized: FairSemaphore,
    /// Limits the requests that write, under backpressure.
    writing: FairSemaphore,
    pub(crate) run_queue: Arc<RunQueueLimit>,
    memory: MemoryBudget,
    database: Database,
}

impl ConcurrencyLimits {
    pub(crate) fn new(settings: &RouterSettings, database: Database) -> Self {
        let semaphore = |name| FairSemaphore::new(name, settings.max_concurrent_requests, 0);
        Self {
            authorizing: semaphore("router.max_concurrent_requests (authorization)"),
            authorized: semaphore("router.max_concurrent_requests"),
            writing: FairSemaphore::new(
                "the limit on writes to a slow database",
                usize::MAX,
                settings.max_concurrent_requests,
            ),
            run_queue: Arc::new(RunQueueLimit::new(settings.max_concurrent_requests)),
            memory: settings.memory.clone(),
            database,
        }
    }

    /// Describes the limit that last caused a rejection, if within the last minute.
    pub(crate) fn saturation(&self) -> Option<String> {
        fair_share::saturation(&[&self.authorizing, &self.authorized, &self.writing])
            .or_else(|| self.memory.saturation())
    }

    /// Takes a slot for a request whose user is not yet known.
    pub(super) fn begin_authorization(&self, address: IpAddr) -> Result<FairPermit, LimitReached> {
        self.authorizing.try_acquire(&Client::unauthenticated(address))
    }

    async fn begin_write(&self, client: &Client) -> Result<FairPermit, LimitReached> {
        let pressure = self.database.backpressure();
        let slots = |rate| backpressure::scaled_limit(THROTTLED_WRITES, rate) as usize;
        self.writing.resize(pressure.client_rate().map_or(usize::MAX, slots));
        let timeout = if pressure.has_slow_commits { SHED_AFTER } else { BURST_WAIT };
        self.writing.acquire(client, timeout).await
    }

    /// Holds a slot and memory until the request fails or its response body is dropped.
    pub(super) async fn enforce(
        self: Arc<Self>,
        mut request: AuthorizedRequest,
        next: Next<AuthorizedRequest>,
    ) -> Result<GitResponse, Rejection> {
        self.run_queue.admit(&request.context.client).await;
        // First, so that waiting writes hold nothing that reads need.
        let mut write_permit = None;
        if request.call.is_write() {
            match self.begin_write(&request.context.client).await {
                Ok(permit) => write_permit = Some(permit),
                Err(limit) if matches!(request.call, GitCall::Push(_)) => {
                    request.shed = Some(limit);
                }
                Err(limit) => return Err(limit.into()),
            }
        }
        let permit = self.authorized.try_acquire(&request.context.client)?;
        let mut memory = self.memory.reserve(&request.context.client, REQUEST_MEMORY)?;
        let response = next.oneshot(request).await?;
        // Only advertisements and LFS batches are larger, and they change nothing.
        memory.grow_to(response.length.unwrap_or(0))?;
        Ok(GitResponse { body: hold(response.body, (permit, write_permit, memory)), ..response })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use trued_db::scratch::ScratchDatabase;
    use trued_db::testing::throttle;

    #[tokio::test]
    async fn running_writes_count_against_a_reduced_limit() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let limits = ConcurrencyLimits::new(&crate::tests::settings(), db.clone());
        let client = Client::default();
        let begin = || limits.begin_write(&client).now_or_never().map(Result::unwrap);
        throttle(db, 3, 100);
        let mut running: Vec<_> = (0..1_000).map(|_| begin().unwrap()).collect();

        throttle(db, 3, 3);
        let mut waiting = Box::pin(limits.begin_write(&client));
        assert!((&mut waiting).now_or_never().is_none());
        running.truncate(7);
        assert!((&mut waiting).now_or_never().is_none());
        running.pop();
        running.push(waiting.await.unwrap());
        assert!(begin().is_none());

        throttle(db, 13, 13);
        assert!(begin().is_some());
        scratch.close().await;
    }
}
