//! Pure functions that derive a fileserver's stored state from heartbeat results.

use std::collections::BTreeMap;
use std::time::Duration;

use trued_db::serving::routing::PeerReport;
use trued_db::topology::fileservers::HealthAssessment;
use trued_model::Timestamp;
use trued_model::fleet::{DiskState, Fileserver, Health, Intent};
use trued_model::id::FileserverId;
use trued_model::wire::AgentStatus;

use super::detector::{FailureDetector, HeartbeatOutcome};

/// Interval at which an offline fileserver's accumulated offline time is written.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Whether a fileserver's inventory has been compared since its agent last started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InventoryState {
    Compared,
    Uncompared,
}

impl InventoryState {
    pub fn of(row: &Fileserver, status: Option<&AgentStatus>) -> Self {
        let start = status.map(|status| status.start_id.as_str());
        if start.is_some() && row.compared_start_id.as_deref() == start {
            Self::Compared
        } else {
            Self::Uncompared
        }
    }
}

/// Whether a fileserver's live replicas count towards the replication factor.
///
/// This requires the intent serve or quiesce, an unchanged root, and not being offline past the
/// grace period. A failing disk gets no grace period, because it will not recover by itself. A
/// fileserver that stopped counting counts again only when it is online and its inventory has been
/// compared since the agent last started, because it may have lost data during the outage.
pub fn counts_for_replication(
    row: &Fileserver,
    detector: &FailureDetector,
    empty_since: Option<Timestamp>,
    inventory: InventoryState,
    grace_period: Duration,
) -> bool {
    let in_service = matches!(row.intent, Intent::Serve | Intent::Quiesce);
    let expired = detector.health == Health::Offline
        && (detector.offline_time >= grace_period || row.disk_state == DiskState::Failing);
    if !in_service || empty_since.is_some() || expired {
        return false;
    }
    row.counts_for_replication
        || (detector.health == Health::Online && inventory == InventoryState::Compared)
}

/// Whether the agent's root differs from the stored one.
pub fn root_changed(row: &Fileserver, status: &AgentStatus) -> bool {
    row.root_id.as_ref().is_some_and(|root| *root != status.root_id)
}

/// Returns the state to store, or `None` if no write is needed.
pub fn assess(
    row: &Fileserver,
    detector: &FailureDetector,
    empty_since: Option<Timestamp>,
    inventory: InventoryState,
    grace_period: Duration,
) -> Option<HealthAssessment> {
    let counts = counts_for_replication(row, detector, empty_since, inventory, grace_period);
    let stored_time = row.offline_ms.to_duration();
    let changed = detector.health != row.health
        || counts != row.counts_for_replication
        || empty_since != row.empty_since
        || detector.offline_time.abs_diff(stored_time) >= WRITE_INTERVAL
        || (detector.offline_time.is_zero() && !stored_time.is_zero());
    changed.then_some(HealthAssessment {
        id: row.id,
        health: detector.health,
        health_since: detector.since,
        offline_ms: detector.offline_time.into(),
        counts,
        empty_since,
    })
}

/// Maximum age of a peer report that [`consensus`] takes into account.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_secs(30);

/// An observer's zone, or its rack if it has none.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum FailureDomain<'a> {
    Zone(&'a str),
    Rack(i64),
}

