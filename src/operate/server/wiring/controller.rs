//! Starts a controller, with its API and webhooks.

use std::sync::Arc;

use trued_admin::Admin;
use trued_admin::monitoring::recorder;
use trued_admin::monitoring::sampler::MetricsSampler;
use trued_admin::state::GracePeriods;
use trued_api::ApiState;
use trued_api::settings::LoopbackAccess;
use trued_api::state::AuthConfig;
use trued_controller::webhooks::WebhookDispatcher;
use trued_controller::{Controller, ControllerSettings};
use trued_model::grant::Credentials;
use trued_replication::creation::RepositoryCreator;
use trued_runtime::mtls::Identity;
use trued_runtime::shutdown::Shutdown;
use trued_simulator::Simulator;

use super::ProcessContext;
use crate::admin_storage::AgentStorage;
use crate::dependencies::token_issuers;
use crate::listeners::ApiListener;
use crate::simulator::ControllerSimulator;
use crate::{ServerError, lfs_choice};

impl ProcessContext {
    /// Publishes the settings that goals and workers take from a controller.
    pub(crate) async fn publish_settings(&self) -> anyhow::Result<()> {
        let percent = self.config.fleet.max_utilization;
        trued_db::policy::fleet_settings::publish_max_utilization(&self.db, percent).await?;
        let backup_url = self.config.backup.url.as_ref().map(ToString::to_string);
        trued_db::storage::backups::publish_store(&self.db, backup_url.as_deref()).await?;
        if let Some(url) = &self.config.lfs.url {
            trued_db::storage::lfs::choice::choose_external(&self.db, &url.to_string()).await?;
        }
        Ok(())
    }

    /// Only warns, because healing by outdated files is better than none.
    pub(crate) async fn check_builtins(&self) -> anyhow::Result<()> {
        if trued_revisions::builtins_are_outdated(&self.db).await? {
            tracing::warn!("{}", crate::database::OUTDATED_BUILTINS);
        }
        Ok(())
    }

    /// Starts a controller and the API, after [`Self::publish_settings`].
    pub(crate) fn start_controller(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        api_listener: ApiListener,
        admin: Admin,
    ) -> anyhow::Result<()> {
        let controller = self.controller(credentials)?;
        let api = self.api_state(shutdown, admin)?;
        start_metrics_sampler(shutdown, api.clone());
        let admin = api.admin.clone();
        shutdown.spawn("history", move |stop| recorder::run(admin.clone(), stop));
        self.start_shared_tasks(shutdown);
        self.receive_triggers(shutdown);
        lfs_choice::finish_moves(&self.db, &self.trigger, shutdown);
        self.start_webhooks(shutdown, &credentials.component.name)?;
        shutdown.spawn_once(controller.run(shutdown.token()));
        let certificate = api_listener.certificate.clone();
        self.serve_api(shutdown, credentials, api_listener, api)?;
        self.start_heartbeat(shutdown, credentials, None, certificate);
        Ok(())
    }

    fn controller(&self, credentials: &Credentials) -> anyhow::Result<Controller> {
        let agents = self.agent_client(credentials)?;
        let previous_agents = match crate::credentials::previous(credentials) {
            Some(previous) => Some(self.agent_client(&previous)?),
            None => None,
        };
        Ok(Controller {
            name: credentials.component.name.clone(),
            settings: self.controller_settings(),
            database: self.db.clone(),
            source: self.evaluator.clone(),
            recovery_keys: self.recovery_keys.clone(),
            definitions: self.definitions.clone(),
            agents,
            previous_agents,
            notifier: self.notifications.clone(),
            trigger: self.trigger.clone(),
            metrics: Arc::new(self.registry.register()),
            rng: Arc::clone(&self.rng),
        })
    }

    fn controller_settings(&self) -> ControllerSettings {
        let config = &self.config;
        ControllerSettings {
            goals: config.goals.clone(),
            fleet: config.fleet,
            heartbeat: config.heartbeat,
            dispatch: config.dispatch,
            background_scan: config.background_scan,
            retention: config.retention,
        }
    }

