//! Operations that list, show and add fileservers and set their intent, URL or weight. Also
//! contains the audit log helpers.

use super::error::{AdminError, MAX_REASON_BYTES, did_you_mean};
use super::pagination::truncate_page;
use super::repositories::exclusion_reason;
use super::state::Admin;
use super::{components, drains, status};
use trued_api_types::{
    AddFileserverRequest, ChangeResponse, EvacuateRequest, FileserverDetails, FileserverList,
    FileserverSummary, FleetMembership, MAX_WEIGHT, SetIntentRequest, SetUrlRequest,
    SetWeightRequest, replica_health,
};
use trued_db::audit::{self, AuditEvent};
use trued_db::report::replicas::{self, StoredReplica};
use trued_db::{Database, fileservers};
use trued_model::fleet::{Fileserver, Intent};
use trued_model::goal::GoalEvent;
use trued_model::grant::{Component, Role};
use trued_model::humanize::truncate;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::operator::Operator;

/// Lists the fileservers that are not retired.
///
/// # Errors
/// Fails on a database error.
pub async fn list(admin: &Admin) -> Result<FileserverList, AdminError> {
    let all = fileservers::active(&admin.db).await?;
    Ok(FileserverList { fileservers: status::rows(admin, &all).await? })
}

/// Returns the details of the fileservers that are not retired.
///
/// # Errors
/// Fails on a database error.
pub async fn all(admin: &Admin) -> Result<Vec<FileserverDetails>, AdminError> {
    let all = fileservers::active(&admin.db).await?;
    load_details(admin, all).await
}

/// Returns one fileserver.
///
/// # Errors
/// Fails if the fileserver does not exist, or on a database error.
pub async fn show(admin: &Admin, name: String) -> Result<FileserverDetails, AdminError> {
    let fileserver = find(admin, &name).await?;
    details(admin, fileserver).await
}

/// Returns the details of one fileserver.
///
/// # Errors
/// Fails on a database error.
pub async fn details(
    admin: &Admin,
    fileserver: Fileserver,
) -> Result<FileserverDetails, AdminError> {
    let details = load_details(admin, vec![fileserver]).await?.pop();
    details.ok_or_else(|| AdminError::failed("the fileserver was removed during the request"))
}

/// A page of a fileserver's replicas.
#[derive(Debug)]
pub struct ReplicaPage {
    /// Replicas in repository ID order, each with its [`replica_health`].
    pub replicas: Vec<(StoredReplica, &'static str)>,
    /// Value of `after` for the next page; `None` on the last page.
    pub next: Option<RepositoryId>,
}

/// Lists up to `limit` replicas of a fileserver with a repository ID above `after`.
///
/// # Errors
/// Fails on a database error.
pub async fn replica_page(
    admin: &Admin,
    fileserver: &Fileserver,
    after: RepositoryId,
    limit: i64,
) -> Result<ReplicaPage, AdminError> {
    let rows = replicas::page(&admin.db, fileserver.id, after, limit + 1).await?;
    let (rows, more) = truncate_page(rows, limit);
    let next = rows.last().filter(|_| more).map(|row| row.repository_id);
    let with_health = |row: StoredReplica| {
        let health = replica_health(row.state, row.in_sync, exclusion_reason(fileserver));
        (row, health)
    };
    Ok(ReplicaPage { replicas: rows.into_iter().map(with_health).collect(), next })
}

async fn load_details(
    admin: &Admin,
    all: Vec<Fileserver>,
) -> Result<Vec<FileserverDetails>, AdminError> {
    let rows = status::rows(admin, &all).await?;
    let findings = admin.sampler.findings_by_fileserver(&admin.db).await?;
    let count = |fileserver: &Fileserver| findings.get(&fileserver.id.0).copied().unwrap_or(0);
    Ok(all
        .into_iter()
        .zip(rows)
        .map(|(fileserver, row)| build_details(count(&fileserver), fileserver, row))
        .collect())
}

fn build_details(
    findings: i64,
    fileserver: Fileserver,
    row: FileserverSummary,
) -> FileserverDetails {
    FileserverDetails {
        row,
        findings,
        url: fileserver.url,
        health_since: fileserver.health_since,
        offline_ms: fileserver.offline_ms,
        empty_since: fileserver.empty_since,
        capacity: fileserver.capacity,
        disk_state: fileserver.disk_state,
        load: fileserver.load,
        processes: fileserver.processes,
        long_reads: fileserver.long_reads,
        agent_version: fileserver.agent_version,
        git_version: fileserver.git_version,
        seen_at: fileserver.seen_at,
    }
}

/// Finds a fileserver by name or ID. Names take precedence because they may consist of digits.
///
/// # Errors
/// Fails if there is no match (suggesting a similar name), or on a database error.
pub async fn find(admin: &Admin, name: &str) -> Result<Fileserver, AdminError> {
    find_in(&fileservers::all(&admin.db).await?, name).cloned()
}

/// Like [`find`], among fileservers that were already read.
pub(super) fn find_in<'a>(all: &'a [Fileserver], name: &str) -> Result<&'a Fileserver, AdminError> {
    if let Some(fileserver) = match_name_or_id(all, name) {
        return Ok(fileserver);
    }
    let problem = AdminError::not_found(format!("fileserver {name:?} not found"));
    Err(match did_you_mean(name, all.iter().map(|fileserver| fileserver.name.as_str())) {
        Some(hint) => problem.hint(hint),
        None => problem.hint("list fileservers with `trued fileserver list`"),
    })
}

