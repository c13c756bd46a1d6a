//! Lets a client purge unreachable objects, with the operation of `trued repo purge-unreachable`.

use std::collections::BTreeMap;
use std::time::Duration;

use trued_db::storage::prunes::{self, OlderBackups};
use trued_db::storage::repositories::requested;
use trued_db::write_gate;
use trued_model::branch_rules::RuleVerdict;
use trued_model::checksum::RefTarget;
use trued_model::goal::GoalEvent;
use trued_model::published::owner_of;
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Actor, Purge};

use super::error::change_failed;
use super::{ContentError, ContentSession};

/// Each purge visits every fileserver, repacks the replicas and starts a full backup.
const MAX_PURGES: i64 = 10;
const PERIOD: Duration = Duration::from_hours(1);
/// The most ref updates that are compared with the branch rules.
const MAX_UPDATES: u16 = 50_000;

impl ContentSession {
    /// Requests the purge, unless the refs are as they were at the last one.
    pub async fn purge_unreachable(&self) -> Result<(), ContentError> {
        self.require_admin("purge a repository")?;
        let repository = self.exact_repository("purge").await?;
        let db = &self.backend.creator.database;
        let permit = write_gate::permit(db, Purge, Actor::Client, repository.id).await??;
        let last = prunes::last(db, repository.id).await?;
        if last.is_some_and(|last| last.version == repository.version) {
            return Ok(());
        }
        let owner = owner_of(&self.name);
        if requested::recent_purges(db, owner, PERIOD).await? >= MAX_PURGES {
            return Err(ContentError::Overloaded(format!(
                "{owner} has had {MAX_PURGES} purges within an hour: try again later"
            )));
        }
        self.check_protected_history().await?;
        let purge =
            self.requester().purge_unreachable(&repository, permit, OlderBackups::Keep, &[]);
        purge.await.map_err(change_failed)?;
        self.backend.push_coordinator.reconcile_trigger.raise(GoalEvent::Requested);
        Ok(())
    }

    /// Fails if a ref has lost commits that the rules would not let this user discard.
    async fn check_protected_history(&self) -> Result<(), ContentError> {
        let id = self.id()?;
        let rules = self.backend.push_coordinator.rules_for(id).await?;
        if rules.is_empty() {
            return Ok(());
        }
        let refuse =
            |why: String| Err(ContentError::Rejected(format!("{why}: ask an operator to purge")));
        let db = &self.backend.creator.database;
        let updates = prunes::logged_updates(db, id, MAX_UPDATES.into()).await?;
        if updates.len() >= MAX_UPDATES.into() {
            return refuse("the refs have changed too often to check the branch rules".to_owned());
        }

        // The user could have discarded a value by this update, or by deleting the ref.
        let is_allowed =
            |update: &RefCommand| rules.check(self.user(), update) == RuleVerdict::Allowed;
        let mut guarded = BTreeMap::new();
        for update in updates.into_iter().filter(|update| !is_allowed(update)) {
            let deletion = RefCommand { new: None, ..update };
            if !is_allowed(&deletion)
                && let Some(RefTarget::Object(old)) = deletion.old
            {
                guarded.insert(old, deletion.name);
            }
        }
        self.expire_route();
        if !guarded.is_empty() {
            for reached in self.reachable(guarded.keys().cloned().collect()).await? {
                guarded.remove(&reached);
            }
        }
        for (old, name) in guarded {
            match self.find_commit(old.as_str().into(), "").await {
                // An operator has purged it, or it has expired.
                Err(ContentError::NotFound(_)) => {}
                Err(error) => return Err(error),
                Ok(_) => {
                    let why = format!("{old}, which {name} had under a branch rule");
                    return refuse(format!("the purge would delete {why}"));
                }
            }
        }
        Ok(())
    }
}
