//! Checks what a request contains, once its sender is known or need not be.
//!
//! Each check returns the request and the memory that is reserved for its buffered body. The caller
//! holds the reservation until the handler returns.

use super::body::{buffer_and_validate, encodes_nul};
use super::csrf;
use crate::error::ApiError;
use axum::extract::Request;
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_runtime::body::{BodyDeadline, drain, into_stream};
use trued_runtime::listener::ClientAddress;
use trued_runtime::memory::{Account, Reservation};

/// Checks the body of a request that needs no authentication.
pub(crate) async fn check_public(request: Request) -> Result<(Request, Reservation), ApiError> {
    let mut memory = connection_account(&request).empty();
    let request = buffer_and_validate(request, BodyDeadline::default(), &mut memory).await?;
    Ok((request, memory))
}

/// Charges the connection's memory to the user, then checks the URL, the body and the CSRF token.
pub(super) async fn check_user(
    request: Request,
    operator: &Operator,
    form_token: &str,
) -> Result<(Request, Reservation), ApiError> {
    let connection = connection_account(&request);
    if let Some(address) = request.extensions().get::<ClientAddress>() {
        connection.assign(&Client::new(&operator.name, address.network()))?;
    }

    // PostgreSQL rejects NUL in text.
    if encodes_nul(request.uri().to_string().as_bytes()) {
        drain(into_stream(request.into_body())).await;
        return Err(ApiError::bad_request("the URL must not contain NUL characters"));
    }

    let mut memory = connection.empty();
    let request = buffer_and_validate(request, BodyDeadline::default(), &mut memory).await?;
    let request = csrf::verify(request, form_token).await?;
    Ok((request, memory))
}

pub(super) fn connection_account(request: &Request) -> Account {
    request.extensions().get::<Account>().cloned().unwrap_or_default()
}
