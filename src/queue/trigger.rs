//! Triggers that make controller loops run immediately.
//!
//! A trigger carries no state, and a controller that misses one runs on its normal schedule.
//! Dispatch triggers are always forwarded, because the dispatching controller may be in another
//! process. Evaluation triggers go to the local controller, which always runs next to the API. A
//! process without a controller, such as a router, forwards them too.

use super::Outbox;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum number of goal names to track. Beyond it, a trigger applies to all goals.
const MAX_GOAL_NAMES: usize = 1_000;

/// The goals whose immediate evaluation was requested.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvaluationRequest {
    /// Whether all goals were requested.
    pub all: bool,
    /// Names of the requested goals.
    pub goals: BTreeSet<String>,
}

impl EvaluationRequest {
    /// Requests one goal, or all goals for `None`.
    fn for_goal(goal: Option<&str>) -> Self {
        Self { all: goal.is_none(), goals: goal.map(str::to_owned).into_iter().collect() }
    }

    /// Merges another request. Exceeding the name limit requests all goals.
    pub(super) fn merge(&mut self, other: &Self) {
        self.all |= other.all;
        for goal in &other.goals {
            if self.goals.len() < MAX_GOAL_NAMES {
                self.goals.insert(goal.clone());
            } else {
                self.all |= !self.goals.contains(goal);
            }
        }
    }

    /// Whether no goal was requested.
    pub(super) fn is_empty(&self) -> bool {
        !self.all && self.goals.is_empty()
    }

    /// Whether `goal` was requested.
    #[must_use]
    pub fn includes(&self, goal: &str) -> bool {
        self.all || self.goals.contains(goal)
    }
}

/// Wakes controller loops. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct ReconcileTrigger {
    inner: Arc<Inner>,
}

/// State shared by the clones of a [`ReconcileTrigger`].
#[derive(Debug, Default)]
struct Inner {
    requested: Mutex<EvaluationRequest>,
    evaluate: Notify,
    dispatch: Notify,
    outbox: Option<Outbox>,
    /// This process has no controller, so evaluation requests are forwarded.
    remote_only: bool,
}

impl ReconcileTrigger {
    /// Creates a trigger for this process only.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a trigger that also forwards dispatch requests through the outbox.
    #[must_use]
    pub fn with_outbox(outbox: Option<Outbox>) -> Self {
        Self { inner: Arc::new(Inner { outbox, ..Inner::default() }) }
    }

    /// Creates a trigger for a process without a controller. All requests are forwarded through the
    /// outbox.
    #[must_use]
    pub fn remote_only(outbox: Option<Outbox>) -> Self {
        Self { inner: Arc::new(Inner { outbox, remote_only: true, ..Inner::default() }) }
    }

    /// Requests the immediate evaluation of one goal, or of all goals for `None`.
    pub fn evaluate(&self, goal: Option<&str>) {
        match &self.inner.outbox {
            Some(outbox) if self.inner.remote_only => {
                outbox.evaluate(&EvaluationRequest::for_goal(goal));
            }
            _ => self.evaluate_locally(&EvaluationRequest::for_goal(goal)),
        }
    }

    /// Requests evaluations from this process's controller.
    pub(super) fn evaluate_locally(&self, requested: &EvaluationRequest) {
        self.inner.requested.lock().merge(requested);
        self.inner.evaluate.notify_one();
    }

    /// Requests an immediate round from the dispatching controller.
    pub fn dispatch(&self) {
        self.dispatch_locally();
        if let Some(outbox) = &self.inner.outbox {
            outbox.dispatch();
        }
    }

    /// Requests a dispatch round from this process's controller.
    pub(super) fn dispatch_locally(&self) {
        self.inner.dispatch.notify_one();
    }

    /// Waits for an evaluation request and takes all pending goals.
    pub async fn next_evaluation_request(&self) -> EvaluationRequest {
        self.inner.evaluate.notified().await;
        std::mem::take(&mut *self.inner.requested.lock())
    }

    /// Waits for a dispatch request.
    pub async fn dispatch_requested(&self) {
        self.inner.dispatch.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn requests_accumulate_until_taken() {
        let trigger = ReconcileTrigger::new();
        trigger.evaluate(Some("a"));
        trigger.evaluate(Some("b"));
        let requested = trigger.next_evaluation_request().await;
        assert!(requested.includes("a") && requested.includes("b") && !requested.includes("c"));
        assert!(trigger.next_evaluation_request().now_or_never().is_none());
        trigger.evaluate(None);
        assert!(trigger.next_evaluation_request().await.includes("c"));
    }

    #[tokio::test]
    async fn process_without_controller_forwards_requests() {
        let outbox = Outbox::new(1);
        let trigger = ReconcileTrigger::remote_only(Some(outbox.clone()));
        trigger.evaluate(Some("a"));
        trigger.evaluate(Some("b"));
        assert!(
            trigger.next_evaluation_request().now_or_never().is_none(),
            "the request should not be handled locally"
        );
        let requested = outbox.take().await.evaluate;
        assert!(requested.includes("a") && requested.includes("b") && !requested.all);
        ReconcileTrigger::with_outbox(Some(outbox.clone())).evaluate(None);
        assert!(
            outbox.take().now_or_never().is_none(),
            "a process with a controller should not forward evaluations"
        );
    }

    #[tokio::test]
    async fn exceeding_name_limit_requests_all_goals() {
        let trigger = ReconcileTrigger::new();
        for n in 0..=MAX_GOAL_NAMES {
            trigger.evaluate(Some(&format!("goal-{n}")));
        }
        let requested = trigger.next_evaluation_request().await;
        assert!(requested.all && requested.goals.len() == MAX_GOAL_NAMES);
    }
}
