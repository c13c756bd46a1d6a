//! Pure logic that combines this controller's heartbeat result with reports from other components.
//!
//! Each rack of observers has one vote, so a partitioned rack cannot outvote the fleet. A rack
//! abstains if its observers disagree or report nothing. The controller has one vote and wins ties,
//! so a single partitioned router has no effect.

use super::detector::HeartbeatOutcome;
use trued_db::routing::PeerReport;
use trued_model::Millis;
use trued_model::id::FileserverId;
use std::collections::BTreeMap;

/// Older reports are ignored.
pub(super) const MAX_REPORT_AGE: Millis = 30_000;

/// Returns this controller's own outcome, unless a majority of all votes contradicts it.
pub(super) fn consensus(own: HeartbeatOutcome, fileserver: FileserverId, reports: &[PeerReport]) -> HeartbeatOutcome {
    let mut racks: BTreeMap<i64, Option<bool>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.fileserver == fileserver) {
        let votes = racks.entry(report.rack).or_insert(Some(report.online));
        if *votes != Some(report.online) {
            *votes = None;
        }
    }
    let votes = |online: bool| racks.values().filter(|report| **report == Some(online)).count();
    let own_online = own == HeartbeatOutcome::Healthy;
    let (agreeing, against) = (votes(own_online) + 1, votes(!own_online));
    match own {
        _ if against <= agreeing => own,
        HeartbeatOutcome::Healthy => HeartbeatOutcome::Unhealthy,
        HeartbeatOutcome::Missed | HeartbeatOutcome::Unhealthy => HeartbeatOutcome::Healthy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ID: FileserverId = FileserverId(1);

    fn report(observer: &str, rack: i64, online: bool) -> PeerReport {
        PeerReport { observer: observer.into(), rack, fileserver: ID, online }
    }

    #[test]
    fn partitioned_router_or_rack_has_no_effect() {
        let partitioned = [report("a", 1, false), report("b", 1, false), report("c", 1, false)];
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &partitioned), HeartbeatOutcome::Healthy);
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &[]), HeartbeatOutcome::Healthy);
        assert_eq!(consensus(HeartbeatOutcome::Missed, ID, &[]), HeartbeatOutcome::Missed);
    }

    #[test]
    fn two_racks_outvote_healthy_heartbeat() {
        let failing = [report("a", 1, false), report("b", 2, false)];
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &failing), HeartbeatOutcome::Unhealthy);
        let split = [report("a", 1, false), report("b", 2, false), report("c", 2, true)];
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &split), HeartbeatOutcome::Healthy, "a rack that disagrees with itself abstains");
        let others = [report("a", 1, false), report("b", 2, false)]
            .map(|entry| PeerReport { fileserver: FileserverId(2), ..entry });
        assert_eq!(consensus(HeartbeatOutcome::Healthy, ID, &others), HeartbeatOutcome::Healthy);
    }

    #[test]
    fn partitioned_controller_is_outvoted() {
        let serving = [report("a", 1, true), report("b", 2, true)];
        assert_eq!(consensus(HeartbeatOutcome::Missed, ID, &serving), HeartbeatOutcome::Healthy);
        assert_eq!(consensus(HeartbeatOutcome::Missed, ID, &serving[..1]), HeartbeatOutcome::Missed);
    }

    proptest! {
        #[test]
        fn single_rack_never_decides(
            votes in prop::collection::vec(any::<bool>(), 0..20), own in any::<bool>()
        ) {
            let own = if own { HeartbeatOutcome::Healthy } else { HeartbeatOutcome::Missed };
            let reports: Vec<_> = votes.iter().enumerate().map(|(n, online)| report(&n.to_string(), 7, *online)).collect();
            prop_assert_eq!(consensus(own, ID, &reports), own);
        }
    }
}
