//! Operations that update HEAD and refs through the same quorum vote as a push.

use super::error::AdminError;
use super::fileservers::record_audit;
use super::repositories::find;
use super::state::Admin;
use trued_api_types::{
    ChangeResponse, RefChange, RefChangeResult, SetHeadRequest, UpdateRefsRequest,
    UpdateRefsResponse,
};
use trued_model::checksum::RefTarget;
use trued_model::fleet::Repository;
use trued_model::operator::Operator;
use trued_model::wire::push::{RefCommand, RefName};

/// Maximum ref updates per request. A push allows more.
const MAX_REF_UPDATES: usize = 1_000;

/// Points HEAD at another branch.
///
/// # Errors
/// Fails if the repository does not exist, the branch name is invalid, no quorum agrees, or on a
/// database error.
pub async fn set_head(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetHeadRequest,
) -> Result<ChangeResponse, AdminError> {
    let repository = find_active(admin, &name).await?;
    let branch = match request.branch.trim() {
        "" => return Err(AdminError::bad_request("the branch name must not be empty")),
        full if full.starts_with("refs/heads/") => full.to_owned(),
        other if other.starts_with("refs/") => {
            return Err(AdminError::bad_request(format!(
                "{other} is not a branch: branches start with refs/heads/"
            )));
        }
        short => format!("refs/heads/{short}"),
    };
    if request.dry_run {
        let message = format!("HEAD of {} would point at {branch}", repository.name);
        return Ok(ChangeResponse { message, changed: false });
    }
    let result = (admin.hooks.set_head)(repository.id, operator.name.clone(), branch.clone()).await;
    // Audit failures too: the update may have been committed despite the error.
    let error = result.as_ref().err().map(ToString::to_string);
    let detail = serde_json::json!({ "id": repository.id, "branch": branch, "error": error });
    record_audit(
        admin,
        &operator,
        "repo.set-head",
        &repository.name,
        request.reason.as_deref(),
        detail,
    )
    .await?;
    result?;
    let message = format!("HEAD of {} points at {branch}", repository.name);
    Ok(ChangeResponse { message, changed: true })
}

/// Updates refs that have their expected old values.
///
/// # Errors
/// Fails if the repository does not exist, a value is invalid, too few replicas can vote, or on a
/// database error.
pub async fn change(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: UpdateRefsRequest,
) -> Result<UpdateRefsResponse, AdminError> {
    let repository = find_active(admin, &name).await?;
    if request.changes.is_empty() || request.changes.len() > MAX_REF_UPDATES {
        let count = request.changes.len();
        return Err(AdminError::bad_request(format!(
            "a request must update 1 to {MAX_REF_UPDATES} refs, not {count}"
        )));
    }
    let commands: Vec<RefCommand> =
        request.changes.iter().map(to_command).collect::<Result<_, AdminError>>()?;
    let result =
        (admin.hooks.update_refs)(repository.id, operator.name.clone(), commands, request.atomic)
            .await
            .map(|result| {
                let updates = result
                    .into_iter()
                    .map(|(name, refused)| RefChangeResult { name: name.to_string(), refused });
                updates.collect::<Vec<_>>()
            });
    let (done, error) = (result.as_ref().ok(), result.as_ref().err().map(ToString::to_string));
    let detail = serde_json::json!({ "id": repository.id, "asked": request.changes, "ended": done, "error": error });
    record_audit(
        admin,
        &operator,
        "repo.references",
        &repository.name,
        request.reason.as_deref(),
        detail,
    )
    .await?;
    Ok(UpdateRefsResponse { changes: result? })
}

/// Finds a repository by name or ID, and fails if it was removed.
pub(super) async fn find_active(admin: &Admin, name: &str) -> Result<Repository, AdminError> {
    let repository = find(admin, name).await?;
    match repository.removed_at {
        Some(_) => Err(AdminError::refused(format!("repository {} was removed", repository.id))),
        None => Ok(repository),
    }
}

fn to_command(change: &RefChange) -> Result<RefCommand, AdminError> {
    let name = RefName(change.name.as_bytes().to_vec());
    Ok(RefCommand {
        name,
        old: parse_ref_value(change, change.old.as_ref())?,
        new: parse_ref_value(change, change.new.as_ref())?,
    })
}

/// Parses the old or new value of an update. `None` means that the ref does not exist.
fn parse_ref_value(
    change: &RefChange,
    value: Option<&String>,
) -> Result<Option<RefTarget>, AdminError> {
    let Some(text) = value else { return Ok(None) };
    let is_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if text.starts_with("refs/") {
        Ok(Some(RefTarget::Symbolic(text.clone())))
    } else if [40, 64].contains(&text.len()) && text.bytes().all(is_hex) {
        Ok(Some(RefTarget::Object(text.clone())))
    } else {
        Err(AdminError::bad_request(format!(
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
