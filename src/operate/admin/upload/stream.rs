//! Streams one pack to several agents concurrently, reading it once and with bounded memory.

use super::UploadProgress;
use super::source::{ImportSource, RefSnapshot};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::BoxStream;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use trued_api_types::{ImportPlan, ImportTarget};
use trued_model::attempt::SMALL_REPOSITORY;
use trued_model::wire::RpcErrorCode;
use trued_rpc::{CallError, Importer};

/// Bytes read from git at a time.
const CHUNK_SIZE: usize = 64 * 1024;

/// Chunks buffered per agent (4 MiB).
const BUFFERED_CHUNKS: usize = 64;

/// How long an agent may accept no data before it is dropped. Longer than an fsync on a busy disk.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long an agent may take to index the pack after the last byte.
const INDEX_TIMEOUT: Duration = Duration::from_hours(1);

/// How long git may take to exit after its last byte.
const GIT_EXIT_TIMEOUT: Duration = Duration::from_mins(1);

/// The source cannot be read completely, so a retry will not help.
#[derive(Debug, thiserror::Error)]
#[error("the repository is corrupt: git cannot read all objects: {0}")]
pub struct CorruptSourceError(String);

/// A piece of a request body. An error makes the receiver discard the upload.
pub type Chunk = Result<Bytes, std::io::Error>;

/// Streams the pack to all planned agents and returns those that accepted it.
pub async fn to_all<'a>(
    source: &ImportSource,
    content: &RefSnapshot,
    plan: &'a ImportPlan,
    importer: &Importer,
    progress: &impl UploadProgress,
) -> anyhow::Result<Vec<&'a ImportTarget>> {
    if content.tips.is_empty() {
        return Ok(plan.replicas.iter().collect());
    }
    progress.phase("copying");

    let mut senders = Vec::new();
    let mut calls = Vec::new();
    for replica in &plan.replicas {
        let (sender, receiver) = mpsc::channel::<Chunk>(BUFFERED_CHUNKS);
        senders.push((replica.to.name.as_str(), Some(sender)));
        let call = |chunks| {
            let body = reqwest::Body::wrap_stream(chunks);
            importer.pack(&replica.to, &replica.grant, plan.id, content.format, body, INDEX_TIMEOUT)
        };
        calls.push(call_after_first_chunk(receiver, call));
    }

    let feeding = feed(source, content, &mut senders, progress);
    // The feeder drops the senders when it finishes, which lets the uploads complete.
    let (fed, responses) = tokio::join!(feeding, join_all(calls));
    fed?;

    let mut accepted = Vec::new();
    let mut failed = Vec::new();
    for (replica, response) in plan.replicas.iter().zip(responses) {
        match response {
            Ok(_) => accepted.push(replica),
            // An earlier run published this replica. The finish step compares its content.
            Err(CallError::Rejected(rpc_error)) if rpc_error.code == RpcErrorCode::Exists => {
                accepted.push(replica);
            }
            Err(error) => {
                progress.warn(&format!("{}: {error}", replica.to.name));
                failed.push((replica.to.name.as_str(), error));
            }
        }
    }
    if u32::try_from(accepted.len()).unwrap_or(u32::MAX) < plan.quorum {
        return Err(super::ImportQuorumError::new(accepted.len(), plan, &failed).into());
    }
    Ok(accepted)
}

/// Streams HEAD, the refs and a pack of all reachable objects as one request body.
pub async fn to_one<T, F: Future<Output = anyhow::Result<T>>>(
    source: &ImportSource,
    content: &RefSnapshot,
    progress: &impl UploadProgress,
    call: impl FnOnce(BoxStream<'static, Chunk>) -> F,
) -> anyhow::Result<T> {
    progress.phase("copying");
    let list = futures::stream::iter([Chunk::Ok(Bytes::from(content.text.clone()))]);
    if content.tips.is_empty() {
        return call(list.boxed()).await;
    }
    let (sender, receiver) = mpsc::channel::<Chunk>(BUFFERED_CHUNKS);
    let mut senders = [("the controller", Some(sender))];
    let feeding = feed(source, content, &mut senders, progress);
    let called = call_after_first_chunk(receiver, |chunks| call(list.chain(chunks).boxed()));
    match tokio::join!(feeding, called) {
        (Err(broken), _) => Err(broken),
        (Ok(()), response) => response,
    }
}

/// Delays a request until its first chunk is available. Git can count objects for minutes, and an
/// agent would disconnect a client that is idle for that long.
async fn call_after_first_chunk<F: Future>(
    mut receiver: mpsc::Receiver<Chunk>,
    call: impl FnOnce(BoxStream<'static, Chunk>) -> F,
) -> F::Output {
    let first = futures::stream::iter(receiver.recv().await);
    call(first.chain(chunks(receiver)).boxed()).await
}

fn chunks(receiver: mpsc::Receiver<Chunk>) -> impl futures::Stream<Item = Chunk> + Send {
    futures::stream::unfold(receiver, |mut receiver| async move {
        receiver.recv().await.map(|chunk| (chunk, receiver))
    })
}

/// Each receiver's name and channel. The channel is `None` once the receiver has been dropped.
type Senders<'a> = [(&'a str, Option<mpsc::Sender<Chunk>>)];

