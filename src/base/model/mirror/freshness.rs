//! Decides whether a read of a mirror waits for a pull.
//!
//! A read needs a pull that began at or after some time, and waits for as long as one can be
//! expected. All times are the database's.

use std::time::Duration;

use crate::{Millis, Timestamp};

/// How long readers wait before they get the old refs. It counts from the first reader, so that a
/// hung upstream delays only the reads of this period.
pub const WAIT_LIMIT: Duration = Duration::from_secs(15);
/// The same for each reader of a mirror that has nothing to serve. Proxies cut a request at 60 s.
const FIRST_WAIT_LIMIT: Duration = Duration::from_secs(45);
/// The same for the next pull after a failure, because readers pay this again for every hung pull.
const RETRY_WAIT_LIMIT: Duration = Duration::from_secs(5);

/// What the database says about a mirror's pulls.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct PullState {
    pub now: Timestamp,
    /// Start of the last successful pull.
    pub pulled_at: Option<Timestamp>,
    /// When an operator or a webhook last requested a pull, or a reader requested a retry.
    pub requested_at: Option<Timestamp>,
    /// Since when readers have wanted a pull that has not succeeded.
    pub awaited_since: Option<Timestamp>,
    pub max_staleness_ms: Option<Millis>,
    /// Why no pull starts.
    pub obstacle: Option<String>,
    /// Why the last pull failed.
    pub error: Option<String>,
    /// When a reader may cause the next pull after that failure.
    pub retry_at: Timestamp,
    /// Whether it was never pulled or pushed to, so that its refs may only seem to be empty.
    pub is_blank: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadStep {
    Serve,
    Wait,
    /// Says why no pull is awaited, as does `Fail`.
    ServeOld(String),
    Fail(String),
}

impl PullState {
    /// Returns the earliest start of a pull that is good enough for a read that arrives now.
    /// `slack` is added to the limit on staleness, as long as pulls work.
    pub fn needed(&self, slack: Duration) -> Timestamp {
        let is_stalled = self.obstacle.is_some() || self.error.is_some();
        let oldest = match self.max_staleness_ms {
            Some(limit) if is_stalled => Some(self.now - limit.to_duration()),
            Some(limit) => Some(self.now - limit.to_duration() - slack),
            // Such a mirror promises only that its scheduled pulls succeed.
            None => is_stalled.then_some(self.now),
        };
        // A time in the future predates a backward clock step.
        let requested = self.requested_at.filter(|at| *at <= self.now);
        oldest.max(requested).unwrap_or(Timestamp::EPOCH)
    }

    /// Whether a failed pull may be repeated, and nobody has asked for that yet.
    pub fn is_retry_due(&self) -> bool {
        self.error.is_some() && self.retry_at <= self.now && self.requested_at < Some(self.retry_at)
    }

    /// Returns how long any reader has waited, given that one has waited this long.
    pub fn awaited(&self, waited: Duration) -> Duration {
        self.awaited_since.map_or(waited, |since| self.now.since(since).max(waited))
    }

    /// Decides for a read that has waited this long.
    pub fn next_step(&self, needed: Timestamp, waited: Duration) -> ReadStep {
        let has_limit = self.max_staleness_ms.is_some();
        if self.pulled_at.is_some_and(|at| at >= needed && (at <= self.now || !has_limit)) {
            return ReadStep::Serve;
        }
        let is_late = if self.is_blank {
            waited >= FIRST_WAIT_LIMIT
        } else {
            self.awaited(waited) >= WAIT_LIMIT
        };
        let is_retrying = self.is_retry_due()
            || self.requested_at.is_some_and(|at| {
                at >= self.retry_at && at <= self.now && self.now.since(at) < RETRY_WAIT_LIMIT
            });
        let reason = match (&self.obstacle, &self.error) {
            (Some(obstacle), _) => obstacle.clone(),
            (None, Some(_)) if is_retrying && (has_limit || self.is_blank) => {
                return ReadStep::Wait;
            }
            (None, Some(error)) => format!("the last pull failed: {error}"),
            (None, None) if is_late => "a pull has not finished in time".to_owned(),
            (None, None) => return ReadStep::Wait,
        };
        if self.is_blank { ReadStep::Fail(reason) } else { ReadStep::ServeOld(reason) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_secs(1_000);

    fn ago(seconds: u64) -> Timestamp {
        NOW - Duration::from_secs(seconds)
    }

    fn step(change: impl FnOnce(&mut PullState)) -> &'static str {
        let mut state = PullState { now: NOW, pulled_at: Some(ago(60)), ..PullState::default() };
        change(&mut state);
        match state.next_step(state.needed(Duration::ZERO), Duration::ZERO) {
            ReadStep::Serve => "serve",
            ReadStep::Wait => "wait",
            ReadStep::ServeOld(_) => "old",
            ReadStep::Fail(_) => "fail",
        }
    }

    #[test]
    fn read_waits_only_for_a_pull_that_it_needs_and_can_expect() {
        let limit = |seconds| Some(Millis::from(Duration::from_secs(seconds)));
        assert_eq!(step(|_| ()), "serve");
        assert_eq!(step(|state| state.obstacle = Some("down".into())), "old");
        assert_eq!(step(|state| state.max_staleness_ms = limit(60)), "serve");
        assert_eq!(step(|state| state.max_staleness_ms = limit(59)), "wait");
        assert_eq!(step(|state| state.requested_at = Some(ago(61))), "serve");
        assert_eq!(step(|state| state.requested_at = Some(ago(59))), "wait");

        for (is_blank, late, obstructed) in [(false, "old", "old"), (true, "wait", "fail")] {
            let unpulled = PullState { now: NOW, is_blank, ..PullState::default() };
            assert_eq!(step(|state| *state = unpulled.clone()), "wait");
            let awaited = PullState { awaited_since: Some(ago(15)), ..unpulled.clone() };
            assert_eq!(step(|state| *state = awaited), late);
            let failed = PullState { obstacle: Some("down".into()), ..unpulled };
            assert_eq!(step(|state| *state = failed), obstructed);
        }
    }

    #[test]
    fn reader_waits_briefly_for_the_retry_of_a_failed_pull() {
        let after_failure = |retry_at, requested_at, limit: Option<u64>| {
            step(|state| {
                state.error = Some("down".into());
                state.awaited_since = Some(ago(59));
                state.retry_at = retry_at;
                state.requested_at = requested_at;
                state.max_staleness_ms = limit.map(|limit| Duration::from_secs(limit).into());
            })
        };
        assert_eq!(after_failure(NOW + Duration::from_secs(1), Some(ago(1)), Some(0)), "old");
        assert_eq!(after_failure(ago(10), None, Some(0)), "wait");
        assert_eq!(after_failure(ago(10), Some(ago(4)), Some(0)), "wait");
        assert_eq!(after_failure(ago(10), Some(ago(5)), Some(0)), "old");
        assert_eq!(after_failure(ago(10), None, Some(60)), "serve");
        assert_eq!(after_failure(ago(10), None, None), "old");
    }

    #[test]
    fn pull_from_before_a_backward_clock_step_is_not_fresh() {
        let stepped = |state: &mut PullState| {
            state.now = ago(500);
            state.max_staleness_ms = Some(Millis::default());
        };
        assert_eq!(step(stepped), "wait");
    }
}
