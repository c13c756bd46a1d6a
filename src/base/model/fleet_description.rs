//! The fleet description: the policy in a form that outlives the database. Every fileserver and the
//! backup store keep a signed copy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::branch_rules::BranchRules;
use crate::exception::Exception;
use crate::labels::Labels;
use crate::lfs::StoreChoice;
use crate::mirror::MirroredPrefix;
use crate::recovery_key::Sealed;
use crate::revision::DefinitionFiles;

/// Number of versions that a [`Lineage`] lists one by one.
const MAX_LISTED_VERSIONS: usize = 100;

/// One version of a fleet's policy. Its signature is bound to the fleet's ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetDescription<P = FleetPolicy> {
    /// When the policy was first described in this state.
    pub version: Timestamp,
    pub policy: P,
}

/// What operators have decided for the whole fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
// A version that does not know a part of the policy must not recover a fleet without it.
#[serde(deny_unknown_fields)]
pub struct FleetPolicy {
    /// The operator's files of the revision in force. The binary supplies the built-in ones.
    pub files: DefinitionFiles,
    /// Excludes debug rules, which inject faults.
    pub exceptions: Vec<Exception>,
    pub branch_rules: BranchRules,
    /// The fileservers that are not retired, by name.
    pub fileservers: BTreeMap<String, DescribedFileserver>,
    /// The seed of the SSH host keys, once a router has created it.
    pub ssh_host_key: Option<Sealed>,
    /// Stored descriptions may lack it.
    #[serde(default)]
    pub mirrored_prefixes: Vec<MirroredPrefix>,
    /// `None` in the descriptions of releases up to 0.2.0.
    #[serde(default)]
    pub lfs_store: Option<StoreChoice>,
}

/// What placement knows about a fileserver from its operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribedFileserver {
    pub rack: String,
    pub zone: Option<String>,
    pub weight: i64,
    pub labels: Labels,
}

/// The versions that a database's policy derives from, and that it may therefore overwrite.
///
/// Comparing versions would not do: after one change, a database that was restored from an old dump
/// has a higher version than the policy that it lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    /// Every version up to this one is included.
    pub through: Timestamp,
    /// The versions that the database has created most recently, oldest first.
    pub created: Vec<Timestamp>,
}

impl Lineage {
    pub fn includes(&self, version: Timestamp) -> bool {
        version <= self.through || self.created.contains(&version)
    }

    /// Returns the database's newest version, unless a recovery has superseded it.
    pub fn current(&self) -> Option<Timestamp> {
        self.created.last().copied().filter(|version| *version > self.through)
    }

    /// Adds a version above all included ones, even if the clock was set back, and returns it.
    pub fn advance(&mut self, now: Timestamp) -> Timestamp {
        let highest = self.current().unwrap_or(self.through);
        let version = now.max(Timestamp::from_millis(highest.as_millis().saturating_add(1)));
        self.created.push(version);
        if self.created.len() > MAX_LISTED_VERSIONS {
            self.through = self.through.max(self.created.remove(0));
        }
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lineage_is_bounded_and_includes_every_version_that_it_created() {
        let mut lineage = Lineage::default();
        let jumping_clock = (0..500).map(|n| Timestamp::from_secs(n * 7 % 101));
        let versions: Vec<_> = jumping_clock.map(|now| lineage.advance(now)).collect();
        assert!(versions.is_sorted_by(|a, b| a < b));
        assert!(versions.iter().all(|version| lineage.includes(*version)));
        assert_eq!(lineage.created.len(), MAX_LISTED_VERSIONS);
    }
}
