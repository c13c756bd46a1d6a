//! Operations that show, set and explain the routing rules, and issue routing overrides.

use crate::access::secret;
use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::expiry::format_timestamp;
use crate::lookup::{find_fileserver, find_repository};
use crate::state::Admin;
use crate::validate::{positive_duration, reason};
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, ExplainRouteQuery, RouteExplanation, RouteOverrideRequest,
    RouteOverrideResponse, RoutingRules, SetRoutingRulesRequest,
};
use trued_db::routing::{self, Route};
use trued_db::routing_rules;
use trued_db::secrets::{self, Secret};
use trued_model::client::Client;
use trued_model::git_token::ANONYMOUS_USER;
use trued_model::operator::Operator;
use trued_model::route_override::RouteOverride;
use trued_model::routing_rules::{ReadSource, Reader, Resolution, RuleSet};

/// Longest lifetime of an override, which cannot be revoked.
const MAX_OVERRIDE_DURATION: Duration = Duration::from_hours(24);

/// Returns the stored rules.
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
    let sources: Vec<_> = fleet
        .iter()
        .map(|fileserver| ReadSource {
            name: &fileserver.name,
            rack: &fileserver.rack,
            attributes: attributes.get(&fileserver.id),
        })
        .collect();

    let previous = show(admin).await?.rules;
    let warning = match rules.unmatched(&sources).as_slice() {
        [] => String::new(),
        paths => format!("; warning: no fileserver matches {}", paths.join(", ")),
    };
    let describe = |outcome| format!("the routing rules {outcome}{warning}");
    if previous == request.rules {
        return Ok(unchanged(describe("are unchanged")));
    }

    let (would, done) = if rules.is_empty() {
        ("would be removed", "are removed")
    } else {
        ("would be replaced", "are replaced; routers apply them within seconds")
    };
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = describe(would);
    let write = async {
        let detail = json!({ "was": previous, "rules": request.rules });
        let db = change.audited("route.set", "routing rules", detail);
        routing_rules::set(&db, &request.rules, &operator.name, reason).await?;
        Ok(changed(describe(done)))
    };
    change.apply(preview, write).await
}

/// Applies the stored rules to a repository's current replicas.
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
    let sources = routing_rules::sources(&route.replicas, &attributes);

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
            .hint(format!("`trued route explain {name}` lists the replicas")));
    }

    let expires_at = admin.db.now().await? + lifetime;
    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let sign = async {
        let key =
            secrets::ensure(&admin.db, Secret::RouteOverride, secret::random_bytes()?).await?;
        let detail = json!({ "fileserver": fileserver, "until": expires_at });
        change.record("route.override", &name, detail).await?;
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
