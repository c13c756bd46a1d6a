//! The Git front end. Smart HTTP and SSH share one [`service`], which authorizes clients and
//! resolves repository names. Reads and pushes then go through [`trued_replication`].
//!
//! Routers are stateless, so any number may run. Routes come from the database or the routing map,
//! and fileserver health from the router's own traffic. A router performs no repairs. It reports
//! observations, and controllers decide fleet health.

pub mod authorize;
pub mod create;
pub mod http;
pub mod leased_cache;
pub mod lfs;
pub mod route_cache;
pub mod service;
pub mod ssh;

use authorize::Authorizer;
use authorize::tokens::CredentialCache;
use create::{CreationQuota, RepositoryCreator};
use leased_cache::LeaseStore;
use route_cache::RouteCache;
use service::{ConcurrencyLimits, Dispatcher, RejectionCounter};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trued_db::{Database, components};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::rng::Rng;
use trued_model::wire::read::CloneFilter;
use trued_replication::diagnosis::SuspectReplicas;
use trued_replication::health_tracker::{self, HealthTracker};
use trued_replication::hedge::Hedger;
use trued_replication::push::PushCoordinator;
use trued_replication::reads::{ReadRouter, ReadSettings};
use trued_replication::rule_store::RuleStore;
use trued_rpc::AgentClient;
use trued_runtime::listener::TrustedProxies;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use trued_runtime::tls::ServerCertificate;

/// Interval between reports of a saturated router. Other routers write nothing.
const SATURATION_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Router configuration.
#[derive(Debug, Clone)]
pub struct RouterSettings {
    /// The router's component name.
    pub name: String,
    /// The router's rack, or empty if it has none.
    pub rack: String,
    /// Maximum number of concurrent requests.
    pub max_concurrent_requests: usize,
    /// The budget for everything that is buffered for clients.
    pub memory: MemoryBudget,
    /// Maximum time to the first byte of a read.
    pub deadline: Duration,
    /// Timeout for one replica while others remain to be tried.
    pub per_try_timeout: Duration,
    /// Whether a slow ref listing is also sent to another replica.
    pub hedge_listings: bool,
    /// Load average, in thousandths, at which a fileserver is tried last.
    pub max_load_average: i64,
    /// Proxies whose `X-Forwarded-For` header is used.
    pub trusted_proxies: TrustedProxies,
    /// How long reads may use cached routes while the database is down.
    pub route_cache_max_stale: Duration,
    /// Maximum number of cached routes.
    pub route_cache_capacity: usize,
    /// Filters allowed in partial clones.
    pub filters: Vec<CloneFilter>,
    /// Refs hidden from Git clients.
    pub hidden_refs: HiddenRefs,
    /// How long a client may accept no response data before it is disconnected.
    pub send_timeout: Duration,
    /// Whether the first push to a new name creates the repository.
    pub auto_create: bool,
    /// Maximum number of repositories that one user may create by pushing in any hour.
    pub auto_create_per_hour: usize,
    /// Whether anonymous clients have access. On loopback, `Host` and `Origin` are then checked.
    pub allows_anonymous: bool,
    /// Public base URL of the routers, or empty.
    pub url: String,
    /// Maximum disk utilization for new replicas, in percent.
    pub max_utilization: i64,
}

/// The router's configuration and dependencies.
pub struct Router {
    /// Router configuration.
    pub settings: RouterSettings,
    /// The metadata database.
    pub database: Database,
    /// Agent client with the router's credentials.
    pub agents: AgentClient,
    /// Authorizes client requests.
    pub authorizer: Authorizer,
    /// Coordinates pushes.
    pub push_coordinator: Arc<PushCoordinator>,
    /// Router metrics.
    pub metrics: Arc<RouterMetrics>,
    /// Backs the routing map and the SSH key cache, if they are enabled.
    pub lease_store: Option<Arc<LeaseStore>>,
    /// Source of jitter and tie-breaking.
    pub rng: Arc<Rng>,
    /// TLS certificate for client connections, if TLS is enabled.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// Socket and host keys, if SSH is enabled.
    pub ssh: Option<ssh::SshListener>,
    /// Object store and token key, if Git LFS is enabled.
    pub lfs: Option<Arc<lfs::LfsSettings>>,
}

