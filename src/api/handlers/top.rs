//! HTTP handler for [`trued_admin::top`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::Admin;
use trued_admin::top::{self, TopQuery};
use trued_api_types::TrafficReport;

/// `GET /api/v1/top?by=&sort=&window_ms=&fileserver=&limit=`
pub async fn show(
    State(admin): State<Admin>,
    Query(query): Query<TopQuery>,
) -> ApiResult<TrafficReport> {
    Ok(Json(top::report(&admin, query).await?))
}
