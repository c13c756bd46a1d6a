//! Streams the refs and the pack of a source as one request body, with bounded memory.

use super::progress::ImportProgress;
use super::source::{ImportSource, RefSnapshot};
use axum::body::{Body, Bytes};
use futures::{StreamExt as _, stream};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use trued_model::attempt::SMALL_REPOSITORY;

/// Bytes read from git at a time.
const CHUNK_SIZE: usize = 256 * 1024;
const BUFFERED_CHUNKS: usize = 16;
/// How long git may take to exit after its last byte.
const GIT_EXIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Passes `record`, HEAD, the refs and a pack of all reachable objects to `call`.
///
/// If git fails, the body ends early. The agents reject the truncated pack, so the server abandons
/// the import instead of keeping it to be resumed.
pub async fn upload<T, F: Future<Output = anyhow::Result<T>>>(
    source: &ImportSource,
    record: &[u8],
    content: &RefSnapshot,
    progress: &ImportProgress,
    call: impl FnOnce(Body) -> F,
) -> anyhow::Result<T> {
    progress.phase("copying");
    let list = Bytes::from([record, content.text.as_slice()].concat());
    if content.tips.is_empty() {
        return call(list.into()).await;
    }
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let request = call_after_first_chunk(list, receiver, call);
    let (packed, response) = tokio::join!(pump(source, content, sender, progress), request);
    packed.and(response)
}

/// Delays a request until the pack begins. Git can count objects for minutes, and the server would
/// disconnect a client that is idle for that long.
async fn call_after_first_chunk<T, F: Future<Output = anyhow::Result<T>>>(
    list: Bytes,
    mut pack: mpsc::Receiver<Bytes>,
    call: impl FnOnce(Body) -> F,
) -> anyhow::Result<T> {
    let Some(first) = pack.recv().await else { anyhow::bail!("git wrote no pack") };
    let rest = stream::poll_fn(move |context| pack.poll_recv(context));
    let chunks = stream::iter([list, first]).chain(rest);
    call(Body::from_stream(chunks.map(std::io::Result::Ok))).await
}

/// Runs `git pack-objects` and sends its output until it or the request ends.
async fn pump(
    source: &ImportSource,
    content: &RefSnapshot,
    sender: mpsc::Sender<Bytes>,
    progress: &ImportProgress,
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
            // Git writes small pieces, and each one would wake the server and every agent.
            let mut chunk = Vec::with_capacity(CHUNK_SIZE);
            let count = (&mut stdout).take(CHUNK_SIZE as u64).read_to_end(&mut chunk).await?;
            sent += count as u64;
            let is_small = sent <= SMALL_REPOSITORY.as_u64();
            if count == 0 {
                if is_small {
                    source.small_pack.get_or_init(|| small_pack);
                }
                return Ok(true);
            }
            if is_small {
                small_pack.extend_from_slice(&chunk);
            }
            if sender.send(chunk.into()).await.is_err() {
                // This is not a source error. The response reports any failure.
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
        progress.phase("publishing");
        return Ok(());
    }
    let stderr = result.stderr.trim().replace('\n', "; ");
    anyhow::bail!("the repository is corrupt: git cannot read all objects: {stderr}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    async fn request_starts_at_first_chunk_and_loses_no_data() {
        let (sender, receiver) = mpsc::channel(4);
        let called = AtomicBool::new(false);
        let call = call_after_first_chunk("refs ".into(), receiver, async |body| {
            called.store(true, Ordering::Relaxed);
            Ok(axum::body::to_bytes(body, usize::MAX).await?)
        });
        let feed = async {
            tokio::task::yield_now().await;
            assert!(!called.load(Ordering::Relaxed), "there is nothing to send yet");
            for chunk in ["PACK", " and", " more"] {
                sender.send(Bytes::from(chunk)).await.unwrap();
            }
            drop(sender);
        };
        let (sent, ()) = tokio::join!(call, feed);
        assert_eq!(sent.unwrap(), "refs PACK and more");
    }
}
