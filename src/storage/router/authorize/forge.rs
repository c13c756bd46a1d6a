//! Delegates authorization to a forge with one GET request that carries the client's credentials,
//! like nginx's `auth_request`.
//!
//! 2xx allows, 403 and 404 deny, 401 requests authentication, and anything else counts as
//! unavailable. Decisions are cached for a few seconds by credentials, access level, repository ID
//! and name, so a rename causes a new check.
//!
//! An SSH key is sent as a query parameter. A forge without SSH support ignores it and responds as
//! for an anonymous client, so a response allows access only if it repeats the fingerprint.

use super::{Access, AuthDecision, AuthTarget, ClientCredentials, ssh_identity};
use anyhow::Context as _;
use hashlink::LruCache;
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use std::time::Duration;
use tokio::time::Instant;
use trued_model::client::MAX_USER_CHARS;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;
use trued_runtime::http::{TrustedRoots, client_builder};
use trued_runtime::telemetry::with_causes;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached decisions. Using one does not postpone its expiry.
const MAX_CACHE_ENTRIES: usize = 20_000;
/// Optional response header that names the authorized user.
const USER_HEADER: &str = "trued-user";
/// Response header that repeats the fingerprint of the SSH key that the forge recognized.
const SSH_KEY_HEADER: &str = "trued-ssh-key";

/// Client for an external authorization endpoint.
#[derive(Debug)]
pub struct ForgeAuthorizer {
    http: reqwest::Client,
    url: reqwest::Url,
    cache_ttl: Duration,
    /// Keyed by a digest of the request, so no secret is stored.
    cache: Mutex<LruCache<[u8; 32], CachedDecision>>,
}

#[derive(Debug)]
struct CachedDecision {
    decision: AuthDecision,
    expires_at: Instant,
}

impl ForgeAuthorizer {
    /// Fails unless `url` is an HTTP or HTTPS URL.
    pub fn new(url: &str, roots: &TrustedRoots, cache_ttl: Duration) -> anyhow::Result<Self> {
        let url: reqwest::Url =
            url.parse().with_context(|| format!("{url:?} is not a valid URL"))?;
        anyhow::ensure!(
            matches!(url.scheme(), "http" | "https"),
            "router.authorizer must be an http:// or https:// URL"
        );
        let http = client_builder(&url, roots)?
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .context("cannot create an HTTP client")?;
        Ok(Self { http, url, cache_ttl, cache: Mutex::new(LruCache::new(MAX_CACHE_ENTRIES)) })
    }

    /// Returns the cached decision, or requests a new one.
    pub async fn authorize(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        credentials: Option<&ClientCredentials>,
    ) -> AuthDecision {
        let query = vec![("repository", target.name), ("access", access.as_str())];
        self.decide(query, target.id, credentials).await
    }

    /// Looks up the user of credentials, independently of any repository.
    pub(super) async fn authenticate(&self, credentials: &ClientCredentials) -> AuthDecision {
        self.decide(Vec::new(), None, Some(credentials)).await
    }

    async fn decide<'a>(
        &self,
        mut query: Vec<(&'a str, &'a str)>,
        repository: Option<RepositoryId>,
        credentials: Option<&'a ClientCredentials>,
    ) -> AuthDecision {
        if let Some(identity) = ssh_identity(credentials) {
            query.extend(identity.forge_parameters());
        }

        let key = cache_key(&query, repository, credentials);
        if let Some(cached) = self.cached(&key, Instant::now()) {
            return cached;
        }

        let decision = self.request_decision(&query, credentials).await;
        // An outage is not cached, so that access resumes as soon as the forge does.
        if decision != AuthDecision::Unavailable {
            self.cache_decision(key, &decision, Instant::now());
        }
        decision
    }

    async fn request_decision(
        &self,
        query: &[(&str, &str)],
        credentials: Option<&ClientCredentials>,
    ) -> AuthDecision {
        let mut request = self.http.get(self.url.clone()).query(query);
        if let Some(ClientCredentials::Http { header, .. }) = credentials {
            request = request.header(AUTHORIZATION, header);
        }
        match request.send().await {
            Ok(response) => match ssh_identity(credentials) {
                Some(identity) => decision_for_ssh_key(&response, identity.fingerprint()),
                // A forge may require a repository. Retrying would not help.
                None if query.is_empty() && response.status() == StatusCode::BAD_REQUEST => {
                    AuthDecision::Hidden
                }
                None => decision_for_status(response.status(), response.headers().get(USER_HEADER)),
            },
            Err(error) => {
                let error = error.without_url();
                tracing::warn!(error = with_causes(&error), "authorizer request failed");
                AuthDecision::Unavailable
            }
        }
    }

    fn cached(&self, key: &[u8; 32], now: Instant) -> Option<AuthDecision> {
        let mut cache = self.cache.lock();
        let cached = cache.get(key).filter(|cached| cached.expires_at > now)?;
        Some(cached.decision.clone())
    }

    fn cache_decision(&self, key: [u8; 32], decision: &AuthDecision, now: Instant) {
        let expires_at = now + self.cache_ttl;
        self.cache.lock().insert(key, CachedDecision { decision: decision.clone(), expires_at });
    }
}

