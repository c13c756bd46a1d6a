//! Wires up a router: settings, authorization, and health and metrics endpoints.

use crate::process::load_certificate;
use crate::{ServerError, credentials, settings, wiring};
use futures::future::join_all;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use trued_config::{Config, RouterConfig};
use trued_db::fleet::FleetIdentity;
use trued_db::secrets::{self, Secret};
use trued_db::{Database, fileservers};
use trued_model::grant::Credentials;
use trued_model::rng::Rng;
use trued_model::wire::RpcErrorCode;
use trued_object_store::Store;
use trued_object_store::lfs::LfsStore;
use trued_queue::{Outbox, ReconcileTrigger, RedisCache};
use trued_replication::push;
use trued_router::authorize::forge::ForgeAuthorizer;
use trued_router::authorize::ssh::SshTrust;
use trued_router::authorize::{Access, Authorizer};
use trued_router::leased_cache::LeaseStore;
use trued_router::lfs::LfsSettings;
use trued_router::route_cache::RouteCache;
use trued_router::ssh::SshListener;
use trued_router::{Router, RouterSettings};
use trued_rpc::{AgentClient, CallError};
use trued_runtime::clock::SyncedClock;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Metrics;
use trued_runtime::telemetry::metrics::router::RouterMetrics;
use trued_runtime::tls::ServerCertificate;

/// Maximum wait for agents to trust a new key. A running controller distributes it within seconds.
const TRUST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one agent's status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Inputs for starting a router.
pub struct RouterInputs<'a> {
    /// The process configuration.
    pub config: &'a Config,
    /// The fleet's database.
    pub db: Database,
    /// The fleet's identity.
    pub fleet: &'a FleetIdentity,
    /// The router's credentials.
    pub credentials: &'a Credentials,
    /// Triggers goal evaluation when a push leaves replicas out of sync.
    pub trigger: ReconcileTrigger,
    /// Outbox for triggers to other processes, if Redis is configured.
    pub outbox: Option<Outbox>,
    /// The router's metrics.
    pub router_metrics: RouterMetrics,
    /// The database's clock, used for grants sent to agents.
    pub clock: &'a SyncedClock,
    /// From [`lfs_settings`].
    pub lfs: Option<Arc<LfsSettings>>,
}

/// Returns the access granted to anonymous clients.
#[must_use]
pub const fn anonymous_access(config: &RouterConfig) -> Option<Access> {
    match (config.anonymous_writes, config.anonymous_reads) {
        (true, _) => Some(Access::Write),
        (false, true) => Some(Access::Read),
        (false, false) => None,
    }
}

/// Waits until all reachable agents trust this component's key, which a controller distributes.
/// Ignores unreachable agents and gives up after a timeout.
pub async fn wait_until_trusted(db: &Database, agents: &AgentClient, shutdown: &Shutdown) {
    let (deadline, stop) = (Instant::now() + TRUST_TIMEOUT, shutdown.token());
    loop {
        let all = fileservers::active(db).await.unwrap_or_default();
        let probes = all.iter().map(async |fileserver| {
            let endpoint = fileserver.endpoint();
            let response = agents.status(&endpoint, STATUS_TIMEOUT).await;
            if let Ok(status) = &response {
                // After a database restore, a router may create repositories before a controller
                // runs. If this fails, the controller's next heartbeat repeats it.
                let _ = trued_db::rebuild::reserve_ids_through(db, status.highest_repository).await;
            }
            matches!(response, Err(CallError::Rejected(rpc_error)) if rpc_error.code == RpcErrorCode::Forbidden)
        });
        let untrusting =
            join_all(probes).await.into_iter().filter(|untrusting| *untrusting).count();
        if untrusting == 0 || stop.is_cancelled() {
            return;
        }
        if Instant::now() > deadline {
            tracing::warn!(
                agents = untrusting,
                "some agents do not trust this component's key and reject its requests"
            );
            return;
        }
        tokio::time::sleep(STATUS_TIMEOUT / 2).await;
    }
}

/// Loads the certificate for Git over HTTPS, if one is configured.
pub fn certificate(config: &Config) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let router = &config.router;
    load_certificate("router", (router.certificate.as_ref(), router.certificate_key.as_ref()))
}

/// Builds the authorizer for reads and pushes.
///
/// # Errors
/// Fails if the authorizer URL, `ssh.user_ca_file` or `ssh.revoked_keys_file` is invalid.
pub fn authorizer(config: &Config, anonymous: Option<Access>) -> anyhow::Result<Authorizer> {
    let ssh = &config.ssh;
    let trust = SshTrust::load(ssh.user_ca_file.as_deref(), ssh.revoked_keys_file.as_deref())
        .map_err(|error| ServerError::invalid(error.to_string()))?;
    let (roots, config) = (&config.trusted_roots, &config.router);
    let forge = match config.authorizer.as_str() {
        "" => None,
        url => Some(
            ForgeAuthorizer::new(url, roots, config.authorizer_cache)
                .map_err(|error| ServerError::invalid(error.to_string()))?,
        ),
    };
    Ok(Authorizer::new(anonymous, forge).with_ssh_trust(trust))
}

