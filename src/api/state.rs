//! State shared by all handlers.

use super::auth::AuthConfig;
use axum::extract::FromRef;
use tokio_util::sync::CancellationToken;
use trued_admin::Admin;

/// Shared state of the API handlers. Cheap to clone.
#[derive(Clone)]
pub struct ApiState {
    /// Dependencies of the admin operations.
    pub admin: Admin,
    /// Authentication settings.
    pub auth: AuthConfig,
    /// Cancelled when shutdown is requested, while requests are still served.
    pub shutdown_requested: CancellationToken,
}

impl FromRef<ApiState> for Admin {
    fn from_ref(api: &ApiState) -> Self {
        api.admin.clone()
    }
}
