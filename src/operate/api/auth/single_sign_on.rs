//! Identifies operators by signed tokens. Each request carries its token, so there is no session.

use crate::error::ApiError;
use axum::http::HeaderMap;
use std::net::IpAddr;
use trued_jwt::{Issuers, TokenError};
use trued_model::operator::Operator;

/// Returns `None` if `token` is not a JWT.
pub(super) async fn verify(
    issuers: &Issuers,
    token: &str,
    address: IpAddr,
) -> Result<Option<Operator>, ApiError> {
    match issuers.verify_operator(token, address).await {
        Ok(operator) => Ok(Some(operator)),
        Err(TokenError::NotSigned) => Ok(None),
        Err(error @ TokenError::NoGrant(_)) => Err(ApiError::forbidden(error.to_string())
            .hint("ask an administrator for an [[operator.grant]] in jwt.issuers_file")),
        Err(error @ TokenError::Unavailable) => Err(ApiError::unavailable(error.to_string())),
        Err(TokenError::UnknownIssuer | TokenError::Invalid(_)) => Err(invalid_token()),
    }
}

/// Verifies the header of an identity-aware proxy. Returns `None` only if there is no such header,
/// so that a refused user is never treated as local.
pub(super) async fn from_proxy(
    issuers: &Issuers,
    headers: &HeaderMap,
    address: IpAddr,
) -> Result<Option<Operator>, ApiError> {
    let names = issuers.operator_headers().await;
    let Some(value) = names.iter().find_map(|name| headers.get(name)) else { return Ok(None) };
    let token = value.to_str().unwrap_or_default();
    verify(issuers, token, address).await?.ok_or_else(invalid_token).map(Some)
}

fn invalid_token() -> ApiError {
    ApiError::unauthorized("the signed token is invalid or expired")
        .hint("the controller's log has the reason")
}
