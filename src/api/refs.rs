//! Endpoints that update HEAD and refs through the same quorum vote as a push.

use super::fileservers::record_audit;
use super::error::{ApiResult, ApiError};
use super::repositories::find;
use super::types::{
    UpdateRefsRequest, ChangeResponse, RefChange, RefChangeResult, UpdateRefsResponse, SetHeadRequest,
};
use super::state::ApiState;
use trued_model::checksum::RefTarget;
use trued_model::fleet::Repository;
use crate::auth::Authenticated;
use trued_model::wire::push::{RefCommand, RefName};
use axum::Json;
use axum::extract::{Path, State};

/// Maximum ref updates per request. A push allows more.
const MAX_REF_UPDATES: usize = 1_000;

/// `PUT /api/v1/repositories/{name}/head`
///
/// # Errors
/// Fails if the repository does not exist, the branch name is invalid, no quorum agrees, or on a
/// database error.
pub async fn set_head(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<SetHeadRequest>,
) -> ApiResult<ChangeResponse> {
    let repository = find_active(&api, &name).await?;
    let branch = match request.branch.trim() {
        "" => return Err(ApiError::bad_request("the branch name must not be empty")),
        full if full.starts_with("refs/heads/") => full.to_owned(),
        other if other.starts_with("refs/") => {
            return Err(ApiError::bad_request(format!("{other} is not a branch: branches start with refs/heads/")));
        }
        short => format!("refs/heads/{short}"),
    };
    if request.dry_run {
        let message = format!("HEAD of {} would point at {branch}", repository.name);
        return Ok(Json(ChangeResponse { message, changed: false }));
    }
    let result = (api.hooks.set_head)(repository.id, branch.clone()).await;
    // Audit failures too: the update may have been committed despite the error.
    let detail = serde_json::json!({ "id": repository.id, "branch": branch, "error": result.as_ref().err() });
    record_audit(&api, &operator, "repo.set-head", &repository.name, request.reason.as_deref(), detail).await?;
    result.map_err(ApiError::refused)?;
    let message = format!("HEAD of {} points at {branch}", repository.name);
    Ok(Json(ChangeResponse { message, changed: true }))
}

/// `POST /api/v1/repositories/{name}/references`
///
/// # Errors
/// Fails if the repository does not exist, a value is invalid, too few replicas can vote, or on a
/// database error.
pub async fn change(
    State(api): State<ApiState>,
    operator: Authenticated,
    Path(name): Path<String>,
    Json(request): Json<UpdateRefsRequest>,
) -> ApiResult<UpdateRefsResponse> {
    let repository = find_active(&api, &name).await?;
    if request.changes.is_empty() || request.changes.len() > MAX_REF_UPDATES {
        let count = request.changes.len();
        return Err(ApiError::bad_request(format!("a request must update 1 to {MAX_REF_UPDATES} refs, not {count}")));
    }
    let commands: Vec<RefCommand> = request.changes.iter().map(to_command).collect::<Result<_, ApiError>>()?;
    let result = (api.hooks.update_refs)(repository.id, commands, request.atomic).await.map(|result| {
        let updates =
            result.into_iter().map(|(name, refused)| RefChangeResult { name: name.to_string(), refused });
        updates.collect::<Vec<_>>()
    });
    let (done, error) = (result.as_ref().ok(), result.as_ref().err());
    let detail = serde_json::json!({ "id": repository.id, "asked": request.changes, "ended": done, "error": error });
    record_audit(&api, &operator, "repo.references", &repository.name, request.reason.as_deref(), detail).await?;
    Ok(Json(UpdateRefsResponse { changes: result.map_err(ApiError::refused)? }))
}

pub(super) async fn find_active(api: &ApiState, name: &str) -> Result<Repository, ApiError> {
    let repository = find(api, name).await?;
    match repository.removed_at {
        Some(_) => Err(ApiError::refused(format!("repository {} was removed", repository.id))),
        None => Ok(repository),
    }
}

fn to_command(change: &RefChange) -> Result<RefCommand, ApiError> {
    let name = RefName(change.name.as_bytes().to_vec());
    Ok(RefCommand { name, old: value(change, change.old.as_ref())?, new: value(change, change.new.as_ref())? })
}

fn value(change: &RefChange, value: Option<&String>) -> Result<Option<RefTarget>, ApiError> {
    let Some(text) = value else { return Ok(None) };
    let is_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if text.starts_with("refs/") {
        Ok(Some(RefTarget::Symbolic(text.clone())))
    } else if [40, 64].contains(&text.len()) && text.bytes().all(is_hex) {
        Ok(Some(RefTarget::Object(text.clone())))
    } else {
        Err(ApiError::bad_request(format!(
            "{}: {text:?} is neither a hexadecimal object ID nor a full ref name",
            change.name
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(old: Option<&str>, new: Option<&str>) -> RefChange {
        let own = |text: Option<&str>| text.map(str::to_owned);
        RefChange { name: "refs/heads/x".to_owned(), old: own(old), new: own(new) }
    }

    #[test]
    fn parses_object_ids_refs_and_absent_values() {
        let oid = "0123456789abcdef0123456789abcdef01234567";
        let parsed = to_command(&change(Some(oid), Some("refs/heads/y"))).unwrap();
        assert_eq!(parsed.old, Some(RefTarget::Object(oid.to_owned())));
        assert_eq!(parsed.new, Some(RefTarget::Symbolic("refs/heads/y".to_owned())));
        assert_eq!(to_command(&change(None, None)).unwrap().old, None);
        for invalid in ["", "main", "0123", &oid.to_uppercase()] {
            assert!(to_command(&change(None, Some(invalid))).is_err(), "{invalid}");
        }
    }
}
