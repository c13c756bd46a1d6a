//! The repositories that a Git credential may read and write, independent of its kind.

use serde::{Deserialize, Serialize};

/// Maximum number of patterns per credential.
const MAX_PATTERNS: usize = 100;
/// Maximum length of a pattern, in bytes.
const MAX_PATTERN_LEN: usize = 255;

/// The requested level of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Access {
    /// Clone and fetch.
    Read,
    /// Push.
    Write,
}

impl Access {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// Patterns of repository names. `*` matches within one path component and `**` matches anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// Repositories that may be read.
    pub read: Vec<String>,
    /// Repositories that may be read and written.
    pub write: Vec<String>,
}

/// Why [`Permissions`] are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PermissionsError {
    /// There are no patterns or too many.
    #[error("between 1 and {MAX_PATTERNS} read or write patterns are required; ** matches all")]
    PatternCount,
    #[error(
        "{0:?} is not a valid repository pattern: use at most {MAX_PATTERN_LEN} bytes, without \
         whitespace or empty path components"
    )]
    InvalidPattern(String),
}

impl Permissions {
    /// Returns the highest access granted to the named repository.
    pub fn access_to(&self, name: &str) -> Option<Access> {
        let covers = |patterns: &[String]| {
            patterns.iter().any(|pattern| matches_glob(pattern.as_bytes(), name.as_bytes()))
        };
        if covers(&self.write) {
            Some(Access::Write)
        } else if covers(&self.read) {
            Some(Access::Read)
        } else {
            None
        }
    }

    /// Validates permissions before they are stored.
    pub fn validate(&self) -> Result<(), PermissionsError> {
        if !(1..=MAX_PATTERNS).contains(&(self.read.len() + self.write.len())) {
            return Err(PermissionsError::PatternCount);
        }
        for pattern in self.read.iter().chain(&self.write) {
            if pattern.len() > MAX_PATTERN_LEN
                || pattern.split('/').any(str::is_empty)
                || pattern.chars().any(|c| c.is_whitespace() || c.is_control())
            {
                let shown = pattern.chars().take(MAX_PATTERN_LEN).collect();
                return Err(PermissionsError::InvalidPattern(shown));
            }
        }
        Ok(())
    }
}

/// Matches a glob in which `*` excludes slashes and `**` does not. Each star costs time linear in
/// the name, so no pattern backtracks.
pub(crate) fn matches_glob(pattern: &[u8], name: &[u8]) -> bool {
    // `reached[n]` is whether the pattern so far matches the first `n` bytes of the name.
    let mut reached = vec![false; name.len() + 1];
    reached[0] = true;

    let mut rest = pattern;
    while let Some((&pattern_byte, after)) = rest.split_first() {
        let is_star = pattern_byte == b'*';
        let is_double_star = is_star && after.first() == Some(&b'*');
        rest = if is_double_star { &after[1..] } else { after };

        let mut next = vec![false; name.len() + 1];
        next[0] = is_star && reached[0];
        for (index, &byte) in name.iter().enumerate() {
            next[index + 1] = if is_star {
                // A star matches nothing, or extends its match by this byte.
                reached[index + 1] || (next[index] && (is_double_star || byte != b'/'))
            } else {
                reached[index] && byte == pattern_byte
            };
        }
        reached = next;
    }
    reached[name.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn is_match(pattern: &str, name: &str) -> bool {
        matches_glob(pattern.as_bytes(), name.as_bytes())
    }

    #[test]
    fn single_star_stays_within_path_component() {
        for (pattern, name) in [
            ("**", "a/b/c"),
            ("*", "a"),
            ("team/*", "team/x"),
            ("team/**", "team/x/y"),
            ("a*c", "abc"),
            ("a", "a"),
        ] {
            assert!(is_match(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [
            ("*", "a/b"),
            ("team/*", "team/x/y"),
            ("team/*", "teams/x"),
            ("a", "ab"),
            ("", "a"),
            ("a*", "ba"),
        ] {
            assert!(!is_match(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn write_includes_read_and_takes_precedence() {
        let permissions = Permissions { read: vec!["*/a".into()], write: vec!["team/*".into()] };
        assert_eq!(permissions.access_to("team/a"), Some(Access::Write));
        assert_eq!(permissions.access_to("other/a"), Some(Access::Read));
        assert_eq!(permissions.access_to("other/b"), None);
    }

    #[test]
    fn rejects_missing_excessive_and_malformed_patterns() {
        let validate = |write: Vec<String>| Permissions { read: Vec::new(), write }.validate();
        assert_eq!(validate(vec!["team/**".into(); MAX_PATTERNS]), Ok(()));
        for count in [0, MAX_PATTERNS + 1] {
            assert_eq!(validate(vec!["a".into(); count]), Err(PermissionsError::PatternCount));
        }
        for pattern in ["", "team/", "/a", "a b", "a\0", &"a".repeat(MAX_PATTERN_LEN + 1)] {
            assert!(validate(vec![pattern.into()]).is_err(), "{pattern:?}");
        }
    }

    proptest! {
        #[test]
        fn name_matches_itself_and_double_star(name in "[a-c/]{0,12}", extra in "[a-c/]{0,4}") {
            prop_assert!(is_match(&name, &name) && is_match("**", &name));
            let suffixed = format!("{name}{extra}");
            prop_assert_eq!(is_match(&format!("{name}*"), &suffixed), !extra.contains('/'));
        }
    }
}
