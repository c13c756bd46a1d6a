//! The concurrency layer: rejects requests beyond a limit or the client's share of it at once.

use std::net::IpAddr;
use std::sync::Arc;

use tower::ServiceExt as _;
use trued_model::client::Client;
use trued_runtime::fair_share::{self, FairPermit, FairSemaphore, LimitReached};
use trued_runtime::memory::{MemoryBudget, hold};

use super::authorization::AuthorizedRequest;
use super::{GitResponse, Next, Rejection};
use crate::RouterSettings;

/// Memory in bytes for the connection to an agent and the start of its response, which every
/// request may need. Handlers reserve whatever else they buffer.
const REQUEST_MEMORY: usize = 192 * 1024;

/// The limits on requests and their memory, over all transports.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimits {
    /// Limits requests that await authorization. Shared by address.
    authorizing: FairSemaphore,
    /// Limits authorized requests. Shared by user and address.
    authorized: FairSemaphore,
    memory: MemoryBudget,
}

impl ConcurrencyLimits {
    pub(crate) fn new(settings: &RouterSettings) -> Self {
        let semaphore = |name| FairSemaphore::new(name, settings.max_concurrent_requests, 0);
        Self {
            authorizing: semaphore("router.max_concurrent_requests (authorization)"),
            authorized: semaphore("router.max_concurrent_requests"),
            memory: settings.memory.clone(),
        }
    }

    /// Describes the limit that last caused a rejection, if within the last minute.
    pub(crate) fn saturation(&self) -> Option<String> {
        fair_share::saturation(&[&self.authorizing, &self.authorized])
            .or_else(|| self.memory.saturation())
    }

    /// Takes a slot for a request whose user is not yet known.
    pub(super) fn begin_authorization(&self, address: IpAddr) -> Result<FairPermit, LimitReached> {
        self.authorizing.try_acquire(&Client::unauthenticated(address))
    }

    /// Holds a slot and memory until the request fails or its response body is dropped.
    pub(super) async fn enforce(
        self: Arc<Self>,
        request: AuthorizedRequest,
        next: Next<AuthorizedRequest>,
    ) -> Result<GitResponse, Rejection> {
        let permit = self.authorized.try_acquire(&request.context.client)?;
        let mut memory = self.memory.reserve(&request.context.client, REQUEST_MEMORY)?;
        let GitResponse { body, length, failed, head } = next.oneshot(request).await?;
        // Only advertisements and LFS batches are larger, and they change nothing.
        memory.grow_to(length.unwrap_or(0))?;
        Ok(GitResponse { body: hold(body, (permit, memory)), length, failed, head })
    }
}
