//! The body of error responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Error returned when a request fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ApiError)]
pub struct ErrorBody {
    /// One of `bad-request`, `unauthorized`, `forbidden`, `needs-admin`, `not-found`, `refused`,
    /// `replanned`, `unsafe`, `unavailable` or `failed`.
    pub code: String,
    /// Human-readable description of the error.
    pub message: String,
    /// Suggested next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// With `replanned`: the IDs of the fileservers that have failed so far, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub avoid: Option<String>,
}
