//! The outermost layer: gives each request a tracing span and counts rejections.
//!
//! Reads and pushes that have started count their own outcomes, because they outlive the call.

use std::net::IpAddr;
use std::sync::Arc;

use tower::ServiceExt as _;
use tracing::Instrument as _;
use trued_model::request_counts::RequestOutcome;
use trued_replication::metrics::PushMetrics;
use trued_replication::request_tally::Circumstances;
use trued_runtime::telemetry::LogLimit;

use super::{GitCall, GitError, GitRequest, GitResponse, Next, Rejection};
use crate::authorize::Access;
use crate::metrics::RouterMetrics;

/// Characters of a repository name that are logged. The client chooses the name.
const MAX_LOGGED_NAME_CHARS: usize = 255;

/// Counts rejected requests. Pushes are counted separately, so that read traffic does not hide a
/// push outage.
#[derive(Debug, Default)]
pub(crate) struct RejectionCounter {
    pub(crate) reads: Arc<RouterMetrics>,
    pub(crate) pushes: PushMetrics,
}

impl RejectionCounter {
    pub(crate) fn count(&self, access: Access, outcome: RequestOutcome, cause: &str) {
        let circumstances = Circumstances::because(cause);
        match access {
            Access::Read => self.reads.count_read(outcome, circumstances),
            Access::Write | Access::Admin => self.pushes.rejected_early(outcome, circumstances),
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
    let address = request.address;
    let name = request.name.clone();
    let has_credentials = request.credentials.is_some()
        || matches!(&request.call, GitCall::Lfs(lfs) if lfs.token.is_some());

    let span = tracing::info_span!(
        "router.request",
        repository.name = name,
        client.address = %request.address
    );
    let result = next.oneshot(request).instrument(span.clone()).await;
    result.map_err(|Rejection { error, is_counted }| {
        match error {
            GitError::Unauthenticated if !has_credentials => log_challenge(address, &name, access),
            GitError::Unauthenticated => {
                log_denial(address, &name, access, "the credentials are not valid");
            }
            GitError::NotFound | GitError::Forbidden(_) => {
                log_denial(address, &name, access, &error.to_string());
            }
            _ => tracing::debug!(parent: &span, %error, "request rejected"),
        }
        if is_counted {
            rejections.count(access, error.outcome(), &error.to_string());
        }
        error
    })
}

/// Logs a request that was refused for lack of access, at a bounded rate.
pub(crate) fn log_denial(client: IpAddr, name: &str, access: Access, reason: &str) {
    static DENIALS: LogLimit = LogLimit::new();
    if let Some(suppressed) = DENIALS.allow(client) {
        let repository = truncate(name);
        let access = access.as_str();
        tracing::warn!(%client, repository, access, reason, suppressed, "Git request denied");
    }
}

/// Git sends its credentials only after a challenge, so this is not a warning. It has its own
/// rate limit, so that it cannot crowd out denials.
fn log_challenge(client: IpAddr, name: &str, access: Access) {
    static CHALLENGES: LogLimit = LogLimit::new();
    if let Some(suppressed) = CHALLENGES.allow(client) {
        let repository = truncate(name);
        let access = access.as_str();
        tracing::info!(%client, repository, access, suppressed, "Git request without credentials");
    }
}

fn truncate(name: &str) -> String {
    name.chars().take(MAX_LOGGED_NAME_CHARS).collect()
}
