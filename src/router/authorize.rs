//! Authorizes Git clients using a token file, an external forge or anonymous access.
//!
//! A repository that the client may not read is reported as not found. Missing or unknown
//! credentials get the same authentication challenge for every repository name.

pub mod forge;
pub mod tokens;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use forge::ForgeAuthorizer;
use std::sync::Arc;
use std::time::Duration;
use tokens::{ClientToken, TokenFile};
use tokio_util::sync::CancellationToken;
use trued_runtime::shutdown::wait_for_reload;

/// Interval between checks of the token file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The requested level of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Access {
    /// Clone and fetch.
    Read,
    /// Push.
    Write,
}

impl Access {
    /// Returns `read` or `write`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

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
    /// The forge is unavailable.
    Unavailable,
}

/// User name of anonymous clients.
const ANONYMOUS_USER: &str = "anonymous";

/// Authorizes Git client requests.
#[derive(Debug)]
pub struct Authorizer {
    anonymous: Option<Access>,
    tokens: Option<TokenFile>,
    forge: Option<ForgeAuthorizer>,
}

impl Authorizer {
    /// Creates an authorizer from any combination of sources. With none, all access is denied.
    #[must_use]
    pub const fn new(
        anonymous: Option<Access>,
        tokens: Option<TokenFile>,
        forge: Option<ForgeAuthorizer>,
    ) -> Self {
        Self { anonymous, tokens, forge }
    }

    /// Returns whether no source of access is configured.
    #[must_use]
    pub const fn denies_all(&self) -> bool {
        self.anonymous.is_none() && self.tokens.is_none() && self.forge.is_none()
    }

    /// Authorizes a request.
    pub async fn authorize(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
    ) -> AuthDecision {
        let anonymous_allowed = self.allows_anonymous(access);
        if let Some(credentials) = credentials
            && let Some(token) =
                self.tokens.as_ref().and_then(|tokens| tokens.find(&credentials.secret))
        {
            return self.authorize_by_token(access, target.name, &token);
        }
        // With anonymous access, unknown credentials are ignored.
        if anonymous_allowed {
            return AuthDecision::Allowed(ANONYMOUS_USER.to_owned());
        }
        match &self.forge {
            // No credentials could grant access, so do not send a challenge.
            None if self.tokens.is_none() && self.anonymous.is_some() => AuthDecision::ReadOnly,
            None => AuthDecision::Unauthenticated,
            Some(forge) => self.authorize_by_forge(forge, access, target, credentials).await,
        }
    }

    /// Returns whether anonymous clients have this access.
    fn allows_anonymous(&self, access: Access) -> bool {
        self.anonymous.is_some_and(|granted| granted >= access)
    }

    fn authorize_by_token(&self, access: Access, name: &str, token: &ClientToken) -> AuthDecision {
        let covers = token.covers(name);
        if covers && token.access >= access {
            return AuthDecision::Allowed(token.name.clone());
        }
        let can_read = covers || self.allows_anonymous(Access::Read);
        match access {
            _ if self.allows_anonymous(access) => AuthDecision::Allowed(token.name.clone()),
            Access::Read if can_read => AuthDecision::Allowed(token.name.clone()),
            Access::Write if can_read => AuthDecision::ReadOnly,
            _ => AuthDecision::Hidden,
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

/// Reloads the token file whenever it changes, until stopped.
pub async fn watch(authorizer: Arc<Authorizer>, stop: CancellationToken) {
    let Some(tokens) = &authorizer.tokens else { return };
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = wait_for_reload(RELOAD_INTERVAL) => tokens.poll(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "a-long-secret";

    fn authorizer(
        anonymous: Option<Access>,
        rights: &str,
    ) -> (tempfile::NamedTempFile, Authorizer) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("# of tests\nci sha256:{} {rights}\n", tokens::digest(SECRET));
        std::fs::write(file.path(), text).unwrap();
        let tokens = TokenFile::open(file.path()).unwrap();
        (file, Authorizer::new(anonymous, Some(tokens), None))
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
        authorizer.authorize(access, AuthTarget { name, id: None }, credentials.as_ref()).await
    }

    #[tokio::test]
    async fn token_grants_listed_access_and_hides_other_repositories() {
        let (_file, writes) = authorizer(None, "write team/*");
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
        let (_file, reads) = authorizer(None, "read **");
        assert_eq!(check(&reads, Access::Read, "any/thing", Some(SECRET)).await, ci);
        assert_eq!(
            check(&reads, Access::Write, "any/thing", Some(SECRET)).await,
            AuthDecision::ReadOnly
        );
    }

    #[tokio::test]
    async fn challenges_missing_or_unknown_credentials_for_any_name() {
        let (_file, closed) = authorizer(None, "write **");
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
        let alone = Authorizer::new(Some(Access::Read), None, None);
        assert_eq!(check(&alone, Access::Write, "x", None).await, AuthDecision::ReadOnly);
        let (_file, open) = authorizer(Some(Access::Read), "write team/*");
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
        let (_file, anonymous_write) = authorizer(Some(Access::Write), "read team/*");
        assert_eq!(
            check(&anonymous_write, Access::Write, "x", None).await,
            AuthDecision::Allowed("anonymous".into())
        );
        assert_eq!(
            check(&anonymous_write, Access::Write, "x", Some(SECRET)).await,
            AuthDecision::Allowed("ci".into())
        );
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
