//! Authorizes Git clients using Git tokens, an external forge or anonymous access.
//!
//! A repository that the client may not read is reported as not found. Missing or unknown
//! credentials get the same authentication challenge for every repository name.

pub mod forge;
pub(crate) mod tokens;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use forge::ForgeAuthorizer;
use std::net::IpAddr;
use tokens::{TokenCache, TokenStatus};
use trued_db::git_tokens::ValidGitToken;
use trued_model::git_token::{self, ANONYMOUS_USER};

pub use trued_model::permissions::Access;

/// A client's `Authorization` header and the secret in it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientCredentials {
    /// The complete header, forwarded to the forge.
    pub header: String,
    /// The Basic password or the Bearer token.
    pub secret: String,
}

impl std::fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientCredentials { … }")
    }
}

impl ClientCredentials {
    /// Parses an `Authorization` header. Returns `None` unless it is valid Basic or Bearer.
    #[must_use]
    pub fn parse(header: &str) -> Option<Self> {
        let (scheme, rest) = header.split_once(' ')?;
        let rest = rest.trim();
        let secret = if scheme.eq_ignore_ascii_case("basic") {
            let decoded = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
            decoded.split_once(':')?.1.to_owned()
        } else if scheme.eq_ignore_ascii_case("bearer") {
            rest.to_owned()
        } else {
            return None;
        };
        Some(Self { header: header.to_owned(), secret })
    }
}

/// The repository for which access is requested.
#[derive(Debug, Clone, Copy)]
pub struct AuthTarget<'a> {
    /// The repository's name, or the requested name if it does not exist.
    pub name: &'a str,
    /// Repository ID, or `None` if it does not exist.
    pub id: Option<i64>,
}

/// The result of an authorization check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthDecision {
    /// Allowed, for the named user.
    Allowed(String),
    /// Denied. The repository is reported as not found.
    Hidden,
    /// The client may read but not write.
    ReadOnly,
    /// The credentials are missing or unknown.
    Unauthenticated,
    /// The forge is unavailable, or the token cannot be verified.
    Unavailable,
}

/// Authorizes Git client requests.
#[derive(Debug)]
pub struct Authorizer {
    anonymous: Option<Access>,
    tokens: Option<TokenCache>,
    forge: Option<ForgeAuthorizer>,
}

impl Authorizer {
    /// Creates an authorizer. The router adds Git tokens when it starts.
    #[must_use]
    pub const fn new(anonymous: Option<Access>, forge: Option<ForgeAuthorizer>) -> Self {
        Self { anonymous, tokens: None, forge }
    }

    /// Also accepts Git tokens.
    pub(crate) fn with_tokens(self, tokens: TokenCache) -> Self {
        Self { tokens: Some(tokens), ..self }
    }

