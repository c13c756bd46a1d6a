//! The Git front end. Smart HTTP and SSH share one [`service`], which authorizes clients and
//! resolves repository names. Reads and pushes then go through [`trued_replication`].
//!
//! Routers are stateless, so any number may run. Routes come from the database or the routing map,
//! and fileserver health from the router's own traffic. A router performs no repairs. It reports
//! observations, and controllers decide fleet health.

pub mod authorize;
mod failure_report;
pub mod http;
pub mod leased_cache;
pub mod lfs;
pub mod metrics;
mod queries;
mod recent_reads;
mod request_history;
pub mod route_cache;
pub mod service;
mod settings;
pub mod ssh;
pub mod target;
mod turns;
pub mod web_origin;

pub use settings::{LfsSettings, RouteCacheSettings, RouterSettings, SshSettings};

use authorize::Authorizer;
use authorize::tokens::CredentialCache;
use failure_report::FailureReporter;
use leased_cache::LeaseStore;
use metrics::{RouterMetrics, SshMetrics};
use recent_reads::RecentReads;
use request_history::RequestHistory;
use route_cache::RouteCache;
use service::{Backend, ConcurrencyLimits, RefLocks, RejectionCounter, RepositoryLister};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::access::component_status::saturation;
use trued_model::placement::Placement;
use trued_model::rng::Rng;
use trued_replication::creation::{CreationQuota, ImportTurns, RepositoryCreator};
use trued_replication::diagnosis::SuspectReplicas;
use trued_replication::health_tracker::{self, HealthTracker};
use trued_replication::hedge::Hedger;
use trued_replication::metrics::ReplicaMetrics;
use trued_replication::push::PushCoordinator;
use trued_replication::reads::{ReadRouter, ReadSettings};
use trued_replication::rule_store::RuleStore;
use trued_rpc::AgentClient;
use trued_runtime::periodic::Ticker;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Registry;
use trued_runtime::telemetry::with_causes;
use trued_runtime::tls::ServerCertificate;

/// Interval between reports of a saturated router. Other routers write nothing.
const SATURATION_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The router's configuration and dependencies.
pub struct Router {
    /// Component name.
    pub name: String,
    pub settings: RouterSettings,
    pub cache_settings: RouteCacheSettings,
    pub database: Database,
    /// Agent client with the router's credentials.
    pub agents: AgentClient,
    pub authorizer: Authorizer,
    pub push_coordinator: Arc<PushCoordinator>,
    /// Chooses the fileservers of a repository that a first push creates.
    pub placement: Arc<dyn Placement>,
    pub registry: Registry,
    /// Backs the routing map and the SSH key cache, if they are enabled.
    pub lease_store: Option<Arc<LeaseStore>>,
    /// Source of jitter and tie-breaking.
    pub rng: Arc<Rng>,
    /// TLS certificate for client connections, if TLS is enabled.
    pub certificate: Option<Arc<ServerCertificate>>,
    /// Socket and host keys, if SSH is enabled.
    pub ssh: Option<ssh::SshListener>,
    /// Object store and token key, if Git LFS is enabled.
    pub lfs: Option<Arc<lfs::LfsContext>>,
}

