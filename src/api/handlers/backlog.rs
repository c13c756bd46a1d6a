//! HTTP handlers for [`trued_admin::backlog`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::Admin;
use trued_admin::backlog::{self, BacklogQuery};
use trued_api_types::BacklogList;

/// `GET /api/v1/backlog?goal=&fileserver=&state=&limit=&after=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<BacklogQuery>,
) -> ApiResult<BacklogList> {
    Ok(Json(backlog::list(&admin, query).await?))
}
