//! Operations that list, add and revoke the fleet's components, and rotate their keys.

use super::error::{AdminError, did_you_mean, reason};
use super::fileservers::with_audit;
use super::state::Admin;
use trued_api_types::{
    AddComponentRequest, ChangeResponse, FleetMembership, RevokeComponentRequest, RotateKeyRequest,
};
use trued_db::audit::AuditEvent;
use trued_db::{Database, components};
use trued_model::checksum::ChecksumKey;
use trued_model::grant::{Component, Role};
use trued_model::operator::Operator;

/// Maximum length in bytes of names checked by [`check_name`].
const MAX_NAME_LEN: usize = 64;

/// Lists the fleet's components with their public keys.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin) -> Result<FleetMembership, AdminError> {
    fleet_membership(admin, None).await
}

/// Adds a controller, worker or router.
///
/// # Errors
/// Fails if the name, role or key is invalid, if the name is taken, or on a database error.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddComponentRequest,
) -> Result<FleetMembership, AdminError> {
    check_name("a component", &request.name)?;
    if !matches!(request.role, Role::Controller | Role::Worker | Role::Router) {
        return Err(AdminError::bad_request(format!(
            "a component with role {} cannot be added here",
            request.role
        ))
        .hint("use controller, worker or router; add a fileserver with `trued fileserver add`"));
    }
    let component = Component {
        id: request.name.clone(),
        name: request.name,
        role: request.role,
        public_key: request.public_key,
        next_public_key: None,
    };
    check_key(&component)?;
    if !request.dry_run {
        let detail = serde_json::json!({ "role": component.role });
        let db = with_audit(
            admin,
            &operator,
            "component.add",
            &component.id,
            request.reason.as_deref(),
            detail,
        );
        components::enroll(&db, &component).await?;
    }
    fleet_membership(admin, None).await
}

/// Revokes a component so that agents no longer trust it. Idempotent.
///
/// # Errors
/// Fails if the component does not exist, is a fileserver or is the last of its role, if the reason
/// is missing, or on a database error.
pub async fn revoke(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RevokeComponentRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    let all = components::list(&admin.db).await?;
    let Some(component) = all.iter().find(|component| component.id == name) else {
        if components::is_revoked(&admin.db, &name).await? {
            let message = format!("component {name} is already revoked");
            return Ok(ChangeResponse { message, changed: false });
        }
        return Err(not_found(&name, &all));
    };
    let role = component.role;
    if role == Role::Agent {
        return Err(AdminError::refused(format!(
            "{name} is a fileserver: it must be evacuated and retired instead"
        ))
        .hint(format!(
            "`trued fileserver evacuate {name}`, then `trued fileserver retire {name}`; if its \
             key leaked, `trued component rotate {name} --credentials FILE --revoke-old`"
        )));
    }
    if !all.iter().any(|other| other.role == role && other.id != name) {
        return Err(AdminError::refused(format!("{name} is the only {role} in the fleet"))
            .hint(format!("join another first: `trued join-token create NAME --role {role}`")));
    }
    if request.dry_run {
        let message = format!("{role} {name} would be revoked");
        return Ok(ChangeResponse { message, changed: false });
    }
    let db = with_audit(
        admin,
        &operator,
        "component.revoke",
        &name,
        Some(reason),
        serde_json::json!({ "role": role }),
    );
    let changed = components::revoke(&db, &name).await?;
    let message = format!("{role} {name} is revoked; its process will exit within a minute");
    Ok(ChangeResponse { message, changed })
}

/// Registers a new key for a component of any role. Idempotent. The response has everything that
/// the new credentials file needs.
///
/// # Errors
/// Fails if the component is unknown or revoked, if the key is invalid or belongs to another
/// component, or on a database error.
pub async fn rotate(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: RotateKeyRequest,
) -> Result<FleetMembership, AdminError> {
    rotate_in(&admin.db, &admin.fleet, &admin.checksum_key, &operator.name, &name, &request).await
}

/// Like [`rotate`], without a running controller. `actor` is recorded in the audit log.
///
/// # Errors
/// See [`rotate`].
pub async fn rotate_in(
    db: &Database,
    fleet: &str,
    checksum_key: &ChecksumKey,
    actor: &str,
    name: &str,
    request: &RotateKeyRequest,
) -> Result<FleetMembership, AdminError> {
    let reason = request.reason.as_deref().map(reason).transpose()?;
    let RotateKeyRequest { public_key, revoke_old, .. } = *request;
    let mut all = components::list(db).await?;
    let Some(component) = all.iter().find(|component| component.id == name) else {
        if components::is_revoked(db, name).await? {
            return Err(AdminError::refused(format!("component {name} is revoked"))
                .hint("join under a new name, with a token from `trued join-token create`"));
        }
        return Err(not_found(name, &all));
    };
    let role = component.role;
    check_key(&Component { public_key, ..component.clone() })?;
    let has_key = |other: &&Component| other.id != name && other.keys().contains(&public_key);
    if let Some(other) = all.iter().find(has_key) {
        return Err(AdminError::refused(format!("the key belongs to component {}", other.id)));
    }
    if !request.dry_run {
        let detail =
            serde_json::json!({ "role": role, "public_key": public_key, "revoke_old": revoke_old });
        let event = AuditEvent { actor, action: "component.rotate", subject: name, reason, detail };
        components::rotate(&db.with_audit(&event), name, public_key, revoke_old).await?;
        all = components::list(db).await?;
    }
    Ok(FleetMembership {
        fleet: fleet.to_owned(),
        components: all,
        checksum_key: (role == Role::Agent).then(|| checksum_key.clone()),
    })
}

fn not_found(name: &str, all: &[Component]) -> AdminError {
    let hint = did_you_mean(name, all.iter().map(|component| component.id.as_str()));
    let hint = hint.unwrap_or_else(|| "list components with `trued component list`".to_owned());
    AdminError::not_found(format!("component {name:?} not found")).hint(hint)
}

/// Returns the fleet information that a new component needs.
///
/// # Errors
/// Fails on a database error.
pub async fn fleet_membership(
    admin: &Admin,
    checksum_key: Option<ChecksumKey>,
) -> Result<FleetMembership, AdminError> {
    Ok(FleetMembership {
        fleet: admin.fleet.clone(),
        components: components::list(&admin.db).await?,
        checksum_key,
    })
}

/// Validates the name of a component, fileserver or rack. Names must be short and safe in logs,
/// labels and paths.
///
/// # Errors
/// Fails if the name is invalid.
pub fn check_name(kind: &str, name: &str) -> Result<(), AdminError> {
    let is_allowed =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.' | '_');
    let starts = name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    if starts && name.len() <= MAX_NAME_LEN && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(AdminError::bad_request(format!(
        "{name:?} is not a valid name for {kind}: use at most {MAX_NAME_LEN} lower-case letters, \
         digits, '-', '.' or '_'"
    )))
}

/// Validates a component's public key.
///
/// # Errors
/// Fails if the key is invalid.
pub fn check_key(component: &Component) -> Result<(), AdminError> {
    match component.public_key.verifying_key() {
        Some(_) => Ok(()),
        None => {
            Err(AdminError::bad_request("the public key must be a 32-byte Ed25519 key in base64"))
        }
    }
}
