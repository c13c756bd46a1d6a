//! Stores a committed revocation or creation on the fileservers before the response is sent.

use crate::error::AdminError;
use crate::state::Admin;
use trued_api_types::ChangeResponse;
use trued_runtime::telemetry::with_causes;

/// Returns a warning unless every fileserver has stored every revocation.
pub(super) async fn deliver(admin: &Admin) -> Option<String> {
    match admin.storage.deliver_revocations().await {
        Ok(lacking) if lacking.is_empty() => None,
        Ok(lacking) => {
            Some(format!("not yet stored on {}; the controller retries", lacking.join(", ")))
        }
        Err(error) => {
            tracing::warn!(error = with_causes(&error), "cannot deliver a revocation");
            Some("not yet stored on the fileservers; the controller retries".to_owned())
        }
    }
}

/// Runs `write`, which commits a revocation, and then [`confirm`]s it.
pub(super) async fn store(
    admin: &Admin,
    write: impl Future<Output = Result<ChangeResponse, AdminError>>,
) -> Result<ChangeResponse, AdminError> {
    Ok(confirm(admin, false, write.await?).await)
}

/// Runs `write`, which creates a token or SSH key, and then delivers that fact. The credential
/// works without it, so a fileserver that lacks it is not worth a warning.
pub(super) async fn store_creation<T>(
    admin: &Admin,
    write: impl Future<Output = Result<T, AdminError>>,
) -> Result<T, AdminError> {
    let response = write.await?;
    deliver(admin).await;
    Ok(response)
}

/// Runs [`deliver`], except in a dry run, and adds its warning to the response.
pub(super) async fn confirm(
    admin: &Admin,
    dry_run: bool,
    mut response: ChangeResponse,
) -> ChangeResponse {
    if !dry_run && let Some(warning) = deliver(admin).await {
        response.message = format!("{}; {warning}", response.message);
    }
    response
}
