//! Admin operations that add, list and remove the SSH keys of Git clients.

use super::error::{AdminError, reason};
use super::fileservers::with_audit;
use super::git_tokens::check_credential;
use super::pagination::PageQuery;
use super::state::Admin;
use trued_api_types::{
    AddSshKeyRequest, ChangeResponse, RemoveSshKeyRequest, SshKeyDetails, SshKeyList,
};
use trued_db::ssh_keys::{self, NewSshKey, SshKeyRow};
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;
use trued_model::ssh_key::SshPublicKey;

/// Lists SSH keys.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin, query: PageQuery) -> Result<SshKeyList, AdminError> {
    let limit = query.limit();
    let mut rows = ssh_keys::page(&admin.db, &query.after, limit + 1).await?;
    let next = query.end_page(&mut rows, |row| &row.fingerprint);
    let keys = rows.into_iter().map(key_details).collect();
    Ok(SshKeyList { now: admin.db.now().await?, keys, next })
}

fn key_details(row: SshKeyRow) -> SshKeyDetails {
    let Permissions { read, write } = row.permissions.0;
    SshKeyDetails {
        fingerprint: row.fingerprint,
        algorithm: row.algorithm,
        comment: row.comment,
        user: row.user_name,
        read,
        write,
        created_at: row.created_at,
        created_by: row.created_by,
        expires_at: row.expires_at,
        used_at: row.used_at,
    }
}

/// Adds an SSH key.
///
/// # Errors
/// Fails if the request is invalid, if the key exists, or on a database error.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddSshKeyRequest,
) -> Result<ChangeResponse, AdminError> {
    let AddSshKeyRequest { user, public_key, read, write, ttl_ms, reason, dry_run } = request;
    let key = public_key
        .parse::<SshPublicKey>()
        .map_err(|error| AdminError::bad_request(error.to_string()))?;
    let permissions = Permissions { read, write };
    check_credential(&user, &permissions, ttl_ms)?;
    let fingerprint = &key.fingerprint;
    if let Some(existing) = ssh_keys::authenticate(&admin.db, fingerprint).await? {
        let message = format!("SSH key {fingerprint} already belongs to {}", existing.user_name);
        return Err(AdminError::refused(message)
            .hint(format!("to change it, first run `trued ssh-key remove {fingerprint}`")));
    }
    if dry_run {
        let message = format!("SSH key {fingerprint} would be added for user {user}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "user": user, "permissions": permissions, "ttl_ms": ttl_ms });
    let db = with_audit(admin, &operator, "ssh-key.add", fingerprint, reason.as_deref(), detail);
    let new = NewSshKey {
        key: &key,
        user: &user,
        permissions: &permissions,
        created_by: &operator.name,
        ttl: ttl_ms,
    };
    ssh_keys::add(&db, &new).await?;
    let message = format!("added SSH key {fingerprint} for user {user}");
    Ok(ChangeResponse { message, changed: true })
}

/// Removes an SSH key.
///
/// # Errors
/// Fails if the key does not exist, if the reason is missing, or on a database error.
pub async fn remove(
    admin: &Admin,
    operator: Operator,
    request: RemoveSshKeyRequest,
) -> Result<ChangeResponse, AdminError> {
    let (fingerprint, reason) = (&request.fingerprint, reason(&request.reason)?);
    let found = ssh_keys::by_fingerprint(&admin.db, fingerprint).await?;
    let user = found.map(|key| key.user_name).ok_or_else(|| {
        AdminError::not_found(format!("SSH key {fingerprint:?} not found"))
            .hint("list fingerprints with `trued ssh-key list`")
    })?;
    if request.dry_run {
        let message = format!("SSH key {fingerprint} of user {user} would be removed");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "user": user });
    let db = with_audit(admin, &operator, "ssh-key.remove", fingerprint, Some(reason), detail);
    let changed = ssh_keys::remove(&db, fingerprint).await?;
    Ok(ChangeResponse { message: format!("removed SSH key {fingerprint} of user {user}"), changed })
}