/// Returns this controller's own outcome, unless a majority of all votes contradicts it.
///
/// Each failure domain of observers has one vote, so a partitioned zone or rack cannot outvote the
/// fleet. A domain abstains if its observers disagree or report nothing. The controller has one
/// vote and wins ties, so a single partitioned router has no effect.
pub(crate) fn consensus(
    own: HeartbeatOutcome,
    fileserver: FileserverId,
    reports: &[PeerReport],
) -> HeartbeatOutcome {
    let mut domains: BTreeMap<FailureDomain<'_>, Option<bool>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.fileserver == fileserver) {
        let domain =
            report.zone.as_deref().map_or(FailureDomain::Rack(report.rack), FailureDomain::Zone);
        let vote = domains.entry(domain).or_insert(Some(report.online));
        if *vote != Some(report.online) {
            *vote = None;
        }
    }

    let votes = |online: bool| domains.values().filter(|vote| **vote == Some(online)).count();
    let own_online = own == HeartbeatOutcome::Healthy;
    let agreeing = votes(own_online) + 1;
    let against = votes(!own_online);
    if against <= agreeing {
        return own;
    }
    match own {
        HeartbeatOutcome::Healthy => HeartbeatOutcome::Unhealthy,
        HeartbeatOutcome::Missed | HeartbeatOutcome::Unhealthy => HeartbeatOutcome::Healthy,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::InventoryState::{Compared, Uncompared};
    use super::*;
    use crate::testing::{at, fileserver};

    const GRACE: Duration = Duration::from_secs(20);

    fn detector_in(row: &Fileserver, health: Health, offline_time: Duration) -> FailureDetector {
        let mut row = row.clone();
        row.health = health;
        row.offline_ms = offline_time.into();
        FailureDetector::resume(&row, at(0))
    }

    #[test]
    fn failing_disk_gets_no_grace_period() {
        let row = Fileserver { disk_state: DiskState::Failing, ..fileserver(1) };
        let offline = detector_in(&row, Health::Offline, Duration::ZERO);
        assert!(!counts_for_replication(&row, &offline, None, Compared, GRACE));
    }

    #[test]
    fn offline_counts_only_during_grace_period() {
        let row = fileserver(1);
        assert!(counts_for_replication(
            &row,
            &detector_in(&row, Health::Offline, GRACE.saturating_sub(Duration::from_millis(1))),
            None,
            Uncompared,
            GRACE
        ));
        assert!(!counts_for_replication(
            &row,
            &detector_in(&row, Health::Offline, GRACE),
            None,
            Compared,
            GRACE
        ));
    }

    #[test]
    fn returned_fileserver_counts_after_comparison() {
        let mut row = fileserver(1);
        row.counts_for_replication = false;
        assert!(!counts_for_replication(
            &row,
            &detector_in(&row, Health::Online, GRACE),
            None,
            Uncompared,
            GRACE
        ));
        assert!(counts_for_replication(
            &row,
            &detector_in(&row, Health::Online, GRACE),
            None,
            Compared,
            GRACE
        ));
        assert!(!counts_for_replication(
            &row,
            &detector_in(&row, Health::Suspect, GRACE),
            None,
            Compared,
            GRACE
        ));
    }

    #[test]
    fn restart_within_grace_period_keeps_counting() {
        let row = fileserver(1);
        assert!(counts_for_replication(
            &row,
            &detector_in(&row, Health::Online, Duration::from_secs(5)),
            None,
            Uncompared,
            GRACE
        ));
    }

    #[test]
    fn quiesced_counts_but_evacuated_and_empty_do_not() {
        let mut row = fileserver(1);
        let online = detector_in(&row, Health::Online, Duration::ZERO);
        row.intent = Intent::Quiesce;
        assert!(counts_for_replication(&row, &online, None, Compared, GRACE));
        assert!(!counts_for_replication(&row, &online, Some(at(0)), Compared, GRACE));
        for intent in [Intent::Evacuate, Intent::Retire] {
            row.intent = intent;
            assert!(!counts_for_replication(&row, &online, None, Compared, GRACE));
        }
    }

    #[test]
    fn writes_only_on_change() {
        let row = fileserver(1);
        assert_eq!(
            assess(&row, &detector_in(&row, Health::Online, Duration::ZERO), None, Compared, GRACE),
            None
        );
        let offline = assess(
            &row,
            &detector_in(&row, Health::Offline, Duration::ZERO),
            None,
            Compared,
            GRACE,
        )
        .unwrap();
        assert!(offline.counts && offline.health == Health::Offline);
        let empty = assess(
            &row,
            &detector_in(&row, Health::Online, Duration::ZERO),
            Some(at(9)),
            Compared,
            GRACE,
        )
        .unwrap();
        assert!(!empty.counts && empty.empty_since == Some(at(9)));
    }

    const ID: FileserverId = FileserverId(1);

    fn report(observer: &str, rack: i64, online: bool) -> PeerReport {
        PeerReport { observer: observer.into(), rack, zone: None, fileserver: ID, online }
    }

    #[test]
    fn partitioned_router_or_rack_has_no_effect() {
        let partitioned = [report("a", 1, false), report("b", 1, false), report("c", 1, false)];
        assert_eq!(
            consensus(HeartbeatOutcome::Healthy, ID, &partitioned),
            HeartbeatOutcome::Healthy
        );
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &[]), HeartbeatOutcome::Healthy);
        assert_eq!(consensus(HeartbeatOutcome::Missed, ID, &[]), HeartbeatOutcome::Missed);
    }

    #[test]
    fn two_racks_outvote_healthy_heartbeat() {
        let failing = [report("a", 1, false), report("b", 2, false)];
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &failing), HeartbeatOutcome::Unhealthy);
        let split = [report("a", 1, false), report("b", 2, false), report("c", 2, true)];
        assert_eq!(
            consensus(HeartbeatOutcome::Healthy, ID, &split),
            HeartbeatOutcome::Healthy,
            "a rack that disagrees with itself abstains"
        );
        let others = [report("a", 1, false), report("b", 2, false)]
            .map(|entry| PeerReport { fileserver: FileserverId(2), ..entry });
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &others), HeartbeatOutcome::Healthy);
    }

    #[test]
    fn zone_has_one_vote_for_all_its_racks() {
        let failing = |zones: [&str; 3]| {
            let in_zone = |(rack, zone): (i64, &str)| PeerReport {
                zone: Some(zone.to_owned()),
                ..report("a", rack, false)
            };
            let reports: Vec<_> = (1..).zip(zones).map(in_zone).collect();
            consensus(HeartbeatOutcome::Healthy, ID, &reports)
        };
        assert_eq!(failing(["x", "x", "x"]), HeartbeatOutcome::Healthy);
        assert_eq!(failing(["x", "x", "y"]), HeartbeatOutcome::Unhealthy);
    }

    #[test]
    fn partitioned_controller_is_outvoted() {
        let serving = [report("a", 1, true), report("b", 2, true)];
        assert_eq!(consensus(HeartbeatOutcome::Missed, ID, &serving), HeartbeatOutcome::Healthy);
        assert_eq!(
            consensus(HeartbeatOutcome::Missed, ID, &serving[..1]),
            HeartbeatOutcome::Missed
        );
    }

    proptest! {
        #[test]
        fn single_rack_never_decides(
            votes in prop::collection::vec(any::<bool>(), 0..20), own in any::<bool>()
        ) {
            let own = if own { HeartbeatOutcome::Healthy } else { HeartbeatOutcome::Missed };
            let reports: Vec<_> = (0_u32..)
                .zip(votes)
                .map(|(observer, online)| report(&observer.to_string(), 7, online))
                .collect();
            prop_assert_eq!(consensus(own, ID, &reports), own);
        }
    }
}
