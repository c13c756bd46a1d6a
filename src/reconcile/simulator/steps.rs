//! Records what a worker records when a step succeeds. Agents are assumed to confirm whatever the
//! database says about their replicas.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::sync::Mutex;
use trued_db::storage::guards::WriteOutcome;
use trued_db::storage::purges::{self, PendingPurge, PurgeDecision};
use trued_db::storage::removals::{self, QuarantineRecord, RemovalDecision};
use trued_db::storage::removed_replicas::{self, RemovedReplica};
use trued_db::storage::replicas::{self, PackStats, ReplicaMeasurement};
use trued_db::storage::{bases, lfs, maintenance, repositories};
use trued_db::topology::fileservers;
use trued_db::write_gate::permit_repair;
use trued_db::{Database, DatabaseError};
use trued_model::ByteSize;
use trued_model::attempt::Attempt;
use trued_model::base::SharedBase;
use trued_model::fleet::{Fileserver, Health, Replica, ReplicaState, Repository};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::step::Step;
use trued_model::write_gate::{Configure, Remove};

use super::ledger::{Effect, Kind};

/// What concurrent attempts share. Each has its own repository, so none changes another's rows.
struct Batch {
    repositories: Vec<Repository>,
    replicas: Vec<Replica>,
    fileservers: Vec<Fileserver>,
    lfs_sizes: BTreeMap<RepositoryId, ByteSize>,
    /// Held by a step on a fork, whose size depends on the links that earlier steps left.
    bases: Mutex<()>,
}

/// Returns the result of each attempt. [`DatabaseError::Rejected`] means that a worker would refuse
/// it too.
pub(super) async fn perform_all(
    db: &Database,
    attempts: &[&Attempt],
) -> trued_db::Result<Vec<trued_db::Result<Effect>>> {
    let ids: Vec<_> =
        attempts.iter().filter_map(|attempt| attempt.assignment.repository_id).collect();
    let batch = Batch {
        repositories: repositories::by_ids(db, &ids).await?,
        replicas: repositories::replicas_of(db, &ids).await?,
        fileservers: fileservers::all(db).await?,
        lfs_sizes: lfs::sizes::of(db, &ids).await?,
        bases: Mutex::new(()),
    };
    let steps: Vec<_> = attempts.iter().map(|attempt| perform(db, &batch, attempt)).collect();
    Ok(join_all(steps).await)
}

async fn perform(db: &Database, batch: &Batch, attempt: &Attempt) -> trued_db::Result<Effect> {
    let assignment = &attempt.assignment;
    let id = assignment.repository_id.ok_or_else(|| refusal("the assignment has no repository"))?;
    let replicas: Vec<_> =
        batch.replicas.iter().filter(|replica| replica.repository_id == id).cloned().collect();
    let has_base = replicas.iter().any(|replica| replica.base.is_some());
    let _turn = if has_base { Some(batch.bases.lock().await) } else { None };
    let on_replica = || -> trued_db::Result<_> {
        let target =
            assignment.destination_id.ok_or_else(|| refusal("the assignment has no replica"))?;
        Ok(StepRun { db, batch, attempt, id, target, replicas })
    };
    match assignment.step {
        Step::Replicate if assignment.source_id.is_none() => {
            let target = on_replica()?.target;
            written(replicas::reinstate(db, id, target, attempt.epoch).await?)?;
            Ok(Effect::new(Kind::Other))
        }
        Step::Replicate | Step::Move => {
            on_replica()?.copy(assignment.vacated(&attempt.subject)).await
        }
        Step::MoveRemoved => on_replica()?.move_removed().await,
        Step::Restore => Err(refusal("only the disks and the backup store show what is left")),
        Step::Resync => on_replica()?.resync().await,
        Step::Resume => on_replica()?.resume().await,
        Step::Remove => on_replica()?.remove().await,
        Step::Purge => on_replica()?.purge().await,
        Step::SetReplication => set_factor(db, id, attempt).await,
        Step::RemoveRepository => {
            repositories::remove(db, permit_repair(Remove, id)?).await?;
            Ok(Effect::new(Kind::RepositoryRemoved))
        }
        Step::Verify
        | Step::Scrub
        | Step::Repack
        | Step::PurgeUnreachable
        | Step::RecoverPush
        | Step::BackUp
        | Step::VerifyBackup
        | Step::ExpireBackups
        | Step::ReconcileLfs
        | Step::ScrubLfs
        | Step::PullMirror
        | Step::Notify
        | Step::Exec => Err(refusal("the step changes no placement")),
    }
}

