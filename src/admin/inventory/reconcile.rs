//! Derives a repository's state from its replicas on disk. Deterministic and free of I/O.
//!
//! The repository's version is the highest one committed on any replica, and the most common
//! checksum at that version is authoritative. On a tie no checksum is authoritative, so nothing is
//! overwritten until an operator chooses.

use std::collections::BTreeMap;
use trued_db::rebuild::{RestoredReplica, RestoredRepository};
use trued_model::checksum::Checksum;
use trued_model::contents::StoredReplica;
use trued_model::fleet::quorum;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::ReplicaIdentity;

/// One replica: fileserver ID, fileserver name and on-disk state.
pub(super) type DiskReplica = (FileserverId, String, StoredReplica);

/// Result of reconciling the replicas of a repository.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RestoreDecision {
    /// The rows to create, or `None` if no replica has a readable identity.
    pub(super) restored: Option<RestoredRepository>,
    /// One message per inconsistency.
    pub(super) conflicts: Vec<String>,
}

/// Reconciles the replicas of one repository.
pub(super) fn decide(id: RepositoryId, replicas: &[DiskReplica]) -> RestoreDecision {
    let mut conflicts: Vec<String> = replicas
        .iter()
        .filter(|(_, _, on_disk)| on_disk.identity.is_none())
        .map(|(_, name, _)| format!("the replica on {name} has no identity"))
        .collect();
    let identified: Vec<(&DiskReplica, &ReplicaIdentity)> = replicas
        .iter()
        .filter_map(|replica| Some((replica, replica.2.identity.as_ref()?)))
        .collect();
    let Some(version) = identified.iter().map(|(_, identity)| identity.version).max() else {
        return RestoreDecision { restored: None, conflicts };
    };
    let newest: Vec<_> =
        identified.iter().filter(|(_, identity)| identity.version == version).copied().collect();
    let Some(identity) =
        rank_by_frequency(newest.iter().map(|(_, identity)| identity.name.clone()))
            .first()
            .and_then(|name| newest.iter().find(|(_, identity)| identity.name == *name))
            .map(|(_, identity)| (*identity).clone())
    else {
        return RestoreDecision { restored: None, conflicts };
    };
    conflicts.extend(identity_conflicts(&identified, &identity));
    let is_removed = is_removed(replicas, version, &mut conflicts);
    let checksum = authoritative_checksum(&newest, &mut conflicts);
    let replicas = identified
        .iter()
        .map(|(replica, replica_identity)| {
            restored_replica(replica, replica_identity, version, checksum.as_ref())
        })
        .collect();
    let on_disk = || identified.iter().map(|((_, _, on_disk), _)| on_disk);
    let restored = RestoredRepository {
        id,
        name: identity.name,
        object_format: identity.object_format,
        replication_factor: identity.replication_factor,
        version,
        checksum,
        bytes: on_disk().map(|on_disk| on_disk.bytes).max().unwrap_or(0),
        repair_epoch: on_disk().map(|on_disk| on_disk.epochs.repair).max().unwrap_or(0),
        push_epoch: on_disk().map(|on_disk| on_disk.epochs.push).max().unwrap_or(0),
        removed: is_removed,
        replicas,
    };
    RestoreDecision { restored: Some(restored), conflicts }
}

/// Returns the names that a write quorum of replicas stores, each with its fileservers.
///
/// The quorums of one repository intersect. Two such names therefore suggest two repositories with
/// one ID, as after a replica was copied in by hand.
pub(super) fn names_with_quorum(replicas: &[DiskReplica]) -> BTreeMap<&str, Vec<&str>> {
    let mut fileservers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut with_quorum = BTreeMap::new();
    for (_, fileserver, on_disk) in replicas {
        let Some(identity) = &on_disk.identity else { continue };
        let holders = fileservers.entry(&identity.name).or_default();
        holders.push(fileserver);
        if holders.len() >= quorum(identity.replication_factor) as usize {
            with_quorum.insert(identity.name.as_str(), holders.clone());
        }
    }
    with_quorum
}

