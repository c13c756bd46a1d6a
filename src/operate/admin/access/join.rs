//! Join tokens, and the registration of the components that present them.
//!
//! A token is `trued_join_` and, in URL-safe base64, a 32-byte secret followed by the public keys
//! of the fleet's controllers. See `docs/decisions/0016-join-tokens.md`.

use crate::access::components::fleet_membership;
use crate::access::credentials::{self, MIN_LIFETIME, NewSecret};
use crate::access::secret;
use crate::change::Change;
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::{check_key, check_name, duration_within, normalize_url};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, CreateJoinTokenRequest, CreateJoinTokenResponse, FleetMembership, JoinRequest,
    JoinTokenDetails, JoinTokenList, JoiningFileserver, PageQuery, RevokeTokenRequest,
};
use trued_db::credentials::{TokenKind, check_new};
use trued_db::fileservers::AgentLocation;
use trued_db::join_tokens::{self, JoinTokenRow, NewJoinToken};
use trued_db::{Database, components, disk_replacement, fileservers};
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;
use trued_model::operator::Operator;

/// Prefix that makes a leaked token recognizable in a log or repository.
const PREFIX: &str = "trued_join_";
/// Length in bytes of a token's secret, and of each key that follows it.
const FIELD_BYTES: usize = 32;
/// Maximum lifetime of a join token: one year.
const MAX_LIFETIME: Duration = Duration::from_hours(366 * 24);
/// Maximum length in bytes of an agent's URL.
const MAX_URL_BYTES: usize = 300;

/// Returns the controller keys that a token pins, or `None` if the token is malformed.
pub fn pinned_keys(token: &str) -> Option<Vec<PublicKey>> {
    let bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(PREFIX)?).ok()?;
    let keys = bytes.get(FIELD_BYTES..).filter(|keys| !keys.is_empty())?;
    keys.chunks(FIELD_BYTES).map(|key| PublicKey::try_from(key).ok()).collect()
}

fn encode(random: &[u8; FIELD_BYTES], controller_keys: &[PublicKey]) -> String {
    let mut bytes = random.to_vec();
    bytes.extend(controller_keys.iter().flat_map(|key| key.0));
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
}

/// Returns the current and next key of every controller.
async fn controller_keys(db: &Database) -> Result<Vec<PublicKey>, AdminError> {
    let mut controllers = components::list(db).await?;
    controllers.retain(|component| component.role == Role::Controller);
    if controllers.is_empty() {
        return Err(AdminError::refused("the fleet has no controller").hint("run `trued init`"));
    }
    Ok(controllers.iter().flat_map(Component::keys).collect())
}

/// Creates a join token that pins the current and next key of every controller. The token is
/// returned only once.
pub async fn create_token(
    db: &Database,
    operator: Operator,
    request: CreateJoinTokenRequest,
) -> Result<CreateJoinTokenResponse, AdminError> {
    let CreateJoinTokenRequest { role, max_uses, ttl_ms, .. } = request;
    let name = &request.name;
    check_name("a join token", name)?;
    let invalid_limits = || {
        AdminError::bad_request(
            "a join token needs at least one use, and a lifetime between one second and one year",
        )
    };
    if max_uses == 0 {
        return Err(invalid_limits());
    }
    let ttl = duration_within(ttl_ms, MIN_LIFETIME..=MAX_LIFETIME).ok_or_else(invalid_limits)?;
    let fileserver = request.fileserver.as_deref();
    if fileserver.is_some() && (role != Role::Agent || max_uses != 1) {
        return Err(AdminError::bad_request(
            "a join token for a fileserver needs the role agent and exactly one use",
        ));
    }
    let last_replicas = match fileserver {
        Some(fileserver) => count_last_replicas(db, fileserver).await?,
        None => 0,
    };
    let keys = controller_keys(db).await?;
    check_new(db, TokenKind::Join, name).await?;

    let change = Change::new(db, &operator.name, request.reason.as_deref(), request.dry_run);
    let write = async {
        let secret = NewSecret::generate(|random| encode(random, &keys))?;
        let new = NewJoinToken {
            name,
            hash: &secret.hash,
            role,
            fileserver,
            max_uses: max_uses.into(),
            created_by: &operator.name,
            ttl,
        };
        let detail = json!({
            "role": role, "fileserver": fileserver, "max_uses": max_uses, "ttl_ms": ttl_ms,
        });
        let db = change.audited("join-token.create", name, detail);
        let expires_at = join_tokens::create(&db, &new).await?;
        Ok((secret.text, expires_at))
    };
    let (token, expires_at) = change.unless_dry_run(write).await?.unzip();
    Ok(CreateJoinTokenResponse { name: name.clone(), max_uses, token, expires_at, last_replicas })
}

