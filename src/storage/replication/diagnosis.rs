//! Attributes git failures to the request, a replica or a fileserver by comparing the results of
//! several replicas.

mod streaks;

pub use streaks::{ReplicaRead, Workload};

use self::streaks::Streaks;
use crate::failure_detector::FAILURE_THRESHOLD;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use trued_db::serving::routing::ReadReplica;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::calls;
use trued_model::wire::read::{FailureKind, FailureReport, GitFailure};
use trued_rpc::AgentClient;
use trued_runtime::shutdown::Shutdown;

/// How long a suspect replica is tried last. Covers the time until verification takes it out of
/// service.
const SUSPECT_TTL: Duration = Duration::from_mins(5);
/// Maximum number of tracked replicas. Further replicas keep their place in the read order.
const MAX_SUSPECTS: usize = 10_000;
/// Maximum number of reports in flight. Further reports are dropped.
const MAX_REPORTS: usize = 64;

/// Whether git completed a request on another replica than those on which it failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Served {
    Elsewhere,
    Nowhere,
}

/// The git failures of one request, at most one per replica.
#[derive(Debug, Default)]
pub struct Failures {
    exits: Vec<(ReadReplica, GitFailure)>,
    /// The replicas on which git produced no output in time.
    pub(crate) timeouts: Vec<ReadReplica>,
}

impl Failures {
    pub fn push(&mut self, replica: &ReadReplica, failure: GitFailure) {
        self.exits.push((replica.clone(), failure));
    }

    /// Returns whether git failed on at least two replicas, identically on all of them.
    pub fn are_shared(&self) -> bool {
        self.exits.len() > 1 && self.exits.windows(2).all(|pair| pair[0].1 == pair[1].1)
    }

    /// Returns the report that `failure` warrants.
    fn report_for(&self, failure: &GitFailure, served: Served) -> Option<FailureReport> {
        let was_served = served == Served::Elsewhere;
        match failure.kind {
            FailureKind::Transfer | FailureKind::Other if was_served => {
                Some(FailureReport::ServedElsewhere)
            }
            FailureKind::Rejected | FailureKind::Other if was_served || !self.are_shared() => {
                Some(FailureReport::Inconclusive)
            }
            // After a failed transfer the agent starts a read test without a report.
            _ => None,
        }
    }
}

/// Replicas that recently failed a read, because of corruption or their fileserver's git.
#[derive(Debug)]
pub struct SuspectReplicas {
    agents: AgentClient,
    tasks: Shutdown,
    reports: Arc<Semaphore>,
    /// Replicas whose data may be damaged. One failure suffices, it applies to every workload, and
    /// a success does not clear it, because that read may have used other objects.
    expiries: Mutex<HashMap<(RepositoryId, FileserverId), Instant>>,
    /// Where git keeps failing, until a probe succeeds.
    streaks: Mutex<Streaks>,
}

impl SuspectReplicas {
    /// Creates an empty set. Reports to agents run on `tasks`.
    pub fn new(agents: AgentClient, tasks: Shutdown) -> Self {
        Self {
            agents,
            tasks,
            reports: Arc::new(Semaphore::new(MAX_REPORTS)),
            expiries: Mutex::default(),
            streaks: Mutex::default(),
        }
    }

    /// Returns a key that sorts suspects after the other replicas, and the latest suspect last.
    pub(crate) fn rank(&self, read: ReplicaRead<'_>, now: Instant) -> (bool, Option<Instant>) {
        let key = (read.repository, read.replica.fileserver);
        let expiry = self.expiries.lock().get(&key).copied().filter(|expiry| *expiry > now);
        (self.streaks.lock().is_avoided(read, now), expiry)
    }

    /// Names the fileservers on which git keeps failing.
    pub fn failing_fileservers(&self) -> BTreeSet<String> {
        self.streaks.lock().failing_fileservers(Instant::now())
    }

    pub(crate) fn record_start(&self, read: ReplicaRead<'_>) {
        self.streaks.lock().record_start(read, Instant::now());
    }

    /// Records that the agent found git hung, which needs no comparison with other replicas.
    pub(crate) fn record_hang(&self, read: ReplicaRead<'_>) {
        log_failure(read.repository, read.replica, "git hung");
        self.streaks.lock().record_failures(read, FAILURE_THRESHOLD, Instant::now());
    }

