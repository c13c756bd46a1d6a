//! Serves a push: passes the client's input to the service, and ends it after the pack.

use std::io;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use trued_runtime::body::{ByteStream, into_stream};
use trued_runtime::listener::UploadLimit;

use super::input::Input;
use super::scanner::PushScanner;
use super::{Bridge, MAX_STATE_BYTES, SessionError};
use crate::service::GitCall;

/// Memory of a [`PushScanner`] in bytes.
const SCANNER_MEMORY: usize = 96 * 1024;

/// Serves everything that follows the advertisement.
pub(super) async fn serve(bridge: &mut Bridge<'_>, mut input: Input) -> Result<(), SessionError> {
    let _scanner_memory = bridge.session.memory.reserve(SCANNER_MEMORY)?;
    let mut scanner = Box::new(PushScanner::new(bridge.session.max_inflated_size));

    // Git compresses objects after it has sent the commands. Starting the request only with the
    // pack keeps that pause from holding a permit and an upload on each replica.
    let mut head = Vec::new();
    let mut head_memory = bridge.session.memory.empty();
    while !scanner.is_complete() && !scanner.has_pack_started() && head.len() < MAX_STATE_BYTES {
        let result = scan(scanner, input.bytes().await?).await;
        let (advanced, block) =
            result.map_err(|error| SessionError::InvalidRequest(error.to_string()))?;
        scanner = advanced;
        head.extend_from_slice(&block);
        head_memory.grow_to(head.capacity())?;
    }

    // A shallow clone lists its shallow commits even if it has nothing to push.
    if scanner.is_complete() && !scanner.has_commands() {
        return Ok(());
    }

    let failure = Arc::new(OnceLock::new());
    let request = request_body(head_memory.attach(head), scanner, input, Arc::clone(&failure));
    match bridge.call(GitCall::Push(request)).await {
        Ok(response) => bridge.relay(response).await,
        Err(error) => Err(failure.get().cloned().map_or(error, SessionError::InvalidRequest)),
    }
}

/// Returns `head` and the rest of the request. Stores the reason in `failure` if the stream fails,
/// because the service reports only that the push was interrupted.
fn request_body(
    head: Bytes,
    scanner: Box<PushScanner>,
    input: Input,
    failure: Arc<OnceLock<String>>,
) -> ByteStream {
    let blocks = into_stream(UploadLimit::default().apply(Body::from_stream(input.rest())));
    let rest = stream::try_unfold((scanner, blocks), |(scanner, mut blocks)| async move {
        if scanner.is_complete() {
            return Ok(None);
        }
        let block = blocks.try_next().await?.ok_or_else(|| {
            io::Error::new(io::ErrorKind::UnexpectedEof, SessionError::Disconnected)
        })?;
        let (scanner, block) = scan(scanner, block).await?;
        Ok::<_, io::Error>(Some((block, (scanner, blocks))))
    });
    let rest = rest.inspect_err(move |error| {
        let _ = failure.set(error.to_string());
    });
    stream::iter([Ok(head)]).chain(rest).fuse().boxed()
}

/// Scans a block on a blocking thread, because it may inflate to a thousand times its size. Returns
/// the part that belongs to the request.
async fn scan(
    mut scanner: Box<PushScanner>,
    mut block: Bytes,
) -> io::Result<(Box<PushScanner>, Bytes)> {
    let task = trued_runtime::blocking::run(move || {
        let length = scanner.scan(&block).map_err(io::Error::other)?;
        block.truncate(length);
        Ok::<_, io::Error>((scanner, block))
    });
    task.await?
}
