//! A minimal CGI server for stock `git http-backend`.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use std::io::{Seek as _, Write as _};
use std::path::{Path, PathBuf};
use tokio::runtime::{Builder, Runtime};

/// Optional features that routers also enable. Everything else has git's default.
pub const CONFIG: &str = "'http.receivepack=true' 'http.uploadarchive=true' \
    'receive.advertisePushOptions=true' \
    'uploadpack.allowFilter=true' 'uploadpack.allowAnySHA1InWant=true'";

/// Serves the repositories in a directory until dropped.
pub struct HttpBackend {
    /// Base URL, without a trailing slash.
    pub url: String,
    _runtime: Runtime,
}

impl HttpBackend {
    pub fn start(root: &Path) -> Self {
        Self::start_on(root, "127.0.0.1")
    }

    pub fn start_on(root: &Path, ip: &str) -> Self {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("serve git");
        let listener = runtime.block_on(tokio::net::TcpListener::bind((ip, 0))).expect("serve git");
        let url = format!("http://{}", listener.local_addr().expect("serve git"));
        let app = axum::Router::new().fallback(run_cgi).with_state(root.to_path_buf());
        runtime.spawn(async move { axum::serve(listener, app).await });
        Self { url, _runtime: runtime }
    }
}

async fn run_cgi(State(root): State<PathBuf>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let mut input = tempfile::tempfile().expect("serve git");
    input
        .write_all(&axum::body::to_bytes(body, usize::MAX).await.expect("serve git"))
        .expect("serve git");
    input.rewind().expect("serve git");
    let header =
        |name: &str| parts.headers.get(name).map_or("", |value| value.to_str().expect("serve git"));
    let mut command = tokio::process::Command::from(isolated("git"));
    command.arg("http-backend").stdin(input).env("GIT_PROJECT_ROOT", root).envs([
        ("GIT_CONFIG_PARAMETERS", CONFIG),
        ("GIT_HTTP_EXPORT_ALL", "1"),
        ("REQUEST_METHOD", parts.method.as_str()),
        ("PATH_INFO", parts.uri.path()),
        ("QUERY_STRING", parts.uri.query().unwrap_or_default()),
        ("CONTENT_TYPE", header("content-type")),
        ("HTTP_CONTENT_ENCODING", header("content-encoding")),
        ("HTTP_GIT_PROTOCOL", header("git-protocol")),
    ]);
    let mut output = command.output().await.expect("serve git").stdout;
    let end = output.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("CGI headers");
    let body = output.split_off(end + 4);
    let mut response = Response::builder();
    for (name, value) in std::str::from_utf8(&output)
        .expect("serve git")
        .lines()
        .filter_map(|line| line.split_once(": "))
    {
        response = if name == "Status" {
            response.status(&value[..3])
        } else {
            response.header(name, value)
        };
    }
    response.body(Body::from(body)).expect("serve git")
}

/// Builds a command that ignores the user's locale, proxies and git configuration.
pub fn isolated(program: &str) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").expect("serve git"))
        .env("GIT_CONFIG_NOSYSTEM", "1");
    command
}