async fn count_last_replicas(db: &Database, name: &str) -> Result<i64, AdminError> {
    let active = fileservers::active(db).await?;
    if let Some(fileserver) = active.iter().find(|fileserver| fileserver.name == name) {
        return Ok(disk_replacement::estimate_last_replicas(db, fileserver.id).await?);
    }
    Err(AdminError::not_found(format!("fileserver {name:?} does not exist or is retired"))
        .hint("see `trued fileserver list`; for a new fileserver, use --role agent instead"))
}

/// Lists join tokens without their secrets.
pub async fn list_tokens(admin: &Admin, query: PageQuery) -> Result<JoinTokenList, AdminError> {
    let mut rows = join_tokens::page(&admin.db, &query.after, query.limit() + 1).await?;
    let next = query.end_page(&mut rows, |row| &row.name);
    let details = |row: JoinTokenRow| JoinTokenDetails {
        name: row.name,
        role: row.role,
        fileserver: row.fileserver,
        uses: row.uses,
        max_uses: row.max_uses,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        revoked_at: row.revoked_at,
    };
    let join_tokens = rows.into_iter().map(details).collect();
    Ok(JoinTokenList { now: admin.db.now().await?, join_tokens, next })
}

/// Revokes a join token. Components that have joined with it stay. Idempotent.
pub async fn revoke_token(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    credentials::revoke_token(&admin.db, &operator, TokenKind::Join, &name, &request).await
}

/// Registers the component that has proven possession of `public_key`, and returns the rest of its
/// credentials. A repeated request succeeds without taking another use, even if the token has
/// expired or has no uses left.
pub async fn join(
    admin: &Admin,
    public_key: PublicKey,
    request: JoinRequest,
) -> Result<FleetMembership, AdminError> {
    let JoinRequest { token, name, role, fileserver, fleet } = request;
    // The client is not authenticated yet, so it gets no details of a failure.
    let token = join_tokens::by_hash(&admin.db, &secret::digest(&token))
        .await
        .map_err(|_| AdminError::unavailable("the controller cannot reach its database"))?
        .ok_or_else(|| token_error("the join token is not known to this fleet", role))?;
    if token.revoked_at.is_some() {
        return Err(spent_error(&token, "was revoked", role));
    }
    if token.role != role.as_str() {
        let message = format!("join token {} is for role {}, not {role}", token.name, token.role);
        return Err(token_error(&message, role));
    }
    if let Some(expected) = token.fileserver.as_ref().filter(|expected| **expected != name) {
        let message = format!("join token {} is only for fileserver {expected}", token.name);
        return Err(AdminError::refused(message).hint(format!("use --name {expected}")));
    }
    if fleet.is_some_and(|fleet| fleet != admin.fleet) {
        return Err(AdminError::refused("the agent's storage root belongs to another fleet")
            .hint("use an empty directory as --root"));
    }

    let component = Component { id: name.clone(), name, role, public_key, next_public_key: None };
    let registered = register(admin, &token, &component, fileserver.as_ref()).await;
    let checksum_key = (role == Role::Agent).then(|| admin.checksum_key.clone());
    let membership = fleet_membership(admin, checksum_key).await?;
    // An earlier or concurrent request may have registered this same component.
    if !membership.components.contains(&component) {
        registered?;
    } else if registered.is_err()
        && token.fileserver.is_none()
        && let Some(requested) = fileserver
    {
        check_same_location(&admin.db, &component.name, &requested).await?;
    }
    Ok(membership)
}

/// Checks that a repeated request has the rack and URL with which the fileserver is registered.
async fn check_same_location(
    db: &Database,
    name: &str,
    requested: &JoiningFileserver,
) -> Result<(), AdminError> {
    let location = check_location(requested)?;
    let all = fileservers::all(db).await?;
    let Some(joined) = all.iter().find(|other| other.name == name) else { return Ok(()) };
    let rack = joined.rack.as_str();
    let url = joined.url.as_str();
    if location.rack == rack && location.url == url {
        return Ok(());
    }
    let message = format!("fileserver {name} has already joined in rack {rack} with the URL {url}");
    Err(AdminError::refused(message).hint(format!(
        "use --rack {rack} --agent-url {url}; change the URL with `trued fileserver set {name} \
         --agent-url URL`"
    )))
}

