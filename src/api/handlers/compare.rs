//! HTTP handlers for [`trued_admin::compare`].

use crate::error::ApiResult;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::compare::{self, CompareQuery};
use trued_api_types::CompareResponse;
use trued_runtime::body::into_stream;

/// `POST /api/v1/repositories/{name}/compare?object_format=`
pub async fn compare(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<CompareQuery>,
    body: Body,
) -> ApiResult<CompareResponse> {
    Ok(Json(compare::compare(&admin, name, query, into_stream(body)).await?))
}
