//! The fileservers that may have a repository's LFS objects, and the calls to their agents.

use std::io;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use trued_db::reconcile::repository_state;
use trued_db::storage::lfs::copies;
use trued_model::fleet::{Health, Intent, Replica, ReplicaState, quorum};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::lfs::{LfsObject, LfsOid};
use trued_model::wire::lfs::{CopyLfsRequest, LfsCopy, LfsSelection};
use trued_model::wire::{RpcErrorCode, calls, scope};
use trued_object_store::StoreError;
use trued_object_store::lfs::LfsDirectory;
use trued_rpc::{AgentClient, CallError};

use crate::outcome::{StepOutcome, rpc_error_code};
use crate::steps::StepContext;
use crate::steps::progress::{progress_reporter, report_phase};

/// Objects that one call names.
pub(super) const OBJECTS_PER_CALL: usize = 1_000;
/// Enough for a few million files that are not in the page cache.
const LIST_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It should have every object.
    Replica,
    /// It has an unfinished, quarantined or untracked replica, whose copies are as good as any.
    Leftover,
}

#[derive(Debug)]
pub(super) struct Holder {
    pub(super) id: FileserverId,
    pub(super) endpoint: Endpoint,
    pub(super) role: Role,
    /// Also true while its root is empty, which may be a disk that is not mounted.
    pub(super) is_offline: bool,
    /// Whether the fileserver counts towards the replication factor.
    pub(super) counts: bool,
    /// Its replica in the database, in any state.
    pub(super) replica: Option<Replica>,
}

#[derive(Debug)]
pub(super) struct Holders {
    /// The replicas first. A fileserver that is offline and will not return is left out.
    pub(super) all: Vec<Holder>,
    pub(super) quorum: usize,
}

impl Holders {
    pub(super) async fn load(step: StepContext<'_>) -> Result<Self, StepOutcome> {
        let db = &step.worker.database;
        let id = step.repository()?;
        let mut also = copies::leftovers(db, id).await?;
        also.extend(step.attempt.assignment.destination_id);
        let state = repository_state::read(db, id, &also).await?;
        let state = state.ok_or_else(StepOutcome::repository_gone)?;
        let lost = copies::lost_fileservers(db).await?;

        let mut all = Vec::new();
        for row in state.fileservers.values() {
            let is_offline = row.health == Health::Offline;
            if is_offline && (lost.contains(&row.id) || row.intent == Intent::Retire) {
                continue;
            }
            let replica = state.replicas.iter().find(|replica| replica.fileserver_id == row.id);
            // The replicas of a removed repository are those that an undelete would restore.
            let is_replica = replica.is_some_and(|replica| match state.repository.removed_at {
                Some(_) => replica.in_sync,
                None => matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving),
            });
            all.push(Holder {
                id: row.id,
                endpoint: row.endpoint(),
                role: if is_replica { Role::Replica } else { Role::Leftover },
                is_offline: is_offline || row.empty_since.is_some(),
                counts: row.counts_for_replication,
                replica: replica.cloned(),
            });
        }
        all.sort_by_key(|holder| holder.role == Role::Leftover);
        Ok(Self { all, quorum: quorum(state.repository.voter_count) as usize })
    }
}

/// Which side of a restore has failed.
pub(super) enum Unrestored {
    Source(StoreError),
    Target(CallError),
}

/// Calls agents about the objects of one attempt's repository.
pub(super) struct Agents<'a> {
    pub(super) step: StepContext<'a>,
    pub(super) client: AgentClient,
    pub(super) id: RepositoryId,
}

impl<'a> Agents<'a> {
    /// Only a scrub yields to clients, because a missing copy is a lack of redundancy.
    pub(super) fn new(step: StepContext<'a>) -> Result<Self, StepOutcome> {
        let is_background = step.attempt.assignment.step.properties().scheduling.is_maintenance();
        let client = step.worker.agents.in_background(is_background);
        Ok(Self { step, client, id: step.repository()? })
    }

    pub(super) async fn list(&self, holder: &Holder) -> Result<Vec<LfsCopy>, StepOutcome> {
        let agent = reachable(holder)?;
        let listing = self.client.list_lfs_copies(agent, self.id, &LfsSelection::All, LIST_TIMEOUT);
        self.waiting("listing LFS objects", listing).await.map_err(outcome)
    }

