//! Delegates authorization to a forge with one GET request that carries the client's credentials,
//! like nginx's `auth_request`.
//!
//! 2xx allows, 403 and 404 deny, 401 requests authentication, and anything else counts as
//! unavailable. Decisions are cached for a few seconds by credentials, access level, repository ID
//! and name, so a rename causes a new check.
//!
//! An SSH key is sent as a query parameter. A forge without SSH support ignores it and responds as
//! for an anonymous client, so a response allows access only if it repeats the fingerprint.
//!
//! A URL with `{repository}` is the forge's own Git advertisement. That proves only that the client
//! may read the upstream of a mirror, and any other successful response, such as a login page,
//! denies.

mod budget;
mod logins;
mod relays;
mod replies;
mod store;
mod trials;
mod upstreams;

use super::{Access, Allowance, AuthDecision, AuthTarget, ClientCredentials, ssh_identity};
use crate::turns::Turns;
use anyhow::Context as _;
use hashlink::LruCache;
use logins::Logins;
use parking_lot::Mutex;
use relays::{CONNECT_TIMEOUT, Peer, RelayClients};
use replies::Reply;
use reqwest::{Method, RequestBuilder, Url};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use store::{Allowed, Login, Store};
use tokio::time::Instant;
use trials::{Applicant, Exchange, Trials};
use trued_db::access::forge_refusals::{TRIAL_LIFETIME, TRIAL_PATIENCE};
use trued_model::id::RepositoryId;
use trued_model::permissions::ANONYMOUS_USER;
use trued_replication::creation::CreationQuota;
use trued_runtime::http::{TrustedRoots, client_builder};
use upstreams::Upstreams;

/// For a forge that has just been found down.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// A client can make its relay slow, which must not look like a forge that hangs.
const RELAY_TRIAL: Duration = Duration::from_secs(2);
/// Maximum number of cached decisions. Using one does not postpone its expiry.
const MAX_CACHE_ENTRIES: usize = 20_000;
/// The passwords that one address may have compared with the stored ones in a minute. The forge's
/// own protection does not see these guesses.
const MAX_PASSWORDS: usize = 100;
/// The most by which the stored time of an allowance lags, for a long grace period and for none.
const RENEWAL: Duration = Duration::from_mins(1);
const RENEWAL_WITHOUT_GRACE: Duration = Duration::from_hours(1);

/// Client for an external authorization endpoint.
#[derive(Debug)]
pub struct ForgeAuthorizer {
    http: reqwest::Client,
    url: Url,
    /// Set if the URL is a template for advertisements.
    upstreams: Option<Upstreams>,
    /// Makes the names of such a forge's users, which are logged, useless for guessing secrets.
    user_key: [u8; 32],
    cache_ttl: Duration,
    grace: Duration,
    cache: Mutex<LruCache<CacheKey, CachedDecision>>,
    asking: Turns<CacheKey, ()>,
    /// The router sets it when it starts.
    store: Option<Store>,
    logins: Logins,
    trials: Arc<Trials>,
    relay_clients: RelayClients,
    passwords: CreationQuota,
}

/// How the upstream of a mirror has allowed a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamGrant {
    /// `None` if the upstream is down, and the client is within its grace period.
    allowed: Option<Allowed>,
    /// The repository that has just accepted the credentials, if reads may go there.
    peer: Option<Peer>,
    /// Whether no pull has shown yet that the mirror holds the repository that the client may read.
    pub(crate) needs_pull: bool,
}

impl UpstreamGrant {
    pub(crate) const fn can_relay(&self) -> bool {
        self.peer.is_some()
    }
}

/// Digests, so that no secret is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct CacheKey {
    credentials: blake3::Hash,
    request: blake3::Hash,
}

#[derive(Debug)]
struct CachedDecision {
    decision: AuthDecision,
    expires_at: Instant,
}