/// Whether the newest marker records a removal. A later push overrides it: the undelete's marker
/// may have been lost.
fn is_removed(replicas: &[DiskReplica], version: i64, conflicts: &mut Vec<String>) -> bool {
    let newest = replicas
        .iter()
        .filter_map(|(_, _, on_disk)| on_disk.removal)
        .max_by_key(|marker| marker.changed_at);
    let Some(removal) = newest.filter(|marker| marker.removed) else { return false };
    let removed = version <= removal.version;
    let note = if removed {
        "was removed and stays removed; `trued repo undelete` restores it"
    } else {
        "is marked as removed but has a later push, so it is restored as live"
    };
    conflicts.push(note.to_owned());
    removed
}

fn restored_replica(
    replica: &DiskReplica,
    replica_identity: &ReplicaIdentity,
    version: i64,
    authoritative_checksum: Option<&Checksum>,
) -> RestoredReplica {
    let (fileserver_id, _, on_disk) = replica;
    let in_sync = replica_identity.version == version
        && on_disk.checksum.is_some()
        && on_disk.checksum.as_ref() == authoritative_checksum;
    RestoredReplica {
        fileserver_id: *fileserver_id,
        version: replica_identity.version,
        checksum: on_disk.checksum,
        in_sync,
        bytes: on_disk.bytes,
    }
}

/// Returns the most common checksum of the newest version, or `None` on a tie or if none is
/// readable.
fn authoritative_checksum(
    newest: &[(&DiskReplica, &ReplicaIdentity)],
    conflicts: &mut Vec<String>,
) -> Option<Checksum> {
    for ((_, name, on_disk), _) in
        newest.iter().filter(|((_, _, on_disk), _)| on_disk.checksum.is_none())
    {
        let cause = on_disk.problem.as_deref().unwrap_or("its refs cannot be read");
        conflicts.push(format!("{name} is corrupt: {cause}"));
    }
    let sums = newest.iter().filter_map(|((_, _, on_disk), _)| on_disk.checksum);
    let ranked = rank_by_frequency(sums.map(|sum| (sum.key, sum.sum)));
    if ranked.is_empty() {
        return None;
    }
    let count = |candidate: &(i64, [u8; 32])| {
        let same = |on_disk: &StoredReplica| {
            on_disk.checksum.is_some_and(|sum| (sum.key, sum.sum) == *candidate)
        };
        newest.iter().filter(|((_, _, on_disk), _)| same(on_disk)).count()
    };
    match ranked.as_slice() {
        [first, second, ..] if count(first) == count(second) => {
            conflicts.push("replica checksums are tied; an operator must choose".to_owned());
            None
        }
        [(key, sum), rest @ ..] => {
            if !rest.is_empty() {
                conflicts.push(
                    "replicas of the same version differ; the most common checksum is \
                         authoritative"
                        .to_owned(),
                );
            }
            Some(Checksum { key: *key, sum: *sum })
        }
        [] => None,
    }
}

fn identity_conflicts(
    identified: &[(&DiskReplica, &ReplicaIdentity)],
    chosen: &ReplicaIdentity,
) -> Vec<String> {
    let mut conflicts = Vec::new();
    for ((_, fileserver, _), replica_identity) in identified {
        if replica_identity.version != chosen.version {
            let (actual, newest) = (replica_identity.version, chosen.version);
            conflicts.push(format!("{fileserver} has version {actual}, the newest is {newest}"));
        }
        if replica_identity.name != chosen.name {
            conflicts.push(format!(
                "{fileserver} has the name {}, others have {}",
                replica_identity.name, chosen.name
            ));
        }
        if replica_identity.object_format != chosen.object_format {
            conflicts.push(format!(
                "{fileserver} uses object format {}",
                replica_identity.object_format
            ));
        }
    }
    conflicts
}

