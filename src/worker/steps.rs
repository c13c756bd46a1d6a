//! The steps: each does the one next safe action of an attempt against agents, and records it.

use super::Worker;
use super::barrier::WriteBarrier;
use super::facts::{Ends, Facts};
use super::outcome::Outcome;
use crate::database::repositories;
use crate::fleet::{Agents, CallError, Watch};
use crate::model::attempt::{Attempt, Step};
use crate::model::grant::End;
use crate::model::id::{FileserverId, RepositoryId};
use crate::model::wire::{ChecksumAnswer, ChecksumRequest, Progress};
use std::time::Duration;

mod catch_up;
mod compare;
mod moving;
mod purge;
mod remove;
mod repack;
mod replicate;
mod resume;
mod resync;
mod salvage;
mod scrub;
mod settle;
mod verify;

pub(super) use purge::purge;
pub(super) use settle::settle;

/// How often it is said that a checksum is waited for.
const SAID: Duration = Duration::from_secs(1);

/// What a step is given besides its facts.
pub(super) struct Task<'a> {
    /// The repository.
    pub(super) repository: RepositoryId,
    /// Database, agents, settings.
    pub(super) worker: &'a Worker,
    /// The attempt.
    pub(super) attempt: &'a Attempt,
    /// Who is called.
    pub(super) ends: &'a Ends,
    /// The bounds of long calls.
    pub(super) watch: &'a Watch,
    /// Delays pushes while a checksum is compared and recorded.
    pub(super) barrier: &'a WriteBarrier,
}

/// What a step came to; the error is the ending that it has instead of its own.
pub(super) type Done = Result<Outcome, Outcome>;

/// Does the attempt's step.
pub(super) async fn perform(task: &Task<'_>, facts: Facts) -> Done {
    match task.attempt.plan.step {
        Step::Resync if task.ends.source.is_none() => salvage::salvage(task, facts).await,
        Step::Resync => resync::resync(task, facts).await,
        Step::Replicate => replicate::replicate(task, facts).await,
        Step::Move => moving::move_away(task, facts).await,
        Step::Verify => verify::verify(task, facts).await,
        Step::Scrub => scrub::scrub(task, facts).await,
        Step::Repack => repack::repack(task, facts).await,
        Step::Resume => resume::resume(task, facts).await,
        Step::Remove => remove::remove(task, facts).await,
        Step::Purge => purge::purge(task.worker, task.attempt, task.watch, task.barrier).await,
        Step::Settle | Step::Exec => Err(Outcome::Stale("it is done to no single replica".into())),
    }
}

