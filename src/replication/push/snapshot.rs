//! The inputs for validating a push: the repository, its replicas and the authoritative refs.

use super::PushCoordinator;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::Duration;
use trued_db::pushes::{self, PushReplica};
use trued_db::repositories;
use trued_model::checksum::Checksum;
use trued_model::client::Client;
use trued_model::fleet::{Repository, quorum};
use trued_model::id::RepositoryId;
use trued_model::push::RefListing;

/// Delay before also requesting the refs from the next replica.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// A repository and its replicas, as currently recorded in the database.
#[derive(Debug, Clone)]
pub(super) struct PushSnapshot {
    /// The repository.
    pub(super) repository: Repository,
    /// Replicas that accept pushes.
    pub(super) writable: Vec<PushReplica>,
    /// Number of replicas that serve reads, including those on offline fileservers.
    pub(super) readable_count: usize,
}

/// The authoritative refs at one version.
pub(super) struct AuthoritativeRefs {
    /// The repository version.
    pub(super) version: i64,
    /// The authoritative checksum, which the listing matches.
    pub(super) base: Checksum,
    /// The refs.
    pub(super) listing: RefListing,
}

impl PushSnapshot {
    /// Reads the snapshot. Returns `None` if the repository is missing or removed.
    pub(super) async fn read(
        coordinator: &PushCoordinator,
        id: RepositoryId,
    ) -> trued_db::Result<Option<Self>> {
        let db = &coordinator.database;
        let row = repositories::by_id(db, id).await?.filter(|row| row.removed_at.is_none());
        let Some(repository) = row else { return Ok(None) };
        let mut writable = pushes::replicas(db, id).await?;
        let readable_count = writable.iter().filter(|replica| replica.is_readable()).count();
        writable.retain(PushReplica::accepts_pushes);
        Ok(Some(Self { repository, writable, readable_count }))
    }

    /// Returns an error message if too few replicas accept pushes.
    pub(super) fn quorum_error(&self) -> Option<String> {
        let (available, voter_count) = (self.writable.len(), self.repository.voter_count);
        let needed = quorum(voter_count) as usize;
        (available < needed).then(|| {
            format!(
                "{available} of {voter_count} replicas can accept a push, the write quorum is \
                 {needed}: try again"
            )
        })
    }

    /// Returns the refs from a replica that matches the authoritative checksum, if any. Hedges slow
    /// requests with other replicas.
    pub(super) async fn authoritative_refs(
        &self,
        coordinator: &PushCoordinator,
        client: &Client,
    ) -> Option<AuthoritativeRefs> {
        let base = self.repository.checksum?;
        let first = usize::try_from(coordinator.rng.next() % self.writable.len().max(1) as u64)
            .unwrap_or(0);
        let replicas = self.writable.iter().cycle().skip(first).take(self.writable.len());
        let (offline, others): (Vec<_>, Vec<_>) =
            replicas.partition(|replica| coordinator.is_offline(replica));
        let mut replicas = others.into_iter().chain(offline);
        let mut calls = FuturesUnordered::new();
        loop {
            calls.extend(
                replicas.next().map(|replica| self.list_refs(coordinator, client, replica, base)),
            );
            match tokio::time::timeout(HEDGE_DELAY, calls.next()).await {
                Ok(Some(Some(refs))) => return Some(refs),
                Ok(None) => return None,
                Ok(Some(None)) | Err(_) => {}
            }
        }
    }

    /// Lists one replica's refs. Returns `None` on failure or if their checksum is not `base`.
    async fn list_refs(
        &self,
        coordinator: &PushCoordinator,
        client: &Client,
        replica: &PushReplica,
        base: Checksum,
    ) -> Option<AuthoritativeRefs> {
        let (id, format) = (self.repository.id, self.repository.object_format);
        match coordinator
            .agents
            .list_refs(
                &replica.endpoint,
                id,
                format,
                client,
                coordinator.settings.list_refs_timeout,
            )
            .await
        {
            Ok(listing) if listing.checksum(&coordinator.checksum_key, format) == base => {
                Some(AuthoritativeRefs { version: self.repository.version, base, listing })
            }
            Ok(_) => {
                tracing::debug!(
                    fileserver.name = replica.endpoint.name,
                    "replica is not at the expected version"
                );
                None
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::info!(
                    error,
                    fileserver.name = replica.endpoint.name,
                    "cannot list refs of replica"
                );
                None
            }
        }
    }
}