/// Returns the distinct values by descending frequency, with ties in ascending order.
fn rank_by_frequency<T: Ord + Clone>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    let mut ranked: Vec<_> = counts.into_iter().collect();
    ranked.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    ranked.into_iter().map(|(value, _)| value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::contents::{EpochsResponse, RemovalMarker};
    use trued_model::fleet::ObjectFormat;

    const ID: RepositoryId = RepositoryId(9);

    fn replica(fileserver: i64, name: &str, version: i64, sum: Option<u8>) -> DiskReplica {
        let identity = ReplicaIdentity {
            repository: ID,
            name: name.to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor: 3,
            version,
        };
        let on_disk = StoredReplica {
            repository: ID,
            identity: Some(identity),
            checksum: sum.map(|byte| Checksum { key: 1, sum: [byte; 32] }),
            problem: None,
            bytes: 10 * fileserver,
            epochs: EpochsResponse { repair: fileserver, push: 7 - fileserver },
            removal: None,
        };
        (FileserverId(fileserver), format!("fs-{fileserver}"), on_disk)
    }

    fn in_sync(decision: &RestoreDecision) -> Vec<i64> {
        let replicas = &decision.restored.as_ref().unwrap().replicas;
        replicas
            .iter()
            .filter(|replica| replica.in_sync)
            .map(|replica| replica.fileserver_id.0)
            .collect()
    }

    #[test]
    fn matching_replicas_restore_with_highest_epochs() {
        let decision = decide(ID, &[replica(1, "a", 4, Some(1)), replica(2, "a", 4, Some(1))]);
        assert!(decision.conflicts.is_empty(), "{:?}", decision.conflicts);
        let restored = decision.restored.clone().unwrap();
        assert_eq!(
            (restored.name.as_str(), restored.version, restored.bytes, restored.replication_factor),
            ("a", 4, 20, 3)
        );
        assert_eq!((restored.repair_epoch, restored.push_epoch), (2, 6));
        assert_eq!(in_sync(&decision), [1, 2]);
    }

    #[test]
    fn highest_version_wins_over_majority() {
        let replicas = [
            replica(1, "old", 3, Some(1)),
            replica(2, "old", 3, Some(1)),
            replica(3, "new", 4, Some(2)),
        ];
        let decision = decide(ID, &replicas);
        assert_eq!(in_sync(&decision), [3]);
        assert_eq!(decision.restored.unwrap().name, "new");
        assert_eq!(
            decision.conflicts.len(),
            4,
            "two versions, two names: {:?}",
            decision.conflicts
        );
    }

    #[test]
    fn older_version_with_same_checksum_is_out_of_sync() {
        let decision = decide(ID, &[replica(1, "a", 3, Some(1)), replica(2, "a", 4, Some(1))]);
        assert_eq!(in_sync(&decision), [2]);
    }

    #[test]
    fn majority_checksum_wins_and_tie_is_unresolved() {
        let three =
            [replica(1, "a", 4, Some(1)), replica(2, "a", 4, Some(2)), replica(3, "a", 4, Some(1))];
        let decision = decide(ID, &three);
        assert_eq!(in_sync(&decision), [1, 3]);
        assert_eq!(decision.conflicts.len(), 1);
        let decision = decide(ID, &three[..2]);
        assert!(in_sync(&decision).is_empty() && decision.restored.unwrap().checksum.is_none());
        assert!(decision.conflicts[0].contains("an operator must choose"));
    }

    #[test]
    fn reports_corrupt_and_unidentified_replicas() {
        let mut unidentified = replica(2, "a", 4, Some(1));
        unidentified.2.identity = None;
        let decision = decide(ID, &[replica(1, "a", 4, None), unidentified.clone()]);
        assert_eq!(decision.conflicts.len(), 2, "{:?}", decision.conflicts);
        assert_eq!(decision.restored.unwrap().replicas.len(), 1);
        assert_eq!(decide(ID, &[unidentified]).restored, None);
    }

    #[test]
    fn newest_removal_marker_wins_unless_a_push_followed() {
        let mut replicas = [1, 2, 3].map(|fileserver| replica(fileserver, "a", 4, Some(1)));
        let mut mark = |index: usize, removed, changed_at, version| {
            replicas[index].2.removal = Some(RemovalMarker { removed, changed_at, version });
            decide(ID, &replicas).restored.unwrap().removed
        };
        assert!(!mark(0, true, 10, 3), "version 4 was pushed later");
        assert!(mark(1, true, 20, 4), "one marker is enough");
        assert!(!mark(2, false, 30, 4), "undeleted");
    }
}
