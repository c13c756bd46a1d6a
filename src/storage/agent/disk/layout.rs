//! Directory layout under an agent's root. Paths are built only from IDs, never from client input.
//!
//! ```text
//! ROOT/fleet.json                       fleet, fileserver, root ID and format
//! ROOT/agent.lock                       locked (flock) by the running agent
//! ROOT/trusted-keys.json                trusted components, as last sent by the controller
//! ROOT/policy.json                      the fleet description, for rebuilding the database
//! ROOT/revocations.jsonl                signed revocations, for a database that has lost them
//! ROOT/corrupt-files.json               shared files that were found corrupt
//! ROOT/lfs-counts.json                  how many LFS objects each replica had
//! ROOT/repositories/ab/cd/<id>.git      replica; ab and cd are the ID's two low bytes in hex
//! ROOT/repositories/ab/cd/<id>.json     identity, for rebuilding the database from disk
//! ROOT/repositories/ab/cd/<id>.seen     fingerprint after the agent's last write
//! ROOT/repositories/ab/cd/<id>.lock     locked (flock) by writers and their git processes
//! ROOT/repositories/ab/cd/<id>.record   the repository's signed record, for a rebuild
//! ROOT/lfs/ab/cd/<id>/<oid>             LFS object of that replica, or of a quarantined one
//! ROOT/lfs/ab/cd/<id>/<oid>.crc         checksums of its blocks, if it has several
//! ROOT/lfs/ab/cd/<id>/<oid>.purged      marker of a purged object
//! ROOT/bases/<base>/                    cached base: links that forks share, and their record
//! ROOT/bases/<base>/top-ups/<hash>/     cached pack of what a set of tips adds to that base
//! ROOT/staging/base-<number>            entry of that cache while it is added or removed
//! ROOT/staging/<id>-fork.git            running fork
//! ROOT/staging/<id>-copy.git            running or resumable transfer
//! ROOT/staging/<id>-base-copy.git       the base that such a transfer is downloading
//! ROOT/staging/<id>-backup-copy.git     packs of a backup, until a salvage has used them
//! ROOT/staging/<id>-<ingest>-push       objects of a push that is not yet prepared
//! ROOT/staging/merge-<random>           objects of a merge that the content API is building
//! ROOT/staging/archive-<random>         repository without refs, for an archive of that API
//! ROOT/staging/lfs-<random>             LFS object that is being received
//! ROOT/quarantine/<id>-<time>.git       quarantined replica; a .json file records the reason
//! ROOT/journal/ab/cd/<id>.json          highest epochs and fence
//! ROOT/journal/ab/cd/<id>.draft         the same file, until its creation is durable
//! ROOT/journal/highest.json             highest epochs across all repositories
//! ROOT/journal/highest-repository       highest repository ID ever stored
//! ROOT/journal/spare                    space reserved for epochs on a full disk
//! ROOT/journal/pushes/<id>.json         prepared push, until it is finished; a link to <id>.lock
//! ROOT/journal/overwritten/<day>/       refs that resyncs overwrote
//! ROOT/log/operations.jsonl             operation log; older files end in .1 to .3
//! ROOT/ballast/                         space held back for deletions on a full disk
//! ROOT/self-test/                       scratch files of the self-test
//! ```

use std::path::{Path, PathBuf};
use trued_model::base::BaseId;
use trued_model::id::RepositoryId;

/// Builds the paths under an agent's root directory.
#[derive(Debug, Clone)]
pub struct RootLayout {
    root: PathBuf,
}

impl RootLayout {
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The file that identifies the root's owner.
    pub fn fleet_file(&self) -> PathBuf {
        self.root.join("fleet.json")
    }

    /// The file that the running agent locks.
    pub fn root_lock(&self) -> PathBuf {
        self.root.join("agent.lock")
    }

    /// The file that lists the trusted components.
    pub fn trusted_keys_file(&self) -> PathBuf {
        self.root.join("trusted-keys.json")
    }

    /// The file that holds a copy of the fleet description.
    pub fn description_file(&self) -> PathBuf {
        self.root.join("policy.json")
    }

    /// The log of revocations.
    pub fn revocations_file(&self) -> PathBuf {
        self.root.join("revocations.jsonl")
    }

    /// The file that lists the shared files that were found corrupt.
    pub fn corrupt_files(&self) -> PathBuf {
        self.root.join("corrupt-files.json")
    }

    /// The directory that contains all replicas.
    pub fn repositories(&self) -> PathBuf {
        self.root.join("repositories")
    }

