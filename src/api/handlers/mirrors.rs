//! HTTP handlers for [`trued_admin::mirrors`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::pagination::PageQuery;
use trued_admin::{Admin, mirrors};
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, MirrorList,
    RemoveMirrorRequest, SetMirrorRequest,
};

/// `GET /api/v1/mirrors?after=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<MirrorList> {
    Ok(Json(mirrors::list(&admin, query).await?))
}

/// `GET /api/v1/mirrors/{name}`
pub async fn show(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<MirrorDetails> {
    Ok(Json(mirrors::show(&admin, &name).await?))
}

/// `POST /api/v1/mirrors`
pub async fn add(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<AddMirrorRequest>,
) -> ApiResult<AddMirrorResponse> {
    Ok(Json(mirrors::add(&admin, operator, request).await?))
}

/// `PUT /api/v1/mirrors/{name}`
pub async fn set(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetMirrorRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(mirrors::set(&admin, operator, &name, request).await?))
}

/// `POST /api/v1/mirrors/{name}/sync`. Ignores the body, so that a forge's webhook can call it.
pub async fn sync(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(mirrors::sync(&admin, &name).await?))
}

/// `POST /api/v1/mirrors/{name}/remove`
pub async fn remove(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RemoveMirrorRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(mirrors::remove(&admin, operator, &name, request).await?))
}
