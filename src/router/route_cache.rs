//! Parses Git URLs and resolves repository names to routes. Only the database maps names to
//! repositories, so client input never becomes a path.
//!
//! While the database is down, reads use recently cached routes for a limited time. Those do not
//! reflect later renames or removals. They are marked, so that reads first find out which of their
//! replicas are still current.
//!
//! With the routing map, reads of hot repositories use leased routes. Those are never stale,
//! because writers wait for them to expire; see [`route_leases`].

use super::RouterSettings;
use super::leased_cache::{Fill, LeaseStore, LeasedCache, Lookup};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::health::DatabaseState;
use trued_db::routing::{self, Route};
use trued_db::{Database, route_leases};
use trued_runtime::telemetry::metrics::router::RouterMetrics;

/// The characters of a repository name that are escaped in a URL.
pub(crate) const NAME_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');
/// Maximum length of a repository name.
const MAX_NAME_LEN: usize = 512;
/// Lookup timeout, after which the database is considered down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// While the database is down, one request per interval retries it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long invalidations are retained. Longer than any lookup can be in flight.
const INVALIDATION_RETENTION: Duration = Duration::from_secs(10);
/// Reads of a name within two leases that justify recording a lease, which is a database write.
const HOT_READS: u32 = 8;
/// Timeout for recording a lease, after which the read continues without filling the map.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between deletions of expired leases.
const PRUNE_INTERVAL: Duration = Duration::from_mins(1);

/// The git command that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitProgram {
    /// Clones and fetches.
    UploadPack,
    /// `git archive --remote`. Clients discover it through the upload-pack advertisement.
    UploadArchive,
    /// Pushes.
    ReceivePack,
}

/// The endpoint addressed by a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GitEndpoint {
    /// `GET …/info/refs?service=…`
    Advertisement(GitProgram),
    /// `POST …/git-upload-pack`, `…/git-upload-archive` or `…/git-receive-pack`
    Request(GitProgram),
    /// A file request of the dumb HTTP protocol.
    Dumb,
    /// A Git LFS request.
    Lfs,
}

/// A parsed Git URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitRequestTarget {
    /// The requested name, percent-decoded and without surrounding slashes.
    pub name: String,
    /// The requested endpoint.
    pub endpoint: GitEndpoint,
}

impl GitRequestTarget {
    /// Parses a URL. Returns `None` if it is not a Git endpoint of a valid name.
    #[must_use]
    pub fn parse(path: &str, query: Option<&str>) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        let has_parameter = |service: &str| {
            query.is_some_and(|all| all.split('&').any(|parameter| parameter == service))
        };
        let (name, endpoint) = if let Some(name) = path.strip_suffix("/info/refs") {
            let service = match () {
                () if has_parameter("service=git-upload-pack") => {
                    GitEndpoint::Advertisement(GitProgram::UploadPack)
                }
                () if has_parameter("service=git-receive-pack") => {
                    GitEndpoint::Advertisement(GitProgram::ReceivePack)
                }
                () => GitEndpoint::Dumb,
            };
            (name, service)
        } else if let Some(name) = path.strip_suffix("/git-upload-pack") {
            (name, GitEndpoint::Request(GitProgram::UploadPack))
        } else if let Some(name) = path.strip_suffix("/git-upload-archive") {
            (name, GitEndpoint::Request(GitProgram::UploadArchive))
        } else if let Some(name) = path.strip_suffix("/git-receive-pack") {
            (name, GitEndpoint::Request(GitProgram::ReceivePack))
        } else if let Some(name) = path.strip_suffix("/HEAD") {
            (name, GitEndpoint::Dumb)
        } else {
            (path.split_once("/objects/")?.0, GitEndpoint::Dumb)
        };
        let name = percent_decode_str(name).decode_utf8().ok()?;
        Self::new(name.into_owned(), endpoint)
    }

    /// Returns `None` if `name` cannot be a repository name.
    #[must_use]
    pub fn new(name: String, endpoint: GitEndpoint) -> Option<Self> {
        is_plausible_name(&name).then_some(Self { name, endpoint })
    }

    /// Whether the request addresses `route` by a name that the repository no longer has.
    #[must_use]
    pub fn uses_former_name(&self, route: &Route) -> bool {
        route.name != self.name && route.name != self.bare_name()
    }

    /// Returns the name without `.git`, which is the fallback for lookups.
    #[must_use]
    pub fn bare_name(&self) -> &str {
        self.name
            .strip_suffix(".git")
            .filter(|bare_name| is_plausible_name(bare_name))
            .unwrap_or(&self.name)
    }
}

