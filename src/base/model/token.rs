//! Tokens: their kinds, their text, and what each kind permits.

use crate::grant::Role;
use crate::keyword_enum;
use crate::operator::OperatorRole;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use utoipa::ToSchema;

/// Length of the random part of a token.
pub const SECRET_BYTES: usize = 32;

keyword_enum!(
    /// Where a token is accepted. Each kind has its own names.
    TokenKind, "kind of token" {
        /// The management API and the web UI.
        Api = "api",
        /// Git over HTTP, LFS and the content API.
        Git = "git",
        /// A controller's join listener.
        Join = "join",
    }
);

impl TokenKind {
    /// Returns what messages call a token of this kind.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Api => "API token",
            Self::Git => "Git token",
            Self::Join => "join token",
        }
    }

    /// Returns the prefix, which also makes a leaked token recognizable in a log or repository.
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::Api => "trued_",
            Self::Git => "truedgit_",
            Self::Join => "trued_join_",
        }
    }

    /// Formats a secret as a token. In a join token, the controllers' keys follow the secret.
    pub fn encode(self, bytes: &[u8]) -> String {
        format!("{}{}", self.prefix(), URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns the bytes of a token, or `None` if it does not have the format of this kind.
    pub fn decode(self, token: &str) -> Option<Vec<u8>> {
        let bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(self.prefix())?).ok()?;
        let is_complete = match self {
            Self::Api | Self::Git => bytes.len() == SECRET_BYTES,
            Self::Join => bytes.len() > SECRET_BYTES,
        };
        is_complete.then_some(bytes)
    }

    /// Returns the [`digest`] of a token, or `None` if it is malformed and needs no lookup.
    pub fn hash(self, token: &str) -> Option<[u8; 32]> {
        self.decode(token).map(|_| digest(token))
    }
}

/// Returns what is stored in place of a token. Tokens are random, so the hash needs no salt.
pub fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// What a token permits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum TokenScope {
    Api(ApiScope),
    Git(GitScope),
    Join(JoinScope),
}

impl TokenScope {
    pub const fn kind(&self) -> TokenKind {
        match self {
            Self::Api(_) => TokenKind::Api,
            Self::Git(_) => TokenKind::Git,
            Self::Join(_) => TokenKind::Join,
        }
    }
}

/// The scope of one kind of token. A lookup takes the kind from the scope that it returns, so it
/// cannot find a token of another kind.
pub trait Scope: DeserializeOwned + Send + 'static {
    const KIND: TokenKind;
}

/// What an API token permits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApiScope {
    /// Role that the token grants.
    pub role: OperatorRole,
}

impl Scope for ApiScope {
    const KIND: TokenKind = TokenKind::Api;
}

/// What a Git token permits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitScope {
    /// User recorded for pushes.
    pub user: String,
    /// Patterns of the repositories that the token may read.
    pub read: Vec<String>,
    /// Patterns of the repositories that the token may read and push to.
    pub write: Vec<String>,
    /// Patterns of the repositories that the token may also create, rename, delete and purge.
    pub admin: Vec<String>,
}

impl Scope for GitScope {
    const KIND: TokenKind = TokenKind::Git;
}

/// What a join token permits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinScope {
    /// Role of the components that it admits.
    pub role: Role,
    /// Fileserver whose key it replaces; null if it admits new components.
    pub fileserver: Option<String>,
    /// Number of components that may join with it.
    pub max_uses: u16,
}

impl Scope for JoinScope {
    const KIND: TokenKind = TokenKind::Join;
}
