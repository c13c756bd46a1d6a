//! Pushes one ref update for a client that does not speak the Git protocol.
//!
//! This is an ordinary client push, with the same policy, hook, limits, log and metrics. Only the
//! request and the result have another form.

use super::{reserve_parser, start_push};
use crate::push::commands::ReceivePackRequest;
use crate::push::outcome::{UNKNOWN_OUTCOME_MESSAGE, record};
use crate::push::snapshot::PushSnapshot;
use crate::push::{DATABASE_DOWN_MESSAGE, PushContext, PushCoordinator};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use trued_db::serving::pushes::IdempotencyKey;
use trued_model::checksum::RefTarget;
use trued_model::fleet::ObjectFormat;
use trued_model::push::is_object_id;
use trued_model::refname::is_valid_ref;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::wire::push::RefCommand;
use trued_runtime::body::ByteStream;
use trued_runtime::telemetry::with_causes;

/// A ref update and its objects.
pub struct Submission {
    pub command: RefCommand,
    /// `None` if the repository has all objects. The caller reserves its memory.
    pub pack: Option<ByteStream>,
    /// Requires the old value to be an ancestor of the new one, even if no rule does.
    pub fast_forward_only: bool,
    pub key: Option<IdempotencyKey>,
}

/// Pushes one ref update. Dropping the future cancels the push, unless it is already open.
pub async fn submit(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    submission: Submission,
) -> Result<(), Refusal> {
    let span = tracing::info_span!(
        "router.push",
        repository.id = %context.repository,
        pusher = context.client.user
    );
    Box::pin(push(coordinator, context, submission)).instrument(span).await
}

async fn push(
    coordinator: &Arc<PushCoordinator>,
    context: &PushContext,
    submission: Submission,
) -> Result<(), Refusal> {
    let started = Instant::now();
    let refuse = |refusal: Refusal| {
        let refusal = refusal.of(context.repository);
        record(coordinator, &refusal, started);
        refusal
    };
    let snapshot = match PushSnapshot::read(coordinator, context.repository).await {
        Ok(snapshot) => snapshot.ok_or_else(Refusal::removed)?,
        Err(error) => {
            tracing::warn!(error = with_causes(&error), "cannot route push");
            return Err(refuse(Refusal::unavailable(DATABASE_DOWN_MESSAGE)));
        }
    };
    let Submission { command, mut pack, fast_forward_only, key } = submission;
    check_syntax(&command, snapshot.repository.object_format).map_err(refuse)?;
    let memory = reserve_parser(coordinator, &context.client)?;

    let commands = vec![command];
    let request =
        ReceivePackRequest { commands, fast_forward_only, key, ..ReceivePackRequest::default() };
    let pack = pack.as_mut().filter(|_| request.has_pack());
    let task = match start_push(coordinator, &snapshot, &request, pack, context, started).await {
        Ok(task) => task,
        Err(finished) => return finished.refusal.map_or(Ok(()), Err),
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
        receiver.await.map_err(|_| Refusal::new(RefusalKind::Unknown, UNKNOWN_OUTCOME_MESSAGE))?;
    finished.refusal.map_or(Ok(()), Err)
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
