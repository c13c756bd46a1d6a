//! Removes, undeletes and renames a repository, with the operations that operators use.
//!
//! A router cannot sign the repository's record. A controller delivers it within a second.

use std::collections::BTreeSet;

use trued_db::policy::branch_rules;
use trued_db::storage::repositories::{self, requested::Requester};
use trued_db::topology::{fileservers, labels};
use trued_db::{DatabaseError, write_gate};
use trued_model::ByteSize;
use trued_model::branch_rules::RuleVerdict;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use trued_model::placement::NewRepository;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Actor, Permit, Remove, Rename, Undelete};
use trued_replication::push::{authorizer_unavailable, list_refs};

use super::error::change_failed;
use super::{ContentError, ContentSession, RepositoryInfo};
use crate::authorize::{Access, Allowance, AuthDecision, AuthTarget};
use crate::service::GitError;
use crate::target::{GitEndpoint, GitRequestTarget};

/// A rename that has passed its checks.
#[derive(Debug)]
pub struct PlannedRename {
    repository: Repository,
    permit: Permit<Rename>,
}

impl ContentSession {
    pub async fn remove(&self) -> Result<(), ContentError> {
        self.require_admin("delete a repository")?;
        let id = self.exact_repository("delete").await?.id;
        let permit = write_gate::permit(&self.backend.creator.database, Remove, Actor::Client, id);
        let removed = self.requester().remove(permit.await??, &self.name).await;
        removed.map_err(|error| match error {
            DatabaseError::Rejected(_) => GitError::NotFound.into(),
            error => change_failed(error),
        })
    }

    /// Restores the removed repository of the session's name. `id` chooses among several.
    pub async fn undelete(&self, id: Option<RepositoryId>) -> Result<RepositoryInfo, ContentError> {
        self.require_admin("undelete a repository")?;
        if self.exists() {
            return Err(ContentError::name_taken());
        }
        let db = &self.backend.creator.database;
        let mut found = Vec::new();
        for removed in repositories::removed_by_name(db, &self.name).await? {
            let target = AuthTarget { name: &self.name, id: Some(removed.id) };
            if id.is_none_or(|id| id == removed.id)
                && self.context.claim.allows(Access::Admin, target).await
            {
                found.push(removed);
            }
        }
        let removed = match found.as_slice() {
            [] => return Err(GitError::NotFound.into()),
            [only] => only,
            several => {
                let ids: Vec<_> = several.iter().map(|removed| removed.id.to_string()).collect();
                return Err(ContentError::Conflict(format!(
                    "several deleted repositories had this name: give `id`, newest first one of {}",
                    ids.join(", ")
                )));
            }
        };
        let write = Undelete::OwnName;
        let permit =
            write_gate::permit_name(db, write, Actor::Client, &self.name, Some(removed.id));
        self.requester().undelete(removed, &permit.await??).await.map_err(change_failed)?;
        let summary = repositories::summary(db, removed.id).await.map_err(change_failed)?;
        let info = RepositoryInfo::from(summary.ok_or(GitError::NotFound)?);
        *self.route.lock() =
            self.resolve().await.ok().flatten().filter(|route| route.id == info.id);
        Ok(self.describe().await.unwrap_or(info))
    }

    /// Checks a rename, and changes nothing. Returns `None` if the repository has that name.
    pub async fn plan_rename(&self, name: &str) -> Result<Option<PlannedRename>, ContentError> {
        self.require_admin("rename a repository")?;
        if name == self.name {
            return Ok(None);
        }
        self.require_admin_of(AuthTarget { name, id: None }).await?;
        let repository = self.exact_repository("rename").await?;
        let db = &self.backend.creator.database;
        let write = Rename::between(&self.name, name);
        let permit =
            write_gate::permit_name(db, write, Actor::Client, name, Some(repository.id)).await??;

        // A former name still leads the clients of another repository there.
        let target = GitRequestTarget::new(name.to_owned(), GitEndpoint::Content);
        let holder = self.backend.route_cache.resolve(&target.ok_or(GitError::NotFound)?).await;
        let holder = holder.map_err(|_| ContentError::unavailable(super::LOOKUP_FAILED_MESSAGE))?;
        if let Some(holder) = holder.filter(|holder| holder.id != repository.id) {
            let target = AuthTarget { name: &holder.name, id: Some(holder.id) };
            if holder.name == name || !self.context.claim.allows(Access::Admin, target).await {
                return Err(ContentError::name_taken());
            }
        }
        self.check_new_branch_rules(&repository, name).await?;
        self.check_strict_rules(&repository, name).await?;
        Ok(Some(PlannedRename { repository, permit }))
    }

