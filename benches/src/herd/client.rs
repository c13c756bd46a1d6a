//! A protocol 2 client that discards packs. Git would spend more CPU time on indexing a pack than
//! the server spends on sending it.

use anyhow::{Context as _, ensure};
use reqwest::{RequestBuilder, Response, StatusCode};
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time allowed for one request, and for its retries.
const TIMEOUT: Duration = Duration::from_mins(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bytes at the start of a response that must contain the pack's signature.
const HEAD_SIZE: usize = 16 * 1024;

/// Makes requests distinct, across all clients.
static NEXT_NONCE: AtomicU64 = AtomicU64::new(1);

/// How much history a fetch requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    One,
    Full,
}

/// Fetches one repository's `HEAD` as one user.
#[derive(Debug, Clone)]
pub(crate) struct FetchClient {
    http: reqwest::Client,
    url: String,
    token: String,
    /// Object ID of `HEAD`.
    head: String,
}

impl FetchClient {
    /// Creates a client that connects from `127.0.0.HOST`.
    pub(crate) fn new(url: &str, token: String, head: &str, host: u8) -> anyhow::Result<Self> {
        let http = trued_runtime::http::plain_client_builder()?
            .local_address(Some(Ipv4Addr::new(127, 0, 0, host).into()))
            .timeout(TIMEOUT)
            .build()?;
        Ok(Self { http, url: url.to_owned(), token, head: head.to_owned() })
    }

    /// Requests the advertisement.
    pub(crate) async fn capabilities(&self) -> anyhow::Result<()> {
        let url = format!("{}/info/refs?service=git-upload-pack", self.url);
        self.send(self.http.get(url)).await?.bytes().await?;
        Ok(())
    }

    /// Returns a client of the same user that can list the refs of another repository.
    pub(crate) fn with_url(&self, url: String) -> Self {
        Self { url, ..self.clone() }
    }

    /// Sends the three requests of `git clone --depth 1`.
    pub(crate) async fn shallow_clone(&self) -> anyhow::Result<()> {
        self.capabilities().await?;
        self.list_refs().await?;
        discard_pack(self.request_pack(Depth::One, None).await?).await
    }

    /// Lists the branches and tags.
    pub(crate) async fn list_refs(&self) -> anyhow::Result<()> {
        let arguments = [
            "peel",
            "symrefs",
            "ref-prefix HEAD",
            "ref-prefix refs/heads/",
            "ref-prefix refs/tags/",
        ];
        let refs = self.command("ls-refs", &arguments).await?.bytes().await?;
        ensure!(refs.ends_with(b"0000"), "a ref listing failed: {}", refs.escape_ascii());
        Ok(())
    }

    /// Fetches a pack with a request that was never sent before, and returns the duration.
    pub(crate) async fn uncacheable_fetch(&self, depth: Depth) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let nonce = NEXT_NONCE.fetch_add(1, Ordering::Relaxed);
        discard_pack(self.request_pack(depth, Some(nonce)).await?).await?;
        Ok(started.elapsed())
    }

    /// Requests a pack. A `nonce` is sent as a shallow commit that does not exist, which changes
    /// the cache key but not git's work.
    pub(crate) async fn request_pack(
        &self,
        depth: Depth,
        nonce: Option<u64>,
    ) -> anyhow::Result<Response> {
        let want = format!("want {}", self.head);
        let width = self.head.len();
        let shallow = nonce.map(|nonce| format!("shallow {nonce:0width$x}"));
        let mut arguments = vec!["thin-pack", "no-progress", "include-tag", "ofs-delta"];
        arguments.extend(shallow.as_deref());
        arguments.extend((depth == Depth::One).then_some("deepen 1"));
        arguments.extend([want.as_str(), "done"]);
        self.command("fetch", &arguments).await
    }

    async fn command(&self, name: &str, arguments: &[&str]) -> anyhow::Result<Response> {
        let format = if self.head.len() == 40 { "sha1" } else { "sha256" };
        let command = format!("command={name}");
        let format = format!("object-format={format}");
        let body = format!("{}0001{}0000", packets(&[&command, &format])?, packets(arguments)?);
        let request = self.http.post(format!("{}/git-upload-pack", self.url));
        self.send(
            request.header("Content-Type", "application/x-git-upload-pack-request").body(body),
        )
        .await
    }

    /// Sends a request, and retries it while a concurrency limit rejects it.
    async fn send(&self, request: RequestBuilder) -> anyhow::Result<Response> {
        let request =
            request.basic_auth("git", Some(&self.token)).header("Git-Protocol", "version=2");
        let started = Instant::now();
        loop {
            let response = request.try_clone().context("cannot copy the request")?.send().await?;
            let rejected = matches!(
                response.status(),
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
            );
            if !rejected || started.elapsed() > TIMEOUT {
                return Ok(response.error_for_status()?);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Reads a response, and fails unless it has a pack's signature and a final flush packet.
pub(crate) async fn discard_pack(mut response: Response) -> anyhow::Result<()> {
    let mut head = Vec::new();
    let mut tail = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        head.extend_from_slice(&chunk[..chunk.len().min(HEAD_SIZE - head.len())]);
        tail.extend_from_slice(&chunk[chunk.len().saturating_sub(200)..]);
        tail.drain(..tail.len().saturating_sub(200));
    }
    ensure!(
        head.windows(5).any(|bytes| bytes == b"\x01PACK") && tail.ends_with(b"0000"),
        "a fetch returned no complete pack; the response ends with: {}",
        tail.escape_ascii()
    );
    Ok(())
}

/// Encodes pkt-lines.
fn packets(lines: &[&str]) -> Result<String, std::fmt::Error> {
    let mut encoded = String::new();
    for line in lines {
        writeln!(encoded, "{:04x}{line}", line.len() + 5)?;
    }
    Ok(encoded)
}
