//! Parses the response of a long-running operation: progress lines followed by one result line.

use std::time::Duration;

use reqwest::Response;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_model::grant::Endpoint;
use trued_model::wire::{OperationProgress, StreamMessage};

use super::response::{invalid_response, unreachable_error};
use super::{CallControl, CallError};

/// Maximum line length in bytes.
const MAX_LINE_BYTES: usize = 1024 * 1024;

/// The unread lines of a response.
#[derive(Debug)]
pub(super) struct ResponseLines {
    response: Response,
    buffer: Vec<u8>,
}

impl ResponseLines {
    pub(super) const fn new(response: Response) -> Self {
        Self { response, buffer: Vec::new() }
    }

    /// Reads up to the next result line. A stream that ends without one was truncated.
    pub(super) async fn read_result<T: DeserializeOwned>(
        &mut self,
        agent: &Endpoint,
        control: &CallControl,
    ) -> Result<T, CallError> {
        // Only complete lines reset the idle timeout. Partial data is no evidence of progress.
        let mut last_line_at = Instant::now();
        loop {
            while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                last_line_at = Instant::now();
                if let Some(result) = handle_line::<T>(agent, &line, control) {
                    return result;
                }
            }
            if self.buffer.len() > MAX_LINE_BYTES {
                let reason = format!("line exceeds {MAX_LINE_BYTES} bytes");
                return Err(invalid_response(agent, &reason));
            }

            let deadline = last_line_at + control.idle_timeout;
            match tokio::time::timeout_at(deadline, self.response.chunk()).await {
                Err(_) => {
                    return Err(CallError::TimedOut {
                        fileserver: agent.name.clone(),
                        after: control.idle_timeout,
                    });
                }
                Ok(Ok(None)) => return Err(truncated_error(agent)),
                Ok(Err(error)) => return Err(unreachable_error(agent, &error)),
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
            }
        }
    }
}

/// Returns a control for a call that is cancelled by dropping it, and whose progress nobody reads.
pub(super) fn idle_control(idle_timeout: Duration) -> CallControl {
    CallControl { cancel: CancellationToken::new(), idle_timeout, progress: watch::channel(None).0 }
}

/// Publishes a progress line and returns `None`, or returns the result in a final line.
fn handle_line<T: DeserializeOwned>(
    agent: &Endpoint,
    line: &[u8],
    control: &CallControl,
) -> Option<Result<T, CallError>> {
    match serde_json::from_slice::<StreamMessage<T>>(line) {
        Ok(StreamMessage::Progress(progress)) => {
            control.progress.send_replace(Some(progress));
            None
        }
        Ok(StreamMessage::Done(done)) => Some(Ok(done)),
        Ok(StreamMessage::Error(rejection)) => Some(Err(rejection.into())),
        Err(error) => Some(Err(invalid_response(agent, &error))),
    }
}

fn truncated_error(agent: &Endpoint) -> CallError {
    CallError::Unreachable {
        fileserver: agent.name.clone(),
        reason: "the response was truncated".to_owned(),
    }
}

/// Completes when progress has not changed for `timeout`. Repeated identical updates do not count,
/// because an agent reports every second even if its operation hangs.
pub async fn stalled(mut progress: watch::Receiver<Option<OperationProgress>>, timeout: Duration) {
    let mut last = progress.borrow_and_update().clone();
    let mut deadline = Instant::now() + timeout;
    loop {
        match tokio::time::timeout_at(deadline, progress.changed()).await {
            Err(_) => return,
            // The sender is gone, so there will be no more progress.
            Ok(Err(_)) => return tokio::time::sleep_until(deadline).await,
            Ok(Ok(())) => {
                let current = progress.borrow_and_update().clone();
                if current != last {
                    last = current;
                    deadline = Instant::now() + timeout;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::ByteSize;

    #[tokio::test]
    async fn only_changed_progress_resets_timeout() {
        let timeout = Duration::from_millis(400);
        let (sender, receiver) = watch::channel(None);
        let moving = async {
            for bytes in 0.. {
                tokio::time::sleep(Duration::from_millis(50)).await;
                let bytes = ByteSize::new(u64::min(bytes, 10));
                sender.send_replace(Some(OperationProgress {
                    phase: "copying packs".into(),
                    bytes,
                    total: ByteSize::new(100),
                }));
            }
        };
        let started = Instant::now();
        let ended = async {
            tokio::select! { () = stalled(receiver, timeout) => {}, () = moving => {} }
        };
        tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();
        assert!(started.elapsed() >= Duration::from_millis(11 * 50) + timeout);
    }
}