fn decision_for_ssh_key(response: &reqwest::Response, fingerprint: &str) -> AuthDecision {
    let status = response.status();
    let headers = response.headers();
    let user = headers.get(USER_HEADER).filter(|user| !user.is_empty());
    let confirmed =
        user.is_some() && headers.get(SSH_KEY_HEADER).is_some_and(|key| key == fingerprint);
    // A forge without SSH support may also reject a lookup because it names no repository.
    if (status.is_success() && !confirmed) || status == StatusCode::BAD_REQUEST {
        return AuthDecision::Unauthenticated;
    }
    decision_for_status(status, user)
}

fn decision_for_status(status: StatusCode, user: Option<&HeaderValue>) -> AuthDecision {
    match status {
        StatusCode::UNAUTHORIZED => AuthDecision::Unauthenticated,
        StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => AuthDecision::Hidden,
        status if status.is_success() => {
            let user =
                user.map_or("forge user".into(), |name| String::from_utf8_lossy(name.as_bytes()));
            let user: String = user.chars().take(MAX_USER_CHARS).collect();
            // The audit log and branch rules would take the client for an admin.
            if user == Operator::LOCAL {
                tracing::warn!(user, "authorizer named a reserved user");
                return AuthDecision::Hidden;
            }
            AuthDecision::Allowed(user.as_str().into())
        }
        status => {
            tracing::warn!(%status, "authorizer returned an unexpected status");
            AuthDecision::Unavailable
        }
    }
}

fn cache_key(
    query: &[(&str, &str)],
    repository: Option<RepositoryId>,
    credentials: Option<&ClientCredentials>,
) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    let id = repository.map(|id| id.0.to_string()).unwrap_or_default();
    let header = match credentials {
        Some(ClientCredentials::Http { header, .. }) => header.as_str(),
        Some(ClientCredentials::Ssh(_)) | None => "",
    };
    let parameters = query.iter().flat_map(|(name, value)| [*name, *value]);

    // Length prefixes keep one field from passing as the start of the next.
    for field in [id.as_str(), header].into_iter().chain(parameters) {
        hasher.update(&field.len().to_le_bytes());
        hasher.update(field.as_bytes());
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authorize::Authorizer;
    use crate::authorize::tokens::tests::ADDRESS;
    use axum::Router;
    use axum::extract::{Query, State};
    use axum::http::HeaderMap;
    use axum::routing::get;
    use std::collections::HashMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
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
        let key = |number: usize| *blake3::hash(&number.to_le_bytes()).as_bytes();
        let now = Instant::now();
        for number in 0..=MAX_CACHE_ENTRIES {
            forge.cache_decision(key(number), &AuthDecision::Hidden, now);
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
        for _ in 0..3 {
            let decision = forge.authorize(Access::Read, target("a b/ü"), Some(&credentials)).await;
            assert_eq!(decision, AuthDecision::Allowed("alice".into()));
        }
        assert_eq!(request_count.load(Ordering::Relaxed), 1);
        assert_eq!(
            forge.authorize(Access::Write, target("a b/ü"), Some(&credentials)).await,
            AuthDecision::Hidden
        );
        assert_eq!(
            forge.authorize(Access::Read, target("a b/ü"), None).await,
            AuthDecision::Unauthenticated
        );
        let renamed = AuthTarget { name: "a b/ü", id: Some(RepositoryId(2)) };
        forge.authorize(Access::Read, renamed, Some(&credentials)).await;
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
                forge.authorize(Access::Read, target("broken"), Some(&credentials)).await,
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
            let decision = forge.authorize(Access::Read, target("a b/ü"), Some(&credentials)).await;
            assert_eq!(decision, expected);
        }
        assert_eq!(request_count.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn forge_cannot_name_the_local_operator() {
        let user = HeaderValue::from_static(Operator::LOCAL);
        assert_eq!(decision_for_status(StatusCode::OK, Some(&user)), AuthDecision::Hidden);
    }
}
