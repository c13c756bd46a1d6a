//! The repositories that a Git credential may read and write, independent of its kind.

use serde::{Deserialize, Serialize};

/// User name of anonymous Git clients. Credentials may not use it.
pub const ANONYMOUS_USER: &str = "anonymous";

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
    /// Create, rename, delete and purge repositories through the content API.
    Admin,
}

impl Access {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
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
    /// Repositories that may also be created and deleted. Always empty for SSH.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin: Vec<String>,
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
        if covers(&self.admin) {
            Some(Access::Admin)
        } else if covers(&self.write) {
            Some(Access::Write)
        } else if covers(&self.read) {
            Some(Access::Read)
        } else {
            None
        }
    }

    /// Returns the patterns of every level, each of which permits reading.
    pub fn patterns(&self) -> impl Iterator<Item = &String> {
        self.read.iter().chain(&self.write).chain(&self.admin)
    }

    /// Validates permissions before they are stored.
    pub fn validate(&self) -> Result<(), PermissionsError> {
        if !(1..=MAX_PATTERNS).contains(&self.patterns().count()) {
            return Err(PermissionsError::PatternCount);
        }
        for pattern in self.patterns() {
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
pub fn matches_glob(pattern: &[u8], name: &[u8]) -> bool {
    let Some(first_star) = pattern.iter().position(|byte| *byte == b'*') else {
        return pattern == name;
    };
    let (prefix, mut rest) = pattern.split_at(first_star);
    let Some(name) = name.strip_prefix(prefix) else { return false };

    // `reached[n]` is whether the pattern so far matches the first `n` bytes of the name.
    let mut on_stack = [false; 256];
    let mut on_heap = Vec::new();
    let reached = if name.len() < on_stack.len() {
        &mut on_stack[..=name.len()]
    } else {
        on_heap.resize(name.len() + 1, false);
        on_heap.as_mut_slice()
    };
    reached[0] = true;

    while let Some((&pattern_byte, after)) = rest.split_first() {
        let is_star = pattern_byte == b'*';
        let is_double_star = is_star && after.first() == Some(&b'*');
        rest = if is_double_star { &after[1..] } else { after };

        if is_star {
            // A star matches nothing, or extends its match by this byte.
            for (index, &byte) in name.iter().enumerate() {
                reached[index + 1] |= reached[index] && (is_double_star || byte != b'/');
            }
        } else {
            for (index, &byte) in name.iter().enumerate().rev() {
                reached[index + 1] = reached[index] && byte == pattern_byte;
            }
            reached[0] = false;
        }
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
            ("**/b*c", format!("{}/bxc", "a/".repeat(200)).as_str()),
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
        let permissions = Permissions {
            read: vec!["*/a".into()],
            write: vec!["team/*".into()],
            admin: vec!["team/own".into()],
        };
        assert_eq!(permissions.access_to("team/own"), Some(Access::Admin));
        assert_eq!(permissions.access_to("team/a"), Some(Access::Write));
        assert_eq!(permissions.access_to("other/a"), Some(Access::Read));
        assert_eq!(permissions.access_to("other/b"), None);
    }

    #[test]
    fn rejects_missing_excessive_and_malformed_patterns() {
        let validate = |write| Permissions { write, ..Permissions::default() }.validate();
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
