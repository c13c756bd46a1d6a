//! Verifies Git tokens and SSH keys in the database, with a short cache.
//!
//! Only valid credentials are cached. A new one therefore works at once, and invalid ones cannot
//! evict valid ones. While the database is down, reads use older entries, as they do for routes,
//! unless the replicas report a [newer revocation](super::revocations).

use crate::leased_cache::{LeaseStore, LeasedCache, Lookup};
use crate::route_cache::RouteCache;
use hashlink::LruCache;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use trued_db::access::credentials::ValidCredential;
use trued_db::access::{ssh_keys, tokens};
use trued_db::{Database, DatabaseError};
use trued_model::Millis;
use trued_model::client::Client;
use trued_model::operator::Operator;
use trued_model::permissions::{Access, Permissions};
use trued_model::token::TokenKind;
use trued_runtime::fair_share::FairSemaphore;

/// How long a lookup is reused, and so how long a revoked credential remains usable.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// How long routers share an SSH key through Redis. Counts towards [`CACHE_TTL`].
const SSH_KEY_LEASE: Duration = Duration::from_secs(4);
/// Lookups after which an SSH key is shared through Redis.
const SSH_KEY_MIN_LOOKUPS: u32 = 1;
/// Maximum number of cached credentials.
const CAPACITY: usize = 10_000;
/// Maximum number of concurrent queries for uncached credentials, which any client can cause.
const MAX_UNCACHED_LOOKUPS: usize = 2;
/// Maximum number of lookups that wait for a permit.
const MAX_WAITING_LOOKUPS: usize = 1_024;
/// Timeout of a lookup, including the wait for a permit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for the last use to be recorded.
const RECORD_USE_TIMEOUT: Duration = Duration::from_millis(250);

