//! HTTP handlers for [`trued_admin::lfs`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::lfs::{self, LfsUploadQuery};
use trued_api_types::{ChangeResponse, LfsOidList, PurgeLfsRequest};
use trued_runtime::body::into_stream;

/// `PUT /api/v1/repositories/{name}/lfs-objects?oid=&size=BYTES`
pub async fn upload(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Query(query): Query<LfsUploadQuery>,
    body: Body,
) -> ApiResult<ChangeResponse> {
    Ok(Json(lfs::upload(&admin, &name, &query, into_stream(body)).await?))
}

/// `POST /api/v1/repositories/{name}/lfs-objects/missing`
pub async fn missing(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<LfsOidList>,
) -> ApiResult<LfsOidList> {
    Ok(Json(lfs::missing(&admin, &name, request).await?))
}

/// `POST /api/v1/repositories/{name}/purge-lfs`
pub async fn purge(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<PurgeLfsRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(lfs::purge(&admin, operator, name, request).await?))
}
