//! Adjusts the dispatch and evaluation rate every second, based on database latency and replication
//! lag.

use super::ControllerContext;
use super::backpressure::{FULL_RATE, LatencySample, Backpressure};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Matches the pool monitor's sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Samples until stopped. A missing measurement leaves the rate unchanged.
pub(super) async fn run(shared: Arc<ControllerContext>, stop: CancellationToken) {
    let mut state = Backpressure::default();
    shared.rate.store(state.rate, Ordering::Relaxed);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
        }
        let health = shared.database.health();
        let Some(round_trip) = health.round_trip else { continue };
        let sample = LatencySample { round_trip, lag: health.replication_lag };
        let next = state.after(&sample, &shared.settings.backpressure);
        if next.rate != state.rate {
            log_rate_change(state.rate, next.rate, &sample);
        }
        shared.rate.store(next.rate, Ordering::Relaxed);
        state = next;
    }
}

fn log_rate_change(before: u32, pace: u32, sample: &LatencySample) {
    let (round_trip, lag) = (sample.round_trip.as_millis(), sample.lag.as_millis());
    if before == FULL_RATE || pace == FULL_RATE {
        tracing::warn!(
            target: "trued::event",
            kind = "pressure", pace, round_trip_ms = round_trip, lag_ms = lag,
            "backpressure: dispatch and evaluation run at {pace} % of the normal rate; database round-trip time is {round_trip} ms",
        );
    } else {
        tracing::info!(pace, round_trip_ms = round_trip, lag_ms = lag, "backpressure rate changed");
    }
}
