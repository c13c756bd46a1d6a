//! Labels on fileservers and repositories. Foreign keys delete them with their object.

use std::collections::BTreeMap;

use sqlx::error::ErrorKind;
use trued_model::audit::AuditAction;
use trued_model::id::RepositoryId;
use trued_model::labels::{LabelChange, Labels};
use trued_model::write_gate::{Permit, Relabel};

use crate::access::audit::AuditEvent;
use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::Ids;
use crate::policy::{fleet_settings, restrictions};
use crate::storage::records;
use crate::{Database, DatabaseError, Result};

/// The kind of object that carries labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelOwner {
    Fileserver,
    Repository,
}

/// The objects of a [`LabelUpdate`].
#[derive(Debug, Clone)]
pub enum LabelTargets {
    /// Their names by ID.
    Fileservers(BTreeMap<i64, String>),
    Repositories(Permit<Relabel>),
}

/// One change to the labels of several objects of the same kind.
#[derive(Debug, Clone)]
pub struct LabelUpdate<'a> {
    pub targets: LabelTargets,
    /// The change, which must be valid.
    pub change: &'a LabelChange,
    /// Actor for the audit log.
    pub actor: &'a str,
    /// Reason for the audit log.
    pub reason: Option<&'a str>,
}

/// An object whose labels differ after an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relabelled {
    pub id: i64,
    pub name: String,
    pub before: Labels,
    pub after: Labels,
}

/// Object ID, key and value.
type LabelRow = (i64, String, String);

/// Returns up to `limit` repositories with this label and an ID above `after`, in ID order.
pub async fn repositories_with(
    db: &Database,
    key: &str,
    value: &str,
    after: RepositoryId,
    limit: i64,
) -> Result<Vec<RepositoryId>> {
    let sql = r"/* labels::repositories_with */
        SELECT repository_id
          FROM repository_labels
         WHERE key = $1 AND value = $2 AND repository_id > $3
         ORDER BY repository_id
         LIMIT $4";
    db.read(sql).bind(key).bind(value).bind(after).bind(limit).scalars().await
}

/// Returns the labels of these objects by ID, omitting objects without labels.
pub async fn of(db: &Database, owner: LabelOwner, ids: Vec<i64>) -> Result<BTreeMap<i64, Labels>> {
    let sql = owner.select_sql();
    let ids = Ids(ids);
    let rows = db.read(sql).bind(&ids).fetch_all().await?;
    Ok(group_by_object(rows))
}

/// Returns what [`update`] would return, without changing anything.
pub async fn preview(
    db: &Database,
    owner: LabelOwner,
    names: &BTreeMap<i64, String>,
    change: &LabelChange,
) -> Result<Vec<Relabelled>> {
    let current = of(db, owner, names.keys().copied().collect()).await?;
    differences(names, change, current)
}

/// Changes the labels of all objects or none, and writes an audit entry for each object that
/// changed. Returns those objects in ID order.
///
/// # Errors
/// Returns [`DatabaseError::Rejected`] if an object would have too many labels, or if the change
/// sets a label on an object that no longer exists.
pub async fn update(db: &Database, update: &LabelUpdate<'_>) -> Result<Vec<Relabelled>> {
    retry_conflicts(|| try_update(db, update)).await
}