impl Task<'_> {
    fn agents(&self) -> &Agents {
        &self.worker.agents
    }

    /// What is true now; none: there is no such repository any more.
    async fn facts(&self) -> crate::database::Result<Option<Facts>> {
        Facts::read(&self.worker.database, self.repository, self.attempt).await
    }

    /// Reads the facts again. The attempt is stale if the repository was removed.
    async fn current_facts(&self) -> Result<Facts, Outcome> {
        let facts = self.facts().await?.filter(|facts| facts.repository.removed_at.is_none());
        facts.ok_or_else(|| Outcome::Stale("the repository was removed".into()))
    }

    /// Raises the write barrier after a push invalidated try number `round`. The barrier is
    /// released by [`Self::resume_pushes`] or when the attempt ends.
    async fn pause_pushes(&self, round: u32) -> Result<(), Outcome> {
        let phase = format!("retrying after a concurrent push (try {round})");
        self.watch.progress.send_replace(Some(Progress { phase, bytes: 0, total: 0 }));
        if !self.barrier.raise(&self.worker.database, self.repository, self.epoch()).await? {
            tokio::time::sleep(self.worker.chance.around(Duration::from_millis(100))).await;
        }
        Ok(())
    }

    /// Releases the write barrier. Call this before work that may take long.
    async fn resume_pushes(&self) {
        self.barrier.release(&self.worker.database).await;
    }

    fn repository(&self) -> RepositoryId {
        self.repository
    }

    /// The fileserver that is changed or looked at.
    fn here(&self) -> FileserverId {
        self.ends.here
    }

    fn epoch(&self) -> i64 {
        self.attempt.epoch
    }

    /// The far end of a copy. Plans without one never get here.
    fn source(&self) -> Result<&End, Outcome> {
        self.ends.source.as_ref().ok_or_else(|| Outcome::Stale("the plan names no source".into()))
    }

    /// An error of a call that copies.
    fn failed_copy(&self, error: CallError) -> Outcome {
        Outcome::of_call(error, self.attempt.plan.source_id)
    }

    /// Takes one checksum behind the fence of the last closed push, within the configured time. Its agent is silent
    /// meanwhile, which is no standing still.
    async fn checksum(&self, to: &End, push_epoch: i64) -> Result<ChecksumAnswer, CallError> {
        let after = self.worker.settings.checksum;
        let ask = ChecksumRequest { fence: Some(push_epoch) };
        let answer = tokio::time::timeout(after, self.agents().checksum(to, self.repository(), &ask));
        tokio::pin!(answer);
        let mut waited = Duration::ZERO;
        loop {
            match tokio::time::timeout(SAID, &mut answer).await {
                Ok(Ok(answer)) => return answer,
                Ok(Err(_)) => return Err(CallError::TimedOut { fileserver: to.name.clone(), after }),
                Err(_) => waited += SAID,
            }
            let phase = format!("waiting for the checksum of {} ({} s)", to.name, waited.as_secs());
            self.watch.progress.send_replace(Some(Progress { phase, bytes: 0, total: 0 }));
        }
    }

    /// The name that stands beside the destination's copy, as its agent says; none: nothing that can be read is there, or
    /// one that the repository once had. Numbers may have been given twice after the database went back: then the copy is
    /// another repository's.
    async fn name_there(&self) -> Result<Option<String>, Outcome> {
        let (to, id) = (&self.ends.destination, self.repository());
        let page = self.agents().contents(to, RepositoryId(id.0 - 1), 1).await;
        let page = page.map_err(|error| Outcome::of_call(error, None))?;
        let held = page.held.into_iter().find(|held| held.repository == id);
        let Some(identity) = held.and_then(|held| held.identity) else { return Ok(None) };
        let is_old = repositories::was_called(&self.worker.database, id, &identity.name).await?;
        Ok(Some(identity.name).filter(|_| !is_old))
    }

    /// Makes sure, now and at its agent, that the source has what SQL holds definitive: what
    /// the plan took for good may have been damaged since. A push meanwhile says nothing against it: it is asked again. Where
    /// pushes come in between each time the attempt is done without effect: only such are counted towards the write lock,
    /// which a repository needs that is pushed to more often than its checksum can be taken. Returns what is true by then.
    ///
    /// # Errors
    /// With the ending that the attempt has instead.
    async fn vouch_for_source(&self, facts: &Facts) -> Result<Facts, Outcome> {
        let mut facts = facts.clone();
        for round in 1..=self.worker.settings.rounds {
            if self.is_good_source(&facts).await? {
                self.resume_pushes().await;
                return Ok(facts);
            }
            self.pause_pushes(round).await?;
            let now = self.facts().await?;
            facts = now.ok_or_else(|| Outcome::Stale("there is no such repository any more".into()))?;
            // The source may have missed that push: then it is none any more, and not to blame.
            facts.ends(&self.attempt.plan)?;
        }
        let message = "pushes came in between each time its source was looked at";
        if self.attempt.plan.step == Step::Move {
            // Nobody needs that copy: it is forgotten, and no push is stopped for it.
            return Err(Outcome::failed(message));
        }
        Err(Outcome::Succeeded { message: format!("{message}; the next evaluation looks again"), bytes: 0 })
    }

    /// `false`: something is pushed just now, and nobody can tell.
    async fn is_good_source(&self, facts: &Facts) -> Result<bool, Outcome> {
        let blame = self.attempt.plan.source_id;
        match self.checksum(self.source()?, facts.fence).await {
            Ok(answer) if Some(answer.checksum) == facts.repository.checksum => Ok(true),
            Ok(_) => {
                if facts.moved(&self.worker.database).await? {
                    return Ok(false);
                }
                let message = format!("{} no longer has the definitive checksum", self.source()?.name);
                Err(Outcome::BadSource { message, blame })
            }
            Err(CallError::Refused(refusal)) if copy_is_bad(refusal.code) => {
                Err(Outcome::BadSource { message: format!("the source: {}", refusal.message), blame })
            }
            Err(error) => Err(Outcome::of_call(error, blame)),
        }
    }
}

/// Whether a refusal says that the copy there is damaged or gone.
fn copy_is_bad(code: crate::model::wire::RefusalCode) -> bool {
    use crate::model::wire::RefusalCode::{Damaged, NotFound};
    matches!(code, Damaged | NotFound)
}
