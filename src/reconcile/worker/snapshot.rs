//! The database snapshot that a step works from, and validation of the assignment against it.

use crate::outcome::StepOutcome;
use std::collections::BTreeMap;
use trued_db::Database;
use trued_db::reconcile::repository_state::{self, RepositoryState};
use trued_db::serving::pushes;
use trued_db::storage::repositories;
use trued_model::attempt::{Assignment, Attempt};
use trued_model::fleet::{Fileserver, Health, Intent, Replica, ReplicaState, Repository};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::ReplicaIdentity;

/// A repository with its replicas and the relevant fileservers.
#[derive(Debug, Clone)]
pub(super) struct RepositorySnapshot {
    pub(super) repository: Repository,
    /// Its replicas, in any state.
    pub(super) replicas: Vec<Replica>,
    /// Only the fileservers that store a replica or are named by the attempt.
    pub(super) fileservers: BTreeMap<FileserverId, Fileserver>,
    /// Epoch of the last closed push. Checksums are fenced up to this epoch, which does not abort
    /// an open push.
    pub(super) fence: i64,
    /// Whether the database expects the replicas to have LFS objects.
    pub(super) has_lfs_copies: bool,
}

/// The agent endpoints of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StepEndpoints {
    pub(super) destination_id: FileserverId,
    /// Agent of the replica that is modified or inspected.
    pub(super) destination: Endpoint,
    /// Agent of the source replica, if the step transfers data.
    pub(super) source: Option<Endpoint>,
}

/// What a step requires of its destination, such as [`RepositorySnapshot::require_replica`].
pub(super) type Precondition = fn(&RepositorySnapshot, FileserverId) -> Result<(), StepOutcome>;

impl RepositorySnapshot {
    /// Loads the snapshot. Returns `None` if the repository does not exist.
    pub(super) async fn load(
        db: &Database,
        id: RepositoryId,
        attempt: &Attempt,
    ) -> trued_db::Result<Option<Self>> {
        let named = [
            attempt.assignment.source_id,
            attempt.assignment.destination_id,
            attempt.subject.fileserver(),
        ];
        let named: Vec<_> = named.into_iter().flatten().collect();
        let Some(state) = repository_state::read(db, id, &named).await? else { return Ok(None) };
        let RepositoryState { repository, replicas, fileservers, fence, has_lfs_copies } = state;
        Ok(Some(Self { repository, replicas, fileservers, fence, has_lfs_copies }))
    }

    /// Whether a push has happened since the snapshot was taken, or is in progress.
    pub(super) async fn is_outdated(&self, db: &Database) -> trued_db::Result<bool> {
        // Order matters: a push that closed before the first query has advanced the version by the
        // second.
        if pushes::blockers(db, self.repository.id).await?.open_push.is_some() {
            return Ok(true);
        }
        let current = repositories::by_id(db, self.repository.id).await?;
        let is_unchanged = current.is_some_and(|current| {
            current.version == self.repository.version
                && current.push_epoch == self.repository.push_epoch
        });
        Ok(!is_unchanged)
    }

