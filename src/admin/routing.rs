//! Operations that show, set and explain the routing rules, and issue routing overrides.

use super::error::{AdminError, reason};
use super::fileservers::{self, record_audit, with_audit};
use super::overrides::format_timestamp;
use super::state::Admin;
use super::{repositories, secret};
use serde::Deserialize;
use serde_json::json;
use trued_api_types::{
    ChangeResponse, RouteExplanation, RouteOverrideRequest, RouteOverrideResponse, RoutingRules,
    SetRoutingRulesRequest,
};
use trued_db::routing::{self, Route};
use trued_db::routing_rules;
use trued_db::secrets::{self, Secret};
use trued_model::DurationMs;
use trued_model::client::Client;
use trued_model::git_token::ANONYMOUS_USER;
use trued_model::operator::Operator;
use trued_model::route_override::RouteOverride;
use trued_model::routing_rules::{Candidate, Reader, RuleSet};
use utoipa::ToSchema;

/// Longest lifetime of an override, which cannot be revoked: one day.
const MAX_OVERRIDE_DURATION: DurationMs = 24 * 60 * 60 * 1_000;

/// Selects the reads to explain.
#[derive(Debug, Clone, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExplainRouteQuery {
    /// The repository's name or ID.
    repository: String,
    /// The user. Defaults to `anonymous`.
    user: Option<String>,
}

/// Returns the stored rules.
///
/// # Errors
/// Fails on a database error.
pub async fn show(admin: &Admin) -> Result<RoutingRules, AdminError> {
    let Some(row) = routing_rules::current(&admin.db).await? else {
        return Ok(RoutingRules::default());
    };
    Ok(RoutingRules {
        rules: row.rules,
        set_at: Some(row.set_at),
        set_by: Some(row.set_by),
        reason: Some(row.reason),
    })
}

/// Replaces the rules. The message warns of paths that match no fileserver.
///
/// # Errors
/// Fails if the rules are invalid, or on a database error.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    request: SetRoutingRulesRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let rules = RuleSet::parse(&request.rules).map_err(|error| {
        AdminError::bad_request(format!("invalid routing rules: {error}"))
            .hint("the previous rules stay in effect; see docs/reference/routing-rules.md")
    })?;
    let fleet = trued_db::fileservers::all(&admin.db).await?;
    let attributes = routing_rules::attributes(&admin.db).await?;
    let candidates: Vec<_> = fleet
        .iter()
        .map(|one| Candidate {
            name: &one.name,
            rack: &one.rack,
            attributes: attributes.get(&one.id),
        })
        .collect();
    let previous = show(admin).await?.rules;
    let differs = previous != request.rules;
    let outcome = match (differs, request.dry_run, rules.is_empty()) {
        (false, ..) => "are unchanged",
        (true, true, true) => "would be removed",
        (true, true, false) => "would be replaced",
        (true, false, true) => "are removed",
        (true, false, false) => "are replaced; routers apply them within seconds",
    };
    let warning = match rules.unmatched(&candidates).as_slice() {
        [] => String::new(),
        paths => format!("; warning: no fileserver matches {}", paths.join(", ")),
    };
    let changed = differs && !request.dry_run;
    if changed {
        let detail = json!({ "was": previous, "rules": request.rules });
        let db = with_audit(admin, &operator, "route.set", "routing rules", Some(reason), detail);
        routing_rules::set(&db, &request.rules, &operator.name, reason).await?;
    }
    Ok(ChangeResponse { message: format!("the routing rules {outcome}{warning}"), changed })
}

/// Applies the stored rules to a repository's current replicas.
///
/// # Errors
/// Fails if the repository does not exist or the stored rules are invalid, or on a database error.
pub async fn explain(
    admin: &Admin,
    query: ExplainRouteQuery,
) -> Result<RouteExplanation, AdminError> {
    let route = find_route(admin, &query.repository).await?;
    let rules = RuleSet::parse(&show(admin).await?.rules).map_err(|error| {
        AdminError::refused(format!("the stored routing rules are invalid: {error}"))
            .hint("replace them with `trued route set`")
    })?;
    let attributes = routing_rules::attributes(&admin.db).await?;
    let candidates = routing_rules::candidates(&route.replicas, &attributes);
    let user = query.user.as_deref().unwrap_or(ANONYMOUS_USER);
    // Routers truncate user names.
    let user = Client::new(user, Client::default().address).user;
    let reader = Reader { repository: &route.name, user: &user };
    let (tiers, steps) = rules.explain(reader, &candidates);
    let replicas: Vec<_> = candidates.iter().map(|one| one.name.to_owned()).collect();
    let order =
        tiers.iter().map(|tier| tier.iter().map(|at| replicas[*at].clone()).collect()).collect();
    Ok(RouteExplanation { repository: route.name, user, replicas, steps, order })
}

/// Issues a signed override and records it in the audit log.
///
/// # Errors
/// Fails if the request is invalid or the fileserver has no in-sync replica, or on a database
/// error.
pub async fn issue_override(
    admin: &Admin,
    operator: Operator,
    request: RouteOverrideRequest,
) -> Result<RouteOverrideResponse, AdminError> {
    let reason = reason(&request.reason)?;
    if !(1..=MAX_OVERRIDE_DURATION).contains(&request.for_ms) {
        return Err(AdminError::bad_request(
            "a routing override must last more than 0s and at most one day",
        ));
    }
    let Route { id, name, replicas, .. } = find_route(admin, &request.repository).await?;
    let fileserver = fileservers::find(admin, &request.fileserver).await?.name;
    if !replicas.iter().any(|replica| replica.endpoint.name == fileserver) {
        return Err(AdminError::refused(format!("{fileserver} has no in-sync replica of {name}"))
            .hint(format!("`trued route explain {name}` lists the replicas")));
    }
    let expires_at = admin.db.now().await? + request.for_ms;
    let (verb, end) =
        (if request.dry_run { "would send" } else { "sends" }, format_timestamp(expires_at));
    let message = format!("the override {verb} reads of {name} to {fileserver} until {end}");
    if request.dry_run {
        return Ok(RouteOverrideResponse { token: None, expires_at, message });
    }
    let key = secrets::ensure(&admin.db, Secret::RouteOverride, secret::random_bytes()?).await?;
    let detail = json!({ "fileserver": fileserver, "until": expires_at });
    record_audit(admin, &operator, "route.override", &name, Some(reason), detail).await?;
    let token = RouteOverride { repository: id, fileserver, expires_at }.sign(&key);
    Ok(RouteOverrideResponse { token: Some(token), expires_at, message })
}

/// Returns the replicas that routers read from.
async fn find_route(admin: &Admin, name: &str) -> Result<Route, AdminError> {
    let name = repositories::find(admin, name).await?.name;
    let mut route = routing::by_name(&admin.db, &name, &name)
        .await?
        .ok_or_else(|| AdminError::not_found(format!("repository {name:?} was removed")))?;
    route.replicas.retain(|replica| !replica.root_replaced);
    Ok(route)
}
