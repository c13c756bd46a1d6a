//! Starts a router, in its own process or next to the other components of a local fleet.

use std::sync::{Arc, OnceLock};

use tokio::net::TcpListener;
use trued_api::probes::ProbeState;
use trued_config::Config;
use trued_db::Database;
use trued_db::access::secrets::{self, Secret};
use trued_db::topology::fleet::FleetIdentity;
use trued_model::grant::Credentials;
use trued_model::placement::Placement;
use trued_model::rng::Rng;
use trued_notify::{ReconcileTrigger, RedisCache, SendBuffer};
use trued_object_store::Store;
use trued_object_store::lfs::LfsStore;
use trued_replication::push::{PreReceiveHook, PushCoordinator, PushQueues, PushSettings};
use trued_router::Router;
use trued_router::authorize::Authorizer;
use trued_router::authorize::forge::ForgeAuthorizer;
use trued_router::authorize::ssh::SshTrust;
use trued_router::leased_cache::LeaseStore;
use trued_router::lfs::{CachedChoice, LfsContext};
use trued_router::route_cache::RouteCache;
use trued_router::ssh::SshListener;
use trued_rpc::AgentClient;
use trued_runtime::clock::DatabaseClock;
use trued_runtime::memory::MemoryBudget;
use trued_runtime::random;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Registry;
use trued_runtime::tls::ServerCertificate;

use super::ProcessContext;
use crate::ServerError;
use crate::dependencies::{redis_transport, token_issuers};
use crate::listeners::load_certificate;

/// The sockets that a router serves.
pub(crate) struct RouterListeners {
    pub(crate) http: TcpListener,
    pub(crate) ssh: Option<SshListener>,
    /// `None` in a local fleet, whose API also exports the router's metrics.
    pub(crate) metrics: Option<TcpListener>,
}

/// What a router takes from its process. On its own it repairs nothing, and so has no
/// [`ProcessContext`].
pub(crate) struct RouterInputs<'a> {
    pub(crate) config: &'a Config,
    pub(crate) db: &'a Database,
    pub(crate) fleet: &'a FleetIdentity,
    pub(crate) credentials: &'a Credentials,
    /// Triggers goal evaluation when a push leaves replicas out of sync.
    pub(crate) trigger: ReconcileTrigger,
    /// `None` without Redis.
    pub(crate) send_buffer: Option<SendBuffer>,
    pub(crate) registry: Registry,
    /// Dates the grants that are sent to agents, and expires the credentials of clients.
    pub(crate) clock: &'a DatabaseClock,
    /// From [`lfs_context`].
    pub(crate) lfs: Arc<LfsContext>,
    /// From [`certificate`].
    pub(crate) certificate: Option<Arc<ServerCertificate>>,
    /// Places the repositories that first pushes create.
    pub(crate) placement: Arc<dyn Placement>,
}

impl ProcessContext {
    /// Loads what a router needs to serve Git LFS.
    pub(crate) async fn lfs_context(&self) -> anyhow::Result<Arc<LfsContext>> {
        let store = self.lfs_store.as_ref();
        lfs_context(&self.config, store, &self.db, &self.fleet.fleet_id, &self.clock).await
    }

    pub(crate) fn start_router(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        listeners: RouterListeners,
        lfs: Arc<LfsContext>,
    ) -> anyhow::Result<()> {
        let inputs = RouterInputs {
            config: &self.config,
            db: &self.db,
            fleet: &self.fleet,
            credentials,
            trigger: self.trigger.clone(),
            send_buffer: self.send_buffer(),
            registry: self.registry.clone(),
            clock: &self.clock,
            lfs,
            certificate: certificate(&self.config)?,
            placement: Arc::clone(&self.placement),
        };
        let authorizer = authorizer(&self.config)?.with_local_token(self.local_git_token);
        inputs.start(shutdown, listeners, authorizer)?;
        self.start_heartbeat(shutdown, credentials, None, inputs.certificate);
        Ok(())
    }
}

