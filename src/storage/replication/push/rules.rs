//! Finds the branch rules of a repository.
//!
//! Every snapshot carries the version of the fleet's rules, so a change applies to the next push.
//! The rules themselves are read only when that version differs from the cached one.

use super::PushCoordinator;
use super::snapshot::PushSnapshot;
use parking_lot::Mutex;
use std::sync::Arc;
use trued_db::policy::branch_rules;
use trued_db::serving::pushes;
use trued_db::topology::labels::{self, LabelOwner};
use trued_model::branch_rules::{BranchRules, RepositoryRules};
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_runtime::telemetry::with_causes;

/// The message for a push whose rules are unknown.
const UNREADABLE_MESSAGE: &str = "cannot read the branch rules: try again, or tell an operator";

/// The fleet's branch rules, as last read.
#[derive(Debug, Default)]
pub struct BranchRuleCache(Mutex<Option<Arc<BranchRules>>>);

impl PushCoordinator {
    /// Returns the rules that apply to a repository now. A missing repository has none.
    pub async fn rules_for(&self, id: RepositoryId) -> trued_db::Result<RepositoryRules> {
        match pushes::state(&self.database, id).await? {
            Some(state) => self.select_rules(&state.repository, state.rules_version).await,
            None => Ok(RepositoryRules::default()),
        }
    }

    /// Returns rules that are no older than `snapshot`, or a message for the client.
    pub(super) async fn rules_at(
        &self,
        snapshot: &PushSnapshot,
    ) -> Result<RepositoryRules, &'static str> {
        self.select_rules(&snapshot.repository, snapshot.rules_version).await.map_err(|error| {
            tracing::warn!(error = with_causes(&error), "cannot read branch rules");
            UNREADABLE_MESSAGE
        })
    }

    async fn select_rules(
        &self,
        repository: &Repository,
        version: Option<i64>,
    ) -> trued_db::Result<RepositoryRules> {
        // A restored database may have a lower version.
        let cached = self.branch_rules.0.lock().clone();
        let rules = if let Some(rules) = cached.filter(|rules| Some(rules.version) == version) {
            rules
        } else {
            let rules = Arc::new(branch_rules::current(&self.database).await?);
            *self.branch_rules.0.lock() = Some(Arc::clone(&rules));
            rules
        };

        let id = repository.id;
        let labels = if rules.uses_labels() {
            let mut found = labels::of(&self.database, LabelOwner::Repository, vec![id.0]).await?;
            found.remove(&id.0).unwrap_or_default()
        } else {
            Labels::default()
        };
        Ok(rules.select(&repository.name, &labels))
    }
}
