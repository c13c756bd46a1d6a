//! Pure failure detector that derives a fileserver's health from heartbeats.
//!
//! One missed heartbeat makes the fileserver suspect, and it is then polled every second. Three
//! consecutive misses make it offline. A response that reports a problem counts as a miss. Offline
//! time accumulates across flaps and resets only after a long time online, so a flapping fileserver
//! eventually stops counting.

use std::time::Duration;
use trued_model::fleet::{Fileserver, Health};
use trued_model::{DurationMs, Timestamp};

/// Consecutive missed heartbeats after which a fileserver is offline.
const OFFLINE_AFTER_MISSES: u32 = 3;

/// Maximum offline time added between two observations, so that a clock jump cannot consume the
/// grace period.
const MAX_CLOCK_STEP: DurationMs = 30_000;

/// Heartbeat timing. A dead agent is marked `offline` within `online + 2 × suspect + timeout`, 13 s
/// by default.
#[derive(Debug, Clone, Copy)]
pub struct HeartbeatConfig {
    /// Interval for an online fileserver. Default 10 s.
    pub online: Duration,
    /// Interval for a suspect fileserver. Default 1 s.
    pub suspect: Duration,
    /// Interval for an offline fileserver, short so that recovery is detected quickly. Default 2 s.
    pub offline: Duration,
    /// Response timeout. Must not exceed `suspect`. Default 1 s.
    pub timeout: Duration,
    /// Time online after which the accumulated offline time resets. Default 1 h.
    pub reset_after: Duration,
}

impl Default for HeartbeatConfig {
    fn default() -> Self {
        Self {
            online: Duration::from_secs(10),
            suspect: Duration::from_secs(1),
            offline: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            reset_after: Duration::from_hours(1),
        }
    }
}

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
    /// Current health.
    pub health: Health,
    /// Time of the last health change.
    pub since: Timestamp,
    /// Offline time accumulated across flaps.
    pub offline_ms: DurationMs,
    missed: u32,
    counted_until: Timestamp,
    /// Whether the agent has ever responded. Offline time accumulates only after that.
    ever_responded: bool,
}

