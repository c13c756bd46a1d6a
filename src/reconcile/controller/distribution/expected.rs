//! Updates an agent whose status shows other keys, quota overrides or branch rules than expected.

use tokio::task::JoinSet;
use trued_db::Database;
use trued_model::fleet::Fileserver;
use trued_model::grant::Component;
use trued_model::wire::AgentStatus;

use super::branch_rules;
use super::keys::{ExpectedKeys, KeyDistributor};
use super::quotas::ExpectedQuotas;

/// What every agent should have, as of the last refresh.
#[derive(Default)]
pub(crate) struct ExpectedState {
    keys: ExpectedKeys,
    /// `None` if the last refresh failed.
    quotas: Option<ExpectedQuotas>,
    /// `None` if the last refresh failed.
    rules_version: Option<i64>,
}

impl ExpectedState {
    /// Returns whether either has changed.
    pub(crate) async fn refresh_keys_and_quotas(
        &mut self,
        db: &Database,
        components: Vec<Component>,
    ) -> bool {
        let quotas = ExpectedQuotas::read(db).await;
        let keys = ExpectedKeys::new(components);
        let has_changed = self.keys != keys || self.quotas != quotas;
        self.keys = keys;
        self.quotas = quotas;
        has_changed
    }

    pub(crate) async fn refresh_rules(&mut self, db: &Database) -> trued_db::Result<()> {
        self.rules_version = Some(trued_db::policy::branch_rules::version(db).await?);
        Ok(())
    }

    /// Suspends their updates until the next refresh.
    pub(crate) fn forget_quotas_and_rules(&mut self) {
        self.quotas = None;
        self.rules_version = None;
    }

    /// Adds a task to `updates` for each difference that `status` shows.
    pub(crate) fn start_updates(
        &self,
        distributor: &KeyDistributor,
        fileserver: &Fileserver,
        status: &AgentStatus,
        updates: &mut JoinSet<()>,
    ) {
        if self.keys.needs_update(&fileserver.name, status) {
            let distributor = distributor.clone();
            let target = fileserver.endpoint();
            let status = status.clone();
            updates.spawn(async move { distributor.update(&target, &status).await });
        }
        if let Some(quotas) = &self.quotas
            && quotas.needs_update(status)
        {
            updates.spawn(quotas.clone().send(distributor.agents.clone(), fileserver.endpoint()));
        }
        let reported = status.branch_rules_version;
        if self.rules_version.is_some_and(|expected| expected != reported) {
            let db = distributor.database.clone();
            let agents = distributor.agents.clone();
            updates.spawn(branch_rules::reconcile(db, agents, fileserver.endpoint(), reported));
        }
    }
}
