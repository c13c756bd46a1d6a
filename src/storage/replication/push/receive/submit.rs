//! Pushes one ref update for a client that does not speak the Git protocol.
//!
//! This is an ordinary client push, with the same policy, hook, limits, log and metrics. Only the
//! request and the result have another form.

use super::{NotStarted, PackFailure, Pusher, check_writable, reserve_parser, start_push};
use crate::push::commands::ReceivePackRequest;
use crate::push::outcome::{Refusal, RefusalKind, UNKNOWN_OUTCOME_MESSAGE};
use crate::push::snapshot::PushSnapshot;
use crate::push::{DATABASE_DOWN_MESSAGE, PushContext, PushCoordinator};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::push::is_object_id;
use trued_model::refname::is_valid_ref;
use trued_model::wire::push::RefCommand;
use trued_runtime::body::ByteStream;

/// A ref update and its objects.
#[derive(Debug, Clone)]
pub struct Submission {
    pub command: RefCommand,
    /// `None` if the repository has all objects. The caller reserves its memory.
    pub pack: Option<Bytes>,
    /// Requires the old value to be an ancestor of the new one, even if no rule does.
    pub fast_forward_only: bool,
}

/// Why a submission failed. No ref has changed, unless the outcome is [`Self::Unknown`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    #[error("repository not found")]
    NotFound,
    /// The ref's value is not the command's old value, even if it already equals the new one.
    #[error("the ref does not have the expected value")]
    Stale,
    /// Only for [`Submission::fast_forward_only`]. A rule's refusal is [`Self::Forbidden`].
    #[error("the update is not a fast-forward")]
    NotFastForward,
    /// Refused by a rule, a ref limit or the hook, or because the ref is hidden, the repository is
    /// a mirror or the access was revoked.
    #[error("{0}")]
    Forbidden(String),
    /// The name or the objects are invalid or exceed a limit, or the default branch would be
    /// deleted.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Overloaded(String),
    #[error("{0}")]
    Unavailable(String),
    /// The update may have been committed, so it must not be retried.
    #[error("{0}")]
    Unknown(String),
}

impl From<Refusal> for SubmitError {
    fn from(Refusal { kind, reason, .. }: Refusal) -> Self {
        match kind {
            RefusalKind::Removed => Self::NotFound,
            RefusalKind::Stale => Self::Stale,
            RefusalKind::NotFastForward => Self::NotFastForward,
            RefusalKind::Forbidden => Self::Forbidden(reason),
            RefusalKind::Invalid => Self::Invalid(reason),
            RefusalKind::Overloaded => Self::Overloaded(reason),
            RefusalKind::Held | RefusalKind::Unavailable => Self::Unavailable(reason),
            RefusalKind::Unknown => Self::Unknown(reason),
        }
    }
}

/// Pushes one ref update. Dropping the future cancels the push, unless it is already open.
pub async fn submit(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    submission: Submission,
) -> Result<(), SubmitError> {
    let span = tracing::info_span!(
        "router.push",
        repository.id = %context.repository,
        pusher = context.client.user
    );
    Box::pin(push(coordinator, context, submission)).instrument(span).await
}

/// Fails if the repository would refuse every push by a client, as a mirror does.
pub async fn check_open_to_clients(
    coordinator: &PushCoordinator,
    id: RepositoryId,
) -> Result<(), SubmitError> {
    let snapshot = PushSnapshot::read(coordinator, id).await;
    let snapshot = snapshot.map_err(|_| Refusal::unavailable(DATABASE_DOWN_MESSAGE))?;
    Ok(check_writable(coordinator, &snapshot.ok_or(SubmitError::NotFound)?, Pusher::Client)?)
}

async fn push(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    submission: Submission,
) -> Result<(), SubmitError> {
    let started = Instant::now();
    let refuse = |refusal: Refusal| {
        let refusal = refusal.of(context.repository);
        refusal.record(coordinator, started);
        SubmitError::from(refusal)
    };
    let snapshot = match PushSnapshot::read(coordinator, context.repository).await {
        Ok(snapshot) => snapshot.ok_or(SubmitError::NotFound)?,
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot route push");
            return Err(refuse(Refusal::unavailable(DATABASE_DOWN_MESSAGE)));
        }
    };
    let Submission { command, pack, fast_forward_only } = submission;
    check_syntax(&command, snapshot.repository.object_format).map_err(refuse)?;
    let memory = reserve_parser(coordinator, &context.client)
        .map_err(|error| SubmitError::Overloaded(error.to_string()))?;

    let commands = vec![command];
    let request =
        ReceivePackRequest { commands, fast_forward_only, ..ReceivePackRequest::default() };
    let has_pack = pack.is_some() && request.has_pack();
    let mut pack: ByteStream = stream::iter(pack.map(Ok)).boxed();
    let pack = has_pack.then_some(&mut pack);
    let task = match start_push(coordinator, &snapshot, &request, pack, context, started).await {
        Ok(task) => task,
        Err(failure) => return Err(refuse(refusal_of(failure))),
    };

    let disconnected = CancellationToken::new();
    let _disconnect_on_drop = disconnected.clone().drop_guard();
    let (sender, receiver) = oneshot::channel();
    let work = async move {
        let _memory = memory;
        let _ = sender.send(task.run(disconnected).await);
    };
    coordinator.tasks.spawn_once(work.in_current_span());
    let finished =
        receiver.await.map_err(|_| SubmitError::Unknown(UNKNOWN_OUTCOME_MESSAGE.to_owned()))?;
    finished.refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Refuses whatever a Git client could not send, so that it never reaches the hook or a replica.
fn check_syntax(command: &RefCommand, format: ObjectFormat) -> Result<(), Refusal> {
    if !is_valid_ref(&command.name.0) {
        return Err(Refusal::invalid("the ref name is invalid"));
    }
    let is_id =
        |value: &RefTarget| matches!(value, RefTarget::Object(id) if is_object_id(id, format));
    if command.old.iter().chain(&command.new).all(is_id) {
        Ok(())
    } else {
        Err(Refusal::invalid(format!("a ref's value must be a full {format} object ID")))
    }
}

fn refusal_of(failure: NotStarted) -> Refusal {
    match failure {
        NotStarted::Refused(refusal) => refusal,
        NotStarted::ByPolicy(rejected) => {
            rejected.into_values().next().unwrap_or_else(|| Refusal::invalid("no ref to update"))
        }
        NotStarted::Pack(PackFailure::Invalid(reason)) => Refusal::invalid(reason),
        NotStarted::Pack(PackFailure::Interrupted(cause)) => {
            Refusal::unavailable(cause.to_string())
        }
    }
}
