//! Updates the circuit breakers in each dispatch round, logs transitions, and applies the breakers
//! to the round's findings.
//!
//! Causes are computed by pure functions. Breaker state and held findings are stored in the
//! database, so they survive a restart and are visible to operators.

use super::ControllerContext;
use super::circuit_breakers::{self, BreakerInput};
use super::metrics::{add, set};
use super::millis;
use trued_runtime::clock;
use trued_db::{circuit_breakers as kept};
use trued_model::circuit_breaker::{PARTITIONED, CircuitBreaker, START};
use trued_model::finding::Finding;
use trued_model::fleet::Fileserver;
use trued_model::id::FindingId;
use trued_planner::view::FleetView;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum findings released per round for each breaker that has reset.
const RELEASE_BATCH_SIZE: i64 = 10_000;

/// Tracks which breakers have been logged as tripped.
#[derive(Debug, Default)]
pub(super) struct BreakerMonitor {
    tripped: BTreeSet<String>,
}

impl BreakerMonitor {
    /// Checks the causes, stores each breaker's state, and releases findings that are no longer
    /// blocked.
    pub(super) async fn refresh(
        &mut self,
        shared: &ControllerContext,
        fileservers: &[Fileserver],
    ) -> trued_db::Result<Vec<CircuitBreaker>> {
        let db = &shared.database;
        let mut rows = kept::all(db).await?;
        let mut last_evaluated = BTreeMap::new();
        for breaker in rows.iter().filter(|breaker| breaker.is_resetting()) {
            last_evaluated.extend(kept::last_evaluated_at(db, &breaker.name).await?.map(|at| (breaker.name.clone(), at)));
        }
        let reachability = shared.reachability();
        let input = BreakerInput {
            reachability: reachability.as_ref(),
            observed_at: clock::now(),
            fileservers,
            rack_grace_period: millis(shared.settings.rack_grace_period),
            last_evaluated: &last_evaluated,
            now: db.now().await?,
        };
        let checks = circuit_breakers::checks(&input, &rows);
        if !checks.is_empty() {
            kept::observe(db, &checks).await?;
            rows = kept::all(db).await?;
        }
        if rows.iter().any(|breaker| !breaker.tripped) {
            kept::release(db, RELEASE_BATCH_SIZE).await?;
        }
        self.log_transitions(shared, &rows);
        Ok(rows)
    }

    /// Logs once when a breaker trips and once when it resets.
    fn log_transitions(&mut self, shared: &ControllerContext, rows: &[CircuitBreaker]) {
        let tripped: Vec<&CircuitBreaker> = rows.iter().filter(|breaker| breaker.tripped).collect();
        for CircuitBreaker { name, reason, .. } in tripped.iter().filter(|breaker| !self.tripped.contains(&breaker.name)) {
            if name == START {
                // Every startup briefly waits for the agents, so this is not an event.
                tracing::info!("repairs are waiting for the first agent heartbeats");
            } else {
                tracing::warn!(
                    target: "trued::event", kind = "brake", name, reason,
                    "circuit breaker {name} tripped: {reason}",
                );
            }
        }
        for name in self.tripped.iter().filter(|name| !tripped.iter().any(|breaker| breaker.name == **name)) {
            tracing::info!(target: "trued::event", kind = "brake", name, "circuit breaker {name} reset");
        }
        self.tripped = tripped.iter().map(|breaker| breaker.name.clone()).collect();
        let blocks_all = self.tripped.iter().any(|name| name == START || name == PARTITIONED);
        set(&shared.metrics.all_repairs_blocked, u64::from(blocks_all));
        set(&shared.metrics.tripped_breakers, self.tripped.len() as u64);
    }
}

/// Holds the findings that a breaker blocks. Returns the remaining findings and the number held.
pub(super) async fn hold_blocked(
    shared: &ControllerContext,
    candidates: Vec<Finding>,
    fleet: &FleetView,
    rows: &[CircuitBreaker],
) -> trued_db::Result<(Vec<Finding>, u64)> {
    if !rows.iter().any(|breaker| breaker.tripped) {
        return Ok((candidates, 0));
    }
    let (mut unblocked, mut held): (Vec<Finding>, BTreeMap<String, Vec<FindingId>>) = Default::default();
    let repairs = shared.repairs.snapshot();
    for finding in candidates {
        let repair = finding.repair.as_ref().and_then(|name| repairs.get(name));
        match circuit_breakers::blocking_breaker(&finding, repair.map(|repair| repair.step), fleet, rows) {
            Some(name) => held.entry(name).or_default().push(finding.id),
            None => unblocked.push(finding),
        }
    }
    let mut held_count = 0;
    for (name, findings) in held {
        held_count += kept::hold(&shared.database, &name, &findings).await?;
    }
    add(&shared.metrics.held, held_count);
    Ok((unblocked, held_count))
}