/// Finds a fileserver by ID only, ignoring names that consist of the same digits.
///
/// # Errors
/// Fails if there is no match, or on a database error.
pub async fn find_by_id(admin: &Admin, id: FileserverId) -> Result<Fileserver, AdminError> {
    let found =
        fileservers::all(&admin.db).await?.into_iter().find(|fileserver| fileserver.id == id);
    found.ok_or_else(|| AdminError::not_found(format!("no fileserver has ID {id}")))
}

fn match_name_or_id<'a>(all: &'a [Fileserver], name: &str) -> Option<&'a Fileserver> {
    let find_by_id = || {
        let id = name.parse().ok().map(FileserverId)?;
        all.iter().find(|fileserver| fileserver.id == id)
    };
    all.iter().find(|fileserver| fileserver.name == name).or_else(find_by_id)
}

/// Adds a fileserver.
///
/// # Errors
/// Fails if a name or the key is invalid, if the name is taken, or on a database error.
pub async fn add(
    admin: &Admin,
    operator: Operator,
    request: AddFileserverRequest,
) -> Result<FleetMembership, AdminError> {
    components::check_name("a fileserver", &request.name)?;
    components::check_name("a rack", &request.rack)?;
    let url = normalize_url(&request.url)?;
    let component = Component {
        id: request.name.clone(),
        name: request.name.clone(),
        role: Role::Agent,
        public_key: request.public_key,
        next_public_key: None,
    };
    components::check_key(&component)?;
    if !request.dry_run {
        let detail = serde_json::json!({ "rack": request.rack, "url": url });
        let db = with_audit(
            admin,
            &operator,
            "fileserver.add",
            &request.name,
            request.reason.as_deref(),
            detail,
        );
        fileservers::enroll(&db, &request.name, &request.rack, url, &component).await?;
    }
    components::fleet_membership(admin, Some(admin.checksum_key.clone())).await
}

/// Validates and normalizes an agent URL.
///
/// # Errors
/// Fails unless the URL uses HTTPS, which is all that agents accept.
pub fn normalize_url(text: &str) -> Result<&str, AdminError> {
    let url = text.trim_end_matches('/');
    if url.starts_with("https://") {
        return Ok(url);
    }
    Err(AdminError::bad_request(format!(
        "invalid URL {url:?}; expected a URL such as https://10.0.0.7:7090"
    ))
    .hint("agents always use TLS, with the key in their credentials file"))
}

/// Changes the address of the fileserver's agent.
///
/// # Errors
/// Fails if the fileserver does not exist, if the URL is invalid, or on a database error.
pub async fn set_url(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetUrlRequest,
) -> Result<ChangeResponse, AdminError> {
    let new_value = normalize_url(&request.url)?;
    let fileserver = find(admin, &name).await?;
    let (name, old_value) = (fileserver.name, fileserver.url);
    if old_value == new_value {
        let message = format!("the agent URL of {name} is {new_value} already");
        return Ok(ChangeResponse { message, changed: false });
    }
    if request.dry_run {
        let message =
            format!("the agent URL of {name} would be set to {new_value} instead of {old_value}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": old_value, "is": new_value });
    let db =
        with_audit(admin, &operator, "fileserver.set", &name, request.reason.as_deref(), detail);
    fileservers::set_url(&db, fileserver.id, new_value).await?;
    let message = format!("the agent URL of {name} is now {new_value} instead of {old_value}");
    Ok(ChangeResponse { message, changed: true })
}