impl Router {
    /// Starts the servers, heartbeats for offline fileservers and observation reporting.
    /// Returns the route cache, which reports whether reads are possible while the database is
    /// down.
    pub fn start(self, shutdown: &Shutdown, listener: TcpListener) -> Arc<RouteCache> {
        let Self {
            settings,
            database,
            agents,
            authorizer,
            push_coordinator,
            metrics,
            lease_store,
            rng,
            certificate,
            ssh,
            lfs,
        } = self;
        let settings = Arc::new(settings);
        let health_tracker = Arc::new(HealthTracker::new(agents.clone(), Arc::clone(&metrics)));
        let route_cache = RouteCache::new(database.clone(), &settings, Arc::clone(&metrics));
        let route_cache = Arc::new(route_cache.with_map(lease_store.as_ref()));
        if let Some(store) = &lease_store {
            let (store, cache) = (Arc::clone(store), Arc::clone(&route_cache));
            shutdown.spawn("routing map", move |stop| Arc::clone(&store).run(stop));
            shutdown.spawn("route leases", move |stop| Arc::clone(&cache).prune_leases(stop));
        }
        // A push coordinator belongs to one router, so this cell is still empty.
        let _ = push_coordinator.health_tracker.set(Arc::clone(&health_tracker));
        let max_stale = settings.route_cache_max_stale;
        let tokens = CredentialCache::new(database.clone(), Arc::clone(&route_cache), max_stale);
        let authorizer = Arc::new(authorizer.with_tokens(tokens.with_leases(lease_store)));
        let creator = RepositoryCreator {
            database: database.clone(),
            agents: agents.clone(),
            enabled: settings.auto_create,
            quota: CreationQuota::new(settings.auto_create_per_hour),
            max_utilization: settings.max_utilization,
            rng: Arc::clone(&rng),
        };
        let rules = Arc::new(RuleStore::new(database.clone()));
        let polled = Arc::clone(&rules);
        shutdown.spawn("rules", move |stop| Arc::clone(&polled).run(stop));
        let reads = Arc::new(ReadRouter {
            hedger: settings.hedge_listings.then(Hedger::default),
            rules,
            suspects: Arc::new(SuspectReplicas::new(agents.clone(), shutdown.clone())),
            settings: ReadSettings {
                rack: settings.rack.clone(),
                deadline: settings.deadline,
                per_try_timeout: settings.per_try_timeout,
                max_load_average: settings.max_load_average,
            },
            agents,
            health_tracker: Arc::clone(&health_tracker),
            metrics: Arc::clone(&metrics),
            rng: Arc::clone(&rng),
        });
        let heartbeat_tracker = Arc::clone(&health_tracker);
        shutdown.spawn("heartbeat", move |stop| {
            health_tracker::run_heartbeats(Arc::clone(&heartbeat_tracker), Arc::clone(&rng), stop)
        });
        let limits = Arc::new(ConcurrencyLimits::new(&settings));
        let rejections = Arc::new(RejectionCounter {
            reads: Arc::clone(&metrics),
            pushes: push_coordinator.metrics.clone(),
        });
        let max_inflated_size = push_coordinator.settings.max_inflated_size.unsigned_abs();
        let dispatcher = Dispatcher {
            settings: Arc::clone(&settings),
            route_cache: Arc::clone(&route_cache),
            creator,
            reads,
            push_coordinator,
            metrics: Arc::clone(&metrics),
            lfs: lfs.clone(),
        };
        // All transports share this service, and therefore its limits.
        let service = service::build(dispatcher, Arc::clone(&authorizer), &limits, &rejections);
        if let Some(ssh) = ssh {
            let (settings, service, tasks) = (settings.clone(), service.clone(), shutdown.clone());
            shutdown.spawn_once(ssh::serve(
                ssh,
                settings,
                max_inflated_size,
                service,
                authorizer,
                metrics.ssh(),
                tasks,
            ));
        }
        start_reports(shutdown, &settings, database, health_tracker, limits);
        let frontend = http::HttpFrontend {
            serves_lfs: lfs.is_some(),
            has_public_url: http::has_public_url(&settings, &listener),
            has_tls: certificate.is_some(),
            settings,
            service,
            rejections,
        };
        shutdown.spawn_once(http::serve(listener, certificate, frontend, shutdown.clone()));
        route_cache
    }
}

/// Starts the tasks that record fileserver health and the router's saturation in the database.
fn start_reports(
    shutdown: &Shutdown,
    settings: &RouterSettings,
    database: Database,
    health_tracker: Arc<HealthTracker>,
    limits: Arc<ConcurrencyLimits>,
) {
    let (db, name, rack) = (database.clone(), settings.name.clone(), settings.rack.clone());
    shutdown.spawn("report", move |stop| {
        let tracker = Arc::clone(&health_tracker);
        health_tracker::run_reporter(tracker, db.clone(), name.clone(), rack.clone(), stop)
    });
    let name = settings.name.clone();
    shutdown.spawn("saturation", move |stop| {
        report_saturation(Arc::clone(&limits), database.clone(), name.clone(), stop)
    });
}

/// Records in the database that the router is rejecting requests, for the `SATURATED` health code.
async fn report_saturation(
    limits: Arc<ConcurrencyLimits>,
    db: Database,
    name: String,
    stop: CancellationToken,
) {
    let report = async {
        loop {
            tokio::time::sleep(SATURATION_REPORT_INTERVAL).await;
            if let Some(saturation) = limits.saturation()
                && let Err(error) = components::record_saturation(&db, &name, &saturation).await
            {
                tracing::debug!(%error, "cannot record saturation");
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = report => {}
    }
}

#[cfg(test)]
mod tests;
