//! HTTP handlers for [`trued_admin::removals`].

use crate::auth::{Authenticated, check_role};
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, State};
use trued_admin::{Admin, removals};
use trued_api_types::{
    ChangeResponse, RemoveRepositoryRequest, RenameRepositoryRequest, UndeleteRepositoryRequest,
};
use trued_model::operator::OperatorRole;

/// `POST /api/v1/repositories/{name}/remove`
pub async fn remove(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RemoveRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(removals::remove(&admin, operator, name, request).await?))
}

/// `POST /api/v1/repositories/{name}/undelete`
pub async fn undelete(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UndeleteRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    // Like a rename, a new name changes who can read the repository.
    if request.name.is_some() {
        check_role(&operator, OperatorRole::Admin)?;
    }
    Ok(Json(removals::undelete(&admin, operator, name, request).await?))
}

/// `PUT /api/v1/repositories/{name}/name`
pub async fn rename(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<RenameRepositoryRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(removals::rename(&admin, operator, name, request).await?))
}
