//! An unreplicated Git server: `git http-backend` as a CGI program, with `fsync` on.

use super::writers::{create_repository, git};
use crate::herd::fleet::stdout_of;
use anyhow::Context as _;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The prefix that both servers hide.
pub(super) const HIDDEN_REFS: &str = "refs/pull";
/// The value of `core.fsync` that makes git sync objects and refs before it acknowledges a push.
pub(super) const FSYNC: &str = "committed,reference";
const MAX_REQUEST_SIZE: usize = 1 << 20;

/// A server for the repositories in a temporary directory. Dropping it deletes them.
pub(super) struct StockServer {
    _task: JoinSet<std::io::Result<()>>,
    address: SocketAddr,
    root: TempDir,
}

impl StockServer {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let root = TempDir::new()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let path = root.path().to_owned();
        let app = Router::new().fallback(move |request: Request| async move {
            run_backend(&path, request).await.unwrap_or_else(|error| {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response()
            })
        });
        let listener = listener.tap_io(|stream| {
            let _ = stream.set_nodelay(true);
        });
        let mut task = JoinSet::new();
        task.spawn(async move { axum::serve(listener, app).await });
        Ok(Self { _task: task, address, root })
    }

    /// Creates a repository with one commit and `hidden_refs` hidden refs. Returns its path and
    /// URL.
    pub(super) fn create(&self, name: &str, hidden_refs: u32) -> anyhow::Result<(PathBuf, String)> {
        let path = self.root.path().join(name);
        create_repository(&path, hidden_refs)?;
        let settings = [
            ("http.receivepack", "true"),
            ("core.fsync", FSYNC),
            ("transfer.hideRefs", HIDDEN_REFS),
        ];
        for (key, value) in settings {
            stdout_of(git(&path).args(["config", key, value]))?;
        }
        Ok((path, format!("http://{}/{name}", self.address)))
    }
}

/// Handles a request with `git http-backend`. Buffers both bodies, which are small.
async fn run_backend(root: &Path, request: Request) -> anyhow::Result<Response> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, MAX_REQUEST_SIZE).await?;
    let mut command = tokio::process::Command::from(git(root));
    command
        .arg("http-backend")
        .env("GIT_PROJECT_ROOT", root)
        .env("GIT_HTTP_EXPORT_ALL", "1")
        .env("REQUEST_METHOD", head.method.as_str())
        .env("PATH_INFO", head.uri.path())
        .env("QUERY_STRING", head.uri.query().unwrap_or_default())
        .env("CONTENT_LENGTH", body.len().to_string());
    for (header, variable) in [
        ("content-type", "CONTENT_TYPE"),
        ("content-encoding", "HTTP_CONTENT_ENCODING"),
        ("git-protocol", "HTTP_GIT_PROTOCOL"),
    ] {
        if let Some(value) = head.headers.get(header) {
            command.env(variable, value.to_str()?);
        }
    }
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("git http-backend has no input")?;
    let write = async move { input.write_all(&body).await };
    let ((), output) = tokio::try_join!(write, child.wait_with_output())?;
    parse_cgi_response(&output.stdout)
}

fn parse_cgi_response(output: &[u8]) -> anyhow::Result<Response> {
    let end = output.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    let end = end.context("git http-backend returned no headers")?;
    let mut response = Response::builder();
    for line in std::str::from_utf8(&output[..end])?.lines() {
        response = match line.split_once(": ").context("invalid CGI header")? {
            ("Status", status) => response.status(status.get(..3).unwrap_or(status)),
            (name, value) => response.header(name, value),
        };
    }
    Ok(response.body(Body::from(output[end + 4..].to_vec()))?)
}