/// One request to the authorizer.
struct Question<'a> {
    url: Url,
    /// `None` if the repository does not exist.
    repository: Option<RepositoryId>,
    /// `None` if it asks only who the client is.
    access: Option<Access>,
    credentials: Option<&'a ClientCredentials>,
    address: IpAddr,
}

impl ForgeAuthorizer {
    /// Fails unless `url` is an HTTP or HTTPS URL.
    pub fn new(url: &str, roots: &TrustedRoots, cache_ttl: Duration) -> anyhow::Result<Self> {
        let upstreams = Upstreams::new(url);
        let url: Url = url.parse().with_context(|| format!("{url:?} is not a valid URL"))?;
        anyhow::ensure!(
            matches!(url.scheme(), "http" | "https"),
            "router.authorizer must be an http:// or https:// URL"
        );
        anyhow::ensure!(
            upstreams.is_none() || url.path().contains("/%7Brepository%7D"),
            "{{repository}} in router.authorizer must follow a slash in its path"
        );
        // A prefix may move to HTTPS, which needs the system's certificates.
        let mut secure = url.clone();
        if upstreams.is_some() {
            secure.set_scheme("https").unwrap_or_default();
        }
        let http = client_builder(&secure, roots)?
            .timeout(TRIAL_PATIENCE)
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .context("cannot create an HTTP client")?;
        Ok(Self {
            http,
            url,
            upstreams,
            user_key: trued_runtime::random::secret()?,
            cache_ttl,
            grace: Duration::ZERO,
            cache: Mutex::new(LruCache::new(MAX_CACHE_ENTRIES)),
            asking: Turns::default(),
            store: None,
            logins: Logins::default(),
            trials: Trials::new(trued_runtime::random::seed()?),
            relay_clients: RelayClients::new(roots.clone()),
            passwords: CreationQuota::over(Duration::from_mins(1), MAX_PASSWORDS),
        })
    }

    /// Lets a read that was allowed continue for this long while the forge is down.
    pub fn with_grace(self, grace: Duration) -> Self {
        Self { grace, logins: Logins::new(!grace.is_zero()), ..self }
    }

    pub(super) fn with_database(self, db: &trued_db::Database) -> Self {
        let is_needed = self.is_upstream() || !self.grace.is_zero();
        Self { store: is_needed.then(|| Store::new(db.clone())), ..self }
    }

    pub(super) const fn is_upstream(&self) -> bool {
        self.upstreams.is_some()
    }

    /// Returns the cached decision, or requests a new one.
    pub async fn authorize(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
        address: IpAddr,
    ) -> AuthDecision {
        let question = |url| Question {
            url,
            repository: target.id,
            access: Some(access),
            credentials,
            address,
        };
        let Some(upstreams) = &self.upstreams else {
            let query = [("repository", target.name), ("access", access.as_str())];
            return self.decide(&question(self.url_with(&query, credentials))).await;
        };
        if ssh_identity(credentials).is_some() {
            return AuthDecision::Unauthenticated;
        }
        if access != Access::Read {
            return AuthDecision::Hidden;
        }
        // Git sends its credentials only after a challenge, and they may not need the forge.
        let unavailable = match credentials {
            Some(_) => AuthDecision::Unavailable,
            None => AuthDecision::Unauthenticated,
        };
        let Some(store) = &self.store else { return unavailable };
        let Some(mirror) = upstreams.find(&store.db, target.name).await else { return unavailable };
        let Some(Ok(url)) = mirror.url.as_deref().map(Url::parse) else {
            return AuthDecision::Hidden;
        };
        let mut allowance = match self.decide(&question(url)).await {
            AuthDecision::Allowed(allowance) => allowance,
            AuthDecision::Unavailable => return unavailable,
            // A 401 would show invalid credentials which names are mirrors of this forge.
            _ => return AuthDecision::Hidden,
        };
        let Some(grant) = &mut allowance.upstream else { return AuthDecision::Hidden };
        grant.peer.take_if(|_| mirror.keeps_refs);
        if mirror.is_distrusted {
            return match grant {
                _ if grant.can_relay() => AuthDecision::UpstreamOnly(allowance),
                _ if grant.allowed.is_none() => unavailable,
                _ => AuthDecision::Hidden,
            };
        }
        if let (Some(allowed), Some(id)) = (&grant.allowed, target.id) {
            grant.needs_pull = !self.renew(store, allowed, &allowance.user, id).await;
        }
        AuthDecision::Allowed(allowance)
    }

