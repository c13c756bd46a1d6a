//! Decides when the next dispatch round runs: early while workers keep up, late while the database
//! is slow, and rarely on an idle fleet.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::reconcile::findings;
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use super::{DispatchState, RoundStats, round};
use crate::ControllerContext;
use crate::lease::LeaderLease;
use crate::metrics::add;
use crate::rest::Rest;

/// Time after which another controller takes over from a dead one.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// Debounce delay for triggered rounds. Every finished attempt triggers one.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// An idle dispatcher runs one round in this many, to log and to expire what it keeps in memory.
const IDLE_ROUND_EVERY: u32 = 30;
/// Starts from which the next round follows without a request, which only a worker in this process
/// or Redis could deliver.
const BUSY_STARTS: usize = 100;
/// Maximum backpressure delay between rounds.
const MAX_BACKPRESSURE_DELAY: Duration = Duration::from_secs(30);

/// Dispatches until stopped.
pub(crate) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut lease = LeaderLease::new(&shared.database, "dispatch", &shared.holder, LEASE_TTL);
    let mut rest = Rest::NONE;
    let mut debounce = DEBOUNCE;
    let mut state = DispatchState::default();
    let mut rounds_to_skip = 0;
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick_on(next_round(&shared, rest, debounce)).await {
        if !lease.ensure_held().await {
            state.invalidate();
            rounds_to_skip = 0;
            continue;
        }
        if rounds_to_skip > 0 && stop.run_until_cancelled(is_idle(&shared)).await == Some(true) {
            rounds_to_skip -= 1;
            rest = Rest::NONE;
            add(&shared.metrics.rounds, 1);
            continue;
        }
        rounds_to_skip = 0;
        let start = Instant::now();
        let rate = shared.rate();
        let span = tracing::debug_span!("dispatch.round");
        let work = round(&shared, &mut state).instrument(span);
        let Some(result) = stop.run_until_cancelled(work).await else { break };
        add(&shared.metrics.rounds, 1);

        shared.metrics.durations.dispatched(start.elapsed());
        rest = Rest::after(start.elapsed(), rate, MAX_BACKPRESSURE_DELAY);
        debounce = DEBOUNCE;
        match result {
            Ok(summary) => {
                tracing::debug!(round = ?summary, "dispatched");
                if summary.started_many() {
                    debounce = DEBOUNCE.min(start.elapsed());
                }
                if summary.started >= BUSY_STARTS {
                    shared.trigger.dispatch();
                }
                if summary == RoundStats::default() {
                    rounds_to_skip = IDLE_ROUND_EVERY - 1;
                }
            }
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "dispatch round failed");
            }
        }
    }
    lease.release().await;
}

/// Whether a round would do nothing. After an error, the round runs and reports it.
async fn is_idle(shared: &ControllerContext) -> bool {
    shared.reachability().is_some_and(|heartbeats| heartbeats.unreachable.is_empty())
        && !shared.clock_check.is_holding().await
        && findings::is_dispatch_idle(&shared.database).await.unwrap_or(false)
}

/// Waits for the rest and the interval. Without a rest, a request ends the wait early, but not
/// before `debounce` has passed.
async fn next_round(shared: &ControllerContext, rest: Rest, debounce: Duration) {
    rest.wait(&shared.database).await;
    let interval = shared.settings.dispatch.interval;
    let requested = async {
        tokio::time::sleep(debounce.min(interval)).await;
        shared.trigger.dispatch_requested().await;
    };
    tokio::select! {
        () = tokio::time::sleep(shared.rng.jitter(interval)) => {}
        () = requested, if rest.length(&shared.database).is_zero() => {}
    }
}

impl RoundStats {
    /// Whether workers are outpacing dispatch. If so, the next round starts early, but still leaves
    /// the database idle half of the time. The threshold is low: with eight verifications, scrubs
    /// and repacks each waiting on a fileserver, only two verifications start if the other slots
    /// are taken.
    ///
    /// Workers that still have more attempts than the round added are not about to run out.
    /// Waiting then saves rounds and fills the batches, unless the round's size was the limit.
    fn started_many(&self) -> bool {
        self.started > 0
            && self.started >= self.considered / 16
            && self.started >= self.live.min(self.considered / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_maintenance_slots_counts_as_many_starts() {
        let many = |considered, started| {
            RoundStats { considered, started, ..RoundStats::default() }.started_many()
        };
        assert!(many(3 * 8, 2) && many(30 * 8, 10 * 2));
        assert!(!many(30 * 8, 5) && !many(3, 0));
    }

    #[test]
    fn round_is_not_early_while_workers_have_attempts_left() {
        let many = |started, live| {
            RoundStats { considered: 300, started, deferred: 0, live }.started_many()
        };
        assert!(!many(40, 200));
        assert!(many(40, 10), "the workers are running out");
        assert!(many(300, 700), "more findings could have started");
    }
}
