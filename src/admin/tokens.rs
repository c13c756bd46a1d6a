//! Admin operations that create, list and revoke API tokens.

use super::components::check_name;
use super::error::{AdminError, reason};
use super::fileservers::{audited, with_audit};
use super::pagination::PageQuery;
use super::secret;
use super::state::Admin;
use trued_api_types::{
    ChangeResponse, CreateTokenRequest, CreateTokenResponse, RevokeTokenRequest, TokenDetails,
    TokenList,
};
use trued_db::tokens::{self, NewToken, TokenRow};
use trued_model::DurationMs;
use trued_model::operator::Operator;

/// Maximum lifetime of an expiring token: ten years.
const MAX_TOKEN_LIFETIME: DurationMs = 3_653 * 86_400_000;

/// Validates the lifetime of a new token or SSH key.
pub(crate) fn check_lifetime(ttl_ms: Option<DurationMs>) -> Result<(), AdminError> {
    if ttl_ms.is_some_and(|lifetime| !(1_000..=MAX_TOKEN_LIFETIME).contains(&lifetime)) {
        return Err(AdminError::bad_request(
            "the lifetime must be between one second and ten years, or unlimited",
        ));
    }
    Ok(())
}

/// Lists API tokens without their secrets.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin, query: PageQuery) -> Result<TokenList, AdminError> {
    let limit = query.limit();
    let mut rows = tokens::page(&admin.db, &query.after, limit + 1).await?;
    let next = query.end_page(&mut rows, |row| &row.name);
    Ok(TokenList {
        now: admin.db.now().await?,
        tokens: rows.into_iter().map(token_details).collect(),
        next,
    })
}

fn token_details(row: TokenRow) -> TokenDetails {
    TokenDetails {
        name: row.name,
        role: row.role,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
        revoked_at: row.revoked_at,
    }
}

/// Creates an API token. The secret is returned only once.
///
/// # Errors
/// Fails if the name or lifetime is invalid, if the name was used before, or on a database error.
pub async fn create(
    db: &trued_db::Database,
    operator: &Operator,
    request: &CreateTokenRequest,
) -> Result<CreateTokenResponse, AdminError> {
    check_name("a token", &request.name)?;
    if request.name == Operator::LOCAL {
        return Err(AdminError::bad_request("the name local is reserved for loopback requests"));
    }
    check_lifetime(request.ttl_ms)?;
    let response = |token, expires_at| CreateTokenResponse {
        name: request.name.clone(),
        role: request.role,
        token,
        expires_at,
    };
    if request.dry_run {
        return Ok(response(None, None));
    }
    let token = secret::generate()?;
    let hash =
        secret::hash(&token).ok_or_else(|| AdminError::failed("generated token is malformed"))?;
    let new = NewToken {
        name: &request.name,
        role: request.role,
        hash: &hash,
        created_by: &operator.name,
        ttl: request.ttl_ms,
    };
    let detail = serde_json::json!({ "role": request.role, "ttl_ms": request.ttl_ms });
    let reason = request.reason.as_deref();
    let db = audited(db, operator, "token.create", &request.name, reason, detail);
    let expires_at = tokens::create(&db, &new).await?;
    Ok(response(Some(token), expires_at))
}

/// Revokes an API token. Idempotent.
///
/// # Errors
/// Fails if the token does not exist, if the reason is missing, or on a database error.
pub async fn revoke(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let found = tokens::by_name(&admin.db, &name).await?;
    let found = found.ok_or_else(|| {
        AdminError::not_found(format!("token {name:?} not found"))
            .hint("list tokens with `trued token list`")
    })?;
    if found.revoked_at.is_some() || request.dry_run {
        let message = match found.revoked_at {
            Some(_) => format!("token {name} is already revoked"),
            None => format!("token {name} would be revoked"),
        };
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "role": found.role });
    let db = with_audit(admin, &operator, "token.revoke", &name, Some(reason), detail);
    let changed = tokens::revoke(&db, &name).await?;
    Ok(ChangeResponse { message: format!("token {name} is revoked"), changed })
}
