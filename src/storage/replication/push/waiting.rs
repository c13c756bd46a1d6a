//! A push's wait for its repository: offers the push to batches until one has handled it.
//!
//! Each batch rereads the refs and revalidates every command. An in-doubt push ahead in the queue
//! is recovered by whichever push finds it. Waiting is bounded and ends with an explanatory
//! message.

use super::commands::ReceivePackRequest;
use super::commit::CommitOutcome;
use super::deadline::QueueDeadline;
use super::policy::SymrefTargets;
use super::policy::hook_context::HookContext;
use super::queue::QueuedPush;
use super::queue_step::{Awaited, QueueOutcome, QueueStep};
use super::upload::discard_staged;
use super::{PushCoordinator, batch};
use crate::push_recovery::RecoveryOutcome;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trued_db::serving::pushes::{self, BlockingPush, barrier};
use trued_model::Millis;
use trued_model::goal::GoalEvent;
use trued_model::id::RepositoryId;
use trued_model::refusal::Refusal;
use trued_model::wire::push::RefCommand;

/// Pause before a push that could not be opened is queued again.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// An open push that a push or an advertisement waits for.
pub(super) struct PreviousPush {
    pub(super) awaited: Awaited,
    /// The duration of its successful recovery, which does not count against the queue timeout.
    pub(super) recovery_time: Duration,
}

/// Runs a push to completion, and discards its objects if it is never opened. If a pre-receive hook
/// is configured, it is also run for the targets of symbolic refs.
pub(super) async fn commit(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    mut push: QueuedPush,
    hook_context: Option<&HookContext>,
) -> QueueOutcome {
    let mut deadline = QueueDeadline::new(coordinator, id);
    let mut waiting_for = Awaited::OtherPushes;
    // A push outlasts one barrier even if the queue timeout is shorter.
    let mut barrier_allowance = barrier::LIFETIME;
    let names: Vec<_> = push.request.commands.iter().map(|command| command.name.clone()).collect();

    let outcome = loop {
        if push.disconnected.is_cancelled() {
            break QueueOutcome::Refused(Refusal::interrupted());
        }
        if deadline.has_passed().await {
            break QueueOutcome::Refused(waiting_for.timed_out(deadline.waited()));
        }

        let Some((returned, step)) = submit(coordinator, id, push, &mut deadline).await else {
            // The batch panicked, possibly after it had committed.
            let results = names.into_iter().map(|name| (name, None)).collect();
            return QueueOutcome::Finished(CommitOutcome::in_doubt(), results);
        };
        push = returned;

        let started = Instant::now();
        match step {
            QueueStep::Done(outcome) => break outcome,
            QueueStep::RetryAlone => {
                push.alone = true;
                continue;
            }
            // The next two steps do not count against the queue timeout.
            QueueStep::SymrefTargets(targets) => {
                if let Err(refusal) =
                    check_symrefs(coordinator, &mut push, hook_context, targets).await
                {
                    break QueueOutcome::Refused(refusal);
                }
                deadline.extend(started.elapsed());
                continue;
            }
            QueueStep::NewReplicas(snapshot) => {
                push.staged.include_new_replicas(coordinator, &snapshot).await;
                deadline.extend(started.elapsed());
                continue;
            }
            QueueStep::Paused => {
                waiting_for = Awaited::Other("a repair of this repository".to_owned());
                deadline.extend(std::mem::take(&mut barrier_allowance));
            }
            QueueStep::WaitFor(awaited) => {
                // A push that left the queue at its timeout keeps the last specific reason.
                if deadline.has_passed().await {
                    continue;
                }
                waiting_for = awaited;
            }
            QueueStep::Blocked(ahead) => match wait_for_previous(coordinator, id, ahead).await {
                Ok(previous) => {
                    waiting_for = previous.awaited;
                    deadline.extend(previous.recovery_time);
                }
                Err(error) => break QueueOutcome::from(error),
            },
        }
        tokio::time::sleep(coordinator.rng.jitter(POLL_INTERVAL)).await;
    };

    if !matches!(outcome, QueueOutcome::Finished(..)) {
        discard_staged(coordinator, id, push.staged.ready);
    }
    outcome
}

