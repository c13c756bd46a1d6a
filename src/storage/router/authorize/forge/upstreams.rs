//! Finds the URL at which a forge advertises the upstream of a mirror, which only its readers get.

use hashlink::LruCache;
use parking_lot::Mutex;
use trued_db::Database;
use trued_db::storage::mirrors::prefixes;
use trued_db::storage::mirrors::reads::{self, UpstreamState};
use trued_model::mirror::split_url;

use crate::queries::quickly;

/// Stands for the path of a repository in `router.authorizer`.
const PLACEHOLDER: &str = "{repository}";
const CAPACITY: usize = 50_000;

#[derive(Debug)]
pub(super) struct Upstreams {
    /// The text before and after [`PLACEHOLDER`].
    base: String,
    suffix: String,
    /// The last result for each existing name, for an outage of the database.
    known: Mutex<LruCache<String, UpstreamState>>,
}

impl Upstreams {
    /// Returns `None` if the URL has no placeholder.
    pub(super) fn new(template: &str) -> Option<Self> {
        let (base, suffix) = template.split_once(PLACEHOLDER)?;
        let known = LruCache::new(CAPACITY).into();
        Some(Self { base: base.to_owned(), suffix: suffix.to_owned(), known })
    }

    /// The result has the URL of the advertisement, or none if the forge has no say about this
    /// name. Returns `None` if the database is down, and the name is not known.
    pub(super) async fn find(&self, db: &Database, name: &str) -> Option<UpstreamState> {
        let lookup = async {
            let Some(mut state) = reads::upstream(db, name).await? else {
                let url = self.below_prefix(db, name, None).await?;
                return Ok(UpstreamState { url, is_distrusted: false, keeps_refs: false });
            };
            if let Some(upstream) = state.url {
                state.url = match self.fill(&upstream) {
                    None => self.below_prefix(db, name, Some(&upstream)).await?,
                    filled => filled,
                };
            }
            self.known.lock().insert(name.to_owned(), state.clone());
            Ok(state)
        };
        quickly(db, lookup).await.or_else(|| self.known.lock().get(name).cloned())
    }

    /// Also follows a prefix that an admin has moved away from the authorizer's forge.
    async fn below_prefix(
        &self,
        db: &Database,
        name: &str,
        upstream: Option<&str>,
    ) -> trued_db::Result<Option<String>> {
        let Some(prefix) = prefixes::covering(db, name).await? else { return Ok(None) };
        let url = prefix.url_below(name).filter(|url| upstream.is_none_or(|own| own == url));
        let has_moved = prefix.former_urls.iter().any(|former| self.fill(former).is_some());
        Ok(url.and_then(|url| {
            let moved = || format!("{}{}", url.trim_end_matches(".git"), self.suffix);
            // Credentials that were encrypted on their way must stay so.
            let is_safe = url.starts_with("https://")
                || (url.starts_with("http://") && self.base.starts_with("http://"));
            self.fill(&url).or_else(|| (has_moved && is_safe).then(moved))
        }))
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
