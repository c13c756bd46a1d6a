//! Authorizes Git clients using Git tokens, signed tokens, SSH keys, an external forge or
//! anonymous access.
//!
//! A repository that the client may not read is reported as not found. Missing or unknown
//! credentials get the same authentication challenge for every repository name.

pub mod forge;
mod revocations;
mod signed;
pub mod ssh;
pub(crate) mod tokens;

use crate::target::GitRequestTarget;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use forge::{ForgeAuthorizer, UpstreamGrant};
use serde::{Deserialize, Serialize};
use ssh::SshTrust;
use std::net::IpAddr;
use std::sync::Arc;
use tokens::{CredentialCache, CredentialId, CredentialStatus};
use trued_db::serving::routing::Route;
use trued_jwt::{Basis, Issuers, TokenError};
use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::permissions::Permissions;
use trued_model::token::TokenKind;
use trued_runtime::clock::DatabaseClock;

pub use ssh::{SshAuthError, SshIdentity};
pub use trued_model::permissions::Access;

/// The credentials of a Git client. Each request verifies them again.
#[derive(Clone, PartialEq, Eq)]
pub enum ClientCredentials {
    /// An `Authorization` header.
    Http {
        /// The complete header, forwarded to the forge.
        header: String,
        /// The Basic password or the Bearer token.
        secret: String,
    },
    /// A key or certificate from [`Authorizer::authenticate_ssh_key`] or
    /// [`Authorizer::authenticate_ssh_certificate`].
    Ssh(Arc<SshIdentity>),
}

impl std::fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientCredentials { … }")
    }
}

impl ClientCredentials {
    /// Parses an `Authorization` header. Returns `None` unless it is Basic, Bearer or `token`.
    pub fn parse(header: &str) -> Option<Self> {
        let (scheme, rest) = header.split_once(' ')?;
        let rest = rest.trim();
        let secret = if scheme.eq_ignore_ascii_case("basic") {
            let decoded = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
            let (user, password) = decoded.split_once(':')?;
            // As in `https://TOKEN@host`. Taken for a name, the token would reach the forge.
            let rank = |field: &str| {
                (field.starts_with(TokenKind::Git.prefix()), trued_jwt::is_token(field))
            };
            let is_in_user = rank(user) > rank(password);
            String::from(if is_in_user { user } else { password })
        } else if scheme.eq_ignore_ascii_case("bearer") || scheme.eq_ignore_ascii_case("token") {
            rest.to_owned()
        } else {
            return None;
        };
        Some(Self::Http { header: header.to_owned(), secret })
    }

    /// Returns the `Authorization` header of HTTP credentials.
    pub(crate) fn header(&self) -> Option<&str> {
        match self {
            Self::Http { header, .. } => Some(header),
            Self::Ssh(_) => None,
        }
    }

    /// Returns `None` for a password that only the forge knows, which cannot be verified again
    /// without being stored.
    pub(crate) fn reference(&self) -> Option<CredentialReference> {
        match self {
            Self::Http { secret, .. } => {
                TokenKind::Git.hash(secret).map(CredentialReference::GitToken)
            }
            Self::Ssh(identity) => Some(CredentialReference::Ssh(SshIdentity::clone(identity))),
        }
    }
}

/// Names credentials without containing a secret. It proves nothing unless a router has signed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CredentialReference {
    /// The hash of a Git token.
    GitToken([u8; 32]),
    Ssh(SshIdentity),
    SignedToken(SignedReference),
}

/// What is checked again of a signed token, for one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedReference {
    user: String,
    pub(crate) expires_at: Timestamp,
    basis: Basis,
}

/// The repository for which access is requested.
#[derive(Debug, Clone, Copy)]
pub struct AuthTarget<'a> {
    /// The repository's name, or the requested name if it does not exist.
    pub name: &'a str,
    /// `None` if the repository does not exist.
    pub id: Option<RepositoryId>,
}

impl<'a> AuthTarget<'a> {
    /// Prefers the route's name, because a request may use a former one.
    pub(crate) fn resolved(target: &'a GitRequestTarget, route: Option<&'a Route>) -> Self {
        Self {
            name: route.map_or(target.bare_name(), |route| route.name.as_str()),
            id: route.map(|route| route.id),
        }
    }
}

/// The user of an allowed request, and the limits of a signed token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowance {
    pub user: String,
    /// Patterns of the refs that may be written. `None` means all.
    pub refs: Option<Vec<String>>,
    /// `None` for other credentials than a signed token.
    pub signed: Option<Box<SignedReference>>,
    /// Set if it rests on access to whichever repository has the upstream's name now.
    pub upstream: Option<Box<UpstreamGrant>>,
}

