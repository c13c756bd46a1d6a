//! Charges a request to the share of the Git client that it names.

use std::time::Duration;

use axum::http::HeaderMap;
use trued_model::client::{CLIENT_HEADER, Client};
use trued_model::wire::RpcError;
use trued_runtime::fair_share::{FairPermit, FairSemaphore};

use super::deadline;
use crate::errors::limit_error;

/// Returns the client that the request names. Requests that name none, such as those of hooks,
/// share one identity.
pub(super) fn named_client(headers: &HeaderMap) -> Client {
    let client = headers.get(CLIENT_HEADER).and_then(|value| Client::from_header(value.as_bytes()));
    client.unwrap_or_default()
}

/// Waits for a permit within the share of the request's client.
pub(super) async fn acquire_for_client(
    permits: &FairSemaphore,
    headers: &HeaderMap,
) -> Result<FairPermit, RpcError> {
    let client = named_client(headers);
    permits.acquire(&client, permit_timeout(headers)).await.map_err(|error| limit_error(&error))
}

/// Returns how long to wait for a permit. It leaves time for a rejection to arrive before the
/// caller's deadline, because a timeout counts against the fileserver.
pub(super) fn permit_timeout(headers: &HeaderMap) -> Duration {
    deadline::permit_timeout(headers) * 3 / 4
}
