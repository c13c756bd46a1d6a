//! Circuit breakers, which block repairs when results suggest a network partition or a mistake.
//!
//! A breaker has a name and trips as soon as its cause is observed. It resets once the cause has
//! been absent for a while, or when an operator approves. Callers define the cause.

use crate::Timestamp;
use crate::goal::SubjectKind;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Breaker of a controller that has not yet received status from the fleet.
pub const START: &str = "start";
/// Breaker of a controller that appears to be partitioned.
pub const PARTITIONED: &str = "partitioned";
/// Breaker that blocks re-replication when many fileservers are offline at once.
pub const OFFLINE: &str = "offline";
/// Breaker of a database that was rebuilt from the disks and may have lost the operator's goals. It
/// cannot be approved; applying goals resets it.
pub const REBUILT: &str = "rebuilt";
/// Breaker that blocks deletions under a recovered policy, until an admin approves it.
pub const RECOVERED: &str = "recovered";
/// Breaker that blocks deletions while the database's clock is in doubt. An admin's approval
/// accepts the new time.
pub const CLOCK: &str = "clock";

/// Consecutive evaluations without the cause after which a goal's breaker resets.
pub const RESET_AFTER_EVALUATIONS: i64 = 3;

/// Unexplained removals per evaluation, out of all replicas.
const REMOVALS: Allowance = Allowance { minimum: 50, thousandths: 1 };
/// Fileservers past their grace period, out of the fleet.
const PAST_GRACE: Allowance = Allowance { minimum: 2, thousandths: 30 };

/// The share of a population that does not trip a breaker.
struct Allowance {
    minimum: i64,
    thousandths: i64,
}

impl Allowance {
    fn of(&self, population: i64) -> i64 {
        self.minimum.max(population.saturating_mul(self.thousandths) / 1_000)
    }
}

/// Returns the name of a goal's breaker.
pub fn name_for_goal(goal: &str) -> String {
    format!("goal:{goal}")
}

/// Returns the name of the breaker on a goal's replica removals.
pub fn name_for_removals(goal: &str) -> String {
    format!("removals:{goal}")
}

/// Returns the name of a rack's breaker.
pub fn name_for_rack(rack: &str) -> String {
    format!("rack:{rack}")
}

/// Returns the name of a zone's breaker.
pub fn name_for_zone(zone: &str) -> String {
    format!("zone:{zone}")
}

/// Returns the counter that gives the population for a subject kind. Keys have none.
pub const fn population_counter(kind: SubjectKind) -> Option<&'static str> {
    match kind {
        SubjectKind::Repository => Some("repositories"),
        SubjectKind::Replica => Some("replicas"),
        SubjectKind::Fileserver => Some("fileservers"),
        SubjectKind::Owner => Some("owners"),
        SubjectKind::Key => None,
    }
}

/// Maximum number of unexplained findings before a goal's repairs are blocked. A finding is
/// unexplained if no failed, evacuating or retiring fileserver accounts for it. The larger of the
/// two limits applies.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BreakerThreshold {
    /// Absolute number of findings.
    pub count: Option<u64>,
    /// A fraction of the population.
    pub share: Option<f64>,
}

impl BreakerThreshold {
    /// Returns the maximum number of findings allowed for `population`.
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "a share of a population fits in 52 bits and is meant to round down"
    )]
    pub fn max_findings(self, population: i64) -> i64 {
        let count = self.count.map_or(0, |count| i64::try_from(count).unwrap_or(i64::MAX));
        let share = self.share.map_or(0, |share| (share * population.max(0) as f64) as i64);
        count.max(share)
    }
}

/// Returns the maximum number of unexplained removals for a replica count.
pub fn max_removals(replicas: i64) -> i64 {
    REMOVALS.of(replicas)
}

/// Returns how many fileservers may be past their grace period at once.
pub fn max_past_grace(fileservers: i64) -> i64 {
    PAST_GRACE.of(fileservers)
}

/// Stored state of a circuit breaker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CircuitBreaker {
    /// One of `start`, `partitioned`, `offline`, `rebuilt`, `recovered`, `clock`,
    /// `rack:<name>`, `goal:<name>` or `removals:<goal>`.
    pub name: String,
    /// When the cause was first observed.
    pub since: Timestamp,
    pub reason: String,
    /// Consecutive evaluations without the cause.
    pub clear_count: i64,
    /// When the cause disappeared, or `None` while it persists.
    pub clear_since: Option<Timestamp>,
    /// When an operator approved. Cleared once the cause is gone.
    pub approved_at: Option<Timestamp>,
    /// Whether the breaker blocks repairs. A reset breaker is retained until its findings are
    /// released or its cause is gone.
    pub tripped: bool,
}

/// One observation of a breaker's cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BreakerObservation {
    /// Description of the cause, or `None` if it is absent.
    pub cause: Option<String>,
    pub at: Timestamp,
    /// Consecutive observations without the cause required for a reset.
    pub reset_count: i64,
    /// Time without the cause that is also required for a reset.
    pub reset_delay: Duration,
}