/// Returns whether `name` could be a repository name. Other names are not looked up.
fn is_plausible_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= MAX_NAME_LEN
        && name.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && !name.chars().any(|c| c.is_control() || c == '\\')
}

/// The database is down and no usable route is cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the database is down")]
pub struct DatabaseDown;

/// Resolves repository names, with a fallback cache for database outages.
#[derive(Debug)]
pub struct RouteCache {
    db: Database,
    max_stale: Duration,
    metrics: Arc<RouterMetrics>,
    state: Mutex<CacheState>,
    /// The routing map, if it is enabled.
    map: Option<LeasedCache<Route>>,
}

/// The cached routes and the current database outage, under one lock.
#[derive(Debug)]
struct CacheState {
    routes: CacheGenerations,
    /// When the database went down, and when it was last tried.
    down: Option<(Instant, Instant)>,
}

/// Routes by requested name, in two generations. The older one is dropped at once, so no LRU order
/// is needed. Keys are exact, because only the database knows whether `x.git` is its own repository
/// or means `x`.
#[derive(Debug)]
struct CacheGenerations {
    generation_size: usize,
    current: HashMap<String, CachedRoute>,
    previous: HashMap<String, CachedRoute>,
    /// Recent invalidations, oldest first. Results of lookups that started before one are stale.
    invalidated: VecDeque<(Instant, String)>,
}

/// A route and the time of its lookup.
#[derive(Debug)]
struct CachedRoute {
    route: Arc<Route>,
    at: Instant,
}