    pub(super) async fn check(
        &self,
        holder: &Holder,
        oids: Vec<LfsOid>,
    ) -> Result<Vec<LfsCopy>, StepOutcome> {
        let mut found = Vec::new();
        for batch in oids.chunks(OBJECTS_PER_CALL) {
            let agent = reachable(holder)?;
            let batch = batch.to_vec();
            let check =
                self.client.run(calls::CheckLfsCopies, agent, self.id, &batch, self.step.control);
            found.extend(check.await.map_err(outcome)?);
            report_phase(
                &self.step.control.progress,
                format!("checked {} LFS objects", found.len()),
            );
        }
        Ok(found)
    }

    pub(super) async fn copy(
        &self,
        source: &Holder,
        target: &Holder,
        objects: Vec<LfsObject>,
    ) -> Result<Vec<LfsOid>, CallError> {
        // An agent reports nothing about a call that takes under a second.
        if let Some(first) = objects.first() {
            report_phase(&self.step.control.progress, format!("copying LFS object {}", first.oid));
        }
        let attempt = self.step.attempt;
        let source = source.endpoint.clone();
        let scope = scope::Transfer { repository: self.id, epoch: attempt.epoch, source };
        let request =
            CopyLfsRequest { objects, bytes_per_second: attempt.assignment.bytes_per_second };
        self.client
            .run(calls::CopyLfsObjects, &target.endpoint, scope, &request, self.step.control)
            .await
    }

    /// Copies an object from a backup or an external store to a replica.
    pub(super) async fn restore(
        &self,
        source: &LfsDirectory,
        target: &Holder,
        oid: LfsOid,
    ) -> Result<LfsObject, Unrestored> {
        let (object, body) = source.download(oid).await.map_err(Unrestored::Source)?;
        // The call reports a body that fails as a broken connection.
        let (sender, mut read_errors) = mpsc::unbounded_channel();
        let body = body.map_err(move |error| {
            let _ = sender.send(StoreError::from(error));
            io::Error::other("cannot read the object")
        });
        report_phase(&self.step.control.progress, format!("restoring LFS object {oid}"));
        let upload = self.client.upload_lfs_object(&target.endpoint, self.id, object, body.boxed());
        match self.waiting("restoring an LFS object", upload).await {
            Ok(_) => Ok(object),
            Err(error) => {
                Err(read_errors.try_recv().map_or(Unrestored::Target(error), Unrestored::Source))
            }
        }
    }

    pub(super) async fn purge(&self, holder: &Holder, oids: &[LfsOid]) -> Result<(), StepOutcome> {
        let scope = scope::Epoch { repository: self.id, epoch: self.step.attempt.epoch };
        for batch in oids.chunks(OBJECTS_PER_CALL) {
            let batch = batch.to_vec();
            let purge = self.client.send(calls::PurgeLfsObjects, reachable(holder)?, scope, &batch);
            self.waiting("purging LFS objects", purge).await.map_err(outcome)?;
        }
        Ok(())
    }

    /// Returns those of `oids` that the replica's history points to.
    pub(super) async fn find_pointers(
        &self,
        holder: &Holder,
        oids: &[LfsOid],
    ) -> Result<Vec<LfsOid>, StepOutcome> {
        let texts: Vec<_> = oids.iter().map(LfsOid::to_string).collect();
        let search = self.client.call(calls::FindLfsPointers, reachable(holder)?, self.id, &texts);
        let found = self.waiting("searching for LFS pointers", search).await.map_err(outcome)?;
        Ok(found.iter().filter_map(|oid| oid.parse().ok()).collect())
    }

    /// Reports progress during a call that has a timeout of its own.
    pub(super) async fn waiting<T>(&self, phase: &'static str, call: impl Future<Output = T>) -> T {
        let progress = progress_reporter(self.step.control, phase);
        let mut call = Box::pin(call);
        loop {
            if let Ok(result) = tokio::time::timeout(Duration::from_secs(1), &mut call).await {
                return result;
            }
            progress(0);
        }
    }
}

fn reachable(holder: &Holder) -> Result<&Endpoint, StepOutcome> {
    if holder.is_offline {
        return Err(StepOutcome::Unavailable(format!(
            "{} is offline or empty",
            holder.endpoint.name
        )));
    }
    Ok(&holder.endpoint)
}

/// Blames no source, because a bad LFS object says nothing about a replica's Git data.
pub(super) fn outcome(error: CallError) -> StepOutcome {
    if rpc_error_code(&error) == Some(RpcErrorCode::NotFound) {
        return StepOutcome::Unavailable(
            "a replica must be rebuilt before it can take LFS objects".into(),
        );
    }
    StepOutcome::from_rpc_error(error, None)
}
