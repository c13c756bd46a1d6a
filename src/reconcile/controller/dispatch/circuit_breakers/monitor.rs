//! Stores the states of the circuit breakers and logs their transitions.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::reconcile::circuit_breakers as stored_breakers;
use trued_model::circuit_breaker::{CircuitBreaker, PARTITIONED, START};
use trued_model::fleet::Fileserver;
use trued_runtime::clock;

use super::{BreakerInput, checks};
use crate::metrics::set;
use crate::{ControllerContext, clock_check};

/// Maximum findings released per round for each breaker that has reset.
const RELEASE_BATCH_SIZE: i64 = 10_000;

/// Tracks which breakers have been logged as tripped.
#[derive(Debug, Default)]
pub(crate) struct BreakerMonitor {
    tripped: BTreeSet<String>,
}

impl BreakerMonitor {
    /// Checks the causes, stores each breaker's state, and releases findings that are no longer
    /// blocked.
    pub(crate) async fn refresh(
        &mut self,
        shared: &ControllerContext,
        fileservers: &[Fileserver],
    ) -> trued_db::Result<Vec<CircuitBreaker>> {
        let db = &shared.database;
        let mut rows = stored_breakers::all(db).await?;
        let mut last_evaluated = BTreeMap::new();
        for breaker in rows.iter().filter(|breaker| breaker.is_resetting()) {
            if let Some(at) = stored_breakers::last_evaluated_at(db, &breaker.name).await? {
                last_evaluated.insert(breaker.name.clone(), at);
            }
        }

        let lost = trued_db::topology::drains::lost(db).await?;
        let time = clock_check::check(shared).await?;
        let clock_hold = time.state.hold_reason();
        let reachability = shared.reachability();
        let input = BreakerInput {
            reachability: reachability.as_ref(),
            observed_at: clock::now(),
            recovery_hold: trued_db::reconcile::recovery_hold::current(db).await?,
            clock_hold: clock_hold.as_deref(),
            fileservers,
            lost: &lost,
            rack_grace_period: shared.settings.fleet.rack_grace,
            last_evaluated: &last_evaluated,
            now: time.now,
        };

        let checks = checks(&input, &rows);
        if !checks.is_empty() {
            stored_breakers::observe(db, &checks).await?;
            rows = stored_breakers::all(db).await?;
        }

        if rows.iter().any(|breaker| !breaker.tripped) {
            stored_breakers::release(db, RELEASE_BATCH_SIZE).await?;
        }
        self.log_transitions(shared, &rows);
        Ok(rows)
    }

    /// Logs once when a breaker trips and once when it resets.
    fn log_transitions(&mut self, shared: &ControllerContext, rows: &[CircuitBreaker]) {
        let mut tripped = BTreeSet::new();
        for CircuitBreaker { name, reason, .. } in rows.iter().filter(|breaker| breaker.tripped) {
            tripped.insert(name.clone());
            if self.tripped.contains(name) {
                continue;
            }
            if name == START {
                // Every startup briefly waits for the agents, so this is not an event.
                tracing::info!("repairs are waiting for the first agent heartbeats");
            } else {
                tracing::warn!(
                    target: "trued::event", kind = "breaker", name, reason,
                    "circuit breaker {name} tripped: {reason}",
                );
            }
        }
        for name in self.tripped.difference(&tripped) {
            tracing::info!(
                target: "trued::event", kind = "breaker", name,
                "circuit breaker {name} reset",
            );
        }
        self.tripped = tripped;

        let blocks_all = self.tripped.iter().any(|name| name == START || name == PARTITIONED);
        set(&shared.metrics.all_repairs_blocked, u64::from(blocks_all));
        set(&shared.metrics.tripped_breakers, self.tripped.len() as u64);
    }
}
