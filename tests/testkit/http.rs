//! HTTP and HTTPS clients and servers on loopback.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use trued_runtime::http::{Proxies, TrustedRoots, plain_client_builder};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::tls::ServerCertificate;

/// Returns a plain HTTP client that follows redirects.
pub fn http_client() -> reqwest::Client {
    let builder = plain_client_builder().expect("initialize TLS");
    builder.redirect(reqwest::redirect::Policy::default()).build().expect("build HTTP client")
}

/// Sends a GET request with a new [`http_client`].
pub async fn http_get(url: impl reqwest::IntoUrl) -> reqwest::Result<reqwest::Response> {
    http_client().get(url).send().await
}

/// Creates a CA (`ca.pem`), a localhost certificate signed by it (`server.pem`, `server.key`) and
/// an unrelated CA (`another.pem`). `more` adds subject alternative names, such as `,IP:10.0.0.1`.
pub fn create_certificates(directory: &Path, more: &str) {
    let script = r#"
        set -e
        request() { openssl req -newkey rsa:2048 -nodes "$@"; }
        request -x509 -days 2 -subj /CN=authority -keyout ca.key -out ca.pem
        request -subj /CN=localhost -keyout server.key -out server.csr
        echo "subjectAltName=DNS:localhost,IP:127.0.0.1$1" > server.ext
        echo "basicConstraints=CA:FALSE" >> server.ext
        openssl x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 \
            -extfile server.ext -out server.pem
        request -x509 -days 2 -subj /CN=another -keyout another.key -out another.pem"#;
    let output = Command::new("sh")
        .args(["-c", script, "sh", more])
        .current_dir(directory)
        .output()
        .expect("run sh");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the proxies of an environment that has only `variables`.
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
    let chain = directory.join("server.pem");
    let key = directory.join("server.key");
    let certificate = Arc::new(ServerCertificate::open(&chain, &key).expect("load certificate"));
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let url = format!("https://{}", socket.local_addr().expect("local address"));
    let transport = Transport::Tls(certificate);
    let settings = ListenerSettings::default();
    let tasks = Shutdown::new();
    tasks.spawn_once(listener::serve(socket, transport, settings, routes, tasks.clone()));
    (url, TrustedRoots::with_ca_file(&directory.join("ca.pem")).expect("load CA"))
}
