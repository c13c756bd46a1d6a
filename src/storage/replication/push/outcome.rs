//! Turns the end of a push into the client's report and the outcome in metrics and logs.

use super::PushCoordinator;
use super::batch::{QueueOutcome, RefResults};
use super::commands::ReceivePackRequest;
use super::commit::CommitOutcome;
use super::report::{StatusReport, sanitize_reason};
use trued_model::goal::GoalEvent;
use trued_model::wire::push::RefName;

const OUTCOME_COMMITTED: &str = "committed";
/// Metric outcome for a push that was opened and changed no ref.
const OUTCOME_ABORTED: &str = "aborted";
/// Metric outcome for a push that was opened and may have committed.
const OUTCOME_UNKNOWN: &str = "unknown";
/// Metric outcome for a push that is invalid or not permitted.
pub(super) const OUTCOME_REJECTED: &str = "refused";
/// Metric outcome for a push that failed temporarily through no fault of the client.
const OUTCOME_UNAVAILABLE: &str = "unavailable";
/// Metric outcome for a push whose client has reached its share of a limit.
pub(super) const OUTCOME_OVERLOADED: &str = "overloaded";
/// Rejection reason for a push whose client disconnected.
pub(super) const CLIENT_GONE_MESSAGE: &str = "the client disconnected";

/// Why a whole push fails without being opened.
pub(super) struct Refusal {
    pub(super) outcome: &'static str,
    /// Shown to the client.
    pub(super) reason: String,
}

impl Refusal {
    pub(super) fn rejected(reason: impl Into<String>) -> Self {
        Self { outcome: OUTCOME_REJECTED, reason: reason.into() }
    }

    pub(super) fn unavailable(reason: impl Into<String>) -> Self {
        Self { outcome: OUTCOME_UNAVAILABLE, reason: reason.into() }
    }

    pub(super) fn overloaded(reason: impl Into<String>) -> Self {
        Self { outcome: OUTCOME_OVERLOADED, reason: reason.into() }
    }
}

/// The result of a push, for the client and for metrics.
pub(super) struct FinishedPush {
    pub(super) outcome: &'static str,
    pub(super) report: StatusReport,
    /// An additional message for the client.
    pub(super) message: Option<String>,
}

impl FinishedPush {
    pub(super) fn refused(request: &ReceivePackRequest, refusal: Refusal) -> Self {
        let Refusal { outcome, reason } = refusal;
        Self { outcome, report: StatusReport::rejected(ref_names(request), &reason), message: None }
    }

    /// Reports a pack that the replicas rejected. `reason` is the error from `git index-pack`.
    pub(super) fn invalid_pack(request: &ReceivePackRequest, reason: String) -> Self {
        if request.shallow && reason.contains("did not receive expected object") {
            let hint = "the server lacks history behind this shallow clone; run \
                        `git fetch --unshallow` and push again";
            let refused = Self::refused(request, Refusal::rejected("shallow update not allowed"));
            return Self { message: Some(format!("{reason}\n{hint}")), ..refused };
        }
        Self {
            outcome: OUTCOME_REJECTED,
            report: StatusReport::unpack_failed(ref_names(request), &reason),
            message: Some(reason),
        }
    }

    /// Reports a push that has left the write queue.
    pub(super) fn dequeued(
        coordinator: &PushCoordinator,
        request: &ReceivePackRequest,
        outcome: QueueOutcome,
    ) -> Self {
        match outcome {
            QueueOutcome::Finished(outcome, refs) => Self::closed(coordinator, outcome, refs),
            QueueOutcome::NoChange(refs) => {
                let any_accepted = refs.iter().any(|(_, reason)| reason.is_none());
                let label = if any_accepted { OUTCOME_COMMITTED } else { OUTCOME_REJECTED };
                Self::with_refs(label, refs)
            }
            QueueOutcome::Rejected(reason) => Self::refused(request, Refusal::rejected(reason)),
            QueueOutcome::Unavailable(reason) => {
                Self::refused(request, Refusal::unavailable(reason))
            }
            QueueOutcome::ClientGone => {
                Self::refused(request, Refusal::rejected(CLIENT_GONE_MESSAGE))
            }
        }
    }

    /// Reports a push that was opened, and triggers the resync of a replica that missed it.
    fn closed(coordinator: &PushCoordinator, outcome: CommitOutcome, refs: RefResults) -> Self {
        match outcome {
            CommitOutcome::Committed { needs_resync } => {
                if needs_resync {
                    coordinator.reconcile_trigger.raise(GoalEvent::ReplicaStale);
                }
                Self::with_refs(OUTCOME_COMMITTED, refs)
            }
            CommitOutcome::Aborted(reason) | CommitOutcome::VoteFailed(reason) => {
                Self::with_refs(OUTCOME_ABORTED, reject_accepted(refs, &reason))
            }
            CommitOutcome::Unknown(reason) => {
                let refs = reject_accepted(refs, "push outcome unknown");
                Self { message: Some(reason), ..Self::with_refs(OUTCOME_UNKNOWN, refs) }
            }
        }
    }

    fn with_refs(outcome: &'static str, refs: RefResults) -> Self {
        Self { outcome, report: StatusReport { unpack: None, refs }, message: None }
    }
}

/// Gives `reason` to each ref that has no rejection of its own.
fn reject_accepted(mut refs: RefResults, reason: &str) -> RefResults {
    let reason = sanitize_reason(reason);
    for (_, rejection) in &mut refs {
        rejection.get_or_insert_with(|| reason.clone());
    }
    refs
}

pub(super) fn ref_names(request: &ReceivePackRequest) -> impl Iterator<Item = RefName> {
    request.commands.iter().map(|command| command.name.clone())
}