    /// Looks up the user of credentials, independently of any repository.
    pub(super) async fn authenticate(&self, credentials: &ClientCredentials) -> AuthDecision {
        match (&self.upstreams, credentials) {
            (None, _) => {
                let credentials = Some(credentials);
                let url = self.url_with(&[], credentials);
                // Only reads are limited by address.
                let address = std::net::Ipv4Addr::UNSPECIFIED.into();
                self.decide(&Question { url, repository: None, access: None, credentials, address })
                    .await
            }
            (Some(_), ClientCredentials::Http { .. }) => AuthDecision::Hidden,
            (Some(_), ClientCredentials::Ssh(_)) => AuthDecision::Unauthenticated,
        }
    }

    /// Records that a pull has followed the upstream's allowance, and found the same repository.
    pub(crate) async fn confirm(&self, allowance: &Allowance, id: RepositoryId) {
        let allowed = allowance.upstream.as_ref().and_then(|grant| grant.allowed.as_ref());
        if let (Some(store), Some(allowed)) = (&self.store, allowed) {
            store.allow(allowed, &allowance.user, id, self.grace).await;
        }
    }

    /// Begins a request for `path` below the upstream that has accepted these credentials.
    pub(crate) fn relay(
        &self,
        grant: &UpstreamGrant,
        credentials: Option<&ClientCredentials>,
        method: Method,
        path: &str,
    ) -> Option<RequestBuilder> {
        grant.allowed.as_ref().filter(|allowed| allowed.login == Login::of(credentials))?;
        let request = self.relay_clients.request(grant.peer.as_ref()?, method, path)?;
        Some(match credentials.and_then(ClientCredentials::header) {
            Some(header) => request.header(reqwest::header::AUTHORIZATION, header),
            None => request,
        })
    }

    /// Drops the cached decisions for credentials that the forge has rejected since.
    pub(crate) fn forget(&self, credentials: Option<&ClientCredentials>) {
        let digest = cache_key("", None, credentials).credentials;
        self.cache.lock().retain(|key, _| key.credentials != digest);
    }

    /// Sends a relay, or drops it if its credentials could be one failed login too many.
    pub(crate) async fn send_relay(&self, grant: &UpstreamGrant, address: IpAddr, relay: Exchange) {
        let has_credentials = grant.allowed.as_ref().is_some_and(|by| by.login != Login::of(None));
        if let (Some(store), Some(peer), true) = (&self.store, &grant.peer, has_credentials) {
            let applicant = Applicant::new(&store.db, address, &peer.url);
            let start = self.trials.start(applicant, RELAY_TRIAL, relay);
            // The caller learns of a refusal from the dropped relay.
            let _ = tokio::time::timeout(TRIAL_LIFETIME, start).await;
        } else {
            relay.await;
        }
    }

    fn url_with(&self, query: &[(&str, &str)], credentials: Option<&ClientCredentials>) -> Url {
        let mut url = self.url.clone();
        let key = ssh_identity(credentials).map(|identity| identity.forge_parameters());
        for (name, value) in query.iter().chain(key.iter().flatten()) {
            url.query_pairs_mut().append_pair(name, value);
        }
        url
    }

