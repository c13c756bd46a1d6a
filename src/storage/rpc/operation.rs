//! Parses the response of a long-running operation: progress lines followed by one result line.

use std::time::Duration;

use futures::StreamExt as _;
use reqwest::Response;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;
use trued_model::grant::Endpoint;
use trued_model::wire::{OperationProgress, StreamMessage};

use super::request::{invalid_response, unreachable_error};
use super::{CallControl, CallError};

/// Maximum line length in bytes.
const MAX_LINE_BYTES: usize = 1024 * 1024;

/// Reads up to the result line. A stream that ends without one was truncated.
pub(super) async fn read_result<T: DeserializeOwned>(
    agent: &Endpoint,
    response: Response,
    control: &CallControl,
) -> Result<T, CallError> {
    let mut stream = response.bytes_stream();
    let mut buffer: Vec<u8> = Vec::new();
    // Only complete lines reset the idle timeout. Partial data is no evidence of progress.
    let mut last_line_at = Instant::now();
    loop {
        let next =
            tokio::time::timeout_at(last_line_at + control.idle_timeout, stream.next()).await;
        let chunk = match next {
            Err(_) => {
                return Err(CallError::TimedOut {
                    fileserver: agent.name.clone(),
                    after: control.idle_timeout,
                });
            }
            Ok(None) => return Err(truncated_error(agent)),
            Ok(Some(Err(error))) => return Err(unreachable_error(agent, &error)),
            Ok(Some(Ok(chunk))) => chunk,
        };

        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            last_line_at = Instant::now();
            if let Some(result) = handle_line::<T>(agent, &line, control) {
                return result;
            }
        }
        if buffer.len() > MAX_LINE_BYTES {
            return Err(invalid_response(agent, &format!("line exceeds {MAX_LINE_BYTES} bytes")));
        }
    }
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
