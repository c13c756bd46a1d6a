//! Helpers for the tests of all crates (feature `test-util`).

#![allow(clippy::expect_used, clippy::missing_panics_doc, reason = "a panic fails the test")]

use crate::http::{Proxies, TrustedRoots, plain_client_builder};
use crate::listener::{self, ListenerSettings, Transport};
use crate::mtls::Identity;
use crate::shutdown::Shutdown;
use crate::tls::ServerCertificate;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::collections::HashSet;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use trued_model::grant::{Component, Credentials, GRANT_HEADER, Grant, Role};

/// Reports that the current test cannot run on this machine. The caller then returns early.
///
/// The test harness has no run-time skip, so the line bypasses its output capture and is appended
/// to the file named by `TRUED_TEST_SKIPS`, which `script/test` summarizes.
pub fn skip(reason: &str) {
    let line = format!("skipped {}: {reason}\n", std::thread::current().name().unwrap_or("test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
    if let Some(path) = std::env::var_os("TRUED_TEST_SKIPS") {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }
}

/// Whether this is a run of `script/test --full`.
#[must_use]
pub fn is_full_run() -> bool {
    std::env::var_os("TRUED_TEST_FULL").is_some()
}

/// Returns whether a test that belongs only to `script/test --full` may run, and otherwise reports
/// it as skipped.
#[must_use]
pub fn require_full_run() -> bool {
    if !is_full_run() {
        skip("runs only with script/test --full");
    }
    is_full_run()
}

/// Returns a plain HTTP client that follows redirects.
#[must_use]
pub fn http_client() -> reqwest::Client {
    let builder = plain_client_builder().expect("initialize TLS");
    builder.redirect(reqwest::redirect::Policy::default()).build().expect("build HTTP client")
}

/// Sends a GET request with a new [`http_client`].
///
/// # Errors
/// Fails if no response arrives.
pub async fn http_get(url: impl reqwest::IntoUrl) -> reqwest::Result<reqwest::Response> {
    http_client().get(url).send().await
}

/// Creates a CA (`ca.pem`), a localhost certificate signed by it (`server.pem`, `server.key`) and
/// an unrelated CA (`another.pem`). `more` adds subject alternative names, such as `,IP:10.0.0.1`.
pub fn create_certificates(directory: &Path, more: &str) {
    let script = "set -e
openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=authority -keyout ca.key -out ca.pem
openssl req -newkey rsa:2048 -nodes -subj /CN=localhost -keyout server.key -out server.csr
printf 'subjectAltName=DNS:localhost,IP:127.0.0.1%s\\nbasicConstraints=CA:FALSE\\n' \"$1\" > server.ext
openssl x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile server.ext -out server.pem
openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=another -keyout another.key -out another.pem";
    let output = Command::new("sh")
        .args(["-c", script, "sh", more])
        .current_dir(directory)
        .output()
        .expect("run sh");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the proxies of an environment that has only `variables`.
///
/// # Errors
/// Fails if a proxy is invalid.
pub fn proxies(variables: &[(&str, &str)]) -> anyhow::Result<Proxies> {
    Proxies::from_variables(|name| {
        variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
    })
}

/// Serves `routes` over plain HTTP on loopback until the test's runtime ends.
pub async fn serve_http(routes: axum::Router) -> std::net::SocketAddr {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = socket.local_addr().expect("local address");
    tokio_util::task::TaskTracker::new().spawn(axum::serve(socket, routes).into_future());
    address
}

/// Serves `routes` over HTTPS until the test's runtime ends, with certificates that it creates in
/// `directory`. Returns the base URL and the roots that trust the server.
pub async fn serve_https(directory: &Path, routes: axum::Router) -> (String, TrustedRoots) {
    create_certificates(directory, "");
    let (chain, key) = (directory.join("server.pem"), directory.join("server.key"));
    let certificate = Arc::new(ServerCertificate::open(&chain, &key).expect("load certificate"));
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let url = format!("https://{}", socket.local_addr().expect("local address"));
    let (transport, settings) = (Transport::Tls(certificate), ListenerSettings::default());
    let tasks = Shutdown::new();
    tasks.spawn_once(listener::serve(socket, transport, settings, routes, tasks.clone()));
    (url, TrustedRoots::with_ca_file(&directory.join("ca.pem")).expect("load CA"))
}

/// Returns the identity whose secret key is 32 copies of `seed`.
#[must_use]
pub fn identity(seed: u8) -> Identity {
    Identity::from_seed(&[seed; 32]).expect("create identity")
}

/// Returns a component with the key of [`identity`]. `name` is also its ID.
#[must_use]
pub fn component(name: &str, role: Role, seed: u8) -> Component {
    let public_key = identity(seed).public_key();
    Component { id: name.into(), name: name.into(), role, public_key, next_public_key: None }
}

/// Returns the credentials of [`component`] in the fleet `fleet`, with no other components.
#[must_use]
pub fn credentials(name: &str, role: Role, seed: u8) -> Credentials {
    Credentials {
        fleet: "fleet".into(),
        component: component(name, role, seed),
        secret_key: STANDARD.encode([seed; 32]),
        previous_secret_key: None,
        components: Vec::new(),
        checksum_key: None,
    }
}

/// Returns a request's grant, which must be signed with the key of [`identity`].
#[must_use]
pub fn verified_grant(headers: &axum::http::HeaderMap, seed: u8) -> Grant {
    let text = headers[GRANT_HEADER].to_str().expect("read grant header");
    Grant::verify(text, |_| vec![identity(seed).public_key()]).expect("verify grant")
}

/// Binds a local port for a stub agent with the key of [`identity`]. Returns the URL and the future
/// that serves `routes`.
pub async fn stub_agent(
    seed: u8,
    routes: axum::Router,
) -> (String, impl Future<Output = ()> + Send + 'static) {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let url = format!("https://{}", socket.local_addr().expect("local address"));
    (url, serve_mtls(socket, identity(seed), routes))
}

/// Serves `routes` like an agent, over mutual TLS with any client key. Never completes. Dropping
/// the future closes the socket and all connections.
pub async fn serve_mtls(socket: tokio::net::TcpListener, identity: Identity, routes: axum::Router) {
    let (_keys, trusted) = tokio::sync::watch::channel(HashSet::new());
    let config = identity.server_config().expect("initialize TLS");
    let settings = ListenerSettings {
        header_timeout: Duration::from_hours(1),
        send_timeout: None,
        upload: None,
        ..ListenerSettings::default()
    };
    let tasks = Shutdown::new();
    let _stop = tasks.token().drop_guard();
    listener::serve(socket, Transport::MutualTls { config, trusted }, settings, routes, tasks)
        .await;
}

/// Writes the current thread's log, including debug lines, to `path` until the result is dropped.
#[must_use]
pub fn log_to_file(path: &Path) -> impl Sized + use<> {
    // While only one subscriber exists, a test on another thread can disable a log statement for
    // all threads by reaching it first.
    let second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(Arc::new(std::fs::File::create(path).expect("create log file")))
        .finish();
    (tracing::subscriber::set_default(subscriber), second)
}
