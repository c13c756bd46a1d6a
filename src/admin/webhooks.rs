//! Ends a webhook's subscription to pushes. A configuration change alone never does, so that a
//! controller with a wrong configuration loses no events.

use super::error::{AdminError, reason};
use super::fileservers::with_audit;
use super::state::Admin;
use trued_api_types::{ChangeResponse, UnsubscribeWebhookRequest};
use trued_db::push_events::{self, SubscriptionStatus};
use trued_model::operator::Operator;

/// Stops recording push events for a webhook and deletes its undelivered ones. Idempotent.
///
/// # Errors
/// Fails if a controller still delivers to the webhook, or on a database error.
pub async fn unsubscribe(
    admin: &Admin,
    operator: Operator,
    request: UnsubscribeWebhookRequest,
) -> Result<ChangeResponse, AdminError> {
    let (name, reason) = (&request.name, reason(&request.reason)?);
    let SubscriptionStatus { subscribed, active, undelivered } =
        push_events::status(&admin.db, name).await?;
    if !subscribed && undelivered == 0 {
        let message = format!("webhook {name:?} is not subscribed to pushes");
        return Ok(ChangeResponse { message, changed: false });
    }
    if active {
        return Err(AdminError::refused(format!("a controller still delivers pushes to {name}"))
            .hint("remove the webhook from every controller's configuration and restart them"));
    }
    if !request.dry_run {
        let detail = serde_json::json!({ "undelivered": undelivered });
        let db = with_audit(admin, &operator, "webhook.unsubscribe", name, Some(reason), detail);
        push_events::unsubscribe(&db, name).await?;
    }
    let verb = if request.dry_run { "would be" } else { "is" };
    let message = format!("webhook {name} {verb} unsubscribed; events discarded: {undelivered}");
    Ok(ChangeResponse { message, changed: !request.dry_run })
}
