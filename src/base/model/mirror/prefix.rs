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
    /// Where it was before it moved. An authorizer that names one of these follows the move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_urls: Vec<String>,
}

impl<R: EngineRow> sqlx::FromRow<'_, R> for MirroredPrefix {
    fn from_row(row: &R) -> sqlx::Result<Self> {
        let former_urls: String = row.read("former_urls")?;
        Ok(Self {
            prefix: row.read("prefix")?,
            settings: MirrorSettings::from_row(row)?,
            former_urls: former_urls.split_whitespace().map(str::to_owned).collect(),
        })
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

    /// Returns the upstream of a name, if that may be mirrored.
    pub fn url_of(&self, name: &str) -> Option<String> {
        self.url_below(name).filter(|_| is_repository_name(name))
    }

    /// Like [`Self::url_of`], also for a name that no repository may have. The URL lies below the
    /// prefix's, however a server decodes it, so no name leads the credentials elsewhere.
    pub fn url_below(&self, name: &str) -> Option<String> {
        let rest = name.strip_prefix(&self.prefix)?;
        is_plain(rest).then(|| format!("{}{rest}.git", self.settings.url))
    }

    /// Returns the name whose upstream is `url`, which is on the prefix's server.
    pub fn name_of(&self, url: &str) -> Option<String> {
        let path = split_url(url).1;
        let rest = strip_folded(path, split_url(&self.settings.url).1)?;
        Some(format!("{}{}", self.prefix, rest.strip_suffix(".git").unwrap_or(rest)))
    }

    /// Returns the name of the repository that a forge calls `path`. The prefix's URL may have
    /// further components before that, if the forge is not at the root of its host.
    pub fn name_of_path(&self, path: &str) -> String {
        let own = format!("/{}", split_url(&self.settings.url).1).to_ascii_lowercase();
        let mut splits = path.rmatch_indices('/').map(|(at, _)| path.split_at(at + 1));
        let is_own = |owner: &str| own.ends_with(&format!("/{}", owner.to_ascii_lowercase()));
        let rest = splits.find(|(owner, _)| is_own(owner)).map_or(path, |(_, rest)| rest);
        format!("{}{rest}", self.prefix)
    }
}

fn strip_folded<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    let (first, rest) = text.split_at_checked(start.len())?;
    first.eq_ignore_ascii_case(start).then_some(rest)
}

/// Whether no component means anything in a URL, in a shell or to a forge's routes.
fn is_plain(path: &str) -> bool {
    path.split('/').all(|component| {
        component.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-+".contains(&byte))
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
        MirroredPrefix { prefix: "acme/".to_owned(), settings, former_urls: Vec::new() }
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

    #[test]
    fn redirects_and_webhooks_name_mirrors() {
        let mut prefix = acme();
        assert_eq!(prefix.name_of("https://forge/Acme/a/B.git").unwrap(), "acme/a/B");
        assert_eq!(prefix.name_of("https://forge/acme2/b.git"), None);
        for (url, name) in [
            ("https://forge/acme/", "acme/team/App"),
            ("https://forge/gitlab/Acme/team/", "acme/App"),
            ("git@forge:acme/", "acme/team/App"),
            ("https://forge/not-acme/", "acme/acme/team/App"),
            ("https://forge/", "acme/acme/team/App"),
        ] {
            prefix.settings.url = url.to_owned();
            assert_eq!(prefix.name_of_path("acme/team/App"), name, "{url}");
        }
    }

    proptest! {
        #[test]
        fn no_name_leaves_the_prefix(rest in r"(a|A|\.|\.\.|/|%2e|\?|#|@|:|;|\\|-| |\.git){0,6}") {
            if let Some(url) = acme().url_of(&format!("acme/{rest}")) {
                let path = url.strip_prefix("https://forge/acme/").unwrap();
                prop_assert!(!path.contains(['%', '?', '#', '@', ':', ';', '\\', ' ']));
                prop_assert!(path.split('/').all(|part| !matches!(part, "" | "." | "..")));
            }
        }
    }
}