/// Returns the breaker's state after an observation, or `None` if it never tripped.
pub fn next_state(
    name: &str,
    previous: Option<CircuitBreaker>,
    observation: &BreakerObservation,
) -> Option<CircuitBreaker> {
    match (previous, &observation.cause) {
        (None, None) => None,
        (None, Some(reason)) => Some(CircuitBreaker {
            name: name.to_owned(),
            since: observation.at,
            reason: reason.clone(),
            clear_count: 0,
            clear_since: None,
            approved_at: None,
            tripped: true,
        }),
        // A recurring cause trips a reset breaker again. An approved breaker stays approved.
        (Some(breaker), Some(reason)) => {
            let retripped = !breaker.tripped && breaker.approved_at.is_none();
            Some(CircuitBreaker {
                since: if retripped { observation.at } else { breaker.since },
                reason: reason.clone(),
                clear_count: 0,
                clear_since: None,
                tripped: breaker.approved_at.is_none(),
                ..breaker
            })
        }
        (Some(breaker), None) => {
            let clear_since = breaker.clear_since.unwrap_or(observation.at);
            let clear_count = (breaker.clear_count + 1).min(observation.reset_count);
            let resolved = clear_count >= observation.reset_count
                && observation.at >= clear_since + observation.reset_delay;
            Some(CircuitBreaker {
                clear_count,
                clear_since: Some(clear_since),
                approved_at: if resolved { None } else { breaker.approved_at },
                tripped: breaker.tripped && !resolved,
                ..breaker
            })
        }
    }
}

impl CircuitBreaker {
    /// Returns whether the breaker has fully reset, so that only its findings remain to be
    /// released.
    pub const fn is_reset(&self) -> bool {
        !self.tripped && self.approved_at.is_none()
    }

    /// Returns whether an offline, rack or zone breaker is still tripped although its fileservers
    /// are back or no longer awaited.
    pub fn is_resetting(&self) -> bool {
        self.tripped
            && self.clear_since.is_some()
            && (self.name == OFFLINE
                || self.name.starts_with("rack:")
                || self.name.starts_with("zone:"))
    }

    /// Returns the goal name of a goal or removals breaker.
    pub fn goal(&self) -> Option<&str> {
        self.name.strip_prefix("goal:").or_else(|| self.name.strip_prefix("removals:"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(cause: Option<&str>, millis: i64) -> BreakerObservation {
        BreakerObservation {
            cause: cause.map(str::to_owned),
            at: Timestamp::from_millis(millis),
            reset_count: RESET_AFTER_EVALUATIONS,
            reset_delay: Duration::ZERO,
        }
    }

    #[test]
    fn threshold_is_larger_of_count_and_share() {
        let threshold = |count, share| BreakerThreshold { count, share };
        assert_eq!(threshold(Some(100), Some(0.2)).max_findings(10), 100);
        assert_eq!(threshold(Some(100), Some(0.2)).max_findings(10_000), 2_000);
        assert_eq!(threshold(None, Some(0.5)).max_findings(7), 3);
        assert_eq!(threshold(Some(5), None).max_findings(1_000_000), 5);
        assert_eq!(max_removals(1_000), 50);
        assert_eq!(max_removals(1_000_000), 1_000);
        assert_eq!(max_past_grace(4), 2);
        assert_eq!(max_past_grace(300), 9);
    }

    #[test]
    fn resets_after_consecutive_clear_observations() {
        let mut breaker = next_state("goal:a", None, &observation(Some("120 of 130"), 1));
        for at in 2..=3 {
            breaker = next_state("goal:a", breaker, &observation(None, at));
            assert!(breaker.as_ref().unwrap().tripped);
        }
        // Flapping restarts the count.
        breaker = next_state("goal:a", breaker, &observation(Some("121 of 130"), 4));
        for at in 5..=6 {
            breaker = next_state("goal:a", breaker, &observation(None, at));
        }
        assert!(breaker.as_ref().unwrap().tripped);
        breaker = next_state("goal:a", breaker, &observation(None, 7));
        assert!(breaker.as_ref().unwrap().is_reset());
    }

    #[test]
    fn approval_lasts_until_cause_clears() {
        let breaker = next_state("goal:a", None, &observation(Some("many"), 1)).unwrap();
        let mut breaker = Some(CircuitBreaker {
            approved_at: Some(Timestamp::from_millis(2)),
            tripped: false,
            ..breaker
        });
        breaker = next_state("goal:a", breaker, &observation(Some("more"), 3));
        assert!(
            !breaker.as_ref().unwrap().tripped && breaker.as_ref().unwrap().approved_at.is_some()
        );
        for at in 4..=6 {
            breaker = next_state("goal:a", breaker, &observation(None, at));
        }
        assert!(breaker.as_ref().unwrap().is_reset());
        let retripped = next_state("goal:a", breaker, &observation(Some("many"), 7)).unwrap();
        assert!(retripped.tripped, "a new burst trips the breaker again");
        assert_eq!(retripped.since, Timestamp::from_millis(7));
    }

    #[test]
    fn reset_waits_for_reset_delay() {
        let delayed = |cause: Option<&str>, at| BreakerObservation {
            reset_count: 1,
            reset_delay: Duration::from_secs(30),
            ..observation(cause, at)
        };
        let breaker = next_state(PARTITIONED, None, &delayed(Some("cut off"), 0));
        let breaker = next_state(PARTITIONED, breaker, &delayed(None, 1_000));
        let breaker = next_state(PARTITIONED, breaker, &delayed(None, 30_999));
        assert!(breaker.as_ref().unwrap().tripped);
        assert!(next_state(PARTITIONED, breaker, &delayed(None, 31_000)).unwrap().is_reset());
    }
}
