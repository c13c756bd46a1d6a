//! Authorizes the holders of signed tokens.

use super::{Access, Allowance, AuthDecision, Authorizer, ClientCredentials, SignedReference};
use std::net::IpAddr;
use trued_jwt::{GitIdentity, TokenError};

impl Authorizer {
    /// Returns `None` if the credentials are not a signed token, or may be one of the forge's own.
    pub(super) async fn verify_signed(
        &self,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> Option<Result<GitIdentity, TokenError>> {
        let ClientCredentials::Http { secret, .. } = credentials? else { return None };
        // Every JWT has a dot, and no Git token does.
        if !secret.contains('.') {
            return None;
        }
        match self.issuers.verify_git(secret, address).await {
            Err(TokenError::NotSigned) => None,
            Err(TokenError::UnknownIssuer) if self.forge.is_some() => None,
            Err(error) => {
                // The verifier cannot know whether anyone else accepts an unknown issuer.
                if error == TokenError::UnknownIssuer {
                    error.log(address);
                }
                Some(Err(error))
            }
            Ok(identity) => Some(Ok(identity)),
        }
    }

    pub(super) fn authorize_signed(
        &self,
        access: Access,
        name: &str,
        identity: GitIdentity,
    ) -> AuthDecision {
        let granted = identity.access_to(name);
        let refs = if access == Access::Read { None } else { identity.ref_limit(name) };
        let signed = Some(Box::new(SignedReference {
            user: identity.user.clone(),
            expires_at: identity.expires_at,
            basis: identity.basis(name),
        }));
        let allowance = Allowance { user: identity.user, refs, signed, upstream: None };
        self.compare_access(access, granted, allowance)
    }

    /// Allows what the token was allowed, while it is unexpired and its key and grant remain.
    pub(super) async fn authorize_signed_reference(
        &self,
        name: &str,
        signed: &SignedReference,
    ) -> AuthDecision {
        if signed.expires_at <= self.clock.fleet_time() {
            return AuthDecision::Unauthenticated;
        }
        match self.issuers.check_basis(&signed.basis, name).await {
            Ok(()) => AuthDecision::Allowed(signed.user.as_str().into()),
            Err(TokenError::Unavailable) => AuthDecision::Unavailable,
            Err(_) => AuthDecision::Unauthenticated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authorize::forge::ForgeAuthorizer;
    use crate::authorize::tokens::tests::ADDRESS;
    use crate::authorize::{AuthTarget, CredentialReference};
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;
    use trued_jwt::Issuers;
    use trued_model::Timestamp;
    use trued_runtime::http::TrustedRoots;
    use trued_testkit::jwt::{AUDIENCE, Issuer};

    const TARGET: AuthTarget<'static> = AuthTarget { name: "team/a", id: None };

    fn trusting(issuer: &Issuer, authorizer: Authorizer) -> Authorizer {
        let loaded = Issuers::load(&issuer.issuers_file(), &TrustedRoots::default());
        authorizer.with_issuers(loaded.unwrap())
    }

    async fn check(authorizer: &Authorizer, access: Access, token: &str) -> AuthDecision {
        let credentials = ClientCredentials::parse(&format!("Bearer {token}"));
        authorizer.authorize(access, TARGET, credentials.as_ref(), ADDRESS).await
    }

    #[tokio::test]
    async fn decision_carries_the_limits_and_anonymous_access_hides_no_invalid_token() {
        let directory = tempfile::tempdir().unwrap();
        let issuer = Issuer::new(directory.path());
        let authorizer = trusting(&issuer, Authorizer::new(Some(Access::Read), None));
        let token = issuer.sign("ann", json!({ "write": ["team/*"], "refs": ["refs/heads/a"] }));
        let AuthDecision::Allowed(allowance) = check(&authorizer, Access::Write, &token).await
        else {
            panic!("the token should allow a write");
        };
        assert_eq!(allowance.user, "ann");
        assert_eq!(allowance.refs, Some(vec!["refs/heads/a".to_owned()]));
        assert_eq!(check(&authorizer, Access::Admin, &token).await, AuthDecision::ReadOnly);

        for token in [format!("{token}A"), issuer.sign_claims(&Issuer::claims("ann", "other"))] {
            let decision = check(&authorizer, Access::Read, &token).await;
            assert_eq!(decision, AuthDecision::Unauthenticated);
        }

        let signed = *allowance.signed.unwrap();
        let valid = CredentialReference::SignedToken(signed.clone());
        let decision = authorizer.authorize_reference(Access::Write, TARGET, &valid, ADDRESS).await;
        assert_eq!(decision, AuthDecision::Allowed("ann".into()));
        let rotated = trusting(&Issuer::new(directory.path()), Authorizer::new(None, None));
        let decision = rotated.authorize_reference(Access::Write, TARGET, &valid, ADDRESS).await;
        assert_eq!(decision, AuthDecision::Unauthenticated);

        let expired = SignedReference { expires_at: Timestamp::EPOCH, ..signed };
        let expired = CredentialReference::SignedToken(expired);
        let decision =
            authorizer.authorize_reference(Access::Read, TARGET, &expired, ADDRESS).await;
        assert_eq!(decision, AuthDecision::Unauthenticated);
    }

    #[tokio::test]
    async fn tokens_expire_by_the_fleets_clock() {
        let directory = tempfile::tempdir().unwrap();
        let issuer = Issuer::new(directory.path());
        let clock = trued_runtime::clock::DatabaseClock::default();
        let authorizer = trusting(&issuer, Authorizer::new(None, None)).with_clock(&clock);
        let now = trued_runtime::clock::now().as_secs();
        for (fleet_time, expiry) in [(now + 7_200, now + 3_600), (now - 7_200, now - 3_600)] {
            clock.sync(async { Ok::<_, ()>(Timestamp::from_secs(fleet_time)) }).await.unwrap();
            let mut claims = Issuer::claims("ann", AUDIENCE);
            claims["trued"] = json!({ "read": ["**"] });
            claims["exp"] = json!(expiry);
            let token = issuer.sign_claims(&claims);
            let decision = check(&authorizer, Access::Read, &token).await;
            assert_eq!(matches!(decision, AuthDecision::Allowed(_)), fleet_time < expiry);
        }
    }

    #[tokio::test]
    async fn forge_sees_only_tokens_of_other_issuers_and_never_grants_admin() {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        let allow = axum::Router::new().fallback(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::ready("")
        });
        let url = format!("http://{}", trued_testkit::http::serve_http(allow).await);
        let forge = ForgeAuthorizer::new(&url, &TrustedRoots::default(), Duration::ZERO).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let issuer = Issuer::new(directory.path());
        let authorizer = trusting(&issuer, Authorizer::new(None, Some(forge)));

        let ours = issuer.sign_claims(&Issuer::claims("ann", "other"));
        assert_eq!(check(&authorizer, Access::Read, &ours).await, AuthDecision::Unauthenticated);
        let token = issuer.sign("ann", json!({ "read": ["**"] }));
        for pair in [format!("x:{token}"), format!("{token}:"), format!("{token}:x-oauth-basic")] {
            let basic = ClientCredentials::parse(&format!("Basic {}", STANDARD.encode(pair)));
            let decision =
                authorizer.authorize(Access::Read, TARGET, basic.as_ref(), ADDRESS).await;
            assert!(matches!(decision, AuthDecision::Allowed(allowed) if allowed.user == "ann"));
        }
        assert_eq!(requests.load(Ordering::Relaxed), 0);

        let mut claims = Issuer::claims("ann", AUDIENCE);
        claims["iss"] = json!("https://forge.example");
        let theirs = issuer.sign_claims(&claims);
        let decision = check(&authorizer, Access::Write, &theirs).await;
        assert_eq!(decision, AuthDecision::Allowed("forge user".into()));
        assert_eq!(check(&authorizer, Access::Admin, &theirs).await, AuthDecision::ReadOnly);
    }
}
