//! The per-repository write queue. A push is validated and opened after earlier pushes have ended.
//!
//! Each iteration rereads the refs and revalidates every command. An in-doubt push ahead in the
//! queue is recovered by whichever push finds it. Waiting is bounded and ends with an explanatory
//! message.

use super::commands::ReceivePackRequest;
use super::policy::pre_receive::HookResult;
use super::receive::HookContext;
use super::snapshot::PushSnapshot;
use super::upload::StagedReplicas;
use super::{PushCoordinator, policy};
use crate::push_recovery::RecoveryOutcome;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_db::pushes::{
    self, BlockingPush, OpenOutcome, OpenPush, OpenPushRequest, WriteLock, barrier,
};
use trued_model::goal::GoalEvent;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::push::{
    CommandDecision, CommandRules, PushDecisions, RejectReason, checksum_after, decide,
    first_branch_head,
};
use trued_model::wire::push::{RefCommand, RefName};

/// Interval between polls of the queue.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// The result of waiting in the write queue.
pub(super) enum QueueOutcome {
    /// The push is open.
    Open(OpenPush, ValidatedPush),
    /// Nothing to change: every command was rejected or is a no-op.
    NoChange(ValidatedPush),
    /// The push was rejected, with a message for the client.
    Rejected(String),
    /// The push cannot be opened now through no fault of the client, with a message.
    Unavailable(String),
    /// The client disconnected.
    ClientGone,
}

/// The results of validating a push's commands.
pub(super) struct ValidatedPush {
    /// Each ref in the client's order, with its rejection reason if any.
    pub(super) results: Vec<(RefName, Option<String>)>,
    /// The updates to send to replicas.
    pub(super) commands: Vec<RefCommand>,
}

/// Maps symbolic refs to their resolved targets.
type SymrefTargets = BTreeMap<RefName, RefName>;

/// Waits in the write queue and opens the push. If a pre-receive hook is configured, it is also run
/// for the targets of symbolic refs.
pub(super) async fn open(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    request: &ReceivePackRequest,
    rejected: &BTreeMap<RefName, String>,
    hook_context: Option<&HookContext>,
    staged: &mut StagedReplicas,
    disconnected: &CancellationToken,
) -> trued_db::Result<QueueOutcome> {
    let mut until = Instant::now() + coordinator.settings.queue_timeout;
    let (mut rejected, mut hook_checked) = (rejected.clone(), SymrefTargets::new());
    let mut waiting_for = "other pushes to this repository".to_owned();
    // A push outlasts one barrier even if the queue timeout is shorter.
    let mut barrier_allowance = barrier::LIFETIME;
    while Instant::now() < until {
        if disconnected.is_cancelled() {
            return Ok(QueueOutcome::ClientGone);
        }
        match try_open(
            coordinator,
            id,
            request,
            &rejected,
            hook_context.map(|_| &hook_checked),
            staged,
        )
        .await?
        {
            QueueStep::Done(outcome) => return Ok(outcome),
            QueueStep::SymrefTargets(symref_targets) => {
                let started = Instant::now();
                let result = match hook_context {
                    Some(hook_context) => {
                        hook_context
                            .run_hook(
                                coordinator,
                                &resolve_symrefs(request, &symref_targets),
                                staged,
                            )
                            .await
                    }
                    None => HookResult::Accepted(BTreeMap::new()),
                };
                match result {
                    HookResult::Accepted(hook_rejections) => {
                        let hook_rejection = |to: &RefName| hook_rejections.get(to).cloned();
                        rejected.extend(
                            symref_targets
                                .iter()
                                .filter_map(|(name, to)| Some((name.clone(), hook_rejection(to)?))),
                        );
                    }
                    HookResult::Unavailable(reason) => {
                        return Ok(QueueOutcome::Unavailable(reason));
                    }
                    HookResult::Rejected(reason) => return Ok(QueueOutcome::Rejected(reason)),
                }
                hook_checked.extend(symref_targets);
                // Time spent in the hook does not count against the queue timeout.
                until += started.elapsed();
                continue;
            }
            QueueStep::Joined(elapsed) => {
                until += elapsed;
                continue;
            }
            QueueStep::Paused => {
                "a repair of this repository".clone_into(&mut waiting_for);
                until += std::mem::take(&mut barrier_allowance);
            }
            QueueStep::WaitFor(awaited) => waiting_for = awaited,
            QueueStep::Blocked(ahead) => {
                let (ahead, recovery_time) = wait_for_previous(coordinator, id, ahead).await?;
                waiting_for = ahead;
                until += recovery_time;
            }
        }
        tokio::time::sleep(coordinator.rng.jitter(POLL_INTERVAL)).await;
    }
    // The wait exceeds the queue timeout if a recovery attempt failed.
    let waited = coordinator.settings.queue_timeout + until.elapsed();
    Ok(QueueOutcome::Unavailable(format!(
        "waited {} s for {waiting_for}: try again",
        waited.as_secs()
    )))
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
    let (commands, options) = (commands.collect(), request.options.clone());
    ReceivePackRequest { commands, options, ..*request }
}

