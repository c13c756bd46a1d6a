//! Replicate: make one more replica.
//!
//! Its row is there from the first byte on, in state creating: it never reads, votes or
//! counts before it is whole and its checksum was taken at the repository's version; where
//! the attempt fails, its conclusion forgets that row. A copy that an attempt before this one left is not made twice: it
//! is brought to the source, which looks at its objects too.
//!
//! A plan without a source copies nothing: a copy that was to leave is needed again, and stays.

use super::catch_up::catch_up;
use super::compare::ahead;
use super::resync::{bring, with_size};
use super::{Done, Task};
use crate::database::replicas::{Recorded, Taken, abandon_copy, begin_copy, finish_move, stay};
use crate::database::tidying::copied_from;
use crate::model::fleet::ReplicaState;
use crate::model::id::FileserverId;
use crate::model::wire::{CopyAnswer, RefusalCode, ReplicateRequest};
use crate::worker::facts::Facts;
use crate::worker::outcome::{Outcome, refused};

pub(super) async fn replicate(task: &Task<'_>, facts: Facts) -> Done {
    if task.attempt.plan.source_id.is_none() {
        return keep(task, &facts).await;
    }
    make(task, &facts, None).await
}

/// Takes a copy back that was to leave. It reads, votes and is compared with each push as before: only SQL changes.
async fn keep(task: &Task<'_>, facts: &Facts) -> Done {
    let (db, id, here) = (&task.worker.database, task.repository(), task.here());
    for round in 1..=task.worker.settings.rounds {
        match stay(db, id, here, task.epoch()).await? {
            Recorded::Written => {
                let name = facts.name(here);
                let message = format!("the copy on {name} was to leave and is needed again: it stays");
                return Ok(Outcome::Succeeded { message, bytes: 0 });
            }
            Recorded::OldEpoch => return Err(Outcome::NotOurs("a newer attempt has the repository".into())),
            Recorded::Moved => {}
        }
        // A push is open, which ends, or it is no such copy any more.
        let now = task.facts().await?;
        let now = now.ok_or_else(|| Outcome::Stale("there is no such repository any more".into()))?;
        now.ends(&task.attempt.plan)?;
        task.pause_pushes(round).await?;
    }
    let message = "a push was open each time the copy was to be kept; the next evaluation looks again".into();
    Ok(Outcome::Succeeded { message, bytes: 0 })
}

/// Makes one more replica; `leaves`: the one that no longer counts as soon as this one does.
pub(super) async fn make(task: &Task<'_>, facts: &Facts, leaves: Option<FileserverId>) -> Done {
    forget_leftovers(task, facts).await?;
    let here = task.here();
    let begun = begin_copy(&task.worker.database, task.repository(), here, task.epoch()).await?;
    written(begun, "the repository was removed")?;
    if let Some(source) = task.attempt.plan.source_id {
        copied_from(&task.worker.database, task.repository(), here, source).await?;
    }
    let mut answer = copy(task, facts).await?;
    let equal = publish(task, Some(&mut answer), leaves).await?;
    let mut message = answer.message;
    if !equal {
        message.push_str("; something was pushed meanwhile, the next evaluation looks again");
    }
    Ok(Outcome::Succeeded { message: with_size(message, answer.moved), bytes: answer.moved })
}

/// Only one attempt works on a repository at a time, and that is this one: a half-made copy
/// elsewhere is what a lost attempt left behind.
async fn forget_leftovers(task: &Task<'_>, facts: &Facts) -> Result<(), Outcome> {
    let here = task.here();
    let left = facts.replicas.iter().filter(|replica| replica.state == ReplicaState::Creating);
    for replica in left.filter(|replica| replica.fileserver_id != here) {
        let at = replica.fileserver_id;
        abandon_copy(&task.worker.database, task.repository(), at, task.epoch()).await?;
        tracing::info!(fileserver.name = facts.name(at), "a half-made copy of a lost attempt is forgotten");
    }
    Ok(())
}

async fn copy(task: &Task<'_>, facts: &Facts) -> Result<CopyAnswer, Outcome> {
    let facts = &task.vouch_for_source(facts).await?;
    let ask =
        ReplicateRequest { identity: facts.identity(), bytes_per_second: task.attempt.plan.bytes_per_second };
    let to = &task.ends.destination;
    let copied =
        task.agents().replicate(to, task.source()?, task.repository(), task.epoch(), &ask, task.watch).await;
    match copied {
        Err(error) if refused(&error) == Some(RefusalCode::Exists) => adopt(task, facts).await,
        other => other.map_err(|error| task.failed_copy(error)),
    }
}

/// Takes over a copy that stands there already. Its checksum is one of references: whether the objects are there is seen
/// when it is brought.
async fn adopt(task: &Task<'_>, facts: &Facts) -> Result<CopyAnswer, Outcome> {
    if let Some(name) = task.name_there().await?.filter(|name| *name != facts.repository.name) {
        let (here, id) = (facts.name(task.here()), task.repository());
        return Err(Outcome::failed(format!(
            "{here} has a copy with the number {id} that says it is {name}: nothing is overwritten, a person decides"
        )));
    }
    let mut answer = bring(task, facts).await?;
    answer.message = format!("the copy of an earlier attempt was brought up to date: {}", answer.message);
    Ok(answer)
}

/// Makes the new replica live and returns whether it is in sync. `copied` is the result of this
/// attempt's transfer, if it made one; the replica then catches up first. If pushes invalidate
/// every try, the replica stays in state `creating` and the next attempt continues with it.
pub(super) async fn publish(
    task: &Task<'_>,
    mut copied: Option<&mut CopyAnswer>,
    leaves: Option<FileserverId>,
) -> Result<bool, Outcome> {
    let here = task.here();
    for round in 1..=task.worker.settings.rounds {
        let facts = match copied.as_deref_mut() {
            Some(copied) => catch_up(task, copied, round).await?,
            None => task.current_facts().await?,
        };
        let bytes = copied.as_ref().map_or(facts.repository.bytes, |copied| copied.bytes);
        let seen = task.checksum(&task.ends.destination, facts.fence).await;
        let seen = seen.map_err(|error| Outcome::of_call(error, None))?;
        if seen.journal_version > facts.repository.version {
            return Err(ahead(task, &facts, here, seen.journal_version).await);
        }
        let taken = Taken {
            fileserver_id: here,
            checksum: Some(seen.checksum),
            bytes: Some(bytes),
            packs_loose: None,
            verified_generation: Some(0),
        };
        let version = facts.repository.version;
        let done =
            finish_move(&task.worker.database, task.repository(), version, task.epoch(), &taken, leaves)
                .await?;
        match done {
            Recorded::Written => return Ok(Some(seen.checksum) == facts.repository.checksum),
            Recorded::OldEpoch => return Err(Outcome::NotOurs("a newer attempt has the repository".into())),
            Recorded::Moved => task.pause_pushes(round).await?,
        }
    }
    if leaves.is_some() {
        // Nobody needs that copy: it is forgotten, and another repository is moved.
        return Err(Outcome::failed("pushes came in between each time the copy was to be published"));
    }
    Ok(false)
}

fn written(recorded: Recorded, moved: &str) -> Result<(), Outcome> {
    match recorded {
        Recorded::Written => Ok(()),
        Recorded::Moved => Err(Outcome::Stale(moved.into())),
        Recorded::OldEpoch => Err(Outcome::NotOurs("a newer attempt has the repository".into())),
    }
}
