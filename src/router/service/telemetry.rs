//! The outermost layer: gives each request a tracing span and counts rejections.
//!
//! Reads and pushes that have started count their own outcomes, because they outlive the call.

use std::sync::Arc;

use tower::ServiceExt as _;
use tracing::Instrument as _;
use trued_replication::push::PushError;
use trued_runtime::fair_share::LimitReached;
use trued_runtime::memory::MemoryError;
use trued_runtime::telemetry::metrics::PushMetrics;
use trued_runtime::telemetry::metrics::router::RouterMetrics;

use super::{GitError, GitRequest, GitResponse, Next};
use crate::authorize::Access;

/// An error from an inner layer, and how to count it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    error: GitError,
    /// The metric's `outcome` label, or `None` if the error is counted elsewhere or not at all.
    outcome: Option<&'static str>,
}

impl Rejection {
    pub(super) const fn refused(error: GitError) -> Self {
        Self { error, outcome: Some("refused") }
    }

    pub(super) fn unavailable(message: &str) -> Self {
        Self { error: GitError::Unavailable(message.to_owned()), outcome: Some("unavailable") }
    }

    pub(super) const fn uncounted(error: GitError) -> Self {
        Self { error, outcome: None }
    }
}

impl From<LimitReached> for Rejection {
    fn from(reached: LimitReached) -> Self {
        Self { error: GitError::Unavailable(reached.to_string()), outcome: Some("overloaded") }
    }
}

impl From<MemoryError> for Rejection {
    fn from(error: MemoryError) -> Self {
        Self { error: error.into(), outcome: Some("overloaded") }
    }
}

impl From<PushError> for Rejection {
    /// The push coordinator counts its own errors.
    fn from(error: PushError) -> Self {
        Self::uncounted(GitError::Push(error))
    }
}

/// Counts rejected requests. Pushes are counted separately, so that read traffic does not hide a
/// push outage.
#[derive(Debug)]
pub(crate) struct RejectionCounter {
    pub(crate) reads: Arc<RouterMetrics>,
    pub(crate) pushes: PushMetrics,
}

impl RejectionCounter {
    pub(crate) fn count(&self, access: Access, outcome: &'static str) {
        match access {
            Access::Read => self.reads.count_read(outcome),
            Access::Write => self.pushes.rejected_early(outcome),
        }
    }
}

/// Runs a request in its span, and counts and logs its rejection.
pub(super) async fn observe(
    rejections: Arc<RejectionCounter>,
    request: GitRequest,
    next: Next<GitRequest>,
) -> Result<GitResponse, GitError> {
    let access = request.call.access();
    let span = tracing::info_span!(
        "router.request",
        repository.name = request.name.as_str(),
        client.address = %request.address
    );
    let result = next.oneshot(request).instrument(span.clone()).await;
    result.map_err(|Rejection { error, outcome }| {
        tracing::debug!(parent: &span, %error, "request rejected");
        if let Some(outcome) = outcome {
            rejections.count(access, outcome);
        }
        error
    })
}
