//! Group commit: validates the waiting pushes of a repository, and commits together those that are
//! independent.
//!
//! A batch has one ref listing, one open push in the database, one vote and one ref transaction
//! per replica. Work that can be slow for one push, such as a hook or forwarding its pack, is
//! returned to that push's own task. If the vote fails, each member is tried again alone, so that a
//! push that the replicas reject cannot fail the others.

use super::commands::ReceivePackRequest;
use super::commit::{CommitOutcome, PushTransaction};
use super::limits::Growth;
use super::policy::{Policy, RefResults, Rejections};
use super::queue::{PushQueue, QueuedPush, Waiter};
use super::queue_step::{Awaited, QueueOutcome, QueueStep};
use super::snapshot::{AuthoritativeRefs, PushSnapshot};
use super::upload::discard_staged;
use super::{PushCoordinator, policy};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use trued_db::serving::pushes::{self, OpenOutcome, OpenPush, OpenPushRequest, PushEntry, turn};
use trued_db::storage::repositories;
use trued_model::branch_rules::RepositoryRules;
use trued_model::fleet::Repository;
use trued_model::id::RepositoryId;
use trued_model::push::{
    CommandDecision, CommandRules, PushBatch, PushDecisions, RefListing, checksum_after, decide,
    first_branch_head,
};
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::wire::push::{RefCommand, RefName, RefSelection};
use trued_model::write_gate::{Actor, Permit, RefWrite};
use trued_model::{ByteSize, Millis};

/// Interval between checks whether another router's push has ended.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for another router before the waiting pushes check their timeouts.
const TURN_TIMEOUT: Duration = Duration::from_millis(250);

/// The results of validating a push's commands.
struct ValidatedPush {
    results: RefResults,
    /// The updates to send to replicas.
    commands: Vec<RefCommand>,
}

/// What all pushes of a batch are validated against.
struct BatchInputs {
    snapshot: Arc<PushSnapshot>,
    rules: RepositoryRules,
    current: AuthoritativeRefs,
}

/// A push that is part of a batch.
struct Member {
    waiter: Waiter,
    validated: ValidatedPush,
    permit: Permit<RefWrite>,
}

/// Runs one batch. Every push taken from the queue gets a reply or is put back. Returns whether
/// any push had something to commit.
pub(super) async fn run(coordinator: &Arc<PushCoordinator>, queue: &PushQueue) -> bool {
    let snapshot = wait_for_turn(coordinator, queue.id).await;
    let mut waiters = queue.take();
    let snapshot = match snapshot {
        // A snapshot must be newer than the pushes, and only the first was surely queued before it.
        Ok(_) if waiters.len() > 1 => read_snapshot(coordinator, queue.id).await,
        result => result,
    };
    let inputs = match snapshot {
        Ok(snapshot) => read_inputs(coordinator, snapshot, &mut waiters).await,
        Err(step) => Err(step),
    };
    let BatchInputs { snapshot, rules, current } = match inputs {
        Ok(inputs) => inputs,
        Err(step) => {
            for waiter in waiters {
                waiter.reply(step.clone());
            }
            return false;
        }
    };

    let mut batch = PushBatch::default();
    let mut added = ByteSize::ZERO;
    let mut deferred = Vec::new();
    let mut members: Vec<Member> = Vec::new();
    for waiter in retain_authorized(waiters, &snapshot.repository).await {
        let (validated, permit) =
            match validate(coordinator, &snapshot, &rules, &current, &waiter.push).await {
                Ok(validated) => validated,
                Err(step) => {
                    waiter.reply(step);
                    continue;
                }
            };
        let staged = &waiter.push.staged;
        // A batch has one vote, so its members must be staged on the same replicas.
        let same_replicas =
            |first: &Member| first.waiter.push.staged.ready_ids() == staged.ready_ids();
        let growth = Growth::new(&snapshot, staged, &validated.commands);
        // The batch may still abort, so a push that would fit without it waits for the next one.
        let fits =
            waiter.push.request.by_server || growth.check(&coordinator.settings, added).is_ok();
        if fits
            && members.first().is_none_or(same_replicas)
            && batch.try_add(&commands_read(&waiter.push), &validated.commands, &current.listing)
        {
            added += growth.added;
            members.push(Member { waiter, validated, permit });
        } else {
            deferred.push(waiter);
        }
    }
    queue.put_back(deferred);

    let has_members = !members.is_empty();
    if has_members {
        open_and_commit(coordinator, queue, &current, &batch, members).await;
    } else if snapshot.blockers.next_router.is_some() {
        // On failure, the reservation expires.
        let _ = turn::release(&coordinator.database, queue.id, &coordinator.router).await;
    }
    has_members
}