/// Sets a fileserver's placement weight. Existing replicas stay.
///
/// # Errors
/// Fails if the fileserver does not exist, if the weight is out of range, or on a database error.
pub async fn set_weight(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetWeightRequest,
) -> Result<ChangeResponse, AdminError> {
    let new_value = request.weight;
    if new_value > MAX_WEIGHT {
        return Err(AdminError::bad_request(format!(
            "the weight must be 0 to {MAX_WEIGHT} percent, not {new_value}"
        )));
    }
    let Fileserver { id, name, weight: old_value, .. } = find(admin, &name).await?;
    if old_value == i64::from(new_value) {
        let message = format!("the weight of {name} is {new_value} already");
        return Ok(ChangeResponse { message, changed: false });
    }
    if request.dry_run {
        let message = format!("the weight of {name} would be {new_value} instead of {old_value}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": old_value, "is": new_value });
    let db =
        with_audit(admin, &operator, "fileserver.weight", &name, request.reason.as_deref(), detail);
    fileservers::set_weight(&db, id, new_value).await?;
    (admin.hooks.raise)(GoalEvent::FileserverChanged);
    let message = format!("the weight of {name} is now {new_value} instead of {old_value}");
    Ok(ChangeResponse { message, changed: true })
}

/// Sets a fileserver's intent.
///
/// # Errors
/// Fails if the fileserver does not exist, if the change is currently `unsafe`, or on a database
/// error.
pub async fn set_intent(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetIntentRequest,
) -> Result<ChangeResponse, AdminError> {
    let fileserver = find(admin, &name).await?;
    if request.intent == Intent::Evacuate {
        let request = EvacuateRequest {
            fileservers: vec![fileserver.name],
            reason: request.reason,
            dry_run: request.dry_run,
        };
        return drains::evacuate(admin, &operator, &request).await;
    }
    if request.intent == Intent::Retire {
        drains::ensure_retirable(admin, &fileserver).await?;
    }
    let (name, old_value, new_value) = (fileserver.name, fileserver.intent, request.intent);
    if old_value == new_value {
        let message = format!("fileserver {name} is set to {new_value} already");
        return Ok(ChangeResponse { message, changed: false });
    }
    if request.dry_run {
        let message = format!("fileserver {name} would change from {old_value} to {new_value}");
        return Ok(ChangeResponse { message, changed: false });
    }
    let detail = serde_json::json!({ "was": old_value, "is": new_value });
    let db = with_audit(
        admin,
        &operator,
        &format!("fileserver.{new_value}"),
        &name,
        request.reason.as_deref(),
        detail,
    );
    fileservers::set_intent(&db, fileserver.id, new_value).await?;
    Ok(ChangeResponse {
        message: format!("fileserver {name} changed from {old_value} to {new_value}"),
        changed: true,
    })
}

/// Returns a database handle for a single-transaction change. The change and its audit entry commit
/// together or not at all.
#[must_use]
pub fn with_audit(
    admin: &Admin,
    operator: &Operator,
    action: &str,
    subject: &str,
    reason: Option<&str>,
    detail: serde_json::Value,
) -> Database {
    audited(&admin.db, operator, action, subject, reason, detail)
}

/// Like [`with_audit`], for a command that opens the database itself.
pub(crate) fn audited(
    db: &Database,
    operator: &Operator,
    action: &str,
    subject: &str,
    reason: Option<&str>,
    detail: serde_json::Value,
) -> Database {
    let reason = reason.map(|reason| truncate(reason, MAX_REASON_BYTES));
    db.with_audit(&AuditEvent {
        actor: &operator.name,
        action,
        subject,
        reason: reason.as_deref(),
        detail,
    })
}

/// Writes an audit entry separately, for a change whose details are known only afterwards.
///
/// # Errors
/// Fails on a database error.
pub async fn record_audit(
    admin: &Admin,
    operator: &Operator,
    action: &str,
    subject: &str,
    reason: Option<&str>,
    detail: serde_json::Value,
) -> Result<(), AdminError> {
    let reason = reason.map(|reason| truncate(reason, MAX_REASON_BYTES));
    let change =
        AuditEvent { actor: &operator.name, action, subject, reason: reason.as_deref(), detail };
    Ok(audit::append(&admin.db, &change).await?)
}
