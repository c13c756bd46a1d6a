//! Pure failure detector that derives a fileserver's health from heartbeats.
//!
//! One missed heartbeat makes the fileserver suspect, and it is then polled at the `suspect`
//! interval of [`HeartbeatSettings`]. Three consecutive misses make it offline. A response that
//! reports a problem counts as a miss. Offline time accumulates across flaps and resets only after
//! a long time online, so a flapping fileserver eventually stops counting.

use std::time::Duration;

use trued_model::Timestamp;
use trued_model::fleet::{Fileserver, Health};

use crate::HeartbeatSettings;

/// Consecutive missed heartbeats after which a fileserver is offline.
const OFFLINE_AFTER_MISSES: u32 = 3;

/// Maximum offline time added between two observations, so that a clock jump cannot consume the
/// grace period.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(30);

/// Outcome of one heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeartbeatOutcome {
    /// The agent responded and reported no problem.
    Healthy,
    /// The agent responded and reported a problem.
    Unhealthy,
    /// The agent did not respond.
    Missed,
}

/// Health and accumulated offline time of one fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureDetector {
    pub health: Health,
    /// Time of the last health change.
    pub since: Timestamp,
    /// Offline time accumulated across flaps.
    pub offline_time: Duration,
    missed: u32,
    counted_until: Timestamp,
    /// Whether the agent has ever responded. Offline time accumulates only after that.
    ever_responded: bool,
}

impl FailureDetector {
    /// Resumes from the stored state. Time during which no controller was polling is not counted.
    pub fn resume(row: &Fileserver, now: Timestamp) -> Self {
        Self {
            health: row.health,
            since: row.health_since,
            offline_time: row.offline_ms.to_duration(),
            missed: u32::from(row.health == Health::Suspect),
            counted_until: now,
            ever_responded: row.seen_at.is_some(),
        }
    }

    /// Records a heartbeat outcome and returns whether the health changed.
    pub fn observe(
        &mut self,
        outcome: HeartbeatOutcome,
        now: Timestamp,
        reset_after: Duration,
    ) -> bool {
        self.accumulate_offline_time(now);
        let next = match outcome {
            HeartbeatOutcome::Healthy => {
                self.missed = 0;
                self.ever_responded = true;
                Health::Online
            }
            HeartbeatOutcome::Unhealthy | HeartbeatOutcome::Missed => {
                self.missed = self.missed.saturating_add(1);
                if self.health == Health::Offline || self.missed >= OFFLINE_AFTER_MISSES {
                    Health::Offline
                } else {
                    Health::Suspect
                }
            }
        };
        let changed = next != self.health;
        if changed {
            self.health = next;
            self.since = now;
        }

        if self.health == Health::Online && now >= self.since + reset_after {
            self.offline_time = Duration::ZERO;
        }
        changed
    }

    /// Interval between the start of the last heartbeat and the next one.
    pub const fn interval(&self, config: &HeartbeatSettings) -> Duration {
        match self.health {
            Health::Online => config.interval,
            Health::Suspect => config.suspect,
            Health::Offline => config.offline,
        }
    }

    fn accumulate_offline_time(&mut self, now: Timestamp) {
        if self.health == Health::Offline && self.ever_responded {
            self.offline_time += now.since(self.counted_until).min(MAX_CLOCK_STEP);
        }
        self.counted_until = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at, fileserver};
    use proptest::prelude::*;
    use trued_model::Millis;

    #[test]
    fn grace_period_starts_after_first_response() {
        let mut row = fileserver(1);
        row.health = Health::Offline;
        row.seen_at = None;
        let mut detector = FailureDetector::resume(&row, at(0));
        detector.observe(HeartbeatOutcome::Missed, at(20_000), Duration::from_hours(1));
        detector.observe(HeartbeatOutcome::Healthy, at(30_000), Duration::from_hours(1));
        assert_eq!(detector.health, Health::Online);
        assert_eq!(detector.offline_time, Duration::ZERO);
    }

    const HOUR: Duration = Duration::from_hours(1);

    fn online() -> FailureDetector {
        FailureDetector::resume(&fileserver(1), at(0))
    }

    #[test]
    fn suspect_after_one_miss_offline_after_three() {
        let mut detector = online();
        assert!(detector.observe(HeartbeatOutcome::Missed, at(10_000), HOUR));
        assert_eq!(detector.health, Health::Suspect);
        assert!(!detector.observe(HeartbeatOutcome::Missed, at(11_000), HOUR));
        assert!(detector.observe(HeartbeatOutcome::Missed, at(12_000), HOUR));
        assert_eq!(detector.health, Health::Offline);
        assert_eq!(detector.since, at(12_000));
    }