/// Queues a push until a batch has handled it. A push that is in no batch leaves the queue at the
/// deadline or when its client disconnects. Returns `None` if the task that ran the batch panicked.
async fn submit(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    push: QueuedPush,
    deadline: &mut QueueDeadline<'_>,
) -> Option<(QueuedPush, QueueStep)> {
    let queue = coordinator.queues.get(id);
    let disconnected = push.disconnected.clone();
    let (ticket, mut replied) = queue.enqueue(push);

    let mut in_batch = false;
    loop {
        let turn = tokio::select! {
            biased;
            result = &mut replied => return result.ok(),
            _ = disconnected.run_until_cancelled(deadline.passed()), if !in_batch => None,
            turn = queue.turn() => Some(turn),
        };
        // The reply may have arrived just before the turn.
        match replied.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => {}
            result => return result.ok(),
        }

        if turn.is_some() && !in_batch {
            let started = Instant::now();
            let had_members = batch::run(coordinator, &queue).await;
            // This task could not watch the lease of a batch that left its own push waiting.
            if had_members && started.elapsed() > coordinator.settings.lease / 3 {
                deadline.restart();
            }
            continue;
        }
        if let Some(push) = queue.withdraw(&ticket) {
            return Some((push, QueueStep::behind_other_pushes()));
        }
        // Another task's batch has taken the push, so wait for that batch to end.
        in_batch = true;
    }
}

/// Runs the pre-receive hook for the targets of symbolic refs, and records its rejections.
async fn check_symrefs(
    coordinator: &PushCoordinator,
    push: &mut QueuedPush,
    hook_context: Option<&HookContext>,
    targets: SymrefTargets,
) -> Result<(), Refusal> {
    if let Some(hook_context) = hook_context {
        let resolved = resolve_symrefs(&push.request, &targets);
        let rejections =
            hook_context.run_hook(&coordinator.agents, &resolved, &push.staged).await?;
        for (name, target) in &targets {
            if let Some(refusal) = rejections.get(target) {
                push.rejected.insert(name.clone(), refusal.clone());
            }
        }
    }
    push.hook_checked.get_or_insert_default().extend(targets);
    Ok(())
}

/// Returns the request's symbolic ref commands, rewritten to their targets.
fn resolve_symrefs(
    request: &ReceivePackRequest,
    symref_targets: &SymrefTargets,
) -> ReceivePackRequest {
    let commands = request.commands.iter().filter_map(|command| {
        let name = symref_targets.get(&command.name)?.clone();
        Some(RefCommand { name, old: command.old.clone(), new: command.new.clone() })
    });
    let commands = commands.collect();
    let options = request.options.clone();
    ReceivePackRequest { commands, options, key: None, ..*request }
}

/// Describes the repository's open push, if any, and recovers it if its router is gone.
pub(super) async fn pending_push(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> trued_db::Result<Option<PreviousPush>> {
    match pushes::blockers(&coordinator.database, id).await?.open_push {
        Some(pending_push) => wait_for_previous(coordinator, id, pending_push).await.map(Some),
        None => Ok(None),
    }
}

/// Recovers the preceding push if its lease has expired.
async fn wait_for_previous(
    coordinator: &PushCoordinator,
    id: RepositoryId,
    ahead: BlockingPush,
) -> trued_db::Result<PreviousPush> {
    let operator = |reason: &str| {
        Awaited::Other(format!("an operator to resolve the previous push: {reason}"))
    };
    if ahead.left_ms >= Millis::ZERO {
        let awaited = ahead.undecided.as_deref().map_or(Awaited::PreviousPush, operator);
        return Ok(PreviousPush { awaited, recovery_time: Duration::ZERO });
    }

    let started = Instant::now();
    let outcome = coordinator.recover_push(id, None).await?;
    // Replicas that recovery did not reach are now out of sync.
    if outcome == RecoveryOutcome::Committed {
        coordinator.reconcile_trigger.raise(GoalEvent::ReplicaStale);
    }
    let is_recovered = matches!(outcome, RecoveryOutcome::Committed | RecoveryOutcome::Aborted);
    let recovery_time = if is_recovered { started.elapsed() } else { Duration::ZERO };

    let awaited = match outcome {
        RecoveryOutcome::Pending(reason) => {
            Awaited::Other(format!("the previous push, whose router is gone ({reason})"))
        }
        RecoveryOutcome::NeedsOperator(reason) => operator(&reason),
        RecoveryOutcome::NothingToDo | RecoveryOutcome::Committed | RecoveryOutcome::Aborted => {
            Awaited::PreviousPush
        }
    };
    Ok(PreviousPush { awaited, recovery_time })
}
