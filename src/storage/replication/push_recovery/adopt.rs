//! Adoption: an operator declares one replica's refs authoritative when automatic recovery cannot
//! decide.
//!
//! All running pushes are fenced first. The new version exceeds every replica's journal, so the
//! database does not appear to be behind. Nothing is deleted: other replicas keep their refs until
//! they are resynced, and saved ref listings after that.

use super::{
    MAX_ROUNDS, PushRecovery, endpoint_of, is_corrupt_or_missing, is_live_or_leaving,
    is_stale_epoch,
};
use futures::future::join_all;
use trued_db::serving::pushes::{self, Adoption, PushReplica};
use trued_db::storage::repositories;
use trued_model::checksum::Checksum;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::wire::push::{FenceRequest, FenceResponse};
use trued_model::wire::{calls, scope};
use trued_rpc::CallError;

/// The outcome of an adoption request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdoptionOutcome {
    /// The replica's refs are now authoritative.
    Done {
        checksum: Checksum,
        /// The repository's new version.
        version: i64,
        /// Number of replicas that match the checksum.
        in_sync: usize,
    },
    /// The adoption was rejected, with the reason.
    Rejected(String),
}

/// Makes the refs of the replica on `from` authoritative, and closes any open push.
pub async fn adopt(
    recovery: &PushRecovery<'_>,
    id: RepositoryId,
    from: FileserverId,
) -> trued_db::Result<AdoptionOutcome> {
    let rejected = |reason: &str| Ok(AdoptionOutcome::Rejected(reason.to_owned()));
    let Some(FencedReplicas { epoch, replicas, responses }) = fence(recovery, id).await? else {
        return rejected("repository not found");
    };

    // Check after the fence, when no open push can commit any more. The request may have waited
    // days for its fileserver.
    if pushes::cancel_superseded_adoption(recovery.database, id).await? {
        return rejected(
            "a push committed after the adoption was requested and would be lost: request it \
             again if that is intended",
        );
    }
    let Some(row) = repositories::by_id(recovery.database, id).await? else {
        return rejected("repository not found");
    };
    if !replicas.iter().any(|replica| replica.id == from && is_live_or_leaving(replica)) {
        return rejected("that fileserver has no replica to adopt");
    }

    let succeeded: Vec<_> = responses
        .iter()
        .filter_map(|(fileserver, response)| {
            response.as_ref().ok().map(|response| (*fileserver, response))
        })
        .collect();
    let Some((_, chosen)) = succeeded.iter().find(|(fileserver, _)| *fileserver == from) else {
        let name = endpoint_of(&replicas, from)
            .map_or("the fileserver", |endpoint| endpoint.name.as_str());
        let unusable = responses.iter().any(|(fileserver, response)| {
            *fileserver == from && response.as_ref().is_err_and(is_corrupt_or_missing)
        });
        let reason = if unusable { "has no replica with readable refs" } else { "is unreachable" };
        return Ok(AdoptionOutcome::Rejected(format!("{name} {reason}")));
    };

    let highest_journal_version =
        succeeded.iter().map(|(_, response)| response.journal_version).max().unwrap_or(0);
    let checksum = chosen.checksum;
    let version = row.version.max(highest_journal_version) + 1;
    let in_sync: Vec<FileserverId> = succeeded
        .iter()
        .filter(|(_, response)| response.checksum == checksum)
        .map(|(fileserver, _)| *fileserver)
        .collect();

    let decision = Adoption {
        repository: id,
        epoch,
        version: row.version,
        next_version_number: version,
        from,
        checksum,
        matching: &in_sync,
        by: recovery.owner,
    };
    if pushes::adopt(recovery.database, &decision).await? {
        return Ok(AdoptionOutcome::Done { checksum, version, in_sync: in_sync.len() });
    }
    rejected("the repository changed concurrently: check it and try again")
}

/// The result of fencing all replicas.
struct FencedReplicas {
    epoch: i64,
    /// Read after the new epoch was written, so no replica can be placed under an older one.
    replicas: Vec<PushReplica>,
    /// The fence response of each readable replica.
    responses: Vec<(FileserverId, Result<FenceResponse, CallError>)>,
}

/// Fences every readable replica with a new epoch, retrying if agents have seen a higher one.
/// Returns `None` if the repository does not exist.
async fn fence(
    recovery: &PushRecovery<'_>,
    id: RepositoryId,
) -> trued_db::Result<Option<FencedReplicas>> {
    let mut round = 1;
    loop {
        let Some(epoch) = pushes::fence_all(recovery.database, id).await? else { return Ok(None) };
        let replicas = pushes::replicas(recovery.database, id).await?;
        let request = &FenceRequest { epoch: epoch - 1 };
        let scope = scope::Epoch { repository: id, epoch };
        let timeout = recovery.timeouts.fence;
        let readable = replicas.iter().filter(|replica| is_live_or_leaving(replica));
        let requests = readable.map(|replica| async move {
            let agent = &replica.endpoint;
            let call = recovery.agents.push_step(calls::Fence, agent, scope, request, timeout);
            (replica.id, call.await)
        });
        let responses = join_all(requests).await;

        let ahead = responses
            .iter()
            .filter(|(_, response)| response.as_ref().is_err_and(is_stale_epoch))
            .filter_map(|(fileserver, _)| endpoint_of(&replicas, *fileserver))
            .collect();
        if round == MAX_ROUNDS || !recovery.sync_push_epoch(id, ahead).await? {
            return Ok(Some(FencedReplicas { epoch, replicas, responses }));
        }
        round += 1;
    }
}
