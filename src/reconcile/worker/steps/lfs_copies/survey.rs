//! Finds out which fileserver has which of a repository's LFS objects, and fills the gaps.
//!
//! The records are read before the listings, so a concurrent upload never looks like a loss. A
//! fileserver that fails is left out from then on, and its copies are unknown instead of missing.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use trued_db::storage::lfs::{LfsRecord, copies};
use trued_model::ByteSize;
use trued_model::id::FileserverId;
use trued_model::lfs::{LfsObject, LfsOid, LfsState};
use trued_model::wire::RpcErrorCode;
use trued_model::wire::lfs::{CopyState, LfsCopy};
use trued_object_store::StoreError;
use trued_object_store::lfs::LfsDirectory;
use trued_rpc::CallError;

use super::holders::{Agents, Holder, Holders, OBJECTS_PER_CALL, Role, Unrestored, outcome};
use crate::outcome::{StepOutcome, rpc_error_code};
use crate::steps::StepContext;
use crate::steps::lfs::RepositoryLfs;

/// A call copies no further object after this many bytes, because an interruption loses its work.
const BYTES_PER_CALL: ByteSize = ByteSize::mib(256);

/// What one fileserver has.
#[derive(Debug)]
struct Holding {
    holder: Holder,
    intact: BTreeMap<LfsOid, ByteSize>,
    corrupt: BTreeSet<LfsOid>,
    purge_markers: BTreeSet<LfsOid>,
    /// What the database says that it lacks.
    recorded_missing: BTreeSet<LfsOid>,
    /// Why it could not be listed, checked or purged. It is not used further.
    failure: Option<StepOutcome>,
    /// Why it could not take an object. It still serves as a source.
    refusal: Option<StepOutcome>,
}

impl Holding {
    async fn list(
        agents: &Agents<'_>,
        holder: Holder,
        records: &BTreeMap<LfsOid, LfsRecord>,
    ) -> Result<Self, StepOutcome> {
        let db = &agents.step.worker.database;
        let mut holding = Self {
            recorded_missing: copies::missing(db, agents.id, holder.id).await?,
            holder,
            intact: BTreeMap::new(),
            corrupt: BTreeSet::new(),
            purge_markers: BTreeSet::new(),
            failure: None,
            refusal: None,
        };
        match agents.list(&holding.holder).await {
            Ok(listing) => {
                let is_doubtful = |copy: &&LfsCopy| match copy.state {
                    CopyState::Unverified => true,
                    CopyState::Intact => records.get(&copy.oid).is_some_and(|record| {
                        record.size != copy.size && !record.state.is_purged()
                    }),
                    CopyState::Corrupt | CopyState::Purged => false,
                };
                let doubtful = listing.iter().filter(is_doubtful).map(|copy| copy.oid).collect();
                holding.add(listing);
                holding.check(agents, doubtful).await;
            }
            Err(failure) => holding.failure = Some(failure),
        }
        Ok(holding)
    }

    /// Has the agent read these copies.
    async fn check(&mut self, agents: &Agents<'_>, oids: Vec<LfsOid>) {
        for oid in &oids {
            self.intact.remove(oid);
        }
        match agents.check(&self.holder, oids).await {
            Ok(checked) => self.add(checked),
            Err(failure) => self.failure = Some(failure),
        }
    }

    fn add(&mut self, listing: Vec<LfsCopy>) {
        for LfsCopy { oid, size, state } in listing {
            match state {
                CopyState::Intact => drop(self.intact.insert(oid, size)),
                CopyState::Corrupt => drop(self.corrupt.insert(oid)),
                CopyState::Purged => drop(self.purge_markers.insert(oid)),
                CopyState::Unverified => {}
            }
        }
    }

    fn is_replica(&self) -> bool {
        self.holder.role == Role::Replica
    }

    const fn is_usable(&self) -> bool {
        self.failure.is_none()
    }
}

