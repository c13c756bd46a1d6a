//! Finds what keeps an evacuation from finishing without an operator.

use crate::error::AdminError;
use crate::forecasts;
use crate::state::Admin;
use trued_api_types::DrainBlocker;
use trued_db::topology::drains;
use trued_model::finding::FindingState;
use trued_model::fleet::{Fileserver, Health};
use trued_model::id::FileserverId;

/// Maximum number of findings examined for blockers. At most [`MAX_BLOCKERS`] are reported.
const MAX_FINDINGS_SCANNED: i64 = 500;
const MAX_BLOCKERS: usize = 50;

/// Returns the blockers that an evacuation started now would have.
pub(super) async fn find_blockers(
    admin: &Admin,
    fileserver: &Fileserver,
) -> Result<Vec<DrainBlocker>, AdminError> {
    let mut all = Vec::from_iter(unreachable_blocker(&fileserver.name, fileserver.health));
    all.extend(repair_obstacles(admin, fileserver.id).await?.blockers);
    Ok(all)
}

pub(super) fn unreachable_blocker(name: &str, health: Health) -> Option<DrainBlocker> {
    let reason = "unreachable: its replicas cannot be removed and its running processes are \
                  unknown; if it will never return, mark it lost";
    (health != Health::Online).then(|| DrainBlocker {
        subject: name.to_owned(),
        reason: format!("{reason} (`trued fileserver lost {name}`)"),
    })
}

/// What holds back the repairs that an evacuation waits for.
#[derive(Debug, Default)]
pub(super) struct RepairObstacles {
    /// The repairs that are blocked or failing.
    pub(super) blockers: Vec<DrainBlocker>,
    /// The limit that defers most of the others.
    pub(super) bottleneck: Option<String>,
}

pub(super) async fn repair_obstacles(
    admin: &Admin,
    id: FileserverId,
) -> Result<RepairObstacles, AdminError> {
    // A drain needs replacement replicas, not better placed or additional ones.
    let definitions = admin.definitions.current();
    let unrelated = definitions
        .repairs
        .by_name
        .values()
        .filter(|repair| repair.is_relocation() || repair.step.sets_factor());
    let ignored: Vec<&str> = unrelated.map(|repair| repair.name.as_str()).collect();

    let found = admin.snapshot.blockers(&admin.db, id, &ignored, MAX_FINDINGS_SCANNED).await?;
    let bottleneck =
        forecasts::bottleneck_limit(found.iter().filter_map(|finding| finding.deferral.as_ref()));
    let blockers = found.into_iter().filter_map(finding_blocker).take(MAX_BLOCKERS).collect();
    Ok(RepairObstacles { blockers, bottleneck })
}

/// Returns a blocker if the finding needs an operator. Limits and cooldowns clear by themselves;
/// repeated failures do not.
fn finding_blocker(found: drains::DrainBlocker) -> Option<DrainBlocker> {
    let failure = found.failure.map(|last_error| {
        if last_error.is_empty() {
            "attempts are failing".to_owned()
        } else {
            format!("attempts are failing: {last_error}")
        }
    });
    let cause = match found.deferral {
        Some(cause) if cause.is_transient() && found.state != FindingState::Stuck => failure?,
        Some(cause) => cause.to_string(),
        None => failure.unwrap_or_else(|| format!("{} ({})", found.state, found.goal)),
    };
    Some(DrainBlocker { subject: format!("repository {}", found.repository), reason: cause })
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::ByteSize;
    use trued_model::Timestamp;
    use trued_model::finding::Deferral;

    #[test]
    fn transient_deferral_is_not_a_blocker() {
        let found = |state, deferral| drains::DrainBlocker {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state,
            deferral,
            failure: None,
        };
        assert!(
            finding_blocker(found(FindingState::Ready, Some(Deferral::RepositoryBusy))).is_none()
        );
        let full =
            Deferral::NotEnoughSpace { needed: ByteSize::new(5), placeable: ByteSize::new(1) };
        let named = finding_blocker(found(FindingState::Waiting, Some(full))).unwrap();
        assert_eq!(named.subject.as_str(), "repository big");
        assert_eq!(named.reason.as_str(), "needs 5 B, only 1 B available");
        assert_eq!(
            finding_blocker(found(FindingState::Blocked, None)).unwrap().reason,
            "held (replicas-suffice)"
        );
    }

    #[test]
    fn failing_repair_is_a_blocker_with_last_error() {
        let found = |failure: &str, deferral| drains::DrainBlocker {
            repository: "big".into(),
            goal: "replicas-suffice".into(),
            state: FindingState::Waiting,
            deferral,
            failure: Some(failure.into()),
        };
        let waits = Some(Deferral::CoolingDown { until: Some(Timestamp::from_millis(9)) });
        let cause = |found| finding_blocker(found).unwrap().reason;
        assert_eq!(
            cause(found("the disk is read-only", waits)),
            "attempts are failing: the disk is read-only"
        );
        assert_eq!(cause(found("", None)), "attempts are failing");
        let full = Some(Deferral::NotEnoughSpace {
            needed: ByteSize::new(5),
            placeable: ByteSize::new(1),
        });
        assert_eq!(
            cause(found("disk full", full)),
            "needs 5 B, only 1 B available",
            "the current deferral takes precedence"
        );
    }
}
