//! Connects admin operations to the replicas.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::Instrument as _;
use trued_admin::storage::{ForkOrder, RefOutcome, Storage};
use trued_agent::layout::RootLayout;
use trued_controller::distribution::description::DescriptionDistributor;
use trued_controller::distribution::records::RecordSender;
use trued_controller::observe::new_disk;
use trued_db::serving::routing;
use trued_db::storage::repositories::forking::ForkOutcome;
use trued_model::client::Client;
use trued_model::fleet::{Fileserver, Repository};
use trued_model::grant::{Action, Role};
use trued_model::hidden_refs::HiddenRefs;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{RefListing, RefUpdateError, UndoError, UndoOrder, UndoPlan};
use trued_model::refusal::Refusal;
use trued_model::wire::content::{Answer, ContentQuery};
use trued_model::wire::push::RefCommand;
use trued_model::write_gate::{Permit, RefWrite};
use trued_object_store::lfs::LfsStore;
use trued_recovery::revocations::RevocationDistributor;
use trued_replication::content;
use trued_replication::creation::RepositoryCreator;
use trued_replication::creation::fork::{ForkAdoption, ForkError, ForkOptions};
use trued_replication::push::{self, PushCoordinator};
use trued_rpc::CallError;
use trued_runtime::body::ByteStream;
use trued_runtime::recovery_key::RecoveryKeys;

/// How long a page waits for the replicas.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an agent has to show that it is running. A joining agent waits 15 seconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reaches the agents through a controller's or a worker's push coordinator.
#[derive(Clone)]
pub(crate) struct AgentStorage {
    /// The role of the component whose key signs the calls.
    pub(crate) role: Role,
    pub(crate) coordinator: Arc<PushCoordinator>,
    pub(crate) creator: Arc<RepositoryCreator>,
    /// The refs that routers hide, which a fork does not get.
    pub(crate) hidden_refs: HiddenRefs,
    pub(crate) lfs: Option<LfsStore>,
    pub(crate) recovery_keys: RecoveryKeys,
}

impl AgentStorage {
    async fn run_fork(&self, order: ForkOrder) -> Result<Repository, ForkError> {
        let options = ForkOptions {
            source: order.source,
            name: &order.name,
            branch: order.branch.as_deref().map(str::as_bytes),
            hidden_refs: &self.hidden_refs,
            user: &order.actor,
            reason: order.reason.as_deref(),
            is_charged: false,
            replication_factor: order.replication_factor,
            labels: order.labels,
            lfs: self.lfs.as_ref(),
            access_check: None,
        };
        self.creator.fork(&self.coordinator, options).await
    }
}

impl Storage for AgentStorage {
    fn replica_path(&self, fileserver: &Fileserver, id: RepositoryId) -> String {
        replica_path(fileserver.root.as_deref(), id)
    }

    fn responds<'a>(&'a self, fileserver: &'a Fileserver) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let agent = fileserver.endpoint();
            let response = self.coordinator.agents.status(&agent, STATUS_TIMEOUT).await;
            !matches!(response, Err(CallError::Unreachable { .. } | CallError::TimedOut { .. }))
        })
    }

    fn confirm_sources(&self) -> BoxFuture<'_, trued_db::Result<Vec<FileserverId>>> {
        new_disk::confirm_sources(&self.coordinator.database, &self.coordinator.agents).boxed()
    }

    fn is_empty(&self, id: RepositoryId) -> BoxFuture<'_, Result<bool, RefUpdateError>> {
        push::is_empty(&self.coordinator, id).boxed()
    }

    fn query<'a>(&'a self, name: &'a str, query: ContentQuery) -> BoxFuture<'a, Option<Answer>> {
        Box::pin(async move {
            let route = routing::by_name(&self.coordinator.database, name, name).await.ok()??;
            let client = Client::controller();
            content::query_any(&self.coordinator.agents, &route, &client, &query, QUERY_TIMEOUT)
                .await
        })
    }

    fn find_forced(
        &self,
        id: RepositoryId,
        updates: Vec<(String, String)>,
    ) -> BoxFuture<'_, Vec<Option<bool>>> {
        push::find_forced(&self.coordinator, id, updates).boxed()
    }

    fn update_refs<'a>(
        &'a self,
        permit: Permit<RefWrite>,
        actor: &'a str,
        commands: Vec<RefCommand>,
        atomic: bool,
    ) -> BoxFuture<'a, Result<Vec<RefOutcome>, RefUpdateError>> {
        Box::pin(async move {
            let results =
                push::update_refs(&self.coordinator, permit, actor, commands, atomic).await?;
            Ok(results
                .into_iter()
                .map(|(name, rejection)| RefOutcome { name, rejection })
                .collect())
        })
    }

    fn set_head<'a>(
        &'a self,
        permit: Permit<RefWrite>,
        actor: &'a str,
        branch: &'a str,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        push::set_head(&self.coordinator, permit, actor, branch, None).boxed()
    }

    fn populate<'a>(
        &'a self,
        permit: Permit<RefWrite>,
        actor: &'a str,
        listing: RefListing,
        pack: ByteStream,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        push::populate(&self.coordinator, permit, actor, listing, pack).boxed()
    }

    fn fork(&self, order: ForkOrder) -> BoxFuture<'_, Result<Repository, ForkError>> {
        let (sender, receiver) = oneshot::channel();
        let storage = self.clone();
        let work = async move {
            // The client may have disconnected.
            let _ = sender.send(storage.run_fork(order).await);
        };
        self.coordinator.tasks.spawn_once(work.in_current_span());
        let interrupted = || ForkError::Refused(Refusal::unavailable("the fork was interrupted"));
        Box::pin(async move { receiver.await.unwrap_or_else(|_| Err(interrupted())) })
    }

    fn adopt_fork<'a>(
        &'a self,
        adoption: ForkAdoption<'a>,
    ) -> BoxFuture<'a, Result<ForkOutcome, ForkError>> {
        self.creator.adopt_fork(&self.coordinator.memory, self.lfs.as_ref(), adoption).boxed()
    }

    fn undo(
        &self,
        permit: Permit<RefWrite>,
        order: UndoOrder,
    ) -> BoxFuture<'_, Result<UndoPlan, UndoError>> {
        push::undo(&self.coordinator, permit, order).boxed()
    }

    fn deliver_description(&self) -> BoxFuture<'_, trued_db::Result<usize>> {
        let distributor = DescriptionDistributor {
            database: self.coordinator.database.clone(),
            agents: self.coordinator.agents.clone(),
            keys: self.recovery_keys.clone(),
        };
        async move { distributor.deliver().await }.boxed()
    }

    fn deliver_revocations(&self) -> BoxFuture<'_, trued_db::Result<Vec<String>>> {
        let distributor = RevocationDistributor {
            database: self.coordinator.database.clone(),
            agents: self.coordinator.agents.clone(),
            keys: self.recovery_keys.clone(),
        };
        async move { distributor.deliver().await }.boxed()
    }

    fn deliver_records(&self, ids: RangeInclusive<RepositoryId>) -> BoxFuture<'_, ()> {
        // Agents accept records only from a controller, which finds them in the outbox.
        if !self.role.allows(Action::Configure) {
            return std::future::ready(()).boxed();
        }
        let sender = RecordSender {
            db: &self.coordinator.database,
            agents: &self.coordinator.agents,
            keys: &self.recovery_keys,
        };
        sender.deliver_now(ids).boxed()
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