/// The result of one try to open the push.
enum QueueStep {
    /// The wait is over.
    Done(QueueOutcome),
    /// The pre-receive hook must first check these symbolic ref targets.
    SymrefTargets(SymrefTargets),
    /// A repair holds the write barrier.
    Paused,
    /// This much time was spent staging the objects on replicas that caught up.
    Joined(Duration),
    /// Try again. Contains a noun phrase that completes the message "waited 30 s for …".
    WaitFor(String),
    /// An earlier push is still open.
    Blocked(BlockingPush),
}

/// Validates the commands against the current refs and tries once to open the push. `hook_checked`
/// lists the symbolic ref targets that the pre-receive hook has checked, and is `None` without a
/// hook.
async fn try_open(
    coordinator: &Arc<PushCoordinator>,
    id: RepositoryId,
    request: &ReceivePackRequest,
    rejected: &BTreeMap<RefName, String>,
    hook_checked: Option<&SymrefTargets>,
    staged: &mut StagedReplicas,
) -> trued_db::Result<QueueStep> {
    let state = pushes::blockers(&coordinator.database, id).await?;
    if let Some(lock) = state.lock {
        return Ok(QueueStep::Done(QueueOutcome::Unavailable(write_lock_message(&lock))));
    }
    if let Some(ahead) = state.open_push {
        return Ok(QueueStep::Blocked(ahead));
    }
    if state.paused {
        return Ok(QueueStep::Paused);
    }
    let Some(snapshot) = PushSnapshot::read(coordinator, id).await? else {
        return Ok(QueueStep::Done(QueueOutcome::Rejected(
            "the repository was removed".to_owned(),
        )));
    };
    let started = Instant::now();
    if staged.include_new_replicas(coordinator, &snapshot).await {
        return Ok(QueueStep::Joined(started.elapsed()));
    }
    let Some(current) = snapshot.authoritative_refs(coordinator, staged.client()).await else {
        return Ok(QueueStep::WaitFor("a replica with the authoritative refs".to_owned()));
    };
    let rules = CommandRules {
        atomic: request.capabilities.atomic,
        by_server: request.by_server,
        format: snapshot.repository.object_format,
    };
    let mut rejected = rejected.clone();
    if !request.by_server {
        rejected.extend(policy::reject_protected_via_symref(
            &request.commands,
            &current.listing,
            &coordinator.settings.protected,
        ));
    }
    if let Some(hook_checked) = hook_checked {
        let mut symref_targets = policy::symref_targets(&request.commands, &current.listing);
        symref_targets.retain(|name, _| !rejected.contains_key(name));
        if symref_targets.iter().any(|(name, to)| hook_checked.get(name) != Some(to)) {
            return Ok(QueueStep::SymrefTargets(symref_targets));
        }
    }
    let mut validated =
        validate_commands(request, &rejected, |commands| decide(commands, &current.listing, rules));
    if validated.commands.is_empty() {
        return Ok(QueueStep::Done(QueueOutcome::NoChange(validated)));
    }
    // HEAD is part of the checksum, so it moves in the same vote and commit as the branch.
    if let Some(head) =
        first_branch_head(&current.listing, &validated.commands).filter(|_| !request.by_server)
        && !trued_db::repositories::is_head_pinned(&coordinator.database, id).await?
    {
        validated.commands.push(head);
    }
    let Some(new) = checksum_after(&coordinator.checksum_key, &current.base, &validated.commands)
    else {
        return Ok(QueueStep::WaitFor("checksums under the fleet's current key".to_owned()));
    };
    let ready: Vec<FileserverId> =
        staged.ready.iter().map(|participant| participant.replica.id).collect();
    let open_request = OpenPushRequest {
        repository: id,
        router: &coordinator.router,
        base_version: current.version,
        commands: &validated.commands,
        new,
        ready: &ready,
        lease_ms: coordinator.lease_ms(),
        min_epoch: staged
            .ready
            .iter()
            .map(|participant| participant.highest_epoch)
            .max()
            .unwrap_or(0),
    };
    Ok(match pushes::open(&coordinator.database, &open_request).await? {
        OpenOutcome::Open(open) => QueueStep::Done(QueueOutcome::Open(open, validated)),
        OpenOutcome::Removed => {
            QueueStep::Done(QueueOutcome::Rejected("the repository was removed".to_owned()))
        }
        OpenOutcome::Locked(lock) => {
            QueueStep::Done(QueueOutcome::Unavailable(write_lock_message(&lock)))
        }
        OpenOutcome::Paused => QueueStep::Paused,
        OpenOutcome::VersionChanged => {
            QueueStep::WaitFor("other pushes to this repository".to_owned())
        }
        OpenOutcome::Busy(ahead) => QueueStep::Blocked(ahead),
        OpenOutcome::NoQuorum(error) => {
            coordinator.metrics.quorum_missed();
            QueueStep::Done(QueueOutcome::Unavailable(format!("{error}: try again")))
        }
    })
}