    async fn decide(&self, question: &Question<'_>) -> AuthDecision {
        let Question { url, repository, credentials, .. } = question;
        // An upstream knows no IDs, so the creation of its mirror needs no new decision.
        let key = cache_key(url.as_str(), repository.filter(|_| !self.is_upstream()), *credentials);
        let is_grace = |grant: &UpstreamGrant| grant.allowed.is_none();
        match self.cached(&key, Instant::now()) {
            // If the forge is back, its reader must not get old refs.
            Some(AuthDecision::Allowed(cached))
                if cached.upstream.as_deref().is_some_and(is_grace) =>
            {
                let decision = tokio::time::timeout(RETRY_TIMEOUT, self.decide_anew(question, key));
                decision.await.unwrap_or(AuthDecision::Allowed(cached))
            }
            Some(cached) => cached,
            None if self.cache_ttl.is_zero() => self.decide_anew(question, key).await,
            None => {
                // Clones at once share an answer. An outage is not cached, so the wait is short.
                let asking = self.asking.of(key);
                let _turn = tokio::time::timeout(RETRY_TIMEOUT, asking.lock()).await;
                match self.cached(&key, Instant::now()) {
                    Some(cached) => cached,
                    None => self.decide_anew(question, key).await,
                }
            }
        }
    }

    async fn decide_anew(&self, question: &Question<'_>, key: CacheKey) -> AuthDecision {
        let Question { url, repository, access, credentials, address } = question;
        let asked_at = Instant::now();
        let login = Login::of(*credentials);
        let may_compare =
            || !login.is_guessable || self.passwords.allows_lookup(*address, &login.unkeyed());
        let allowed = Allowed { login, question: url.to_string(), asked_at };
        let read = repository.filter(|_| *access == Some(Access::Read));
        let graced = read.filter(|_| !self.grace.is_zero());
        let reply = match &self.store {
            Some(store) if self.is_upstream() && credentials.is_some() => {
                if !may_compare() {
                    return AuthDecision::Unavailable;
                }
                let applicant = Applicant::new(&store.db, *address, url);
                let request = || self.advertisement(url, *credentials);
                let has_grace = async {
                    let Some(id) = graced else { return false };
                    self.within_grace(question, &allowed, id, false).await.is_some()
                };
                let check =
                    self.logins.check(&self.trials, store, login, &applicant, request, has_grace);
                // Boxed because the future is large, and most decisions are cached.
                Box::pin(check).await
            }
            _ => self.ask(question, *credentials).await,
        };
        let decision = match reply {
            Reply::Advertised(peer) => {
                let peer = Some(peer);
                let grant = UpstreamGrant { allowed: Some(allowed), peer, needs_pull: true };
                let allowance = self.user_of(*credentials).as_str().into();
                AuthDecision::Allowed(Allowance { upstream: Some(grant.into()), ..allowance })
            }
            // An outage is not cached, so that access resumes as soon as the forge does.
            Reply::Decided(AuthDecision::Unavailable) => return AuthDecision::Unavailable,
            Reply::Decided(decision) => {
                self.record(&decision, &allowed, read, credentials.is_none()).await;
                decision
            }
            Reply::Down | Reply::Limited => {
                let Some(id) = graced.filter(|_| may_compare()) else {
                    return AuthDecision::Unavailable;
                };
                let is_limited = reply == Reply::Limited && credentials.is_some();
                let Some(decision) = self.within_grace(question, &allowed, id, is_limited).await
                else {
                    return AuthDecision::Unavailable;
                };
                // It is cached, so that not every request waits long for a forge that hangs.
                decision
            }
        };
        self.cache_decision(key, &decision, Instant::now() + self.cache_ttl);
        decision
    }

    async fn ask(&self, question: &Question<'_>, credentials: Option<&ClientCredentials>) -> Reply {
        let Question { url, access, .. } = question;
        if self.is_upstream() {
            return self.advertisement(url, credentials).await;
        }
        replies::request_decision(&self.http, url, access.is_some(), credentials).await
    }