/// Takes one use of the token, and adds a new component or replaces the key of the token's
/// fileserver. That keeps its rack and URL, whatever the request says.
async fn register(
    admin: &Admin,
    token: &JoinTokenRow,
    component: &Component,
    fileserver: Option<&JoiningFileserver>,
) -> Result<(), AdminError> {
    let db = &admin.db;
    let Component { role, public_key, .. } = *component;
    if token.expires_at <= db.now().await? {
        return Err(spent_error(token, "has expired", role));
    }
    if token.uses >= token.max_uses {
        return Err(spent_error(token, "has no uses left", role));
    }

    check_name("a component", &component.name)?;
    check_key(component)?;
    if fileserver.is_some() != (role == Role::Agent) {
        return Err(AdminError::bad_request("an agent, and no other role, needs a rack and a URL"));
    }
    let location = fileserver.map(check_location).transpose()?;
    let all = components::list(db).await?;
    if let Some(other) = all.iter().find(|other| other.keys().contains(&public_key)) {
        return Err(AdminError::refused(format!("this key has already joined as {}", other.id))
            .hint(format!("use --name {}", other.id)));
    }

    let change = Change::unconditional(db, &format!("join-token:{}", token.name), None);
    if token.fileserver.is_some() {
        ensure_stopped(admin, &component.name).await?;
        let detail = json!({ "role": role, "public_key": public_key, "revoke_old": true });
        let db = change.audited("component.rotate", &component.id, detail);
        join_tokens::replace_key(&db, &token.name, &component.id, public_key).await?;
        tracing::info!(component = component.id, token = token.name, "fileserver joined again");
        return Ok(());
    }
    let detail = json!({ "role": role, "public_key": public_key, "fileserver": fileserver });
    let db = change.audited("component.join", &component.id, detail);
    join_tokens::redeem(&db, &token.name, component, location).await?;
    tracing::info!(component = component.id, %role, token = token.name, "component joined");
    Ok(())
}

/// Fails while the fileserver's agent responds, because a new key would lock it out. The error is
/// temporary, so the client retries: the previous agent may be about to exit.
async fn ensure_stopped(admin: &Admin, name: &str) -> Result<(), AdminError> {
    let active = fileservers::active(&admin.db).await?;
    if let Some(fileserver) = active.iter().find(|fileserver| fileserver.name == name)
        && admin.storage.responds(fileserver).await
    {
        let message = format!(
            "fileserver {name} is still running at {}, and this token would lock it out",
            fileserver.url
        );
        return Err(AdminError::unavailable(message)
            .hint("check that this is the right host, and stop that agent; the token is unused"));
    }
    Ok(())
}

/// Validates an agent's rack, zone and URL, and returns them in normal form.
fn check_location(fileserver: &JoiningFileserver) -> Result<AgentLocation<'_>, AdminError> {
    crate::validate::check_rack(&fileserver.rack, fileserver.zone.as_deref())?;
    let url = normalize_url(&fileserver.url)?;
    let is_printable = url.len() <= MAX_URL_BYTES && url.chars().all(|c| c.is_ascii_graphic());
    if !is_printable || !reqwest::Url::parse(url).is_ok_and(|url| url.port() != Some(0)) {
        return Err(AdminError::bad_request(format!("invalid agent URL {url:?}"))
            .hint("set a URL such as https://10.0.0.7:7090 with --agent-url"));
    }
    Ok(AgentLocation { rack: &fileserver.rack, zone: fileserver.zone.as_deref(), url })
}

/// Returns the error for a token that was valid once. The hint creates another of its kind.
fn spent_error(token: &JoinTokenRow, problem: &str, role: Role) -> AdminError {
    let message = format!("join token {} {problem}", token.name);
    let Some(fileserver) = &token.fileserver else { return token_error(&message, role) };
    AdminError::refused(message).hint(format!(
        "create a token with `trued join-token create NAME --fileserver {fileserver}`"
    ))
}

fn token_error(message: &str, role: Role) -> AdminError {
    let existing = if role == Role::Agent { ", or with --fileserver to keep a name" } else { "" };
    AdminError::refused(message)
        .hint(format!("create a token with `trued join-token create NAME --role {role}`{existing}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_needs_a_secret_and_whole_keys() {
        let token = |bytes: usize| format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(vec![7; bytes]));
        assert_eq!(pinned_keys(&token(96)), Some(vec![PublicKey([7; 32]); 2]));
        for malformed in [token(0), token(32), token(65), secret::generate().unwrap()] {
            assert_eq!(pinned_keys(&malformed), None, "{malformed}");
        }
    }
}
