//! Reads what a repair needs to know about a repository. Concurrent calls share their statements.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use trued_model::fleet::{Fileserver, Replica, Repository};
use trued_model::id::{FileserverId, RepositoryId};

use crate::engine::batches::{self, BatchedRead};
use crate::engine::values::Ids;
use crate::storage::repositories::{by_ids, replicas_of};
use crate::topology::fileservers;
use crate::{Database, Result};

/// The fields are read one after another, so each is at least as recent as the one before it.
#[derive(Debug, Clone, PartialEq)]
pub struct RepositoryState {
    pub repository: Repository,
    /// Its replicas in any state, ordered by fileserver.
    pub replicas: Vec<Replica>,
    /// The fileservers that store a replica or were asked for.
    pub fileservers: BTreeMap<FileserverId, Fileserver>,
    /// The highest closed push epoch. Fencing up to it cannot abort a push that may still commit.
    pub fence: i64,
    /// Whether the replicas should have LFS objects.
    pub has_lfs_copies: bool,
}

/// Returns the state of a repository, even a removed one, including the fileservers in `also`. It
/// reflects every commit that preceded the call.
pub async fn read(
    db: &Database,
    id: RepositoryId,
    also: &[FileserverId],
) -> Result<Option<RepositoryState>> {
    batches::read(db, StateRead { id, also: also.to_vec() }).await
}

#[derive(Debug, Clone)]
struct StateRead {
    id: RepositoryId,
    also: Vec<FileserverId>,
}

impl BatchedRead for StateRead {
    type Output = Option<RepositoryState>;

    fn read<'a>(db: &'a Database, batch: &'a [Self]) -> BoxFuture<'a, Result<Vec<Self::Output>>> {
        Box::pin(read_states(db, batch))
    }
}

async fn read_states(db: &Database, batch: &[StateRead]) -> Result<Vec<Option<RepositoryState>>> {
    let ids: Vec<RepositoryId> = batch.iter().map(|read| read.id).collect();
    let repositories = by_ids(db, &ids).await?;
    let repositories: BTreeMap<_, _> = repositories.into_iter().map(|row| (row.id, row)).collect();

    let mut named: BTreeSet<FileserverId> =
        batch.iter().flat_map(|read| &read.also).copied().collect();
    let mut replicas: BTreeMap<RepositoryId, Vec<Replica>> = BTreeMap::new();
    for replica in replicas_of(db, &ids).await? {
        named.insert(replica.fileserver_id);
        replicas.entry(replica.repository_id).or_default().push(replica);
    }
    let named: Vec<FileserverId> = named.into_iter().collect();
    let known = fileservers::by_ids(db, &named).await?;
    let known: BTreeMap<_, _> = known.into_iter().map(|row| (row.id, row)).collect();
    let details = details(db, &ids).await?;

    let assemble = |read: &StateRead| {
        let repository = repositories.get(&read.id)?.clone();
        let Details { fence, has_lfs_copies, .. } = *details.get(&read.id)?;
        let replicas = replicas.get(&read.id).cloned().unwrap_or_default();
        let fileservers = replicas
            .iter()
            .map(|replica| replica.fileserver_id)
            .chain(read.also.iter().copied())
            .filter_map(|id| Some((id, known.get(&id)?.clone())))
            .collect();
        Some(RepositoryState { repository, replicas, fileservers, fence, has_lfs_copies })
    };
    Ok(batch.iter().map(assemble).collect())
}

#[derive(Clone, Copy, sqlx_macros::FromRow)]
struct Details {
    id: RepositoryId,
    fence: i64,
    has_lfs_copies: bool,
}

async fn details(db: &Database, ids: &[RepositoryId]) -> Result<BTreeMap<RepositoryId, Details>> {
    let sql = r"/* repository_state::details */
        SELECT p.id,
               COALESCE((SELECT u.epoch - 1
                           FROM pushes u
                          WHERE u.repository_id = p.id AND u.state = 'open'),
                        p.push_epoch) AS fence,
               p.lfs_verified_at IS NOT NULL
                 AND EXISTS (SELECT 1 FROM fleet_settings WHERE lfs_store = 'fileservers')
                 AS has_lfs_copies
          FROM repositories p
         WHERE p.id {IN $1}";
    let ids = Ids::of(ids);
    let rows: Vec<Details> = db.read(sql).bind(&ids).fetch_all().await?;
    Ok(rows.into_iter().map(|row| (row.id, row)).collect())
}
