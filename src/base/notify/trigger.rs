//! Triggers that make controller loops run immediately.
//!
//! A trigger carries no state, and a controller that misses one runs on its normal schedule.
//! Dispatch triggers are always forwarded, because the dispatching controller may be in another
//! process. Events go to the local controller, which always runs next to the API. A process without
//! a controller, such as a router, forwards them too. Only operators request a goal by name.

use super::SendBuffer;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::Notify;
use trued_model::goal::GoalEvent;

/// Maximum number of goal names to track. Beyond it, a request applies to all goals.
const MAX_GOAL_NAMES: usize = 1_000;

/// The goals whose immediate evaluation was requested.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EvaluationRequest {
    all: bool,
    goals: BTreeSet<String>,
}

impl EvaluationRequest {
    /// Adds one goal, or all goals for `None` and beyond the name limit.
    fn add(&mut self, goal: Option<&str>) {
        match goal {
            Some(goal) if self.goals.len() < MAX_GOAL_NAMES || self.goals.contains(goal) => {
                self.goals.insert(goal.to_owned());
            }
            _ => self.all = true,
        }
    }

    /// Whether `goal` was requested.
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
    events: Mutex<BTreeSet<GoalEvent>>,
    raised: Notify,
    dispatch: Notify,
    send_buffer: Option<SendBuffer>,
    /// This process has no controller, so events are forwarded.
    remote_only: bool,
}

impl ReconcileTrigger {
    /// Creates a trigger for this process only.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a trigger that also forwards dispatch requests through the send buffer.
    pub fn with_send_buffer(send_buffer: Option<SendBuffer>) -> Self {
        Self { inner: Arc::new(Inner { send_buffer, ..Inner::default() }) }
    }

    /// Creates a trigger for a process without a controller. Events are also forwarded through the
    /// send buffer.
    pub fn remote_only(send_buffer: Option<SendBuffer>) -> Self {
        Self { inner: Arc::new(Inner { send_buffer, remote_only: true, ..Inner::default() }) }
    }

    /// Makes this process's controller evaluate one goal immediately, or all goals for `None`.
    pub fn evaluate(&self, goal: Option<&str>) {
        self.inner.requested.lock().add(goal);
        self.inner.evaluate.notify_one();
    }

    /// Reports an event to the goals that it triggers. Call it after the change is committed.
    pub fn raise(&self, event: GoalEvent) {
        match &self.inner.send_buffer {
            Some(send_buffer) if self.inner.remote_only => send_buffer.raise(event),
            _ => self.raise_locally(event),
        }
    }

    /// Reports an event to this process's controller.
    pub(super) fn raise_locally(&self, event: GoalEvent) {
        self.inner.events.lock().insert(event);
        self.inner.raised.notify_one();
    }

    /// Requests an immediate round from the dispatching controller.
    pub fn dispatch(&self) {
        self.dispatch_locally();
        if let Some(send_buffer) = &self.inner.send_buffer {
            send_buffer.dispatch();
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

    /// Waits for an event and takes all pending ones.
    pub async fn next_events(&self) -> BTreeSet<GoalEvent> {
        self.inner.raised.notified().await;
        std::mem::take(&mut *self.inner.events.lock())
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
    async fn only_process_without_controller_forwards_events() {
        let send_buffer = SendBuffer::new(1);
        let events = BTreeSet::from([GoalEvent::ReplicaStale, GoalEvent::InventoryDrift]);
        let remote = ReconcileTrigger::remote_only(Some(send_buffer.clone()));
        let local = ReconcileTrigger::with_send_buffer(Some(send_buffer.clone()));
        for event in &events {
            remote.raise(*event);
        }
        assert_eq!(remote.next_events().now_or_never(), None);
        assert_eq!(send_buffer.take().await.events, events);
        for event in &events {
            local.raise(*event);
        }
        assert!(send_buffer.take().now_or_never().is_none());
        assert_eq!(local.next_events().now_or_never(), Some(events));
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