impl FailureDetector {
    /// Resumes from the stored state. Time during which no controller was polling is not counted.
    #[must_use]
    pub fn resume(row: &Fileserver, now: Timestamp) -> Self {
        Self {
            health: row.health,
            since: row.health_since,
            offline_ms: row.offline_ms,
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
                match self.health {
                    Health::Offline => Health::Offline,
                    _ if self.missed >= OFFLINE_AFTER_MISSES => Health::Offline,
                    _ => Health::Suspect,
                }
            }
        };
        let changed = next != self.health;
        if changed {
            (self.health, self.since) = (next, now);
        }
        let reset_after = DurationMs::try_from(reset_after.as_millis()).unwrap_or(DurationMs::MAX);
        if self.health == Health::Online && now - self.since >= reset_after {
            self.offline_ms = 0;
        }
        changed
    }

    /// Interval between the start of the last heartbeat and the next one.
    #[must_use]
    pub const fn interval(&self, config: &HeartbeatConfig) -> Duration {
        match self.health {
            Health::Online => config.online,
            Health::Suspect => config.suspect,
            Health::Offline => config.offline,
        }
    }

    fn accumulate_offline_time(&mut self, now: Timestamp) {
        if self.health == Health::Offline && self.ever_responded {
            self.offline_ms += (now - self.counted_until).clamp(0, MAX_CLOCK_STEP);
        }
        self.counted_until = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fileserver;
    use proptest::prelude::*;

    #[test]
    fn grace_period_starts_after_first_response() {
        let mut row = fileserver(1);
        (row.health, row.seen_at) = (Health::Offline, None);
        let mut detector = FailureDetector::resume(&row, 0);
        detector.observe(HeartbeatOutcome::Missed, 20_000, Duration::from_hours(1));
        detector.observe(HeartbeatOutcome::Healthy, 30_000, Duration::from_hours(1));
        assert_eq!((detector.health, detector.offline_ms), (Health::Online, 0));
    }

    const HOUR: Duration = Duration::from_hours(1);

    fn online() -> FailureDetector {
        FailureDetector::resume(&fileserver(1), 0)
    }

    #[test]
    fn suspect_after_one_miss_offline_after_three() {
        let mut detector = online();
        assert!(detector.observe(HeartbeatOutcome::Missed, 10_000, HOUR));
        assert_eq!(detector.health, Health::Suspect);
        assert!(!detector.observe(HeartbeatOutcome::Missed, 11_000, HOUR));
        assert!(detector.observe(HeartbeatOutcome::Missed, 12_000, HOUR));
        assert_eq!((detector.health, detector.since), (Health::Offline, 12_000));
    }

    #[test]
    fn failure_is_detected_within_fifteen_seconds() {
        let config = HeartbeatConfig::default();
        let worst = config.online + config.suspect * (OFFLINE_AFTER_MISSES - 1) + config.timeout;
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
            detector.observe(HeartbeatOutcome::Unhealthy, now, HOUR);
        }
        assert_eq!(detector.health, Health::Offline);
        assert!(!detector.observe(HeartbeatOutcome::Unhealthy, 4, HOUR));
        assert!(detector.observe(HeartbeatOutcome::Healthy, 5, HOUR));
        assert_eq!((detector.health, detector.since), (Health::Online, 5));
    }

    #[test]
    fn offline_time_survives_flaps_and_resets_after_an_hour() {
        let mut detector = online();
        let mut now = 0;
        for _ in 0..3 {
            for _ in 0..13 {
                now += 1_000;
                detector.observe(HeartbeatOutcome::Missed, now, HOUR);
            }
            now += 1_000;
            detector.observe(HeartbeatOutcome::Healthy, now, HOUR);
        }
        assert_eq!(detector.offline_ms, 3 * 11_000);
        detector.observe(HeartbeatOutcome::Healthy, now + 3_599_999, HOUR);
        assert_eq!(detector.offline_ms, 33_000);
        detector.observe(HeartbeatOutcome::Healthy, now + 3_600_000, HOUR);
        assert_eq!(detector.offline_ms, 0);
    }

    #[test]
    fn clock_jump_does_not_consume_grace_period() {
        let mut detector = online();
        for now in [1, 2, 3] {
            detector.observe(HeartbeatOutcome::Missed, now, HOUR);
        }
        detector.observe(HeartbeatOutcome::Missed, 3_600_003, HOUR);
        detector.observe(HeartbeatOutcome::Missed, 3, HOUR);
        assert_eq!(detector.offline_ms, MAX_CLOCK_STEP);
    }

    #[test]
    fn resumes_from_stored_state() {
        let mut row = fileserver(1);
        (row.health, row.offline_ms, row.health_since) = (Health::Suspect, 7, 5);
        let mut detector = FailureDetector::resume(&row, 1_000);
        detector.observe(HeartbeatOutcome::Missed, 1_001, HOUR);
        assert_eq!((detector.health, detector.since), (Health::Suspect, 5));
        detector.observe(HeartbeatOutcome::Missed, 1_002, HOUR);
        assert_eq!((detector.health, detector.offline_ms), (Health::Offline, 7));
    }

    proptest! {
        #[test]
        fn offline_needs_three_misses_and_time_is_monotonic(
            steps in prop::collection::vec((0..3_u8, 0..20_000_i64), 1..200)
        ) {
            let (mut detector, mut now, mut row) = (online(), 0, 0);
            for (kind, pause) in steps {
                now += pause;
                let before = detector.offline_ms;
                let was = detector.health;
                let outcome = [HeartbeatOutcome::Healthy, HeartbeatOutcome::Missed, HeartbeatOutcome::Unhealthy][usize::from(kind)];
                row = if outcome == HeartbeatOutcome::Healthy { 0 } else { row + 1 };
                detector.observe(outcome, now, Duration::from_hours(9_000));
                prop_assert!(detector.offline_ms >= before && detector.offline_ms <= now);
                prop_assert_eq!(detector.health == Health::Online, row == 0);
                if detector.health == Health::Offline && was != Health::Offline {
                    prop_assert!(row >= 3);
                }
            }
        }
    }
}
