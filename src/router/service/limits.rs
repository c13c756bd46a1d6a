//! The concurrency layer: rejects requests beyond the limit or the client's share of it at once.

use std::net::IpAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use tower::ServiceExt as _;
use trued_model::client::Client;
use trued_runtime::fair_share::{self, FairPermit, FairSemaphore, LimitReached};

use super::authorization::AuthorizedRequest;
use super::{GitResponse, Next, Rejection};

/// The limits that `router.max_concurrent_requests` sets, over all transports.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimits {
    /// Limits requests that await authorization. Shared by address.
    authorizing: FairSemaphore,
    /// Limits authorized requests. Shared by user and address.
    authorized: FairSemaphore,
}

impl ConcurrencyLimits {
    pub(crate) fn new(max_concurrent_requests: usize) -> Self {
        let semaphore = |name| FairSemaphore::new(name, max_concurrent_requests, 0);
        Self {
            authorizing: semaphore("router.max_concurrent_requests (authorization)"),
            authorized: semaphore("router.max_concurrent_requests"),
        }
    }

    /// Describes the limit that last caused a rejection, if within the last minute.
    pub(crate) fn saturation(&self) -> Option<String> {
        fair_share::saturation(&[&self.authorizing, &self.authorized])
    }

    /// Takes a slot for a request whose user is not yet known.
    pub(super) fn begin_authorization(&self, address: IpAddr) -> Result<FairPermit, LimitReached> {
        self.authorizing.try_acquire(&Client::unauthenticated(address))
    }

    /// Holds a slot until the request fails or its response body is dropped.
    pub(super) async fn enforce(
        self: Arc<Self>,
        request: AuthorizedRequest,
        next: Next<AuthorizedRequest>,
    ) -> Result<GitResponse, Rejection> {
        let permit = self.authorized.try_acquire(&request.context.client)?;
        let GitResponse { body, length, failed } = next.oneshot(request).await?;
        let body = body.inspect(move |_| {
            let _permit = &permit;
        });
        Ok(GitResponse { body: body.boxed(), length, failed })
    }
}