pub(in crate::steps) struct Survey<'a> {
    agents: Agents<'a>,
    holdings: Vec<Holding>,
    quorum: usize,
    /// The objects that every replica should have.
    wanted: BTreeSet<LfsOid>,
    /// Those of them that were recorded as lost before.
    lost: BTreeSet<LfsOid>,
    purged: BTreeSet<LfsOid>,
    /// Why a backup or a former store could not supply an object.
    store_failure: Option<StepOutcome>,
    pub(in crate::steps) copies_made: usize,
}

impl<'a> Survey<'a> {
    /// Lists all copies, and records the objects and purges that the database has forgotten.
    pub(in crate::steps) async fn take(
        step: StepContext<'a>,
        lfs: &mut RepositoryLfs<'_>,
    ) -> Result<Self, StepOutcome> {
        let survey = Self::list(step, lfs).await?;
        let (objects, purged) = survey.forgotten().await;
        let is_replicated = true;
        if !lfs.record_unknown(&objects, &purged, is_replicated).await? {
            return Ok(survey);
        }
        drop(survey);
        Self::list(step, lfs).await
    }

    async fn list(step: StepContext<'a>, lfs: &RepositoryLfs<'_>) -> Result<Self, StepOutcome> {
        let agents = Agents::new(step)?;
        let Holders { all, quorum } = Holders::load(step).await?;
        let holdings =
            join_all(all.into_iter().map(|holder| Holding::list(&agents, holder, &lfs.records)))
                .await;
        Ok(Self {
            holdings: holdings.into_iter().collect::<Result<_, _>>()?,
            agents,
            quorum,
            wanted: lfs.oids(|state| !state.is_purged()),
            lost: lfs.oids(|state| state == LfsState::Lost),
            purged: lfs.oids(LfsState::is_purged),
            store_failure: None,
            copies_made: 0,
        })
    }

    /// Returns the objects and purges without a record for which there are two kinds of evidence,
    /// or a quorum. The second kind is a pointer in the history of a replica that lacks the object.
    async fn forgotten(&self) -> (BTreeMap<LfsOid, ByteSize>, BTreeSet<LfsOid>) {
        let is_unknown = |oid: &LfsOid| !self.wanted.contains(oid) && !self.purged.contains(oid);
        let has_quorum = |has: &dyn Fn(&Holding) -> bool| {
            self.usable().filter(|holding| has(holding)).count() >= self.quorum
        };
        let markers = self.usable().flat_map(|holding| &holding.purge_markers).copied();
        let purged: BTreeSet<_> = markers
            .filter(|oid| {
                is_unknown(oid) && has_quorum(&|holding| holding.purge_markers.contains(oid))
            })
            .collect();
        let (mut objects, mut doubtful): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .usable()
            .flat_map(|holding| &holding.intact)
            .map(|(oid, size)| (*oid, *size))
            .filter(|(oid, _)| is_unknown(oid) && !purged.contains(oid))
            .partition(|(oid, _)| has_quorum(&|holding| holding.intact.contains_key(oid)));
        let is_marked = |oid: &LfsOid| self.usable().any(|other| other.purge_markers.contains(oid));
        doubtful.retain(|oid, _| !is_marked(oid));

        for witness in self.usable().filter(|holding| {
            holding.holder.replica.as_ref().is_some_and(|replica| replica.in_sync)
        }) {
            let is_lacking = |oid: &LfsOid| !witness.intact.contains_key(oid);
            let asked: Vec<_> = doubtful.keys().copied().filter(is_lacking).collect();
            if asked.is_empty() {
                continue;
            }
            // A stray file must not hold up a repair.
            let Ok(found) = self.agents.find_pointers(&witness.holder, &asked).await else {
                continue;
            };
            objects.extend(
                found
                    .iter()
                    .filter(|oid| is_lacking(oid))
                    .filter_map(|oid| doubtful.remove_entry(oid)),
            );
            doubtful.retain(|oid, _| !is_lacking(oid));
        }
        (objects, purged)
    }