impl Router {
    /// Starts the servers, heartbeats for offline fileservers and observation reporting.
    /// Returns the route cache, which reports whether reads are possible while the database is
    /// down.
    pub fn start(self, shutdown: &Shutdown, listener: TcpListener) -> Arc<RouteCache> {
        let tally = self.push_coordinator.metrics.tally.clone();
        let metrics = Arc::new(self.registry.register::<RouterMetrics>().sharing(tally));
        let route_cache = self.start_route_cache(shutdown, &metrics);
        let reads = self.start_reads(shutdown);
        let recent_reads = self.start_recording_reads(shutdown);
        self.start_request_history(shutdown, Arc::clone(&reads.suspects));
        // A push coordinator belongs to one router, so this cell is still empty.
        let _ = self.push_coordinator.health_tracker.set(Arc::clone(&reads.health_tracker));
        let limits = Arc::new(ConcurrencyLimits::new(&self.settings, self.database.clone()));
        self.start_reports(shutdown, Arc::clone(&reads.health_tracker), Arc::clone(&limits));
        self.report_anonymous_reads(shutdown);
        let run_queue = Arc::clone(&limits.run_queue);
        let db = self.database.clone();
        shutdown.spawn("run queue", move |stop| Arc::clone(&run_queue).watch(db.clone(), stop));

        let credentials = CredentialCache::new(
            self.database.clone(),
            Arc::clone(&route_cache),
            self.cache_settings.max_stale,
        )
        .with_leases(self.lease_store);
        let authorizer =
            Arc::new(self.authorizer.with_tokens(credentials).with_database(&self.database));
        let rejections = Arc::new(RejectionCounter {
            reads: Arc::clone(&metrics),
            pushes: self.push_coordinator.metrics.clone(),
        });
        let settings = Arc::new(self.settings);
        let lister = Arc::new(RepositoryLister::new(
            self.database.clone(),
            Arc::clone(&authorizer),
            Arc::clone(&limits),
            Arc::clone(&rejections),
        ));
        let backend = Backend {
            settings: Arc::clone(&settings),
            route_cache: Arc::clone(&route_cache),
            creator: RepositoryCreator {
                database: self.database.clone(),
                agents: self.agents,
                quota: CreationQuota::new(settings.auto_create_per_hour),
                turns: ImportTurns::default(),
                placement: self.placement,
            },
            reads,
            recent_reads,
            push_coordinator: Arc::clone(&self.push_coordinator),
            metrics,
            lfs: self.lfs.clone(),
            ref_locks: RefLocks::default(),
            mirror_waits: service::MirrorWaits::default(),
        };
        // All transports share this service, and therefore its limits.
        let service = service::build(backend, Arc::clone(&authorizer), &limits, &rejections);

        // Registered even without SSH, so that all routers export the same series.
        let ssh_metrics: SshMetrics = self.registry.register();
        if let Some(listener) = self.ssh {
            let frontend = ssh::SshFrontend {
                settings: Arc::clone(&settings),
                max_inflated_size: self.push_coordinator.settings.max_inflated_size,
                service: service.clone(),
                authorizer,
                metrics: ssh_metrics,
                rejections: Arc::clone(&rejections),
            };
            shutdown.spawn_once(ssh::serve(listener, frontend, shutdown.clone()));
        }

        let frontend = http::HttpFrontend {
            lfs: self.lfs.clone(),
            database: self.database,
            has_public_url: http::has_public_url(&settings, &listener),
            has_tls: self.certificate.is_some(),
            settings,
            service,
            lister,
            rejections,
        };
        shutdown.spawn_once(http::serve(listener, self.certificate, frontend, shutdown.clone()));
        route_cache
    }

    /// Until this has succeeded, `trued mirror add` assumes that anonymous clients can read.
    fn report_anonymous_reads(&self, shutdown: &Shutdown) {
        let db = self.database.clone();
        let name = self.name.clone();
        let allows = self.settings.anonymous_access().is_some();
        let report = async move {
            while trued_db::storage::mirrors::reads::record_anonymous_reads(&db, &name, allows)
                .await
                .is_err()
            {
                tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            }
        };
        let stop = shutdown.token();
        shutdown.spawn_once(async move { stop.run_until_cancelled(report).await.unwrap_or(()) });
    }

    fn start_route_cache(
        &self,
        shutdown: &Shutdown,
        metrics: &Arc<RouterMetrics>,
    ) -> Arc<RouteCache> {
        let cache =
            RouteCache::new(self.database.clone(), &self.cache_settings, Arc::clone(metrics));
        let cache = Arc::new(cache.with_map(self.lease_store.as_ref()));
        if let Some(store) = self.lease_store.clone() {
            let cache = Arc::clone(&cache);
            shutdown.spawn("routing map", move |stop| Arc::clone(&store).run(stop));
            shutdown.spawn("route leases", move |stop| Arc::clone(&cache).expire_leases(stop));
        }
        cache
    }

