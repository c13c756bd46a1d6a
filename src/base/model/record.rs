//! The record of a repository: what the database knows about it and its Git data does not show.
//!
//! A signed copy is stored next to each replica and in the backup store, so that it survives the
//! loss of the database.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::fleet::MAX_REPLICATION_FACTOR;
use crate::id::RepositoryId;
use crate::labels::Labels;
use crate::mirror_settings::MirrorSettings;

/// Why a repository whose record was lost only serves reads.
pub const UNRECORDED_REFUSAL: &str = "the repository's labels and settings are unknown because \
    the database has lost them: try again; if this lasts, an admin must run \
    `trued inventory rebuild`";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryRecord {
    pub repository: RepositoryId,
    /// The time of the last change if possible, so that a restored database does not reuse it.
    pub version: i64,
    /// See [`RecordLineage::ancestors`].
    #[serde(default)]
    pub ancestors: Vec<i64>,
    /// The last name, if the repository is removed.
    pub name: String,
    pub created_at: Timestamp,
    pub replication_factor: u32,
    pub labels: Labels,
    /// Each name with its generation. A name redirects to the repository with the highest one.
    pub former_names: BTreeMap<String, i64>,
    /// The repository that this one was forked from, which may be gone.
    pub parent: Option<RepositoryId>,
    /// Whether an operator chose the default branch.
    pub head_pinned: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    pub mirror: Option<RecordedMirror>,
    /// IDs of purged LFS objects.
    pub purged_lfs: BTreeSet<String>,
    /// The last request to purge unreachable Git objects.
    pub prune: Option<RecordedPrune>,
    /// The names of the fileservers that have yet to carry it out. `None` if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_prunes: Option<BTreeSet<String>>,
    /// The version of the refs at the removal, while the repository is removed.
    pub removed_at_version: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedMirror {
    #[serde(flatten)]
    pub settings: MirrorSettings,
    pub created_at: Timestamp,
    /// The reason of its hold of the kind `replaced`. A pull finds the other kinds again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPrune {
    pub requested_at: Timestamp,
    /// The version of the refs at that time, or 0 if a restore has since restarted the versions.
    pub version: i64,
}

impl RecordedPrune {
    /// Whether the refs of a backup point may reach what was purged. An earlier point with a higher
    /// version is from before the versions restarted.
    pub fn affects(self, created_at: Timestamp, version: i64) -> bool {
        version < self.version || (version > self.version && created_at < self.requested_at)
    }
}

/// The versions that a record derives from, and that it may therefore overwrite.
///
/// Comparing versions would not do: after one change, a database that was restored from a dump has
/// a higher version than the record that it lacks.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RecordLineage {
    pub version: i64,
    /// The last few versions before it, oldest first. All earlier ones are included too.
    #[serde(default)]
    pub ancestors: Vec<i64>,
}

impl RecordLineage {
    /// Returns what the text of a record claims, without checking its signature.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    pub fn includes(&self, version: i64) -> bool {
        let oldest = self.ancestors.first().copied().unwrap_or(self.version);
        version < oldest || version == self.version || self.ancestors.contains(&version)
    }
}

impl RepositoryRecord {
    pub fn lineage(&self) -> RecordLineage {
        RecordLineage { version: self.version, ancestors: self.ancestors.clone() }
    }

    /// Returns what the signature of a replica's copy is bound to.
    pub fn signed_identity(fleet: &str, repository: RepositoryId) -> String {
        format!("{fleet}/{repository}")
    }

    /// Prepares a record that an admin accepts without proof of its origin. Returns `None` if it is
    /// invalid. Drops a mirror's credentials, which could pull into a forger's repository.
    pub fn distrusted(mut self) -> Option<Self> {
        if let Some(mirror) = &mut self.mirror {
            mirror.settings.credentials = None;
        }
        let is_valid = (1..i64::MAX / 2).contains(&self.version)
            && (1..=MAX_REPLICATION_FACTOR).contains(&self.replication_factor)
            && self.labels.check().is_ok();
        is_valid.then_some(self)
    }
}

/// A record as an agent receives it. Agents have no key, and store the text unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRecord {
    pub repository: RepositoryId,
    pub text: String,
    /// The version of a forged or damaged copy, which is overwritten despite the lineage.
    pub replaces: Option<i64>,
}

/// The records that an agent did not store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutRecordsResponse {
    pub failed: Vec<RepositoryId>,
    /// The text of each stored record that the new one does not derive from.
    pub kept: BTreeMap<RepositoryId, String>,
}
