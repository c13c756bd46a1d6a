//! Ends a webhook's subscription to pushes. A configuration change alone never does, so that a
//! controller with a wrong configuration loses no events.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{ChangeResponse, UnsubscribeWebhookRequest};
use trued_db::push_events::{self, SubscriptionStatus};
use trued_model::operator::Operator;

/// Stops recording push events for a webhook and deletes its undelivered ones. Idempotent.
pub async fn unsubscribe(
    admin: &Admin,
    operator: Operator,
    request: UnsubscribeWebhookRequest,
) -> Result<ChangeResponse, AdminError> {
    let name = &request.name;
    let reason = reason(&request.reason)?;
    let SubscriptionStatus { subscribed, active, undelivered } =
        push_events::status(&admin.db, name).await?;
    if !subscribed && undelivered == 0 {
        let message = format!("webhook {name:?} is not subscribed to pushes");
        return Ok(unchanged(message));
    }
    if active {
        return Err(AdminError::refused(format!("a controller still delivers pushes to {name}"))
            .hint("remove the webhook from every controller's configuration and restart them"));
    }

    let describe =
        |verb| format!("webhook {name} {verb} unsubscribed; events discarded: {undelivered}");
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = describe("would be");
    let write = async {
        let detail = json!({ "undelivered": undelivered });
        let db = change.audited("webhook.unsubscribe", name, detail);
        push_events::unsubscribe(&db, name).await?;
        Ok(changed(describe("is")))
    };
    change.apply(preview, write).await
}
