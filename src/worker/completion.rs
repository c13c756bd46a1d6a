//! Records the outcome of an attempt: its event, the retry backoff and any source replica to
//! verify.
//!
//! Also defines [`StepOutcome`] and the mapping from RPC and database errors to it.

use std::time::Duration;

use trued_db::{
    DatabaseError, attempts, fileservers, findings, inventory, maintenance, pushes, replicas,
    repositories,
};
use trued_model::DurationMs;
use trued_model::attempt::{Attempt, AttemptEvent, AttemptOutcome, Step};
use trued_model::finding::Subject;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::rng::Rng;
use trued_model::wire::RpcErrorCode;
use trued_planner::file::RetryPolicy;
use trued_rpc::CallError;
use trued_runtime::telemetry::traces;

use super::{Worker, millis};

/// Maximum number of tries to write an outcome. After that the lease expires and the goal is
/// evaluated again.
const MAX_WRITE_ATTEMPTS: u32 = 6;

/// Whether the new replica's row is kept. It is kept if the transfer finished, or was interrupted
/// through no fault of the destination and can resume. A later attempt with another destination
/// deletes the row.
const fn keeps_replica_row(event: AttemptEvent, blame: Option<FileserverId>) -> bool {
    match event {
        AttemptEvent::Succeed | AttemptEvent::Cancel => true,
        _ => blame.is_some(),
    }
}

/// Returns the retry delay after `failures` failed attempts. Uses full jitter with a one-second
/// floor, because an immediate retry would hit the same failure.
fn failure_backoff(retry: Option<RetryPolicy>, failures: i32, rng: &Rng) -> DurationMs {
    let ceiling = retry.map_or(30_000, |retry| retry.ceiling(failures));
    rng.up_to(ceiling).max(1_000.min(ceiling))
}

impl Worker {
    /// Records an outcome if this worker still owns the attempt.
    pub(super) async fn record_outcome(
        &self,
        attempt: &Attempt,
        outcome: StepOutcome,
        elapsed: Duration,
    ) {
        let (outcome, epochs_raised) = self.resolve_epoch_conflict(attempt, outcome).await;
        let is_bad_source = matches!(outcome, StepOutcome::BadSource { .. });
        let (event, message, bytes, blame) = match outcome {
            StepOutcome::Succeeded { message, bytes } => {
                (AttemptEvent::Succeed, message, bytes, None)
            }
            StepOutcome::Failed { message, blame } | StepOutcome::BadSource { message, blame } => {
                (AttemptEvent::Fail, message, 0, blame)
            }
            StepOutcome::Stale(message) => (AttemptEvent::MarkStale, message, 0, None),
            StepOutcome::Unavailable(message) => (AttemptEvent::Cancel, message, 0, None),
            StepOutcome::ConcurrentPush => {
                (AttemptEvent::Cancel, "a push is still in progress".to_owned(), 0, None)
            }
            StepOutcome::Requeue => return self.requeue(attempt).await,
            StepOutcome::NotOwned(reason) | StepOutcome::StaleEpoch(reason) => {
                tracing::warn!(reason, "attempt no longer owned; result discarded");
                return;
            }
        };
        if event == AttemptEvent::Fail {
            traces::mark_failed(&message);
        }
        if let (Some(source), Some(repository)) = (blame, attempt.plan.repository_id) {
            self.flag_source(repository, source, is_bad_source).await;
        }
        if attempt.plan.step.creates_replica() && !keeps_replica_row(event, blame) {
            self.abandon_replica(attempt).await;
        }
        let result = AttemptOutcome { event, message, bytes, blame };
        // Raising the epochs removed the cause of the failure, so the retry does not need to wait.
        let backoff = if epochs_raised { 0 } else { self.backoff(attempt, event).await };
        if self.write_result(attempt, &result, backoff).await {
            // The attempt no longer counts against the concurrency limits.
            self.trigger.dispatch();
            if event == AttemptEvent::Succeed {
                self.metrics.succeeded(&attempt.repair, attempt.id.0, elapsed);
            }
            self.log_completion(attempt, &result, elapsed).await;
        }
    }

