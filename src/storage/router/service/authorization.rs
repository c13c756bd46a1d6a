//! The authorization layer: resolves the repository name and checks the client's access.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tower::ServiceExt as _;
use trued_db::Database;
use trued_db::storage::mirrors::prefixes;
use trued_model::client::Client;
use trued_replication::creation::CreationQuota;
use trued_rpc::AgentClient;

use super::context::RequestContext;
use super::recheck::{AccessClaim, Proof};
use super::request::AuthorizedRequest;
use super::{
    ConcurrencyLimits, GitCall, GitError, GitRequest, GitResponse, LfsCall, LfsRequest, Next,
    Rejection,
};
use crate::authorize::{Access, AuthDecision, AuthTarget, Authorizer};
use crate::lfs::{LfsContext, LfsToken};
use crate::route_cache::{DatabaseDown, RouteCache};
use crate::target::GitRequestTarget;

/// One address may ask for this many unknown names below mirrored prefixes in this time. Each costs
/// the upstream a request, and a CI job with many submodules asks for some tens at once.
pub(super) const MAX_LOOKUPS: usize = 50;
pub(super) const LOOKUP_WINDOW: Duration = Duration::from_secs(10);

/// Turns a [`GitRequest`] into an [`AuthorizedRequest`].
pub(super) struct Authorization {
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) route_cache: Arc<RouteCache>,
    pub(super) limits: Arc<ConcurrencyLimits>,
    pub(super) lfs: Option<Arc<LfsContext>>,
    pub(super) database: Database,
    pub(super) agents: AgentClient,
    pub(super) lookups: CreationQuota,
}

impl Authorization {
    pub(super) async fn authorize(
        self: Arc<Self>,
        request: GitRequest,
        next: Next<AuthorizedRequest>,
    ) -> Result<GitResponse, Rejection> {
        let authorized = self.check(request).await?;
        let claim = Arc::clone(&authorized.context.claim);
        // Inner layers know only that the body failed.
        let result = next.oneshot(authorized).await;
        result.map_err(|rejection| match claim.lost.get() {
            Some(lost) => Rejection::from(lost.clone()),
            None => rejection,
        })
    }

    /// Returns the content of a token that is authentic, unexpired and issued for `access`.
    fn verify_lfs_token(&self, token: &str, access: Access) -> Option<LfsToken> {
        let lfs = self.lfs.as_ref()?;
        LfsToken::decode(token, &lfs.key)
            .filter(|token| token.access == access && token.expires_at > lfs.clock.fleet_time())
    }

    fn count_lookup(&self, address: IpAddr, target: &GitRequestTarget) -> Result<(), GitError> {
        if self.lookups.allows_lookup(address, target.bare_name()) {
            return Ok(());
        }
        Err(GitError::Overloaded("too many requests for new mirrors; try again later".to_owned()))
    }

