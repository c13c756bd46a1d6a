//! Gives a fork's replicas their LFS objects: by hard links where the source has a replica, and
//! otherwise through this process.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_db::storage::repositories::forking::ForkReplica;
use trued_model::ByteSize;
use trued_model::fleet::Fileserver;
use trued_model::id::FileserverId;
use trued_model::lfs::LfsOid;
use trued_model::wire::calls;
use trued_model::wire::lfs::LinkLfsRequest;
use trued_object_store::lfs::LfsSource as _;
use trued_runtime::telemetry::with_causes;

use super::{CONCURRENT_COPIES, ForkError, LfsCopy, MEMORY_WAIT};
use crate::lfs::{LfsReplica, LfsReplicas, LiveStore, ReplicatedSource};

const LINKS_PER_CALL: usize = 10_000;

impl LfsCopy<'_> {
    /// Stores each object on a majority of the fork's replicas. Returns what the others lack, which
    /// a repair copies while the fork is already in use.
    pub(super) async fn copy_to_replicas(
        &self,
        store: &LiveStore,
        sizes: BTreeMap<LfsOid, ByteSize>,
        oids: &[LfsOid],
        replicas: &[ForkReplica],
        fleet: &[Fileserver],
    ) -> Result<BTreeMap<FileserverId, Vec<LfsOid>>, ForkError> {
        let agents = &self.creator.agents;
        let is_target = |row: &&Fileserver| replicas.iter().any(|on| on.fileserver == row.id);
        let targets: Vec<LfsReplica> =
            fleet.iter().filter(is_target).map(LfsReplica::from).collect();
        let linked = join_all(targets.iter().map(|target| self.link(target, oids))).await;
        let voters = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        let fork = LfsReplicas::new(agents, self.fork, targets.clone(), voters);
        let source = ReplicatedSource {
            replicas: LfsReplicas::load(&self.creator.database, agents, self.source).await?,
            former: store.external().cloned(),
            sizes,
        };

        let complete = |oid: LfsOid| {
            let lacking = targets.iter().zip(&linked).filter(|(_, linked)| !linked.contains(&oid));
            let mut lacking: Vec<_> = lacking.map(|(target, _)| target.clone()).collect();
            let needed = fork.quorum().saturating_sub(targets.len() - lacking.len());
            let fork = &fork;
            let source = &source;
            async move {
                if needed > 0 {
                    let (object, body) = source.open(oid).await?;
                    let memory =
                        store.download_memory(object.size) + store.upload_memory(object.size);
                    let _memory =
                        self.memory.reserve_within(self.client, memory, MEMORY_WAIT).await?;
                    let delivery = fork.send(&lacking, needed, object, body).await;
                    let holders = delivery.holders();
                    if holders.len() < needed {
                        return Err(delivery.into_error(object, fork.quorum()).into());
                    }
                    lacking.retain(|target| !holders.contains(&target.fileserver));
                }
                Ok::<_, ForkError>((oid, lacking))
            }
        };
        let results = stream::iter(oids.to_vec()).map(complete);
        let mut results = results.buffer_unordered(CONCURRENT_COPIES).boxed();
        let mut missed: BTreeMap<FileserverId, Vec<LfsOid>> = BTreeMap::new();
        while let Some((oid, lacking)) = results.try_next().await? {
            for target in lacking {
                missed.entry(target.fileserver).or_default().push(oid);
            }
        }
        Ok(missed)
    }

    /// Returns the objects that the fileserver could link.
    async fn link(&self, target: &LfsReplica, oids: &[LfsOid]) -> BTreeSet<LfsOid> {
        let mut linked = BTreeSet::new();
        for batch in oids.chunks(LINKS_PER_CALL) {
            let request = LinkLfsRequest { source: self.source, oids: batch.to_vec() };
            let agent = &target.endpoint;
            match self.creator.agents.call(calls::LinkLfsObjects, agent, self.fork, &request).await
            {
                Ok(oids) => linked.extend(oids),
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(error, fileserver.name = agent.name, "cannot link LFS objects");
                    break;
                }
            }
        }
        linked
    }
}
