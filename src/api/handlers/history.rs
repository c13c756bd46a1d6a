//! HTTP handlers for [`trued_admin::history`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::Admin;
use trued_admin::history::{self, AuditQuery};
use trued_api_types::AuditList;

/// `GET /api/v1/audit?actor=&action=&subject=&before=&limit=`
pub async fn changes(
    State(admin): State<Admin>,
    Query(query): Query<AuditQuery>,
) -> ApiResult<AuditList> {
    Ok(Json(history::changes(&admin, query).await?))
}
