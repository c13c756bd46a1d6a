//! Writes the replicas of a new repository until a quorum agrees, whatever their content.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::{Database, DatabaseError};
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::{Fileserver, Intent};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::{ImportResponse, ReplicaIdentity, RpcErrorCode};
use trued_rpc::CallError;

use super::{Creation, NoQuorum, require_quorum};

/// Rounds of placement. Each replaces the fileservers that failed in the one before.
const MAX_ROUNDS: usize = 3;

/// How a new replica gets its content.
pub(super) trait ReplicaContent: Send {
    type Error: From<DatabaseError>;

    /// Asks `targets` for a replica each, and records their responses in `replicas`.
    fn write(
        &mut self,
        targets: &[&Fileserver],
        replicas: &mut NewReplicas,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Whether [`Self::write`] may be called more than once.
    fn is_repeatable(&self) -> bool;
}

/// What the agents have done for one creation.
#[derive(Debug, Default)]
pub(super) struct NewReplicas {
    replication_factor: u32,
    written: BTreeMap<FileserverId, ImportResponse>,
    rejections: BTreeMap<FileserverId, RpcErrorCode>,
    /// Fileservers that cannot take a replica.
    pub(super) failed: BTreeSet<FileserverId>,
    /// Why each fileserver, by name, has no replica. Not fit for Git users.
    pub(super) causes: BTreeMap<String, String>,
    /// Whether the recorded plan has fileservers that were not tried.
    pub(super) is_replanned: bool,
}

/// A quorum of written replicas that have the same refs.
#[derive(Debug)]
pub(super) struct Agreement {
    pub(super) checksum: Checksum,
    /// Each replica's fileserver and its size.
    pub(super) sizes: Vec<(FileserverId, ByteSize)>,
}

impl Creation<'_> {
    pub(super) fn identity(&self, id: RepositoryId) -> ReplicaIdentity {
        ReplicaIdentity {
            repository: id,
            name: self.repository.name.clone(),
            object_format: self.repository.object_format,
            replication_factor: self.repository.replication_factor,
            version: 1,
        }
    }

    /// Writes `content` to the `chosen` fileservers. If too few succeed, replaces those that
    /// failed: a full disk may show only when it rejects a request, and would reject the next too.
    pub(super) async fn write_replicas<C: ReplicaContent>(
        &mut self,
        db: &Database,
        id: RepositoryId,
        mut chosen: Vec<FileserverId>,
        content: &mut C,
    ) -> Result<NewReplicas, C::Error> {
        let replication_factor = self.repository.replication_factor;
        let mut replicas = NewReplicas { replication_factor, ..NewReplicas::default() };
        for _ in 0..MAX_ROUNDS {
            let mut targets: Vec<_> = self.fleet.iter().collect();
            targets.retain(|server| chosen.contains(&server.id) && replicas.is_open(server.id));
            content.write(&targets, &mut replicas).await?;
            replicas.is_replanned = false;
            if replicas.has_quorum() {
                break;
            }

            if let Some(replaced) = self.replace_failed(&chosen, &replicas.failed) {
                chosen = replaced;
                let mut recorded = chosen.clone();
                // The plan of a fork is never continued. It lists what there is to clean up.
                if self.repository.parent_id.is_some() {
                    recorded.extend(&replicas.failed);
                }
                repositories::replan_import(db, id, &recorded).await?;
                replicas.is_replanned = true;
            }
            if !content.is_repeatable() {
                break;
            }
        }
        Ok(replicas)
    }

    /// Returns `None` if there is no other fileserver to try.
    fn replace_failed(
        &mut self,
        chosen: &[FileserverId],
        failed: &BTreeSet<FileserverId>,
    ) -> Option<Vec<FileserverId>> {
        self.failed.retain(|id| !chosen.contains(id));
        self.failed.extend(failed);
        self.eligible.retain(|fileserver| !self.failed.contains(&fileserver.id));
        let retained = chosen.iter().copied().filter(|id| !failed.contains(id)).collect();
        let replaced = self.place(retained).ok()?;
        replaced.iter().any(|id| !chosen.contains(id)).then_some(replaced)
    }
}

impl NewReplicas {
    /// Whether the fileserver has no replica and may still get one.
    pub(super) fn is_open(&self, id: FileserverId) -> bool {
        !self.failed.contains(&id) && !self.written.contains_key(&id)
    }

    pub(super) fn record(&mut self, on: &Fileserver, result: Result<ImportResponse, CallError>) {
        let error = match result {
            Ok(response) => {
                self.written.insert(on.id, response);
                self.causes.remove(&on.name);
                return;
            }
            Err(error) => error,
        };
        tracing::warn!(%error, fileserver.name = on.name, "cannot create a replica");
        self.causes.insert(on.name.clone(), error.to_string());
        if let CallError::Rejected(rejection) = &error {
            self.rejections.insert(on.id, rejection.code);
        }
        if needs_replacement(&error) {
            self.failed.insert(on.id);
        }
    }

    /// Records a cause for the `targets` that have not responded.
    pub(super) fn record_stragglers(&mut self, targets: &[&Fileserver]) {
        for target in targets.iter().filter(|target| !self.written.contains_key(&target.id)) {
            let cause = self.causes.entry(target.name.clone());
            cause.or_insert_with(|| "it was much slower than the others".to_owned());
        }
    }

    /// Returns how many agents have rejected their replica with `code`.
    pub(super) fn count_rejections(&self, code: RpcErrorCode) -> usize {
        self.rejections.values().filter(|other| **other == code).count()
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.agreement().is_ok()
    }

    /// Finds the largest group of replicas with one checksum.
    pub(super) fn agreement(&self) -> Result<Agreement, NoQuorum> {
        let replication_factor = self.replication_factor;
        let groups = self.written.values().map(|&ImportResponse { checksum, .. }| {
            let same = self.written.iter().filter(|(_, replica)| replica.checksum == checksum);
            let sizes = same.map(|(id, replica)| (*id, replica.bytes)).collect();
            Agreement { checksum, sizes }
        });
        let Some(largest) = groups.max_by_key(|group| group.sizes.len()) else {
            return Err(NoQuorum { available: 0, replication_factor, cause: None });
        };
        require_quorum(largest.sizes.len(), replication_factor)?;
        Ok(largest)
    }

    /// Leaves out the fileservers that were drained since the placement, because their drain may
    /// already have been reported complete.
    pub(super) async fn drop_drained(&mut self, db: &Database) -> trued_db::Result<()> {
        let ids: Vec<_> = self.written.keys().copied().collect();
        for fileserver in fileservers::by_ids(db, &ids).await? {
            if fileserver.intent != Intent::Serve {
                self.written.remove(&fileserver.id);
                self.causes.insert(fileserver.name, format!("it is set to {}", fileserver.intent));
            }
        }
        Ok(())
    }
}

/// Invalid content fails everywhere, and an ID that has content must not get other content
/// elsewhere. A busy agent is asked again, because a copy elsewhere would add load.
fn needs_replacement(error: &CallError) -> bool {
    let CallError::Rejected(rejection) = error else { return true };
    !error.is_busy()
        && !matches!(
            rejection.code,
            RpcErrorCode::BadRequest | RpcErrorCode::Exists | RpcErrorCode::DatabaseBehind
        )
}