impl RouteCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(db: Database, settings: &RouterSettings, metrics: Arc<RouterMetrics>) -> Self {
        let generation_size = settings.route_cache_capacity.div_ceil(2);
        let routes = CacheGenerations::new(generation_size);
        Self {
            db,
            max_stale: settings.route_cache_max_stale,
            metrics,
            state: Mutex::new(CacheState { routes, down: None }),
            map: None,
        }
    }

    /// Enables the routing map if there is a store.
    #[must_use]
    pub fn with_map(self, store: Option<&Arc<LeaseStore>>) -> Self {
        let map = store.map(|store| {
            LeasedCache::new(Arc::clone(store), "route", route_leases::LEASE, HOT_READS)
        });
        Self { map, ..self }
    }

    /// Like [`Self::resolve`], but uses the routing map. Not for pushes or retries.
    ///
    /// # Errors
    /// Fails if the database is down and the route is not cached or too old.
    pub async fn resolve_for_read(
        &self,
        target: &GitRequestTarget,
    ) -> Result<Option<Arc<Route>>, DatabaseDown> {
        let Some(map) = &self.map else { return self.resolve(target).await };
        let lookup = map.lookup(&target.name).await;
        let fill = match lookup {
            Lookup::Memory(route) => {
                self.metrics.count_route_lookup("memory");
                return Ok(Some(route));
            }
            Lookup::Redis(route) => {
                self.metrics.count_route_lookup("redis");
                // Keep it for an outage. Another router read it at most one lease ago.
                if let Some(at) = Instant::now().checked_sub(route_leases::LEASE) {
                    self.state.lock().routes.put(&target.name, &route, at);
                }
                return Ok(Some(route));
            }
            Lookup::Miss(fill) => fill,
        };
        let is_writable = || {
            matches!(self.db.health().state, DatabaseState::Available) && !self.is_database_down()
        };
        let Some(fill) = fill.filter(|_| is_writable()) else { return self.resolve(target).await };
        let found = Box::pin(self.fill_map(target, fill)).await;
        found.or_else(|_| self.cached(target, Instant::now()).map(Some))
    }

    /// Records a lease, then reads the route. In this order, every writer either precedes the read
    /// or sees the lease.
    async fn fill_map(
        &self,
        target: &GitRequestTarget,
        fill: Fill<'_, Route>,
    ) -> Result<Option<Arc<Route>>, DatabaseDown> {
        let record = route_leases::record(&self.db, &target.name, target.bare_name());
        let recorded = tokio::time::timeout(LEASE_TIMEOUT, record).await;
        let leased = recorded.ok().and_then(Result::ok).unwrap_or_default();
        let found = self.resolve_in_database(target).await?;
        if let Some(route) = &found
            && !route.replicas.is_empty()
            && !target.uses_former_name(route)
            && route.replicas.iter().all(|replica| leased.contains(&(route.id, replica.fileserver)))
        {
            fill.store(route).await;
        }
        Ok(found)
    }

    /// Deletes expired route leases until `stop` is cancelled.
    pub async fn prune_leases(self: Arc<Self>, stop: CancellationToken) {
        let prune = async {
            loop {
                tokio::time::sleep(PRUNE_INTERVAL).await;
                if let Err(error) = route_leases::prune(&self.db).await {
                    tracing::debug!(%error, "cannot delete expired route leases");
                }
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = prune => {}
        }
    }

    /// Resolves a repository in the database, or from the cache while the database is down.
    ///
    /// # Errors
    /// Fails if the database is down and the route is not cached or too old.
    pub async fn resolve(
        &self,
        target: &GitRequestTarget,
    ) -> Result<Option<Arc<Route>>, DatabaseDown> {
        let found = self.resolve_in_database(target).await;
        found.or_else(|_| self.cached(target, Instant::now()).map(Some))
    }

    async fn resolve_in_database(
        &self,
        target: &GitRequestTarget,
    ) -> Result<Option<Arc<Route>>, DatabaseDown> {
        let now = Instant::now();
        if !self.should_query(now) {
            return Err(DatabaseDown);
        }
        self.metrics.count_route_lookup("sql");
        let reason = match tokio::time::timeout(LOOKUP_TIMEOUT, self.query(target)).await {
            Ok(Ok(found)) => return Ok(self.record_lookup(target, found.map(Arc::new), now)),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        self.mark_database_down(&reason, Instant::now());
        Err(DatabaseDown)
    }

    /// Queries the database. Retries once after a dropped connection, which does not imply an
    /// outage.
    async fn query(&self, target: &GitRequestTarget) -> trued_db::Result<Option<Route>> {
        match routing::resolve(&self.db, &target.name, target.bare_name()).await {
            Err(error) if error.is_connection_lost() => {
                routing::resolve(&self.db, &target.name, target.bare_name()).await
            }
            result => result,
        }
    }

    /// Returns whether reads are being served from the cache.
    #[must_use]
    pub fn is_database_down(&self) -> bool {
        self.state.lock().down.is_some()
    }

    /// Returns an error message if the database has been down for too long to serve reads.
    #[must_use]
    pub fn unavailable_reason(&self) -> Option<String> {
        let (since, _) = self.state.lock().down?;
        (since.elapsed() >= self.max_stale)
            .then(|| format!("the database has been down for more than {:?}", self.max_stale))
    }

    /// Returns whether to query the database. During an outage only one request per interval does,
    /// and the others do not wait.
    fn should_query(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        match &mut state.down {
            None => true,
            Some((_, last_tried)) if now >= *last_tried + RETRY_INTERVAL => {
                *last_tried = now;
                true
            }
            Some(_) => false,
        }
    }

    /// Ends any outage and updates the cache with the result of a lookup that started at `at`.
    fn record_lookup(
        &self,
        target: &GitRequestTarget,
        found: Option<Arc<Route>>,
        at: Instant,
    ) -> Option<Arc<Route>> {
        let mut state = self.state.lock();
        if state.down.take().is_some() {
            tracing::info!("database recovered; no longer using cached routes");
        }
        self.metrics.set_database_down(false);
        // The cache is invalidated by current name, so an entry under a former name would go stale.
        match found.as_ref().filter(|route| !target.uses_former_name(route)) {
            Some(route) => state.routes.put(&target.name, route, at),
            None => state.routes.invalidate(target.bare_name(), Instant::now()),
        }
        found
    }

    fn mark_database_down(&self, reason: &str, now: Instant) {
        let mut state = self.state.lock();
        if state.down.is_none() {
            tracing::warn!(reason, "database is down; serving reads from cached routes");
            state.down = Some((now, now));
        }
        self.metrics.set_database_down(true);
    }

    /// Returns the cached route if it is still usable.
    fn cached(&self, target: &GitRequestTarget, now: Instant) -> Result<Arc<Route>, DatabaseDown> {
        self.state.lock().cached(target, now, self.max_stale).ok_or(DatabaseDown)
    }
}

impl CacheState {
    /// Returns a cached route if both the outage and the route's age at its start are within the
    /// limit. The replicas of an older route may have moved.
    fn cached(
        &self,
        target: &GitRequestTarget,
        now: Instant,
        max_stale: Duration,
    ) -> Option<Arc<Route>> {
        let since = self.down.map_or(now, |(since, _)| since);
        let entry = self.routes.get(&target.name)?;
        (now < since + max_stale && since < entry.at + max_stale)
            .then(|| Arc::new(Route { is_fallback: true, ..Route::clone(&entry.route) }))
    }
}

impl CacheGenerations {
    fn new(generation_size: usize) -> Self {
        Self {
            generation_size,
            current: HashMap::new(),
            previous: HashMap::new(),
            invalidated: VecDeque::new(),
        }
    }

    /// Caches a route. `at` is when its lookup started.
    fn put(&mut self, name: &str, route: &Arc<Route>, at: Instant) {
        if self.generation_size == 0 || self.invalidated_since(name, at) {
            return;
        }
        if self.current.len() >= self.generation_size && !self.current.contains_key(name) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(name.to_owned(), CachedRoute { route: Arc::clone(route), at });
    }

    fn get(&self, name: &str) -> Option<&CachedRoute> {
        self.current.get(name).or_else(|| self.previous.get(name))
    }

    /// Invalidates a repository's name with and without `.git`.
    fn invalidate(&mut self, name: &str, now: Instant) {
        for name in [name, format!("{name}.git").as_str()] {
            self.current.remove(name);
            self.previous.remove(name);
        }
        while self.invalidated.front().is_some_and(|(at, _)| *at + INVALIDATION_RETENTION < now) {
            self.invalidated.pop_front();
        }
        self.invalidated.push_back((now, name.to_owned()));
    }

    fn invalidated_since(&self, name: &str, lookup_started: Instant) -> bool {
        let bare_name = name.strip_suffix(".git");
        let mut since = self.invalidated.iter().rev().take_while(|(at, _)| *at >= lookup_started);
        since.any(|(_, invalidated)| invalidated == name || Some(invalidated.as_str()) == bare_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::testing::{postgres, terminate_sessions};
    use trued_model::id::RepositoryId;
    use trued_runtime::telemetry::metrics::Metrics;

    fn parse_url(address: &str) -> Option<GitRequestTarget> {
        let (path, query) =
            address.split_once('?').map_or((address, None), |(path, query)| (path, Some(query)));
        GitRequestTarget::parse(path, query)
    }

    #[test]
    fn parses_git_urls() {
        let upload = GitEndpoint::Advertisement(GitProgram::UploadPack);
        for (address, name, bare_name, endpoint) in [
            ("/a.git/info/refs?service=git-upload-pack", "a.git", "a", upload),
            ("/g/s/a/info/refs?service=git-upload-pack", "g/s/a", "g/s/a", upload),
            ("/a/git-upload-pack", "a", "a", GitEndpoint::Request(GitProgram::UploadPack)),
            (
                "/a.git/git-receive-pack",
                "a.git",
                "a",
                GitEndpoint::Request(GitProgram::ReceivePack),
            ),
            ("/%C3%9Cber.git/HEAD", "Über.git", "Über", GitEndpoint::Dumb),
            ("/a/info/refs", "a", "a", GitEndpoint::Dumb),
            ("/a/objects/info/packs", "a", "a", GitEndpoint::Dumb),
            ("/a%2Fb/git-upload-pack", "a/b", "a/b", GitEndpoint::Request(GitProgram::UploadPack)),
        ] {
            let found = parse_url(address).unwrap_or_else(|| panic!("{address}"));
            assert_eq!(
                (found.name.as_str(), found.bare_name(), found.endpoint),
                (name, bare_name, endpoint),
                "{address}"
            );
        }
    }

    #[tokio::test]
    async fn dropped_connection_is_not_an_outage() {
        let Some(scratch) = postgres().await else { return };
        let (_, metrics) = Metrics::with_router();
        let settings = crate::tests::settings();
        let route_cache = RouteCache::new(scratch.database().clone(), &settings, Arc::new(metrics));
        terminate_sessions(&scratch).await;
        assert!(
            route_cache.resolve(&parse_url("/a/git-upload-pack").unwrap()).await.unwrap().is_none()
        );
        assert!(!route_cache.is_database_down());
        scratch.close().await;
    }

    #[test]
    fn rejects_path_like_names() {
        for address in [
            "/../x/git-upload-pack",
            "/a/../b/git-upload-pack",
            "/%2e%2e/x/git-upload-pack",
            "/a/%2E%2E%2Fb/git-upload-pack",
            "/a%00b/git-upload-pack",
            "/a%0ab/git-upload-pack",
            "//etc/passwd/git-upload-pack",
            "/a\\..\\b/git-upload-pack",
            "/%ff%fe/git-upload-pack",
            "/git-upload-pack",
            "/info/refs?service=git-upload-pack",
            "/",
            "/a",
            "/metrics",
        ] {
            assert_eq!(parse_url(address), None, "{address}");
        }
        assert!(parse_url(&format!("/{}/git-upload-pack", "x".repeat(600))).is_none());
        assert_eq!(parse_url("/.git/git-upload-pack").unwrap().bare_name(), ".git");
    }

    fn route(id: i64, name: &str) -> Arc<Route> {
        Arc::new(Route::empty(RepositoryId(id), name.to_owned()))
    }

    #[test]
    fn does_not_serve_stale_routes() {
        let routes = CacheGenerations::new(10);
        let mut state = CacheState { routes, down: None };
        let (target, cached_at) = (parse_url("/a.git/git-upload-pack").unwrap(), Instant::now());
        state.routes.put("a.git", &route(1, "a"), cached_at);
        let after = |minutes| cached_at + Duration::from_mins(minutes);
        for (down, now, expected) in
            [(4, 4, true), (4, 8, true), (4, 9, false), (5, 5, false), (60, 61, false)]
        {
            state.down = Some((after(down), after(down)));
            let found = state.cached(&target, after(now), Duration::from_mins(5));
            assert_eq!(
                found.is_some(),
                expected,
                "down after {down} minutes, requested after {now}"
            );
        }
        assert!(
            state.cached(&target, cached_at, Duration::ZERO).is_none(),
            "a zero limit disables the cache"
        );
    }

    #[test]
    fn git_suffix_does_not_fall_back_in_cache() {
        let routes = CacheGenerations::new(10);
        let (mut state, now) = (CacheState { routes, down: None }, Instant::now());
        let found = |state: &CacheState, name: &str| {
            let target = parse_url(&format!("/{name}/git-upload-pack")).unwrap();
            state.cached(&target, now, Duration::from_mins(5)).map(|route| route.id.0)
        };
        state.routes.put("x", &route(1, "x"), now);
        assert_eq!(
            (found(&state, "x"), found(&state, "x.git")),
            (Some(1), None),
            "x.git may be another repository"
        );
        state.routes.put("x.git", &route(2, "x.git"), now);
        assert_eq!((found(&state, "x"), found(&state, "x.git")), (Some(1), Some(2)));
        state.routes.put("y.git", &route(3, "y"), now);
        state.routes.invalidate("y", now);
        assert_eq!(found(&state, "y.git"), None, "invalidation covers the .git alias");
    }

    #[test]
    fn ignores_lookup_that_raced_with_invalidation() {
        let (mut cache, lookup_started) = (CacheGenerations::new(10), Instant::now());
        let after = |seconds| lookup_started + Duration::from_secs(seconds);
        cache.invalidate("x", after(1));
        for name in ["x", "x.git", "y"] {
            cache.put(name, &route(1, name), lookup_started);
        }
        assert!(
            cache.get("x").is_none() && cache.get("x.git").is_none(),
            "the repository may have been removed"
        );
        assert!(cache.get("y").is_some(), "y was not invalidated");
        cache.put("x", &route(1, "x"), after(2));
        assert!(cache.get("x").is_some(), "the lookup started after the invalidation");
        cache.invalidate("y", after(60));
        assert_eq!(cache.invalidated.len(), 1, "old invalidations are pruned");
    }

    #[test]
    fn cache_is_bounded_and_keeps_recent_entries() {
        let mut cache = CacheGenerations::new(10);
        for n in 0..1_000 {
            cache.put(&n.to_string(), &route(n, &n.to_string()), Instant::now());
            assert!(cache.current.len() + cache.previous.len() <= 20);
        }
        assert!((990..1_000).all(|n| cache.get(&n.to_string()).is_some()));
        cache.invalidate("999", Instant::now());
        assert!(cache.get("999").is_none() && cache.get("3").is_none());
    }
}
