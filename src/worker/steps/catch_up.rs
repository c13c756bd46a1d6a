//! Catch-up: applies the pushes that were committed while a replica was being copied.
//!
//! Incremental passes run alongside pushes for as long as they keep getting shorter. The final
//! pass runs under the write barrier, which stays raised until the caller has recorded the result.

use super::{Task, resync};
use crate::model::wire::CopyAnswer;
use crate::worker::facts::Facts;
use crate::worker::outcome::Outcome;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of passes before the barrier is raised.
const MAX_PASSES: usize = 8;
/// A pass this short is acceptable as a delay for pushes.
const SHORT_PASS: Duration = Duration::from_secs(1);

/// Brings the destination from the state in `copied` to the current version and updates `copied`.
/// `round` counts the caller's tries from 1. Returns the facts to compare the destination with.
pub(super) async fn catch_up(task: &Task<'_>, copied: &mut CopyAnswer, round: u32) -> Result<Facts, Outcome> {
    let mut facts = task.current_facts().await?;
    // In later rounds the caller has raised the barrier already.
    if round == 1 {
        let mut previous = Duration::MAX;
        for _ in 0..MAX_PASSES {
            if !needs_pass(task, &facts, copied) {
                return Ok(facts);
            }
            let started = Instant::now();
            pass(task, &facts, copied).await?;
            let elapsed = started.elapsed();
            if elapsed < SHORT_PASS || elapsed > previous / 4 * 3 {
                break;
            }
            previous = elapsed;
            facts = task.current_facts().await?;
        }
        task.pause_pushes(round).await?;
        facts = task.current_facts().await?;
    }
    if needs_pass(task, &facts, copied) {
        pass(task, &facts, copied).await?;
    }
    Ok(facts)
}

/// An in-sync destination takes part in pushes and must not be overwritten. If the source is no
/// longer usable, the progress so far is recorded and the next attempt chooses another source.
fn needs_pass(task: &Task<'_>, facts: &Facts, copied: &CopyAnswer) -> bool {
    Some(copied.checksum) != facts.repository.checksum
        && facts.replica(task.here()).is_some_and(|replica| !replica.in_sync)
        && facts.ends(&task.attempt.plan).is_ok_and(|ends| ends.source.is_some())
}

async fn pass(task: &Task<'_>, facts: &Facts, copied: &mut CopyAnswer) -> Result<(), Outcome> {
    let mut request = resync::request(task, facts, false);
    request.incremental = true;
    let (to, source) = (&task.ends.destination, task.source()?);
    let answer =
        task.agents().resync(to, source, task.repository(), task.epoch(), &request, task.watch).await;
    let answer = answer.map_err(|error| task.failed_copy(error))?;
    copied.checksum = answer.checksum;
    copied.bytes = answer.bytes;
    copied.moved += answer.moved;
    Ok(())
}
