//! Counts the consecutive git failures of replicas and fileservers. It has no clock and no I/O.
//!
//! Each [`Workload`] is counted separately, because they run different commands and most listings
//! run none. A fileserver is blamed only for failures in several repositories.

use std::collections::{BTreeSet, HashMap};
use std::mem::Discriminant;
use std::time::Duration;

use tokio::time::Instant;
use trued_db::serving::routing::ReadReplica;
use trued_model::debug_rule::ReadKind;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::content::{ObjectName, ObjectQuery};

use super::{MAX_SUSPECTS, SUSPECT_TTL};
use crate::failure_detector::FAILURE_THRESHOLD;

/// Interval between the reads that test whether git works again.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// How long a streak is reported after its last failure. Covers the next probe.
const REPORTED_FOR: Duration = Duration::from_secs(50);

/// Reads that run the same git commands. Their success says nothing about other workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Workload {
    /// One variant of the content queries that read objects.
    Objects(Discriminant<ObjectQuery<ObjectName>>),
    Other(ReadKind),
}

/// A read of one replica.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaRead<'a> {
    pub repository: RepositoryId,
    pub workload: Workload,
    pub replica: &'a ReadReplica,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Subject {
    Replica(FileserverId, RepositoryId, Workload),
    Fileserver(FileserverId, Workload),
}

impl ReplicaRead<'_> {
    const fn subjects(self) -> [Subject; 2] {
        let fileserver = self.replica.fileserver;
        [
            Subject::Replica(fileserver, self.repository, self.workload),
            Subject::Fileserver(fileserver, self.workload),
        ]
    }
}

#[derive(Debug)]
struct Streak {
    fileserver: String,
    failures: u32,
    /// The one repository that would explain all failures of a fileserver.
    excuse: Option<RepositoryId>,
    failed_at: Instant,
    next_probe: Instant,
}

impl Streak {
    const fn is_failing(&self) -> bool {
        self.failures >= FAILURE_THRESHOLD && self.excuse.is_none()
    }
}

#[derive(Debug, Default)]
pub(super) struct Streaks(HashMap<Subject, Streak>);

impl Streaks {
    /// Counts `count` failures that the request did not cause.
    pub(super) fn record_failures(&mut self, read: ReplicaRead<'_>, count: u32, now: Instant) {
        self.0.retain(|_, streak| streak.failed_at + SUSPECT_TTL > now);
        for subject in read.subjects() {
            let is_fileserver = matches!(subject, Subject::Fileserver(..));
            if !is_fileserver && self.0.len() >= MAX_SUSPECTS {
                continue;
            }
            let streak = self.0.entry(subject).or_insert_with(|| Streak {
                fileserver: read.replica.endpoint.name.clone(),
                failures: 0,
                excuse: is_fileserver.then_some(read.repository),
                failed_at: now,
                next_probe: now,
            });
            streak.failures = streak.failures.saturating_add(count);
            streak.excuse = streak.excuse.filter(|excuse| *excuse == read.repository);
            streak.failed_at = now;
            streak.next_probe = now + PROBE_INTERVAL;
        }
    }

    pub(super) fn record_success(&mut self, read: ReplicaRead<'_>) {
        for subject in read.subjects() {
            self.0.remove(&subject);
        }
    }

    /// Postpones the next probe, so that other reads do not wait for the same hung git.
    pub(super) fn record_start(&mut self, read: ReplicaRead<'_>, now: Instant) {
        for subject in read.subjects() {
            if let Some(streak) = self.0.get_mut(&subject) {
                streak.next_probe = now + PROBE_INTERVAL;
            }
        }
    }

    pub(super) fn is_avoided(&self, read: ReplicaRead<'_>, now: Instant) -> bool {
        let mut streaks = read.subjects().into_iter().filter_map(|subject| self.0.get(&subject));
        streaks.any(|streak| streak.is_failing() && streak.next_probe > now)
    }

    /// Names the fileservers on which git keeps failing, for one repository or for all.
    pub(super) fn failing_fileservers(&self, now: Instant) -> BTreeSet<String> {
        self.0
            .values()
            .filter(|streak| streak.is_failing() && streak.failed_at + REPORTED_FOR > now)
            .map(|streak| streak.fileserver.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::tests::test_replica;

    fn fetch(replica: &ReadReplica, repository: i64) -> ReplicaRead<'_> {
        let workload = Workload::Other(ReadKind::Fetch);
        ReplicaRead { repository: RepositoryId(repository), workload, replica }
    }

    #[test]
    fn one_bad_repository_cannot_demote_a_fileserver() {
        let replica = &test_replica(1, "r1");
        let now = Instant::now();
        let mut streaks = Streaks::default();
        streaks.record_failures(fetch(replica, 1), 100, now);
        assert!(!streaks.is_avoided(fetch(replica, 2), now));
        streaks.record_success(fetch(replica, 2));
        assert!(streaks.is_avoided(fetch(replica, 1), now));
    }

    #[test]
    fn a_fileserver_is_avoided_despite_its_listings_until_a_single_probe_succeeds() {
        let replica = &test_replica(1, "r1");
        let other = fetch(replica, 9);
        let listing = ReplicaRead { workload: Workload::Other(ReadKind::List), ..other };
        let now = Instant::now();
        let mut streaks = Streaks::default();
        for repository in 1..=3 {
            assert!(!streaks.is_avoided(other, now));
            streaks.record_success(listing);
            streaks.record_failures(fetch(replica, repository), 1, now);
        }
        assert!(streaks.is_avoided(other, now));
        assert!(streaks.failing_fileservers(now + REPORTED_FOR).is_empty());

        let later = now + PROBE_INTERVAL;
        assert!(!streaks.is_avoided(other, later));
        streaks.record_start(other, later);
        assert!(streaks.is_avoided(other, later));
        assert_eq!(streaks.failing_fileservers(later).len(), 1);
        streaks.record_success(other);
        assert!(!streaks.is_avoided(other, later) && streaks.failing_fileservers(later).is_empty());
    }
}