    #[test]
    fn failure_is_detected_within_fifteen_seconds() {
        let config = HeartbeatSettings::default();
        let worst = config.interval + config.suspect * (OFFLINE_AFTER_MISSES - 1) + config.timeout;
        assert!(
            worst <= Duration::from_secs(14),
            "one second must remain for the write: {worst:?}"
        );
        assert!(
            config.timeout <= config.suspect
                && config.offline + config.timeout < Duration::from_secs(10)
        );
    }

    #[test]
    fn only_healthy_response_restores_online() {
        let mut detector = online();
        for now in 1..=3 {
            detector.observe(HeartbeatOutcome::Unhealthy, at(now), HOUR);
        }
        assert_eq!(detector.health, Health::Offline);
        assert!(!detector.observe(HeartbeatOutcome::Unhealthy, at(4), HOUR));
        assert!(detector.observe(HeartbeatOutcome::Healthy, at(5), HOUR));
        assert_eq!(detector.health, Health::Online);
        assert_eq!(detector.since, at(5));
    }

    #[test]
    fn offline_time_survives_flaps_and_resets_after_an_hour() {
        let mut detector = online();
        let mut now = 0;
        for _ in 0..3 {
            for _ in 0..13 {
                now += 1_000;
                detector.observe(HeartbeatOutcome::Missed, at(now), HOUR);
            }
            now += 1_000;
            detector.observe(HeartbeatOutcome::Healthy, at(now), HOUR);
        }
        assert_eq!(detector.offline_time, 3 * Duration::from_secs(11));
        detector.observe(HeartbeatOutcome::Healthy, at(now + 3_599_999), HOUR);
        assert_eq!(detector.offline_time, Duration::from_secs(33));
        detector.observe(HeartbeatOutcome::Healthy, at(now + 3_600_000), HOUR);
        assert_eq!(detector.offline_time, Duration::ZERO);
    }

    #[test]
    fn clock_jump_does_not_consume_grace_period() {
        let mut detector = online();
        for now in [1, 2, 3] {
            detector.observe(HeartbeatOutcome::Missed, at(now), HOUR);
        }
        detector.observe(HeartbeatOutcome::Missed, at(3_600_003), HOUR);
        detector.observe(HeartbeatOutcome::Missed, at(3), HOUR);
        assert_eq!(detector.offline_time, MAX_CLOCK_STEP);
    }

    #[test]
    fn resumes_from_stored_state() {
        let mut row = fileserver(1);
        row.health = Health::Suspect;
        row.offline_ms = Millis(7);
        row.health_since = at(5);
        let mut detector = FailureDetector::resume(&row, at(1_000));
        detector.observe(HeartbeatOutcome::Missed, at(1_001), HOUR);
        assert_eq!(detector.health, Health::Suspect);
        assert_eq!(detector.since, at(5));
        detector.observe(HeartbeatOutcome::Missed, at(1_002), HOUR);
        assert_eq!(detector.health, Health::Offline);
        assert_eq!(detector.offline_time, Duration::from_millis(7));
    }

    const OUTCOMES: [HeartbeatOutcome; 3] =
        [HeartbeatOutcome::Healthy, HeartbeatOutcome::Missed, HeartbeatOutcome::Unhealthy];

    proptest! {
        #[test]
        fn offline_needs_three_misses_and_time_is_monotonic(
            steps in prop::collection::vec((0..OUTCOMES.len(), 0..20_000_i64), 1..200)
        ) {
            let mut detector = online();
            let mut now = 0;
            let mut misses = 0;
            for (kind, pause) in steps {
                now += pause;
                let before = detector.offline_time;
                let was = detector.health;
                let outcome = OUTCOMES[kind];
                misses = if outcome == HeartbeatOutcome::Healthy { 0 } else { misses + 1 };
                detector.observe(outcome, at(now), Duration::from_hours(9_000));
                prop_assert!(detector.offline_time >= before);
                prop_assert!(at(0) + detector.offline_time <= at(now));
                prop_assert_eq!(detector.health == Health::Online, misses == 0);
                if detector.health == Health::Offline && was != Health::Offline {
                    prop_assert!(misses >= 3);
                }
            }
        }
    }
}
