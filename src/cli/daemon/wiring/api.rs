//! Builds the API's state, including hooks for operations that the API module cannot depend on
//! directly.

use super::super::files::GoalReloader;
use super::ProcessContext;
use trued_agent::layout::RootLayout;
use trued_controller::removal_markers;
use trued_rpc::AgentClient;
use trued_api::sampler::MetricsSampler;
use trued_api::state::SignImportHook;
use trued_api::{ApiState, ApiHooks, ConfiguredLimits};
use trued_model::fleet::Fileserver;
use trued_model::grant::{Action, Endpoint, Credentials, Grant};
use trued_model::id::RepositoryId;
use trued_router::push;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::PushMetrics;
use trued_runtime::telemetry::metrics::Metrics;
use anyhow::Context as _;
use futures::FutureExt as _;
use std::sync::{Arc, OnceLock};

impl ProcessContext {
    /// Builds the API state for this process.
    pub(super) fn api(
        &self,
        shutdown: &Shutdown,
        credentials: &Credentials,
        metrics: Metrics,
    ) -> anyhow::Result<ApiState> {
        Ok(ApiState {
            db: self.db.clone(),
            source: self.source.clone(),
            limits: ConfiguredLimits { repairs: self.repairs.clone(), in_flight: self.config.dispatch.in_flight },
            config_overrides: Arc::clone(&self.configured_overrides),
            hooks: self.hooks(self.import_signer(credentials)?, &Arc::new(self.push_coordinator(shutdown, credentials)?)),
            auth: trued_api::auth::AuthConfig {
                trusts_loopback: self.config.http.trusts_loopback,
                secure: self.config.http.certificate.is_some(),
            },
            fleet: self.fleet.fleet_id.clone(),
            component_id: credentials.component.id.clone(),
            checksum_key: self.fleet.checksum_key.clone(),
            clone_base: self.config.router.url.clone(),
            max_utilization: self.config.fleet.max_utilization,
            outbox: self.outbox(),
            rate_percent: Arc::clone(&self.rate),
            shutdown_requested: shutdown.draining(),
            sampler: Arc::new(MetricsSampler::new(metrics, self.config.goals.schedule.clone())),
            stopping: shutdown.token(),
        })
    }

    /// Returns a function that signs import grants with this component's key.
    fn import_signer(&self, credentials: &Credentials) -> anyhow::Result<Arc<SignImportHook>> {
        let key = credentials.signing_key().context("the credentials contain no valid signing key")?;
        let (fleet, component_id) = (self.fleet.fleet_id.clone(), credentials.component.id.clone());
        Ok(Arc::new(move |id: RepositoryId, fileserver: &Fileserver, expires_at| {
            let grant = Grant {
                fleet: fleet.clone(),
                component: component_id.clone(),
                action: Action::Import,
                repository: Some(id),
                destination: Endpoint { name: fileserver.name.clone(), url: fileserver.url.clone() },
                source: None,
                epoch: None,
                expires_at,
            };
            grant.sign(&key)
        }))
    }

    /// Builds the push coordinator that applies operators' ref changes.
    fn push_coordinator(&self, shutdown: &Shutdown, credentials: &Credentials) -> anyhow::Result<push::PushCoordinator> {
        Ok(push::PushCoordinator {
            database: self.db.clone(),
            agents: AgentClient::new(credentials)?.with_clock(&self.clock),
            checksum_key: self.fleet.checksum_key.clone(),
            router: credentials.component.name.clone(),
            settings: push::PushSettings::from_config(&self.config.push),
            pre_receive_hook: None,
            reconcile_trigger: self.trigger.clone(),
            route_cache: OnceLock::new(),
            health_tracker: OnceLock::new(),
            // Operators' changes go to the audit log. The push metrics cover only client pushes.
            metrics: PushMetrics::default(),
            rng: Arc::clone(&self.rng),
            tasks: shutdown.clone(),
        })
    }

    fn hooks(&self, sign_import: Arc<SignImportHook>, coordinator: &Arc<push::PushCoordinator>) -> ApiHooks {
        let (trigger, goals, files) = (self.trigger.clone(), self.goals.clone(), Arc::clone(&self.files));
        let tasks = coordinator.tasks.tasks();
        let [for_ref_changes, for_set_head, for_is_empty, for_populate, for_markers] = std::array::from_fn(|_| Arc::clone(coordinator));
        ApiHooks {
            sign_import,
            evaluate: Arc::new(move |names: &[String]| {
                for name in names {
                    trigger.evaluate(Some(name));
                }
            }),
            replica_path: Arc::new(|server: &Fileserver, id| replica_path(server.root.as_deref(), id)),
            update_refs: Arc::new(move |id, commands, atomic| {
                let coordinator = Arc::clone(&for_ref_changes);
                async move { push::update_refs(&coordinator, id, commands, atomic).await }.boxed()
            }),
            set_head: Arc::new(move |id, branch| {
                let coordinator = Arc::clone(&for_set_head);
                async move { push::set_head(&coordinator, id, &branch).await }.boxed()
            }),
            deliver_markers: Arc::new(move |id| {
                let coordinator = Arc::clone(&for_markers);
                async move {
                    removal_markers::deliver(&coordinator.database, &coordinator.agents, id..=id).await;
                }
                .boxed()
            }),
            is_empty: Arc::new(move |id| {
                let coordinator = Arc::clone(&for_is_empty);
                async move { push::is_empty(&coordinator, id).await }.boxed()
            }),
            populate: Arc::new(move |id, listing, pack| {
                let coordinator = Arc::clone(&for_populate);
                async move { push::populate(&coordinator, id, listing, pack).await }.boxed()
            }),
            goals: Arc::new(move || goals.without_overrides()),
            reload_goals: Arc::new(move || GoalReloader::catch_up(Arc::clone(&files), tasks.clone()).boxed()),
        }
    }
}

fn replica_path(root: Option<&str>, id: RepositoryId) -> String {
    RootLayout::new(root.unwrap_or_default()).repository(id).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_path_is_absolute_once_root_is_known() {
        let id = RepositoryId(258);
        assert_eq!(replica_path(Some("/data/fs-1"), id), "/data/fs-1/repositories/01/02/258.git");
        assert_eq!(replica_path(None, id), "repositories/01/02/258.git");
    }
}
