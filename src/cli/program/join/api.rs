//! What the API of a process works with, and what it is handed because it may not do it itself.

use super::super::files::Files;
use super::Base;
use crate::agent::layout::Layout;
use crate::controller::removal_markers;
use crate::fleet::Agents;
use crate::http::sampler::Sampler;
use crate::http::state::SignImport;
use crate::http::{self, Api, Hooks, Limited};
use crate::model::fleet::Fileserver;
use crate::model::grant::{Action, End, Enrolment, Grant};
use crate::model::id::RepositoryId;
use crate::router::push;
use crate::shutdown::Shutdown;
use crate::telemetry::PushMetrics;
use crate::telemetry::metrics::Metrics;
use anyhow::Context as _;
use futures::FutureExt as _;
use std::sync::{Arc, OnceLock};

impl Base {
    /// The state of the API in this process.
    pub(super) fn api(
        &self,
        shutdown: &Shutdown,
        enrolment: &Enrolment,
        metrics: Metrics,
    ) -> anyhow::Result<Api> {
        Ok(Api {
            db: self.db.clone(),
            source: self.source.clone(),
            limited: Limited { repairs: self.repairs.clone(), in_flight: self.config.dispatch.in_flight },
            configured: Arc::clone(&self.configured),
            hooks: self.hooks(self.signer(enrolment)?, &Arc::new(self.pushing(shutdown, enrolment)?)),
            door: http::access::Door {
                trusts_loopback: self.config.http.trusts_loopback,
                secure: self.config.http.certificate.is_some(),
            },
            fleet: self.fleet.fleet_id.clone(),
            part: enrolment.part.id.clone(),
            checksum_key: self.fleet.checksum_key.clone(),
            clone_base: self.config.router.url.clone(),
            fill_limit: self.config.fleet.fill_limit,
            post: self.post(),
            pace: Arc::clone(&self.pace),
            leaving: shutdown.leaving(),
            sampler: Arc::new(Sampler::of(metrics, self.config.goals.schedule.clone())),
            stopping: shutdown.token(),
        })
    }

    /// Signs imports in the name of this part.
    fn signer(&self, enrolment: &Enrolment) -> anyhow::Result<Arc<SignImport>> {
        let key = enrolment.signing_key().context("the enrolment has no key")?;
        let (fleet, part) = (self.fleet.fleet_id.clone(), enrolment.part.id.clone());
        Ok(Arc::new(move |id: RepositoryId, to: &Fileserver, expires_at| {
            let grant = Grant {
                fleet: fleet.clone(),
                part: part.clone(),
                action: Action::Import,
                repository: Some(id),
                destination: End { name: to.name.clone(), url: to.url.clone() },
                source: None,
                epoch: None,
                expires_at,
            };
            grant.sign(&key)
        }))
    }

    /// What an operator's changes of references go through: the way of pushes.
    fn pushing(&self, shutdown: &Shutdown, enrolment: &Enrolment) -> anyhow::Result<push::Pushing> {
        Ok(push::Pushing {
            database: self.db.clone(),
            agents: Agents::new(enrolment)?.by(&self.clock),
            checksum_key: self.fleet.checksum_key.clone(),
            router: enrolment.part.name.clone(),
            settings: push::Settings::of(&self.config.push),
            judge: None,
            nudge: self.nudge.clone(),
            names: OnceLock::new(),
            views: OnceLock::new(),
            // An operator's changes are in the audit; the metrics tell of clients' pushes.
            metrics: PushMetrics::default(),
            chance: Arc::clone(&self.chance),
            tasks: shutdown.clone(),
        })
    }

    fn hooks(&self, sign_import: Arc<SignImport>, pushing: &Arc<push::Pushing>) -> Hooks {
        let (nudge, goals, files) = (self.nudge.clone(), self.goals.clone(), Arc::clone(&self.files));
        let tasks = pushing.tasks.tasks();
        let [changing, heads, looking, populating, removing] = std::array::from_fn(|_| Arc::clone(pushing));
        Hooks {
            sign_import,
            evaluate: Arc::new(move |names: &[String]| {
                for name in names {
                    nudge.evaluate(Some(name));
                }
            }),
            path_of: Arc::new(|server: &Fileserver, id| path_of(server.root.as_deref(), id)),
            change_references: Arc::new(move |id, commands, atomic| {
                let pushing = Arc::clone(&changing);
                async move { push::change(&pushing, id, commands, atomic).await }.boxed()
            }),
            set_head: Arc::new(move |id, branch| {
                let pushing = Arc::clone(&heads);
                async move { push::set_head(&pushing, id, &branch).await }.boxed()
            }),
            deliver_markers: Arc::new(move |id| {
                let pushing = Arc::clone(&removing);
                async move {
                    removal_markers::deliver(&pushing.database, &pushing.agents, id..=id).await;
                }
                .boxed()
            }),
            is_empty: Arc::new(move |id| {
                let pushing = Arc::clone(&looking);
                async move { push::is_empty(&pushing, id).await }.boxed()
            }),
            populate: Arc::new(move |id, listing, pack| {
                let pushing = Arc::clone(&populating);
                async move { push::populate(&pushing, id, listing, pack).await }.boxed()
            }),
            goals: Arc::new(move || goals.plain()),
            catch_up: Arc::new(move || Files::catch_up(Arc::clone(&files), tasks.clone()).boxed()),
        }
    }
}

fn path_of(root: Option<&str>, id: RepositoryId) -> String {
    Layout::new(root.unwrap_or_default()).repository(id).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_absolute_once_the_agent_has_said_where_its_root_is() {
        let id = RepositoryId(258);
        assert_eq!(path_of(Some("/data/fs-1"), id), "/data/fs-1/repositories/01/02/258.git");
        assert_eq!(path_of(None, id), "repositories/01/02/258.git");
    }
}
