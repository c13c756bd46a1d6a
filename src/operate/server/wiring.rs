//! Builds the components of one process from its configuration, and starts their tasks.
//!
//! [`ProcessContext`] has what a controller and a worker in the same process share. Each submodule
//! starts one kind of component.

mod controller;
pub(crate) mod router;
mod worker;

use std::sync::{Arc, Once};

use trued_api::local_admin::LocalAdmin;
use trued_config::Config;
use trued_db::Database;
use trued_db::topology::fleet::FleetIdentity;
use trued_goals::session::GoalEvaluator;
use trued_model::grant::{Credentials, Role};
use trued_model::placement::Placement;
use trued_model::rng::Rng;
use trued_notify::{AttemptNotifier, ReconcileTrigger, RedisTransport, SendBuffer};
use trued_object_store::Store;
use trued_object_store::lfs::LfsStore;
use trued_replication::push::{PushCoordinator, PushSettings};
use trued_revisions::ActiveDefinitions;
use trued_rpc::AgentClient;
use trued_runtime::clock::DatabaseClock;
use trued_runtime::process_metrics;
use trued_runtime::random;
use trued_runtime::recovery_key::RecoveryKeys;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::metrics::Registry;
use trued_runtime::tls::ServerCertificate;

use crate::dependencies::{Dependencies, redis_transport, start_redis_sender};
use crate::heartbeat::{Heartbeat, database_clock};
use crate::placement::RuledPlacement;
use crate::{ServerError, goal_evaluator, lfs_choice, recovery_key, stores};

/// State shared by all components of one process.
pub(crate) struct ProcessContext {
    config: Config,
    db: Database,
    fleet: FleetIdentity,
    /// Heartbeats keep the keys up to date.
    recovery_keys: RecoveryKeys,
    pub(crate) evaluator: GoalEvaluator,
    pub(crate) definitions: ActiveDefinitions,
    pub(crate) placement: Arc<dyn Placement>,
    /// Guards the tasks that run once per process, however many components it has.
    shared_tasks: Once,
    lfs_store: Option<Store>,
    redis: Option<RedisTransport>,
    notifications: AttemptNotifier,
    trigger: ReconcileTrigger,
    /// The metrics of all components in this process.
    registry: Registry,
    rng: Arc<Rng>,
    /// The database's clock, used for grants sent to agents.
    clock: DatabaseClock,
    /// Only `trued up` gives it a token.
    pub(crate) local_admin: Arc<LocalAdmin>,
    /// The hash of the Git token of the user who runs `trued up`.
    pub(crate) local_git_token: Option<[u8; 32]>,
}

impl ProcessContext {
    /// Loads goals and repairs. Starts no task, so it can be repeated after a database outage.
    pub(crate) async fn new(
        config: Config,
        db: Database,
        fleet: FleetIdentity,
    ) -> anyhow::Result<Self> {
        let lfs_store = stores::lfs_store(&config)?;
        let clock = database_clock(&db).await;
        let evaluator = goal_evaluator::build(&config, &db).await?;
        let definitions = ActiveDefinitions::load(&db).await?;
        // Without goals, nothing would be repaired and nothing would look wrong.
        if definitions.current().revision == 0 {
            let error = ServerError::invalid("the database has no goals");
            return Err(error.hint("store the built-in goals with `trued migrate`").into());
        }

        let recovery_keys = RecoveryKeys::default();
        recovery_key::reload(&db, recovery_key::path(&config), &recovery_keys).await?;

        let placement = RuledPlacement::new(&config, definitions.clone(), evaluator.clone());
        let rng = Arc::new(Rng::new(random::seed()?));
        let redis = redis_transport(&config, &fleet.fleet_id, &rng)?;
        let send_buffer = redis.as_ref().map(|redis| redis.send_buffer().clone());

        Ok(Self {
            config,
            db,
            fleet,
            recovery_keys,
            evaluator,
            definitions,
            placement: Arc::new(placement),
            shared_tasks: Once::new(),
            lfs_store,
            redis,
            notifications: AttemptNotifier::with_send_buffer(send_buffer.clone()),
            trigger: ReconcileTrigger::with_send_buffer(send_buffer),
            registry: process_metrics::registry(),
            rng,
            clock,
            local_admin: Arc::default(),
            local_git_token: None,
        })
    }

    fn lfs_store(&self) -> Option<LfsStore> {
        self.lfs_store.clone().map(|store| LfsStore::new(store, &self.fleet.fleet_id))
    }

    /// Only workers pass a `backup_store`, because the hosts of other components need not mount it.
    fn start_heartbeat(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        backup_store: Option<Store>,
        certificate: Option<Arc<ServerCertificate>>,
    ) {
        let key_file = recovery_key::path(&self.config).to_owned();
        let uses_key = credentials.component.role != Role::Router;
        let dependencies = Dependencies {
            lfs_store: self.lfs_store.clone(),
            backup_store,
            redis: self.send_buffer(),
            recovery_keys: uses_key.then(|| (key_file, self.recovery_keys.clone())),
            certificate,
        };
        let heartbeat = Heartbeat {
            db: self.db.clone(),
            component: credentials.component.clone(),
            clock: self.clock.clone(),
            dependencies,
        };
        heartbeat.start(shutdown);
    }

    /// Starts the tasks that components share, unless an earlier component has.
    fn start_shared_tasks(&self, shutdown: &Shutdown) {
        self.shared_tasks.call_once(|| {
            lfs_choice::monitor_external(&self.db, self.lfs_store.as_ref(), shutdown);
            start_redis_sender(self.redis.as_ref(), shutdown);
        });
    }

    fn agent_client(&self, credentials: &Credentials) -> anyhow::Result<AgentClient> {
        Ok(AgentClient::new(credentials)?.with_clock(&self.clock))
    }

    /// Builds the push coordinator that applies the ref changes of operators and repairs.
    fn push_coordinator(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
    ) -> anyhow::Result<PushCoordinator> {
        Ok(PushCoordinator {
            settings: PushSettings { checks_lfs_pointers: true, ..self.config.push.clone() },
            reconcile_trigger: self.trigger.clone(),
            tasks: shutdown.clone(),
            ..PushCoordinator::for_server(
                &credentials.component.name,
                self.db.clone(),
                self.agent_client(credentials)?,
                self.fleet.checksum_key.clone(),
                trued_planner::library::recovery_deadline,
                Arc::clone(&self.rng),
            )
        })
    }

    fn send_buffer(&self) -> Option<SendBuffer> {
        self.redis.as_ref().map(|redis| redis.send_buffer().clone())
    }
}
