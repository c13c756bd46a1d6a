//! Finds what an earlier try of a write has done, by its idempotency key.

use super::{DATABASE_DOWN_MESSAGE, PushCoordinator, waiting};
use std::time::Duration;
use tokio::time::Instant;
use trued_db::route_leases;
use trued_db::serving::pushes::{self, IdempotencyKey};
use trued_model::id::RepositoryId;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::wire::push::RefCommand;
use trued_runtime::telemetry::with_causes;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns the ref update of the committed push with this key. Waits for an open one, and recovers
/// it if its router is gone.
pub async fn earlier_update(
    coordinator: &PushCoordinator,
    id: RepositoryId,
    key: &IdempotencyKey,
) -> Result<Option<RefCommand>, Refusal> {
    let db = &coordinator.database;
    let until = Instant::now() + coordinator.settings.lease + coordinator.settings.queue_timeout;
    let down = |error: trued_db::DatabaseError| {
        tracing::warn!(error = with_causes(&error), "cannot look up an idempotency key");
        Refusal::unavailable(DATABASE_DOWN_MESSAGE)
    };
    while let Some(push) = pushes::by_key(db, key).await.map_err(down)? {
        if push.request_digest != key.digest {
            return Err(Refusal::invalid(
                "this Idempotency-Key was used for another request: choose a new key",
            ));
        }
        if push.is_committed {
            // Like the first try, this must not return while a route can serve the old refs.
            route_leases::wait_for_outdated(db, id).await;
            return Ok(push.commands.0.into_iter().next());
        }
        if Instant::now() >= until {
            let reason = "an earlier try of this write has not finished: send it again";
            return Err(Refusal::new(RefusalKind::Unknown, reason));
        }
        waiting::pending_push(coordinator, id).await.map_err(down)?;
        tokio::time::sleep(coordinator.rng.jitter(POLL_INTERVAL)).await;
    }
    Ok(None)
}
