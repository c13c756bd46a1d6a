//! Operations that change the labels of fileservers and repositories.

use super::label_effects::{self, Relabelling};
use crate::change::{Change, changed, unchanged};
use crate::content::recovery;
use crate::content::strict_rules::{self, Proposed};
use crate::error::AdminError;
use crate::gate;
use crate::loaded_goals::fresh_definitions;
use crate::lookup::{find_active_repository, find_fileserver_in};
use crate::state::Admin;
use crate::validate::MAX_REASON_BYTES;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_db::storage::records::outbox::without_majority;
use trued_db::topology::fileservers;
use trued_db::topology::labels::{self, LabelOwner, LabelTargets, LabelUpdate, Relabelled};
use trued_model::humanize::{format_count, format_list, truncate};
use trued_model::id::RepositoryId;
use trued_model::labels::LabelChange;
use trued_model::operator::Operator;

/// Maximum number of objects per request, which bounds its transaction.
const MAX_OBJECTS: usize = 1_000;
/// Repositories that a warning names.
const MAX_NAMED: usize = 5;
/// Allows for several slow deliveries, and is well below the timeout of the CLI.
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
    gate::check_configurable(admin).await?;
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

    let planned = labels::preview(&admin.db, owner, &objects, &edit).await?;
    let preview = describe(&planned, "would have");
    let is_strict =
        owner == LabelOwner::Repository && fresh_definitions(admin).await?.has_strict_row_rules();
    let confirm = |message: String| async {
        if owner == LabelOwner::Fileserver || request.dry_run {
            return Ok(message);
        }
        deliver(admin, &objects, is_strict, message).await
    };
    if planned.is_empty() {
        // This may be the retry of a change that reached only the database.
        return Ok(unchanged(confirm(preview).await?));
    }
    let ids: Vec<_> = planned.iter().map(|object| object.id).collect();
    let targets = match owner {
        LabelOwner::Fileserver => LabelTargets::Fileservers(objects.clone()),
        LabelOwner::Repository => LabelTargets::Repositories(
            gate::permit_labels(admin, &operator, objects.clone(), &planned).await?,
        ),
    };
    let relabelling = Relabelling { owner, ids: &ids, change: &edit };
    let review = label_effects::review(admin, relabelling).await?;
    let requirements = review.requirements().join("; ");
    if !request.dry_run {
        label_effects::check(&review, &operator, request.confirm)?;
    }
    let notice = strict_rules::notice(admin, Proposed::Change(relabelling.assumption())).await?;
    let ids: Vec<_> = ids.into_iter().map(RepositoryId).collect();
    let mut preview = preview + &notice;
    if !requirements.is_empty() {
        preview = format!("{preview}; {requirements}");
    }
    if owner == LabelOwner::Repository {
        preview += recovery::notice(admin, &ids).await?;
    }

    let reason = request.reason.as_deref().map(|reason| truncate(reason, MAX_REASON_BYTES));
    let update =
        LabelUpdate { targets, change: &edit, actor: &operator.name, reason: reason.as_deref() };
    let change = Change::new(&admin.db, &operator.name, update.reason, request.dry_run);
    let write = async {
        let relabelled = labels::update(&admin.db, &update).await?;
        let message = describe(&relabelled, "now has");
        if relabelled.is_empty() {
            return Ok(unchanged(confirm(message).await?));
        }
        Ok(changed(confirm(message + &notice).await?))
    };
    change.apply(preview, write).await
}

/// Sends the repositories' records to their replicas, and appends any warning to `message`.
///
/// Under strict rules, fails unless a majority stores them. If the database lost such a change,
/// nothing would keep the old labels from placing data.
async fn deliver(
    admin: &Admin,
    names: &BTreeMap<i64, String>,
    is_strict: bool,
    mut message: String,
) -> Result<String, AdminError> {
    let ids: Vec<_> = names.keys().copied().map(RepositoryId).collect();
    let (Some(&first), Some(&last)) = (ids.first(), ids.last()) else { return Ok(message) };
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    admin.storage.deliver_records(first..=last).await;
    let mut lacking = without_majority(&admin.db, &ids).await?;
    while is_strict && !lacking.is_empty() && Instant::now() < deadline {
        sleep(RETRY_INTERVAL).await;
        // One by one, because the range may hold a backlog of other records.
        for &id in &lacking {
            if Instant::now() >= deadline {
                break;
            }
            admin.storage.deliver_records(id..=id).await;
        }
        lacking = without_majority(&admin.db, &lacking).await?;
    }

    // The delivery may have revealed a record that the database lacks.
    message += recovery::notice(admin, &ids).await?;
    if lacking.is_empty() {
        return Ok(message);
    }
    let lacking: Vec<_> = lacking.iter().filter_map(|id| names.get(&id.0)).collect();
    let message = format!(
        "{message}; no majority of the replicas of {} has stored this yet, so a restore or \
         failover of the database could lose it",
        format_list(&lacking, MAX_NAMED)
    );
    if is_strict {
        let hint = "fix what `trued status` reports, and repeat the change until it succeeds";
        return Err(AdminError::unavailable(message).hint(hint));
    }
    Ok(message)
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
