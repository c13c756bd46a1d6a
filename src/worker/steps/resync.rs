//! Resync: bring an existing replica to the definitive references, objects included.
//!
//! A replica that cannot be updated in place is rebuilt from a verified source and quarantined.

use super::compare::compare_all;
use super::scrub::{deep, written};
use super::{Done, Task};
use crate::database::tidying;
use crate::fleet::CallError;
use crate::model::wire::{ChecksumRequest, CopyAnswer, RefusalCode, ResyncRequest};
use crate::worker::facts::Facts;
use crate::worker::lease::size;
use crate::worker::outcome::{Outcome, refused};

pub(super) async fn resync(task: &Task<'_>, facts: Facts) -> Done {
    let mut answer = bring(task, &facts).await?;
    let equal = compare_all(task, &mut answer).await?;
    let mut message = answer.message;
    if !equal {
        message.push_str("; it does not have the definitive checksum yet, the next evaluation looks again");
    }
    Ok(Outcome::Succeeded { message: with_size(message, answer.moved), bytes: answer.moved })
}

/// Updates the destination from the source. Rebuilds it if it is known to be corrupt, or if the update fails again after
/// the source has passed verification. The agent never rebuilds a replica that is ahead of the database.
pub(super) async fn bring(task: &Task<'_>, facts: &Facts) -> Result<CopyAnswer, Outcome> {
    let facts = task.vouch_for_source(facts).await?;
    let is_corrupt = facts.replica(task.here()).is_some_and(|replica| replica.damage.is_some());
    if !is_corrupt && let Some(response) = try_in_place(task, &facts).await? {
        return Ok(response);
    }
    let facts = verify_source(task, &facts, Depth::Quick).await?;
    if !is_corrupt && let Some(response) = try_in_place(task, &facts).await? {
        return Ok(response);
    }
    rebuild(task, &facts).await
}

/// Returns `None` if the resync failed in a way that a fault in either replica could explain.
async fn try_in_place(task: &Task<'_>, facts: &Facts) -> Result<Option<CopyAnswer>, Outcome> {
    use RefusalCode::{Damaged, Failed, NotFound, SourceFailed};
    match call(task, facts, false).await {
        Ok(response) => Ok(Some(response)),
        Err(error) if matches!(refused(&error), Some(Damaged | NotFound | SourceFailed | Failed)) => {
            tracing::warn!(%error, "resync in place failed");
            Ok(None)
        }
        Err(error) => Err(diagnose(task, facts, error).await),
    }
}

/// Replaces the destination with a full copy of the source. The agent quarantines the old replica.
async fn rebuild(task: &Task<'_>, facts: &Facts) -> Result<CopyAnswer, Outcome> {
    let response = match call(task, facts, true).await {
        Ok(response) => response,
        Err(error) => return Err(diagnose(task, facts, error).await),
    };
    written(tidying::rebuilt(&task.worker.database, task.repository(), task.here(), task.epoch()).await?)?;
    Ok(response)
}

/// Maps a failed transfer to an outcome. The source is blamed only if its own verification fails: the network or the
/// destination's disk can also corrupt data.
async fn diagnose(task: &Task<'_>, facts: &Facts, error: CallError) -> Outcome {
    let depth = match refused(&error) {
        Some(RefusalCode::SourceDamaged) => Depth::Full,
        Some(RefusalCode::SourceFailed) => Depth::Quick,
        _ => return Outcome::of_call(error, None),
    };
    match verify_source(task, facts, depth).await {
        Ok(_) => {
            Outcome::failed(format!("the transfer failed although the source passed verification: {error}"))
        }
        Err(outcome) => outcome,
    }
}

/// How thoroughly a source is verified.
#[derive(Clone, Copy)]
enum Depth {
    /// Refs, tips and pack trailers. The agent upgrades this to a scrub if a read of the replica has failed.
    Quick,
    /// Every object.
    Full,
}

async fn call(task: &Task<'_>, facts: &Facts, rebuild: bool) -> Result<CopyAnswer, CallError> {
    let Some(source) = &task.ends.source else { return Err(CallError::Cancelled) };
    let ask = request(task, facts, rebuild);
    let to = &task.ends.destination;
    task.agents().resync(to, source, task.repository(), task.epoch(), &ask, task.watch).await
}

/// Verifies the source's disk before a copy is set aside in its favour. Damage to its objects is written down for it:
/// it is no source any more, and made anew itself. It may take long, and pushes go on meanwhile: returns what is true
/// afterwards.
async fn verify_source(task: &Task<'_>, facts: &Facts, depth: Depth) -> Result<Facts, Outcome> {
    let (source, blame) = (task.source()?, task.attempt.plan.source_id);
    // The agent rejects a fence older than its own, and pushes may have advanced it during the transfer.
    let fence = task.facts().await?.map_or(facts.fence, |now| now.fence);
    let (id, request) = (task.repository(), ChecksumRequest { fence: Some(fence) });
    let seen = match depth {
        Depth::Quick => task.agents().verify(source, id, task.epoch(), &request, task.watch).await,
        Depth::Full => task.agents().scrub(source, id, task.epoch(), &request, task.watch).await,
    };
    let seen = seen.map_err(|error| Outcome::of_call(error, blame))?;
    if let Some(at) = blame {
        deep(task, at, &seen).await?;
    }
    if let Some(problem) = seen.problem {
        return Err(Outcome::BadSource { message: format!("the source {}: {problem}", source.name), blame });
    }
    let now =
        task.facts().await?.ok_or_else(|| Outcome::Stale("there is no such repository any more".into()))?;
    now.ends(&task.attempt.plan)?;
    if seen.checksum.is_none() || seen.checksum != now.repository.checksum {
        return task.vouch_for_source(&now).await;
    }
    Ok(now)
}

/// Builds the request for a full resync at the version in `facts`.
pub(super) fn request(task: &Task<'_>, facts: &Facts, rebuild: bool) -> ResyncRequest {
    ResyncRequest {
        identity: facts.identity(),
        fence: Some(facts.fence),
        bytes_per_second: task.attempt.plan.bytes_per_second,
        rebuild,
        incremental: false,
    }
}

/// A message with how much was moved, where something was.
pub(super) fn with_size(message: String, moved: i64) -> String {
    if moved > 0 { format!("{message} ({})", size(moved)) } else { message }
}
