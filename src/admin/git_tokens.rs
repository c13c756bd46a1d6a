//! Admin operations that create, list and revoke the tokens of Git clients.

use super::components::check_name;
use super::error::{AdminError, reason};
use super::fileservers::with_audit;
use super::pagination::PageQuery;
use super::secret;
use super::state::Admin;
use super::tokens::check_lifetime;
use trued_api_types::{
    ChangeResponse, CreateGitTokenRequest, CreateGitTokenResponse, GitTokenDetails, GitTokenList,
    RevokeTokenRequest,
};
use trued_db::git_tokens::{self, GitTokenRow, NewGitToken};
use trued_model::DurationMs;
use trued_model::git_token::{self, ANONYMOUS_USER};
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;

/// Lists Git tokens without their secrets.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin, query: PageQuery) -> Result<GitTokenList, AdminError> {
    let limit = query.limit();
    let mut rows = git_tokens::page(&admin.db, &query.after, limit + 1).await?;
    let next = query.end_page(&mut rows, |row| &row.name);
    Ok(GitTokenList {
        now: admin.db.now().await?,
        tokens: rows.into_iter().map(token_details).collect(),
        next,
    })
}

fn token_details(row: GitTokenRow) -> GitTokenDetails {
    let Permissions { read, write } = row.permissions.0;
    GitTokenDetails {
        name: row.name,
        user: row.user_name,
        read,
        write,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
        revoked_at: row.revoked_at,
    }
}

/// Validates the user, permissions and lifetime of a new Git token or SSH key.
pub(crate) fn check_credential(
    user: &str,
    permissions: &Permissions,
    ttl_ms: Option<DurationMs>,
) -> Result<(), AdminError> {
    check_name("a user", user)?;
    if user == ANONYMOUS_USER {
        return Err(AdminError::bad_request(
            "the user anonymous is reserved for clients without credentials",
        ));
    }
    check_lifetime(ttl_ms)?;
    permissions.validate().map_err(|error| AdminError::bad_request(error.to_string()))
}

/// Creates a Git token. The secret is returned only once.
///
/// # Errors
/// Fails if the request is invalid, if the name was used before, or on a database error.
pub async fn create(
    admin: &Admin,
    operator: Operator,
    request: CreateGitTokenRequest,
) -> Result<CreateGitTokenResponse, AdminError> {
    let CreateGitTokenRequest { name, user, read, write, ttl_ms, reason, dry_run } = request;
    let user = user.unwrap_or_else(|| name.clone());
    check_name("a Git token", &name)?;
    let permissions = Permissions { read, write };
    check_credential(&user, &permissions, ttl_ms)?;
    if dry_run {
        return Ok(CreateGitTokenResponse { name, user, token: None, expires_at: None });
    }
    let token = git_token::encode(&secret::random_bytes()?);
    let hash = git_token::hash(&token)
        .ok_or_else(|| AdminError::failed("generated token is malformed"))?;
    let detail = serde_json::json!({ "user": user, "permissions": permissions, "ttl_ms": ttl_ms });
    let db = with_audit(admin, &operator, "git-token.create", &name, reason.as_deref(), detail);
    let new = NewGitToken {
        name: &name,
        user: &user,
        permissions: &permissions,
        hash: &hash,
        created_by: &operator.name,
        ttl: ttl_ms,
    };
    let expires_at = git_tokens::create(&db, &new).await?;
    Ok(CreateGitTokenResponse { name, user, token: Some(token), expires_at })
}

/// Revokes a Git token. Idempotent.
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
    let found = git_tokens::by_name(&admin.db, &name).await?;
    let found = found.ok_or_else(|| {
        AdminError::not_found(format!("Git token {name:?} not found"))
            .hint("list tokens with `trued git-token list`")
    })?;
    if found.revoked_at.is_some() || request.dry_run {
        let message = match found.revoked_at {
            Some(_) => format!("Git token {name} is already revoked"),
            None => format!("Git token {name} would be revoked"),
        };
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "user": found.user_name });
    let db = with_audit(admin, &operator, "git-token.revoke", &name, Some(reason), detail);
    let changed = git_tokens::revoke(&db, &name).await?;
    Ok(ChangeResponse { message: format!("Git token {name} is revoked"), changed })
}