/// Sends the pack with [`pump`], then closes every channel, with an error if sending failed.
async fn feed(
    source: &ImportSource,
    content: &RefSnapshot,
    senders: &mut Senders<'_>,
    progress: &impl UploadProgress,
) -> anyhow::Result<()> {
    let outcome = pump(source, content, senders, progress).await;
    for (_, sender) in senders.iter_mut() {
        if let (Some(sender), Err(error)) = (sender.take(), &outcome) {
            // Fail the stream instead of ending it, so that the agent discards the partial pack.
            let broken = std::io::Error::other(error.to_string());
            let _ = tokio::time::timeout(STALL_TIMEOUT, sender.send(Err(broken))).await;
        }
    }
    outcome
}

/// Runs `git pack-objects` and broadcasts its output until it ends or no receiver remains.
async fn pump(
    source: &ImportSource,
    content: &RefSnapshot,
    senders: &mut Senders<'_>,
    progress: &impl UploadProgress,
) -> anyhow::Result<()> {
    let mut git = source.pack()?;
    let stdin = git.stdin.take();
    let stdout = git.stdout.take();

    let tips = async {
        let Some(mut stdin) = stdin else { return };
        for tip in &content.tips {
            // If git exits early, its exit status reports the cause.
            if stdin.write_all(tip.as_bytes()).await.is_err()
                || stdin.write_all(b"\n").await.is_err()
            {
                return;
            }
        }
        let _ = stdin.shutdown().await;
    };

    let copying = async {
        let Some(mut stdout) = stdout else { return anyhow::Ok(true) };
        let mut sent = 0_u64;
        let mut small_pack = Vec::new();
        loop {
            let mut chunk = vec![0; CHUNK_SIZE];
            let count = stdout.read(&mut chunk).await?;
            sent += count as u64;
            let is_small = sent <= SMALL_REPOSITORY.as_u64();
            if count == 0 {
                if is_small {
                    source.small_pack.get_or_init(|| small_pack);
                }
                return Ok(true);
            }
            chunk.truncate(count);
            if is_small {
                small_pack.extend_from_slice(&chunk);
            }
            if !broadcast(&Bytes::from(chunk), senders, progress).await {
                // This is not a source error. The agents' responses report any failure.
                return Ok(false);
            }
            progress.set_sent(sent);
        }
    };

    // Write the tips while reading the pack, and stop when the pack ends.
    let mut copying = std::pin::pin!(copying);
    let is_complete = tokio::select! {
        biased;
        result = &mut copying => result?,
        () = tips => copying.await?,
    };
    if !is_complete {
        return Ok(());
    }

    let result = git.finish(GIT_EXIT_TIMEOUT, &CancellationToken::new()).await?;
    if result.code == Some(0) {
        return Ok(());
    }
    let stderr = result.stderr.trim().replace('\n', "; ");
    Err(CorruptSourceError(stderr).into())
}

/// Sends a chunk to every remaining agent. Returns whether any agent remains.
async fn broadcast(
    chunk: &Bytes,
    senders: &mut Senders<'_>,
    progress: &impl UploadProgress,
) -> bool {
    let sends = senders.iter_mut().map(|(name, slot)| async move {
        let Some(sender) = slot else { return };
        match tokio::time::timeout(STALL_TIMEOUT, sender.send(Ok(chunk.clone()))).await {
            Ok(Ok(())) => {}
            // The request has already finished and has its own result.
            Ok(Err(_)) => *slot = None,
            Err(_) => {
                progress.warn(&format!("{name} stalled and was dropped from the import"));
                // The channel is probably still full, and waiting would block the others.
                let _ = sender.try_send(Err(std::io::Error::other("stalled")));
                *slot = None;
            }
        }
    });
    join_all(sends).await;
    senders.iter().any(|(_, slot)| slot.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    async fn request_starts_at_first_chunk_and_loses_no_data() {
        let (sender, receiver) = mpsc::channel(4);
        let called = AtomicBool::new(false);
        let call = call_after_first_chunk(receiver, async |chunks: BoxStream<'static, Chunk>| {
            called.store(true, Ordering::Relaxed);
            chunks.map(|chunk| chunk.unwrap().to_vec()).concat().await
        });
        let feed = async {
            tokio::task::yield_now().await;
            assert!(!called.load(Ordering::Relaxed), "there is nothing to send yet");
            for chunk in ["PACK", " and", " more"] {
                sender.send(Ok(Bytes::from(chunk))).await.unwrap();
            }
            drop(sender);
        };
        let (sent, ()) = tokio::join!(call, feed);
        assert_eq!(sent, b"PACK and more");
    }
}
