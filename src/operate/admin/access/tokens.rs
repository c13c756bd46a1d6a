//! Admin operations that create, list and revoke API tokens.

use crate::access::credentials::{self, NewSecret, check_lifetime};
use crate::access::secret;
use crate::change::Change;
use crate::error::AdminError;
use crate::state::Admin;
use crate::validate::check_name;
use serde_json::json;
use trued_api_types::{
    ChangeResponse, CreateTokenRequest, CreateTokenResponse, PageQuery, RevokeTokenRequest,
    TokenDetails, TokenList,
};
use trued_db::Database;
use trued_db::credentials::{TokenKind, check_new};
use trued_db::tokens::{self, NewToken, TokenRow};
use trued_model::operator::Operator;

/// Lists API tokens without their secrets.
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
pub async fn create(
    db: &Database,
    operator: Operator,
    request: CreateTokenRequest,
) -> Result<CreateTokenResponse, AdminError> {
    check_name("a token", &request.name)?;
    if request.name == Operator::LOCAL {
        return Err(AdminError::bad_request("the name local is reserved for loopback requests"));
    }
    let ttl = check_lifetime(request.ttl_ms)?;
    check_new(db, TokenKind::Api, &request.name).await?;

    let change = Change::new(db, &operator.name, request.reason.as_deref(), request.dry_run);
    let write = async {
        let secret = NewSecret::generate(secret::encode)?;
        let new = NewToken {
            name: &request.name,
            role: request.role,
            hash: &secret.hash,
            created_by: &operator.name,
            ttl,
        };
        let detail = json!({ "role": request.role, "ttl_ms": request.ttl_ms });
        let db = change.audited("token.create", &request.name, detail);
        let expires_at = tokens::create(&db, &new).await?;
        Ok((secret.text, expires_at))
    };
    let (token, expires_at) = change.unless_dry_run(write).await?.unzip();
    Ok(CreateTokenResponse {
        name: request.name.clone(),
        role: request.role,
        token,
        expires_at: expires_at.flatten(),
    })
}

/// Revokes an API token. Idempotent.
pub async fn revoke(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    credentials::revoke_token(&admin.db, &operator, TokenKind::Api, &name, &request).await
}