    fn advertisement(
        &self,
        url: &Url,
        credentials: Option<&ClientCredentials>,
    ) -> impl Future<Output = Reply> + use<> {
        let http = self.http.clone();
        let url = url.clone();
        let credentials = credentials.cloned();
        async move { replies::request_advertisement(&http, &url, credentials.as_ref()).await }
    }

    /// Stores a denial, or an allowed read of the repository `read`.
    async fn record(
        &self,
        decision: &AuthDecision,
        request: &Allowed,
        read: Option<RepositoryId>,
        is_anonymous: bool,
    ) {
        let Some(store) = &self.store else { return };
        match (decision, read) {
            // Git begins every fetch without credentials, so that 401 concerns one repository.
            (AuthDecision::Unauthenticated, _) if !is_anonymous => {
                store.deny(request.login, None).await;
            }
            (_, None) => {}
            (AuthDecision::Allowed(Allowance { user, .. }), Some(id)) => {
                if !self.renew(store, request, user, id).await {
                    store.allow(request, user, id, self.grace).await;
                }
            }
            (_, Some(id)) => store.deny(request.login, Some(id)).await,
        }
    }

    /// Returns whether the client is a recorded reader.
    async fn renew(&self, store: &Store, allowed: &Allowed, user: &str, id: RepositoryId) -> bool {
        let Some(standing) = store.standing(allowed.login, &allowed.question, id).await else {
            return false;
        };
        let renewal = match self.grace {
            Duration::ZERO => RENEWAL_WITHOUT_GRACE,
            grace => RENEWAL.min(grace / 20),
        };
        if standing.age_ms.to_duration() > allowed.asked_at.elapsed() + renewal {
            store.allow(allowed, user, id, self.grace).await;
        }
        true
    }

    /// A 429 for the client's credentials is an outage only if the forge limits everyone.
    async fn within_grace(
        &self,
        question: &Question<'_>,
        request: &Allowed,
        id: RepositoryId,
        is_limited: bool,
    ) -> Option<AuthDecision> {
        let standing = self.store.as_ref()?.standing(request.login, &request.question, id).await?;
        if standing.age_ms.to_duration() >= self.grace
            || (is_limited
                && !matches!(self.ask(question, None).await, Reply::Limited | Reply::Down))
        {
            return None;
        }
        let grant = UpstreamGrant { allowed: None, peer: None, needs_pull: false };
        let upstream = self.is_upstream().then(|| grant.into());
        Some(AuthDecision::Allowed(Allowance { upstream, ..standing.user_name.as_str().into() }))
    }

    /// The forge names no user, and quotas must still tell its clients apart.
    fn user_of(&self, credentials: Option<&ClientCredentials>) -> String {
        match credentials {
            Some(ClientCredentials::Http { header, .. }) => {
                format!(
                    "forge-{:.12}",
                    blake3::keyed_hash(&self.user_key, header.as_bytes()).to_hex().as_str()
                )
            }
            Some(ClientCredentials::Ssh(_)) | None => ANONYMOUS_USER.to_owned(),
        }
    }

    fn cached(&self, key: &CacheKey, now: Instant) -> Option<AuthDecision> {
        let mut cache = self.cache.lock();
        let cached = cache.get(key).filter(|cached| cached.expires_at > now)?;
        Some(cached.decision.clone())
    }

    fn cache_decision(&self, key: CacheKey, decision: &AuthDecision, expires_at: Instant) {
        self.cache.lock().insert(key, CachedDecision { decision: decision.clone(), expires_at });
    }
}

fn cache_key(
    url: &str,
    repository: Option<RepositoryId>,
    credentials: Option<&ClientCredentials>,
) -> CacheKey {
    let header = credentials.and_then(ClientCredentials::header).unwrap_or_default();
    let request = blake3::hash(format!("{repository:?} {url}").as_bytes());
    CacheKey { credentials: blake3::hash(header.as_bytes()), request }
}

