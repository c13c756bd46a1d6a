//! Puts a fleet description into force, after a loss of the database or of the whole fleet.

use std::collections::BTreeMap;

use serde_json::json;
use trued_api_types::{ChangeResponse, RestorePolicyRequest};
use trued_db::Database;
use trued_db::access::audit::AuditEvent;
use trued_db::description::recover;
use trued_db::reconcile::{recovery_hold, revisions};
use trued_model::audit::AuditAction;
use trued_model::fleet_description::{DescribedFileserver, FleetDescription};
use trued_model::humanize::{format_count, format_list, format_list_with};
use trued_model::operator::Operator;
use trued_model::recovery_hold::Location;
use trued_revisions::{ActiveDefinitions, ApplyError, Author};
use trued_runtime::recovery_key::{Purpose, RecoveryKeys, Unauthentic};

use crate::change::{changed, unchanged};
use crate::error::AdminError;
use crate::state::Admin;

/// Credentials do not return, because one may have been revoked since.
const ALWAYS_LOST: [&str; 5] =
    ["tokens", "users' SSH keys", "fileserver intents", "earlier revisions", "logs and history"];

/// Maximum number of items in a list within a message.
const MAX_LISTED: usize = 10;

/// A description that is authentic, or that an admin has approved.
pub(crate) struct RecoveredPolicy {
    fleet: String,
    description: FleetDescription,
    ssh_host_key: Option<[u8; 32]>,
}

impl RecoveredPolicy {
    pub(crate) fn new(fleet: &str, description: FleetDescription, keys: &RecoveryKeys) -> Self {
        let sealed = description.policy.ssh_host_key.as_ref();
        let ssh_host_key = sealed.and_then(|sealed| keys.unseal(Purpose::SshHostKey, sealed).ok());
        Self { fleet: fleet.to_owned(), description, ssh_host_key }
    }

    /// Leaves the fleet on hold, for the caller to end. Can be repeated after an interruption.
    pub(crate) async fn put_into_force(
        &self,
        db: &Database,
        actor: &str,
    ) -> Result<(), AdminError> {
        let FleetDescription { version, policy } = &self.description;
        recovery_hold::begin(db).await?;

        let reason = format!("recovered from the description of fleet {}", self.fleet);
        let author = Author { actor, reason: &reason };
        let stored = trued_revisions::store_recovered(db, &policy.files, author).await;
        stored.map_err(|error| match error {
            ApplyError::Database(error) => AdminError::from(error),
            other => AdminError::refused(format!("cannot store the recovered files: {other}")),
        })?;

        let detail = json!({ "fleet": self.fleet, "version": version });
        let action = AuditAction::PolicyRestore;
        let event = AuditEvent { actor, action, subject: "fleet", reason: None, detail };
        let db = db.with_audit(&event);
        Ok(recover::store(&db, &self.fleet, &self.description, self.ssh_host_key).await?)
    }

    /// Names what does not return with this description.
    pub(crate) fn lost(&self) -> Vec<&'static str> {
        let mut lost = ALWAYS_LOST.to_vec();
        if self.description.policy.ssh_host_key.is_some() && self.ssh_host_key.is_none() {
            lost.push("the SSH host key");
        }
        lost
    }
}

/// Names what does not return without a description.
pub(crate) fn lost_without_description() -> Vec<&'static str> {
    let described = ["goals", "exceptions", "fileserver labels and weights", "the SSH host key"];
    described.into_iter().chain(ALWAYS_LOST).collect()
}

/// Says what a description contains, so that an admin can recognize it.
pub(crate) fn summarize(description: &FleetDescription) -> String {
    let FleetDescription { version, policy } = description;
    let time = chrono::DateTime::from_timestamp_millis(version.as_millis()).unwrap_or_default();
    format!(
        "the policy of {} ({}, {}, {})",
        time.to_rfc3339_opts(chrono::SecondsFormat::Secs, true),
        format_count(policy.files.len(), "file"),
        format_count(policy.branch_rules.rules.len(), "branch rule"),
        format_count(policy.exceptions.len(), "exception"),
    )
}

/// Fails if a file is not in force, as when it was written for another database engine. The hold
/// must then continue, because the file may be a placement rule.
pub(crate) async fn check_files(db: &Database) -> Result<(), AdminError> {
    let definitions = ActiveDefinitions::load(db).await?.current();
    let errors: Vec<_> = definitions.errors.values().collect();
    if errors.is_empty() {
        return Ok(());
    }
    let errors = format_list_with(&errors, MAX_LISTED, "; ");
    Err(AdminError::refused(format!("the recovered policy is invalid: {errors}"))
        .hint("run `trued policy export DIR`, correct the files, and run `trued apply DIR`"))
}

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
            "add that fleet's key to the controllers' recovery.key_file, or pass \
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
