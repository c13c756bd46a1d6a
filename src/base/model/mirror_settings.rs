//! The settings of a pull mirror, as the database and a repository's record store them.

use std::borrow::Borrow;

use serde::{Deserialize, Serialize};

use crate::recovery_key::Sealed;
use crate::sql::EngineRow;
use crate::{Millis, refname};

/// What an operator decides for a mirror, or for all mirrors of a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSettings {
    /// Upstream URL, without credentials.
    pub url: String,
    pub refs: RefPatterns,
    /// Time between scheduled pulls.
    pub interval_ms: Millis,
    /// How old the last pull may be before a read waits for another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<Millis>,
    /// Whether pulls obey the branch rules against rewriting and deletion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// `None` for an upstream that needs none, or that has those of its prefix.
    pub credentials: Option<Sealed>,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for MirrorSettings {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        Ok(Self {
            url: row.read("url")?,
            refs: row.read("refs")?,
            interval_ms: row.read("interval_ms")?,
            max_staleness_ms: row.read("max_staleness_ms")?,
            protected: row.read("protected")?,
            credentials: row.read("credentials")?,
        })
    }
}

/// The patterns of a mirror's refs. Stored with spaces between them, which no ref name contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefPatterns(String);

impl RefPatterns {
    const SEPARATOR: &str = " ";

    /// Each pattern must satisfy [`is_valid_pattern`].
    pub fn new(patterns: &[impl Borrow<str>]) -> Self {
        Self(patterns.join(Self::SEPARATOR))
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.split(Self::SEPARATOR)
    }

    /// Returns whether any pattern matches a ref.
    pub fn matches(&self, name: &[u8]) -> bool {
        self.iter().any(|pattern| matches_pattern(pattern, name))
    }

    /// Returns the stored form.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for RefPatterns {
    fn default() -> Self {
        Self::new(&["refs/heads/*", "refs/tags/*"])
    }
}

crate::column_type!(RefPatterns as String {
    encode: |patterns| patterns.0.clone(),
    decode: |stored| Ok(Self(stored)),
});

/// Returns whether `pattern` is a full ref name with at most one `*`.
pub fn is_valid_pattern(pattern: &str) -> bool {
    refname::is_valid_ref(pattern.replacen('*', "x", 1).as_bytes())
}

/// Returns whether a ref matches a pattern. As in a refspec, `*` also matches slashes.
pub fn matches_pattern(pattern: &str, name: &[u8]) -> bool {
    match pattern.split_once('*') {
        Some((prefix, suffix)) => name
            .strip_prefix(prefix.as_bytes())
            .is_some_and(|rest| rest.ends_with(suffix.as_bytes())),
        None => name == pattern.as_bytes(),
    }
}
