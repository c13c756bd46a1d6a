//! Deadline propagation. Expired requests are rejected before any work starts.

use super::{PERMIT_TIMEOUT, RpcErrorResponse};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use std::time::Duration;
use trued_model::Millis;
use trued_model::wire::read::DEADLINE_HEADER;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Middleware that rejects requests whose deadline has passed.
pub(super) async fn enforce(request: Request, next: Next) -> Response {
    match remaining_time(request.headers()) {
        Err(error) => RpcErrorResponse(error).into_response(),
        Ok(Some(Duration::ZERO)) => RpcErrorResponse(RpcError::new(
            RpcErrorCode::Expired,
            "the request's deadline has passed",
        ))
        .into_response(),
        Ok(_) => next.run(request).await,
    }
}

/// Returns how long the request may wait for a concurrency permit.
pub(super) fn permit_timeout(headers: &HeaderMap) -> Duration {
    remaining_time(headers)
        .ok()
        .flatten()
        .map_or(PERMIT_TIMEOUT, |remaining| remaining.min(PERMIT_TIMEOUT))
}

/// Parses the deadline header. Returns `None` if the request has none.
fn remaining_time(headers: &HeaderMap) -> Result<Option<Duration>, RpcError> {
    let Some(value) = headers.get(DEADLINE_HEADER) else { return Ok(None) };
    let millis = value.to_str().ok().and_then(|text| text.parse::<i64>().ok());
    let millis = millis.ok_or_else(|| {
        RpcError::new(
            RpcErrorCode::BadRequest,
            format!("{DEADLINE_HEADER} must be a number of milliseconds"),
        )
    })?;
    Ok(Some(Millis(millis).to_duration()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_with(value: &str) -> HeaderMap {
        HeaderMap::from_iter([(
            axum::http::HeaderName::from_static(DEADLINE_HEADER),
            value.parse().unwrap(),
        )])
    }

    #[test]
    fn deadline_only_shortens_permit_timeout() {
        assert_eq!(permit_timeout(&HeaderMap::new()), PERMIT_TIMEOUT);
        assert_eq!(permit_timeout(&headers_with("700")), Duration::from_millis(700));
        assert_eq!(permit_timeout(&headers_with("99999999")), PERMIT_TIMEOUT);
        assert_eq!(remaining_time(&headers_with("-5")).unwrap(), Some(Duration::ZERO));
        assert_eq!(
            remaining_time(&headers_with("soon")).unwrap_err().code,
            RpcErrorCode::BadRequest
        );
    }
}
