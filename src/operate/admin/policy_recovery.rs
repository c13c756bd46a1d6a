//! Gives a new fleet the policy of a lost one.

use std::collections::BTreeMap;

use trued_api_types::{ChangeResponse, RestorePolicyRequest};
use trued_db::Database;
use trued_db::description::recover;
use trued_db::reconcile::{recovery_hold, revisions};
use trued_db::storage::lfs::choice;
use trued_model::fleet_description::{DescribedFileserver, FleetDescription};
use trued_model::humanize::format_list;
use trued_model::operator::Operator;
use trued_model::recovery_hold::Location;
use trued_recovery::policy::{RecoveredPolicy, check_files, summarize};
use trued_runtime::recovery_key::{Purpose, RecoveryKeys, Unauthentic};

use crate::change::{changed, unchanged};
use crate::error::AdminError;
use crate::state::Admin;

/// Maximum number of items in a list within a message.
const MAX_LISTED: usize = 10;

/// Gives a new fleet the policy of a lost one. A repeated request keeps what has changed since.
pub async fn restore(
    admin: &Admin,
    operator: Operator,
    request: RestorePolicyRequest,
) -> Result<ChangeResponse, AdminError> {
    let db = &admin.db;
    let fleet = &request.fleet;
    if *fleet == admin.fleet {
        return Err(AdminError::refused("the backups are those of this fleet").hint(
            "pass --keep-policy, or run `trued inventory rebuild` if the database was lost",
        ));
    }
    let is_stored = recover::source(db).await?.as_ref() == Some(fleet);
    if is_stored && !recovery_hold::awaits_policy(db).await? {
        return Ok(unchanged(format!("the policy of fleet {fleet} has already been restored")));
    }
    if recover::has_repositories(db).await? {
        return Err(AdminError::refused(format!(
            "this fleet has repositories, so the policy of fleet {fleet} cannot replace its own"
        ))
        .hint("restore into a new fleet, or pass --keep-policy"));
    }

    let mut description = open(&admin.recovery_keys, &request)?;
    // A new fileserver may have an old one's name, but stand in another country.
    let former = std::mem::take(&mut description.policy.fileservers);
    // The restore copies the LFS objects from the backup to wherever this fleet stores them.
    description.policy.lfs_store = Some(choice::read(db).await?);
    let policy = RecoveredPolicy::new(fleet, description, &admin.recovery_keys);
    let report = report(db, &policy, &former).await?;
    if request.dry_run {
        return Ok(unchanged(format!("would restore {report}")));
    }

    let locate = |DescribedFileserver { zone, labels, .. }| Location { zone, labels };
    let locations: Vec<_> = former.into_values().map(locate).collect();
    recovery_hold::set_former_locations(db, &locations).await?;
    policy.put_into_force(db, &operator.name).await?;
    admin.definitions.refresh().await?;
    check_files(db).await?;
    recovery_hold::begin_restore(db).await?;
    Ok(changed(format!("restored {report}")))
}

fn open(
    keys: &RecoveryKeys,
    request: &RestorePolicyRequest,
) -> Result<FleetDescription, AdminError> {
    const BY_HAND: &str = "apply the policy yourself, then pass --keep-policy";
    let RestorePolicyRequest { fleet, description, .. } = request;
    let opened = keys.open(Purpose::FleetDescription, fleet, description.as_bytes());
    let opened = opened.map_err(|error| {
        AdminError::bad_request(format!("the description of fleet {fleet} is damaged: {error}"))
            .hint(BY_HAND)
    })?;
    opened.accept(request.allow_unauthenticated).map_err(|reason| {
        let hint = if reason == Unauthentic::Forged {
            BY_HAND
        } else {
            "add that fleet's key to recovery.key_file on the controllers and workers, or pass \
             --allow-unauthenticated"
        };
        AdminError::refused(format!("cannot trust the description of fleet {fleet}: {reason}"))
            .hint(hint)
    })
}

/// Says what a restore changes, and what it leaves to the admin.
async fn report(
    db: &Database,
    policy: &RecoveredPolicy,
    former: &BTreeMap<String, DescribedFileserver>,
) -> Result<String, AdminError> {
    let mut lines = vec![summarize(&policy.description)];
    let revision = revisions::latest_number(db).await?;
    let own = revisions::files(db, revision).await?.operator;
    if !own.is_empty() && own != policy.description.policy.files {
        lines.push(format!("it replaces this fleet's own files, which revision {revision} keeps"));
    }
    lines.push(format!("lost: {}", policy.lost().join(", ")));

    let mut by_labels = BTreeMap::<_, Vec<_>>::new();
    for (name, fileserver) in former.iter().filter(|(_, former)| !former.labels.is_empty()) {
        by_labels.entry(fileserver.labels.to_string()).or_default().push(name);
    }
    for (labels, names) in by_labels {
        let names = format_list(&names, MAX_LISTED);
        lines
            .push(format!("new fileservers do not get the labels of the former {names}: {labels}"));
    }
    Ok(lines.join("\n"))
}
