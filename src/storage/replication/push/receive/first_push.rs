//! Handles a push to a repository that does not exist yet. The repository is created only after the
//! request has shown that it creates a ref and carries objects.

use super::{counted, drain_and_reject, push, reject_unparsable, request_limits, reserve_parser};
use crate::push::commands::{self, ParsedRequest, ReceivePackRequest};
use crate::push::policy::Policy;
use crate::push::snapshot::PushSnapshot;
use crate::push::{AccessCheck, DATABASE_DOWN_MESSAGE, PushContext, PushCoordinator, PushResult};
use futures::{StreamExt as _, stream};
use std::io;
use std::sync::Arc;
use tokio::time::Instant;
use tracing::Instrument as _;
use trued_git::pack::PackHeader;
use trued_git::pktline::{FLUSH, PktLineReader};
use trued_model::branch_rules::RepositoryRules;
use trued_model::client::Client;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::refname::is_valid_ref;
use trued_model::refusal::Refusal;
use trued_runtime::body::ByteStream;
use trued_runtime::telemetry::with_causes;

/// Serves `git-receive-pack` for a missing repository. Awaits `create`, which must create a SHA-1
/// repository, only for a real push.
pub async fn receive_first_push(
    coordinator: &Arc<PushCoordinator>,
    client: &Client,
    access_check: Arc<dyn AccessCheck>,
    body: ByteStream,
    create: impl Future<Output = Result<RepositoryId, Refusal>>,
) -> Result<PushResult, Refusal> {
    let started = Instant::now();
    let mut memory = reserve_parser(coordinator, client)?;
    let mut reader = PktLineReader::new(body);
    let parsed =
        commands::read(&mut reader, ObjectFormat::Sha1, request_limits(coordinator), &mut memory)
            .await;
    let (request, rejection) = match parsed {
        Ok(ParsedRequest::Probe) => return Ok(PushResult::complete(FLUSH)),
        Ok(ParsedRequest::Rejected(request, reason)) => (request, Some(reason)),
        Ok(ParsedRequest::Push(request)) => {
            // Rules select by ID and label too, so they apply once the repository exists.
            let rules = RepositoryRules::default();
            let policy = Policy {
                hidden_refs: &coordinator.settings.hidden_refs,
                rules: &rules,
                user: &client.user,
                ref_limit: access_check.ref_limit(),
            };
            let reason = "repository not found: a first push must create a ref that is valid, \
                          permitted and not hidden";
            let rejection = (!creates_ref(&policy, &request).await).then(|| reason.to_owned());
            (request, rejection)
        }
        Err(error) => return reject_unparsable(coordinator, reader, &error, memory).await,
    };

    let memory = Arc::new(memory);
    let mut rest = reader.rest();
    let created = if let Some(reason) = rejection {
        Err(Refusal::forbidden(reason))
    } else {
        let peeked = peek(rest, PackHeader::LEN).await;
        let (start, whole) =
            peeked.map_err(|cause| counted(coordinator, Refusal::of_body(&cause)))?;
        rest = whole;
        if is_nonempty_pack(&start) {
            create.await
        } else {
            let reason = "repository not found: a first push must send a pack with objects";
            Err(Refusal::forbidden(reason))
        }
    };
    let snapshot = match read_created(coordinator, created).await {
        Ok(snapshot) => snapshot,
        Err(refusal) => {
            let result = drain_and_reject(coordinator, rest, &request, refusal, started).await;
            return Ok(result.holding(memory));
        }
    };

    let id = snapshot.repository.id;
    let span = tracing::info_span!("router.push", repository.id = %id, pusher = client.user);
    let context =
        PushContext { repository: id, client: client.clone(), access_check: Some(access_check) };
    let result = push(coordinator, &snapshot, &request, rest, &context, started, &memory)
        .instrument(span)
        .await;
    result.map(|result| result.holding(memory))
}

/// Reads the repository that a first push has created, or that was created concurrently.
async fn read_created(
    coordinator: &PushCoordinator,
    created: Result<RepositoryId, Refusal>,
) -> Result<PushSnapshot, Refusal> {
    match PushSnapshot::read(coordinator, created?).await {
        Ok(Some(snapshot)) if snapshot.repository.object_format == ObjectFormat::Sha1 => {
            Ok(snapshot)
        }
        Ok(_) => Err(Refusal::invalid("the repository changed concurrently: try again")),
        Err(error) => {
            tracing::warn!(error = with_causes(&error), "cannot route push");
            Err(Refusal::unavailable(DATABASE_DOWN_MESSAGE))
        }
    }
}

/// Whether any command could succeed in an empty repository.
async fn creates_ref(policy: &Policy<'_>, request: &ReceivePackRequest) -> bool {
    let rejected = policy.check(request).await.into_rejections();
    request.commands.iter().any(|command| {
        command.old.is_none()
            && command.new.is_some()
            && is_valid_ref(&command.name.0)
            && !rejected.contains_key(&command.name)
    })
}

/// Returns up to `length` bytes from the start of a stream, and the whole stream.
pub(super) async fn peek(body: ByteStream, length: usize) -> io::Result<(Vec<u8>, ByteStream)> {
    let mut body = body.fuse();
    let mut start = Vec::new();
    let mut chunks = Vec::new();
    while start.len() < length {
        let Some(chunk) = body.next().await.transpose()? else { break };
        if !chunk.is_empty() {
            start.extend(chunk.iter().take(length - start.len()));
            chunks.push(Ok(chunk));
        }
    }
    Ok((start, stream::iter(chunks).chain(body).boxed()))
}

pub(super) fn is_nonempty_pack(start: &[u8]) -> bool {
    PackHeader::parse(start).is_some_and(|header| header.is_supported() && header.objects > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures::TryStreamExt as _;

    #[tokio::test]
    async fn peek_preserves_the_stream_for_any_chunking() {
        let pack = b"PACK\0\0\0\x02\0\0\0\x01objects";
        for size in 1..=pack.len() {
            let chunks = pack.chunks(size).map(|chunk| Ok(Bytes::from_static(chunk)));
            let (start, whole) = peek(stream::iter(chunks).boxed(), PackHeader::LEN).await.unwrap();
            assert!(is_nonempty_pack(&start), "{size}");
            assert_eq!(whole.try_collect::<Vec<_>>().await.unwrap().concat(), pack);
        }
    }
}