    /// Resolves an agent's rejection of the attempt's epoch. If the database confirms that the
    /// attempt was superseded, the result is discarded. Otherwise the agent is ahead of the
    /// database, and the next claim gets a higher epoch. Also returns whether the database's epochs
    /// were raised.
    async fn resolve_epoch_conflict(
        &self,
        attempt: &Attempt,
        outcome: StepOutcome,
    ) -> (StepOutcome, bool) {
        let StepOutcome::StaleEpoch(message) = outcome else { return (outcome, false) };
        if !matches!(
            attempts::is_lease_valid(&self.database, attempt.id, attempt.epoch).await,
            Ok(true)
        ) {
            return (StepOutcome::NotOwned(message), false);
        }
        let mut raised = false;
        for fileserver in
            [attempt.plan.destination_id, attempt.plan.source_id].into_iter().flatten()
        {
            raised |= self.raise_epoch(attempt, fileserver).await;
        }
        (StepOutcome::failed(message), raised)
    }

    /// Raises the repository's epochs to those of one agent and returns whether any changed. An
    /// agent is ahead after a database restore, or after it reset a corrupt journal.
    async fn raise_epoch(&self, attempt: &Attempt, fileserver_id: FileserverId) -> bool {
        let raised = async {
            let repository = attempt.plan.repository_id?;
            let row = fileservers::by_ids(&self.database, &[fileserver_id]).await.ok()?.pop()?;
            let endpoint = row.endpoint();
            let agent_epochs = self.agents.epochs(&endpoint, repository).await.ok()?;
            let push_epoch_raised =
                pushes::advance_epoch(&self.database, repository, agent_epochs.push).await.ok()?;
            Some(
                maintenance::raise_epoch(&self.database, repository, agent_epochs.repair)
                    .await
                    .ok()?
                    || push_epoch_raised,
            )
        };
        let raised = raised.await == Some(true);
        if raised {
            tracing::warn!(
                "raised epochs to match the agent: the database was restored or the agent's \
                 journal was corrupt"
            );
        }
        raised
    }

    /// Flags a source replica for verification. A bad source is also distrusted until it has been
    /// verified.
    async fn flag_source(
        &self,
        repository: RepositoryId,
        source: FileserverId,
        is_bad_source: bool,
    ) {
        let flagged = async {
            if is_bad_source {
                inventory::mark_unverified(&self.database, repository, source).await?;
            }
            inventory::request_verification(&self.database, repository, source).await
        };
        if let Err(error) = flagged.await {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(fileserver.id = %source, error, "cannot flag the source replica for verification");
        }
    }

    /// Deletes the row of an abandoned new replica while this attempt's epoch is still current.
    async fn abandon_replica(&self, attempt: &Attempt) {
        let (Some(repository), Some(fileserver_id)) =
            (attempt.plan.repository_id, attempt.plan.destination_id)
        else {
            return;
        };
        let result =
            replicas::abandon_copy(&self.database, repository, fileserver_id, attempt.epoch).await;
        if let Err(error) = result {
            // The next attempt on this repository deletes the row.
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot delete the row of an incomplete replica");
        }
    }

    /// Returns the delay before the finding's next attempt.
    async fn backoff(&self, attempt: &Attempt, event: AttemptEvent) -> DurationMs {
        let retry = self.repairs.snapshot().get(&attempt.repair).map(|repair| repair.retry);
        match event {
            AttemptEvent::Fail => {
                failure_backoff(retry, self.failure_count(attempt).await, &self.rng)
            }
            AttemptEvent::MarkStale => {
                let max_delay = millis(self.settings.stale_backoff);
                self.rng.up_to(retry.map_or(max_delay, |retry| retry.first_ms.min(max_delay)))
            }
            AttemptEvent::Cancel if attempt.plan.step == Step::Exec => {
                let first = retry.map_or(30_000, |retry| retry.first_ms).unsigned_abs();
                millis(self.rng.jitter(Duration::from_millis(first)))
            }
            AttemptEvent::Cancel => millis(self.rng.jitter(self.settings.unavailable_backoff)),
            _ => 0,
        }
    }

    /// Returns the number of failed attempts for the finding, including this one. The attempt
    /// number is only a fallback: it also counts attempts that used no retry and attempts from
    /// before a manual reset.
    async fn failure_count(&self, attempt: &Attempt) -> i32 {
        match findings::by_id(&self.database, attempt.finding_id).await {
            Ok(Some(finding)) => finding.tries.saturating_add(1),
            _ => attempt.number,
        }
    }