impl RouterInputs<'_> {
    pub(crate) fn start(
        &self,
        shutdown: &Shutdown,
        listeners: RouterListeners,
        authorizer: Authorizer,
    ) -> anyhow::Result<()> {
        let config = self.config;
        let agents = AgentClient::new(self.credentials)?.with_clock(self.clock);
        let rng = Arc::new(Rng::new(random::seed()?));
        MemoryBudget::process().set_capacity(config.router.client_memory.as_usize());
        let push_coordinator = self.push_coordinator(shutdown, &agents, &rng)?;
        let router = Router {
            name: self.credentials.component.name.clone(),
            settings: config.router.clone(),
            cache_settings: config.route_cache,
            database: self.db.clone(),
            agents,
            authorizer: authorizer.with_clock(self.clock),
            push_coordinator: Arc::new(push_coordinator),
            placement: Arc::clone(&self.placement),
            registry: self.registry.clone(),
            lease_store: lease_store(config, self.db, &self.fleet.fleet_id, &rng)?,
            rng,
            certificate: self.certificate.clone(),
            ssh: listeners.ssh,
            lfs: Some(Arc::clone(&self.lfs)),
        };
        let route_cache = router.start(shutdown, listeners.http);
        if let Some(listener) = listeners.metrics {
            self.serve_metrics(shutdown, listener, route_cache);
        }
        Ok(())
    }

    /// Unlike the coordinators of operators and repairs, this one hides refs and runs the hook.
    fn push_coordinator(
        &self,
        shutdown: &Shutdown,
        agents: &AgentClient,
        rng: &Arc<Rng>,
    ) -> anyhow::Result<PushCoordinator> {
        let config = self.config;
        Ok(PushCoordinator {
            database: self.db.clone(),
            agents: agents.clone(),
            checksum_key: self.fleet.checksum_key.clone(),
            router: self.credentials.component.name.clone(),
            settings: PushSettings {
                hidden_refs: config.router.hide_refs.clone(),
                checks_lfs_pointers: true,
                ..config.push.clone()
            },
            pre_receive_hook: pre_receive_hook(config, shutdown)?,
            recovery_deadline: trued_planner::library::recovery_deadline,
            reconcile_trigger: self.trigger.clone(),
            health_tracker: OnceLock::new(),
            queues: PushQueues::default(),
            branch_rules: trued_replication::push::BranchRuleCache::default(),
            memory: MemoryBudget::process(),
            metrics: self.registry.register(),
            rng: Arc::clone(rng),
            tasks: shutdown.clone(),
        })
    }

    fn serve_metrics(
        &self,
        shutdown: &Shutdown,
        listener: TcpListener,
        route_cache: Arc<RouteCache>,
    ) {
        let probe_state = ProbeState {
            db: self.db.clone(),
            send_buffer: self.send_buffer.clone(),
            dependencies: self.registry.register(),
            registry: self.registry.clone(),
            // The router keeps serving reads from its cache, which would not help if load balancers
            // removed all routers at once.
            degraded_check: Some(Arc::new(move || route_cache.unavailable_reason())),
        };
        shutdown.spawn_once(trued_api::probes::serve(listener, probe_state, shutdown.clone()));
    }
}

/// Loads the certificate for Git over HTTPS, if one is configured.
pub(crate) fn certificate(config: &Config) -> anyhow::Result<Option<Arc<ServerCertificate>>> {
    let router = &config.router;
    load_certificate("router", router.certificate.as_deref(), router.certificate_key.as_deref())
}

/// Builds the authorizer for reads and pushes. Fails if the authorizer URL, `ssh.user_ca_file` or
/// `ssh.revoked_keys_file` is invalid.
pub(crate) fn authorizer(config: &Config) -> anyhow::Result<Authorizer> {
    let invalid = |error: anyhow::Error| ServerError::invalid(error.to_string());
    let ssh = &config.ssh;
    let trust = SshTrust::load(ssh.user_ca_file.as_deref(), ssh.revoked_keys_file.as_deref())
        .map_err(invalid)?;
    let router = &config.router;
    let forge = match router.authorizer.as_str() {
        "" => None,
        url => {
            let forge = ForgeAuthorizer::new(url, &config.outbound.roots, router.authorizer_cache);
            Some(forge.map_err(invalid)?.with_grace(router.authorizer_grace))
        }
    };
    let authorizer = Authorizer::new(router.anonymous_access(), forge);
    Ok(authorizer.with_ssh_trust(trust).with_issuers(token_issuers(config)?))
}

/// Prepares Git LFS. The first router creates the key for tokens.
pub(crate) async fn lfs_context(
    config: &Config,
    store: Option<&Store>,
    db: &Database,
    fleet: &str,
    clock: &DatabaseClock,
) -> anyhow::Result<Arc<LfsContext>> {
    let external = store.map(|store| LfsStore::new(store.clone(), fleet));
    let choice = CachedChoice::new(trued_db::storage::lfs::choice::read(db).await?);
    let key = secrets::ensure(db, Secret::LfsToken, random::secret()?).await?;
    let settings = config.lfs.clone();
    Ok(Arc::new(LfsContext { external, choice, settings, key, clock: clock.clone() }))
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
    let Some(transport) = redis_transport(config, fleet, rng)? else { return Ok(None) };
    let redis = RedisCache::new(transport, fleet);
    Ok(Some(Arc::new(LeaseStore::new(db.clone(), redis, random::secret()?))))
}

pub(crate) fn pre_receive_hook(
    config: &Config,
    shutdown: &Shutdown,
) -> anyhow::Result<Option<PreReceiveHook>> {
    PreReceiveHook::new(&config.push, &config.outbound.roots, shutdown.tasks())
        .map_err(|error| ServerError::invalid(error.to_string()).into())
}
