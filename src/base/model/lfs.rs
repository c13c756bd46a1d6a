//! Git LFS objects, their state, and where a fleet stores them.

use crate::digest::{Digest, Sha256Hash};
use crate::{ByteSize, keyword_enum};
use serde::{Deserialize, Serialize};

/// The ID of an LFS object, which is the SHA-256 hash of its content.
pub type LfsOid = Sha256Hash;

/// An LFS object, as a pointer file or the batch API describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LfsObject {
    pub oid: LfsOid,
    pub size: ByteSize,
}

impl LfsObject {
    /// Returns the digest that the content must have.
    pub const fn digest(&self) -> Digest {
        Digest { sha256: self.oid, size: self.size }
    }
}

keyword_enum!(
    /// What is known about an LFS object.
    LfsState, "LFS object state" {
        /// The external store has it, or at least one replica.
        Intact = "intact",
        /// The LFS store lacks it. The backup has not been tried yet.
        Missing = "missing",
        /// Its stored content is wrong. The backup has not been tried yet.
        Corrupt = "corrupt",
        /// It is missing or corrupt, and no backup has an intact copy.
        Lost = "lost",
        /// An operator has purged it, but a store may still have a copy.
        Purging = "purging",
        /// An operator has purged it, and all copies are deleted.
        Purged = "purged",
    }
);

impl LfsState {
    /// Returns whether the object should exist, but the LFS store has no intact copy.
    pub const fn is_damaged(self) -> bool {
        matches!(self, Self::Missing | Self::Corrupt | Self::Lost)
    }

    /// Returns whether the object must never be stored or served again.
    pub const fn is_purged(self) -> bool {
        matches!(self, Self::Purging | Self::Purged)
    }
}

/// Where a fleet stores its LFS objects. The database records the choice for all processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreChoice {
    Off,
    /// One copy, in the store with this URL.
    External(String),
    /// With the replicas, except for the objects that are still in the external store `from`.
    Moving {
        from: String,
    },
    /// With the replicas. A process may still name the `former` store in `lfs.url`.
    Fileservers {
        former: Option<String>,
    },
}

impl StoreChoice {
    /// Returns the URL of the external store that has objects, if there is one.
    pub fn external(&self) -> Option<&str> {
        match self {
            Self::External(url) | Self::Moving { from: url } => Some(url),
            Self::Off | Self::Fileservers { .. } => None,
        }
    }

    /// Checks that a process whose `lfs.url` is `configured` would use the chosen store.
    ///
    /// # Errors
    /// Says how to change the process's settings.
    pub fn check(&self, configured: Option<&str>) -> Result<(), String> {
        match (self, configured) {
            (Self::Off | Self::Fileservers { .. }, None) => Ok(()),
            (
                Self::External(chosen)
                | Self::Moving { from: chosen }
                | Self::Fileservers { former: Some(chosen) },
                Some(url),
            ) if chosen == url => Ok(()),
            (Self::External(chosen) | Self::Moving { from: chosen }, _) => Err(format!(
                "the fleet has LFS objects in {chosen}, but lfs.url is {}; set lfs.url to that store",
                configured.unwrap_or("not set")
            )),
            (Self::Off, Some(url)) => Err(format!(
                "the fleet has LFS off, but lfs.url is {url}; unset lfs.url, or set it on the \
                 controllers too"
            )),
            (Self::Fileservers { .. }, Some(url)) => Err(format!(
                "the fleet stores LFS objects on its fileservers, but lfs.url is {url}; unset lfs.url"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_agrees_only_if_it_can_reach_every_object() {
        let url = || "/a".to_owned();
        for (choice, agrees) in [
            (StoreChoice::Off, [true, false, false]),
            (StoreChoice::External(url()), [false, true, false]),
            (StoreChoice::Moving { from: url() }, [false, true, false]),
            (StoreChoice::Fileservers { former: Some(url()) }, [true, true, false]),
            (StoreChoice::Fileservers { former: None }, [true, false, false]),
        ] {
            let found = [None, Some("/a"), Some("/b")].map(|url| choice.check(url).is_ok());
            assert_eq!(found, agrees, "{choice:?}");
        }
    }
}