    /// Acts on a read that succeeded after these failures on other replicas.
    pub(crate) fn record_served(&self, read: ReplicaRead<'_>, failures: &Failures) {
        self.diagnose(read.repository, failures, Served::Elsewhere);
        for replica in &failures.timeouts {
            log_failure(read.repository, replica, "git produced no output in time");
        }
        let exits = failures.exits.iter().filter(|(_, failure)| match failure.kind {
            // Healthy replicas can disagree on which objects exist.
            FailureKind::UnknownObject => false,
            // In a content query, git failed on an object that the client named by its ID. That is
            // too little evidence to flag the replica, but enough to prefer another.
            FailureKind::Rejected => matches!(read.workload, Workload::Objects(_)),
            _ => true,
        });
        let mut streaks = self.streaks.lock();
        for replica in exits.map(|(replica, _)| replica).chain(&failures.timeouts) {
            streaks.record_failures(ReplicaRead { replica, ..read }, 1, Instant::now());
        }
        streaks.record_success(read);
    }

    /// Acts on the failures of a request that no replica served.
    pub(crate) fn record_unserved(&self, id: RepositoryId, failures: &Failures) {
        self.diagnose(id, failures, Served::Nowhere);
    }

    fn diagnose(&self, id: RepositoryId, failures: &Failures, served: Served) {
        for (replica, failure) in &failures.exits {
            let report = failures.report_for(failure, served);
            if failure.kind == FailureKind::Transfer
                || report == Some(FailureReport::ServedElsewhere)
            {
                log_failure(id, replica, &failure.reason);
                self.insert(id, replica.fileserver);
            }
            if let Some(report) = report {
                self.send_report(id, replica, report);
            }
        }
    }

    /// Makes reads try the replica last.
    pub(crate) fn insert(&self, id: RepositoryId, fileserver: FileserverId) {
        let mut expiries = self.expiries.lock();
        let now = Instant::now();
        expiries.retain(|_, expiry| *expiry > now);
        if expiries.len() < MAX_SUSPECTS {
            expiries.insert((id, fileserver), now + SUSPECT_TTL);
        }
    }

    /// Reports a failed read to the replica's agent in the background.
    fn send_report(&self, id: RepositoryId, replica: &ReadReplica, report: FailureReport) {
        let Ok(permit) = Arc::clone(&self.reports).try_acquire_owned() else { return };
        let agents = self.agents.clone();
        let agent = replica.endpoint.clone();
        let stop = self.tasks.token();
        self.tasks.spawn_once(async move {
            let call = agents.send(calls::ReportReadFailure, &agent, id, &report);
            if let Some(Err(error)) = stop.run_until_cancelled(call).await {
                tracing::warn!(
                    repository.id = id.0,
                    fileserver.name = agent.name,
                    %error,
                    "cannot report a failed read"
                );
            }
            drop(permit);
        });
    }
}

fn log_failure(id: RepositoryId, replica: &ReadReplica, reason: &str) {
    tracing::warn!(
        repository.id = id.0,
        fileserver.name = replica.endpoint.name,
        reason,
        "replica failed a read"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::tests::test_replica;
    use FailureKind::{Interrupted, InvalidRequest, Other, Rejected, Transfer, UnknownObject};
    use FailureReport::{Inconclusive, ServedElsewhere};
    use Served::{Elsewhere, Nowhere};

    #[test]
    fn a_replica_is_flagged_only_if_another_served_the_request() {
        for (kind, reasons, served, expected) in [
            (Other, "a a", Nowhere, None),
            (Rejected, "a a a", Nowhere, None),
            (InvalidRequest, "a", Nowhere, None),
            (Interrupted, "a", Elsewhere, None),
            (UnknownObject, "a", Elsewhere, None),
            (UnknownObject, "a", Nowhere, None),
            (Other, "a", Nowhere, Some(Inconclusive)),
            (Other, "a b", Nowhere, Some(Inconclusive)),
            (Rejected, "a", Elsewhere, Some(Inconclusive)),
            (Other, "a a", Elsewhere, Some(ServedElsewhere)),
            (Transfer, "a", Elsewhere, Some(ServedElsewhere)),
        ] {
            let mut failures = Failures::default();
            for reason in reasons.split(' ') {
                failures.push(&test_replica(1, "r1"), GitFailure { kind, reason: reason.into() });
            }
            assert_eq!(
                failures.report_for(&failures.exits[0].1, served),
                expected,
                "{kind:?} {reasons} {served:?}"
            );
        }
    }
}