/// Identifies a credential in the database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum CredentialId {
    /// The hash of a Git token.
    Token([u8; 32]),
    /// The fingerprint of an SSH key.
    SshKey(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CredentialStatus {
    Valid(Arc<ValidCredential>),
    /// Malformed, unknown, expired or revoked.
    Invalid,
    /// The database did not respond, and the cache has no usable entry.
    Unverifiable,
}

#[derive(Debug, Clone)]
struct CacheEntry {
    credential: Arc<ValidCredential>,
    /// When the query started, so that a slow response extends neither the TTL nor the expiry.
    verified_at: Instant,
    /// Whether the next use must be recorded in the database.
    usage_outdated: bool,
}

impl CacheEntry {
    /// Converts a key that was requested from Redis at `requested_at`. Assumes the greatest
    /// possible age, so that Redis delays no removal or expiry.
    fn from_shared(key: &SharedKey, requested_at: Instant) -> Option<Self> {
        let (user_name, permissions, remaining) = key.clone();
        let credential = ValidCredential {
            user_name,
            token_name: None,
            permissions: permissions.into(),
            remaining,
            usage_outdated: false,
        };
        Some(Self {
            credential: Arc::new(credential),
            verified_at: requested_at.checked_sub(SSH_KEY_LEASE)?,
            usage_outdated: false,
        })
    }

    /// Returns whether the entry is younger than `max_age` and the credential has not expired.
    fn is_usable(&self, max_age: Duration) -> bool {
        let remaining = self.credential.remaining.map_or(Duration::MAX, Millis::to_duration);
        self.verified_at.elapsed() < max_age.min(remaining)
    }
}

/// The user, permissions and remaining lifetime of an SSH key. Redis stores them as a JSON array.
type SharedKey = (String, Permissions, Option<Millis>);

/// Valid Git tokens and SSH keys.
#[derive(Debug)]
pub(crate) struct CredentialCache {
    db: Database,
    /// Tracks database outages. A request with an unverifiable token still resolves its route.
    routes: Arc<RouteCache>,
    max_stale: Duration,
    uncached_lookups: FairSemaphore,
    /// Evicts the entry that was refreshed longest ago, so readers must only peek.
    entries: Mutex<LruCache<CredentialId, CacheEntry>>,
    /// When a replica stored the newest revocation that any has reported.
    newest_revocation: Mutex<Option<Instant>>,
    shared_keys: Option<LeasedCache<SharedKey>>,
    /// The token of the user who runs `trued up`, which is valid as long as the process runs.
    local: Option<(CredentialId, Arc<ValidCredential>)>,
}

impl CredentialCache {
    /// Creates an empty cache. `max_stale` is that of the route cache.
    pub(crate) fn new(db: Database, routes: Arc<RouteCache>, max_stale: Duration) -> Self {
        let uncached_lookups = FairSemaphore::new(
            "the limit on token lookups",
            MAX_UNCACHED_LOOKUPS,
            MAX_WAITING_LOOKUPS,
        );
        Self {
            db,
            routes,
            max_stale,
            uncached_lookups,
            entries: Mutex::new(LruCache::new(CAPACITY)),
            newest_revocation: Mutex::default(),
            shared_keys: None,
            local: None,
        }
    }

    /// Grants everything to the token with this hash.
    pub(super) fn with_local_token(self, hash: Option<[u8; 32]>) -> Self {
        let everything = Permissions { admin: vec!["**".to_owned()], ..Permissions::default() };
        let credential = ValidCredential {
            user_name: Operator::LOCAL.to_owned(),
            token_name: None,
            permissions: everything.into(),
            remaining: None,
            usage_outdated: false,
        };
        Self { local: hash.map(|hash| (CredentialId::Token(hash), Arc::new(credential))), ..self }
    }

    /// Shares SSH keys with other routers through Redis, if the routing map is enabled.
    pub(crate) fn with_leases(self, store: Option<Arc<LeaseStore>>) -> Self {
        let shared_keys = store
            .map(|store| LeasedCache::new(store, "ssh-key", SSH_KEY_LEASE, SSH_KEY_MIN_LOOKUPS));
        Self { shared_keys, ..self }
    }

    /// Verifies a token that is presented for `access`. Lookups are shared fairly by `address`.
    pub(crate) async fn verify(
        &self,
        secret: &str,
        access: Access,
        address: IpAddr,
    ) -> CredentialStatus {
        let Some(hash) = TokenKind::Git.hash(secret) else { return CredentialStatus::Invalid };
        self.verify_and_record_use(&CredentialId::Token(hash), access, address).await
    }

    /// Like [`Self::look_up`], and updates the time of last use.
    pub(crate) async fn verify_and_record_use(
        &self,
        id: &CredentialId,
        access: Access,
        address: IpAddr,
    ) -> CredentialStatus {
        let status = self.look_up(id, access, address).await;
        // Taking the flag makes only one of several concurrent requests record the use.
        let usage_outdated = self
            .entries
            .lock()
            .peek_mut(id)
            .is_some_and(|entry| std::mem::take(&mut entry.usage_outdated));
        // An abandoned write keeps its connection until the slow commit ends.
        if usage_outdated && !self.db.backpressure().has_slow_commits {
            let record = async {
                match id {
                    CredentialId::Token(hash) => {
                        tokens::record_use(&self.db, TokenKind::Git, hash).await
                    }
                    CredentialId::SshKey(key) => ssh_keys::record_use(&self.db, key).await,
                }
            };
            // Credentials must still work while the database is read-only or slow to write.
            let _ = timeout(RECORD_USE_TIMEOUT, record).await;
        }
        status
    }

    /// Returns whether a credential is valid for `access`. Lookups are shared fairly by `address`.
    pub(crate) async fn look_up(
        &self,
        id: &CredentialId,
        access: Access,
        address: IpAddr,
    ) -> CredentialStatus {
        if let Some((local_id, credential)) = &self.local
            && local_id == id
        {
            return CredentialStatus::Valid(Arc::clone(credential));
        }
        if let Some(credential) = self.cached(id, CACHE_TTL) {
            return CredentialStatus::Valid(credential);
        }
        if !self.routes.is_database_down() {
            match timeout(LOOKUP_TIMEOUT, self.refresh(id, address)).await {
                Ok(Ok(found)) => {
                    return found.map_or(CredentialStatus::Invalid, CredentialStatus::Valid);
                }
                // Clients control the rate of these messages. The route cache logs outages.
                Ok(Err(error)) => {
                    tracing::debug!(error = format!("{error:#}"), "credential lookup failed");
                }
                Err(_) => tracing::debug!("credential lookup timed out"),
            }
        }

        // Only reads may rely on an entry that could have been revoked.
        if access != Access::Read {
            return CredentialStatus::Unverifiable;
        }
        // An entry can be up to one TTL older than the route that it was last used with.
        self.cached(id, self.max_stale.saturating_add(CACHE_TTL))
            .map_or(CredentialStatus::Unverifiable, CredentialStatus::Valid)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// Stops using the entries that were verified before a revocation of this age.
    pub(super) fn forget_older_than(&self, age: Duration) {
        let mut newest = self.newest_revocation.lock();
        *newest = Instant::now().checked_sub(age).max(*newest);
    }

    fn cached(&self, id: &CredentialId, max_age: Duration) -> Option<Arc<ValidCredential>> {
        let entries = self.entries.lock();
        let entry = entries.peek(id).filter(|entry| entry.is_usable(max_age))?;
        let may_be_revoked =
            self.newest_revocation.lock().is_some_and(|at| entry.verified_at <= at);
        (!may_be_revoked).then(|| Arc::clone(&entry.credential))
    }

    /// Looks up a credential and updates its entry.
    async fn refresh(
        &self,
        id: &CredentialId,
        address: IpAddr,
    ) -> anyhow::Result<Option<Arc<ValidCredential>>> {
        // Cached credentials skip the queue, so that a flood cannot delay a revocation.
        let is_cached = self.entries.lock().contains_key(id);
        let _permit = if is_cached {
            None
        } else {
            let client = Client::unauthenticated(address);
            Some(self.uncached_lookups.acquire(&client, LOOKUP_TIMEOUT).await?)
        };
        let found = self.load(id).await?;

        let mut entries = self.entries.lock();
        // A credential that is no longer valid must not remain usable during an outage.
        entries.remove(id);
        let Some(entry) = found else { return Ok(None) };
        let credential = Arc::clone(&entry.credential);
        entries.insert(id.clone(), entry);
        Ok(Some(credential))
    }

    /// Reads an SSH key from Redis if possible, and anything else from the database.
    async fn load(&self, id: &CredentialId) -> anyhow::Result<Option<CacheEntry>> {
        let (CredentialId::SshKey(fingerprint), Some(shared)) = (id, &self.shared_keys) else {
            return self.load_from_database(id).await;
        };

        let started = Instant::now();
        let fill = match shared.lookup(fingerprint).await {
            Lookup::Memory(key) | Lookup::Redis(key) => {
                let entry = CacheEntry::from_shared(&key, started)
                    .filter(|entry| entry.is_usable(CACHE_TTL));
                if entry.is_some() {
                    return Ok(entry);
                }
                None
            }
            Lookup::Miss(fill) => fill,
        };

        let found = self.load_from_database(id).await?;
        if let (Some(fill), Some(CacheEntry { credential: key, .. })) = (fill, &found) {
            let value = (key.user_name.clone(), key.permissions.0.clone(), key.remaining);
            fill.store(&Arc::new(value)).await;
        }
        Ok(found)
    }

    async fn load_from_database(&self, id: &CredentialId) -> anyhow::Result<Option<CacheEntry>> {
        let verified_at = Instant::now();
        let found = match self.query(id).await {
            // A dropped connection does not imply an outage.
            Err(error) if error.is_connection_lost() => self.query(id).await,
            result => result,
        };
        Ok(found?.map(|credential| CacheEntry {
            usage_outdated: credential.usage_outdated,
            credential: Arc::new(credential),
            verified_at,
        }))
    }

    async fn query(&self, id: &CredentialId) -> Result<Option<ValidCredential>, DatabaseError> {
        match id {
            CredentialId::Token(hash) => tokens::authenticate_git(&self.db, hash).await,
            CredentialId::SshKey(key) => ssh_keys::authenticate(&self.db, key).await,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
