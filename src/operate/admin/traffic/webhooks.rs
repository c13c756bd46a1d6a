//! Ends a webhook's subscriptions. A configuration change alone never does, so that a
//! controller with a wrong configuration loses no events.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{ChangeResponse, UnsubscribeWebhookRequest};
use trued_db::webhook_events::subscriptions;
use trued_model::audit::AuditAction;
use trued_model::event::EventQueue;
use trued_model::operator::Operator;

/// Stops recording the kinds of event that no controller delivers to a webhook, and deletes the
/// undelivered ones. Idempotent.
pub async fn unsubscribe(
    admin: &Admin,
    operator: Operator,
    request: UnsubscribeWebhookRequest,
) -> Result<ChangeResponse, AdminError> {
    let name = &request.name;
    let reason = reason(&request.reason)?;
    let mut is_active = false;
    let mut abandoned = Vec::new();
    let mut undelivered = 0;
    for &queue in EventQueue::ALL {
        let status = subscriptions::status(&admin.db, name, queue).await?;
        if !status.subscribed && status.undelivered == 0 {
            continue;
        }
        if status.active {
            is_active = true;
        } else {
            abandoned.push(queue);
            undelivered += status.undelivered;
        }
    }
    if abandoned.is_empty() {
        if !is_active {
            return Ok(unchanged(format!("webhook {name:?} is not subscribed")));
        }
        return Err(AdminError::refused(format!("a controller still delivers events to {name}"))
            .hint("remove the webhook from every controller's configuration and restart them"));
    }

    let kept = if is_active { "; it keeps the kind of event that is still configured" } else { "" };
    let describe =
        |verb| format!("webhook {name} {verb} unsubscribed; events discarded: {undelivered}{kept}");
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = describe("would be");
    let write = async {
        let detail = json!({ "undelivered": undelivered });
        let db = change.audited(AuditAction::WebhookUnsubscribe, name, detail);
        for &queue in &abandoned {
            subscriptions::unsubscribe(&db, name, queue).await?;
        }
        Ok(changed(describe("is")))
    };
    change.apply(preview, write).await
}