    pub(super) fn set_background(&mut self, is_background: bool) {
        self.agents.client = self.agents.client.in_background(is_background);
    }

    /// Deletes the purged objects everywhere, and gives every replica their markers.
    pub(in crate::steps) async fn apply_purges(&mut self) {
        let destination = self.agents.step.attempt.assignment.destination_id;
        for holding in self.holdings.iter_mut().filter(|holding| holding.is_usable()) {
            let needs_markers = holding.is_replica() || Some(holding.holder.id) == destination;
            let is_due = |oid: &LfsOid| {
                holding.intact.contains_key(oid)
                    || holding.corrupt.contains(oid)
                    || (needs_markers && !holding.purge_markers.contains(oid))
            };
            let due: Vec<_> = self.purged.iter().copied().filter(is_due).collect();
            holding.failure = self.agents.purge(&holding.holder, &due).await.err();
        }
    }

    /// Has these fileservers read their copies of `oids`.
    pub(super) async fn check(&mut self, fileservers: &[FileserverId], oids: &BTreeSet<LfsOid>) {
        let agents = &self.agents;
        let checked = self
            .holdings
            .iter_mut()
            .filter(|holding| holding.is_usable() && fileservers.contains(&holding.holder.id));
        join_all(checked.map(|holding| {
            let held = holding.intact.keys().copied().filter(|oid| oids.contains(oid)).collect();
            holding.check(agents, held)
        }))
        .await;
    }

    /// Gives one replica an object that none has, from the first of `sources` with an intact copy.
    /// Returns whether there was one, or `None` if a failure leaves that unknown.
    pub(in crate::steps) async fn restore(
        &mut self,
        oid: LfsOid,
        sources: Vec<&LfsDirectory>,
    ) -> Option<bool> {
        for source in sources {
            loop {
                let target = self.holdings.iter_mut().find(|holding| {
                    holding.is_replica() && holding.is_usable() && holding.refusal.is_none()
                })?;
                match self.agents.restore(source, &target.holder, oid).await {
                    Ok(object) => {
                        target.intact.insert(oid, object.size);
                        self.copies_made += 1;
                        return Some(true);
                    }
                    Err(Unrestored::Source(StoreError::NotFound(_) | StoreError::Mismatch(_))) => {
                        break;
                    }
                    Err(Unrestored::Source(error)) => {
                        self.store_failure = Some(error.into());
                        return None;
                    }
                    Err(Unrestored::Target(error)) => target.refusal = Some(outcome(error)),
                }
            }
        }
        Some(false)
    }

    /// Records what every fileserver lacks, and copies that to the `targets`. With `only`, copies
    /// no other objects. Returns the bytes copied.
    pub(in crate::steps) async fn fill(
        &mut self,
        targets: &[FileserverId],
        only: Option<&BTreeSet<LfsOid>>,
    ) -> Result<ByteSize, StepOutcome> {
        self.record_gaps().await?;
        let mut bytes = ByteSize::ZERO;
        for target in 0..self.holdings.len() {
            if targets.contains(&self.holdings[target].holder.id) {
                for source in self.source_order() {
                    bytes += self.copy_from(source, target, only).await?;
                }
            }
        }
        // A source may have turned out to be rotten.
        self.record_gaps().await?;
        Ok(bytes)
    }

    /// The planner has chosen the attempt's source by its load.
    fn source_order(&self) -> Vec<usize> {
        let planned = self.agents.step.attempt.assignment.source_id;
        let mut order: Vec<_> = (0..self.holdings.len()).collect();
        order.sort_by_key(|index| Some(self.holdings[*index].holder.id) != planned);
        order
    }

