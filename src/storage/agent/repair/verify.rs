//! Shallow verification of a replica: reads its identity, computes its ref checksum and checks its
//! packs and tips.
//!
//! Modified configuration and added hooks are fixed here and do not count as corruption. Such
//! changes are usually made to every replica, which would leave no healthy source for a repair.

use super::foreign_packs;
use crate::disk::{self, identity};
use crate::replica::git::GitContext;
use crate::replica::shared_files::{SharedFiles, diagnose_shared_files};
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{derived, git_dir, objects, packs, sanitize};
use trued_git::refs::RefSnapshot;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::id::RepositoryId;
use trued_model::wire::{PackStats, RpcError, RpcErrorCode, VerifyResponse};

/// Computes a replica's checksum and checks its pack trailers. A corrupt or missing replica is
/// reported in the response, not as an error.
pub async fn verify(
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
        bytes: ByteSize::ZERO,
        pack_stats: PackStats::default(),
        generation,
        deep: false,
        refs: None,
    };
    match inspect(store, id, work, &mut response).await {
        Ok(checksum) => response.checksum = Some(checksum),
        Err(error) => match error.code {
            RpcErrorCode::NotFound => response.problem = Some("missing".to_owned()),
            RpcErrorCode::Corrupt => {
                response.problem = Some(error.message);
                // Only a rebuild replaces a shared file, as after a failed scrub.
                response.deep = diagnose_shared_files(store, id, work).await;
            }
            _ => return Err(error),
        },
    }
    Ok(response)
}

/// Runs the checks and returns the checksum of the refs. The statistics in `response` are set even
/// if a later check fails.
async fn inspect(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
    response: &mut VerifyResponse,
) -> Result<Checksum, RpcError> {
    let replica = git_dir::open(store, id).await?;
    if let Some(fix) = &replica.fix_applied {
        tracing::warn!(repository.id = id.0, detail = fix, "fixed replica configuration");
    }

    if let Some(shared) = SharedFiles::of(store, id, replica.format).await {
        shared.check_indexes(store, work).await?;
    }

    let context = GitContext {
        git: &store.git,
        repository: &replica.path,
        lock: None,
        cancel: &work.cancel,
        on_progress: None,
    };
    let progress = work.cpu_progress("checking whether incomplete packs are needed");
    let watched = GitContext { on_progress: Some(&progress), ..context };
    foreign_packs::tidy(watched, replica.format, foreign_packs::ABANDONED_AFTER).await?;

    work.report("measuring");
    let path = replica.path.clone();
    let format = replica.format;
    let (bytes, objects) = disk::blocking(move || {
        derived::remove_corrupt(&path, format)?;
        Ok((disk::usage(&path), packs::scan(&path)?))
    })
    .await?;
    response.bytes = bytes;
    response.pack_stats = objects.stats();

    work.report("checking packs and refs");
    let path = replica.path.clone();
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

    work.report("checking ref tips");
    let missing = objects::missing(context, &refs.tips()).await?;
    if let [first, rest @ ..] = missing.as_slice() {
        let message = format!("refs point to missing objects: {first} and {} more", rest.len());
        return Err(RpcError::new(RpcErrorCode::Corrupt, message));
    }
    response.refs = Some(refs.count());
    Ok(refs.checksum(&store.key, format))
}