/// Describes the repository's open push, if any, and recovers it if its router is gone. Also
/// returns the time spent on recovery.
pub(super) async fn pending_push(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> trued_db::Result<Option<(String, Duration)>> {
    match pushes::blockers(&coordinator.database, id).await?.open_push {
        Some(pending_push) => wait_for_previous(coordinator, id, pending_push).await.map(Some),
        None => Ok(None),
    }
}

/// Recovers the preceding push if its lease has expired. Returns a description of the wait and the
/// duration of a successful recovery, which does not count against the caller's timeout.
async fn wait_for_previous(
    coordinator: &PushCoordinator,
    id: RepositoryId,
    ahead: BlockingPush,
) -> trued_db::Result<(String, Duration)> {
    if ahead.left_ms >= 0 {
        let undecided = ahead
            .undecided
            .map(|reason| format!("an operator to resolve the previous push: {reason}"));
        return Ok((undecided.unwrap_or_else(|| "the previous push".to_owned()), Duration::ZERO));
    }
    let started = Instant::now();
    // Read the name first. If the database goes down afterwards, cache invalidation matters most.
    let repository = trued_db::repositories::by_id(&coordinator.database, id).await?;
    let outcome = coordinator.recover_push(id, None).await?;
    // Replicas that recovery did not reach are now out of sync.
    if outcome == RecoveryOutcome::Committed {
        coordinator.reconcile_trigger.raise(GoalEvent::ReplicaStale);
        if let Some((route_cache, repository)) = coordinator.route_cache.get().zip(repository) {
            route_cache.invalidate(&repository.name);
        }
    }
    let recovery_time = if matches!(outcome, RecoveryOutcome::Committed | RecoveryOutcome::Aborted)
    {
        started.elapsed()
    } else {
        Duration::ZERO
    };
    let reason = match outcome {
        RecoveryOutcome::Pending(reason) => {
            format!("the previous push, whose router is gone ({reason})")
        }
        RecoveryOutcome::NeedsOperator(reason) => {
            format!("an operator to resolve the previous push: {reason}")
        }
        RecoveryOutcome::NothingToDo | RecoveryOutcome::Committed | RecoveryOutcome::Aborted => {
            "the previous push".to_owned()
        }
    };
    Ok((reason, recovery_time))
}

/// Formats the error for a write-locked repository.
pub(super) fn write_lock_message(lock: &WriteLock) -> String {
    let seconds = lock.remaining_ms.max(0) / 1000 + 1;
    let reason = if lock.reason.is_empty() { "a repair is in progress" } else { &lock.reason };
    format!("this repository is write-locked for about {seconds} s: {reason}")
}

/// Combines earlier rejections by policy and replicas with validation against the refs.
fn validate_commands(
    request: &ReceivePackRequest,
    rejected: &BTreeMap<RefName, String>,
    validation: impl FnOnce(&[RefCommand]) -> PushDecisions,
) -> ValidatedPush {
    let permitted: Vec<RefCommand> = request
        .commands
        .iter()
        .filter(|command| !rejected.contains_key(&command.name))
        .cloned()
        .collect();
    let any_rejected = permitted.len() < request.commands.len();
    if any_rejected && request.capabilities.atomic {
        let rejection_reason =
            |name| rejected.get(name).cloned().unwrap_or_else(|| RejectReason::Atomic.to_string());
        let results = request
            .commands
            .iter()
            .map(|entry| (entry.name.clone(), Some(rejection_reason(&entry.name))));
        return ValidatedPush { results: results.collect(), commands: Vec::new() };
    }
    let validation = validation(&permitted);
    let mut decisions = validation.decisions.iter();
    let results = request.commands.iter().map(|command| {
        let reason = match rejected.get(&command.name) {
            Some(reason) => Some(reason.clone()),
            None => match decisions.next() {
                Some(CommandDecision::Accept) => None,
                Some(CommandDecision::Reject(reason)) => Some(reason.message().to_owned()),
                None => Some("the command was not validated".to_owned()),
            },
        };
        (command.name.clone(), reason)
    });
    ValidatedPush { results: results.collect(), commands: validation.commands }
}

#[cfg(test)]
mod tests {
    use super::super::commands::Capabilities;
    use super::*;

    fn name(text: &str) -> RefName {
        RefName(text.as_bytes().to_vec())
    }

    fn request(atomic: bool) -> ReceivePackRequest {
        let commands = ["a", "b", "c"]
            .map(|text| RefCommand { name: name(text), old: None, new: None })
            .to_vec();
        ReceivePackRequest {
            commands,
            capabilities: Capabilities { atomic, ..Capabilities::default() },
            ..ReceivePackRequest::default()
        }
    }

    fn reject_ref_c(commands: &[RefCommand]) -> PushDecisions {
        let decisions = commands.iter().map(|command| {
            if command.name == name("c") {
                CommandDecision::Reject(RejectReason::Stale)
            } else {
                CommandDecision::Accept
            }
        });
        PushDecisions { decisions: decisions.collect(), commands: vec![commands[0].clone()] }
    }

    #[test]
    fn results_follow_client_order() {
        let rejected = BTreeMap::from([(name("b"), "protected".to_owned())]);
        let validated = validate_commands(&request(false), &rejected, reject_ref_c);
        let result: Vec<_> = validated
            .results
            .iter()
            .map(|(name, reason)| (name.to_string(), reason.as_deref()))
            .collect();
        let stale = Some("incorrect old value provided");
        assert_eq!(
            result,
            [("a".into(), None), ("b".into(), Some("protected")), ("c".into(), stale)]
        );
        assert_eq!(validated.commands.len(), 1);
    }

    #[test]
    fn atomic_push_fails_if_any_command_is_rejected() {
        let rejected = BTreeMap::from([(name("b"), "protected".to_owned())]);
        let validated = validate_commands(&request(true), &rejected, |_| {
            panic!("no command should be validated")
        });
        assert!(validated.commands.is_empty());
        assert!(validated.results.iter().all(|(_, reason)| reason.is_some()));
    }
}
