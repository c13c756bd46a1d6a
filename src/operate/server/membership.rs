//! Checks that the database and the agents trust a component before it starts to work.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trued_db::topology::fileservers;
use trued_db::topology::fleet::FleetIdentity;
use trued_db::{Database, rebuild};
use trued_model::fleet::Fileserver;
use trued_model::grant::Credentials;
use trued_model::wire::RpcErrorCode;
use trued_rpc::{AgentClient, CallError};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::with_causes;

use crate::{credentials, database};

/// Maximum wait for agents to trust a new key. A running controller distributes it within seconds.
const TRUST_TIMEOUT: Duration = Duration::from_secs(30);
const TRUST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one agent's status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the database's fleet, if it trusts the credentials that were read from `path`.
pub(crate) async fn verify_membership(
    db: &Database,
    path: &Path,
    credentials: &Credentials,
) -> anyhow::Result<FleetIdentity> {
    let fleet = database::existing_fleet(db).await?;
    credentials::check_fleet(path, credentials, &fleet)?;
    credentials::check_current(db, credentials).await?;
    Ok(fleet)
}

/// Waits until all reachable agents trust this component's key, which a controller distributes.
/// Ignores unreachable agents and gives up after a timeout.
pub(crate) async fn wait_until_trusted(db: &Database, agents: &AgentClient, shutdown: &Shutdown) {
    let deadline = Instant::now() + TRUST_TIMEOUT;
    let stop = shutdown.token();
    loop {
        let active = fileservers::active(db).await.unwrap_or_else(|error| {
            tracing::warn!(
                error = with_causes(&error),
                "cannot list fileservers; not waiting for them to trust this key"
            );
            Vec::new()
        });
        let probes = active.iter().map(|fileserver| rejects_key(db, agents, fileserver));
        let rejections = join_all(probes).await.into_iter().filter(|rejects| *rejects).count();
        if rejections == 0 || stop.is_cancelled() {
            return;
        }
        if Instant::now() > deadline {
            tracing::warn!(
                agents = rejections,
                "some agents do not trust this component's key and reject its requests"
            );
            return;
        }
        tokio::time::sleep(TRUST_POLL_INTERVAL).await;
    }
}

/// Requests an agent's status. On success, also reserves the repository IDs that it has seen.
async fn rejects_key(db: &Database, agents: &AgentClient, fileserver: &Fileserver) -> bool {
    match agents.status(&fileserver.endpoint(), STATUS_TIMEOUT).await {
        Ok(status) => {
            // After a database restore, a router may create repositories before a controller runs.
            // If this fails, the controller's next heartbeat repeats it.
            let _ = rebuild::reserve_ids_through(db, status.highest_repository).await;
            false
        }
        Err(CallError::Rejected(rejection)) => rejection.code == RpcErrorCode::Forbidden,
        Err(_) => false,
    }
}