    fn api_state(&self, shutdown: &Shutdown, admin: Admin) -> anyhow::Result<ApiState> {
        let http = &self.config.http;
        Ok(ApiState {
            admin,
            sampler: Arc::new(MetricsSampler::new(&self.registry)),
            auth: AuthConfig {
                trusts_loopback: http.loopback == LoopbackAccess::Admin,
                secure: http.certificate.is_some(),
            },
            local_admin: Arc::clone(&self.local_admin),
            issuers: Arc::new(token_issuers(&self.config)?.with_clock(&self.clock)),
            shutdown_requested: shutdown.draining(),
        })
    }

    pub(crate) fn admin(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
    ) -> anyhow::Result<Admin> {
        let coordinator = self.push_coordinator(shutdown, credentials)?;
        let creator = Arc::new(RepositoryCreator::for_operators(
            self.db.clone(),
            coordinator.agents.clone(),
            Arc::clone(&self.placement),
        ));
        let storage = AgentStorage {
            role: credentials.component.role,
            creator: Arc::clone(&creator),
            coordinator: Arc::new(coordinator),
            hidden_refs: self.config.router.hide_refs.clone(),
            recovery_keys: self.recovery_keys.clone(),
            lfs: self.lfs_store(),
        };
        let simulator =
            Simulator::new(self.db.clone(), self.evaluator.clone(), self.controller_settings());
        let max_utilization = self.config.fleet.max_utilization;
        Ok(Admin {
            db: self.db.clone(),
            source: self.evaluator.clone(),
            recovery_keys: self.recovery_keys.clone(),
            definitions: self.definitions.clone(),
            grace: GracePeriods {
                fileserver: self.config.fleet.grace,
                rack: self.config.fleet.rack_grace,
            },
            default_schedule: self.config.goals.schedule.clone(),
            simulator: Arc::new(ControllerSimulator(simulator)),
            file_watcher: None,
            review_slots: Arc::default(),
            trigger: self.trigger.clone(),
            storage: Arc::new(storage),
            fleet: self.fleet.fleet_id.clone(),
            component_id: credentials.component.id.clone(),
            checksum_key: self.fleet.checksum_key.clone(),
            clone_base: self.config.router.url.clone(),
            ssh_base: self.config.ssh.url.clone(),
            lfs: self.lfs_store(),
            max_utilization,
            creator,
            send_buffer: self.send_buffer(),
            snapshot: Arc::default(),
            rankings: Arc::default(),
            stopping: shutdown.token(),
        })
    }

    /// Passes on the triggers that other processes send through Redis.
    fn receive_triggers(&self, shutdown: &Shutdown) {
        let Some(redis) = self.redis.clone() else { return };
        let trigger = self.trigger.clone();
        shutdown
            .spawn("triggers", move |stop| redis.clone().receive_triggers(trigger.clone(), stop));
    }

    fn start_webhooks(&self, shutdown: &Shutdown, component: &str) -> Result<(), ServerError> {
        let dispatcher = WebhookDispatcher {
            database: self.db.clone(),
            webhooks: self.config.webhooks.clone(),
            fleet: self.fleet.fleet_id.clone(),
            // The suffix distinguishes this run from an earlier one that may still hold the lease.
            holder: format!("{component}-{:016x}", self.rng.next()),
            rng: Arc::clone(&self.rng),
        };
        dispatcher.start(shutdown).map_err(|error| ServerError::invalid(error.to_string()))
    }

    fn serve_api(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        api_listener: ApiListener,
        api: ApiState,
    ) -> anyhow::Result<()> {
        let ApiListener { listener, certificate, metrics_listener, join_listener, .. } =
            api_listener;
        if let Some(socket) = join_listener {
            let identity = Identity::of(credentials)?;
            trued_api::join::start(socket, &identity, api.admin.clone(), shutdown)?;
        }
        if let Some(socket) = metrics_listener {
            let probes = trued_api::probes::serve_controller(socket, api.clone(), shutdown.clone());
            shutdown.spawn_once(probes);
        }
        let proxies = self.config.http.trusted_proxies.clone();
        let server = trued_api::serve(listener, certificate, proxies, api, shutdown.clone());
        shutdown.spawn_once(server);
        Ok(())
    }
}

fn start_metrics_sampler(shutdown: &Shutdown, api: ApiState) {
    shutdown.spawn("metrics", move |_| {
        let api = api.clone();
        async move { api.sampler.run_refresh_loop(&api.admin).await }
    });
}
