//! Shallow verification of a replica: reads its identity, computes its ref checksum and checks its
//! packs and tips.
//!
//! Modified configuration and added hooks are fixed here and do not count as corruption. Such
//! changes are usually made to every replica, which would leave no healthy source for a repair.

use super::objects::{self, GitContext};
use super::packs::{self, ObjectListing};
use super::{derived, disk, identity, replica_dir, sanitize};
use crate::store::{OperationContext, ReplicaStore};
use trued_git::refs::RefSnapshot;
use trued_model::id::RepositoryId;
use trued_model::wire::{OperationProgress, RpcError, RpcErrorCode, VerifyResponse};

/// Statistics collected before the integrity checks.
#[derive(Default)]
struct ReplicaStats {
    bytes: i64,
    packs: i64,
    loose: i64,
    indexed: bool,
}

/// Verifies one replica. Problems are reported in the response.
pub(super) async fn verify(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    // Take the generation first, so that any later change is flagged and verified again.
    let generation = store.record_write(id).await;
    let journal_version = identity::version(&store.layout.identity(id))?;
    let mut response = VerifyResponse {
        checksum: None,
        problem: None,
        journal_version,
        bytes: 0,
        packs: 0,
        loose: 0,
        indexed: false,
        generation,
        deep: false,
    };
    let mut stats = ReplicaStats::default();
    match inspect(store, id, work, &mut stats).await {
        Ok((refs, format)) => response.checksum = Some(refs.checksum(&store.key, format)),
        Err(error) => match error.code {
            RpcErrorCode::NotFound => response.problem = Some("missing".to_owned()),
            RpcErrorCode::Corrupt => response.problem = Some(error.message),
            _ => return Err(error),
        },
    }
    (response.bytes, response.packs, response.loose) = (stats.bytes, stats.packs, stats.loose);
    response.indexed = stats.indexed;
    Ok(response)
}

/// Runs the checks and returns the replica's refs. `stats` is set even if a later check fails.
async fn inspect(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
    stats: &mut ReplicaStats,
) -> Result<(RefSnapshot, trued_model::fleet::ObjectFormat), RpcError> {
    let replica = replica_dir::open(store, id).await?;
    if let Some(fix) = &replica.fix_applied {
        tracing::warn!(repository.id = id.0, detail = fix, "fixed replica configuration");
    }
    report(work, "measuring");
    let (path, format) = (replica.path.clone(), replica.format);
    let (bytes, objects): (i64, ObjectListing) = disk::blocking(move || {
        derived::remove_corrupt(&path, format)?;
        Ok((disk::usage(&path), packs::scan(&path)?))
    })
    .await?;
    let count = i64::try_from(objects.packs.len()).unwrap_or(i64::MAX);
    *stats = ReplicaStats { bytes, packs: count, loose: objects.loose, indexed: objects.indexed };
    report(work, "checking packs and refs");
    let (path, format) = (replica.path.clone(), replica.format);
    let refs = disk::blocking(move || {
        for fix in sanitize::remove_harmless(&path) {
            tracing::warn!(
                repository.id = id.0,
                detail = fix,
                "removed disallowed file from replica"
            );
        }
        if let Some(disallowed) = sanitize::find_disallowed(&path).into_iter().next() {
            return Err(RpcError::new(RpcErrorCode::Corrupt, disallowed));
        }
        packs::check_trailers(&path, &objects.packs, format)?;
        RefSnapshot::read(&path, format)
    })
    .await?;
    report(work, "checking ref tips");
    let context = GitContext {
        git: &store.git,
        repository: &replica.path,
        lock: None,
        cancel: &work.cancel,
        on_progress: None,
    };
    let missing = objects::missing(context, &refs.tips()).await?;
    if let [first, rest @ ..] = missing.as_slice() {
        let message = format!("refs point to missing objects: {first} and {} more", rest.len());
        return Err(RpcError::new(RpcErrorCode::Corrupt, message));
    }
    Ok((refs, format))
}

fn report(work: &OperationContext, phase: &str) {
    (work.progress)(OperationProgress { phase: phase.to_owned(), bytes: 0, total: 0 });
}
