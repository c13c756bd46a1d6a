//! Limits the time that triggered evaluations of one goal take, on average.
//!
//! This is a token bucket, kept as the time at which it is full again (the generic cell rate
//! algorithm). Its burst lets one slow evaluation pass without delaying the next.

use std::time::Duration;

use trued_goals::Goal;
use trued_model::Timestamp;
use trued_model::goal::GoalEvent;

/// Lets the events of one change, such as a push to three replicas, share an evaluation.
const MIN_DEBOUNCE: Duration = Duration::from_secs(1);
/// The same for a goal that clients wait for. It is paid twice for each of their reads.
const AWAITED_DEBOUNCE: Duration = Duration::from_millis(100);
/// Refill time per evaluation, as a multiple of its duration. Constant events thus keep a
/// connection busy for less than a tenth of the time.
const COST_FACTOR: u32 = 10;
/// The bucket's size, as refill time. Evaluations of up to three seconds fit.
const BURST: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Debounce {
    full_at: Timestamp,
}

/// Returns the least time between an evaluation of the goal and a triggered one.
pub(crate) fn minimum(goal: &Goal) -> Duration {
    if goal.triggers.contains(&GoalEvent::MirrorRead) { AWAITED_DEBOUNCE } else { MIN_DEBOUNCE }
}

impl Debounce {
    /// Records an evaluation, and returns the earliest time of a triggered one.
    pub(crate) fn after(
        &mut self,
        duration: Duration,
        ended_at: Timestamp,
        minimum: Duration,
    ) -> Timestamp {
        // Schedules and requests do not wait for the bucket, but cannot leave it less than empty.
        let missing = self.full_at.since(ended_at - duration).min(BURST);
        self.full_at = ended_at + missing + duration.saturating_mul(COST_FACTOR);
        (self.full_at - BURST).max(ended_at + minimum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    #[test]
    fn one_slow_evaluation_does_not_delay_the_next() {
        let mut debounce = Debounce::default();
        let mut now = at(0);
        for duration in [50, 1_700, 500, 50].map(Duration::from_millis) {
            let ended_at = now + duration;
            now = debounce.after(duration, ended_at, MIN_DEBOUNCE);
            assert_eq!(now, ended_at + MIN_DEBOUNCE);
        }
    }

    #[test]
    fn constant_events_use_at_most_a_tenth_of_the_time() {
        for duration in [20, 300, 2_900, 40_000].map(Duration::from_millis) {
            let mut debounce = Debounce::default();
            let end = (0..200)
                .fold(at(0), |now, _| debounce.after(duration, now + duration, MIN_DEBOUNCE));
            assert!(end.since(at(0)) >= duration * 200 * 10, "{duration:?}");
        }
    }
}
