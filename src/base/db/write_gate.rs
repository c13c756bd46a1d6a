//! Reads the conditions of a write, and asks the [gate](trued_model::write_gate). The outer error
//! is the database's.

use std::collections::BTreeMap;

use trued_model::finding::Subject;
use trued_model::id::RepositoryId;
use trued_model::published::owner_of;
use trued_model::refusal::Refusal;
use trued_model::write_gate::{
    Actor, Conditions, LiftedRule, Permit, Relabel, Write, WriteClass, decide,
};

use crate::policy::branch_rules;
use crate::reconcile::recovery_hold;
use crate::reconcile::scans;
use crate::serving::pushes;
use crate::storage::mirrors::prefixes;
use crate::storage::repositories;
use crate::topology::labels::{self, Relabelled};
use crate::{Database, DatabaseError, Result};

pub type Decision<W> = std::result::Result<Permit<W>, Refusal>;

/// Decides a write to an existing repository.
pub async fn permit<W: Write<Target = RepositoryId>>(
    db: &Database,
    write: W,
    actor: Actor,
    id: RepositoryId,
) -> Result<Decision<W>> {
    if matches!(write.class(), WriteClass::Remove | WriteClass::Configure) && actor != Actor::Server
    {
        // A lost record that is recovered afterwards would revert the change.
        scans::wait(db).await?;
    }
    let Some(state) = pushes::state(db, id).await? else { return Ok(Err(Refusal::removed())) };
    let is_protected =
        actor == Actor::Operator && is_protected(db, id, &[&state.repository.name]).await?;
    Ok(decide(write, actor, id, &Conditions { is_protected, ..state.blockers.conditions }))
}

/// Decides a write that gives `name` to the repository `existing`, or to a new one.
pub async fn permit_name<W: Write<Target = String>>(
    db: &Database,
    write: W,
    actor: Actor,
    name: &str,
    existing: Option<RepositoryId>,
) -> Result<Decision<W>> {
    permit_mirror_name(db, write, actor, name, existing, None).await
}

/// Like [`permit_name`], for a new repository that may mirror `upstream` from the start.
pub async fn permit_mirror_name<W: Write<Target = String>>(
    db: &Database,
    write: W,
    actor: Actor,
    name: &str,
    existing: Option<RepositoryId>,
    upstream: Option<&str>,
) -> Result<Decision<W>> {
    // An invalid name must not reach the database.
    if let Err(refusal) = decide(write, actor, name.to_owned(), &Conditions::default()) {
        return Ok(Err(refusal));
    }
    if let Some(refusal) = scans::wait(db).await? {
        return Ok(Err(refusal));
    }
    let mut conditions = match existing {
        Some(id) => pushes::blockers(db, id).await?.conditions,
        None => Conditions { hold: recovery_hold::current(db).await?, ..Conditions::default() },
    };

    let sql = r"/* write_gate::permit_name */
        SELECT (SELECT min((SELECT COALESCE(n.reason, n.goal)
                              FROM findings n
                             WHERE n.goal = l.goal AND n.subject = $1))
                  FROM storage_limits l),
               (SELECT repository_id
                  FROM former_names
                 WHERE name = $2
                 ORDER BY generation DESC, repository_id DESC
                 LIMIT 1)";
    let owner = Subject::Owner(owner_of(name).to_owned()).to_string();
    let (storage_limit, last_holder): (_, Option<RepositoryId>) =
        db.read(sql).bind(&owner).bind(name).fetch_one().await?;
    conditions.storage_limit = storage_limit;
    let upstream = upstream.or(conditions.upstream.as_deref());
    conditions.mirrored_prefix = prefixes::covering(db, name)
        .await?
        .filter(|found| upstream.is_none() || found.url_of(name).as_deref() != upstream)
        .map(|found| found.prefix);
    if let Some(id) = existing
        && matches!(write.class(), WriteClass::Rename | WriteClass::Transfer)
        && let Some(old) = repositories::by_id(db, id).await?
    {
        let labels = labels::of_repository(db, id).await?;
        let mut rules = branch_rules::current(db).await?.rules.into_iter();
        conditions.lifted_rule = rules
            .find(|rule| rule.applies_to(&old.name, &labels) && !rule.applies_to(name, &labels))
            .map(|rule| LiftedRule { rule: rule.name, repository: old.name });
    }
    // Its clients still use the name, and trust what they get from it.
    if actor == Actor::Operator
        && let Some(id) = last_holder.filter(|id| Some(*id) != existing)
    {
        conditions.is_protected = if let Some(holder) = repositories::by_id(db, id).await? {
            is_protected(db, id, &[name, &holder.name]).await?
        } else {
            // Its labels were purged with it, so it may have had any.
            let rules = branch_rules::current(db).await?.rules;
            rules.iter().any(|rule| rule.applies_to(name, &rule.labels))
        };
    }
    Ok(decide(write, actor, name.to_owned(), &conditions))
}

/// Decides a change of the labels of the repositories `names`, whose preview is `changes`.
pub async fn permit_labels(
    db: &Database,
    actor: Actor,
    names: BTreeMap<i64, String>,
    changes: &[Relabelled],
) -> Result<Decision<Relabel>> {
    let hold = recovery_hold::current(db).await?;
    let rules = branch_rules::current(db).await?.rules;
    let lifted_rule = rules.iter().find_map(|rule| {
        let exposed = changes.iter().find(|Relabelled { name, before, after, .. }| {
            rule.applies_to(name, before) && !rule.applies_to(name, after)
        })?;
        Some(LiftedRule { rule: rule.name.clone(), repository: exposed.name.clone() })
    });
    Ok(decide(Relabel, actor, names, &Conditions { hold, lifted_rule, ..Conditions::default() }))
}

/// Decides a write by [`Actor::Repair`]. No condition applies to that actor, so none is read.
///
/// # Errors
/// Returns [`DatabaseError::Rejected`] for a write that no repair may make.
pub fn permit_repair<W: Write>(write: W, target: W::Target) -> Result<Permit<W>> {
    decide(write, Actor::Repair, target, &Conditions::default())
        .map_err(|refusal| DatabaseError::Rejected(refusal.reason))
}

async fn is_protected(db: &Database, id: RepositoryId, names: &[&str]) -> Result<bool> {
    let labels = labels::of_repository(db, id).await?;
    let rules = branch_rules::current(db).await?;
    Ok(names.iter().any(|name| !rules.select(name, &labels).is_empty()))
}
