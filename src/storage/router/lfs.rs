//! What a router needs for Git LFS, and the tokens that authorize transfers.
//!
//! The batch API and `git-lfs-authenticate` issue tokens to clients that were authorized as for
//! Git. All routers accept them, but only on LFS endpoints.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use trued_db::Database;
use trued_db::storage::lfs::choice;
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::lfs::StoreChoice;
use trued_model::recovery_key::Sealed;
use trued_object_store::lfs::LfsStore;
use trued_replication::lfs::{LfsError, LiveStore};
use trued_runtime::clock::DatabaseClock;
use trued_runtime::recovery_key::{Purpose, RecoveryKeys, SignError};

use crate::LfsSettings;
use crate::authorize::{Access, ClientCredentials, CredentialReference};

/// How long the fleet's choice of a store is used before it is read again.
const CHOICE_TTL: Duration = Duration::from_secs(1);
/// How long a request waits for database work that it can do without.
pub(crate) const DATABASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The request header that carries the token of a transfer. With `Authorization`, a client that
/// sets `http.extraHeader` would send that header twice.
pub(crate) const TOKEN_HEADER: &str = "trued-lfs-token";
/// Distinguishes a token from other credentials.
pub(crate) const TOKEN_PREFIX: &str = "truedlfs_";
/// How long a token can start requests. Clients repeat a batch whose token has expired.
pub(crate) const TOKEN_TTL: Duration = Duration::from_mins(30);

/// What a router needs to serve Git LFS.
pub struct LfsContext {
    /// The store that `lfs.url` names.
    pub external: Option<LfsStore>,
    pub choice: CachedChoice,
    pub settings: LfsSettings,
    /// Signs tokens. All routers share it.
    pub key: [u8; 32],
    /// The database's clock, so that routers agree on when a token expires.
    pub clock: DatabaseClock,
}

impl std::fmt::Debug for LfsContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LfsContext").field("external", &self.external).finish_non_exhaustive()
    }
}

/// The fleet's choice of a store, which stays in use while the database is down.
#[derive(Debug)]
pub struct CachedChoice(Mutex<(StoreChoice, Instant)>);

impl CachedChoice {
    pub fn new(choice: StoreChoice) -> Self {
        Self(Mutex::new((choice, Instant::now())))
    }
}

impl LfsContext {
    /// Returns where the objects are.
    pub(crate) async fn store(&self, db: &Database) -> Result<LiveStore, LfsError> {
        let (choice, read_at) = self.choice.0.lock().clone();
        let store = LiveStore::new(&choice, self.external.as_ref());
        // A router that starts before the controller has recorded `lfs.url` must not refuse.
        if read_at.elapsed() < CHOICE_TTL && !matches!(store, Err(LfsError::WrongStore(_))) {
            return store;
        }
        // Concurrent requests go on with the old choice.
        self.choice.0.lock().1 = Instant::now();
        let Ok(Ok(choice)) = timeout(DATABASE_TIMEOUT, choice::read(db)).await else {
            return store;
        };
        let store = LiveStore::new(&choice, self.external.as_ref());
        self.choice.0.lock().0 = choice;
        store
    }
}

/// Permits either downloads from or uploads to one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LfsToken {
    pub(crate) repository: RepositoryId,
    pub(crate) access: Access,
    pub(crate) expires_at: Timestamp,
    pub(crate) user: String,
    pub(crate) issued_to: Holder,
}

/// The client that obtained a token. Each use of the token is authorized as that client's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Holder {
    Anonymous,
    Reference(CredentialReference),
    /// Only the forge can verify a password, so the token contains it, encrypted.
    Password(ClientCredentials),
}

impl Holder {
    pub(crate) fn new(credentials: Option<&ClientCredentials>) -> Self {
        let Some(credentials) = credentials else { return Self::Anonymous };
        credentials.reference().map_or_else(|| Self::Password(credentials.clone()), Self::Reference)
    }

    fn encode(&self, key: &[u8; 32]) -> Result<String, SignError> {
        let reference = match self {
            Self::Anonymous => None,
            Self::Reference(reference) => Some(reference),
            Self::Password(credentials) => {
                let keys = RecoveryKeys::from_secret(*key);
                let sealed = keys.seal(Purpose::LfsCredentials, &credentials.header())?;
                return Ok(sealed.0);
            }
        };
        Ok(URL_SAFE_NO_PAD.encode(serde_json::json!(reference).to_string()))
    }

    fn decode(field: &str, key: &[u8; 32]) -> Option<Self> {
        let sealed = Sealed(field.to_owned());
        if sealed.key_id().is_some() {
            let keys = RecoveryKeys::from_secret(*key);
            let header: String = keys.unseal(Purpose::LfsCredentials, &sealed).ok()?;
            return ClientCredentials::parse(&header).map(Self::Password);
        }
        let reference: Option<CredentialReference> =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(field).ok()?).ok()?;
        Some(reference.map_or(Self::Anonymous, Self::Reference))
    }
}

impl LfsToken {
    /// Returns `truedlfs_REPOSITORY.ACCESS.EXPIRY.USER.ISSUED_TO.SIGNATURE`.
    pub(crate) fn sign(&self, key: &[u8; 32]) -> Result<String, SignError> {
        let repository = self.repository.0;
        let access = self.access.as_str();
        let user = URL_SAFE_NO_PAD.encode(&self.user);
        let issued_to = self.issued_to.encode(key)?;
        let expires_at = self.expires_at.as_millis();
        let content = format!("{repository}.{access}.{expires_at}.{user}.{issued_to}");
        Ok(format!("{TOKEN_PREFIX}{content}.{}", blake3::keyed_hash(key, content.as_bytes())))
    }

    /// Returns the content of a token with a valid signature, even if it has expired.
    pub(crate) fn decode(token: &str, key: &[u8; 32]) -> Option<Self> {
        let (content, signature) = token.strip_prefix(TOKEN_PREFIX)?.rsplit_once('.')?;
        // `Hash` compares in constant time.
        if blake3::Hash::from_hex(signature).ok()? != blake3::keyed_hash(key, content.as_bytes()) {
            return None;
        }

        let fields: Vec<&str> = content.split('.').collect();
        let &[repository, access, expires_at, user, issued_to] = fields.as_slice() else {
            return None;
        };
        Some(Self {
            repository: RepositoryId(repository.parse().ok()?),
            access: if access == "write" { Access::Write } else { Access::Read },
            expires_at: Timestamp::from_millis(expires_at.parse().ok()?),
            user: String::from_utf8(URL_SAFE_NO_PAD.decode(user).ok()?).ok()?,
            issued_to: Holder::decode(issued_to, key)?,
        })
    }
}