#[cfg(test)]
mod tests {
    use super::replies::{USER_HEADER, decision_for_status};
    use super::*;
    use crate::authorize::Authorizer;
    use crate::authorize::tokens::tests::ADDRESS;
    use axum::Router;
    use axum::extract::{Query, State};
    use axum::http::HeaderMap;
    use axum::routing::get;
    use reqwest::StatusCode;
    use reqwest::header::HeaderValue;
    use std::collections::HashMap;
    use std::sync::atomic::{AtomicU32, Ordering};
    use trued_model::operator::Operator;
    use trued_runtime::shutdown::Shutdown;

    async fn handler(
        State(request_count): State<Arc<AtomicU32>>,
        Query(query): Query<HashMap<String, String>>,
        headers: HeaderMap,
    ) -> (StatusCode, [(&'static str, &'static str); 1]) {
        request_count.fetch_add(1, Ordering::Relaxed);
        let credentials = headers.get("authorization").and_then(|value| value.to_str().ok());
        let status = match (credentials, query["repository"].as_str(), query["access"].as_str()) {
            (None, "closed", _) => StatusCode::NOT_FOUND,
            (None, ..) => StatusCode::UNAUTHORIZED,
            (_, "a b/ü", "read") => StatusCode::NO_CONTENT,
            (_, "broken", _) | (_, "half", "read") => StatusCode::BAD_GATEWAY,
            _ => StatusCode::FORBIDDEN,
        };
        (status, [(USER_HEADER, "alice")])
    }

    async fn forge(shutdown: &Shutdown, cache_ttl: Duration) -> (Arc<AtomicU32>, ForgeAuthorizer) {
        let request_count = Arc::new(AtomicU32::new(0));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/may", listener.local_addr().unwrap());
        let routes =
            Router::new().route("/may", get(handler)).with_state(Arc::clone(&request_count));
        shutdown.spawn_once(async move { axum::serve(listener, routes).await.unwrap() });
        (request_count, ForgeAuthorizer::new(&url, &TrustedRoots::default(), cache_ttl).unwrap())
    }

