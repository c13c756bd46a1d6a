//! Purge: unlink a copy for good.
//!
//! Nothing brings back what is unlinked, so the copies that make this one spare are asked
//! themselves first. What may go is decided in SQL, under the repository's lock and this attempt's
//! epoch; the agent unlinks; the outcome is written. It may be done again at any point: unlinking
//! what is gone is no error. It needs no row of its repository: a tombstone is enough.

use super::remove::{is_trusted, vouching, vouching_among};
use super::{Done, Task};
use crate::database::fileservers;
use crate::database::purges::{self, Begun, Purge};
use crate::database::replicas::Recorded;
use crate::fleet::Watch;
use crate::model::attempt::Attempt;
use crate::model::fleet::{Replica, ReplicaState};
use crate::model::grant::End;
use crate::model::id::FileserverId;
use crate::model::wire::{PurgeRequest, Purged};
use crate::worker::Worker;
use crate::worker::barrier::WriteBarrier;
use crate::worker::facts::{Ends, Facts, reachable};
use crate::worker::lease::size;
use crate::worker::outcome::Outcome;

pub(in crate::worker) async fn purge(
    worker: &Worker,
    attempt: &Attempt,
    watch: &Watch,
    barrier: &WriteBarrier,
) -> Done {
    let plan = &attempt.plan;
    let (Some(repository), Some(here)) = (plan.repository_id, plan.destination_id) else {
        return Err(Outcome::Stale("the plan names no copy".into()));
    };
    let to = reachable(fileservers::by_ids(&worker.database, &[here]).await?.first(), here)?;
    let ends = Ends { here, destination: to.clone(), source: None };
    let task = Task { worker, repository, attempt, ends: &ends, watch, barrier };
    let (vouching, name) = asked(&task).await?;
    let (epoch, path, name) = (attempt.epoch, plan.path.as_deref(), name.as_deref());
    let purge = Purge { repository, fileserver: here, epoch, path, name };
    let version = match purges::begin(&worker.database, purge, &vouching).await? {
        Begun::Go(version) => version,
        Begun::Gone => return Err(Outcome::Stale("there is nothing to purge any more".into())),
        Begun::Kept(why) => return Err(Outcome::Stale(why)),
        // The goal cannot see it, and returns the copy each time: its attempts back off.
        Begun::Doubtful(why) => return Err(Outcome::failed(why)),
        Begun::OldEpoch => return Err(Outcome::NotOurs("a newer attempt has the repository".into())),
    };
    task.resume_pushes().await;
    let what = match &plan.path {
        Some(path) => Purged::Quarantined { path: path.clone() },
        None => Purged::Place { reason: format!("purged for goal {}", attempt.goal) },
    };
    let ask = PurgeRequest { what, version };
    let answer = worker.agents.purge(&to, repository, attempt.epoch, &ask, watch).await;
    let answer = answer.map_err(|error| Outcome::of_call(error, None))?;
    match purges::finish(&worker.database, purge).await? {
        Recorded::Written => {}
        _ => return Err(Outcome::NotOurs("a newer attempt has the repository".into())),
    }
    let message = if answer.existed {
        format!("unlinked, {} given free", size(answer.bytes))
    } else {
        "it was gone already".to_owned()
    };
    Ok(Outcome::Succeeded { message, bytes: 0 })
}

/// The copies of its repository that make it spare, asked now; and of a copy that no row knows the name beside it.
async fn asked(task: &Task<'_>) -> Result<(Vec<FileserverId>, Option<String>), Outcome> {
    let is_quarantined = task.attempt.plan.path.is_some();
    let vouching = match task.facts().await? {
        Some(facts) if facts.repository.removed_at.is_some() => return Ok((Vec::new(), None)),
        Some(facts) if is_quarantined => vouching_among(task, &facts, readable(&facts)).await?,
        Some(facts) => vouching(task, &facts, task.here()).await?,
        None => Vec::new(),
    };
    let name = if is_quarantined { None } else { task.name_there().await? };
    Ok((vouching, name))
}

/// What SQL takes for good and can be asked, also what was made anew where the one in quarantine had stood.
fn readable(facts: &Facts) -> Vec<(FileserverId, End)> {
    let is_good = |replica: &&Replica| {
        is_trusted(replica) && matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving)
    };
    let ends = facts.replicas.iter().filter(is_good).filter_map(|replica| {
        let id = replica.fileserver_id;
        Some((id, reachable(facts.fileservers.get(&id), id).ok()?))
    });
    ends.collect()
}
