//! Pushes on their way through this agent: announced, streamed, ready, prepared, ended; and who may end them.
//!
//! Each one is bounded in age, and all are bounded in number. A prepared one has a task of its own that holds the
//! right to push and ends the change whatever happens to its caller: by a verdict, by a fence, by a newer push, by
//! this machine's own clock, or because the agent stops. Nothing here survives the agent: what it left is mended at
//! its next start.

mod ended;
mod sessions;

use super::content::{self, Prepared};
use super::epochs::Purpose;
use super::server::Agent;
use crate::model::id::RepositoryId;
use crate::model::wire::push::{FinishAnswer, FinishRequest, PrepareRequest, Vote};
use crate::model::wire::{Refusal, RefusalCode};
use sessions::Taken;
pub(super) use sessions::{Finishing, Order, Pushes};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

/// How long a git of an earlier agent is waited for before its repository is left to a settlement.
const ORPHANS: Duration = Duration::from_secs(15);

/// Bounds of pushes.
#[derive(Debug, Clone, Copy)]
pub struct PushSettings {
    /// Packs that are taken in at a time; more wait ten seconds and are then refused as busy. Default: 64.
    pub at_once: usize,
    /// Pushes between their announcement and their end. Default: 1,024.
    pub most: usize,
    /// How long one that was announced waits for its pack, which its router sends at once. Default: a minute.
    pub announced: Duration,
    /// How long one waits with its objects for its turn. Default: ten minutes.
    pub waits: Duration,
    /// How long of that it keeps its copy's old packs from being deleted, and at most as long again: nobody can tell one
    /// that waits from one whose router is gone. Default: 30 seconds, well within what a packing waits for.
    pub holds: Duration,
    /// How long it stays prepared after its vote, and for each of its commands. Default: ten seconds, and a
    /// millisecond.
    pub prepared: (Duration, Duration),
    /// More loose references than these are packed behind a push, once nobody has pushed for so long: the next push ends a
    /// packing, and one that never comes to its end helps nobody. Default: 20,000, which are read in half a second, and ten
    /// seconds.
    pub loose: (usize, Duration),
}

impl Default for PushSettings {
    fn default() -> Self {
        Self {
            at_once: 64,
            most: 1_024,
            announced: Duration::from_mins(1),
            waits: Duration::from_mins(10),
            holds: Duration::from_secs(30),
            prepared: (Duration::from_secs(10), Duration::from_millis(1)),
            loose: (20_000, Duration::from_secs(10)),
        }
    }
}

/// Prepares a push and votes. A caller that hangs up before the vote ends it.
///
/// # Errors
/// As [`content::prepare`]; `OldEpoch` behind a fence; `NotFound` where no such push is ready.
pub(super) async fn prepare(
    agent: &Arc<Agent>,
    id: RepositoryId,
    name: &str,
    epoch: i64,
    ask: PrepareRequest,
) -> Result<Vote, Refusal> {
    let taken = agent.pushes.take(id, name)?;
    let cancel = agent.tasks.token().child_token();
    let (tell, told) = oneshot::channel();
    let hung_up = cancel.clone().drop_guard();
    agent.tasks.spawn_once(stay(Arc::clone(agent), taken, epoch, ask, cancel, tell).in_current_span());
    let vote = told.await.unwrap_or_else(|_| Err(lost()));
    hung_up.disarm();
    vote
}

/// Ends a prepared push. The same again gets the same answer, for a while.
///
/// # Errors
/// `NotFound` where no such push is known, `Cancelled` where it has ended otherwise; as [`Prepared::commit`].
pub(super) async fn finish(
    agent: &Agent,
    id: RepositoryId,
    name: &str,
    epoch: i64,
    ask: &FinishRequest,
) -> Result<FinishAnswer, Refusal> {
    let orders = match agent.pushes.finish(id, name, epoch, ask.commit)? {
        Finishing::Prepared(orders) => orders,
        Finishing::Ended(answer) => return Ok(*answer),
    };
    let (reply, replied) = oneshot::channel();
    orders.send(Order { commit: ask.commit, reply }).await.map_err(|_| over())?;
    replied.await.unwrap_or_else(|_| Err(over()))
}

