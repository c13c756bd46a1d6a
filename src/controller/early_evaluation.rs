//! Requests early evaluations when SQL shows a change that a goal has not seen yet.
//!
//! Routers also notify the controller directly or through Redis. This loop needs only SQL, so it
//! works in every deployment. The schedule remains the guarantee.

use super::lease::LeaderLease;
use super::{ControllerContext, millis};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::{Result, change_probes, pushes, repositories};

/// A goal that can be evaluated ahead of its schedule.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Trigger {
    Resync,
    Replicate,
    Verify,
    Repack,
}

impl Trigger {
    const ALL: [Self; 4] = [Self::Resync, Self::Replicate, Self::Verify, Self::Repack];

    const fn goal(self) -> &'static str {
        match self {
            Self::Resync => "replicas-match",
            Self::Replicate => "replicas-suffice",
            Self::Verify => "replicas-verified",
            Self::Repack => "replicas-packed",
        }
    }

    /// Minimum time between two early evaluations.
    const fn debounce(self) -> Duration {
        match self {
            Self::Resync => Duration::ZERO,
            Self::Replicate | Self::Verify | Self::Repack => Duration::from_secs(10),
        }
    }

    /// Whether the database shows a change that the goal has not evaluated yet.
    async fn has_fired(self, shared: &ControllerContext) -> Result<bool> {
        let (db, goal, max_age) = (&shared.database, self.goal(), millis(MAX_CHANGE_AGE));
        let since = change_probes::unseen_since(db, goal, max_age).await?;
        let changed = match self {
            Self::Replicate => {
                return repositories::any_new_under_replicated(db, goal, max_age).await;
            }
            Self::Resync => {
                pushes::any_left_replica_stale(db, goal, max_age).await?
                    || change_probes::any_replica_stale(db, since).await?
                    || change_probes::repaired_in_small_backlog(db, goal, since).await?
            }
            Self::Verify => change_probes::any_replica_flagged(db, since).await?,
            Self::Repack => change_probes::any_push_burst(db, since).await?,
        };
        Ok(changed || change_probes::any_repaired_under_load(db, goal, since).await?)
    }
}

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Older changes wait for the goal's schedule, because something is preventing its evaluation.
const MAX_CHANGE_AGE: Duration = Duration::from_mins(1);
/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(15);

/// Polls until stopped.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "behind", &shared.holder, LEASE_TTL);
    let mut last_fired = HashMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(shared.rng.jitter(POLL_INTERVAL)) => {}
        }
        if !lease.ensure_held().await {
            continue;
        }
        tokio::select! {
            () = stop.cancelled() => break,
            () = poll(&shared, &mut last_fired) => {}
        }
    }
    lease.release().await;
}

async fn poll(shared: &ControllerContext, last_fired: &mut HashMap<Trigger, Instant>) {
    for trigger in Trigger::ALL {
        if last_fired.get(&trigger).is_some_and(|at| at.elapsed() < trigger.debounce()) {
            continue;
        }
        match trigger.has_fired(shared).await {
            Ok(true) => {
                last_fired.insert(trigger, Instant::now());
                shared.trigger.evaluate(Some(trigger.goal()));
            }
            Ok(false) => {}
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::debug!(
                    error,
                    goal.name = trigger.goal(),
                    "probe for an early evaluation failed"
                );
                return;
            }
        }
    }
}
