//! HTTP handlers for [`trued_admin::fileservers`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, fileservers};
use trued_api_types::{
    AddFileserverRequest, ChangeResponse, FileserverDetails, FileserverList, FleetMembership,
    SetIntentRequest, SetUrlRequest, SetWeightRequest,
};

/// `GET /api/v1/fileservers`
pub async fn list(State(admin): State<Admin>) -> ApiResult<FileserverList> {
    Ok(Json(fileservers::list(&admin).await?))
}

/// `GET /api/v1/fileservers/{name}`
pub async fn show(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<FileserverDetails> {
    Ok(Json(fileservers::show(&admin, name).await?))
}

/// `POST /api/v1/fileservers`
pub async fn add(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<AddFileserverRequest>,
) -> ApiResult<FleetMembership> {
    Ok(Json(fileservers::add(&admin, operator, request).await?))
}

/// `PUT /api/v1/fileservers/{name}/url`
pub async fn set_url(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetUrlRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(fileservers::set_url(&admin, operator, name, request).await?))
}

/// `PUT /api/v1/fileservers/{name}/intent`
pub async fn set_intent(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetIntentRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(fileservers::set_intent(&admin, operator, name, request).await?))
}

/// `PUT /api/v1/fileservers/{name}/weight`
pub async fn set_weight(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetWeightRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(fileservers::set_weight(&admin, operator, name, request).await?))
}
