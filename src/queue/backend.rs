//! The apalis backend, which yields the attempts that the feeder claimed.
//!
//! It never yields an error, because that would stop the worker and cancel its tasks. On close it
//! drops unstarted claims, whose guards requeue them.

use super::feeder::ClaimedAttempt;
use apalis_core::backend::finalize::Ephemeral;
use apalis_core::backend::{Backend, BackendConfig};
use apalis_core::task::Task;
use apalis_core::task::builder::TaskBuilder;
use apalis_core::task::task_id::{RandomId, TaskId};
use apalis_core::worker::context::WorkerContext;
use std::convert::Infallible;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tower::layer::util::Identity;

/// Stream of the attempts claimed for one worker.
pub(super) struct AttemptBackend {
    claims: mpsc::Receiver<ClaimedAttempt>,
}

impl AttemptBackend {
    pub(super) fn new(claims: mpsc::Receiver<ClaimedAttempt>) -> Self {
        Self { claims }
    }
}

impl Backend for AttemptBackend {
    type Task = Task<ClaimedAttempt>;
    type Error = Infallible;

    fn poll_ready(&mut self, _: &mut Context<'_>, _: &WorkerContext) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        _: &WorkerContext,
    ) -> Poll<Option<Result<Self::Task, Infallible>>> {
        self.claims.poll_recv(cx).map(|claim| {
            let claim = claim?;
            let id = TaskId::from_string(claim.name());
            Some(Ok(TaskBuilder::new(claim).task_id(id).build()))
        })
    }

    fn poll_close(&mut self, _: &mut Context<'_>, _: &WorkerContext) -> Poll<Result<(), Infallible>> {
        self.claims.close();
        while self.claims.try_recv().is_ok() {}
        Poll::Ready(Ok(()))
    }
}

impl BackendConfig for AttemptBackend {
    type Args = ClaimedAttempt;
    type Id = RandomId;
    type Kind = Ephemeral;
    type Config = ();
    type Layer = Identity;

    fn config(&self) -> &() {
        &()
    }

    fn middleware(&mut self, _: &mut WorkerContext) -> Identity {
        Identity::new()
    }
}