    /// Writes the result, retrying on database errors. Returns `true` if the write is confirmed.
    async fn write_result(
        &self,
        attempt: &Attempt,
        result: &AttemptOutcome,
        backoff: DurationMs,
    ) -> bool {
        for retry in 0..MAX_WRITE_ATTEMPTS {
            match attempts::finish(&self.database, attempt.id, attempt.epoch, result, backoff).await
            {
                Ok(true) => return true,
                // An earlier write that returned an error may still have committed.
                Ok(false) => {
                    tracing::warn!(
                        retried = retry > 0,
                        "attempt no longer owned by this worker; result not written"
                    );
                    return false;
                }
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot write the attempt result"
                    );
                    tokio::time::sleep(self.rng.jitter(Duration::from_millis(250 << retry))).await;
                }
            }
        }
        false
    }

    /// Returns an unfinished attempt to the queue during shutdown.
    async fn requeue(&self, attempt: &Attempt) {
        if attempt.plan.step == Step::Exec {
            // The program was signalled but may take time to exit. Another worker must not start it
            // concurrently.
            self.programs.wait_for_exit().await;
        }
        match attempts::requeue(&self.database, attempt.id, attempt.epoch).await {
            Ok(_) => {
                self.notifications.notify(&[attempt.id]);
                tracing::info!("worker shutting down; unfinished attempt requeued");
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot requeue the attempt; its lease will expire");
            }
        }
    }

    /// Logs the `attempt.finished` event, using names instead of IDs where available.
    async fn log_completion(&self, attempt: &Attempt, result: &AttemptOutcome, elapsed: Duration) {
        if !tracing::enabled!(target: "trued::event", tracing::Level::INFO) {
            return;
        }
        let state = attempt.state.transition(result.event).unwrap_or(attempt.state);
        let subject: &Subject = &attempt.subject;
        let target_name = self.describe_target(attempt).await;
        tracing::info!(
            target: "trued::event",
            kind = "attempt.finished", attempt = %attempt.id, goal = attempt.goal, repair = attempt.repair,
            subject = %subject, state = %state, detail = result.message, bytes = result.bytes,
            duration_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            "{} of {target_name} {state}: {}", attempt.repair, result.message,
        );
    }

    /// Describes the attempt's target, such as `team/tools on fs-2`. Falls back to the subject.
    async fn describe_target(&self, attempt: &Attempt) -> String {
        let plan = &attempt.plan;
        let (Some(id), fileserver) = (plan.repository_id, plan.destination_id) else {
            return attempt.subject.to_string();
        };
        let repository = repositories::by_id(&self.database, id).await.unwrap_or_default();
        let name = repository.map_or_else(|| format!("repository {id}"), |row| row.name);
        let Some(fileserver) = fileserver else { return name };
        let fileserver =
            fileservers::by_ids(&self.database, &[fileserver]).await.unwrap_or_default().pop();
        format!(
            "{name} on {}",
            fileserver.map_or_else(|| "a removed fileserver".to_owned(), |row| row.name)
        )
    }
}

/// The result of running one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StepOutcome {
    /// The step completed. The next evaluation determines whether the goal is met.
    Succeeded {
        /// Human-readable result.
        message: String,
        /// Bytes transferred.
        bytes: i64,
    },
    /// The step failed. Uses one retry.
    Failed {
        /// Human-readable error.
        message: String,
        /// The source fileserver, if it caused the failure. Its replica is flagged for
        /// verification.
        blame: Option<FileserverId>,
    },
    /// The step failed because the source replica does not match its database record. Uses one
    /// retry. Other sources are preferred until this one has been verified.
    BadSource {
        /// Human-readable error.
        message: String,
        /// The source fileserver.
        blame: Option<FileserverId>,
    },
    /// There was nothing to do, or the plan was out of date.
    Stale(String),
    /// Something else must happen first, such as a push closing or an agent returning. Uses no
    /// retry, and is reported only if the wait lasts.
    Unavailable(String),
    /// A push invalidated a comparison. The step is repeated once under the write barrier.
    ConcurrentPush,
    /// An agent has seen a higher epoch. Nothing is written if the database confirms it.
    StaleEpoch(String),
    /// This worker no longer owns the attempt. Nothing is written.
    NotOwned(String),
    /// The worker is shutting down. The attempt returns to the queue.
    Requeue,
}

