//! Reads an agent's response within a size limit, and converts its failures to a [`CallError`].

use futures::StreamExt as _;
use reqwest::Response;
use serde::de::DeserializeOwned;
use trued_model::grant::Endpoint;
use trued_model::humanize::error_chain;
use trued_model::wire::{RpcError, RpcErrorCode};

use super::CallError;

/// Maximum response size of a short call, in bytes.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of a ref list, the same as between agents. Two million refs take about 150 MB.
pub(super) const MAX_REF_LIST_BYTES: usize = 1024 * 1024 * 1024;

pub(super) async fn check_status(
    agent: &Endpoint,
    response: Response,
) -> Result<Response, CallError> {
    if response.status().is_success() {
        Ok(response)
    } else {
        Err(decode_error(agent, response).await)
    }
}

pub(super) async fn read_body(
    agent: &Endpoint,
    response: Response,
    max_bytes: usize,
) -> Result<Vec<u8>, CallError> {
    let mut stream = response.bytes_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| unreachable_error(agent, &error))?;
        if bytes.len() + chunk.len() > max_bytes {
            return Err(invalid_response(agent, &format!("body exceeds {max_bytes} bytes")));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

pub(super) fn parse_json<T: DeserializeOwned>(
    agent: &Endpoint,
    body: &[u8],
) -> Result<T, CallError> {
    serde_json::from_slice(body).map_err(|error| invalid_response(agent, &error))
}

/// Decodes the agent's error. Falls back to the HTTP status if the response came from a proxy or
/// another server.
async fn decode_error(agent: &Endpoint, response: Response) -> CallError {
    let status = response.status();
    let body = match read_body(agent, response, MAX_RESPONSE_BYTES).await {
        Ok(body) => body,
        Err(error) => return error,
    };
    match serde_json::from_slice::<RpcError>(&body) {
        Ok(rejection) => rejection.into(),
        Err(_) if status.is_server_error() => {
            RpcError::new(RpcErrorCode::Failed, format!("{} returned {status}", agent.name)).into()
        }
        Err(_) => invalid_response(agent, &format!("unexpected status {status}")),
    }
}

/// Wraps a connection error, including the messages of its sources.
pub(super) fn unreachable_error(
    agent: &Endpoint,
    error: &(dyn std::error::Error + 'static),
) -> CallError {
    CallError::Unreachable { fileserver: agent.name.clone(), reason: error_chain(error) }
}

pub(super) fn invalid_response(agent: &Endpoint, reason: &dyn std::fmt::Display) -> CallError {
    CallError::InvalidResponse { fileserver: agent.name.clone(), reason: reason.to_string() }
}