async fn set_factor(
    db: &Database,
    id: RepositoryId,
    attempt: &Attempt,
) -> trued_db::Result<Effect> {
    let change =
        attempt.assignment.factor_change.ok_or_else(|| refusal("the assignment has no factor"))?;
    if change.from == change.to {
        return Err(refusal(format!("the replication factor is already {}", change.to)));
    }
    repositories::apply_factor_change(db, permit_repair(Configure, id)?, attempt).await?;
    Ok(Effect::new(if change.lowers() { Kind::Lowered } else { Kind::Raised }))
}

fn refusal(reason: impl Into<String>) -> DatabaseError {
    DatabaseError::Rejected(reason.into())
}

fn written(outcome: WriteOutcome) -> trued_db::Result<()> {
    if outcome == WriteOutcome::Written { Ok(()) } else { Err(refusal("the repository changed")) }
}

/// The bytes of a replica, divided as in an [`Effect`].
struct Footprint {
    own: i64,
    shared: i64,
}

/// A step on one replica.
struct StepRun<'a> {
    db: &'a Database,
    batch: &'a Batch,
    attempt: &'a Attempt,
    id: RepositoryId,
    target: FileserverId,
    replicas: Vec<Replica>,
}

impl StepRun<'_> {
    fn replica(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.fileserver_id == self.target)
    }

    fn repository(&self) -> trued_db::Result<&Repository> {
        let found = self.batch.repositories.iter().find(|repository| repository.id == self.id);
        found.ok_or_else(|| refusal("the repository no longer exists"))
    }

    /// Returns the replicas whose checksums a worker would confirm. Only a purge in the quarantine
    /// may rely on the target's own replica and on those that do not count.
    fn confirmed(&self, any_readable: bool) -> Vec<FileserverId> {
        let hosts = &self.batch.fileservers;
        let is_confirmed = |replica: &&Replica| {
            let Some(host) = hosts.iter().find(|host| host.id == replica.fileserver_id) else {
                return false;
            };
            let is_readable = replica.in_sync
                && replica.verified_at.is_some()
                && matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
                && host.health != Health::Offline
                && host.empty_since.is_none();
            let counts = host.id != self.target
                && host.counts_for_replication
                && replica.state == ReplicaState::Live;
            is_readable && (any_readable || counts)
        };
        self.replicas.iter().filter(is_confirmed).map(|replica| replica.fileserver_id).collect()
    }

    const fn measurement(&self, repository: &Repository) -> ReplicaMeasurement {
        ReplicaMeasurement {
            fileserver_id: self.target,
            checksum: repository.checksum,
            bytes: Some(repository.bytes),
            pack_stats: None,
            verified_generation: Some(0),
        }
    }

    /// Returns the base that a copy gets from its source.
    fn source_base(&self) -> Option<SharedBase> {
        let source = self.attempt.assignment.source_id?;
        self.replicas.iter().find(|replica| replica.fileserver_id == source)?.base
    }

    /// Returns the space that a replica with this much Git data takes on the target. Its base
    /// counts unless another repository links it there.
    async fn footprint(
        &self,
        bytes: ByteSize,
        base: Option<SharedBase>,
    ) -> trued_db::Result<Footprint> {
        let bytes = bytes + self.batch.lfs_sizes.get(&self.id).copied().unwrap_or_default();
        let whole = Footprint { own: bytes.as_i64(), shared: 0 };
        let Some(base) = base else { return Ok(whole) };
        let mut others = bases::links(self.db, base.id).await?;
        for replica in &self.replicas {
            if replica.base.is_some_and(|linked| linked.id == base.id) {
                others.entry(replica.fileserver_id).and_modify(|links| *links -= 1);
            }
        }
        others.retain(|_, links| *links > 0);
        if others.is_empty() {
            return Ok(whole);
        }
        let shared = if others.contains_key(&self.target) { 0 } else { base.bytes.as_i64() };
        Ok(Footprint { own: bytes.saturating_sub(base.bytes).as_i64(), shared })
    }

    async fn copy(&self, leaving: Option<FileserverId>) -> trued_db::Result<Effect> {
        let Self { db, id, target, .. } = *self;
        let epoch = self.attempt.epoch;
        let repository = self.repository()?;
        for replica in &self.replicas {
            if replica.state == ReplicaState::Creating && replica.fileserver_id != target {
                replicas::abandon_copy(db, id, replica.fileserver_id, epoch).await?;
            }
        }
        let source = self.attempt.assignment.source_id;
        written(replicas::begin_copy(db, id, target, source, epoch).await?)?;
        let base = self.source_base();
        let Footprint { own, shared } = self.footprint(repository.bytes, base).await?;
        let pack_stats = Some(PackStats { base, ..PackStats::default() });
        let measured = ReplicaMeasurement { pack_stats, ..self.measurement(repository) };
        let version = repository.version;
        written(replicas::finish_copy(db, id, version, epoch, &measured, leaving).await?)?;
        let kind = if leaving.is_some() { Kind::Moved } else { Kind::Created };
        let host = |id| self.batch.fileservers.iter().find(|host| host.id == id);
        let is_background = !repository.lacks_replicas(&self.replicas, host);
        Ok(Effect { stored: own, shared, is_background, ..Effect::new(kind).with_replicas(1, 0) })
    }

    async fn resync(&self) -> trued_db::Result<Effect> {
        let Self { db, id, target, .. } = *self;
        let epoch = self.attempt.epoch;
        let repository = self.repository()?;
        if self.replica().is_some_and(|replica| replica.corruption.is_some()) {
            written(maintenance::record_rebuild(db, id, target, epoch).await?)?;
        }
        let measured = [self.measurement(repository)];
        written(replicas::record(db, id, repository.version, epoch, &measured).await?)?;
        Ok(Effect::new(Kind::Other))
    }

    async fn resume(&self) -> trued_db::Result<Effect> {
        let Self { db, id, target, attempt, .. } = *self;
        match self.replica().map(|replica| replica.state) {
            Some(ReplicaState::Creating) => {
                written(replicas::abandon_copy(db, id, target, attempt.epoch).await?)?;
                Ok(Effect::new(Kind::Other))
            }
            Some(ReplicaState::Removing) => self.remove().await,
            _ => Err(refusal("no interrupted operation is left to resume")),
        }
    }

    async fn remove(&self) -> trued_db::Result<Effect> {
        let Self { db, id, target, .. } = *self;
        let epoch = self.attempt.epoch;
        let state = self.replica().ok_or_else(|| refusal("the replica no longer exists"))?.state;
        let repository = self.repository()?;
        let version = repository.version;
        let hosts = &self.batch.fileservers;
        let confirmed = self.confirmed(false);
        if state == ReplicaState::Removing {
            if confirmed.len() < repository.replication_factor as usize
                && let Some(checksum) = &repository.checksum
            {
                written(removals::cancel(db, id, target, version, epoch, checksum).await?)?;
                return Ok(Effect::new(Kind::Other));
            }
        } else {
            self.complete_lfs_copies(&confirmed).await?;
            let decision = removals::begin(db, id, target, version, epoch, &confirmed).await?;
            if !matches!(decision, RemovalDecision::Marked) {
                return Err(refusal("the replica is still needed"));
            }
        }
        let counts = hosts.iter().any(|host| host.id == target && host.counts_for_replication);
        self.quarantine(match state {
            ReplicaState::Leaving => Kind::Vacated,
            ReplicaState::Live if counts => Kind::Trimmed,
            _ => Kind::Removed,
        })
        .await
    }

    /// Before it removes a replica, a worker gives the `others` the LFS objects that they lack.
    async fn complete_lfs_copies(&self, others: &[FileserverId]) -> trued_db::Result<()> {
        let Self { db, id, .. } = *self;
        if self.batch.lfs_sizes.contains_key(&id) {
            for &other in others {
                let missing = Vec::from_iter(lfs::copies::missing(db, id, other).await?);
                lfs::copies::clear_missing(db, id, other, &missing).await?;
            }
        }
        Ok(())
    }

    async fn quarantine(&self, kind: Kind) -> trued_db::Result<Effect> {
        let Self { db, id, target, attempt, .. } = *self;
        let bytes = self.replica().map_or(ByteSize::ZERO, |replica| replica.bytes);
        let base = self.replica().and_then(|replica| replica.base);
        let Footprint { own, shared } = self.footprint(bytes, base).await?;
        let bytes = ByteSize::from_i64(own);
        let path = format!("simulated/{}", attempt.id);
        let record = QuarantineRecord { path, bytes, reason: attempt.repair.clone() };
        written(removals::finish(db, id, target, attempt.epoch, Some(&record)).await?)?;
        let effect = Effect::new(kind).with_replicas(-1, 1);
        Ok(Effect { stored: -own, shared: -shared, quarantined: own, ..effect })
    }

    async fn move_removed(&self) -> trued_db::Result<Effect> {
        let Self { db, id, target, attempt, .. } = *self;
        let replica = RemovedReplica { repository: id, fileserver: target, epoch: attempt.epoch };
        written(removed_replicas::invalidate(db, replica).await?)?;
        let (Some(_), Some(from)) = (attempt.assignment.source_id, attempt.subject.fileserver())
        else {
            return self.quarantine(Kind::Vacated).await;
        };
        let bytes = self.repository()?.bytes;
        let base = self.source_base();
        let Footprint { own, shared } = self.footprint(bytes, base).await?;
        written(removed_replicas::finish_copy(db, replica, bytes, base, from).await?)?;
        Ok(Effect { stored: own, shared, ..Effect::new(Kind::Moved).with_replicas(1, 0) })
    }

    async fn purge(&self) -> trued_db::Result<Effect> {
        let Self { db, id, target, attempt, .. } = *self;
        let path = attempt.assignment.path.as_deref();
        let confirmed = self.confirmed(path.is_some());
        let epoch = attempt.epoch;
        let purge = PendingPurge { repository: id, fileserver: target, epoch, path, name: None };
        match purges::begin(db, purge, &confirmed).await? {
            PurgeDecision::Allowed(_) => {}
            PurgeDecision::Denied(reason) | PurgeDecision::NeedsOperator(reason) => {
                return Err(refusal(reason));
            }
            PurgeDecision::NotFound | PurgeDecision::StaleEpoch => {
                return Err(refusal("nothing is left to purge"));
            }
        }
        let bytes = self.replica().map_or(attempt.assignment.bytes, |replica| replica.bytes);
        let base = self.replica().and_then(|replica| replica.base);
        let Footprint { own, shared } = self.footprint(bytes, base).await?;
        written(purges::finish(db, purge).await?)?;
        let purged = Effect::new(Kind::Purged);
        Ok(if path.is_some() {
            Effect {
                quarantined: -attempt.assignment.bytes.as_i64(),
                ..purged.with_replicas(0, -1)
            }
        } else {
            Effect { stored: -own, shared: -shared, ..purged.with_replicas(-1, 0) }
        })
    }
}
