//! Refs hidden from Git clients, with the semantics of git's `transfer.hideRefs`.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// An ordered list of ref prefixes. A leading `!` exposes a prefix again, and the last match wins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HiddenRefs(Vec<String>);

impl HiddenRefs {
    /// Parses space-separated patterns, for example `refs/pull !refs/pull/1`.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self(text.split_ascii_whitespace().map(str::to_owned).collect())
    }

    /// Returns the patterns in order. Each is one value of `transfer.hideRefs`.
    #[must_use]
    pub fn patterns(&self) -> &[String] {
        &self.0
    }

    /// Returns whether the full ref name is hidden. Prefixes match whole path components.
    #[must_use]
    pub fn hides(&self, name: &[u8]) -> bool {
        let matches = |pattern: &str| {
            let prefix = pattern.strip_prefix('!').unwrap_or(pattern);
            // `^` selects the name including its git namespace. Replicas have no namespaces.
            let prefix = prefix.strip_prefix('^').unwrap_or(prefix).trim_end_matches('/');
            matches!(name.strip_prefix(prefix.as_bytes()), Some([] | [b'/', ..]))
        };
        self.0
            .iter()
            .rfind(|pattern| matches(pattern))
            .is_some_and(|pattern| !pattern.starts_with('!'))
    }

    /// Encodes the list as an ASCII header value.
    #[must_use]
    pub fn to_header(&self) -> String {
        const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
        utf8_percent_encode(&self.0.join(" "), ESCAPED).to_string()
    }

    /// Decodes the output of [`Self::to_header`].
    #[must_use]
    pub fn from_header(value: &str) -> Self {
        Self::parse(&percent_decode_str(value).decode_utf8_lossy())
    }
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
    fn non_ascii_patterns_round_trip_through_the_header() {
        let hidden = HiddenRefs::parse("refs/größe !refs/%41");
        assert!(hidden.to_header().is_ascii());
        assert_eq!(HiddenRefs::from_header(&hidden.to_header()), hidden);
    }
}
