//! Remembers how the recent runs of the pre-receive hook ended, for the router's reports.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trued_model::humanize::format_duration;

/// Refusals are worth a note once there are so many, and they span so long, without an acceptance.
const MIN_REFUSALS: u64 = 3;
const MIN_SPAN: Duration = Duration::from_mins(2);
/// How long the last run says something about the hook.
const RELEVANT_FOR: Duration = Duration::from_mins(10);

/// Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct HookHealth(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// When and why a run last failed.
    failure: Option<(Instant, String)>,
    refusals: Option<Refusals>,
}

/// The refusals since the last run that ended otherwise.
#[derive(Debug)]
struct Refusals {
    count: u64,
    first_at: Instant,
    last_at: Instant,
    last_reason: String,
}

impl HookHealth {
    pub(super) fn record_acceptance(&self) {
        self.0.lock().refusals = None;
    }

    pub(super) fn record_refusal(&self, reason: &str) {
        let mut state = self.0.lock();
        let last_at = Instant::now();
        let earlier = state.refusals.take().filter(|run| last_at - run.last_at < RELEVANT_FOR);
        let (count, first_at) = earlier.map_or((1, last_at), |run| (run.count + 1, run.first_at));
        state.refusals =
            Some(Refusals { count, first_at, last_at, last_reason: reason.to_owned() });
    }

    pub(super) fn record_failure(&self, reason: String) {
        *self.0.lock() = State { failure: Some((Instant::now(), reason)), refusals: None };
    }

    /// Returns why a recent run failed. Clients are not told.
    pub fn failure(&self) -> Option<String> {
        let state = self.0.lock();
        let (at, reason) = state.failure.as_ref()?;
        (at.elapsed() < RELEVANT_FOR).then(|| reason.clone())
    }

    /// Describes a hook that refuses every push. It may be broken, or enforce a release freeze.
    pub fn note(&self) -> Option<String> {
        let state = self.0.lock();
        let Refusals { count, first_at, last_at, last_reason } = state.refusals.as_ref()?;
        let span = *last_at - *first_at;
        (*count >= MIN_REFUSALS && span >= MIN_SPAN && last_at.elapsed() < RELEVANT_FOR).then(
            || {
                let span = format_duration(span);
                format!(
                    "the pre-receive hook refused all {count} pushes in {span}, the last with: \
                 {last_reason}"
                )
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_minutes_of_refusals_without_an_acceptance_are_noted() {
        let health = HookHealth::default();
        for ends_with_acceptance in [true, false] {
            for _ in 0..3 {
                assert_eq!(health.note(), None);
                tokio::time::advance(Duration::from_mins(1)).await;
                health.record_refusal("frozen");
            }
            let note = health.note().unwrap();
            assert!(note.contains("all 3 pushes in 2m") && note.ends_with("frozen"), "{note}");
            if ends_with_acceptance {
                health.record_acceptance();
            }
        }
        tokio::time::advance(RELEVANT_FOR).await;
        assert_eq!(health.note(), None);
    }
}
