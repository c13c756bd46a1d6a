//! Git LFS settings, and the tokens that authorize transfers.
//!
//! The batch API and `git-lfs-authenticate` issue tokens to clients that were authorized as for
//! Git. All routers accept them, but only on LFS endpoints.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use trued_model::id::RepositoryId;
use trued_model::{DurationMs, Timestamp};
use trued_object_store::lfs::LfsStore;
use trued_runtime::clock::SyncedClock;

use crate::authorize::{Access, CredentialReference};

/// The error for LFS requests to a router without a store.
pub(crate) const DISABLED_MESSAGE: &str =
    "Git LFS is not enabled on this server; its operator must set lfs.url";
/// The request header that carries the token of a transfer. With `Authorization`, a client that
/// sets `http.extraHeader` would send that header twice.
pub(crate) const TOKEN_HEADER: &str = "trued-lfs-token";
/// Distinguishes a token from other credentials.
pub(crate) const TOKEN_PREFIX: &str = "truedlfs_";
/// How long a token can start requests. Clients repeat a batch whose token has expired.
pub(crate) const TOKEN_TTL: DurationMs = 30 * 60_000;

/// What a router needs to serve Git LFS.
pub struct LfsSettings {
    /// The fleet's objects.
    pub store: LfsStore,
    /// Maximum size of an uploaded object in bytes; 0 means no limit.
    pub max_object_size: u64,
    /// Signs tokens. All routers share it.
    pub key: [u8; 32],
    /// The database's clock, so that routers agree on when a token expires.
    pub clock: SyncedClock,
}

impl std::fmt::Debug for LfsSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LfsSettings").field("store", &self.store).finish_non_exhaustive()
    }
}

/// Permits either downloads from or uploads to one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LfsToken {
    pub(crate) repository: RepositoryId,
    pub(crate) access: Access,
    pub(crate) expires_at: Timestamp,
    pub(crate) user: String,
    /// The credentials that obtained the token. It is valid only while they are. `None` if the
    /// client was anonymous, or if only the forge can verify its credentials.
    pub(crate) issued_to: Option<CredentialReference>,
}

impl LfsToken {
    /// Returns `truedlfs_REPOSITORY.ACCESS.EXPIRY.USER.ISSUED_TO.SIGNATURE`.
    pub(crate) fn sign(&self, key: &[u8; 32]) -> String {
        let (repository, access) = (self.repository.0, self.access.as_str());
        let user = URL_SAFE_NO_PAD.encode(&self.user);
        let issued_to = URL_SAFE_NO_PAD.encode(serde_json::json!(self.issued_to).to_string());
        let content = format!("{repository}.{access}.{}.{user}.{issued_to}", self.expires_at);
        format!("{TOKEN_PREFIX}{content}.{}", blake3::keyed_hash(key, content.as_bytes()))
    }

    /// Returns the content of a token with a valid signature, even if it has expired.
    pub(crate) fn decode(token: &str, key: &[u8; 32]) -> Option<Self> {
        let (content, signature) = token.strip_prefix(TOKEN_PREFIX)?.rsplit_once('.')?;
        // `Hash` compares in constant time.
        if blake3::Hash::from_hex(signature).ok()? != blake3::keyed_hash(key, content.as_bytes()) {
            return None;
        }
        let mut fields = content.split('.');
        Some(Self {
            repository: RepositoryId(fields.next()?.parse().ok()?),
            access: if fields.next()? == "write" { Access::Write } else { Access::Read },
            expires_at: fields.next()?.parse().ok()?,
            user: String::from_utf8(URL_SAFE_NO_PAD.decode(fields.next()?).ok()?).ok()?,
            issued_to: serde_json::from_slice(&URL_SAFE_NO_PAD.decode(fields.next()?).ok()?)
                .ok()?,
        })
    }
}
