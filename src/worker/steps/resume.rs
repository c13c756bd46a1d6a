//! Resume: finish or undo what was begun and is worked on by nobody.
//!
//! A removal is finished, or taken back where its copy is needed by now. A copy that stands whole on its disk with the
//! definitive checksum, its objects too, becomes a replica; of any other the row is forgotten, and what lies on the disk
//! is then an untracked copy, or staging that its agent clears.

use super::{Done, Task, copy_is_bad, remove, replicate, verify};
use crate::database::replicas::abandon_copy;
use crate::fleet::CallError;
use crate::model::fleet::ReplicaState;
use crate::worker::facts::Facts;
use crate::worker::outcome::Outcome;

pub(super) async fn resume(task: &Task<'_>, facts: Facts) -> Done {
    let here = task.here();
    match facts.replica(here).map(|replica| replica.state) {
        Some(ReplicaState::Creating) => creating(task, &facts).await,
        Some(ReplicaState::Removing) => remove::finish(task, &facts).await,
        _ => Err(Outcome::Stale("nothing is half done there any more".into())),
    }
}

async fn creating(task: &Task<'_>, facts: &Facts) -> Done {
    if is_whole(task, facts).await? {
        let message = if replicate::publish(task, None, None).await? {
            "the copy was whole, and is a replica now"
        } else {
            "the copy was whole; something was pushed meanwhile, the next evaluation looks again"
        };
        return Ok(Outcome::Succeeded { message: message.into(), bytes: 0 });
    }
    let here = task.here();
    super::scrub::written(abandon_copy(&task.worker.database, task.repository(), here, task.epoch()).await?)?;
    Ok(Outcome::Succeeded { message: "the copy was not whole, and is forgotten".into(), bytes: 0 })
}

async fn is_whole(task: &Task<'_>, facts: &Facts) -> Result<bool, Outcome> {
    let seen = match task.checksum(&task.ends.destination, facts.fence).await {
        Ok(seen) => seen,
        Err(CallError::Refused(refusal)) if copy_is_bad(refusal.code) => return Ok(false),
        Err(error) => return Err(Outcome::of_call(error, None)),
    };
    if Some(seen.checksum) != facts.repository.checksum {
        return Ok(false);
    }
    // That is one of references: nobody has looked at the objects yet.
    Ok(verify::look(task, facts).await?.problem.is_none())
}
