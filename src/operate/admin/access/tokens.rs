//! Admin operations that create, list and revoke API, Git and join tokens.

mod request;

use crate::access::{revocations, secret};
use crate::change::{Change, changed, on_one_server, unchanged};
use crate::error::AdminError;
use crate::pagination::end_page;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{
    ChangeResponse, CreateTokenRequest, CreateTokenResponse, PageQuery, RevokeTokenRequest,
    TokenDetails, TokenList, TokenQuery,
};
use trued_db::Database;
use trued_db::access::components;
use trued_db::access::tokens::{self, NewToken, TokenRow};
use trued_db::topology::{disk_replacement, fileservers};
use trued_model::Millis;
use trued_model::audit::AuditAction;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;
use trued_model::operator::Operator;
use trued_model::token::{TokenKind, TokenScope, digest};

/// Returns the requested kind, or else all kinds.
fn kinds(requested: Option<&TokenKind>) -> &[TokenKind] {
    requested.map_or(TokenKind::ALL, std::slice::from_ref)
}

/// Lists tokens without their secrets.
pub async fn list(admin: &Admin, query: TokenQuery) -> Result<TokenList, AdminError> {
    let (first_kind, last_name) = parse_cursor(&query.after).ok_or_else(|| {
        AdminError::bad_request("`after` must be the `next` value of the previous page")
    })?;
    let limit = PageQuery { limit: query.limit, ..PageQuery::default() }.limit();

    let mut rows = Vec::new();
    for &kind in kinds(query.kind.as_ref()) {
        if kind >= first_kind {
            let after = if kind == first_kind { last_name } else { "" };
            rows.extend(tokens::page(&admin.db, kind, after, limit + 1).await?);
        }
    }
    let (rows, next) = end_page(rows, limit, |row| format!("{}:{}", row.scope.kind(), row.name));
    let tokens = rows.into_iter().map(token_details).collect();
    Ok(TokenList { now: admin.db.now().await?, tokens, next })
}

fn parse_cursor(cursor: &str) -> Option<(TokenKind, &str)> {
    if cursor.is_empty() {
        return Some((TokenKind::Api, ""));
    }
    let (kind, name) = cursor.split_once(':')?;
    Some((kind.parse().ok()?, name))
}

fn token_details(row: TokenRow) -> TokenDetails {
    TokenDetails {
        name: row.name,
        scope: row.scope.0,
        uses: row.uses,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
        revoked_at: row.revoked_at,
    }
}

/// Like [`create`], and tells the fileservers before it returns.
pub async fn create_and_deliver(
    admin: &Admin,
    operator: Operator,
    request: CreateTokenRequest,
) -> Result<CreateTokenResponse, AdminError> {
    let dry_run = request.dry_run;
    let created = Box::pin(create(&admin.db, operator, request));
    if dry_run {
        return created.await;
    }
    on_one_server(&admin.db, revocations::store_creation(admin, created)).await
}

/// Creates a token. The secret is returned only once. A controller tells the fileservers at their
/// next heartbeat.
pub async fn create(
    db: &Database,
    operator: Operator,
    request: CreateTokenRequest,
) -> Result<CreateTokenResponse, AdminError> {
    let (scope, ttl) = request::validate(&request)?;
    let kind = scope.kind();
    let name = request.name;
    let last_replicas = match &request.fileserver {
        Some(fileserver) => Some(count_last_replicas(db, fileserver).await?),
        None => None,
    };
    let token = generate(db, kind).await?;

    let change = Change::new(db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = async {
        tokens::check_new(db, kind, &name).await?;
        Ok((None, None))
    };
    let write = async {
        let action = match kind {
            TokenKind::Api => AuditAction::TokenCreate,
            TokenKind::Git => AuditAction::GitTokenCreate,
            TokenKind::Join => AuditAction::JoinTokenCreate,
        };
        let mut detail = json!(scope);
        detail["ttl_ms"] = json!(ttl.map(Millis::from));
        let hash = &digest(&token);
        let new = NewToken { name: &name, scope: &scope, hash, created_by: &operator.name, ttl };
        let expires_at = tokens::create(&change.audited(action, &name, detail), &new).await?;
        Ok((Some(token), expires_at))
    };
    let (token, expires_at) = change.preview_or_apply(preview, write).await?;
    Ok(CreateTokenResponse { name, scope, token, expires_at, last_replicas })
}

/// Returns the text of a new token. A join token also pins the controllers.
async fn generate(db: &Database, kind: TokenKind) -> Result<String, AdminError> {
    let mut bytes = secret::random_bytes()?.to_vec();
    if kind == TokenKind::Join {
        let keys = controller_keys(db).await?;
        bytes.extend(keys.iter().flat_map(|key| key.0));
    }
    Ok(kind.encode(&bytes))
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

async fn count_last_replicas(db: &Database, name: &str) -> Result<i64, AdminError> {
    let active = fileservers::active(db).await?;
    if let Some(fileserver) = active.iter().find(|fileserver| fileserver.name == name) {
        return Ok(disk_replacement::estimate_last_replicas(db, fileserver.id).await?);
    }
    Err(AdminError::not_found(format!("fileserver {name:?} does not exist or is retired"))
        .hint("see `trued fileserver list`; for a new fileserver, use --role agent instead"))
}

/// Revokes a token. Components that have joined with it stay. Idempotent.
pub async fn revoke(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let token = find(&admin.db, request.kind, &name).await?;
    let scope: &TokenScope = &token.scope;
    let noun = scope.kind().noun();
    let already_revoked = unchanged(format!("{noun} {name} is already revoked"));
    if token.revoked_at.is_some() {
        return Ok(revocations::confirm(admin, request.dry_run, already_revoked).await);
    }

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let write = async {
        let action = match scope.kind() {
            TokenKind::Api => AuditAction::TokenRevoke,
            TokenKind::Git => AuditAction::GitTokenRevoke,
            TokenKind::Join => AuditAction::JoinTokenRevoke,
        };
        let db = change.audited(action, &name, json!(scope));
        if !tokens::revoke(&db, scope.kind(), &name).await? {
            return Ok(already_revoked);
        }
        Ok(changed(format!("{noun} {name} is revoked")))
    };
    change.apply(format!("{noun} {name} would be revoked"), revocations::store(admin, write)).await
}

/// Returns the only token with this name. A guess could leave a leaked token valid.
async fn find(db: &Database, kind: Option<TokenKind>, name: &str) -> Result<TokenRow, AdminError> {
    let mut found = Vec::new();
    for &kind in kinds(kind.as_ref()) {
        found.extend(tokens::by_name(db, kind, name).await?);
    }
    if found.len() > 1 {
        return Err(AdminError::bad_request(format!("tokens of several kinds are named {name}"))
            .hint("choose one with --kind; see `trued token list`"));
    }
    found.pop().ok_or_else(|| {
        let noun = kind.map_or("token", TokenKind::noun);
        AdminError::not_found(format!("{noun} {name:?} not found"))
            .hint("list tokens with `trued token list`")
    })
}
