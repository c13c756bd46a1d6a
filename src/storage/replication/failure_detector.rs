//! Decides from one router's traffic whether a fileserver is online. It has no clock and no I/O.
//!
//! Three consecutive failures mark the fileserver offline for this router, and one success restores
//! it. An offline fileserver gets heartbeats instead of reads. After a successful heartbeat it is
//! on probation and gets one probe read at a time, whose result decides. A fileserver that answers
//! status requests but cannot run git therefore stays out of rotation.

/// Consecutive failures that mark a fileserver offline.
pub const FAILURE_THRESHOLD: u32 = 3;

/// A fileserver's health as seen by one router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalHealth {
    /// Receives requests normally.
    Online,
    /// Receives one probe read at a time.
    Probation,
    /// Receives heartbeats. Pushes wait for it only briefly.
    Offline,
}

/// Failure detection state for one fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureDetector {
    health: LocalHealth,
    failures: u32,
    /// Whether the probe request is in flight.
    probe: bool,
}

impl Default for FailureDetector {
    fn default() -> Self {
        Self { health: LocalHealth::Online, failures: 0, probe: false }
    }
}

/// The result of a request, as evidence of the fileserver's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    Success,
    /// The request failed because of the fileserver.
    Failure,
    /// No evidence: the client disconnected, or the rejection was specific to this replica.
    Inconclusive,
}

/// Whether a request decides the probation of its fileserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestRole {
    Probe,
    Regular,
}

impl FailureDetector {
    pub const fn health(self) -> LocalHealth {
        self.health
    }

    /// Returns whether a request may be sent now.
    pub const fn may_try(self) -> bool {
        match self.health {
            LocalHealth::Online => true,
            LocalHealth::Probation => !self.probe,
            LocalHealth::Offline => false,
        }
    }

    /// Records the start of a request.
    pub const fn begin(&mut self) -> RequestRole {
        if matches!(self.health, LocalHealth::Probation) && !self.probe {
            self.probe = true;
            return RequestRole::Probe;
        }
        RequestRole::Regular
    }

    /// Records the result of a request. Returns whether the health changed.
    pub fn end(&mut self, outcome: CallOutcome, role: RequestRole) -> bool {
        let previous = self.health;
        if role == RequestRole::Probe {
            self.probe = false;
        }
        match outcome {
            CallOutcome::Success => *self = Self::default(),
            CallOutcome::Failure => {
                self.failures = self.failures.saturating_add(1);
                // One failure is enough to end a probation.
                if self.failures >= FAILURE_THRESHOLD || self.health != LocalHealth::Online {
                    self.health = LocalHealth::Offline;
                    self.probe = false;
                }
            }
            CallOutcome::Inconclusive => {}
        }
        previous != self.health
    }

    /// Records the result of a heartbeat. Returns whether the health changed.
    pub const fn record_heartbeat(&mut self, succeeded: bool) -> bool {
        match (self.health, succeeded) {
            (LocalHealth::Offline, true) => {
                self.health = LocalHealth::Probation;
                self.probe = false;
                true
            }
            (LocalHealth::Probation, false) => {
                self.health = LocalHealth::Offline;
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::RequestRole::{Probe, Regular};
    use super::*;

    fn offline() -> FailureDetector {
        let mut detector = FailureDetector::default();
        for _ in 0..FAILURE_THRESHOLD {
            detector.end(CallOutcome::Failure, Regular);
        }
        detector
    }

    #[test]
    fn three_consecutive_failures_mark_offline() {
        let mut detector = FailureDetector::default();
        assert!(
            !detector.end(CallOutcome::Failure, Regular)
                && !detector.end(CallOutcome::Failure, Regular)
        );
        detector.end(CallOutcome::Success, Regular);
        assert!(
            !detector.end(CallOutcome::Failure, Regular)
                && !detector.end(CallOutcome::Failure, Regular)
        );
        detector.end(CallOutcome::Inconclusive, Regular);
        assert!(detector.end(CallOutcome::Failure, Regular));
        assert_eq!(detector.health(), LocalHealth::Offline);
        assert!(!detector.may_try());
    }

    #[test]
    fn heartbeat_allows_single_deciding_probe() {
        let mut detector = offline();
        assert!(detector.record_heartbeat(true) && detector.may_try());
        assert_eq!(detector.begin(), Probe);
        assert!(!detector.may_try() && detector.begin() == Regular, "only one probe at a time");
        assert!(detector.end(CallOutcome::Failure, Probe));
        assert_eq!(detector.health(), LocalHealth::Offline);
        detector.record_heartbeat(true);
        let probe = detector.begin();
        assert!(detector.end(CallOutcome::Success, probe));
        assert_eq!(detector, FailureDetector::default());
    }

    #[test]
    fn inconclusive_probe_allows_another() {
        let mut detector = offline();
        detector.record_heartbeat(true);
        let probe = detector.begin();
        assert!(!detector.end(CallOutcome::Inconclusive, probe));
        assert!(detector.may_try());
        assert!(detector.record_heartbeat(false), "a failed heartbeat ends probation");
    }

    #[test]
    fn any_success_restores_online() {
        let mut detector = offline();
        assert!(
            detector.end(CallOutcome::Success, Regular),
            "for example a long clone that started earlier"
        );
        assert_eq!(detector.health(), LocalHealth::Online);
    }

    proptest! {
        #[test]
        fn at_most_one_probe_and_none_while_offline(
            actions in prop::collection::vec((0..4_u8, any::<bool>()), 0..200)
        ) {
            let mut detector = FailureDetector::default();
            let mut running = Vec::new();
            for (action, flag) in actions {
                match action {
                    0 if detector.may_try() => {
                        let role = detector.begin();
                        prop_assert_eq!(role == Probe, detector.health() == LocalHealth::Probation);
                        running.push(role);
                    }
                    1 => if let Some(role) = running.pop() {
                        let outcome =
                            if flag { CallOutcome::Success } else { CallOutcome::Failure };
                        detector.end(outcome, role);
                    },
                    2 => if let Some(role) = running.pop() {
                        detector.end(CallOutcome::Inconclusive, role);
                    },
                    _ => { detector.record_heartbeat(flag); }
                }
                prop_assert!(detector.health() != LocalHealth::Offline || !detector.may_try());
            }
        }
    }
}
