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
use crate::recovery_key::Sealed;

/// Why a repository whose record was lost only serves reads.
pub const UNRECORDED_REFUSAL: &str = "the repository's labels and settings are unknown because \
    the database has lost them; an admin must run `trued inventory rebuild`";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryRecord {
    pub repository: RepositoryId,
    /// The highest version wins. It is the time of the last change if possible, so that a restored
    /// database does not reuse a version.
    pub version: i64,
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
    pub mirror: Option<RecordedMirror>,
    /// IDs of purged LFS objects.
    pub purged_lfs: BTreeSet<String>,
    /// The last request to purge unreachable Git objects.
    pub prune: Option<RecordedPrune>,
    /// The version of the refs at the removal, while the repository is removed.
    pub removed_at_version: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedMirror {
    pub url: String,
    /// Patterns of the mirrored refs, separated by spaces.
    pub refs: String,
    pub interval_ms: i64,
    pub created_at: Timestamp,
    pub credentials: Option<Sealed>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPrune {
    pub requested_at: Timestamp,
    /// The version of the refs at that time.
    pub version: i64,
}

impl RepositoryRecord {
    /// Returns what the signature of a replica's copy is bound to.
    pub fn signed_identity(fleet: &str, repository: RepositoryId) -> String {
        format!("{fleet}/{repository}")
    }

    /// Prepares a record that an admin accepts without proof of its origin. Returns `None` if it is
    /// invalid. Drops a mirror's credentials, which could pull into a forger's repository.
    pub fn distrusted(mut self) -> Option<Self> {
        if let Some(mirror) = &mut self.mirror {
            mirror.credentials = None;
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
    pub version: i64,
    pub text: String,
}
