//! Operations that explain the routing rules, and issue routing overrides.

use crate::access::secret;
use crate::change::Change;
use crate::error::AdminError;
use crate::expiry::format_timestamp;
use crate::lookup::{find_fileserver, find_repository};
use crate::state::Admin;
use crate::validate::{positive_duration, reason};
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    ExplainRouteQuery, RouteExplanation, RouteOverrideRequest, RouteOverrideResponse,
};
use trued_db::access::secrets::{self, Secret};
use trued_db::policy::routing_rules;
use trued_db::serving::routing::{self, Route};
use trued_model::audit::AuditAction;
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::route_override::RouteOverride;
use trued_model::routing_rules::{Reader, Resolution, RuleSet};

/// Longest lifetime of an override, which cannot be revoked.
const MAX_OVERRIDE_DURATION: Duration = Duration::from_hours(24);

/// Applies the stored rules to a repository's current replicas.
pub async fn explain(
    admin: &Admin,
    query: ExplainRouteQuery,
) -> Result<RouteExplanation, AdminError> {
    let route = find_route(admin, &query.repository).await?;
    let rules = RuleSet::parse(&routing_rules::current(&admin.db).await?).map_err(|error| {
        AdminError::refused(format!("the stored routing rules are invalid: {error}"))
            .hint("replace them with `trued policy set --file routing.rules=FILE`")
    })?;
    let attributes = routing_rules::attributes(&admin.db).await?;
    let sources = routing::sources(&route.replicas, &attributes);

    let user = query.user.as_deref().unwrap_or(ANONYMOUS_USER);
    // Routers truncate user names.
    let user = Client::new(user, Client::default().address).user;
    let reader = Reader { repository: &route.name, user: &user };
    let Resolution { tiers, steps } = rules.explain(reader, &sources);

    let replicas: Vec<_> = sources.iter().map(|fileserver| fileserver.name.to_owned()).collect();
    let order = tiers
        .iter()
        .map(|tier| tier.iter().map(|index| replicas[*index].clone()).collect())
        .collect();
    Ok(RouteExplanation { repository: route.name, user, replicas, steps, order })
}

/// Issues a signed override and records it in the audit log.
pub async fn issue_override(
    admin: &Admin,
    operator: Operator,
    request: RouteOverrideRequest,
) -> Result<RouteOverrideResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let Some(lifetime) = positive_duration(request.for_ms, MAX_OVERRIDE_DURATION) else {
        return Err(AdminError::bad_request(
            "a routing override must last more than 0s and at most one day",
        ));
    };
    let Route { id, name, replicas, .. } = find_route(admin, &request.repository).await?;
    let fileserver = find_fileserver(admin, &request.fileserver).await?.name;
    if !replicas.iter().any(|replica| replica.endpoint.name == fileserver) {
        return Err(AdminError::refused(format!("{fileserver} has no in-sync replica of {name}"))
            .hint(format!("`trued repo route {name}` lists the replicas")));
    }

    let expires_at = admin.db.now().await? + lifetime;
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let sign = async {
        let key =
            secrets::ensure(&admin.db, Secret::RouteOverride, secret::random_bytes()?).await?;
        let detail = json!({ "fileserver": fileserver, "until": expires_at });
        change.record(AuditAction::RouteOverride, &name, detail).await?;
        Ok(RouteOverride { repository: id, fileserver: fileserver.clone(), expires_at }.sign(&key))
    };
    let token = change.unless_dry_run(sign).await?;

    let verb = if token.is_some() { "sends" } else { "would send" };
    let end = format_timestamp(expires_at);
    let message = format!("the override {verb} reads of {name} to {fileserver} until {end}");
    Ok(RouteOverrideResponse { token, expires_at, message })
}

/// Returns the replicas that routers read from.
async fn find_route(admin: &Admin, name: &str) -> Result<Route, AdminError> {
    let name = find_repository(admin, name).await?.name;
    let mut route = routing::by_name(&admin.db, &name, &name)
        .await?
        .ok_or_else(|| AdminError::not_found(format!("repository {name:?} was removed")))?;
    route.replicas.retain(|replica| !replica.root_replaced);
    Ok(route)
}
