//! Finds the URL at which a forge advertises the upstream of a mirror, which only its readers get.

use std::time::Duration;

use hashlink::LruCache;
use parking_lot::Mutex;
use trued_db::Database;
use trued_db::engine::health::DatabaseState;
use trued_db::storage::mirrors::{prefixes, reads};
use trued_model::mirror::split_url;

/// Stands for the path of a repository in `router.authorizer`.
pub(super) const PLACEHOLDER: &str = "{repository}";
/// As for the routes that are served while the database is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const CAPACITY: usize = 50_000;

#[derive(Debug)]
pub(super) struct Upstreams {
    /// The text before and after [`PLACEHOLDER`].
    base: String,
    suffix: String,
    pub(super) database: Option<Database>,
    /// The last result for each existing name, for an outage of the database.
    known: Mutex<LruCache<String, Option<String>>>,
}

/// The database is down, and the name is not known.
#[derive(Debug)]
pub(super) struct Unknown;

impl Upstreams {
    /// Returns `None` if the URL has no placeholder.
    pub(super) fn new(template: &str) -> Option<Self> {
        let (base, suffix) = template.split_once(PLACEHOLDER)?;
        let known = LruCache::new(CAPACITY).into();
        Some(Self { base: base.to_owned(), suffix: suffix.to_owned(), database: None, known })
    }

    /// Returns `None` if the forge has no say about this name.
    pub(super) async fn advertisement(&self, name: &str) -> Result<Option<String>, Unknown> {
        let db = self.database.as_ref().ok_or(Unknown)?;
        let lookup = async {
            if let Some(upstream) = reads::trusted_upstream(db, name).await? {
                self.known.lock().insert(name.to_owned(), upstream.clone());
                return Ok(upstream);
            }
            let prefix = prefixes::covering(db, name).await?;
            trued_db::Result::Ok(prefix.and_then(|prefix| prefix.url_of(name)))
        };
        let is_down = matches!(db.health().state, DatabaseState::Down { .. });
        let found =
            if is_down { None } else { tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok() };
        let upstream = found.and_then(Result::ok).or_else(|| self.known.lock().get(name).cloned());
        Ok(upstream.ok_or(Unknown)?.and_then(|url| self.fill(&url)))
    }

    /// Returns `None` for an upstream elsewhere, where the same path is another repository.
    fn fill(&self, upstream: &str) -> Option<String> {
        let Self { base, suffix, .. } = self;
        let path = if upstream.starts_with("http://") || upstream.starts_with("https://") {
            upstream.strip_prefix(base.as_str())?
        } else {
            // The port of SSH is another one.
            let host =
                |url| split_url(url).0.split(':').next().filter(|host| !host.starts_with('['));
            Some(split_url(upstream).1)
                .filter(|_| host(base).is_some() && host(base) == host(upstream))?
        };
        let path = path.trim_end_matches('/');
        Some(format!("{base}{}{suffix}", path.strip_suffix(".git").unwrap_or(path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forge_is_asked_only_about_its_own_repositories() {
        let forge = Upstreams::new("https://forge/{repository}.git/info/refs").unwrap();
        for upstream in ["https://forge/a/b", "git@forge:a/b.git", "ssh://git@forge:2222/a/b.git"] {
            assert_eq!(forge.fill(upstream).unwrap(), "https://forge/a/b.git/info/refs");
        }
        for upstream in ["https://forge.evil/a/b", "https://forge:8443/a/b", "git@other:a/b.git"] {
            assert_eq!(forge.fill(upstream), None);
        }
    }
}
