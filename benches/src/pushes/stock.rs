//! An unreplicated Git server: `git http-backend` as a CGI program, with `fsync` on.

use super::writers::{create_repository, git};
use crate::herd::fleet::stdout_of;
use crate::isolated_runtime::IsolatedRuntime;
use anyhow::Context as _;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use parking_lot::Mutex;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::{ChildStdin, ChildStdout};
use tokio::task::JoinSet;
use tokio_util::io::ReaderStream;
use wait4::Wait4 as _;

/// The prefix that both servers hide.
pub(super) const HIDDEN_REFS: &str = "refs/pull";
/// The value of `core.fsync` that makes git sync objects and refs before it acknowledges a push.
pub(super) const FSYNC: &str = "committed,reference";
const MAX_REQUEST_SIZE: usize = 2 << 30;
/// The capacity of a pipe.
const BLOCK_SIZE: usize = 64 * 1024;

/// A server for the repositories in a temporary directory. Dropping it deletes them.
pub(super) struct StockServer {
    _task: JoinSet<std::io::Result<()>>,
    runtime: IsolatedRuntime,
    /// CPU time of the backends that have exited, with their children.
    backend_cpu: Arc<Mutex<Duration>>,
    address: SocketAddr,
    root: TempDir,
}

impl StockServer {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let root = TempDir::new()?;
        let backend_cpu = Arc::new(Mutex::new(Duration::ZERO));
        let path = root.path().to_owned();
        let cpu = Arc::clone(&backend_cpu);
        let app = Router::new().fallback(move |request: Request| async move {
            run_backend(&path, cpu, request).await.unwrap_or_else(|error| {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")).into_response()
            })
        });

        let runtime = IsolatedRuntime::new("stock-git")?;
        let listen = async move {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let address = listener.local_addr()?;
            let listener = listener.tap_io(|stream| {
                let _ = stream.set_nodelay(true);
            });
            let mut task = JoinSet::new();
            task.spawn(async move { axum::serve(listener, app).await });
            anyhow::Ok((task, address))
        };
        let (task, address) = runtime.run(listen).await?;
        Ok(Self { _task: task, runtime, backend_cpu, address, root })
    }

    /// Returns the CPU time of the HTTP server and of the requests that have ended.
    pub(super) fn cpu_time(&self) -> Duration {
        self.runtime.cpu_time() + *self.backend_cpu.lock()
    }

    /// Creates a repository with one commit and `hidden_refs` hidden refs. Returns its path and
    /// URL.
    pub(super) fn create(&self, name: &str, hidden_refs: u32) -> anyhow::Result<(PathBuf, String)> {
        let path = self.root.path().join(name);
        create_repository(&path, hidden_refs)?;
        self.serve(name, path)
    }

    /// Copies a repository, and gives it a bitmap and a commit-graph. Returns its path and URL.
    pub(super) fn copy(&self, name: &str, source: &Path) -> anyhow::Result<(PathBuf, String)> {
        let path = self.root.path().join(name);
        let clone = ["clone", "-q", "--mirror", "--no-local"];
        stdout_of(git(self.root.path()).args(clone).arg(source.canonicalize()?).arg(name))?;
        stdout_of(git(&path).args(["repack", "-adbq"]))?;
        stdout_of(git(&path).args(["commit-graph", "write", "--reachable"]))?;
        self.serve(name, path)
    }

    /// Creates an empty repository that runs `fsck` on pushes, and returns its URL.
    pub(super) fn create_checked(&self, name: &str) -> anyhow::Result<String> {
        let path = self.root.path().join(name);
        stdout_of(git(self.root.path()).args(["init", "-q", "--bare", name]))?;
        stdout_of(git(&path).args(["config", "receive.fsckObjects", "true"]))?;
        // Real histories have these faults, and trued accepts them.
        for fault in ["badTimezone", "missingTaggerEntry", "zeroPaddedFilemode"] {
            stdout_of(git(&path).args(["config", &format!("receive.fsck.{fault}"), "ignore"]))?;
        }
        Ok(self.serve(name, path)?.1)
    }

    fn serve(&self, name: &str, path: PathBuf) -> anyhow::Result<(PathBuf, String)> {
        let settings = [
            ("uploadpack.allowFilter", "true"),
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

/// Handles a request with `git http-backend`. Adds its CPU time to `cpu` when it exits. Buffers the
/// request, and streams the response.
async fn run_backend(
    root: &Path,
    cpu: Arc<Mutex<Duration>>,
    request: Request,
) -> anyhow::Result<Response> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, MAX_REQUEST_SIZE).await?;
    let mut command = git(root);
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
    let input = child.stdin.take().context("git http-backend has no input")?;
    let output = child.stdout.take().context("git http-backend has no output")?;
    // Tokio would discard the resource usage when it reaps the process.
    tokio::task::spawn_blocking(move || {
        if let Ok(exit) = child.wait4() {
            *cpu.lock() += exit.rusage.utime + exit.rusage.stime;
        }
    });
    ChildStdin::from_std(input)?.write_all(&body).await?;
    read_cgi_response(ChildStdout::from_std(output)?).await
}

async fn read_cgi_response(output: ChildStdout) -> anyhow::Result<Response> {
    let mut lines = BufReader::new(output).lines();
    let mut response = Response::builder();
    loop {
        let line = lines.next_line().await?.context("git http-backend returned no headers")?;
        if line.is_empty() {
            let body = ReaderStream::with_capacity(lines.into_inner(), BLOCK_SIZE);
            return Ok(response.body(Body::from_stream(body))?);
        }
        response = match line.split_once(": ").context("invalid CGI header")? {
            ("Status", status) => response.status(status.get(..3).unwrap_or(status)),
            (name, value) => response.header(name, value),
        };
    }
}