    async fn check(&self, request: GitRequest) -> Result<AuthorizedRequest, Rejection> {
        let GitRequest { name, credentials, address, connection, protocol, route_override, call } =
            request;
        let arrived = tokio::time::Instant::now();
        let access = call.access();
        let mut target = GitRequestTarget::new(name, call.endpoint())
            .ok_or(Rejection::from(GitError::NotFound))?;
        // Git always tries without credentials first, so do not count that as a rejection.
        let challenge = match credentials {
            Some(_) => Rejection::from(GitError::Unauthenticated),
            None => Rejection::uncounted(GitError::Unauthenticated),
        };

        let _permit = self.limits.begin_authorization(address)?;
        let token = match &call {
            GitCall::Lfs(LfsRequest { token: Some(token), .. }) => {
                let verified = self.verify_lfs_token(token, access);
                Some(verified.ok_or(Rejection::from(GitError::Unauthenticated))?)
            }
            _ => None,
        };
        if token.is_none()
            && self
                .authorizer
                .rejects_for_any_repository(access, credentials.as_ref(), address)
                .await
        {
            return Err(challenge);
        }

        // Access depends on the repository's current name, which only the route has.
        let mut route = match access {
            Access::Read => self.route_cache.resolve_for_read(&target).await,
            Access::Write | Access::Admin => self.route_cache.resolve(&target).await,
        };
        let mut prefix = None;
        if matches!(route, Ok(None)) && access == Access::Read {
            match prefixes::covering(&self.database, &target.name).await {
                Ok(covering) => prefix = covering,
                // No mirror can have a name that the database cannot store.
                Err(error) if error.encoding_refusal().is_some() => {}
                Err(_) => route = Err(DatabaseDown),
            }
        }
        // Forges ignore case, so every spelling means the one mirror.
        if prefix.is_some() && target.name.contains(|letter: char| letter.is_ascii_uppercase()) {
            target.name.make_ascii_lowercase();
            route = self.route_cache.resolve(&target).await;
        }
        let prefix = prefix.filter(|_| matches!(route, Ok(None)));
        if prefix.is_some() && self.authorizer.asks_upstream(credentials.as_ref()) {
            self.count_lookup(address, &target)?;
        }
        let found = route.as_ref().ok().and_then(Option::as_deref);
        let auth_target = AuthTarget::resolved(&target, found);
        if let Some(cached) = found.filter(|route| route.is_fallback)
            && (credentials.is_some() || token.is_some())
        {
            self.authorizer.heed_revocations(&self.agents, cached).await;
        }

        let claim = Arc::new(AccessClaim {
            authorizer: Arc::clone(&self.authorizer),
            access,
            proof: token.map_or(Proof::Credentials(credentials), Proof::LfsToken),
            address,
            granted: OnceLock::new(),
            origin: OnceLock::new(),
            lost: OnceLock::new(),
        });
        let decision = match &claim.proof {
            // Dispatch reports the failed lookup.
            Proof::LfsToken(token) if route.is_err() => {
                AuthDecision::Allowed(token.user.as_str().into())
            }
            _ => claim.decide(auth_target).await,
        };

        match decision {
            AuthDecision::Allowed(allowance) => {
                if prefix.is_some() {
                    self.count_lookup(address, &target)?;
                }
                let user = &claim.granted.get_or_init(|| allowance).user;
                let client = Client::new(user, address);
                if access != Access::Read {
                    claim.record_origin().await;
                }
                let call = guard_body(call, &claim, auth_target);
                connection.assign(&client)?;
                let context =
                    RequestContext { target, client, claim, protocol, route_override, arrived };
                Ok(AuthorizedRequest { context, route, prefix, call, shed: None })
            }
            AuthDecision::Hidden => Err(Rejection::from(GitError::NotFound)),
            AuthDecision::Unauthenticated => Err(challenge),
            AuthDecision::ReadOnly if access == Access::Admin => {
                let message = "you do not have admin access to this repository";
                Err(Rejection::from(GitError::Forbidden(message.to_owned())))
            }
            AuthDecision::ReadOnly => Err(Rejection::from(GitError::Forbidden(
                "you have read access to this repository, but not push access".to_owned(),
            ))),
            // Do not drain the body of an unauthenticated request.
            AuthDecision::Unavailable => {
                Err(Rejection::unavailable("the authorization service is unavailable"))
            }
        }
    }
}

/// Makes the body of a read or an LFS upload fail once the client has lost its access. A push is
/// checked at its commit instead, where git can be told the reason.
fn guard_body(call: GitCall, claim: &Arc<AccessClaim>, target: AuthTarget<'_>) -> GitCall {
    match call {
        GitCall::Read { service, body, gzip } => {
            GitCall::Read { service, body: claim.guard(body, target), gzip }
        }
        GitCall::Lfs(mut request) => {
            if let LfsCall::Upload(object, body) = request.call {
                request.call = LfsCall::Upload(object, claim.guard(body, target));
            }
            GitCall::Lfs(request)
        }
        GitCall::AdvertiseFetch
        | GitCall::AdvertisePush
        | GitCall::Push(_)
        | GitCall::Content(_) => call,
    }
}
