//! HTTP handlers for [`trued_admin::webhooks`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::State;
use trued_admin::{Admin, webhooks};
use trued_api_types::{ChangeResponse, UnsubscribeWebhookRequest};

/// `POST /api/v1/webhooks/unsubscribe`
pub async fn unsubscribe(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<UnsubscribeWebhookRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(webhooks::unsubscribe(&admin, operator, request).await?))
}
