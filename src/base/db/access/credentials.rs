//! What tokens and SSH keys share.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::Millis;
use trued_model::permissions::Permissions;

/// Minimum interval between updates of `used_at`, so that frequent scrapes cause no writes.
pub(crate) const USAGE_UPDATE_INTERVAL: Duration = Duration::from_mins(10);

/// A Git token or SSH key that is neither expired nor revoked.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ValidCredential {
    /// The user recorded for pushes.
    pub user_name: String,
    /// `None` for an SSH key.
    #[sqlx(skip)]
    pub token_name: Option<String>,
    pub permissions: Json<Permissions>,
    /// Time until expiry by the database clock, or `None` if it is valid until revoked.
    pub remaining: Option<Millis>,
    /// Whether the caller should record the use.
    pub usage_outdated: bool,
}
