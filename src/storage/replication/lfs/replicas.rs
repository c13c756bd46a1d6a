//! A repository's replicas as the holders of its LFS objects, and what they say they have.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use trued_db::Database;
use trued_db::reconcile::repository_state;
use trued_db::serving::routing::Route;
use trued_model::ByteSize;
use trued_model::fleet::{Fileserver, Health, ReplicaState, quorum};
use trued_model::grant::Endpoint;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::lfs::LfsOid;
use trued_model::refusal::Refusal;
use trued_model::wire::lfs::{CopyState, LfsSelection};
use trued_rpc::AgentClient;

use super::LfsError;
use crate::balancer::affinity;

/// How long a replica has to list some copies, and how much longer than a quorum.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);
const LIST_GRACE: Duration = Duration::from_secs(1);

/// A live or leaving replica. Whether its refs are in sync does not matter.
#[derive(Debug, Clone)]
pub struct LfsReplica {
    pub fileserver: FileserverId,
    pub endpoint: Endpoint,
    pub is_offline: bool,
}

impl From<&Fileserver> for LfsReplica {
    fn from(row: &Fileserver) -> Self {
        let is_offline = row.health == Health::Offline;
        Self { fileserver: row.id, endpoint: row.endpoint(), is_offline }
    }
}

#[derive(Debug, Clone)]
pub struct LfsReplicas {
    pub(super) agents: AgentClient,
    pub(super) id: RepositoryId,
    /// In the order in which downloads try them.
    pub(super) replicas: Vec<LfsReplica>,
    /// The copies that acknowledge an upload.
    pub(super) quorum: usize,
}

/// What the replicas have of one object.
#[derive(Debug, Clone, Copy, Default)]
pub struct Census {
    /// The copies that are not known to be corrupt.
    pub copies: usize,
    /// The size of one of them.
    pub size: ByteSize,
    pub purge_markers: usize,
    /// The replicas that did not answer.
    pub unknown: usize,
}

impl LfsReplicas {
    pub fn new(
        agents: &AgentClient,
        id: RepositoryId,
        mut replicas: Vec<LfsReplica>,
        voter_count: u32,
    ) -> Self {
        replicas.sort_by_key(|replica| replica.is_offline);
        Self { agents: agents.clone(), id, replicas, quorum: quorum(voter_count) as usize }
    }

    /// Prefers the replicas in `rack`, and then the one whose page cache serves the Git reads.
    pub fn of_route(agents: &AgentClient, route: &Route, rack: &str) -> Self {
        let mut all: Vec<_> = route.replicas.iter().chain(&route.out_of_sync).collect();
        all.sort_by_cached_key(|replica| {
            let is_doubtful = replica.root_replaced || replica.health != Health::Online;
            let preference = std::cmp::Reverse(affinity(route.id, replica.fileserver));
            (is_doubtful, replica.rack != rack, preference)
        });
        let replicas = all.into_iter().map(|replica| LfsReplica {
            fileserver: replica.fileserver,
            endpoint: replica.endpoint.clone(),
            is_offline: replica.health == Health::Offline,
        });
        Self::new(agents, route.id, replicas.collect(), route.voter_count)
    }

    pub async fn load(
        db: &Database,
        agents: &AgentClient,
        id: RepositoryId,
    ) -> Result<Self, LfsError> {
        let state = repository_state::read(db, id, &[]).await?.ok_or_else(Refusal::removed)?;
        let replicas = state
            .replicas
            .iter()
            .filter(|replica| matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving))
            .filter_map(|replica| state.fileservers.get(&replica.fileserver_id))
            .map(LfsReplica::from);
        Ok(Self::new(agents, id, replicas.collect(), state.repository.voter_count))
    }

    pub const fn quorum(&self) -> usize {
        self.quorum
    }

    /// Asks all replicas about these objects.
    pub async fn census(&self, oids: Vec<LfsOid>) -> HashMap<LfsOid, Census> {
        let unknown = Census { unknown: self.replicas.len(), ..Census::default() };
        let mut all: HashMap<_, _> = oids.iter().map(|oid| (*oid, unknown)).collect();
        if oids.is_empty() {
            return all;
        }
        let selection = &LfsSelection::Only(oids);
        let mut listings: FuturesUnordered<_> = self
            .contacted()
            .iter()
            .map(|replica| {
                self.agents.list_lfs_copies(&replica.endpoint, self.id, selection, LIST_TIMEOUT)
            })
            .collect();

        let mut deadline = Instant::now() + LIST_TIMEOUT;
        let mut answers = 0;
        while let Ok(Some(listing)) = timeout_at(deadline, listings.next()).await {
            let Ok(listing) = listing else { continue };
            // A fileserver counts once, however often it lists an object.
            let by_kind: HashMap<_, _> = listing
                .into_iter()
                .filter(|copy| copy.state != CopyState::Corrupt)
                .map(|copy| ((copy.oid, copy.state == CopyState::Purged), copy.size))
                .collect();
            for (oid, census) in &mut all {
                census.unknown -= 1;
                census.purge_markers += usize::from(by_kind.contains_key(&(*oid, true)));
                if let Some(size) = by_kind.get(&(*oid, false)) {
                    census.copies += 1;
                    census.size = *size;
                }
            }
            answers += 1;
            if answers == self.quorum {
                deadline = Instant::now() + LIST_GRACE;
            }
        }
        all
    }

    /// Leaves out the offline replicas, unless a quorum needs them. Their mark may be out of date.
    pub(super) fn contacted(&self) -> &[LfsReplica] {
        let online = self.replicas.partition_point(|replica| !replica.is_offline);
        if online >= self.quorum { &self.replicas[..online] } else { &self.replicas }
    }
}