    /// Builds the read path, and starts the tasks that keep its routing rules and its view of
    /// fileserver health current.
    fn start_reads(&self, shutdown: &Shutdown) -> Arc<ReadRouter> {
        let settings = &self.settings;
        let metrics: ReplicaMetrics = self.registry.register();
        let reads = Arc::new(ReadRouter {
            hedger: settings.hedge_listings.then(Hedger::default),
            rules: Arc::new(RuleStore::new(self.database.clone())),
            suspects: Arc::new(SuspectReplicas::new(self.agents.clone(), shutdown.clone())),
            settings: ReadSettings {
                rack: settings.rack.clone(),
                deadline: settings.deadline,
                per_try_timeout: settings.per_try_timeout.min(settings.deadline),
                // Agents report their load in thousandths.
                max_load_thousandths: settings.max_load_average * 1_000,
            },
            agents: self.agents.clone(),
            health_tracker: Arc::new(HealthTracker::new(self.agents.clone(), metrics.clone())),
            metrics,
            rng: Arc::clone(&self.rng),
        });

        let rules = Arc::clone(&reads.rules);
        shutdown.spawn("rules", move |stop| Arc::clone(&rules).run(stop));

        let tracker = Arc::clone(&reads.health_tracker);
        let rng = Arc::clone(&self.rng);
        shutdown.spawn("heartbeat", move |stop| {
            health_tracker::run_heartbeats(Arc::clone(&tracker), Arc::clone(&rng), stop)
        });
        reads
    }

    fn start_recording_reads(&self, shutdown: &Shutdown) -> Arc<RecentReads> {
        let recent_reads = Arc::new(RecentReads::default());
        let reads = Arc::clone(&recent_reads);
        let db = self.database.clone();
        // A support task stops after the servers, so its last flush includes their last requests.
        shutdown
            .spawn_support("recent reads", move |stop| Arc::clone(&reads).run(db.clone(), stop));
        recent_reads
    }

    fn start_request_history(&self, shutdown: &Shutdown, suspects: Arc<SuspectReplicas>) {
        let tally = self.push_coordinator.metrics.tally.clone();
        let db = self.database.clone();
        let hook = self.push_coordinator.pre_receive_hook.as_ref();
        let hook = hook.map(|hook| hook.health.clone()).unwrap_or_default();
        let failures =
            FailureReporter { router: self.name.clone(), tally: tally.clone(), suspects, hook };
        shutdown.spawn_support("request history", move |stop| {
            RequestHistory::new(tally.clone()).run(db.clone(), failures.clone(), stop)
        });
    }

    /// Starts the tasks that record fileserver health and the router's saturation in the database.
    fn start_reports(
        &self,
        shutdown: &Shutdown,
        tracker: Arc<HealthTracker>,
        limits: Arc<ConcurrencyLimits>,
    ) {
        let db = self.database.clone();
        let name = self.name.clone();
        let rack = self.settings.rack.clone();
        shutdown.spawn("report", move |stop| {
            let tracker = Arc::clone(&tracker);
            health_tracker::run_reporter(tracker, db.clone(), name.clone(), rack.clone(), stop)
        });

        let db = self.database.clone();
        let name = self.name.clone();
        shutdown.spawn("saturation", move |stop| {
            report_saturation(Arc::clone(&limits), db.clone(), name.clone(), stop)
        });
    }
}

/// Records in the database that the router is rejecting requests, for the `SATURATED` health code.
async fn report_saturation(
    limits: Arc<ConcurrencyLimits>,
    db: Database,
    name: String,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::delayed(&stop);
    while ticker.tick(SATURATION_REPORT_INTERVAL).await {
        let Some(saturation) = limits.saturation() else { continue };
        let record = saturation::record(&db, &name, &saturation);
        if let Some(Err(error)) = stop.run_until_cancelled(record).await {
            tracing::debug!(error = with_causes(&error), "cannot record saturation");
        }
    }
}

#[cfg(test)]
mod tests;
