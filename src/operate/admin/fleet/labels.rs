//! Operations that change the labels of fileservers and repositories.

use crate::change::{Change, changed, unchanged};
use crate::content::strict_rules::move_notice;
use crate::error::AdminError;
use crate::lookup::{find_active_repository, find_fileserver_in};
use crate::state::Admin;
use crate::validate::MAX_REASON_BYTES;
use std::collections::BTreeMap;
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_db::fileservers;
use trued_db::labels::{self, LabelOwner, LabelUpdate, Relabelled};
use trued_model::goal::{GoalEvent, GoalMode};
use trued_model::humanize::{format_count, truncate};
use trued_model::labels::LabelChange;
use trued_model::operator::Operator;

/// Maximum number of objects per request, which bounds its transaction.
const MAX_OBJECTS: usize = 1_000;
/// Relabelled repositories that are checked against the strict rules. Each costs a query per rule.
const MAX_CHECKED: usize = 10;

pub async fn change_fileservers(
    admin: &Admin,
    operator: Operator,
    request: LabelRequest,
) -> Result<ChangeResponse, AdminError> {
    change(admin, operator, LabelOwner::Fileserver, request).await
}

pub async fn change_repositories(
    admin: &Admin,
    operator: Operator,
    request: LabelRequest,
) -> Result<ChangeResponse, AdminError> {
    change(admin, operator, LabelOwner::Repository, request).await
}

/// Sets and removes labels on all named objects or on none.
async fn change(
    admin: &Admin,
    operator: Operator,
    owner: LabelOwner,
    request: LabelRequest,
) -> Result<ChangeResponse, AdminError> {
    let edit = LabelChange { set: request.set, remove: request.remove };
    edit.check().map_err(|error| AdminError::bad_request(error.to_string()))?;
    let objects = resolve(admin, owner, &request.names).await?;

    let reason = request.reason.map(|reason| truncate(&reason, MAX_REASON_BYTES));
    let update = LabelUpdate {
        owner,
        objects: &objects,
        change: &edit,
        actor: &operator.name,
        reason: reason.as_deref(),
    };

    let mut caution = String::new();
    if matches!(owner, LabelOwner::Fileserver) {
        for goal in admin.definitions.current().goals.values() {
            if goal.is_strict && goal.mode == GoalMode::Repair {
                caution.extend(rule_caution(&goal.name, &goal.text, &edit));
            }
        }
    }

    let change = Change::new(&admin.db, &operator.name, update.reason, request.dry_run);
    let preview = async {
        let relabelled = labels::preview(&admin.db, &update).await?;
        let notice = first_move_notice(admin, owner, &relabelled).await;
        Ok(unchanged(describe(&relabelled, "would have") + &notice + &caution))
    };
    let write = async {
        let relabelled = labels::update(&admin.db, &update).await?;
        let message = describe(&relabelled, "now has");
        if relabelled.is_empty() {
            return Ok(unchanged(message));
        }
        admin.trigger.raise(match owner {
            LabelOwner::Fileserver => GoalEvent::FileserverChanged,
            LabelOwner::Repository => GoalEvent::RepositoryChanged,
        });
        let notice = first_move_notice(admin, owner, &relabelled).await;
        Ok(changed(message + &notice + &caution))
    };
    change.preview_or_apply(preview, write).await
}

/// Cautions that a strict rule's `text` names a label that `edit` removes from fileservers.
fn rule_caution(rule: &str, text: &str, edit: &LabelChange) -> Option<String> {
    let key = edit.remove.iter().find(|key| text.contains(&format!("'{key}'")))?;
    Some(format!(
        "; the strict rule {rule} reads the label {key}: replicas may move, and creation fails if \
         it allows too few fileservers"
    ))
}

/// Returns the notice for the first repository whose replicas a strict rule will move.
async fn first_move_notice(admin: &Admin, owner: LabelOwner, relabelled: &[Relabelled]) -> String {
    if matches!(owner, LabelOwner::Fileserver) {
        return String::new();
    }
    for object in relabelled.iter().take(MAX_CHECKED) {
        let Ok(repository) = find_active_repository(admin, &object.name).await else { continue };
        let notice = move_notice(admin, &repository, &object.name, Some(&object.after)).await;
        if !notice.is_empty() {
            return notice;
        }
    }
    String::new()
}

/// Looks up objects by name or ID. Returns the name of each, keyed by its ID.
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
                let fileserver = find_fileserver_in(&all, name)?;
                objects.insert(fileserver.id.0, fileserver.name.clone());
            }
        }
        LabelOwner::Repository => {
            for name in names {
                let repository = find_active_repository(admin, name).await?;
                objects.insert(repository.id.0, repository.name);
            }
        }
    }
    Ok(objects)
}

/// Describes the result for one object, or summarizes it for several.
fn describe(relabelled: &[Relabelled], verb: &str) -> String {
    let result = |object: &Relabelled| {
        if object.after.is_empty() {
            format!("{} {verb} no labels", object.name)
        } else {
            format!("{} {verb} labels {}", object.name, object.after)
        }
    };
    match relabelled {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_label_that_a_strict_rule_reads_is_flagged() {
        let caution = |key: &str| {
            let set = trued_model::labels::Labels::default();
            let edit = LabelChange { set, remove: [key.to_owned()].into() };
            rule_caution("eu", "WHERE key = 'region'", &edit)
        };
        assert!(caution("region").is_some());
        assert!(caution("disk").is_none());
    }
}