    pub async fn rename(&self, planned: PlannedRename) -> Result<(), ContentError> {
        self.requester().rename(&planned.repository, &planned.permit).await.map_err(change_failed)
    }

    /// Fails if the rules of the new name would not let this user create one of the refs, as for a
    /// fork. Otherwise the rename would put anything on a branch that is reserved for others.
    async fn check_new_branch_rules(
        &self,
        repository: &Repository,
        name: &str,
    ) -> Result<(), ContentError> {
        let db = &self.backend.creator.database;
        let labels = labels::of_repository(db, repository.id).await?;
        let mut all = branch_rules::current(db).await?;
        all.rules.retain(|rule| !rule.applies_to(&repository.name, &labels));
        let rules = all.select(name, &labels);
        if rules.is_empty() {
            return Ok(());
        }
        for (name, target) in list_refs(&self.backend.push_coordinator, repository.id).await?.refs {
            let creation = RefCommand { name, old: None, new: Some(target) };
            if let RuleVerdict::Denied(reason) = rules.check(self.user(), &creation) {
                return Err(ContentError::Rejected(reason));
            }
        }
        Ok(())
    }

    /// Fails if a strict placement rule would allow a fileserver that it now forbids.
    async fn check_strict_rules(
        &self,
        repository: &Repository,
        name: &str,
    ) -> Result<(), ContentError> {
        let db = &self.backend.creator.database;
        let fleet = fileservers::all(db).await?;
        let old = NewRepository {
            name: repository.name.clone(),
            object_format: repository.object_format,
            replication_factor: repository.replication_factor,
            bytes: repository.bytes,
            labels: labels::of_repository(db, repository.id).await?,
            parent_id: repositories::parent_of(db, repository.id).await?,
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };
        let new = NewRepository { name: name.to_owned(), ..old.clone() };
        let placement = &self.backend.creator.placement;
        let unknown =
            || ContentError::unavailable("the placement rules cannot be evaluated: try again");
        let before = placement.evaluate_rules(&old, &fleet).await.map_err(|_| unknown())?;
        let after = placement.evaluate_rules(&new, &fleet).await.map_err(|_| unknown())?;
        for rule in before.iter().filter(|rule| rule.is_strict) {
            let renamed = after.iter().find(|other| other.goal == rule.goal).ok_or_else(unknown)?;
            if rule.error.is_some() || renamed.error.is_some() {
                return Err(unknown());
            }
            if !rule.forbidden.is_subset(&renamed.forbidden) {
                return Err(ContentError::Rejected(format!(
                    "the strict placement rule {} would no longer hold for {}",
                    rule.goal, repository.name
                )));
            }
        }
        Ok(())
    }

    async fn require_admin_of(&self, target: AuthTarget<'_>) -> Result<(), ContentError> {
        match self.context.claim.decide(target).await {
            AuthDecision::Allowed(Allowance { refs: None, .. }) => Ok(()),
            AuthDecision::Unavailable => Err(authorizer_unavailable().into()),
            _ => Err(ContentError::Rejected(format!(
                "you need admin access to {:.255}",
                target.name
            ))),
        }
    }

    /// Fails unless the client has used the current name. Otherwise a repeated deletion of
    /// `NAME.git` would delete `NAME`.
    pub(super) async fn exact_repository(&self, verb: &str) -> Result<Repository, ContentError> {
        let found = repositories::by_id(&self.backend.creator.database, self.id()?).await?;
        let repository = found.filter(|row| row.name == self.name).ok_or(GitError::NotFound)?;
        if self.context.target.name != self.name {
            let message = format!("to {verb} this repository, use its exact name, {}", self.name);
            return Err(ContentError::Conflict(message));
        }
        Ok(repository)
    }

    pub(super) fn requester(&self) -> Requester<'_> {
        let reason = Some("requested through the content API");
        Requester { db: &self.backend.creator.database, actor: self.user(), reason }
    }
}
