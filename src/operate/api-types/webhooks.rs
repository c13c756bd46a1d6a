//! Types of the webhook API.

use crate::ChangeResponse;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

operations! {
    enum WebhookOperation;

    UnsubscribeWebhook {
        id: "webhooks_unsubscribe",
        summary: "Discard events",
        method: Post,
        path: "/webhooks/unsubscribe",
        role: Admin,
        request: Json<UnsubscribeWebhookRequest>,
        response: ChangeResponse,
    }
}

/// Request to stop recording events for a webhook and to delete its undelivered ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UnsubscribeWebhookRequest {
    /// Webhook name.
    pub name: String,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}