    pub(super) fn replica(&self, fileserver_id: FileserverId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.fileserver_id == fileserver_id)
    }

    /// Returns a fileserver's display name.
    pub(super) fn name(&self, id: FileserverId) -> String {
        self.fileservers.get(&id).map_or_else(|| format!("fileserver {id}"), |row| row.name.clone())
    }

    /// Returns the repository identity that is stored next to each replica.
    pub(super) fn identity(&self) -> ReplicaIdentity {
        ReplicaIdentity {
            repository: self.repository.id,
            name: self.repository.name.clone(),
            object_format: self.repository.object_format,
            replication_factor: self.repository.replication_factor,
            version: self.repository.version,
        }
    }

    /// Checks that the assignment is still valid and returns its endpoints.
    pub(super) fn validate_assignment(
        &self,
        assignment: &Assignment,
        precondition: Precondition,
    ) -> Result<StepEndpoints, StepOutcome> {
        if self.repository.removed_at.is_some() {
            return Err(StepOutcome::Stale("the repository was removed".into()));
        }
        let destination_id = assignment.destination_id.ok_or_else(|| {
            StepOutcome::Stale("the assignment has no destination fileserver".into())
        })?;
        let destination = self.reachable_endpoint(destination_id)?;
        precondition(self, destination_id)?;
        let source_id = assignment.source_id.filter(|_| assignment.step.transfers_data());
        let source = source_id.map(|id| self.source_endpoint(id, destination_id)).transpose()?;
        Ok(StepEndpoints { destination_id, destination, source })
    }

    pub(super) fn reachable_endpoint(&self, id: FileserverId) -> Result<Endpoint, StepOutcome> {
        reachable_endpoint(self.fileservers.get(&id), id)
    }

    /// Returns the outcome for a replica that is no longer in the state that the assignment
    /// assumed.
    pub(super) fn unexpected_state(&self, fileserver_id: FileserverId) -> StepOutcome {
        let name = self.name(fileserver_id);
        StepOutcome::Stale(match self.replica(fileserver_id) {
            Some(replica) => format!("the replica on {name} is {}", replica.state),
            None => format!("the replica on {name} no longer exists"),
        })
    }

    /// Requires a replica in state `live` or `leaving`.
    pub(super) fn require_replica(&self, fileserver_id: FileserverId) -> Result<(), StepOutcome> {
        match self.replica(fileserver_id).map(|replica| replica.state) {
            Some(ReplicaState::Live | ReplicaState::Leaving) => Ok(()),
            _ => Err(self.unexpected_state(fileserver_id)),
        }
    }

    /// Requires a replica in state `creating` or `removing`.
    pub(super) fn require_in_transition(
        &self,
        fileserver_id: FileserverId,
    ) -> Result<(), StepOutcome> {
        match self.replica(fileserver_id).map(|replica| replica.state) {
            Some(ReplicaState::Creating | ReplicaState::Removing) => Ok(()),
            _ => Err(self.unexpected_state(fileserver_id)),
        }
    }

    /// Requires a replica that can be removed or is already being removed.
    pub(super) fn require_removable(&self, fileserver_id: FileserverId) -> Result<(), StepOutcome> {
        match self.replica(fileserver_id).map(|replica| replica.state) {
            Some(ReplicaState::Removing) => Ok(()),
            _ => self.require_replica(fileserver_id),
        }
    }

    /// Requires a serving fileserver that has no replica yet, or only an incomplete one.
    pub(super) fn require_accepts_replica(
        &self,
        fileserver_id: FileserverId,
    ) -> Result<(), StepOutcome> {
        if let Some(replica) =
            self.replica(fileserver_id).filter(|replica| replica.state != ReplicaState::Creating)
        {
            return Err(StepOutcome::Stale(format!(
                "{} already has a replica in state {}",
                self.name(fileserver_id),
                replica.state
            )));
        }
        match self.fileservers.get(&fileserver_id).map(|row| row.intent) {
            Some(Intent::Serve) => Ok(()),
            _ => Err(StepOutcome::Stale(format!(
                "{} no longer accepts new replicas",
                self.name(fileserver_id)
            ))),
        }
    }

    /// Requires a healthy replica in state `leaving` on a fileserver where it would count.
    pub(super) fn require_retainable(
        &self,
        fileserver_id: FileserverId,
    ) -> Result<(), StepOutcome> {
        let is_leaving = self
            .replica(fileserver_id)
            .is_some_and(|replica| replica.state == ReplicaState::Leaving);
        let serves = self
            .fileservers
            .get(&fileserver_id)
            .is_some_and(|row| row.counts_for_replication && row.intent == Intent::Serve);
        if is_leaving && serves && self.is_authoritative(fileserver_id) {
            return Ok(());
        }
        Err(StepOutcome::Stale(format!(
            "the replica on {} can no longer be kept",
            self.name(fileserver_id)
        )))
    }

    /// Whether the replica on a fileserver is readable and has the authoritative checksum.
    pub(super) fn is_authoritative(&self, fileserver_id: FileserverId) -> bool {
        self.replica(fileserver_id)
            .is_some_and(|replica| replica.is_authoritative(&self.repository))
    }

    pub(super) fn lacks_replicas(&self) -> bool {
        self.repository.lacks_replicas(&self.replicas, |id| self.fileservers.get(&id))
    }

    fn source_endpoint(
        &self,
        id: FileserverId,
        destination: FileserverId,
    ) -> Result<Endpoint, StepOutcome> {
        if !self.is_authoritative(id) || id == destination {
            let name = self.name(id);
            return Err(StepOutcome::Stale(format!(
                "{name} no longer has the authoritative checksum"
            )));
        }
        self.reachable_endpoint(id)
    }
}

/// Returns the endpoint of a fileserver's agent. The attempt is stale if the fileserver was
/// removed, and waits if it is unavailable.
pub(super) fn reachable_endpoint(
    fileserver: Option<&Fileserver>,
    id: FileserverId,
) -> Result<Endpoint, StepOutcome> {
    let Some(fileserver) = fileserver else {
        return Err(StepOutcome::Stale(format!("fileserver {id} was removed from the fleet")));
    };
    if fileserver.health == Health::Offline {
        return Err(StepOutcome::Unavailable(format!("fileserver {} is offline", fileserver.name)));
    }
    if fileserver.empty_since.is_some() {
        return Err(StepOutcome::Unavailable(format!(
            "the storage root of fileserver {} has changed",
            fileserver.name
        )));
    }
    Ok(fileserver.endpoint())
}
