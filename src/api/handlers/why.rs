//! HTTP handlers for [`trued_admin::why`].

use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::Admin;
use trued_admin::why::{self, SubjectQuery};
use trued_api_types::SubjectReport;

/// `GET /api/v1/why?subject=`
pub async fn show(
    State(admin): State<Admin>,
    Query(query): Query<SubjectQuery>,
) -> ApiResult<SubjectReport> {
    Ok(Json(why::show(&admin, query).await?))
}
