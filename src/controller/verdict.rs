//! Pure functions that derive a fileserver's stored state from heartbeat results.

use super::detector::FailureDetector;
use trued_db::fileservers::HealthAssessment;
use trued_model::Millis;
use trued_model::fleet::{Fileserver, Health, Intent};
use trued_model::wire::AgentStatus;

/// Interval at which an offline fileserver's accumulated offline time is written.
const WRITE_INTERVAL: Millis = 5_000;

/// Whether a fileserver's live replicas count towards the replication factor.
///
/// This requires the intent serve or quiesce, an unchanged root, and not being offline past the
/// grace period. A fileserver that stopped counting counts again only when it is online and its
/// inventory has been compared since the agent last started, because it may have lost data during
/// the outage.
#[must_use]
pub fn counts(row: &Fileserver, detector: &FailureDetector, empty: bool, compared: bool, grace_period: Millis) -> bool {
    let in_service = matches!(row.intent, Intent::Serve | Intent::Quiesce);
    let expired = detector.health == Health::Offline && detector.offline_ms >= grace_period;
    if !in_service || empty || expired {
        return false;
    }
    row.counts_for_replication || (detector.health == Health::Online && compared)
}

/// Whether the inventory has been compared since the agent last started.
#[must_use]
pub fn compared(row: &Fileserver, status: Option<&AgentStatus>) -> bool {
    let start = status.map(|status| status.start_id.as_str());
    start.is_some() && row.compared_start_id.as_deref() == start
}

/// Whether the agent's root differs from the stored one.
#[must_use]
pub fn root_changed(row: &Fileserver, status: &AgentStatus) -> bool {
    row.root_id.as_ref().is_some_and(|root| *root != status.root_id)
}

/// Returns the state to store, or `None` if no write is needed.
#[must_use]
pub fn verdict(
    row: &Fileserver,
    detector: &FailureDetector,
    empty_since: Option<Millis>,
    compared: bool,
    grace_period: Millis,
) -> Option<HealthAssessment> {
    let counts = counts(row, detector, empty_since.is_some(), compared, grace_period);
    let changed = (detector.health, counts, empty_since) != (row.health, row.counts_for_replication, row.empty_since)
        || (detector.offline_ms - row.offline_ms).abs() >= WRITE_INTERVAL
        || (detector.offline_ms == 0 && row.offline_ms != 0);
    changed.then_some(HealthAssessment {
        id: row.id,
        health: detector.health,
        health_since: detector.since,
        offline_ms: detector.offline_ms,
        counts,
        empty_since,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fileserver;

    const GRACE: Millis = 20_000;

    fn detector_in(row: &Fileserver, health: Health, offline_ms: Millis) -> FailureDetector {
        let mut row = row.clone();
        (row.health, row.offline_ms) = (health, offline_ms);
        FailureDetector::resume(&row, 0)
    }

    #[test]
    fn offline_counts_only_during_grace_period() {
        let row = fileserver(1);
        assert!(counts(&row, &detector_in(&row, Health::Offline, GRACE - 1), false, false, GRACE));
        assert!(!counts(&row, &detector_in(&row, Health::Offline, GRACE), false, true, GRACE));
    }

    #[test]
    fn returned_fileserver_counts_after_comparison() {
        let mut row = fileserver(1);
        row.counts_for_replication = false;
        assert!(!counts(&row, &detector_in(&row, Health::Online, GRACE), false, false, GRACE));
        assert!(counts(&row, &detector_in(&row, Health::Online, GRACE), false, true, GRACE));
        assert!(!counts(&row, &detector_in(&row, Health::Suspect, GRACE), false, true, GRACE));
    }

    #[test]
    fn restart_within_grace_period_keeps_counting() {
        let row = fileserver(1);
        assert!(counts(&row, &detector_in(&row, Health::Online, 5_000), false, false, GRACE));
    }

    #[test]
    fn quiesced_counts_but_evacuated_and_empty_do_not() {
        let mut row = fileserver(1);
        let online = detector_in(&row, Health::Online, 0);
        row.intent = Intent::Quiesce;
        assert!(counts(&row, &online, false, true, GRACE));
        assert!(!counts(&row, &online, true, true, GRACE));
        for intent in [Intent::Evacuate, Intent::Retire] {
            row.intent = intent;
            assert!(!counts(&row, &online, false, true, GRACE));
        }
    }

    #[test]
    fn writes_only_on_change() {
        let row = fileserver(1);
        assert_eq!(verdict(&row, &detector_in(&row, Health::Online, 0), None, true, GRACE), None);
        let offline = verdict(&row, &detector_in(&row, Health::Offline, 0), None, true, GRACE).unwrap();
        assert!(offline.counts && offline.health == Health::Offline);
        let empty = verdict(&row, &detector_in(&row, Health::Online, 0), Some(9), true, GRACE).unwrap();
        assert!(!empty.counts && empty.empty_since == Some(9));
    }
}
