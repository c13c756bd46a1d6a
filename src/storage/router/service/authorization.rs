//! The authorization layer: resolves the repository name and checks the client's access.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tower::ServiceExt as _;
use trued_db::Database;
use trued_db::serving::routing::Route;
use trued_db::storage::mirrors::{prefixes, reads};
use trued_model::client::Client;
use trued_model::mirror::{MirroredPrefix, push_refusal};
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

/// One address may ask for this many names below mirrored prefixes in this time that do not turn
/// out to exist. Each costs the upstream a request, and a CI job asks for some tens at once.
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
        let looked_up = authorized.prefix.as_ref().map(|_| authorized.context.target.clone());
        let result = next.oneshot(authorized).await;
        if let Some(target) = looked_up.filter(|_| result.as_ref().is_ok_and(is_success)) {
            self.lookups.refund_lookup(claim.address, target.bare_name());
        }
        // Inner layers know only that the body failed.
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

    /// Also returns the prefix of a name that is read, and that no repository has yet.
    async fn resolve(
        &self,
        target: &mut GitRequestTarget,
        access: Access,
    ) -> (Result<Option<Arc<Route>>, DatabaseDown>, Option<MirroredPrefix>) {
        if access != Access::Read {
            return (self.route_cache.resolve(target).await, None);
        }
        let route = self.route_cache.resolve_for_read(target).await;
        if !matches!(route, Ok(None)) {
            return (route, None);
        }
        match self.covering_prefix(target).await {
            Ok(Some(prefix)) => {
                let route = self.route_cache.resolve(target).await;
                let prefix = matches!(route, Ok(None)).then_some(prefix);
                (route, prefix)
            }
            // No mirror can have a name that the database cannot store.
            Err(error) if error.encoding_refusal().is_none() => (Err(DatabaseDown), None),
            Ok(None) | Err(_) => (route, None),
        }
    }

    /// Also puts the name into lower case, as far as the prefix and its upstream ignore case.
    async fn covering_prefix(
        &self,
        target: &mut GitRequestTarget,
    ) -> trued_db::Result<Option<MirroredPrefix>> {
        let db = &self.database;
        let Some(prefix) = prefixes::covering(db, &target.name).await? else { return Ok(None) };
        target.name.replace_range(..prefix.prefix.len(), &prefix.prefix);
        if target.name.contains(char::is_uppercase)
            && prefixes::ignores_case(db, &prefix.prefix).await?
        {
            target.name.make_ascii_lowercase();
        }
        Ok(Some(prefix))
    }

    /// Returns where a mirror takes its pushes, even if it has yet to be created.
    async fn upstream_url(
        &self,
        target: &GitRequestTarget,
        route: Option<&Route>,
    ) -> Option<String> {
        match route {
            Some(route) if route.is_mirror => {
                reads::upstream(&self.database, &route.name).await.ok()??.url
            }
            Some(_) => None,
            None => {
                let mut target = target.clone();
                self.covering_prefix(&mut target).await.ok()??.url_below(target.bare_name())
            }
        }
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
        let (mut route, mut prefix) = self.resolve(&mut target, access).await;
        if prefix.is_some() && self.authorizer.asks_upstream(credentials.as_ref()) {
            self.count_lookup(address, &target)?;
        }
        let found = route.as_ref().ok().and_then(Option::as_deref);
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
        let mut decision = match &claim.proof {
            // Dispatch reports the failed lookup.
            Proof::LfsToken(token) if route.is_err() => {
                AuthDecision::Allowed(token.user.as_str().into())
            }
            _ => claim.decide(AuthTarget::resolved(&target, found)).await,
        };
        // Clients may use any spelling that is no other repository of theirs.
        if prefix.is_some()
            && decision == AuthDecision::Hidden
            && target.name.contains(char::is_uppercase)
            && let lower = (GitRequestTarget { name: target.name.to_ascii_lowercase(), ..target })
            && let Ok(Some(other)) = self.route_cache.resolve(&lower).await
        {
            decision = claim.decide(AuthTarget::resolved(&lower, Some(&other))).await;
            target = lower;
            route = Ok(Some(other));
            prefix = None;
        }
        let is_upstream_only = matches!(decision, AuthDecision::UpstreamOnly(_));
        if is_upstream_only {
            route = Ok(None);
            prefix = None;
        }
        let found = route.as_ref().ok().and_then(Option::as_deref);
        let auth_target = AuthTarget::resolved(&target, found);

        match decision {
            AuthDecision::UpstreamOnly(_) if !call.is_relayable() => {
                Err(Rejection::from(GitError::NotFound))
            }
            AuthDecision::Allowed(allowance) | AuthDecision::UpstreamOnly(allowance) => {
                if prefix.is_some() {
                    self.count_lookup(address, &target)?;
                }
                let user = &claim.granted.get_or_init(|| allowance).user;
                let client = Client::new(user, address);
                if access != Access::Read {
                    claim.record_origin().await;
                }
                // The upstream checks a relayed request itself.
                let call =
                    if is_upstream_only { call } else { guard_body(call, &claim, auth_target) };
                connection.assign(&client)?;
                let context =
                    RequestContext { target, client, claim, protocol, route_override, arrived };
                Ok(AuthorizedRequest { context, route, prefix, is_upstream_only, call, shed: None })
            }
            AuthDecision::Hidden => Err(Rejection::from(GitError::NotFound)),
            AuthDecision::Unauthenticated => Err(challenge),
            AuthDecision::ReadOnly if access == Access::Admin => {
                let message = "you do not have admin access to this repository";
                Err(Rejection::from(GitError::Forbidden(message.to_owned())))
            }
            AuthDecision::ReadOnly => {
                let message = match self.upstream_url(&target, found).await {
                    Some(url) => push_refusal(&url),
                    None => "you have read access to this repository, but not push access".into(),
                };
                Err(Rejection::from(GitError::Forbidden(message)))
            }
            // Do not drain the body of an unauthenticated request.
            AuthDecision::Unavailable => {
                Err(Rejection::unavailable("the authorization service is unavailable"))
            }
        }
    }
}

/// The content API returns its errors as responses.
fn is_success(response: &GitResponse) -> bool {
    response.head.as_ref().is_none_or(|head| head.status.is_success())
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