impl StepOutcome {
    /// Creates a failure that blames no source.
    pub(super) fn failed(message: impl Into<String>) -> Self {
        Self::Failed { message: message.into(), blame: None }
    }

    /// Maps an RPC error to an outcome. `source` is the source fileserver of the transfer.
    pub(super) fn from_rpc_error(error: CallError, source: Option<FileserverId>) -> Self {
        match error {
            CallError::Unreachable { .. } | CallError::TimedOut { .. } | CallError::Cancelled => {
                Self::Unavailable(error.to_string())
            }
            CallError::InvalidResponse { .. } => Self::failed(error.to_string()),
            CallError::Rejected(rejection) => match rejection.code {
                RpcErrorCode::StaleEpoch => Self::StaleEpoch(rejection.message),
                RpcErrorCode::Busy | RpcErrorCode::OverShare | RpcErrorCode::Cancelled => {
                    Self::Unavailable(rejection.message)
                }
                RpcErrorCode::SourceFailed => {
                    Self::Failed { message: rejection.message, blame: source }
                }
                RpcErrorCode::SourceCorrupt => {
                    Self::BadSource { message: rejection.message, blame: source }
                }
                _ => Self::failed(rejection.to_string()),
            },
        }
    }
}

impl From<DatabaseError> for StepOutcome {
    /// An unavailable database does not count as a failure. A rejected change means that the plan
    /// is stale.
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::Rejected(reason) => Self::Stale(reason),
            DatabaseError::Sql { context, source } => {
                Self::Unavailable(format!("{context}: {source}"))
            }
            other => Self::failed(other.to_string()),
        }
    }
}

/// Returns the error code if the agent rejected the request.
pub(super) fn rpc_error_code(error: &CallError) -> Option<RpcErrorCode> {
    match error {
        CallError::Rejected(rejection) => Some(rejection.code),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use trued_model::wire::RpcError;

    use super::*;

    #[test]
    fn failure_backoff_is_jittered_and_capped_at_one_hour() {
        let (rng, shipped) = (Rng::new(1), trued_planner::library::shipped().unwrap());
        let retry = shipped.by_name["re-replicate"].retry;
        for (tries, max_delay) in
            [(1, 30_000), (2, 60_000), (5, 480_000), (8, 3_600_000), (99, 3_600_000)]
        {
            let delays: BTreeSet<_> =
                (0..1_000).map(|_| failure_backoff(Some(retry), tries, &rng)).collect();
            let (min, max) = (*delays.first().unwrap(), *delays.last().unwrap());
            assert!(min >= 1_000 && max <= max_delay, "after {tries}: {min} to {max} ms");
            assert!(
                max > max_delay / 10 * 9 && delays.len() > 900,
                "after {tries}: {} distinct delays",
                delays.len()
            );
        }
    }

    fn rejection(code: RpcErrorCode) -> StepOutcome {
        StepOutcome::from_rpc_error(
            CallError::Rejected(RpcError::new(code, "x")),
            Some(FileserverId(7)),
        )
    }

    #[test]
    fn unreachable_or_busy_agent_uses_no_retry() {
        let unreachable =
            CallError::Unreachable { fileserver: "fs-1".into(), reason: "refused".into() };
        assert!(matches!(
            StepOutcome::from_rpc_error(unreachable, None),
            StepOutcome::Unavailable(_)
        ));
        assert!(matches!(rejection(RpcErrorCode::Busy), StepOutcome::Unavailable(_)));
    }

    #[test]
    fn source_errors_blame_the_source() {
        let expected = StepOutcome::Failed { message: "x".into(), blame: Some(FileserverId(7)) };
        assert_eq!(rejection(RpcErrorCode::SourceFailed), expected);
        let expected = StepOutcome::BadSource { message: "x".into(), blame: Some(FileserverId(7)) };
        assert_eq!(rejection(RpcErrorCode::SourceCorrupt), expected);
        assert!(matches!(
            rejection(RpcErrorCode::DiskFull),
            StepOutcome::Failed { blame: None, .. }
        ));
    }

    #[test]
    fn stale_epoch_is_distinct_from_failure() {
        assert!(matches!(rejection(RpcErrorCode::StaleEpoch), StepOutcome::StaleEpoch(_)));
    }
}
