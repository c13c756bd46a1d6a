//! HTTP handlers for [`trued_admin::populate`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::populate::{self, PopulateQuery};
use trued_api_types::ChangeResponse;
use trued_runtime::body::into_stream;

/// `POST /api/v1/repositories/{name}/populate?object_format=&refs=BYTES`
pub async fn populate(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Query(query): Query<PopulateQuery>,
    body: Body,
) -> ApiResult<ChangeResponse> {
    Ok(Json(populate::populate(&admin, operator, name, query, into_stream(body)).await?))
}
