//! Admin operations that create, list and revoke the tokens of Git clients.

use crate::access::credentials::{self, NewSecret, check_credential};
use crate::change::Change;
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::check_name;
use serde_json::json;
use trued_api_types::{
    ChangeResponse, CreateGitTokenRequest, CreateGitTokenResponse, GitTokenDetails, GitTokenList,
    PageQuery, RevokeTokenRequest,
};
use trued_db::credentials::{TokenKind, check_new};
use trued_db::git_tokens::{self, GitTokenRow, NewGitToken};
use trued_model::git_token;
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;

/// Lists Git tokens without their secrets.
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
    let Permissions { read, write, admin } = row.permissions.0;
    GitTokenDetails {
        name: row.name,
        user: row.user_name,
        read,
        write,
        admin,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
        revoked_at: row.revoked_at,
    }
}

/// Creates a Git token. The secret is returned only once.
pub async fn create(
    admin: &Admin,
    operator: Operator,
    request: CreateGitTokenRequest,
) -> Result<CreateGitTokenResponse, AdminError> {
    let CreateGitTokenRequest { name, user, read, write, ttl_ms, reason, dry_run, .. } = request;
    let user = user.unwrap_or_else(|| name.clone());
    check_name("a Git token", &name)?;
    let permissions = Permissions { read, write, admin: request.admin };
    let ttl = check_credential(&user, &permissions, ttl_ms)?;
    check_new(&admin.db, TokenKind::Git, &name).await?;

    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let write = async {
        let secret = NewSecret::generate(git_token::encode)?;
        let new = NewGitToken {
            name: &name,
            user: &user,
            permissions: &permissions,
            hash: &secret.hash,
            created_by: &operator.name,
            ttl,
        };
        let detail = json!({ "user": user, "permissions": permissions, "ttl_ms": ttl_ms });
        let db = change.audited("git-token.create", &name, detail);
        let expires_at = git_tokens::create(&db, &new).await?;
        Ok((secret.text, expires_at))
    };
    let (token, expires_at) = change.unless_dry_run(write).await?.unzip();
    Ok(CreateGitTokenResponse { name, user, token, expires_at: expires_at.flatten() })
}

/// Revokes a Git token. Idempotent.
pub async fn revoke(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    credentials::revoke_token(&admin.db, &operator, TokenKind::Git, &name, &request).await
}
