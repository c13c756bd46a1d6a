//! Verifies Git tokens in the database, with a short cache.
//!
//! Only valid tokens are cached. A new token therefore works at once, and invalid tokens cannot
//! evict valid ones. While the database is down, reads use older entries, as they do for routes.

use crate::route_cache::RouteCache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use trued_db::Database;
use trued_db::git_tokens::{self, ValidGitToken};
use trued_model::client::Client;
use trued_model::git_token;
use trued_model::permissions::Access;
use trued_runtime::fair_share::FairSemaphore;

/// How long a lookup is reused, and so how long a revoked token remains usable.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Maximum number of cached tokens.
const CAPACITY: usize = 10_000;
/// Maximum number of concurrent queries for uncached tokens, which any client can cause.
const MAX_UNCACHED_LOOKUPS: usize = 2;
/// Maximum number of lookups that wait for a permit.
const MAX_WAITING_LOOKUPS: usize = 1_024;
/// Timeout of a lookup, including the wait for a permit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for the token's last use to be recorded.
const RECORD_USE_TIMEOUT: Duration = Duration::from_millis(250);

/// The result of verifying a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TokenStatus {
    Valid(Arc<ValidGitToken>),
    /// Malformed, unknown, expired or revoked.
    Invalid,
    /// The database did not respond, and the cache has no usable entry.
    Unverifiable,
}

#[derive(Debug, Clone)]
struct CachedToken {
    token: Arc<ValidGitToken>,
    /// When the query started, so that a slow response extends neither the TTL nor the expiry.
    verified_at: Instant,
}

impl CachedToken {
    /// Returns whether the entry is younger than `max_age` and the token has not expired.
    fn is_usable(&self, max_age: Duration) -> bool {
        let remaining = self.token.remaining.map_or(Duration::MAX, |remaining_ms| {
            Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0))
        });
        self.verified_at.elapsed() < max_age.min(remaining)
    }
}

/// Valid tokens by hash.
#[derive(Debug)]
pub(crate) struct TokenCache {
    db: Database,
    /// Tracks database outages. A request with an unverifiable token still resolves its route.
    routes: Arc<RouteCache>,
    max_stale: Duration,
    uncached_lookups: FairSemaphore,
    entries: Mutex<HashMap<[u8; 32], CachedToken>>,
}

impl TokenCache {
    /// Creates an empty cache. `max_stale` is that of the route cache.
    pub(crate) fn new(db: Database, routes: Arc<RouteCache>, max_stale: Duration) -> Self {
        let uncached_lookups = FairSemaphore::new(
            "the limit on token lookups",
            MAX_UNCACHED_LOOKUPS,
            MAX_WAITING_LOOKUPS,
        );
        Self { db, routes, max_stale, uncached_lookups, entries: Mutex::default() }
    }

    /// Verifies a token that is presented for `access`. Lookups are shared fairly by `address`.
    pub(crate) async fn verify(
        &self,
        secret: &str,
        access: Access,
        address: IpAddr,
    ) -> TokenStatus {
        let Some(hash) = git_token::hash(secret) else { return TokenStatus::Invalid };
        if let Some(token) = self.cached(&hash, CACHE_TTL) {
            return TokenStatus::Valid(token);
        }
        if !self.routes.is_database_down() {
            match timeout(LOOKUP_TIMEOUT, self.refresh(&hash, address)).await {
                Ok(Ok(Some(token))) => {
                    if token.usage_outdated {
                        // Tokens must still work while the database is read-only or slow to write.
                        let record = git_tokens::record_use(&self.db, &hash);
                        let _ = timeout(RECORD_USE_TIMEOUT, record).await;
                    }
                    return TokenStatus::Valid(token);
                }
                Ok(Ok(None)) => return TokenStatus::Invalid,
                // Clients control the rate of these messages. The route cache logs outages.
                Ok(Err(error)) => tracing::debug!(%error, "Git token lookup failed"),
                Err(_) => tracing::debug!("Git token lookup timed out"),
            }
        }
        // A token's entry can be up to one TTL older than the route that it was last used with.
        self.cached(&hash, self.max_stale.saturating_add(CACHE_TTL))
            .filter(|_| access == Access::Read)
            .map_or(TokenStatus::Unverifiable, TokenStatus::Valid)
    }

    fn cached(&self, hash: &[u8; 32], max_age: Duration) -> Option<Arc<ValidGitToken>> {
        let entries = self.entries.lock();
        let entry = entries.get(hash).filter(|entry| entry.is_usable(max_age))?;
        Some(Arc::clone(&entry.token))
    }

    /// Queries the database and updates the token's entry.
    async fn refresh(
        &self,
        hash: &[u8; 32],
        address: IpAddr,
    ) -> anyhow::Result<Option<Arc<ValidGitToken>>> {
        // Cached tokens skip the queue, so that a flood of invalid ones cannot delay a revocation.
        let is_cached = self.entries.lock().contains_key(hash);
        let _permit = if is_cached {
            None
        } else {
            let client = Client::unauthenticated(address);
            Some(self.uncached_lookups.acquire(&client, LOOKUP_TIMEOUT).await?)
        };
        let verified_at = Instant::now();
        let found = match git_tokens::authenticate(&self.db, hash).await {
            Err(error) if error.is_connection_lost() => {
                git_tokens::authenticate(&self.db, hash).await
            }
            result => result,
        };
        let found = found?.map(Arc::new);
        let mut entries = self.entries.lock();
        entries.remove(hash);
        if let Some(token) = &found {
            if entries.len() >= CAPACITY {
                let oldest = entries.iter().min_by_key(|(_, entry)| entry.verified_at);
                if let Some(oldest) = oldest.map(|(hash, _)| *hash) {
                    entries.remove(&oldest);
                }
            }
            entries.insert(*hash, CachedToken { token: Arc::clone(token), verified_at });
        }
        Ok(found)
    }
}

#[cfg(test)]
pub(crate) mod tests;
