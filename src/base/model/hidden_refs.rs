//! Refs hidden from Git clients, with the semantics of git's `transfer.hideRefs`.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::refname;

/// An ordered list of ref prefixes. A leading `!` exposes a prefix again, and the last match wins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenRefs(Vec<String>);

impl HiddenRefs {
    /// No pattern may contain a space, which separates them in [`Self::to_header`].
    pub(crate) const fn new(patterns: Vec<String>) -> Self {
        Self(patterns)
    }

    /// Parses space-separated patterns, for example `refs/pull !refs/pull/1`.
    pub fn parse(text: &str) -> Self {
        Self(text.split_ascii_whitespace().map(str::to_owned).collect())
    }

    /// Returns the patterns in order. Each is one value of `transfer.hideRefs`.
    pub fn patterns(&self) -> &[String] {
        &self.0
    }

    /// Returns whether the full ref name is hidden. Prefixes match whole path components.
    pub fn hides(&self, name: &[u8]) -> bool {
        let last_match = self.0.iter().rfind(|pattern| {
            let rest = name.strip_prefix(pattern_prefix(pattern));
            matches!(rest, Some([] | [b'/', ..]))
        });
        last_match.is_some_and(|pattern| !pattern.starts_with('!'))
    }

    /// Returns the outermost ancestor of `name` below which every ref is hidden, if there is one.
    pub fn hidden_ancestor<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        refname::ancestors(name)
            .find(|ancestor| self.hides(ancestor) && !self.has_exception_below(ancestor))
    }

    fn has_exception_below(&self, ancestor: &[u8]) -> bool {
        self.0
            .iter()
            .filter(|pattern| pattern.starts_with('!'))
            .filter_map(|pattern| pattern_prefix(pattern).strip_prefix(ancestor))
            .any(|rest| rest.starts_with(b"/"))
    }

    /// Encodes the list as an ASCII header value.
    pub fn to_header(&self) -> String {
        const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
        utf8_percent_encode(&self.0.join(" "), ESCAPED).to_string()
    }

    /// Decodes the output of [`Self::to_header`].
    pub fn from_header(value: &str) -> Self {
        Self::parse(&percent_decode_str(value).decode_utf8_lossy())
    }
}

pub(crate) fn pattern_prefix(pattern: &str) -> &[u8] {
    let prefix = pattern.strip_prefix('!').unwrap_or(pattern);
    // `^` selects the name including its git namespace. Replicas have no namespaces.
    prefix.strip_prefix('^').unwrap_or(prefix).trim_end_matches('/').as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_match_whole_components_and_the_last_match_wins() {
        let hidden =
            HiddenRefs::parse("!refs/pull/2 refs/pull/ !^refs/pull/1 ^refs/keep refs/tags/*");
        for name in ["refs/pull", "refs/pull/2/head", "refs/pull/10/head", "refs/keep/a"] {
            assert!(hidden.hides(name.as_bytes()), "{name}");
        }
        for name in ["refs/pulled", "refs/pull/1/head", "refs/tags/v1", "refs/heads/main"] {
            assert!(!hidden.hides(name.as_bytes()), "{name}");
        }
    }

    #[test]
    fn hidden_ancestor_is_the_outermost_without_exceptions() {
        for (patterns, expected) in [
            ("", None),
            ("refs/pul refs/pull/1/head", None),
            ("refs/pull/1 ^refs/pull/", Some("refs/pull")),
            ("refs/pull !refs/pulled/1", Some("refs/pull")),
            ("refs !refs/heads", Some("refs/pull")),
            ("refs/pull !^refs/pull/10/", Some("refs/pull/1")),
            ("refs/pull !refs/pull/1/merge", None),
            ("refs/pull !refs/pull", None),
        ] {
            let found = HiddenRefs::parse(patterns).hidden_ancestor(b"refs/pull/1/head");
            assert_eq!(found, expected.map(str::as_bytes), "{patterns}");
        }
    }

    #[test]
    fn non_ascii_patterns_round_trip_through_the_header() {
        let hidden = HiddenRefs::parse("refs/größe !refs/%41");
        assert!(hidden.to_header().is_ascii());
        assert_eq!(HiddenRefs::from_header(&hidden.to_header()), hidden);
    }
}
