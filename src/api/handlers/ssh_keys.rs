//! HTTP handlers for [`trued_admin::ssh_keys`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::pagination::PageQuery;
use trued_admin::{Admin, ssh_keys};
use trued_api_types::{AddSshKeyRequest, ChangeResponse, RemoveSshKeyRequest, SshKeyList};

/// `GET /api/v1/ssh-keys?after=&limit=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<SshKeyList> {
    Ok(Json(ssh_keys::list(&admin, query).await?))
}

/// `POST /api/v1/ssh-keys`
pub async fn add(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<AddSshKeyRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(ssh_keys::add(&admin, operator, request).await?))
}

/// `POST /api/v1/ssh-keys/remove`
pub async fn remove(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<RemoveSshKeyRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(ssh_keys::remove(&admin, operator, request).await?))
}