    /// Returns whether the credentials are insufficient for every repository, so that the request
    /// needs no route lookup.
    pub async fn rejects_for_any_repository(
        &self,
        access: Access,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> bool {
        if self.allows_anonymous(access) {
            return false;
        }
        match (token_secret(credentials), &self.tokens) {
            (Some(secret), Some(tokens)) => {
                tokens.verify(secret, access, address).await == TokenStatus::Invalid
            }
            _ => self.forge.is_none(),
        }
    }

    /// Authorizes a request from `address`.
    pub async fn authorize(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> AuthDecision {
        let secret = token_secret(credentials);
        if let (Some(secret), Some(tokens)) = (secret, &self.tokens) {
            match tokens.verify(secret, access, address).await {
                TokenStatus::Valid(token) => {
                    return self.authorize_by_token(access, target.name, &token);
                }
                TokenStatus::Unverifiable => return AuthDecision::Unavailable,
                TokenStatus::Invalid => {}
            }
        }
        // With anonymous access, unknown credentials are ignored.
        if self.allows_anonymous(access) {
            return AuthDecision::Allowed(ANONYMOUS_USER.to_owned());
        }
        match &self.forge {
            // Git tokens are never disclosed to the forge.
            Some(forge) if secret.is_none() => {
                self.authorize_by_forge(forge, access, target, credentials).await
            }
            // A token could grant access, and Git sends one only after a challenge.
            _ => AuthDecision::Unauthenticated,
        }
    }

    /// Returns whether anonymous clients have this access.
    fn allows_anonymous(&self, access: Access) -> bool {
        self.anonymous.is_some_and(|granted| granted >= access)
    }

    fn authorize_by_token(
        &self,
        access: Access,
        name: &str,
        token: &ValidGitToken,
    ) -> AuthDecision {
        match token.permissions.access_to(name).max(self.anonymous) {
            Some(granted) if granted >= access => AuthDecision::Allowed(token.user_name.clone()),
            Some(_) => AuthDecision::ReadOnly,
            None => AuthDecision::Hidden,
        }
    }

    async fn authorize_by_forge(
        &self,
        forge: &ForgeAuthorizer,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
    ) -> AuthDecision {
        let decision = forge.authorize(access, target, credentials).await;
        // Git sends credentials only after a challenge.
        if decision == AuthDecision::Hidden && credentials.is_none() {
            return AuthDecision::Unauthenticated;
        }
        if decision != AuthDecision::Hidden || access == Access::Read {
            return decision;
        }
        // The write is denied. Reveal that only if the client may read the repository.
        if self.allows_anonymous(Access::Read) {
            return AuthDecision::ReadOnly;
        }
        match forge.authorize(Access::Read, target, credentials).await {
            AuthDecision::Allowed(_) => AuthDecision::ReadOnly,
            // Never report not found unless the forge denied the read.
            AuthDecision::Unavailable => AuthDecision::Unavailable,
            AuthDecision::Hidden | AuthDecision::ReadOnly | AuthDecision::Unauthenticated => {
                AuthDecision::Hidden
            }
        }
    }
}

/// Returns the client's secret if it has the prefix of a Git token.
fn token_secret(credentials: Option<&ClientCredentials>) -> Option<&str> {
    let secret = credentials?.secret.as_str();
    secret.starts_with(git_token::PREFIX).then_some(secret)
}

#[cfg(test)]
mod tests {
    use super::tokens::tests::{ADDRESS, create_token, new_cache};
    use super::*;
    use trued_db::scratch::ScratchDatabase;

    /// The secret of the token that [`authorizer`] creates.
    const SECRET: &str = "truedgit_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    async fn authorizer(
        anonymous: Option<Access>,
        access: Access,
        pattern: &str,
    ) -> (ScratchDatabase, Authorizer) {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        assert_eq!(create_token(scratch.database(), 0, access, pattern, None).await, SECRET);
        let tokens = new_cache(scratch.database());
        (scratch, Authorizer::new(anonymous, None).with_tokens(tokens))
    }

    fn basic(secret: &str) -> ClientCredentials {
        ClientCredentials::parse(&format!("Basic {}", STANDARD.encode(format!("whoever:{secret}"))))
            .unwrap()
    }

    async fn check(
        authorizer: &Authorizer,
        access: Access,
        name: &str,
        secret: Option<&str>,
    ) -> AuthDecision {
        let credentials = secret.map(basic);
        authorizer
            .authorize(access, AuthTarget { name, id: None }, credentials.as_ref(), ADDRESS)
            .await
    }

    #[tokio::test]
    async fn token_grants_listed_access_and_hides_other_repositories() {
        let (_scratch, writes) = authorizer(None, Access::Write, "team/*").await;
        let ci = AuthDecision::Allowed("ci".into());
        assert_eq!(check(&writes, Access::Read, "team/a", Some(SECRET)).await, ci);
        assert_eq!(check(&writes, Access::Write, "team/a", Some(SECRET)).await, ci);
        for name in ["other/a", "team/a/b", "team"] {
            assert_eq!(
                check(&writes, Access::Read, name, Some(SECRET)).await,
                AuthDecision::Hidden,
                "{name}"
            );
            assert_eq!(
                check(&writes, Access::Write, name, Some(SECRET)).await,
                AuthDecision::Hidden,
                "{name}"
            );
        }
        let (_scratch, reads) = authorizer(None, Access::Read, "**").await;
        assert_eq!(check(&reads, Access::Read, "any/thing", Some(SECRET)).await, ci);
        assert_eq!(
            check(&reads, Access::Write, "any/thing", Some(SECRET)).await,
            AuthDecision::ReadOnly
        );
    }

    #[tokio::test]
    async fn challenges_missing_or_unknown_credentials_for_any_name() {
        let (_scratch, closed) = authorizer(None, Access::Write, "**").await;
        for name in ["there", "not-there"] {
            for access in [Access::Read, Access::Write] {
                assert_eq!(check(&closed, access, name, None).await, AuthDecision::Unauthenticated);
                assert_eq!(
                    check(&closed, access, name, Some("guess")).await,
                    AuthDecision::Unauthenticated
                );
            }
        }
    }

    #[tokio::test]
    async fn anonymous_access_is_limited_to_configured_level() {
        let (_scratch, open) = authorizer(Some(Access::Read), Access::Write, "team/*").await;
        assert_eq!(
            check(&open, Access::Read, "x", None).await,
            AuthDecision::Allowed("anonymous".into())
        );
        assert_eq!(check(&open, Access::Write, "x", None).await, AuthDecision::Unauthenticated);
        assert_eq!(check(&open, Access::Write, "x", Some(SECRET)).await, AuthDecision::ReadOnly);
        assert_eq!(
            check(&open, Access::Read, "x", Some(SECRET)).await,
            AuthDecision::Allowed("ci".into())
        );
        let (_scratch, anonymous_write) =
            authorizer(Some(Access::Write), Access::Read, "team/*").await;
        assert_eq!(
            check(&anonymous_write, Access::Write, "x", None).await,
            AuthDecision::Allowed("anonymous".into())
        );
        assert_eq!(
            check(&anonymous_write, Access::Write, "x", Some(SECRET)).await,
            AuthDecision::Allowed("ci".into())
        );
    }

    #[tokio::test]
    async fn only_usable_credentials_need_a_route() {
        let (_scratch, authorizer) = authorizer(Some(Access::Read), Access::Write, "a").await;
        let unknown = git_token::encode(&[9; 32]);
        for (access, secret, expected) in [
            (Access::Write, None, true),
            (Access::Write, Some("guess"), true),
            (Access::Write, Some(unknown.as_str()), true),
            (Access::Write, Some(SECRET), false),
            (Access::Read, None, false),
        ] {
            let credentials = secret.map(basic);
            let rejected =
                authorizer.rejects_for_any_repository(access, credentials.as_ref(), ADDRESS).await;
            assert_eq!(rejected, expected, "{access:?} {secret:?}");
        }
    }

    #[test]
    fn parses_basic_and_bearer_credentials() {
        assert_eq!(ClientCredentials::parse("Bearer abc").unwrap().secret, "abc");
        assert_eq!(basic("x:y").secret, "x:y");
        for invalid in ["", "Basic", "Basic %%%", "Digest x", "Negotiate abc"] {
            assert!(ClientCredentials::parse(invalid).is_none(), "{invalid}");
        }
        assert!(!format!("{:?}", basic("hidden")).contains("hidden"));
    }
}
