//! Operations that change the labels of fileservers and repositories.

use super::error::{AdminError, MAX_REASON_BYTES};
use super::fileservers::find_in;
use super::refs::find_active;
use super::state::Admin;
use std::collections::BTreeMap;
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_db::fileservers;
use trued_db::labels::{self, LabelOwner, LabelUpdate, Relabelled};
use trued_model::goal::GoalEvent;
use trued_model::humanize::{format_count, truncate};
use trued_model::labels::LabelChange;
use trued_model::operator::Operator;

/// Maximum number of objects per request, which bounds its transaction.
const MAX_OBJECTS: usize = 1_000;

/// Sets and removes labels on all named objects or on none.
///
/// # Errors
/// Fails if a label is invalid, an object does not exist or would have too many labels, a
/// repository was removed, or on a database error.
pub async fn change(
    admin: &Admin,
    operator: Operator,
    owner: LabelOwner,
    request: LabelRequest,
) -> Result<ChangeResponse, AdminError> {
    let change = LabelChange { set: request.set, remove: request.remove };
    change.check().map_err(|error| AdminError::bad_request(error.to_string()))?;
    let objects = resolve(admin, owner, &request.names).await?;
    let reason = request.reason.map(|reason| truncate(&reason, MAX_REASON_BYTES));
    let update = LabelUpdate {
        owner,
        objects: &objects,
        change: &change,
        actor: &operator.name,
        reason: reason.as_deref(),
    };
    if request.dry_run {
        let changed = labels::preview(&admin.db, &update).await?;
        return Ok(ChangeResponse { message: describe(&changed, "would have"), changed: false });
    }
    let changed = labels::update(&admin.db, &update).await?;
    if !changed.is_empty() {
        (admin.hooks.raise)(match owner {
            LabelOwner::Fileserver => GoalEvent::FileserverChanged,
            LabelOwner::Repository => GoalEvent::RepositoryChanged,
        });
    }
    Ok(ChangeResponse { message: describe(&changed, "now has"), changed: !changed.is_empty() })
}

/// Maps names or IDs to names by ID.
async fn resolve(
    admin: &Admin,
    owner: LabelOwner,
    names: &[String],
) -> Result<BTreeMap<i64, String>, AdminError> {
    if !(1..=MAX_OBJECTS).contains(&names.len()) {
        return Err(AdminError::bad_request(format!(
            "a request must have 1 to {MAX_OBJECTS} names, not {}",
            names.len()
        )));
    }
    let mut objects = BTreeMap::new();
    match owner {
        LabelOwner::Fileserver => {
            let all = fileservers::all(&admin.db).await?;
            for name in names {
                let fileserver = find_in(&all, name)?;
                objects.insert(fileserver.id.0, fileserver.name.clone());
            }
        }
        LabelOwner::Repository => {
            for name in names {
                let repository = find_active(admin, name).await?;
                objects.insert(repository.id.0, repository.name);
            }
        }
    }
    Ok(objects)
}

/// Describes the result for one object, or summarizes it for several.
fn describe(changed: &[Relabelled], verb: &str) -> String {
    let result = |object: &Relabelled| {
        if object.after.is_empty() {
            format!("{} {verb} no labels", object.name)
        } else {
            format!("{} {verb} labels {}", object.name, object.after)
        }
    };
    match changed {
        [] => "the labels are already as requested".to_owned(),
        [only] => result(only),
        [first, others @ ..] => {
            format!(
                "{}; the change applies to {}",
                result(first),
                format_count(others.len(), "other")
            )
        }
    }
}
