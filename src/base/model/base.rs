//! Bases: the immutable packs that forks share through hard links.
//!
//! A base holds exactly the objects that its tips reach. Its ID names that set of objects, not
//! bytes: two fileservers may hold different files for one ID, and either serves.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ByteSize;
use crate::id::RepositoryId;
use crate::object_format::ObjectFormat;

/// The most tips that a base has.
pub const MAX_TIPS: usize = 1_000;

/// A hash of a [`BaseSpec`] and an object format, written as 32 lower-case hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BaseId([u8; 16]);

crate::column_type!(BaseId as String {
    encode: |id| String::from(*id),
    decode: |text| Ok(text.parse::<BaseId>()?),
});

/// The error of parsing a [`BaseId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a base ID must be 32 lower-case hexadecimal digits")]
pub struct InvalidBaseId;

impl fmt::Display for BaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl FromStr for BaseId {
    type Err = InvalidBaseId;

    fn from_str(text: &str) -> Result<Self, InvalidBaseId> {
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_hex(text, 32));
        number.map(|number| Self(number.to_be_bytes())).ok_or(InvalidBaseId)
    }
}

impl From<BaseId> for String {
    fn from(id: BaseId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for BaseId {
    type Error = InvalidBaseId;

    fn try_from(text: String) -> Result<Self, InvalidBaseId> {
        text.parse()
    }
}

/// What a base holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseSpec {
    /// The repository that the base was first built from. It keeps unrelated repositories with
    /// equal histories from sharing.
    pub family: RepositoryId,
    /// Object IDs, sorted and unique. Only the base that was a main pack has other than commits.
    pub tips: Vec<String>,
}

impl BaseSpec {
    /// Takes the first [`MAX_TIPS`] distinct `objects`. Returns `None` if there are none.
    pub fn new(family: RepositoryId, objects: impl IntoIterator<Item = String>) -> Option<Self> {
        let mut tips = BTreeSet::new();
        for object in objects {
            tips.insert(object);
            if tips.len() == MAX_TIPS {
                break;
            }
        }
        (!tips.is_empty()).then(|| Self { family, tips: tips.into_iter().collect() })
    }

    pub fn id(&self, format: ObjectFormat) -> BaseId {
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{} {}\n", format.as_str(), self.family).as_bytes());
        for tip in &self.tips {
            hasher.update(tip.as_bytes());
            hasher.update(b"\n");
        }
        let mut id = [0; 16];
        hasher.finalize_xof().fill(&mut id);
        BaseId(id)
    }

    /// Whether the tips are 1 to [`MAX_TIPS`] sorted, unique object IDs. Check this before passing
    /// tips from another process to git.
    pub fn is_valid(&self, format: ObjectFormat) -> bool {
        (1..=MAX_TIPS).contains(&self.tips.len())
            && self.tips.is_sorted_by(|left, right| left < right)
            && self.tips.iter().all(|tip| is_hex(tip, format.hex_len()))
    }
}

/// The base that a replica links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBase {
    pub id: BaseId,
    /// The size of the linked files.
    pub bytes: ByteSize,
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(family: i64, tips: impl IntoIterator<Item = usize>) -> BaseSpec {
        let commits = tips.into_iter().map(|number| format!("{number:040x}"));
        BaseSpec::new(RepositoryId(family), commits).unwrap()
    }

    #[test]
    fn id_depends_on_format_family_and_the_set_of_tips() {
        let id = spec(1, [1, 2]).id(ObjectFormat::Sha1);
        assert_eq!(id, spec(1, [2, 1, 2]).id(ObjectFormat::Sha1));
        assert_ne!(id, spec(1, [1, 2]).id(ObjectFormat::Sha256));
        assert_ne!(id, spec(2, [1, 2]).id(ObjectFormat::Sha1));
        assert_ne!(id, spec(1, [1]).id(ObjectFormat::Sha1));
    }

    #[test]
    fn only_the_canonical_text_is_an_id() {
        let id = spec(1, [1]).id(ObjectFormat::Sha1);
        assert_eq!(id.to_string().parse::<BaseId>(), Ok(id));
        assert_eq!(serde_json::to_string(&id).unwrap(), format!("\"{id}\""));
        for bad in ["A".repeat(32), "a".repeat(31), format!("+{:031}", 1), "..".to_owned()] {
            assert_eq!(bad.parse::<BaseId>(), Err(InvalidBaseId), "{bad}");
        }
    }

    #[test]
    fn keeps_the_first_tips_and_rejects_malformed_ones() {
        let mut many = spec(1, (0..=MAX_TIPS).rev());
        assert_eq!(many, spec(1, 1..=MAX_TIPS));
        assert!(many.is_valid(ObjectFormat::Sha1) && !many.is_valid(ObjectFormat::Sha256));
        many.tips.reverse();
        assert!(!many.is_valid(ObjectFormat::Sha1));
        many.tips = vec!["--all".to_owned()];
        assert!(!many.is_valid(ObjectFormat::Sha1));
    }
}
