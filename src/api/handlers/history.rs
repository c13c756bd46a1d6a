//! HTTP handlers for [`trued_admin::history`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::history::{self, AuditQuery, HistoryQuery};
use trued_api_types::{AuditList, PushList};

/// `GET /api/v1/repositories/{name}/pushes?before=&limit=`
pub async fn pushes(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<PushList> {
    Ok(Json(history::pushes(&admin, name, query).await?))
}

/// `GET /api/v1/audit?actor=&action=&subject=&before=&limit=`
pub async fn changes(
    State(admin): State<Admin>,
    Query(query): Query<AuditQuery>,
) -> ApiResult<AuditList> {
    Ok(Json(history::changes(&admin, query).await?))
}
