//! Validation that tokens and SSH keys share.

use crate::error::AdminError;
use crate::validate::{check_name, duration_within};
use std::time::Duration;
use trued_model::Millis;
use trued_model::permissions::{ANONYMOUS_USER, Permissions};

/// Maximum lifetime of an expiring token: ten years.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_hours(3_653 * 24);

/// Shortest lifetime of any credential.
pub(crate) const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Validates the lifetime of a new token or SSH key. `None` means unlimited.
pub(crate) fn check_lifetime(requested: Option<Millis>) -> Result<Option<Duration>, AdminError> {
    let Some(requested) = requested else { return Ok(None) };
    match duration_within(requested, MIN_LIFETIME..=MAX_TOKEN_LIFETIME) {
        Some(lifetime) => Ok(Some(lifetime)),
        None => Err(AdminError::bad_request(
            "the lifetime must be between one second and ten years, or unlimited",
        )),
    }
}

/// Validates the user, permissions and lifetime of a new Git token or SSH key, and returns the
/// lifetime.
pub(crate) fn check_credential(
    user: &str,
    permissions: &Permissions,
    lifetime: Option<Millis>,
) -> Result<Option<Duration>, AdminError> {
    check_name("a user", user)?;
    if user == ANONYMOUS_USER {
        return Err(AdminError::bad_request(
            "the user anonymous is reserved for clients without credentials",
        ));
    }
    if user == trued_model::operator::Operator::LOCAL {
        return Err(AdminError::bad_request("the user local is reserved for local operators"));
    }
    let lifetime = check_lifetime(lifetime)?;
    permissions.validate().map_err(|error| AdminError::bad_request(error.to_string()))?;
    Ok(lifetime)
}
