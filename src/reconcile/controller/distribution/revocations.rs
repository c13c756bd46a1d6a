//! Starts an [exchange of revocations](trued_recovery::revocations) with each agent whose heartbeat
//! shows that either side has something new.

use std::collections::BTreeMap;

use tokio::task::{AbortHandle, JoinSet};
use trued_db::access::revocations;
use trued_db::reconcile::revocation_cursors::{self, Cursor};
use trued_model::fleet::Fileserver;
use trued_model::grant::Endpoint;
use trued_model::wire::LogPosition;
use trued_runtime::telemetry::with_causes;

use super::keys::KeyDistributor;

/// The database's side at the last refresh. It only decides whether to start an exchange.
#[derive(Default)]
pub(crate) struct ExpectedRevocations {
    last_number: i64,
    cursors: BTreeMap<String, Cursor>,
    endpoints: BTreeMap<String, Endpoint>,
    exchanges: BTreeMap<String, AbortHandle>,
}

impl ExpectedRevocations {
    /// Returns whether the database has gained or lost revocations.
    pub(crate) async fn refresh(
        &mut self,
        keys: &KeyDistributor,
        fileservers: &[Fileserver],
        updates: &mut JoinSet<()>,
    ) -> trued_db::Result<bool> {
        let last_number = revocations::last_number(&keys.database).await?;
        self.cursors = revocation_cursors::all(&keys.database).await?;
        self.exchanges.retain(|_, exchange| !exchange.is_finished());

        // A database that has lost the rotation of an agent's key cannot reach that agent. Entries
        // are authentic whoever serves them, so they may be read under the key that it had before.
        let endpoints = fileservers.iter().map(|row| (row.name.clone(), row.endpoint())).collect();
        let previous = std::mem::replace(&mut self.endpoints, endpoints);
        let has_other_keys =
            |old: &Endpoint| self.endpoints.get(&old.name).is_some_and(|new| new.keys != old.keys);
        let rekeyed: Vec<_> = previous.into_values().filter(has_other_keys).collect();
        if !rekeyed.is_empty() {
            let distributor = keys.revocations(&keys.agents);
            updates.spawn(async move {
                if let Err(error) = distributor.collect(&rekeyed).await {
                    tracing::warn!(error = with_causes(&error), "failed to collect revocations");
                }
            });
        }
        Ok(std::mem::replace(&mut self.last_number, last_number) != last_number)
    }

    /// Starts an exchange if either side has something new, unless one is running.
    pub(super) fn start_exchange(
        &mut self,
        keys: &KeyDistributor,
        fileserver: &Fileserver,
        end: LogPosition,
        updates: &mut JoinSet<()>,
    ) {
        let name = &fileserver.name;
        let distributor = keys.revocations(&keys.agents);
        let cursor = self.cursors.get(name).cloned().unwrap_or_default();
        let last_number = self.last_number;
        let is_running = self.exchanges.get(name).is_some_and(|task| !task.is_finished());
        if is_running || !distributor.is_due(cursor, end, last_number) {
            return;
        }

        let agent = fileserver.endpoint();
        let exchange = updates.spawn(async move {
            if let Err(error) = distributor.synchronize(&agent, last_number).await {
                tracing::warn!(
                    fileserver.name = agent.name,
                    error = with_causes(&error),
                    "failed to exchange revocations"
                );
            }
        });
        self.exchanges.insert(name.clone(), exchange);
    }
}