async fn try_update(db: &Database, update: &LabelUpdate<'_>) -> Result<Vec<Relabelled>> {
    let (owner, names) = match &update.targets {
        LabelTargets::Fileservers(names) => (LabelOwner::Fileserver, names),
        LabelTargets::Repositories(permit) => (LabelOwner::Repository, permit.target()),
    };
    let ids = Ids(names.keys().copied().collect());
    let mut tx = Tx::begin(db).await?;

    // Serializes updates, so that the limit and the audit entries are exact. Locking the objects
    // instead would delay pushes and heartbeats.
    fleet_settings::lock(&mut tx).await?;

    let rows = tx.query(owner.select_sql()).bind(&ids).fetch_all().await?;
    let changed = differences(names, update.change, group_by_object(rows))?;

    for key in &update.change.remove {
        tx.query(owner.delete_sql()).bind(&ids).bind(key).execute().await?;
    }
    for (key, value) in &update.change.set.0 {
        let result = tx.query(owner.upsert_sql()).bind(&ids).bind(key).bind(value).execute().await;
        if matches!(&result, Err(error) if error.kind() == Some(ErrorKind::ForeignKeyViolation)) {
            return Err(DatabaseError::Rejected(format!(
                "cannot set label {key}: one of the selected objects no longer exists"
            )));
        }
        result?;
    }

    if owner == LabelOwner::Repository {
        let relabelled: Vec<_> = changed.iter().map(|object| RepositoryId(object.id)).collect();
        records::mark_changed(&mut tx, &relabelled).await?;
        restrictions::forget(&mut tx, &Ids::of(&relabelled)).await?;
    }

    for object in &changed {
        let event = AuditEvent {
            actor: update.actor,
            action: owner.audit_action(),
            subject: &object.name,
            reason: update.reason,
            detail: serde_json::json!({ "was": object.before, "is": object.after }),
        };
        event.insert(&mut tx).await?;
    }
    tx.commit().await?;
    Ok(changed)
}

fn group_by_object(rows: Vec<LabelRow>) -> BTreeMap<i64, Labels> {
    let mut labels = BTreeMap::<i64, Labels>::new();
    for (id, key, value) in rows {
        labels.entry(id).or_default().0.insert(key, value);
    }
    labels
}

fn differences(
    names: &BTreeMap<i64, String>,
    change: &LabelChange,
    mut current: BTreeMap<i64, Labels>,
) -> Result<Vec<Relabelled>> {
    let mut changed = Vec::new();
    for (id, name) in names {
        let before = current.remove(id).unwrap_or_default();
        let after = change
            .apply(&before)
            .map_err(|error| DatabaseError::Rejected(format!("cannot label {name}: {error}")))?;
        if after != before {
            changed.push(Relabelled { id: *id, name: name.clone(), before, after });
        }
    }
    Ok(changed)
}

impl LabelOwner {
    const fn audit_action(self) -> AuditAction {
        match self {
            Self::Fileserver => AuditAction::FileserverLabel,
            Self::Repository => AuditAction::RepoLabel,
        }
    }

    /// Reads the labels of the objects `$1`.
    fn select_sql(self) -> &'static str {
        match self {
            Self::Fileserver => {
                r"/* labels::of_fileservers */
                SELECT fileserver_id, key, value
                  FROM fileserver_labels
                 WHERE fileserver_id {IN $1}"
            }
            Self::Repository => records::LABELS,
        }
    }

    /// Removes the key `$2` from the objects `$1`.
    fn delete_sql(self) -> &'static str {
        match self {
            Self::Fileserver => {
                r"/* labels::remove_from_fileservers */
                DELETE FROM fileserver_labels
                 WHERE fileserver_id {IN $1} AND key = $2"
            }
            Self::Repository => {
                r"/* labels::remove_from_repositories */
                DELETE FROM repository_labels
                 WHERE repository_id {IN $1} AND key = $2"
            }
        }
    }

    /// Sets the key `$2` to `$3` on the objects `$1`.
    fn upsert_sql(self) -> &'static str {
        match self {
            Self::Fileserver => {
                r"/* labels::set_on_fileservers */
                INSERT INTO fileserver_labels (fileserver_id, key, value)
                SELECT value, $2, $3
                  FROM {sqlite: json_each($1)}
                       {postgres: unnest($1::BIGINT[]) AS value}
                 WHERE true
                    ON CONFLICT (fileserver_id, key) DO UPDATE
                   SET value = excluded.value"
            }
            Self::Repository => {
                r"/* labels::set_on_repositories */
                INSERT INTO repository_labels (repository_id, key, value)
                SELECT value, $2, $3
                  FROM {sqlite: json_each($1)}
                       {postgres: unnest($1::BIGINT[]) AS value}
                 WHERE true
                    ON CONFLICT (repository_id, key) DO UPDATE
                   SET value = excluded.value"
            }
        }
    }
}

pub async fn of_repository(db: &Database, id: RepositoryId) -> Result<Labels> {
    let found = of(db, LabelOwner::Repository, vec![id.0]).await?;
    Ok(found.into_values().next().unwrap_or_default())
}
