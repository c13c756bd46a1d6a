//! Admin operations that add, list and remove the SSH keys of Git clients.

use crate::access::credentials::check_credential;
use crate::access::revocations;
use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::pagination::end_page;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{
    AddSshKeyRequest, ChangeResponse, PageQuery, RemoveSshKeyRequest, SshKeyDetails, SshKeyList,
};
use trued_db::access::ssh_keys::{self, NewSshKey, SshKeyRow};
use trued_git::ssh_key;
use trued_model::audit::AuditAction;
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;

pub async fn list(admin: &Admin, query: PageQuery) -> Result<SshKeyList, AdminError> {
    let limit = query.limit();
    let rows = ssh_keys::page(&admin.db, &query.after, limit + 1).await?;
    let (rows, next) = end_page(rows, limit, |row| row.fingerprint.clone());
    let keys = rows.into_iter().map(key_details).collect();
    Ok(SshKeyList { now: admin.db.now().await?, keys, next })
}

fn key_details(row: SshKeyRow) -> SshKeyDetails {
    let Permissions { read, write, .. } = row.permissions.0;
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

pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddSshKeyRequest,
) -> Result<ChangeResponse, AdminError> {
    let AddSshKeyRequest { user, public_key, read, write, ttl_ms, reason, dry_run } = request;
    let key =
        ssh_key::parse(&public_key).map_err(|error| AdminError::bad_request(error.to_string()))?;
    let permissions = Permissions { read, write, admin: Vec::new() };
    let ttl = check_credential(&user, &permissions, ttl_ms)?;
    let fingerprint = &key.fingerprint;
    if let Some(existing) = ssh_keys::authenticate(&admin.db, fingerprint).await? {
        let message = format!("SSH key {fingerprint} already belongs to {}", existing.user_name);
        return Err(AdminError::refused(message)
            .hint(format!("to change it, first run `trued ssh-key remove {fingerprint}`")));
    }
    ssh_keys::check_limit(&admin.db).await?;

    let change = Change::new(&admin.db, &operator.name, reason.as_deref(), dry_run);
    let preview = format!("SSH key {fingerprint} would be added for user {user}");
    let write = async {
        let new = NewSshKey {
            key: &key,
            user: &user,
            permissions: &permissions,
            created_by: &operator.name,
            ttl,
        };
        let detail = json!({ "user": user, "permissions": permissions, "ttl_ms": ttl_ms });
        let db = change.audited(AuditAction::SshKeyAdd, fingerprint, detail);
        ssh_keys::add(&db, &new).await?;
        Ok(changed(format!("added SSH key {fingerprint} for user {user}")))
    };
    change.apply(preview, revocations::store_creation(admin, write)).await
}

pub async fn remove(
    admin: &Admin,
    operator: Operator,
    request: RemoveSshKeyRequest,
) -> Result<ChangeResponse, AdminError> {
    let fingerprint = &request.fingerprint;
    let reason = reason(&request.reason)?;
    let found = ssh_keys::by_fingerprint(&admin.db, fingerprint).await?;
    let user = found.map(|key| key.user_name).ok_or_else(|| {
        AdminError::not_found(format!("SSH key {fingerprint:?} not found"))
            .hint("list fingerprints with `trued ssh-key list`")
    })?;

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("SSH key {fingerprint} of user {user} would be removed");
    let write = async {
        let db = change.audited(AuditAction::SshKeyRemove, fingerprint, json!({ "user": user }));
        if !ssh_keys::remove(&db, fingerprint).await? {
            return Ok(unchanged(format!("SSH key {fingerprint} is already removed")));
        }
        Ok(changed(format!("removed SSH key {fingerprint} of user {user}")))
    };
    change.apply(preview, revocations::store(admin, write)).await
}
