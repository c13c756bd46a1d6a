//! Salvage: a resync without a healthy source. The destination merges the valid objects of all reachable replicas.
//!
//! Ordinary resyncs then rebuild the other replicas from the result.

use super::compare::ahead;
use super::resync::with_size;
use super::scrub::written;
use super::verify::verify;
use super::{Done, Task};
use crate::database::tidying;
use crate::fleet::CallError;
use crate::model::grant::End;
use crate::model::wire::{RefusalCode, SalvageRequest};
use crate::worker::facts::{Facts, reachable};
use crate::worker::outcome::Outcome;

pub(super) async fn salvage(task: &Task<'_>, facts: Facts) -> Done {
    let has_source = facts.replicas.iter().any(|replica| facts.is_definitive(replica.fileserver_id));
    let Some(checksum) = facts.repository.checksum.filter(|_| !has_source) else {
        return Err(Outcome::Stale("the repository no longer needs to be salvaged".into()));
    };
    let (id, to) = (task.repository(), &task.ends.destination);
    let sources = sources(task, &facts).await?;
    let request = SalvageRequest {
        identity: facts.identity(),
        checksum,
        fence: facts.fence,
        bytes_per_second: task.attempt.plan.bytes_per_second,
        source_grants: sources
            .iter()
            .map(|from| task.agents().source_grant(to, from, id, task.epoch()))
            .collect(),
    };
    let response = match task.agents().salvage(to, task.epoch(), &request, task.watch).await {
        Err(CallError::Refused(error)) if error.code == RefusalCode::Damaged => {
            return Err(Outcome::failed(format!(
                "unrecoverable here: salvage from {} of {} replicas failed and changed nothing: {}; \
                 bring offline fileservers back or restore a backup",
                sources.len() + 1,
                facts.replicas.len(),
                error.message
            )));
        }
        result => result.map_err(|error| Outcome::of_call(error, None))?,
    };
    written(tidying::rebuilt(&task.worker.database, id, task.here(), task.epoch()).await?)?;
    verify(task, facts).await?;
    Ok(Outcome::Succeeded { message: with_size(response.message, response.moved), bytes: response.moved })
}

/// Returns the other reachable replicas. Fails if one is ahead of the database, whose checksum is then out of date.
async fn sources(task: &Task<'_>, facts: &Facts) -> Result<Vec<End>, Outcome> {
    let mut sources = Vec::new();
    for replica in &facts.replicas {
        let id = replica.fileserver_id;
        let Ok(source) = reachable(facts.fileservers.get(&id), id) else { continue };
        if id == task.here() {
            continue;
        }
        if let Ok(response) = task.checksum(&source, facts.fence).await
            && response.journal_version > facts.repository.version
        {
            return Err(ahead(task, facts, id, response.journal_version).await);
        }
        sources.push(source);
    }
    Ok(sources)
}
