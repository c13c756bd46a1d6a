//! Copies agents' per-minute traffic totals to the database.
//!
//! A collection follows a heartbeat that shows new traffic. It runs in its own task, and a failure
//! only postpones it to the next heartbeat.

use std::sync::Arc;

use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use trued_db::serving::traffic_minutes;
use trued_model::fleet::Fileserver;
use trued_model::wire::query::TrafficQuery;
use trued_model::wire::{AgentStatus, calls, scope};
use trued_rpc::AgentClient;

use crate::ControllerContext;

/// Maximum concurrent writes. Heartbeats arrive in bursts and need the same connection pool.
const MAX_WRITES: usize = 2;

/// How much of one agent's traffic is stored. Locked while a collection runs.
#[derive(Debug, Default)]
pub(crate) struct TrafficCursor(Arc<Mutex<Position>>);

#[derive(Debug, Default)]
struct Position {
    start_id: String,
    /// The agent's request count before the last successful collection.
    requests: i64,
    /// Whether the last collection failed, so that an outage is logged once.
    failed: bool,
}

/// Runs the collections of all fileservers.
pub(crate) struct TrafficCollector {
    shared: Arc<ControllerContext>,
    agents: AgentClient,
    writes: Arc<Semaphore>,
    tasks: JoinSet<()>,
}

impl TrafficCollector {
    pub(crate) fn new(shared: Arc<ControllerContext>, agents: AgentClient) -> Self {
        Self { shared, agents, writes: Arc::new(Semaphore::new(MAX_WRITES)), tasks: JoinSet::new() }
    }

    /// Starts a collection if the status shows new traffic and none is running for the fileserver.
    pub(crate) fn collect(
        &mut self,
        fileserver: &Fileserver,
        cursor: &TrafficCursor,
        status: &AgentStatus,
    ) {
        // A `JoinSet` keeps finished tasks until they are joined.
        while self.tasks.try_join_next().is_some() {}

        let Ok(mut position) = Arc::clone(&cursor.0).try_lock_owned() else { return };
        // The agent's request count starts at zero after a restart.
        if position.start_id != status.start_id {
            *position = Position { start_id: status.start_id.clone(), ..Position::default() };
        }
        let since = position.requests;
        let requests = status.traffic.totals.requests;
        if requests <= since {
            return;
        }

        let shared = Arc::clone(&self.shared);
        let agents = self.agents.clone();
        let writes = Arc::clone(&self.writes);
        let id = fileserver.id;
        let target = fileserver.endpoint();
        self.tasks.spawn(async move {
            let result = async {
                let query = TrafficQuery { since, now: shared.now() };
                let minutes =
                    agents.call(calls::ListTraffic, &target, scope::Fileserver, &query).await?;
                let _permit = writes.acquire().await?;
                traffic_minutes::record(&shared.database, id, &minutes).await?;
                Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
            }
            .await;
            match &result {
                Ok(()) => position.requests = requests,
                Err(error) if !position.failed => {
                    let error: &(dyn std::error::Error + 'static) = &**error;
                    tracing::warn!(
                        fileserver.name = target.name,
                        error,
                        "failed to collect traffic"
                    );
                }
                // Only the first of consecutive failures is logged.
                Err(_) => {}
            }
            position.failed = result.is_err();
        });
    }
}
