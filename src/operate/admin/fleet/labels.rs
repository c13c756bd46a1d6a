//! Operations that change the labels of fileservers and repositories.

use crate::access::protected_refs;
use crate::change::{Change, changed, unchanged};
use crate::content::recovery;
use crate::content::strict_rules::{self, Proposed};
use crate::error::AdminError;
use crate::loaded_goals::fresh_definitions;
use crate::lookup::{find_active_repository, find_fileserver_in};
use crate::state::Admin;
use crate::validate::MAX_REASON_BYTES;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_db::storage::records::outbox;
use trued_db::topology::fileservers;
use trued_db::topology::labels::{self, LabelOwner, LabelUpdate, Relabelled};
use trued_goals::session::Assumption;
use trued_model::humanize::{format_count, truncate};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::labels::LabelChange;
use trued_model::operator::Operator;

/// Maximum number of objects per request, which bounds its transaction.
const MAX_OBJECTS: usize = 1_000;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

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
    recovery::check_writable(admin).await?;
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

    let planned = labels::preview(&admin.db, &update).await?;
    let preview = describe(&planned, "would have");
    let confirm = || async {
        if owner == LabelOwner::Fileserver || request.dry_run {
            return Ok(());
        }
        let ids: Vec<_> = objects.keys().copied().map(RepositoryId).collect();
        deliver(admin, &ids).await
    };
    if planned.is_empty() {
        // This may be the retry of a change that reached only the database.
        confirm().await?;
        return Ok(unchanged(preview));
    }
    let ids: Vec<_> = planned.iter().map(|object| object.id).collect();
    let assumption = match owner {
        LabelOwner::Fileserver => Assumption::FileserverLabels { ids: &ids, change: &edit },
        LabelOwner::Repository => {
            protected_refs::check_labels(admin, &operator, &planned).await?;
            Assumption::RepositoryLabels { ids: &ids, change: &edit }
        }
    };
    let notice = strict_rules::notice(admin, Proposed::Change(assumption)).await?;
    let ids: Vec<_> = ids.into_iter().map(RepositoryId).collect();
    let record_notice = || async {
        match owner {
            LabelOwner::Fileserver => Ok(""),
            LabelOwner::Repository => recovery::notice(admin, &ids).await,
        }
    };
    let preview = preview + &notice + record_notice().await?;

    let change = Change::new(&admin.db, &operator.name, update.reason, request.dry_run);
    let write = async {
        let relabelled = labels::update(&admin.db, &update).await?;
        confirm().await?;
        let message = describe(&relabelled, "now has");
        if relabelled.is_empty() {
            return Ok(unchanged(message));
        }
        // The delivery may have revealed a record that the database lacks.
        Ok(changed(message + &notice + record_notice().await?))
    };
    change.apply(preview, write).await
}

/// Sends the records of `ids`, which are sorted, to their replicas.
///
/// Under strict rules, fails unless a majority stores them. If the database lost such a change,
/// nothing would keep the old labels from placing data.
async fn deliver(admin: &Admin, ids: &[RepositoryId]) -> Result<(), AdminError> {
    let (Some(&first), Some(&last)) = (ids.first(), ids.last()) else { return Ok(()) };
    let needs_majority = fresh_definitions(admin).await?.has_strict_row_rules();
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    while Instant::now() < deadline {
        admin.storage.deliver_records(first..=last).await;
        if !needs_majority || is_durable(&outbox::progress(&admin.db, ids).await?) {
            return Ok(());
        }
        sleep(RETRY_INTERVAL).await;
    }
    let message = "the labels are in effect, but a majority of the replicas has not stored them, \
                   so a restore or failover of the database could lose them";
    Err(AdminError::unavailable(message)
        .hint("fix what `trued status` reports, and repeat the change until it succeeds"))
}

/// Whether a majority of each repository's replicas has its record.
fn is_durable(progress: &[(RepositoryId, FileserverId, bool)]) -> bool {
    let mut margins: BTreeMap<RepositoryId, i32> = BTreeMap::new();
    for (id, _, is_due) in progress {
        *margins.entry(*id).or_default() += if *is_due { -1 } else { 1 };
    }
    margins.values().all(|margin| *margin > 0)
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
    fn each_repository_needs_a_majority() {
        let replica = |id, is_due| (RepositoryId(id), FileserverId(1), is_due);
        let mut progress = vec![replica(1, false), replica(2, false), replica(2, true)];
        assert!(!is_durable(&progress));
        progress.push(replica(2, false));
        assert!(is_durable(&progress));
    }
}
