//! Handlers of `/api/v1`. Each extracts its arguments and calls one admin operation. The OpenAPI
//! operation ID is the module name followed by the function name.

pub mod adopt;
pub mod backlog;
pub mod circuit_breakers;
pub mod compare;
pub mod components;
pub mod drains;
pub mod dry_run;
pub mod fileservers;
pub mod git_tokens;
pub mod goals;
pub mod history;
pub mod imports;
pub mod labels;
pub mod limits;
pub mod maintenance_leases;
pub mod mutes;
pub mod overrides;
pub mod populate;
pub mod refs;
pub mod removals;
pub mod repositories;
pub mod status;
pub mod tokens;
pub mod why;
pub mod work;

use axum::body::Body;
use std::time::Duration;
use trued_runtime::body::{ByteStream, with_idle_timeout};

/// Idle timeout of the request body. Git may count objects for minutes, but that happens before the
/// request starts.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// Converts a request body to a stream that fails when the client stalls.
fn stream(body: Body) -> ByteStream {
    with_idle_timeout(body.into_data_stream(), BODY_IDLE_TIMEOUT)
}
