//! HTTP handlers for [`trued_admin::repositories`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Path, Query, State};
use trued_admin::Admin;
use trued_admin::pagination::PageQuery;
use trued_admin::repositories::{self, RepositoryQuery};
use trued_api_types::{
    BackupRequest, ChangeResponse, DefaultReplicationFactor, LaggingReplicaList, RepositoryDetails,
    RepositoryList, ScrubRequest, SetReplicationFactorRequest,
};

/// `GET /api/v1/repositories?after=&limit=&under_replicated=&removed=`
pub async fn list(
    State(admin): State<Admin>,
    Query(query): Query<RepositoryQuery>,
) -> ApiResult<RepositoryList> {
    Ok(Json(repositories::list(&admin, query).await?))
}

/// `GET /api/v1/lagging-replicas?after=&limit=`
pub async fn lagging(
    State(admin): State<Admin>,
    Query(query): Query<PageQuery>,
) -> ApiResult<LaggingReplicaList> {
    Ok(Json(repositories::lagging(&admin, query).await?))
}

/// `GET /api/v1/repositories/{name}`
pub async fn show(
    State(admin): State<Admin>,
    Path(name): Path<String>,
) -> ApiResult<RepositoryDetails> {
    Ok(Json(repositories::show(&admin, name).await?))
}

/// `PUT /api/v1/repositories/{name}/replication-factor`
pub async fn set_replication_factor(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetReplicationFactorRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(repositories::set_replication_factor(&admin, operator, name, request).await?))
}

/// `GET /api/v1/default-replication-factor`
pub async fn default_replication_factor(
    State(admin): State<Admin>,
) -> ApiResult<DefaultReplicationFactor> {
    Ok(Json(repositories::default_replication_factor(&admin).await?))
}

/// `PUT /api/v1/default-replication-factor`
pub async fn set_default_replication_factor(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<SetReplicationFactorRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(repositories::set_default_replication_factor(&admin, operator, request).await?))
}

/// `POST /api/v1/repositories/{name}/backup`
pub async fn back_up(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<BackupRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(trued_admin::backups::request(&admin, operator, name, request).await?))
}

/// `POST /api/v1/repositories/{name}/scrub`
pub async fn scrub(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Path(name): Path<String>,
    Json(request): Json<ScrubRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(repositories::scrub(&admin, operator, name, request).await?))
}
