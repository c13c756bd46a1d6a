//! HTTP handlers for [`trued_admin::routing`].

use crate::auth::Authenticated;
use crate::error::ApiResult;
use axum::Json;
use axum::extract::{Query, State};
use trued_admin::Admin;
use trued_admin::routing::{self, ExplainRouteQuery};
use trued_api_types::{
    ChangeResponse, RouteExplanation, RouteOverrideRequest, RouteOverrideResponse, RoutingRules,
    SetRoutingRulesRequest,
};

/// `GET /api/v1/routing/rules`
pub async fn show(State(admin): State<Admin>) -> ApiResult<RoutingRules> {
    Ok(Json(routing::show(&admin).await?))
}

/// `PUT /api/v1/routing/rules`
pub async fn set(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<SetRoutingRulesRequest>,
) -> ApiResult<ChangeResponse> {
    Ok(Json(routing::set(&admin, operator, request).await?))
}

/// `GET /api/v1/routing/explain?repository=&user=`
pub async fn explain(
    State(admin): State<Admin>,
    Query(query): Query<ExplainRouteQuery>,
) -> ApiResult<RouteExplanation> {
    Ok(Json(routing::explain(&admin, query).await?))
}

/// `POST /api/v1/routing/overrides`
pub async fn issue_override(
    State(admin): State<Admin>,
    Authenticated(operator): Authenticated,
    Json(request): Json<RouteOverrideRequest>,
) -> ApiResult<RouteOverrideResponse> {
    Ok(Json(routing::issue_override(&admin, operator, request).await?))
}