/// Returns a push's commands, and a no-op for each other ref whose existence decides one of them.
/// No other member of its batch may then create that ref.
fn commands_read(push: &QueuedPush) -> Vec<RefCommand> {
    let no_op = |name: &RefName| RefCommand { name: name.clone(), old: None, new: None };
    push.request.commands.iter().cloned().chain(push.findings.dependencies().map(no_op)).collect()
}

fn policy_for<'a>(
    coordinator: &'a PushCoordinator,
    rules: &'a RepositoryRules,
    push: &'a QueuedPush,
) -> Policy<'a> {
    Policy {
        hidden_refs: &coordinator.settings.hidden_refs,
        rules,
        user: &push.staged.client().user,
        ref_limit: policy::ref_limit(push.access_check.as_deref()),
    }
}

async fn read_snapshot(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> Result<Arc<PushSnapshot>, QueueStep> {
    PushSnapshot::read(coordinator, id).await?.map(Arc::new).ok_or_else(QueueStep::removed)
}

/// Waits briefly until no push is open and no other router is next. Returns the snapshot that shows
/// this.
async fn wait_for_turn(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> Result<Arc<PushSnapshot>, QueueStep> {
    let db = &coordinator.database;
    let until = Instant::now() + TURN_TIMEOUT;
    loop {
        let snapshot = read_snapshot(coordinator, id).await?;
        let blockers = &snapshot.blockers;
        if let Some(lock) = &blockers.lock {
            return Err(QueueStep::locked(lock));
        }
        let step = match (&blockers.open_push, &blockers.next_router) {
            (Some(ahead), _) if ahead.left_ms < Millis::ZERO || ahead.undecided.is_some() => {
                return Err(QueueStep::Blocked(ahead.clone()));
            }
            (Some(ahead), next) => {
                // Reserve the next turn, so that a busy router cannot starve this one.
                if next.is_none() {
                    turn::reserve(db, id, &coordinator.router).await?;
                }
                QueueStep::Blocked(ahead.clone())
            }
            (None, _) if blockers.paused => return Err(QueueStep::Paused),
            (None, Some(next)) if *next != coordinator.router => QueueStep::behind_other_pushes(),
            (None, _) => return Ok(snapshot),
        };
        if Instant::now() >= until {
            return Err(step);
        }
        tokio::time::sleep(coordinator.rng.jitter(TURN_POLL_INTERVAL)).await;
    }
}

/// Checks the pushes against the current rules, and reads the refs that they depend on.
async fn read_inputs(
    coordinator: &PushCoordinator,
    snapshot: Arc<PushSnapshot>,
    waiters: &mut [Waiter],
) -> Result<BatchInputs, QueueStep> {
    // The server's updates must work even if the rules are unreadable.
    let rules = if waiters.iter().all(|waiter| waiter.push.request.by_server) {
        RepositoryRules::default()
    } else {
        let unavailable = |reason: &str| QueueStep::refused(Refusal::unavailable(reason));
        coordinator.rules_at(&snapshot).await.map_err(unavailable)?
    };
    for Waiter { push, .. } in &mut *waiters {
        if !push.request.by_server {
            let findings = policy_for(coordinator, &rules, push).check(&push.request).await;
            push.findings = findings;
        }
    }
    let current = read_refs(coordinator, &snapshot, waiters).await?;
    Ok(BatchInputs { snapshot, rules, current })
}

async fn read_refs(
    coordinator: &PushCoordinator,
    snapshot: &PushSnapshot,
    waiters: &[Waiter],
) -> Result<AuthoritativeRefs, QueueStep> {
    if let [waiter] = waiters
        && let Some(current) = known_refs(snapshot, &waiter.push)
    {
        return Ok(current);
    }

    let client = waiters.first().ok_or_else(QueueStep::behind_other_pushes)?.push.staged.client();
    let mut selection =
        RefSelection::for_commands(waiters.iter().flat_map(|waiter| &waiter.push.request.commands));
    for waiter in waiters {
        selection.names.extend(waiter.push.findings.dependencies().cloned());
    }
    // The list may be far larger than the commands, because it includes conflicting refs.
    let account = coordinator.memory.account(client);
    match snapshot.charged_refs(coordinator, client, &selection, Some(&account)).await {
        Ok(Some(current)) => Ok(current),
        Ok(None) => Err(QueueStep::WaitFor(Awaited::Other(
            "a replica with the authoritative refs".to_owned(),
        ))),
        Err(_) if waiters.len() > 1 => Err(QueueStep::RetryAlone),
        Err(error) => Err(QueueStep::refused(Refusal::overloaded(error.to_string()))),
    }
}

/// Returns the refs that the replicas reported when `push` began, if they are authoritative.
fn known_refs(snapshot: &PushSnapshot, push: &QueuedPush) -> Option<AuthoritativeRefs> {
    if push.findings.dependencies().next().is_some() {
        return None;
    }
    let repository = &snapshot.repository;
    let base = repository.checksum?;
    let text = &push.staged.selected_refs(&push.request.commands, base)?.listing;
    let listing = RefListing::parse(text.as_bytes(), repository.object_format).ok()?;
    Some(AuthoritativeRefs::uncharged(repository.version, base, listing))
}

/// Returns the pushes whose clients may still write, and replies to the others. The checks run
/// concurrently, so that a slow authorizer delays the batch only once.
async fn retain_authorized(waiters: Vec<Waiter>, repository: &Repository) -> Vec<Waiter> {
    let checks = waiters.into_iter().map(|waiter| async move {
        let Some(check) = &waiter.push.access_check else { return Some(waiter) };
        let step = match check.verify(repository.id, &repository.name).await {
            Ok(()) => return Some(waiter),
            Err(Refusal { kind: RefusalKind::Unavailable, .. }) => {
                QueueStep::WaitFor(Awaited::Other("the authorization service".to_owned()))
            }
            Err(refusal) => {
                tracing::warn!(client = %waiter.push.staged.client(), "push access revoked");
                QueueStep::refused(refusal)
            }
        };
        waiter.reply(step);
        None
    });
    futures::future::join_all(checks).await.into_iter().flatten().collect()
}

/// Validates one push against the committed refs. Fails if it has nothing to commit now.
async fn validate(
    coordinator: &PushCoordinator,
    snapshot: &Arc<PushSnapshot>,
    branch_rules: &RepositoryRules,
    current: &AuthoritativeRefs,
    push: &QueuedPush,
) -> Result<(ValidatedPush, Permit<RefWrite>), QueueStep> {
    let request = &push.request;
    let listing = &current.listing;
    if push.disconnected.is_cancelled() {
        return Err(QueueStep::refused(Refusal::interrupted()));
    }
    if snapshot.writable.iter().any(|replica| !push.staged.targets.contains(&replica.id)) {
        return Err(QueueStep::NewReplicas(Arc::clone(snapshot)));
    }

    let client_policy = policy_for(coordinator, branch_rules, push);
    let mut rejected = push.rejected.clone();
    if !request.by_server {
        rejected.extend(client_policy.check_symrefs(&request.commands, listing));
        push.findings.conclude(&request.commands, listing, &push.staged.ancestry, &mut rejected);
    }
    if let Some(hook_checked) = &push.hook_checked {
        let mut symref_targets = policy::symref_targets(&request.commands, listing);
        symref_targets.retain(|name, _| !rejected.contains_key(name));
        if symref_targets.iter().any(|(name, to)| hook_checked.get(name) != Some(to)) {
            return Err(QueueStep::SymrefTargets(symref_targets));
        }
    }

    let rules = CommandRules {
        atomic: request.capabilities.atomic,
        by_server: request.by_server,
        format: snapshot.repository.object_format,
    };
    let mut validated =
        validate_commands(request, &rejected, |commands| decide(commands, listing, rules));
    if validated.commands.is_empty() {
        return Err(QueueStep::Done(QueueOutcome::NoChange(validated.results)));
    }
    // Another router has committed since the snapshot, whose size is therefore out of date.
    if !request.by_server
        && coordinator.settings.max_repository_size > ByteSize::ZERO
        && current.version != snapshot.repository.version
    {
        return Err(QueueStep::behind_other_pushes());
    }
    let permit = match admit(coordinator, snapshot, push, &validated.commands) {
        Ok(permit) => permit,
        Err(refusal) => {
            // Any accepted command would install the whole pack.
            for (_, result) in &mut validated.results {
                result.get_or_insert_with(|| refusal.clone());
            }
            return Err(QueueStep::Done(QueueOutcome::NoChange(validated.results)));
        }
    };
    // HEAD is part of the checksum, so it moves in the same vote and commit as the branch.
    if !request.by_server
        && let Some(head) = first_branch_head(listing, &validated.commands)
        && client_policy
            .may_choose_head(validated.commands.iter().find_map(|command| command.new.as_ref()))
        && !repositories::is_head_pinned(&coordinator.database, snapshot.repository.id).await?
    {
        validated.commands.push(head);
    }
    Ok((validated, permit))
}

/// Asks the write gate again, because a client decides how long its upload takes.
fn admit(
    coordinator: &PushCoordinator,
    snapshot: &PushSnapshot,
    push: &QueuedPush,
    commands: &[RefCommand],
) -> Result<Permit<RefWrite>, Refusal> {
    if push.request.by_server {
        return snapshot.permit(RefWrite::Update, Actor::Server);
    }
    let grows = push.staged.has_objects || commands.iter().any(RefCommand::is_creation);
    let permit =
        snapshot.permit(if grows { RefWrite::Grow } else { RefWrite::Update }, Actor::Client)?;
    Growth::new(snapshot, &push.staged, commands).check(&coordinator.settings, ByteSize::ZERO)?;
    Ok(permit)
}

/// Opens the batch, runs it to completion and replies to its members.
async fn open_and_commit(
    coordinator: &Arc<PushCoordinator>,
    queue: &PushQueue,
    current: &AuthoritativeRefs,
    batch: &PushBatch,
    members: Vec<Member>,
) {
    let result = match open(coordinator, current, batch, &members).await {
        Ok(open) => {
            coordinator.metrics.batch_opened(members.len());
            let _committing = queue.begin_commit().await;
            let staged: Vec<_> = members.iter().map(|member| &member.waiter.push.staged).collect();
            let repository = queue.id;
            let commands = batch.updates();
            let transaction =
                PushTransaction { coordinator, repository, open: &open, staged: &staged, commands };
            Ok(transaction.run().await)
        }
        Err(step) => Err(step),
    };

    let is_shared = members.len() > 1;
    for Member { waiter, validated, .. } in members {
        let step = match &result {
            Err(step) => step.clone(),
            Ok(CommitOutcome::VoteFailed(_)) if is_shared => QueueStep::RetryAlone,
            Ok(outcome) => {
                // A replica that did not commit a shared batch keeps its pushes staged.
                if is_shared && !matches!(outcome, CommitOutcome::Committed { needs_resync: false })
                {
                    discard_staged(coordinator, queue.id, waiter.push.staged.ready.clone());
                }
                QueueStep::Done(QueueOutcome::Finished(outcome.clone(), validated.results))
            }
        };
        waiter.reply(step);
    }
}

/// Tries once to open the batch in the database.
async fn open(
    coordinator: &PushCoordinator,
    current: &AuthoritativeRefs,
    batch: &PushBatch,
    members: &[Member],
) -> Result<OpenPush, QueueStep> {
    let new = checksum_after(&coordinator.checksum_key, &current.base, batch.updates())
        .ok_or_else(|| {
            QueueStep::WaitFor(Awaited::Other("checksums under the fleet's current key".to_owned()))
        })?;
    let entries: Vec<_> = members
        .iter()
        .map(|Member { waiter, validated, .. }| PushEntry {
            pusher: &waiter.push.staged.client().user,
            origin: waiter.push.access_check.as_ref().and_then(|check| check.origin()),
            key: waiter.push.request.key.as_ref(),
            commands: &validated.commands,
        })
        .collect();
    let (Some((push, batched)), Some(first)) = (entries.split_first(), members.first()) else {
        return Err(QueueStep::behind_other_pushes());
    };

    let participants = members.iter().flat_map(|member| &member.waiter.push.staged.ready);
    let min_epoch = participants.map(|participant| participant.highest_epoch).max().unwrap_or(0);
    let request = OpenPushRequest {
        permit: first.permit,
        router: &coordinator.router,
        base_version: current.version,
        push: *push,
        batched,
        new,
        ready: &first.waiter.push.staged.ready_ids(),
        lease: coordinator.settings.lease,
        min_epoch,
    };

    match pushes::open(&coordinator.database, &request).await? {
        OpenOutcome::Open(open) => Ok(open),
        OpenOutcome::Removed => Err(QueueStep::removed()),
        OpenOutcome::Locked(lock) => Err(QueueStep::locked(&lock)),
        OpenOutcome::Paused => Err(QueueStep::Paused),
        OpenOutcome::VersionChanged => Err(QueueStep::behind_other_pushes()),
        OpenOutcome::Busy(ahead) => Err(QueueStep::Blocked(ahead)),
        OpenOutcome::KeyTaken if members.len() > 1 => Err(QueueStep::RetryAlone),
        OpenOutcome::KeyTaken => Err(QueueStep::refused(Refusal::held(
            "another try of this write is running: try again",
        ))),
        OpenOutcome::NoQuorum(error) => {
            coordinator.metrics.quorum_missed();
            Err(QueueStep::refused(Refusal::unavailable(format!("{error}: try again"))))
        }
    }
}

/// Combines earlier rejections by policy and replicas with validation against the refs.
fn validate_commands(
    request: &ReceivePackRequest,
    rejected: &Rejections,
    decide: impl FnOnce(&[RefCommand]) -> PushDecisions,
) -> ValidatedPush {
    let permitted = policy::permitted(&request.commands, rejected);
    let any_rejected = permitted.len() < request.commands.len();
    if any_rejected && request.capabilities.atomic {
        let results = policy::reject_all(&request.commands, rejected);
        return ValidatedPush { results, commands: Vec::new() };
    }

    let validation = decide(&permitted);
    // There is one decision per permitted command, in the same order.
    let mut decisions = validation.decisions.iter();
    let results = request.commands.iter().map(|command| {
        let reason = match rejected.get(&command.name) {
            Some(reason) => Some(reason.clone()),
            None => match decisions.next() {
                Some(CommandDecision::Accept) => None,
                Some(CommandDecision::Reject(reason)) => Some(Refusal::from(*reason)),
                None => Some(Refusal::invalid("the command was not validated")),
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
    use trued_model::push::RejectReason;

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
        let rejected = Rejections::from([(name("b"), Refusal::forbidden("protected"))]);
        let validated = validate_commands(&request(false), &rejected, reject_ref_c);
        let result: Vec<_> = validated
            .results
            .iter()
            .map(|(name, refusal)| (name.to_string(), refusal.as_ref().map(|it| &*it.reason)))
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
        let rejected = Rejections::from([(name("b"), Refusal::forbidden("protected"))]);
        let validated = validate_commands(&request(true), &rejected, |_| {
            panic!("no command should be validated")
        });
        assert!(validated.commands.is_empty());
        assert!(validated.results.iter().all(|(_, reason)| reason.is_some()));
    }
}