    fn target(name: &str) -> AuthTarget<'_> {
        AuthTarget { name, id: Some(RepositoryId(1)) }
    }

    #[test]
    fn user_names_may_be_any_utf8() {
        let name = reqwest::header::HeaderValue::from_bytes("zoë".as_bytes()).unwrap();
        let decision = decision_for_status(StatusCode::OK, Some(&name));
        assert_eq!(decision, AuthDecision::Allowed("zoë".into()));
    }

    #[test]
    fn decision_in_use_survives_a_flood_but_still_expires() {
        let ttl = Duration::from_secs(5);
        let forge = ForgeAuthorizer::new("http://forge/", &TrustedRoots::default(), ttl).unwrap();
        let key = |number: usize| cache_key(&number.to_string(), None, None);
        let now = Instant::now();
        for number in 0..=MAX_CACHE_ENTRIES {
            forge.cache_decision(key(number), &AuthDecision::Hidden, now + ttl);
            assert!(forge.cached(&key(0), now + ttl / 2).is_some());
        }
        assert_eq!(forge.cached(&key(1), now), None);
        assert_eq!(forge.cached(&key(0), now + ttl), None);
    }

    #[tokio::test]
    async fn caches_decisions_per_request() {
        let shutdown = Shutdown::new();
        let (request_count, forge) = forge(&shutdown, Duration::from_mins(1)).await;
        let credentials = ClientCredentials::parse("Bearer x").unwrap();
        let read = || forge.authorize(Access::Read, target("a b/ü"), Some(&credentials), ADDRESS);
        for _ in 0..3 {
            for decision in futures::future::join_all([read(), read(), read()]).await {
                assert_eq!(decision, AuthDecision::Allowed("alice".into()));
            }
        }
        assert_eq!(request_count.load(Ordering::Relaxed), 1);
        assert_eq!(
            forge.authorize(Access::Write, target("a b/ü"), Some(&credentials), ADDRESS).await,
            AuthDecision::Hidden
        );
        assert_eq!(
            forge.authorize(Access::Read, target("a b/ü"), None, ADDRESS).await,
            AuthDecision::Unauthenticated
        );
        let renamed = AuthTarget { name: "a b/ü", id: Some(RepositoryId(2)) };
        forge.authorize(Access::Read, renamed, Some(&credentials), ADDRESS).await;
        assert_eq!(request_count.load(Ordering::Relaxed), 4);
    }

    #[tokio::test]
    async fn challenges_anonymous_client_when_forge_denies() {
        let shutdown = Shutdown::new();
        let authorizer = Authorizer::new(None, Some(forge(&shutdown, Duration::ZERO).await.1));
        for access in [Access::Read, Access::Write] {
            assert_eq!(
                authorizer.authorize(access, target("closed"), None, ADDRESS).await,
                AuthDecision::Unauthenticated
            );
        }
    }

    #[tokio::test]
    async fn forge_failure_is_neither_allowed_nor_cached() {
        let shutdown = Shutdown::new();
        let (request_count, forge) = forge(&shutdown, Duration::from_mins(1)).await;
        let credentials = ClientCredentials::parse("Bearer x").unwrap();
        for _ in 0..2 {
            assert_eq!(
                forge.authorize(Access::Read, target("broken"), Some(&credentials), ADDRESS).await,
                AuthDecision::Unavailable
            );
        }
        assert_eq!(request_count.load(Ordering::Relaxed), 2);
        let authorizer = Authorizer::new(None, Some(forge));
        let decision =
            authorizer.authorize(Access::Write, target("half"), Some(&credentials), ADDRESS).await;
        assert_eq!(decision, AuthDecision::Unavailable, "the repository may exist and be readable");
    }

    #[tokio::test]
    async fn authorizes_over_https_only_with_a_trusted_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let request_count = Arc::new(AtomicU32::new(0));
        let routes = Router::new().route("/", get(handler)).with_state(Arc::clone(&request_count));
        let (url, roots) = trued_testkit::http::serve_https(directory.path(), routes).await;
        assert!(ForgeAuthorizer::new("ftp://forge.example/", &roots, Duration::ZERO).is_err());
        let credentials = ClientCredentials::parse("Bearer x").unwrap();
        for (roots, expected) in [
            (roots, AuthDecision::Allowed("alice".into())),
            (TrustedRoots::default(), AuthDecision::Unavailable),
        ] {
            let forge = ForgeAuthorizer::new(&url, &roots, Duration::ZERO).unwrap();
            let decision =
                forge.authorize(Access::Read, target("a b/ü"), Some(&credentials), ADDRESS).await;
            assert_eq!(decision, expected);
        }
        assert_eq!(request_count.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn forge_cannot_name_the_local_operator() {
        let user = HeaderValue::from_static(Operator::LOCAL);
        assert_eq!(decision_for_status(StatusCode::OK, Some(&user)), AuthDecision::Hidden);
    }

    #[tokio::test]
    async fn answer_of_a_firewall_is_no_decision() {
        for (status, header, expected) in [
            (StatusCode::FORBIDDEN, "cf-mitigated", AuthDecision::Unavailable),
            (StatusCode::ACCEPTED, "x-amzn-waf-action", AuthDecision::Unavailable),
            (StatusCode::FORBIDDEN, "x-other", AuthDecision::Hidden),
        ] {
            let answer = move || std::future::ready((status, [(header, "challenge")]));
            let address = trued_testkit::http::serve_http(Router::new().fallback(answer)).await;
            let url = format!("http://{address}/");
            let forge =
                ForgeAuthorizer::new(&url, &TrustedRoots::default(), Duration::ZERO).unwrap();
            assert_eq!(forge.authorize(Access::Read, target("a"), None, ADDRESS).await, expected);
            let reply = replies::request_advertisement(&forge.http, &forge.url, None).await;
            assert_eq!(reply, Reply::Decided(expected));
        }
    }
}
