//! Turns the end of a push into the client's report and the outcome in metrics and logs.

use super::PushCoordinator;
use super::commands::ReceivePackRequest;
use super::commit::CommitOutcome;
use super::policy::{self, RefResults, Rejections};
use super::queue_step::QueueOutcome;
use super::report::{StatusReport, sanitize_reason};
use crate::request_tally::Circumstances;
use tokio::time::Instant;
use trued_model::ByteSize;
use trued_model::goal::GoalEvent;
use trued_model::refusal::{Refusal, RefusalKind};
use trued_model::request_counts::RequestOutcome;
use trued_model::wire::push::RefName;

/// Rejection reason for a push that may have committed.
pub(super) const UNKNOWN_OUTCOME_MESSAGE: &str = "push outcome unknown";

/// Logs and counts a push that ends before its task starts.
pub(super) fn record(coordinator: &PushCoordinator, refusal: &Refusal, started: Instant) {
    let outcome = refusal.outcome();
    trued_runtime::warn_or_info!(
        merits_warning(outcome),
        outcome = outcome.as_str(),
        reason = refusal.reason.as_str(),
        "push rejected"
    );
    let circumstances = Circumstances { repository: refusal.repository, cause: &refusal.reason };
    coordinator.metrics.completed(outcome, circumstances, ByteSize::ZERO, started.elapsed());
}

/// Whether an operator should see the outcome in the log. The charts count more outcomes as
/// failures; see [`crate::request_tally`].
pub(super) const fn merits_warning(outcome: RequestOutcome) -> bool {
    matches!(outcome, RequestOutcome::Unavailable | RequestOutcome::Unknown)
}

/// The result of a push, for the client and for metrics.
pub(super) struct FinishedPush {
    pub(super) outcome: RequestOutcome,
    pub(super) report: StatusReport,
    /// An additional message for the client.
    pub(super) message: Option<String>,
    /// Why the push or its first rejected command has failed.
    pub(super) refusal: Option<Refusal>,
}

impl FinishedPush {
    pub(super) fn refused(request: &ReceivePackRequest, refusal: Refusal) -> Self {
        if refusal.kind == RefusalKind::InvalidPack {
            return Self::invalid_pack(request, refusal.reason);
        }
        let report = StatusReport::rejected(ref_names(request), &refusal.reason);
        Self { outcome: refusal.outcome(), report, message: None, refusal: Some(refusal) }
    }

    /// Reports a pack that the replicas rejected. `reason` is the error from `git index-pack`.
    fn invalid_pack(request: &ReceivePackRequest, reason: String) -> Self {
        if request.shallow && reason.contains("did not receive expected object") {
            let hint = "the server lacks history behind this shallow clone; run \
                        `git fetch --unshallow` and push again";
            let refused = Self::refused(request, Refusal::invalid("shallow update not allowed"));
            return Self { message: Some(format!("{reason}\n{hint}")), ..refused };
        }
        Self {
            outcome: RequestOutcome::Refused,
            report: StatusReport::unpack_failed(ref_names(request), &reason),
            refusal: Some(Refusal::invalid(&reason)),
            message: Some(reason),
        }
    }

    /// Reports a push none of whose commands may proceed. Those of an atomic push fail together.
    pub(super) fn rejected(request: &ReceivePackRequest, rejected: &Rejections) -> Self {
        let refs = policy::reject_all(&request.commands, rejected);
        let refusal = rejected.values().next().cloned();
        Self { refusal, ..Self::with_refs(RequestOutcome::Refused, refs) }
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
                let any_accepted = refs.iter().any(|(_, refusal)| refusal.is_none());
                let first = refs.first().and_then(|(_, refusal)| refusal.as_ref());
                let refused = first.map_or(RequestOutcome::Refused, Refusal::outcome);
                let outcome = if any_accepted { RequestOutcome::Committed } else { refused };
                Self::with_refs(outcome, refs)
            }
            QueueOutcome::Refused(refusal) => Self::refused(request, refusal),
        }
    }

    /// Reports a push that was opened, and triggers the resync of a replica that missed it.
    fn closed(coordinator: &PushCoordinator, outcome: CommitOutcome, refs: RefResults) -> Self {
        match outcome {
            CommitOutcome::Committed { needs_resync } => {
                if needs_resync {
                    coordinator.reconcile_trigger.raise(GoalEvent::ReplicaStale);
                }
                Self::with_refs(RequestOutcome::Committed, refs)
            }
            CommitOutcome::Aborted(reason) | CommitOutcome::VoteFailed(reason) => {
                Self::with_refs(RequestOutcome::Aborted, reject_accepted(refs, &reason))
            }
            CommitOutcome::Unknown(reason) => {
                let refs = reject_accepted(refs, UNKNOWN_OUTCOME_MESSAGE);
                Self {
                    refusal: Some(Refusal::new(RefusalKind::Unknown, &reason)),
                    message: Some(reason),
                    ..Self::with_refs(RequestOutcome::Unknown, refs)
                }
            }
        }
    }

    fn with_refs(outcome: RequestOutcome, refs: RefResults) -> Self {
        let refusal = refs.iter().find_map(|(_, refusal)| refusal.clone());
        Self { outcome, report: report_of(refs), message: None, refusal }
    }
}

/// Builds the report for a pack that was not rejected.
fn report_of(refs: RefResults) -> StatusReport {
    let refs = refs.into_iter().map(|(name, refusal)| (name, refusal.map(|found| found.reason)));
    StatusReport { unpack: None, refs: refs.collect() }
}

/// Gives `reason` to each ref that has no rejection of its own.
fn reject_accepted(mut refs: RefResults, reason: &str) -> RefResults {
    let reason = sanitize_reason(reason);
    for (_, rejection) in &mut refs {
        rejection.get_or_insert_with(|| Refusal::unavailable(&reason));
    }
    refs
}

pub(super) fn ref_names(request: &ReceivePackRequest) -> impl Iterator<Item = RefName> {
    request.commands.iter().map(|command| command.name.clone())
}
