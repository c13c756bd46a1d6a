//! All replicas' checksums as one act: the only way in which a repaired copy becomes in sync.
//!
//! The repository's version is read, every reachable replica's checksum is taken behind the
//! fence of the last closed push, and all are written in one transaction that demands that
//! version. If a push intervenes, the comparison is repeated under the write barrier. If the
//! barrier expires too, the attempt ends without effect and counts towards the write lock.

use super::catch_up::catch_up;
use super::{Task, copy_is_bad};
use crate::database::inventory;
use crate::database::replicas::{Recorded, Taken, record};
use crate::fleet::CallError;
use crate::model::fleet::{Health, Replica, ReplicaState};
use crate::model::grant::End;
use crate::model::id::FileserverId;
use crate::model::wire::{ChecksumAnswer, CopyAnswer};
use crate::worker::facts::Facts;
use crate::worker::outcome::Outcome;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::Duration;

/// Extra time that the other replicas get after the destination has responded.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(2);

/// What an agent said of one replica.
type Answer = (FileserverId, Result<ChecksumAnswer, CallError>);

/// Whether the destination came out equal to what is definitive, and that could be written.
pub(super) async fn compare_all(task: &Task<'_>, brought: &mut CopyAnswer) -> Result<bool, Outcome> {
    for round in 1..=task.worker.settings.rounds {
        let facts = catch_up(task, brought, round).await?;
        let answers = ask_all(task, &facts).await;
        let taken = taken(task, &facts, answers, brought).await?;
        let version = facts.repository.version;
        match record(&task.worker.database, task.repository(), version, task.epoch(), &taken).await? {
            Recorded::Written => {
                let here = taken.iter().find(|one| one.fileserver_id == task.here());
                return Ok(here.is_some_and(|one| one.checksum == facts.repository.checksum));
            }
            Recorded::OldEpoch => return Err(Outcome::NotOurs("a newer attempt has the repository".into())),
            Recorded::Moved => task.pause_pushes(round).await?,
        }
    }
    Ok(false)
}

/// Asks every replica that reads, and the destination whatever it is.
async fn ask_all(task: &Task<'_>, facts: &Facts) -> Vec<Answer> {
    let asks = facts.replicas.iter().filter_map(|replica| {
        let end = askable(facts, replica)?;
        Some(async move { (replica.fileserver_id, task.checksum(&end, facts.fence).await) })
    });
    let mut pending: FuturesUnordered<_> = asks.collect();
    let mut answers: Vec<Answer> = Vec::new();
    while answers.iter().all(|(id, _)| *id != task.here())
        && let Some(answer) = pending.next().await
    {
        answers.push(answer);
    }
    // Pushes may be waiting at the barrier, so a hung sibling must not delay the result.
    answers.extend(pending.take_until(tokio::time::sleep(SIBLING_TIMEOUT)).collect::<Vec<_>>().await);
    answers
}

fn askable(facts: &Facts, replica: &Replica) -> Option<End> {
    let fileserver = facts.fileservers.get(&replica.fileserver_id)?;
    let reads = matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving);
    let there = fileserver.health != Health::Offline && fileserver.empty_since.is_none();
    (reads && there).then(|| End { name: fileserver.name.clone(), url: fileserver.url.clone() })
}

/// What is to be written. The destination's answer is judged; of its siblings only what was
/// really seen is written, and one that could not show a checksum is flagged, to be verified.
async fn taken(
    task: &Task<'_>,
    facts: &Facts,
    answers: Vec<Answer>,
    brought: &CopyAnswer,
) -> Result<Vec<Taken>, Outcome> {
    let answered = if brought.rebuilt { brought.generation } else { 0 };
    let mut taken = Vec::with_capacity(answers.len());
    for (fileserver_id, answer) in answers {
        let here = fileserver_id == task.here();
        let checksum = match answer {
            Ok(answer) if answer.journal_version > facts.repository.version => {
                if facts.moved(&task.worker.database).await? {
                    // Nothing is written: somebody pushes.
                    continue;
                }
                return Err(history_lost(facts, fileserver_id, answer.journal_version));
            }
            // Matching refs say nothing about objects. Only its own resync may return a sibling to service.
            Ok(_) if !here && facts.replica(fileserver_id).is_some_and(|replica| !replica.in_sync) => {
                continue;
            }
            Ok(answer) => Some(answer.checksum),
            Err(CallError::Refused(refusal)) if copy_is_bad(refusal.code) => {
                if !here {
                    inventory::doubt(&task.worker.database, task.repository(), fileserver_id).await?;
                    continue;
                }
                None
            }
            Err(error) if here => return Err(Outcome::of_call(error, None)),
            Err(_) => continue,
        };
        taken.push(Taken {
            fileserver_id,
            checksum,
            bytes: here.then_some(brought.bytes),
            packs_loose: None,
            // A copy that was just brought to its source counts as looked at. Where it was made anew, that answers
            // what its inventory had flagged; what it flags from then on stays.
            verified_generation: (here && checksum.is_some()).then_some(answered),
        });
    }
    Ok(taken)
}

/// A copy that journalled a version above the one that was read: a push is being ended, or the database went back.
pub(super) async fn ahead(task: &Task<'_>, facts: &Facts, at: FileserverId, journal: i64) -> Outcome {
    match facts.moved(&task.worker.database).await {
        Ok(true) => Outcome::ConcurrentPush,
        Ok(false) => history_lost(facts, at, journal),
        Err(error) => error.into(),
    }
}

/// Whether a replica's `journal` version shows a push that is newer than `facts`. Fails the attempt
/// if no push explains the difference.
pub(super) async fn is_outdated(
    task: &Task<'_>,
    facts: &Facts,
    at: FileserverId,
    journal: i64,
) -> Result<bool, Outcome> {
    if journal <= facts.repository.version {
        return Ok(false);
    }
    match ahead(task, facts, at, journal).await {
        Outcome::ConcurrentPush => Ok(true),
        other => Err(other),
    }
}

/// A copy that journalled a version above SQL's: the database went back, a person decides.
fn history_lost(facts: &Facts, at: FileserverId, journal: i64) -> Outcome {
    let (name, version) = (facts.name(at), facts.repository.version);
    Outcome::failed(format!(
        "{name} has committed version {journal}, the database knows {version}: it went back in time, nothing is overwritten"
    ))
}