    async fn copy_from(
        &mut self,
        source: usize,
        target: usize,
        only: Option<&BTreeSet<LfsOid>>,
    ) -> Result<ByteSize, StepOutcome> {
        let mut bytes = ByteSize::ZERO;
        let Ok([source, target]) = self.holdings.get_disjoint_mut([source, target]) else {
            return Ok(bytes);
        };
        let wanted = only.unwrap_or(&self.wanted);
        let due: Vec<_> = source
            .intact
            .iter()
            .filter(|(oid, _)| wanted.contains(oid) && !target.intact.contains_key(oid))
            .map(|(oid, size)| LfsObject { oid: *oid, size: *size })
            .collect();
        for batch in batches(due) {
            if !source.is_usable() || !target.is_usable() || target.refusal.is_some() {
                break;
            }
            let copied: BTreeSet<_> =
                match self.agents.copy(&source.holder, &target.holder, batch.clone()).await {
                    Ok(copied) => copied.into_iter().collect(),
                    Err(error) if is_source_fault(&error) => BTreeSet::new(),
                    Err(error) => {
                        target.refusal = Some(outcome(error));
                        break;
                    }
                };
            let (done, undelivered): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|object| copied.contains(&object.oid));
            bytes += done.iter().map(|object| object.size).sum();
            self.copies_made += done.len();
            target.intact.extend(done.iter().map(|object| (object.oid, object.size)));
            let done: Vec<_> = done.iter().map(|object| object.oid).collect();
            let db = &self.agents.step.worker.database;
            copies::clear_missing(db, self.agents.id, target.holder.id, &done).await?;
            for oid in &done {
                target.recorded_missing.remove(oid);
            }
            source.check(&self.agents, undelivered.iter().map(|object| object.oid).collect()).await;
        }
        Ok(bytes)
    }

    pub(super) async fn record_gaps(&mut self) -> Result<(), StepOutcome> {
        let db = &self.agents.step.worker.database;
        let id = self.agents.id;
        let is_recorded =
            |holding: &&mut Holding| holding.is_usable() && holding.holder.replica.is_some();
        for holding in self.holdings.iter_mut().filter(is_recorded) {
            let lacking =
                self.wanted.iter().copied().filter(|oid| !holding.intact.contains_key(oid));
            let lacking: BTreeSet<_> = lacking.collect();
            let missed: Vec<_> = lacking.difference(&holding.recorded_missing).copied().collect();
            // The gap of an upload that came after the records were read is still there.
            let is_settled =
                |oid: &LfsOid| holding.intact.contains_key(oid) || self.purged.contains(oid);
            let found: Vec<_> =
                holding.recorded_missing.iter().copied().filter(is_settled).collect();
            copies::record_missing(db, id, holding.holder.id, &missed).await?;
            copies::clear_missing(db, id, holding.holder.id, &found).await?;
            holding.recorded_missing = lacking;
        }
        Ok(())
    }

    fn usable(&self) -> impl Iterator<Item = &Holding> {
        self.holdings.iter().filter(|holding| holding.is_usable())
    }

    pub(in crate::steps) fn replicas(&self) -> Vec<FileserverId> {
        let replicas = self.holdings.iter().filter(|holding| holding.is_replica());
        replicas.map(|holding| holding.holder.id).collect()
    }

    /// Returns the wanted objects of which a fileserver has an intact copy.
    pub(super) fn held_by(&self, fileserver: FileserverId) -> BTreeSet<LfsOid> {
        let holdings = self.holdings.iter().filter(|holding| holding.holder.id == fileserver);
        let held = holdings.flat_map(|holding| holding.intact.keys().copied());
        held.filter(|oid| self.wanted.contains(oid)).collect()
    }

    /// Whether a fileserver has an object that the database does not know.
    pub(super) fn has_unrecorded(&self) -> bool {
        let mut held = self.usable().flat_map(|holding| holding.intact.keys());
        held.any(|oid| !self.wanted.contains(oid) && !self.purged.contains(oid))
    }

    /// Returns the size of an object that a replica has. Only a quorum overrules the record.
    pub(in crate::steps) fn size(&self, oid: LfsOid, recorded: ByteSize) -> Option<ByteSize> {
        let sizes = || {
            let replicas = self.usable().filter(|holding| holding.is_replica());
            replicas.filter_map(|holding| holding.intact.get(&oid).copied())
        };
        let agreed =
            sizes().find(|size| sizes().filter(|other| other == size).count() >= self.quorum);
        agreed.or_else(|| sizes().find(|size| *size == recorded))
    }

    /// Returns the objects of which no fileserver has shown an intact copy.
    pub(in crate::steps) fn without_copy(&self) -> Vec<LfsOid> {
        let is_held = |oid: &LfsOid| self.usable().any(|holding| holding.intact.contains_key(oid));
        self.wanted.iter().copied().filter(|oid| !is_held(oid)).collect()
    }

    /// Whether a replica that did not answer may have the object.
    pub(in crate::steps) fn may_be_elsewhere(&self, oid: LfsOid) -> bool {
        self.holdings.iter().any(|holding| {
            holding.is_replica() && !holding.is_usable() && !holding.recorded_missing.contains(&oid)
        })
    }

    /// Whether every replica that counts has the object, and those are a quorum.
    pub(in crate::steps) fn is_fully_replicated(&self, oid: LfsOid) -> bool {
        let has = |holding: &Holding| holding.is_usable() && holding.intact.contains_key(&oid);
        let replicas = || self.holdings.iter().filter(|holding| holding.is_replica());
        replicas().filter(|holding| has(holding)).count() >= self.quorum
            && replicas().all(|holding| has(holding) || !holding.holder.counts)
    }

    /// Whether [`Self::apply_purges`] has reached every fileserver.
    pub(in crate::steps) fn is_purge_complete(&self) -> bool {
        self.holdings.iter().all(Holding::is_usable)
    }

    /// Fails if a fileserver could not be listed, or did not take an object.
    pub(super) fn require_usable(&self, fileserver: FileserverId) -> Result<(), StepOutcome> {
        let holding = self.holdings.iter().find(|holding| holding.holder.id == fileserver);
        let holding = holding.ok_or_else(|| StepOutcome::Stale("the fileserver is gone".into()))?;
        holding.failure.clone().or(holding.refusal.clone()).map_or(Ok(()), Err)
    }

    /// Returns the first failure. An offline fileserver is one only if the step `needs_all`.
    pub(in crate::steps) fn finish(&self, needs_all: bool) -> Result<(), StepOutcome> {
        let expected =
            self.holdings.iter().filter(|holding| needs_all || !holding.holder.is_offline);
        expected.into_iter().try_for_each(|holding| self.require_usable(holding.holder.id))?;
        self.store_failure.clone().map_or(Ok(()), Err)
    }

    /// Waits if an object that is not lost has no reachable copy.
    pub(in crate::steps) fn require_copies(
        &self,
        lost: &BTreeSet<LfsOid>,
    ) -> Result<(), StepOutcome> {
        let is_awaited = |oid: &LfsOid| {
            !lost.contains(oid) && !self.lost.contains(oid) && self.may_be_elsewhere(*oid)
        };
        self.without_copy().into_iter().find(is_awaited).map_or(Ok(()), |oid| {
            Err(StepOutcome::Unavailable(format!(
                "only an offline replica may have LFS object {oid}"
            )))
        })
    }
}

fn is_source_fault(error: &CallError) -> bool {
    matches!(rpc_error_code(error), Some(RpcErrorCode::SourceFailed | RpcErrorCode::Rejected))
}

fn batches(objects: Vec<LfsObject>) -> Vec<Vec<LfsObject>> {
    let mut batches: Vec<Vec<LfsObject>> = Vec::new();
    let mut bytes = ByteSize::ZERO;
    for object in objects {
        match batches.last_mut() {
            Some(batch) if batch.len() < OBJECTS_PER_CALL && bytes < BYTES_PER_CALL => {
                batch.push(object);
            }
            _ => {
                batches.push(vec![object]);
                bytes = ByteSize::ZERO;
            }
        }
        bytes += object.size;
    }
    batches
}
