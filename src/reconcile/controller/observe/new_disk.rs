//! Accepts a new disk for which the fileserver has redeemed a join token.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use trued_db::Database;
use trued_db::topology::disk_replacement::{self, Acceptance};
use trued_db::topology::fileservers;
use trued_model::fleet::{Fileserver, Health};
use trued_model::id::FileserverId;
use trued_rpc::AgentClient;
use trued_runtime::telemetry::with_causes;

use super::{GoalEvent, HeartbeatMonitor, InventoryState, root_changed};
use crate::ControllerContext;

/// How long a fileserver has to confirm that it can be a source.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the fileservers that confirm, in response to a new request, that they are healthy and
/// have the disk that the database describes. Recorded health lags a failure by seconds.
pub async fn confirm_sources(
    db: &Database,
    agents: &AgentClient,
) -> trued_db::Result<Vec<FileserverId>> {
    let mut rows = fileservers::active(db).await?;
    rows.retain(|row| row.health != Health::Offline);
    let requests: Vec<_> = rows.iter().map(|row| confirm_source(agents, row)).collect();
    let confirmed = join_all(requests).await;
    Ok(confirmed.into_iter().flatten().collect())
}

async fn confirm_source(agents: &AgentClient, row: &Fileserver) -> Option<FileserverId> {
    let agent = row.endpoint();
    let status = agents.status(&agent, CONFIRM_TIMEOUT).await.ok()?;
    // An agent may have lost replicas while it was stopped.
    let is_compared = InventoryState::of(row, Some(&status)) == InventoryState::Compared;
    let is_intact = status.self_test_error.is_none() && !root_changed(row, &status);
    (is_compared && is_intact).then_some(row.id)
}

impl HeartbeatMonitor {
    /// Call this after each heartbeat that reports a changed root, so that a failure is retried.
    pub(super) fn start_acceptance(&mut self, id: FileserverId) {
        let Some(monitored) = self.monitored.get_mut(&id) else { return };
        if monitored.accepting.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let task =
            accept(Arc::clone(&self.shared), self.agents.clone(), id, monitored.row.name.clone());
        monitored.accepting = Some(self.agent_updates.spawn(task));
    }
}

async fn accept(
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    id: FileserverId,
    name: String,
) {
    let sources = confirm_sources(&shared.database, &agents);
    match disk_replacement::accept(&shared.database, id, sources).await {
        Ok(Acceptance::NotRequested) => {}
        Ok(Acceptance::Postponed(replicas)) => tracing::warn!(
            fileserver.name = name,
            replicas,
            "new disk not accepted yet, because no fileserver with another copy of these replicas \
             is available; retrying"
        ),
        Ok(Acceptance::Refused(last_replicas)) => tracing::warn!(
            fileserver.name = name,
            last_replicas,
            "new disk not accepted, because the previous one has the last healthy replica of a \
             repository; mount it, or run `trued fileserver accept-empty`"
        ),
        Ok(Acceptance::Accepted(replicas)) => {
            tracing::info!(fileserver.name = name, replicas, "new disk accepted");
            shared.trigger.raise(GoalEvent::ReplicaStale);
        }
        Err(error) => {
            tracing::warn!(
                fileserver.name = name,
                error = with_causes(&error),
                "failed to accept a new disk"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use trued_db::scratch::ScratchDatabase;

    use super::*;
    use crate::testing::{fast_settings, setup};

    #[tokio::test]
    async fn acceptance_waits_for_a_response_despite_recorded_health() {
        let fixture = setup(ScratchDatabase::sqlite().await.unwrap(), 6).await;
        fixture.repository("r", 5, 5).await;
        let record_disks = r"UPDATE fileservers
                                SET root_id = 'root-' || CAST(id AS TEXT),
                                    compared_start_id = 'start-1'";
        fixture.execute(record_disks).await;
        let join = r"UPDATE fileservers
                        SET seen_root_id = 'another', empty_since = 5, disk_token = 'd'
                      WHERE id = 1";
        fixture.execute(join).await;
        fixture.replace_root("fs-1");

        // No controller runs, so all of these stay recorded as online. `fs-5` has restarted, and
        // `fs-6` has no replica.
        fixture.kill("fs-2");
        fixture.replace_root("fs-3");
        fixture.execute("UPDATE fileservers SET compared_start_id = 'start-2' WHERE id = 3").await;
        fixture.report_problem("fs-4", "the disk is failing");
        fixture.revive("fs-5");
        fixture.kill("fs-6");
        let controller = fixture.controller(fast_settings()).await;
        let agents = controller.agents.clone();
        let shared = controller.into_context();
        let healthy = "SELECT count(*) FROM replicas WHERE in_sync";
        accept(Arc::clone(&shared), agents.clone(), fixture.ids[0], "fs-1".to_owned()).await;
        assert_eq!(fixture.query_i64(healthy).await, 5);

        fixture.execute("UPDATE fileservers SET compared_start_id = 'start-2' WHERE id = 5").await;
        fixture
            .wait_until("the disk is accepted", async |fixture| {
                accept(Arc::clone(&shared), agents.clone(), fixture.ids[0], "fs-1".to_owned())
                    .await;
                fixture.query_i64(healthy).await == 4
            })
            .await;
    }
}
