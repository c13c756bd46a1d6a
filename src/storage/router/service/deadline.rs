//! The deadline layer: rejects a request that the router neither answers nor starts to receive.
//!
//! Each dependency has a shorter timeout with a more specific error, so this is a last resort. The
//! deadline ends when the upload or the response starts. Those may take any time while they make
//! progress, and a push must not be cancelled while it commits.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;
use trued_runtime::body::ByteStream;

use super::{GitCall, GitError, GitRequest, GitResponse, LfsCall, LfsRequest, Next, Rejection};

/// Time allowed in addition to `router.deadline`, for authorization and name resolution.
const MARGIN: Duration = Duration::from_mins(1);

/// Limits the time until an upload or a response starts.
#[derive(Debug)]
pub(super) struct Deadline {
    timeout: Duration,
}

impl Deadline {
    /// `read_deadline` is the value of `router.deadline`.
    pub(super) const fn new(read_deadline: Duration) -> Self {
        Self { timeout: read_deadline.saturating_add(MARGIN) }
    }

    pub(super) async fn enforce(
        self: Arc<Self>,
        mut request: GitRequest,
        next: Next<GitRequest>,
    ) -> Result<GitResponse, Rejection> {
        // It may consist of many reads from replicas, each of which counts its own failure.
        let is_composite = matches!(request.call, GitCall::Content(_));
        let uploading = CancellationToken::new();
        request.call = match request.call {
            GitCall::Read { service, body, gzip } => {
                GitCall::Read { service, body: signal_first_poll(body, uploading.clone()), gzip }
            }
            GitCall::Push(body) => GitCall::Push(signal_first_poll(body, uploading.clone())),
            GitCall::Lfs(LfsRequest { token, base_url, call: LfsCall::Upload(object, body) }) => {
                let call = LfsCall::Upload(object, signal_first_poll(body, uploading.clone()));
                GitCall::Lfs(LfsRequest { token, base_url, call })
            }
            call @ (GitCall::AdvertiseFetch | GitCall::Lfs(_)) => call,
            GitCall::Content(call) if !call.is_write => GitCall::Content(call),
            // They wait for `push.queue_timeout`, and may have to recover another push. A write
            // through the content API limits each of its steps.
            GitCall::AdvertisePush | GitCall::Content(_) => return next.oneshot(request).await,
        };

        let expired = async {
            tokio::time::sleep(self.timeout).await;
            if uploading.is_cancelled() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            result = next.oneshot(request) => result,
            () = expired => {
                tracing::warn!(timeout = ?self.timeout, "request timed out");
                let error = if is_composite { GitError::Overloaded } else { GitError::Unavailable };
                Err(error("the request timed out in the router; try again later".to_owned()).into())
            }
        }
    }
}

fn signal_first_poll(body: ByteStream, signal: CancellationToken) -> ByteStream {
    let start = async move {
        signal.cancel();
        body
    };
    stream::once(start).flatten().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use tower::service_fn;

    /// Runs a push whose handler pauses for the given minutes before and after it reads the body.
    async fn push(before: u64, after: u64) -> Result<(), Rejection> {
        let next = service_fn(move |request: GitRequest| async move {
            tokio::time::sleep(Duration::from_mins(before)).await;
            if let GitCall::Push(mut body) = request.call {
                assert_eq!(body.next().await.unwrap().unwrap(), "pack");
            }
            tokio::time::sleep(Duration::from_mins(after)).await;
            Ok::<_, Rejection>(GitResponse::buffered(Bytes::new()))
        });
        let request = GitRequest {
            name: "a".to_owned(),
            credentials: None,
            address: [127, 0, 0, 1].into(),
            connection: trued_runtime::memory::Account::default(),
            protocol: None,
            route_override: None,
            call: GitCall::Push(stream::iter([Ok(Bytes::from_static(b"pack"))]).boxed()),
        };
        let deadline = Arc::new(Deadline::new(Duration::from_mins(1)));
        deadline.enforce(request, Next::new(next)).await.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn applies_only_until_the_upload_starts() {
        assert_eq!(push(1, 600).await, Ok(()));
        let timed_out = "the request timed out in the router; try again later";
        assert_eq!(push(3, 0).await, Err(Rejection::unavailable(timed_out)));
    }
}