impl RouterInputs<'_> {
    /// Starts the router.
    ///
    /// # Errors
    /// Fails if the credentials contain an invalid key.
    pub fn start(
        self,
        shutdown: &Shutdown,
        listener: TcpListener,
        ssh: Option<SshListener>,
        metrics_endpoint: Option<(TcpListener, Metrics)>,
        authorizer: Authorizer,
    ) -> anyhow::Result<()> {
        let Self { config, db, fleet, credentials, trigger, outbox, router_metrics, clock, lfs } =
            self;
        let agents = AgentClient::new(credentials)?.with_clock(clock);
        let rng = Arc::new(Rng::new(credentials::random_seed()?));
        MemoryBudget::process().set_capacity(config.router.client_memory);
        let coordinator = push::PushCoordinator {
            database: db.clone(),
            agents: agents.clone(),
            checksum_key: fleet.checksum_key.clone(),
            router: credentials.component.name.clone(),
            settings: push::PushSettings {
                hidden_refs: config.router.hidden_refs.clone(),
                ..settings::push_settings(&config.push)
            },
            pre_receive_hook: pre_receive_hook(config, shutdown)?,
            reconcile_trigger: trigger,
            health_tracker: OnceLock::new(),
            queues: trued_replication::push::PushQueues::default(),
            memory: MemoryBudget::process(),
            metrics: router_metrics.pushes(),
            rng: Arc::clone(&rng),
            tasks: shutdown.clone(),
        };
        let router = Router {
            settings: router_settings(
                &config.router,
                &credentials.component.name,
                config.fleet.max_utilization,
            ),
            database: db.clone(),
            agents,
            authorizer,
            push_coordinator: Arc::new(coordinator),
            metrics: Arc::new(router_metrics),
            lease_store: lease_store(config, &db, &fleet.fleet_id, &rng)?,
            rng,
            certificate: certificate(config)?,
            ssh,
            lfs,
        };
        let route_cache = router.start(shutdown, listener);
        if let Some((listener, metrics)) = metrics_endpoint {
            serve_metrics(shutdown, listener, (db, outbox), metrics, route_cache);
        }
        Ok(())
    }
}

/// Prepares Git LFS, if there is a store. The first router creates the key for tokens.
pub async fn lfs_settings(
    config: &Config,
    store: Option<&Store>,
    db: &Database,
    fleet: &str,
    clock: &SyncedClock,
) -> anyhow::Result<Option<Arc<LfsSettings>>> {
    let Some(store) = store else { return Ok(None) };
    let store = LfsStore::new(store.clone(), fleet);
    let key = secrets::ensure(db, Secret::LfsToken, credentials::random_secret()?).await?;
    let max_object_size = config.lfs.max_object_size.unsigned_abs();
    Ok(Some(Arc::new(LfsSettings { store, max_object_size, key, clock: clock.clone() })))
}

/// Creates the store behind the routing map, if the map is enabled.
fn lease_store(
    config: &Config,
    db: &Database,
    fleet: &str,
    rng: &Arc<Rng>,
) -> anyhow::Result<Option<Arc<LeaseStore>>> {
    if !config.redis.routing_map {
        return Ok(None);
    }
    // Validation has rejected a routing map without Redis.
    let Some(transport) = wiring::redis_transport(config, fleet, rng)? else { return Ok(None) };
    let redis = RedisCache::new(transport, fleet);
    Ok(Some(Arc::new(LeaseStore::new(db.clone(), redis, credentials::random_secret()?))))
}

pub(crate) fn pre_receive_hook(
    config: &Config,
    shutdown: &Shutdown,
) -> anyhow::Result<Option<push::PreReceiveHook>> {
    let settings = settings::pre_receive_settings(&config.push, &config.trusted_roots);
    push::PreReceiveHook::new(&settings, shutdown.tasks())
        .map_err(|error| ServerError::invalid(error.to_string()).into())
}

fn router_settings(config: &RouterConfig, name: &str, max_utilization: i64) -> RouterSettings {
    RouterSettings {
        name: name.to_owned(),
        rack: config.rack.clone(),
        max_concurrent_requests: config.max_concurrent_requests,
        memory: MemoryBudget::process(),
        deadline: config.deadline,
        per_try_timeout: config.per_try_timeout.min(config.deadline),
        hedge_listings: config.hedge_listings,
        max_load_average: i64::from(config.max_load_average) * 1_000,
        trusted_proxies: config.trusted_proxies.clone(),
        route_cache_max_stale: config.route_cache_max_stale,
        route_cache_capacity: config.route_cache_capacity,
        hidden_refs: config.hidden_refs.clone(),
        send_timeout: config.send_timeout,
        filters: config.filters.clone(),
        auto_create: config.auto_create,
        auto_create_per_hour: config.auto_create_per_hour,
        allows_anonymous: anonymous_access(config).is_some(),
        url: config.url.clone(),
        max_utilization,
    }
}

fn serve_metrics(
    shutdown: &Shutdown,
    listener: TcpListener,
    (db, outbox): (Database, Option<Outbox>),
    metrics: Metrics,
    route_cache: Arc<RouteCache>,
) {
    let probe_state = trued_api::probes::ProbeState {
        db,
        outbox,
        metrics,
        // The router keeps serving reads from its cache, which would not help if load balancers
        // removed all routers at once.
        degraded_check: Some(Arc::new(move || route_cache.unavailable_reason())),
    };
    shutdown.spawn_once(trued_api::probes::serve(listener, probe_state, shutdown.clone()));
}