impl From<&str> for Allowance {
    fn from(user: &str) -> Self {
        Self { user: user.to_owned(), refs: None, signed: None, upstream: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthDecision {
    Allowed(Allowance),
    /// The client may read the upstream, but not the mirror, which may hold another repository.
    UpstreamOnly(Allowance),
    /// Denied. The repository is reported as not found.
    Hidden,
    /// The client may read, but lacks the requested access.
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
    tokens: Option<CredentialCache>,
    /// The hash of the Git token of the user who runs `trued up`.
    local_token: Option<[u8; 32]>,
    forge: Option<ForgeAuthorizer>,
    ssh_trust: Option<SshTrust>,
    issuers: Issuers,
    clock: DatabaseClock,
}

impl Authorizer {
    /// Creates an authorizer. The router adds Git tokens when it starts.
    pub fn new(anonymous: Option<Access>, forge: Option<ForgeAuthorizer>) -> Self {
        let issuers = Issuers::default();
        let clock = DatabaseClock::default();
        Self { anonymous, tokens: None, local_token: None, forge, ssh_trust: None, issuers, clock }
    }

    /// Also grants everything to the Git token with this hash, which is not in the database.
    pub fn with_local_token(self, hash: Option<[u8; 32]>) -> Self {
        Self { local_token: hash, ..self }
    }

    /// Also accepts the signed tokens of these issuers.
    pub fn with_issuers(self, issuers: Issuers) -> Self {
        Self { issuers: issuers.with_clock(&self.clock), ..self }
    }

    /// Lets signed tokens and SSH certificates expire by the fleet's time instead of this host's.
    pub fn with_clock(self, clock: &DatabaseClock) -> Self {
        Self { issuers: self.issuers.with_clock(clock), clock: clock.clone(), ..self }
    }

    /// Also accepts SSH certificates and rejects revoked SSH keys.
    pub fn with_ssh_trust(self, trust: SshTrust) -> Self {
        Self { ssh_trust: Some(trust), ..self }
    }

    /// Also accepts the Git tokens and SSH keys in the database.
    pub(crate) fn with_tokens(self, tokens: CredentialCache) -> Self {
        Self { tokens: Some(tokens.with_local_token(self.local_token)), ..self }
    }

    /// Gives the external authorizer the mirrors, and the readers that it has allowed.
    pub(crate) fn with_database(self, db: &trued_db::Database) -> Self {
        Self { forge: self.forge.map(|forge| forge.with_database(db)), ..self }
    }

    pub(crate) const fn forge(&self) -> Option<&ForgeAuthorizer> {
        self.forge.as_ref()
    }

    /// Whether a read with these credentials may cost the upstream of a mirror a request.
    pub(crate) fn asks_upstream(&self, credentials: Option<&ClientCredentials>) -> bool {
        self.forge.as_ref().is_some_and(ForgeAuthorizer::is_upstream)
            && !self.allows_anonymous(Access::Read)
            && token_secret(credentials).is_none()
            && ssh_identity(credentials).is_none()
    }

    /// Returns whether the credentials are insufficient for every repository, so that the request
    /// needs no route lookup.
    pub async fn rejects_for_any_repository(
        &self,
        access: Access,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> bool {
        if let Some(verified) = self.verify_signed(credentials, address).await {
            return verified.is_err_and(|error| error != TokenError::Unavailable);
        }
        if self.allows_anonymous(access) || ssh_identity(credentials).is_some() {
            return false;
        }
        if let Some(secret) = token_secret(credentials)
            && let Some(tokens) = &self.tokens
        {
            return tokens.verify(secret, access, address).await == CredentialStatus::Invalid;
        }
        self.forge.is_none()
    }

    /// Authorizes a request from `address`.
    pub async fn authorize(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> AuthDecision {
        if let Some(identity) = ssh_identity(credentials) {
            return self.authorize_ssh(access, target, identity, address).await;
        }
        match self.verify_signed(credentials, address).await {
            Some(Ok(identity)) => return self.authorize_signed(access, target.name, identity),
            Some(Err(TokenError::Unavailable)) => return AuthDecision::Unavailable,
            Some(Err(_)) => return AuthDecision::Unauthenticated,
            None => {}
        }
        let secret = token_secret(credentials);
        if let Some(hash) = secret.and_then(|secret| TokenKind::Git.hash(secret)) {
            return self.authorize_git_token(access, target, hash, address).await;
        }

        // With anonymous access, unknown credentials are ignored.
        if self.allows_anonymous(access) {
            return AuthDecision::Allowed(ANONYMOUS_USER.into());
        }
        match &self.forge {
            // Git tokens are never disclosed to the forge.
            Some(forge) if secret.is_none() => {
                self.authorize_by_forge(forge, access, target, credentials, address).await
            }
            // A token could grant access, and Git sends one only after a challenge.
            _ => AuthDecision::Unauthenticated,
        }
    }

    /// Finds the user of HTTP credentials, whatever they may access. Anonymous access does not
    /// apply, because clients use this to test their credentials.
    pub async fn identify(&self, credentials: &ClientCredentials, address: IpAddr) -> AuthDecision {
        match self.verify_signed(Some(credentials), address).await {
            Some(Ok(identity)) => return AuthDecision::Allowed(identity.user.as_str().into()),
            Some(Err(TokenError::Unavailable)) => return AuthDecision::Unavailable,
            Some(Err(_)) => return AuthDecision::Unauthenticated,
            None => {}
        }
        match (token_secret(Some(credentials)), &self.tokens, &self.forge) {
            (Some(secret), Some(tokens), _) => {
                match tokens.verify(secret, Access::Read, address).await {
                    CredentialStatus::Valid(token) => {
                        AuthDecision::Allowed(token.user_name.as_str().into())
                    }
                    CredentialStatus::Invalid => AuthDecision::Unauthenticated,
                    CredentialStatus::Unverifiable => AuthDecision::Unavailable,
                }
            }
            (None, _, Some(forge)) => forge.authenticate(credentials).await,
            _ => AuthDecision::Unauthenticated,
        }
    }

    /// Returns the name of a Git token, or the fingerprint of an SSH key.
    pub(crate) async fn credential_name(
        &self,
        credentials: &ClientCredentials,
        address: IpAddr,
    ) -> Option<String> {
        if let ClientCredentials::Ssh(identity) = credentials {
            return Some(identity.fingerprint().to_owned());
        }
        let secret = token_secret(Some(credentials))?;
        match self.tokens.as_ref()?.verify(secret, Access::Read, address).await {
            CredentialStatus::Valid(token) => token.token_name.clone(),
            CredentialStatus::Invalid | CredentialStatus::Unverifiable => None,
        }
    }

    /// Returns patterns that match exactly the repositories that the client may read, or `None` if
    /// only [`Self::authorize`] can tell: a forge decides, or the credentials are not verified.
    pub async fn readable_patterns(
        &self,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> Option<Vec<String>> {
        let signed = self.verify_signed(credentials, address).await.transpose().ok()?;
        if self.allows_anonymous(Access::Read) {
            return Some(vec!["**".to_owned()]);
        }
        if let Some(identity) = signed {
            return Some(identity.readable_patterns());
        }
        let secret = token_secret(credentials)?;
        match self.tokens.as_ref()?.verify(secret, Access::Read, address).await {
            CredentialStatus::Valid(token) => {
                Some(token.permissions.0.patterns().cloned().collect())
            }
            CredentialStatus::Invalid | CredentialStatus::Unverifiable => None,
        }
    }

    /// Authorizes a request as if the referenced credentials had made it.
    pub(crate) async fn authorize_reference(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        reference: &CredentialReference,
        address: IpAddr,
    ) -> AuthDecision {
        match reference {
            CredentialReference::GitToken(hash) => {
                self.authorize_git_token(access, target, *hash, address).await
            }
            CredentialReference::Ssh(identity) => {
                let identity = Arc::new(identity.clone());
                self.authorize_ssh(access, target, &identity, address).await
            }
            CredentialReference::SignedToken(signed) => {
                self.authorize_signed_reference(target.name, signed).await
            }
        }
    }

    async fn authorize_git_token(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        hash: [u8; 32],
        address: IpAddr,
    ) -> AuthDecision {
        let id = CredentialId::Token(hash);
        let status = match &self.tokens {
            Some(tokens) => tokens.verify_and_record_use(&id, access, address).await,
            None => CredentialStatus::Invalid,
        };
        match status {
            CredentialStatus::Valid(token) => {
                let permissions = &token.permissions.0;
                self.authorize_by_patterns(access, target.name, &token.user_name, permissions)
            }
            CredentialStatus::Unverifiable => AuthDecision::Unavailable,
            CredentialStatus::Invalid if self.allows_anonymous(access) => {
                AuthDecision::Allowed(ANONYMOUS_USER.into())
            }
            CredentialStatus::Invalid => AuthDecision::Unauthenticated,
        }
    }

    fn allows_anonymous(&self, access: Access) -> bool {
        self.anonymous.is_some_and(|granted| granted >= access)
    }

    fn authorize_by_patterns(
        &self,
        access: Access,
        name: &str,
        user: &str,
        permissions: &Permissions,
    ) -> AuthDecision {
        self.compare_access(access, permissions.access_to(name), user.into())
    }

    fn compare_access(
        &self,
        requested: Access,
        granted: Option<Access>,
        allowance: Allowance,
    ) -> AuthDecision {
        match granted.max(self.anonymous) {
            Some(granted) if granted >= requested => AuthDecision::Allowed(allowance),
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
        address: IpAddr,
    ) -> AuthDecision {
        // A forge that ignores the access level must not let its readers delete repositories.
        let decision = match access {
            Access::Admin => AuthDecision::Hidden,
            Access::Read | Access::Write => {
                forge.authorize(access, target, credentials, address).await
            }
        };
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
        match forge.authorize(Access::Read, target, credentials, address).await {
            AuthDecision::Allowed(_) | AuthDecision::UpstreamOnly(_) => AuthDecision::ReadOnly,
            // Never report not found unless the forge denied the read.
            AuthDecision::Unavailable => AuthDecision::Unavailable,
            AuthDecision::Unauthenticated if access == Access::Admin => {
                AuthDecision::Unauthenticated
            }
            AuthDecision::Hidden | AuthDecision::ReadOnly | AuthDecision::Unauthenticated => {
                AuthDecision::Hidden
            }
        }
    }
}

/// Returns the client's secret if it has the prefix of a Git token.
fn token_secret(credentials: Option<&ClientCredentials>) -> Option<&str> {
    let ClientCredentials::Http { secret, .. } = credentials? else { return None };
    secret.starts_with(TokenKind::Git.prefix()).then_some(secret.as_str())
}

fn ssh_identity(credentials: Option<&ClientCredentials>) -> Option<&Arc<SshIdentity>> {
    match credentials? {
        ClientCredentials::Ssh(identity) => Some(identity),
        ClientCredentials::Http { .. } => None,
    }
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
    async fn identifies_only_valid_credentials_despite_anonymous_access() {
        let (_scratch, open) = authorizer(Some(Access::Write), Access::Read, "a").await;
        assert_eq!(
            open.identify(&basic(SECRET), ADDRESS).await,
            AuthDecision::Allowed("ci".into())
        );
        let unknown = TokenKind::Git.encode(&[9; 32]);
        for secret in ["guess", unknown.as_str()] {
            assert_eq!(open.identify(&basic(secret), ADDRESS).await, AuthDecision::Unauthenticated);
        }
    }

    #[tokio::test]
    async fn only_usable_credentials_need_a_route() {
        let (_scratch, authorizer) = authorizer(Some(Access::Read), Access::Write, "a").await;
        let unknown = TokenKind::Git.encode(&[9; 32]);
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

    #[tokio::test]
    async fn only_an_admin_pattern_grants_admin_access() {
        let (_scratch, admin) = authorizer(None, Access::Admin, "team/*").await;
        for access in [Access::Read, Access::Write, Access::Admin] {
            let decision = check(&admin, access, "team/a", Some(SECRET)).await;
            assert_eq!(decision, AuthDecision::Allowed("ci".into()));
        }
        assert_eq!(check(&admin, Access::Admin, "x", Some(SECRET)).await, AuthDecision::Hidden);
        let patterns = admin.readable_patterns(Some(&basic(SECRET)), ADDRESS).await;
        assert_eq!(patterns, Some(vec!["team/*".to_owned()]));

        let (_scratch, open) = authorizer(Some(Access::Write), Access::Write, "**").await;
        assert_eq!(check(&open, Access::Admin, "x", Some(SECRET)).await, AuthDecision::ReadOnly);
        assert_eq!(check(&open, Access::Admin, "x", None).await, AuthDecision::Unauthenticated);
    }

    #[test]
    fn parses_basic_and_bearer_credentials() {
        let bearer = ClientCredentials::parse("Bearer abc").unwrap();
        assert!(matches!(bearer, ClientCredentials::Http { secret, .. } if secret == "abc"));
        assert!(matches!(basic("x:y"), ClientCredentials::Http { secret, .. } if secret == "x:y"));
        for invalid in ["", "Basic", "Basic %%%", "Digest x", "Negotiate abc"] {
            assert!(ClientCredentials::parse(invalid).is_none(), "{invalid}");
        }
        assert!(!format!("{:?}", basic("hidden")).contains("hidden"));
    }

    #[test]
    fn git_token_is_recognized_in_either_field_and_so_never_forwarded() {
        for fields in [format!("{SECRET}:"), format!("{SECRET}:x"), format!("ann:{SECRET}")] {
            let credentials =
                ClientCredentials::parse(&format!("Basic {}", STANDARD.encode(fields)));
            assert_eq!(token_secret(credentials.as_ref()), Some(SECRET));
        }
    }
}
