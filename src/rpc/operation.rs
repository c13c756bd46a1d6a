//! Parses the response of a long-running operation: progress lines followed by one result line.

use super::call::{unreachable, invalid_response};
use super::{CallError, CallControl};
use trued_model::grant::Endpoint;
use trued_model::wire::StreamMessage;
use futures::StreamExt as _;
use reqwest::Response;
use serde::de::DeserializeOwned;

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
    let mut last_line_at = tokio::time::Instant::now();
    loop {
        let next = tokio::time::timeout_at(last_line_at + control.idle_timeout, stream.next()).await;
        let chunk = match next {
            Err(_) => return Err(CallError::TimedOut { fileserver: agent.name.clone(), after: control.idle_timeout }),
            Ok(None) => return Err(truncated(agent)),
            Ok(Some(Err(error))) => return Err(unreachable(agent, &error)),
            Ok(Some(Ok(chunk))) => chunk,
        };
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            last_line_at = tokio::time::Instant::now();
            if let Some(result) = handle_line::<T>(agent, &line, control) {
                return result;
            }
        }
        if buffer.len() > MAX_LINE_BYTES {
            return Err(invalid_response(agent, &format!("line exceeds {MAX_LINE_BYTES} bytes")));
        }
    }
}

fn handle_line<T: DeserializeOwned>(agent: &Endpoint, line: &[u8], control: &CallControl) -> Option<Result<T, CallError>> {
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

fn truncated(agent: &Endpoint) -> CallError {
    CallError::Unreachable { fileserver: agent.name.clone(), reason: "the response was truncated".to_owned() }
}
