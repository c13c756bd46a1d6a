//! Decides how to update a repository that the database knows in an older state. Free of I/O.
//!
//! The database is behind if a disk has a higher version or repair epoch than the row. Neither can
//! happen with a current database, because disks are read first. Other differences are faults, and
//! are left to the goals.

use super::DiskReplica;
use std::collections::BTreeSet;
use trued_db::rebuild::{RestoredRepository, RollForward};
use trued_model::Timestamp;
use trued_model::fleet::{Replica, ReplicaState, Repository, quorum};
use trued_model::id::FileserverId;

/// The fileservers that may store replicas but were not scanned.
#[derive(Debug, Default)]
pub(super) struct Unscanned {
    /// Their names, including those that the database does not know.
    pub(super) names: BTreeSet<String>,
    /// IDs of those that the database knows.
    pub(super) ids: BTreeSet<FileserverId>,
}

impl Unscanned {
    /// Whether they may store a replica of a repository, or a whole write quorum to which it moved.
    pub(super) fn may_store(&self, recorded: &[Replica], on_disk: usize, voters: u32) -> bool {
        !self.names.is_empty()
            && (on_disk < voters as usize
                || self.names.len() >= quorum(voters) as usize
                || recorded.iter().any(|replica| self.ids.contains(&replica.fileserver_id)))
    }
}

/// A name on disk that differs from the name in the database.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StoredName {
    pub(super) name: String,
    /// Whether all replicas have this name.
    pub(super) unanimous: bool,
    /// Whether a repair that the database does not know may have written it.
    pub(super) after_repair: bool,
}

/// The changes that the disks show for one repository.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Whether the repository was undeleted.
    pub(super) undelete: bool,
    pub(super) name: Option<StoredName>,
    /// New refs or a new placement.
    pub(super) content: Option<RollForward>,
    /// Why an operator must choose the authoritative replica.
    pub(super) dispute: Option<&'static str>,
    /// When the repository was removed.
    pub(super) removed_at: Option<Timestamp>,
    /// Whether a replica may be on an unscanned fileserver. If so, nothing may be applied.
    pub(super) incomplete: bool,
}

/// Compares a repository's rows with its replicas on disk, of which `found` is the summary.
pub(super) fn compare(
    row: &Repository,
    recorded: &[Replica],
    disks: &[DiskReplica],
    found: &RestoredRepository,
    unscanned: &Unscanned,
) -> Changes {
    let stored = || disks.iter().map(|disk| &disk.stored);
    let identities = || stored().filter_map(|stored| stored.identity.as_ref());
    let pushed = found.version > row.version;
    // A replica without a checksum may report its fileserver's highest epoch instead of its own.
    let repaired =
        stored().any(|stored| stored.checksum.is_some() && stored.epochs.repair > row.repair_epoch);

    let marker =
        stored().filter_map(|stored| stored.removal).max_by_key(|marker| marker.changed_at);
    let undelete = row.removed_at.is_some_and(|removed_at| {
        pushed || marker.is_some_and(|marker| !marker.removed && marker.changed_at > removed_at)
    });
    if row.removed_at.is_some() && !undelete {
        return Changes::default();
    }

    let voters = row.voter_count.max(found.replication_factor);
    let unanimous = stored().all(|stored| stored.checksum == found.checksum);
    let objection = if !unanimous || found.checksum.is_none() {
        Some("its replicas differ")
    } else if disks.len() < quorum(voters) as usize {
        Some("fewer than a quorum of its replicas exist")
    } else {
        None
    };
    // A rebuild leaves no authoritative checksum after a tie.
    let new_refs = pushed || row.checksum.is_none();
    let agreed = objection.is_none() && (new_refs || found.checksum == row.checksum);
    let moved = repaired && placement_differs(recorded, disks, unscanned);
    let content = (new_refs || moved).then(|| RollForward {
        base_version: row.version,
        agreed,
        found: RestoredRepository {
            // The factor on disk may be the older one, so it never makes replicas surplus.
            replication_factor: if disks.len() >= found.replication_factor as usize {
                found.replication_factor
            } else {
                row.replication_factor
            },
            ..found.clone()
        },
    });

    let names = || identities().map(|identity| &identity.name);
    let differing_name =
        std::iter::once(&found.name).chain(names()).find(|name| **name != row.name);
    let name = differing_name.filter(|_| !undelete).map(|name| StoredName {
        name: name.clone(),
        unanimous: names().all(|other| other == name),
        after_repair: repaired,
    });

    let dispute = objection.filter(|_| new_refs);
    let removal = marker.filter(|marker| found.removed && marker.version >= row.version);
    Changes {
        undelete,
        name,
        content,
        dispute,
        removed_at: removal.filter(|_| dispute.is_none()).map(|marker| marker.changed_at),
        incomplete: unscanned.may_store(recorded, disks.len(), voters),
    }
}

fn placement_differs(recorded: &[Replica], disks: &[DiskReplica], unscanned: &Unscanned) -> bool {
    let expected = recorded.iter().filter(|replica| {
        matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
            && !unscanned.ids.contains(&replica.fileserver_id)
    });
    let expected: BTreeSet<_> = expected.map(|replica| replica.fileserver_id).collect();
    let actual: BTreeSet<_> = disks.iter().map(|disk| disk.fileserver_id).collect();
    expected != actual
}