    /// The directory of the shards whose repositories have this [`shard_group`].
    pub(crate) fn shard_group(&self, group: u8) -> PathBuf {
        self.repositories().join(format!("{group:02x}"))
    }

    /// The directory for incomplete transfers, imports and pushes.
    pub fn staging(&self) -> PathBuf {
        self.root.join("staging")
    }

    /// The directory of the base cache.
    pub fn bases(&self) -> PathBuf {
        self.root.join("bases")
    }

    /// The cache entry of a base.
    pub fn base(&self, id: BaseId) -> PathBuf {
        self.bases().join(id.to_string())
    }

    pub fn quarantine(&self) -> PathBuf {
        self.root.join("quarantine")
    }

    /// The directory for epochs and fences.
    pub fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    /// The directory for the refs that resyncs overwrote, with one subdirectory per day.
    pub fn ref_backups(&self) -> PathBuf {
        self.journal().join("overwritten")
    }

    pub fn log(&self) -> PathBuf {
        self.root.join("log")
    }

    /// The directory of the files that hold space back for a full disk.
    pub fn ballast(&self) -> PathBuf {
        self.root.join("ballast")
    }

    /// The directory that the self-test writes to.
    pub fn self_test(&self) -> PathBuf {
        self.root.join("self-test")
    }

    /// The Git directory of a replica.
    pub fn repository(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.repositories(), id, "git")
    }

    /// The file with each replica's number of LFS objects.
    pub fn lfs_counts(&self) -> PathBuf {
        self.root.join("lfs-counts.json")
    }

    /// The directory that contains all LFS objects.
    pub fn lfs(&self) -> PathBuf {
        self.root.join("lfs")
    }

    /// The directory of a repository's LFS objects.
    pub fn lfs_objects(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.lfs(), id, "lfs").with_extension("")
    }

    pub fn identity(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.repositories(), id, "json")
    }

    pub fn record(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.repositories(), id, "record")
    }

    /// The file that stores a replica's fingerprint after the agent's last write.
    pub fn fingerprint_file(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.repositories(), id, "seen")
    }

    pub fn lock(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.repositories(), id, "lock")
    }

    /// The file that stores the highest epochs across all repositories.
    pub fn highest_epochs(&self) -> PathBuf {
        self.journal().join("highest.json")
    }

    /// The file with the highest repository ID ever stored.
    pub fn highest_repository(&self) -> PathBuf {
        self.journal().join("highest-repository")
    }

    /// The spare file used to write epochs on a full disk.
    pub fn spare_epochs(&self) -> PathBuf {
        self.journal().join("spare")
    }

    /// The directory for records of prepared pushes.
    pub fn prepared_pushes(&self) -> PathBuf {
        self.journal().join("pushes")
    }

    /// The record of a repository's prepared push.
    pub fn prepared_push(&self, id: RepositoryId) -> PathBuf {
        self.prepared_pushes().join(format!("{id}.json"))
    }

    /// The staging directory for a push's objects. `name` is generated by the agent, never by a
    /// client.
    pub fn ingest(&self, id: RepositoryId, name: &str) -> PathBuf {
        self.staging().join(format!("{id}-{name}{INGEST_SUFFIX}"))
    }

    pub fn epoch_journal(&self, id: RepositoryId) -> PathBuf {
        sharded_path(&self.journal(), id, "json")
    }
}

/// Suffix of a push's staging directory.
pub(crate) const INGEST_SUFFIX: &str = "-push";

/// Returns the upper of a repository's two directory levels.
pub(crate) const fn shard_group(id: RepositoryId) -> u8 {
    let [.., high, _] = id.0.to_be_bytes();
    high
}

/// Shards by two directory levels, which keeps directories small with millions of repositories.
fn sharded_path(directory: &Path, id: RepositoryId, extension: &str) -> PathBuf {
    let [.., high, low] = id.0.to_be_bytes();
    directory
        .join(format!("{high:02x}"))
        .join(format!("{low:02x}"))
        .join(format!("{id}.{extension}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_paths_by_two_low_bytes_of_id() {
        let layout = RootLayout::new("/r");
        assert_eq!(
            layout.repository(RepositoryId(0x01_ab_cd)),
            Path::new("/r/repositories/ab/cd/109517.git")
        );
        assert_eq!(layout.epoch_journal(RepositoryId(1)), Path::new("/r/journal/00/01/1.json"));
    }
}