/// One push from its preparation to its end.
async fn stay(
    agent: Arc<Agent>,
    mut taken: Taken,
    epoch: i64,
    ask: PrepareRequest,
    cancel: CancellationToken,
    tell: oneshot::Sender<Result<Vote, Refusal>>,
) {
    let (store, id) = (Arc::clone(&agent.store), taken.id());
    let writer = match agent.epochs.push(id, epoch, Purpose::Prepare, &cancel).await {
        Ok(writer) => writer,
        Err(refusal) => return drop(tell.send(Err(refusal))),
    };
    let marked = store.inventory.mark_writing(id);
    let prepared =
        async { content::prepare(&store, id, taken.ingested()?, epoch, &ask, &writer.cancel).await };
    let (prepared, vote) = match prepared.await {
        Ok((Some(prepared), vote)) => (prepared, vote),
        Ok((None, vote)) => return drop(tell.send(Ok(vote))),
        Err(refusal) => return drop(tell.send(Err(refusal))),
    };
    let (orders, ordered) = mpsc::channel(1);
    let session = taken.prepared(epoch, orders);
    let heard = tell.send(Ok(vote)).is_ok();
    let order = if heard { verdict(&agent, &prepared, ordered, &writer.cancel).await } else { None };
    let (commit, reply) = order.map_or((false, None), |order| (order.commit, Some(order.reply)));
    let ended = if commit { prepared.commit(&store).await } else { prepared.abort(&store).await };
    let committed = matches!(&ended, Ok(answer) if answer.committed);
    match &ended {
        Ok(answer) => session.ended(reply.is_some().then(|| answer.clone())),
        Err(refusal) => {
            tracing::warn!(repository.id = id.0, push.epoch = epoch, %refusal, "a push did not end well");
        }
    }
    if let Some(reply) = reply {
        let _ = reply.send(ended);
    }
    drop((marked, writer));
    if committed {
        pack(&agent, id, epoch, &cancel).await;
    }
}

/// Packs what this push and others left loose, once nobody has pushed for a while. Nobody waits for it but the next push,
/// which ends it.
async fn pack(agent: &Agent, id: RepositoryId, epoch: i64, cancel: &CancellationToken) {
    let (most, quiet) = agent.pushes.settings().loose;
    let is_due = content::has_loose(&agent.store, id, most).await.unwrap_or(false);
    if !is_due || tokio::time::timeout(quiet, cancel.cancelled()).await.is_ok() {
        return;
    }
    // Refused where somebody has pushed since.
    let Ok(writer) = agent.epochs.push(id, epoch, Purpose::Prepare, cancel).await else { return };
    let _marked = agent.store.inventory.mark_writing(id);
    if let Err(refusal) = content::pack_loose(&agent.store, id, &writer.cancel).await
        && refusal.code != RefusalCode::Cancelled
    {
        tracing::warn!(repository.id = id.0, %refusal, "references that pushes left loose are not packed");
    }
}

/// Waits for the verdict; none: a fence, a newer push, the agent's stop, or the clock ends it.
async fn verdict(
    agent: &Agent,
    prepared: &Prepared,
    mut ordered: mpsc::Receiver<Order>,
    cancel: &CancellationToken,
) -> Option<Order> {
    let (least, each) = agent.pushes.settings().prepared;
    let count = u32::try_from(prepared.count()).unwrap_or(u32::MAX);
    tokio::select! {
        biased;
        () = cancel.cancelled() => None,
        order = ordered.recv() => order,
        () = tokio::time::sleep(least + each.saturating_mul(count)) => None,
    }
}

/// Before the agent serves: mends the repositories in which an earlier one left a push.
pub(super) async fn mend(agent: &Agent) {
    let left = content::pushes_that_broke_off(&agent.store).await.unwrap_or_else(|refusal| {
        tracing::warn!(%refusal, "cannot see which pushes broke off");
        Vec::new()
    });
    let until = tokio::time::Instant::now() + ORPHANS;
    for id in left {
        let writer = loop {
            match agent.epochs.try_write(id) {
                None if tokio::time::Instant::now() < until => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                tried => break tried,
            }
        };
        let mended = match writer {
            Some(_writer) => content::mend(&agent.store, id).await,
            None => Err(Refusal::new(RefusalCode::Busy, "a git of an earlier agent still runs in it")),
        };
        if let Err(refusal) = mended {
            tracing::warn!(repository.id = id.0, %refusal, "cannot mend what a push left");
        }
    }
}

fn over() -> Refusal {
    Refusal::new(RefusalCode::Cancelled, "the prepared push has ended: fenced, too old, or the agent stops")
}

fn lost() -> Refusal {
    Refusal::new(RefusalCode::Failed, "the push was lost")
}
