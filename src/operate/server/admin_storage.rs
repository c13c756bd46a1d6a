//! Connects admin operations to the replicas.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use trued_admin::storage::{RefOutcome, Storage};
use trued_agent::layout::RootLayout;
use trued_controller::distribution::{branch_rules, removal_markers};
use trued_db::routing;
use trued_model::client::Client;
use trued_model::fleet::Fileserver;
use trued_model::id::RepositoryId;
use trued_model::push::{RefListing, RefUpdateError, UndoError, UndoOrder, UndoPlan};
use trued_model::wire::content::{Answer, ContentQuery};
use trued_model::wire::push::RefCommand;
use trued_replication::content;
use trued_replication::push::{self, PushCoordinator};
use trued_runtime::body::ByteStream;

/// How long a page waits for the replicas.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The user under which agents log and charge those queries.
const QUERY_USER: &str = "trued-ui";

/// Reaches the agents through a controller's push coordinator.
pub(crate) struct AgentStorage(pub(crate) Arc<PushCoordinator>);

impl Storage for AgentStorage {
    fn replica_path(&self, fileserver: &Fileserver, id: RepositoryId) -> String {
        replica_path(fileserver.root.as_deref(), id)
    }

    fn is_empty(&self, id: RepositoryId) -> BoxFuture<'_, Result<bool, RefUpdateError>> {
        push::is_empty(&self.0, id).boxed()
    }

    fn query<'a>(&'a self, name: &'a str, query: ContentQuery) -> BoxFuture<'a, Option<Answer>> {
        Box::pin(async move {
            let route = routing::by_name(&self.0.database, name, name).await.ok()??;
            let client = Client { user: QUERY_USER.to_owned(), ..Client::default() };
            content::query_any(&self.0.agents, &route, &client, &query, QUERY_TIMEOUT).await
        })
    }

    fn find_forced(
        &self,
        id: RepositoryId,
        updates: Vec<(String, String)>,
    ) -> BoxFuture<'_, Vec<Option<bool>>> {
        push::find_forced(&self.0, id, updates).boxed()
    }

    fn update_refs<'a>(
        &'a self,
        id: RepositoryId,
        actor: &'a str,
        commands: Vec<RefCommand>,
        atomic: bool,
    ) -> BoxFuture<'a, Result<Vec<RefOutcome>, RefUpdateError>> {
        Box::pin(async move {
            let results = push::update_refs(&self.0, id, actor, commands, atomic).await?;
            Ok(results
                .into_iter()
                .map(|(name, rejection)| RefOutcome { name, rejection })
                .collect())
        })
    }

    fn set_head<'a>(
        &'a self,
        id: RepositoryId,
        actor: &'a str,
        branch: &'a str,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        push::set_head(&self.0, id, actor, branch).boxed()
    }

    fn populate<'a>(
        &'a self,
        id: RepositoryId,
        actor: &'a str,
        listing: RefListing,
        pack: ByteStream,
    ) -> BoxFuture<'a, Result<(), RefUpdateError>> {
        push::populate(&self.0, id, actor, listing, pack).boxed()
    }

    fn undo(
        &self,
        id: RepositoryId,
        order: UndoOrder,
    ) -> BoxFuture<'_, Result<UndoPlan, UndoError>> {
        push::undo(&self.0, id, order).boxed()
    }

    fn deliver_branch_rules(&self) -> BoxFuture<'_, trued_db::Result<usize>> {
        branch_rules::deliver(&self.0.database, &self.0.agents).boxed()
    }

    fn newest_branch_rules_version(&self) -> BoxFuture<'_, trued_db::Result<i64>> {
        branch_rules::newest_version(&self.0.database, &self.0.agents).boxed()
    }

    fn deliver_removal_markers(&self, id: RepositoryId) -> BoxFuture<'_, ()> {
        removal_markers::deliver(&self.0.database, &self.0.agents, id..=id).map(drop).boxed()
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