#[cfg(test)]
mod tests {
    use super::super::reconcile::decide;
    use super::*;
    use trued_model::ByteSize;
    use trued_model::checksum::Checksum;
    use trued_model::contents::{EpochsResponse, RemovalMarker, StoredReplica};
    use trued_model::wire::ReplicaIdentity;
    use trued_planner::testing::{authoritative_checksum, repository};

    const NEW: Checksum = Checksum { key: 1, sum: [201; 32] };

    /// The database has version 1 on fileservers 1 to 3.
    fn row() -> Repository {
        Repository { version: 1, repair_epoch: 4, ..repository(1, &[1, 2, 3]).repository }
    }

    fn disks(on: &[i64], version: i64, checksum: Checksum) -> Vec<DiskReplica> {
        let row = row();
        let stored = StoredReplica {
            repository: row.id,
            identity: Some(ReplicaIdentity {
                repository: row.id,
                name: row.name,
                object_format: row.object_format,
                replication_factor: 3,
                version,
            }),
            checksum: Some(checksum),
            problem: None,
            bytes: ByteSize::new(1),
            epochs: EpochsResponse { repair: 4, push: 0 },
            removal: None,
        };
        on.iter()
            .map(|id| DiskReplica {
                fileserver_id: FileserverId(*id),
                fileserver: format!("fs-{id}"),
                stored: stored.clone(),
            })
            .collect()
    }

    fn changes(row: &Repository, disks: &[DiskReplica], unscanned: &[i64]) -> Changes {
        let unscanned = Unscanned {
            names: unscanned.iter().map(|id| format!("fs-{id}")).collect(),
            ids: unscanned.iter().copied().map(FileserverId).collect(),
        };
        let found = decide(row.id, disks).restored.unwrap();
        compare(row, &repository(1, &[1, 2, 3]).replicas, disks, &found, &unscanned)
    }

    fn rolls_forward(disks: &[DiskReplica], unscanned: &[i64]) -> bool {
        let changes = changes(&row(), disks, unscanned);
        !changes.incomplete && changes.content.is_some_and(|content| content.agreed)
    }

    #[test]
    fn rolls_forward_only_if_all_replicas_agree() {
        assert!(rolls_forward(&disks(&[1, 2, 3], 5, NEW), &[]));
        assert!(rolls_forward(&disks(&[1, 2], 5, NEW), &[]), "one replica was lost");
        let split = [disks(&[1, 2], 5, NEW), disks(&[3], 6, authoritative_checksum())].concat();
        let mut corrupt = disks(&[1, 2, 3], 5, NEW);
        corrupt[2].stored.checksum = None;
        for disputed in [split, corrupt, disks(&[1], 5, NEW)] {
            assert!(!rolls_forward(&disputed, &[]), "{disputed:?}");
            assert!(changes(&row(), &disputed, &[]).dispute.is_some());
        }
    }

    #[test]
    fn unreachable_fileserver_is_not_agreement() {
        assert!(!rolls_forward(&disks(&[1, 2], 5, NEW), &[3]));
        assert!(!rolls_forward(&disks(&[1, 2, 4], 5, NEW), &[3]), "it may still have a replica");
        assert!(!rolls_forward(&disks(&[1, 2], 5, NEW), &[4]), "the third may have moved there");
        assert!(!rolls_forward(&disks(&[1, 2, 3], 5, NEW), &[4, 5]), "they may be a quorum");
        assert!(rolls_forward(&disks(&[1, 2, 3], 5, NEW), &[4]));
    }

    #[test]
    fn faults_on_a_current_database_are_left_to_the_goals() {
        let mut moved = disks(&[2, 3, 4], 1, authoritative_checksum());
        for faulty in [&moved, &disks(&[1, 2, 3], 1, NEW)] {
            assert_eq!(changes(&row(), faulty, &[]), Changes::default());
        }
        moved[2].stored.epochs.repair = 5;
        assert!(rolls_forward(&moved, &[]), "an unknown repair moved the replica");
    }

    #[test]
    fn follows_the_newest_removal_marker() {
        let mut disks = disks(&[1, 2, 3], 1, authoritative_checksum());
        disks[0].stored.removal = Some(RemovalMarker {
            removed: true,
            changed_at: Timestamp::from_millis(10),
            version: 1,
        });
        assert_eq!(changes(&row(), &disks, &[]).removed_at, Some(Timestamp::from_millis(10)));
        let pushed_later = Repository { version: 2, ..row() };
        assert_eq!(changes(&pushed_later, &disks, &[]).removed_at, None);
        disks[1].stored.removal = Some(RemovalMarker {
            removed: false,
            changed_at: Timestamp::from_millis(20),
            version: 1,
        });
        let removed = |at| Repository { removed_at: Some(Timestamp::from_millis(at)), ..row() };
        assert!(changes(&removed(10), &disks, &[]).undelete);
        assert_eq!(changes(&removed(30), &disks, &[]), Changes::default());
    }
}
