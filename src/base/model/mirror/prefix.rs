//! A prefix of names whose repositories are mirrored on their first read.

use serde::{Deserialize, Serialize};

use super::MirrorSettings;
use crate::fleet::is_repository_name;
use crate::sql::EngineRow;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirroredPrefix {
    /// In lower case. Empty, or ends with a slash.
    pub prefix: String,
    /// Their `url` replaces the prefix, and ends with a slash or a colon.
    pub settings: MirrorSettings,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for MirroredPrefix {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        Ok(Self { prefix: row.read("prefix")?, settings: MirrorSettings::from_row(row)? })
    }
}

impl MirroredPrefix {
    /// Returns the prefix that `OWNER/*` or `*` stands for, or `None` for any other name.
    pub fn parse(pattern: &str) -> Option<String> {
        let prefix = pattern.strip_suffix('*')?.trim_end_matches('*').to_ascii_lowercase();
        let is_valid = prefix.is_empty() || prefix.strip_suffix('/').is_some_and(is_plain);
        is_valid.then_some(prefix)
    }

    pub fn pattern(&self) -> String {
        format!("{}*", self.prefix)
    }

    /// Returns the upstream of a name, if that may be mirrored. The URL lies below the prefix's,
    /// however a server decodes it, so no name leads the credentials elsewhere.
    pub fn url_of(&self, name: &str) -> Option<String> {
        let rest = name.strip_prefix(&self.prefix)?;
        (is_plain(rest) && is_repository_name(name))
            .then(|| format!("{}{rest}.git", self.settings.url))
    }
}

/// Whether no component means anything in a URL, in a shell or to a forge's routes.
fn is_plain(path: &str) -> bool {
    path.split('/').all(|component| {
        component.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-'))
            && !matches!(component, "" | "." | ".." | "-")
            && component.strip_suffix(".git").is_none()
    }) && !path.starts_with('-')
}

/// Splits an upstream's URL into its host, with any port, and its path without a leading slash.
pub fn split_url(url: &str) -> (&str, &str) {
    let (authority, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/'),
        None => url.rsplit_once(':'),
    }
    .unwrap_or((url, ""));
    (authority.rsplit('@').next().unwrap_or_default(), path.trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Millis;
    use crate::mirror::RefPatterns;

    fn acme() -> MirroredPrefix {
        let settings = MirrorSettings {
            url: "https://forge/acme/".to_owned(),
            refs: RefPatterns::default(),
            interval_ms: Millis::default(),
            max_staleness_ms: None,
            protected: false,
            credentials: None,
        };
        MirroredPrefix { prefix: "acme/".to_owned(), settings }
    }

    #[test]
    fn only_whole_directories_are_prefixes() {
        for (pattern, prefix) in [("Acme/*", "acme/"), ("a/b/**", "a/b/"), ("*", "")] {
            assert_eq!(MirroredPrefix::parse(pattern).as_deref(), Some(prefix));
        }
        for pattern in ["acme", "acme*", "*/a", "*/*", "../*", "/*"] {
            assert_eq!(MirroredPrefix::parse(pattern), None, "{pattern}");
        }
        assert_eq!(acme().url_of("acme/a/.b").unwrap(), "https://forge/acme/a/.b.git");
        assert_eq!(split_url("git@forge:a/b.git"), ("forge", "a/b.git"));
        assert_eq!(split_url("ssh://git@forge:22/a/b"), ("forge:22", "a/b"));
    }

    proptest! {
        #[test]
        fn no_name_leaves_the_prefix(rest in r"(a|A|\.|\.\.|/|%2e|\?|#|@|:|;|\\|-| |\.git){0,6}") {
            if let Some(url) = acme().url_of(&format!("acme/{rest}")) {
                let path = url.strip_prefix("https://forge/acme/").unwrap();
                prop_assert!(!path.contains(['%', '?', '#', '@', ':', ';', '\\', ' ', 'A']));
                prop_assert!(path.split('/').all(|part| !matches!(part, "" | "." | "..")));
            }
        }
    }
}
