//! API client used by the commands.
//!
//! Each request uses its own connection, because a command sends few requests and they can be far
//! apart. TLS trusts the system's certificate authorities, or those in `SSL_CERT_FILE`.

use std::error::Error;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Method, Request, Response, Uri, header};
use hyper::client::conn::http1;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use reqwest::Url;
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::ServiceExt as _;
use trued_api_types::ErrorBody;
use trued_runtime::http::TrustedRoots;
use trued_server::local::UpFile;

use super::args::GlobalArgs;
use super::failure::{CliError, Exit};
use super::settings;

/// Timeout for an upload and its response. A repository can be many gigabytes.
const UPLOAD_TIMEOUT: Duration = Duration::from_hours(12);
/// Default request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for requests that run goal queries. Two versions of a goal may each reach their own
/// timeout, and the response reports which did.
const GOAL_QUERY_TIMEOUT: Duration = Duration::from_mins(30);

/// HTTP client for the trued API.
#[derive(Debug, Clone)]
pub struct ApiClient {
    connector: HttpsConnector<HttpConnector>,
    base: Url,
    token: Option<String>,
    timeout: Duration,
}

/// Environment variable that contains the API token.
const TOKEN_ENV_VAR: &str = "TRUED_TOKEN";

impl ApiClient {
    /// Creates a client for the API given by `--url` or the data directory.
    ///
    /// # Errors
    /// Fails if neither provides a URL, or if the `--config` file cannot be read.
    pub fn new(global: &GlobalArgs) -> anyhow::Result<Self> {
        if global.config.is_some() {
            // The configuration is unused here, but an invalid `--config` file is still reported.
            settings::layers(global)?;
        }
        let text = match &global.url {
            Some(url) => url.clone(),
            None => url_from_data_directory(&global.data)?,
        };
        let invalid_url = || {
            let failure =
                CliError::usage(format!("{text:?} is not a URL such as http://127.0.0.1:7080"));
            if text.contains("://") {
                failure
            } else {
                failure.hint(format!("did you mean http://{text}?"))
            }
        };
        let mut base: Url = text.parse().map_err(|_| invalid_url())?;
        if !matches!(base.scheme(), "http" | "https") {
            return Err(invalid_url().into());
        }
        base.set_path("/api/v1/");
        let connector = build_connector(&base)?;
        Ok(Self { connector, base, token: read_token(global)?, timeout: REQUEST_TIMEOUT })
    }

    /// Uses the longer timeout for requests that run goal queries.
    #[must_use]
    pub fn with_goal_timeout(self) -> Self {
        Self { timeout: GOAL_QUERY_TIMEOUT, ..self }
    }

    /// Sends a GET request. Path segments are escaped.
    ///
    /// # Errors
    /// Fails if the API is unreachable or rejects the request.
    pub async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> anyhow::Result<T> {
        self.send(Method::GET, self.endpoint_url(path, query)?, RequestBody::empty(self.timeout))
            .await
    }

    /// Sends a POST request with a JSON body.
    ///
    /// # Errors
    /// See [`ApiClient::get`].
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.send(
            Method::POST,
            self.endpoint_url(path, &[])?,
            RequestBody::json(body, self.timeout)?,
        )
        .await
    }

    /// Sends a PUT request with a JSON body.
    ///
    /// # Errors
    /// See [`ApiClient::get`].
    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &[&str],
        body: &impl Serialize,
    ) -> anyhow::Result<T> {
        self.send(
            Method::PUT,
            self.endpoint_url(path, &[])?,
            RequestBody::json(body, self.timeout)?,
        )
        .await
    }

    /// Sends a POST request with a binary body.
    ///
    /// # Errors
    /// See [`ApiClient::get`].
    pub async fn post_bytes<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        bytes: Vec<u8>,
    ) -> anyhow::Result<T> {
        self.stream(path, query, bytes.into()).await
    }

    /// Sends a POST request with a streamed binary body.
    ///
    /// # Errors
    /// See [`ApiClient::get`].
    pub async fn stream<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        bytes: Body,
    ) -> anyhow::Result<T> {
        self.send_stream(Method::POST, path, query, bytes).await
    }

    /// Sends a request with a streamed binary body.
    pub(crate) async fn send_stream<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, String)],
        bytes: Body,
    ) -> anyhow::Result<T> {
        let content = RequestBody {
            content_type: "application/octet-stream",
            body: bytes,
            timeout: UPLOAD_TIMEOUT,
        };
        self.send(method, self.endpoint_url(path, query)?, content).await
    }

    fn endpoint_url(&self, path: &[&str], query: &[(&str, String)]) -> anyhow::Result<Url> {
        let mut url = self.base.clone();
        url.path_segments_mut()
            .map_err(|()| CliError::usage("the API URL cannot have a path"))?
            .pop_if_empty()
            .extend(path);
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        Ok(url)
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        url: Url,
        content: RequestBody,
    ) -> anyhow::Result<T> {
        let path = url
            .query()
            .map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
        let mut request =
            Request::builder().method(method).uri(path).header(header::HOST, self.authority());
        if !content.content_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, content.content_type);
        }
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(content.body)?;
        let origin = format!("{}://{}", self.base.scheme(), self.authority()).parse()?;
        let response = self.call(origin, request, content.timeout).await;
        let response = response.map_err(|error| self.transport_failure(&error, content.timeout))?;
        let (status, bytes) = (response.status(), response.into_body());
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(|error| {
                CliError::new(
                    Exit::Failed,
                    format!("cannot parse the response from {}: {error}", self.base),
                )
                .into()
            });
        }
        Err(match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(problem) => api_error(problem),
            Err(_) => CliError::new(
                Exit::Failed,
                format!("{}: {status}: {}", self.base, String::from_utf8_lossy(&bytes).trim()),
            ),
        }
        .into())
    }

    /// Connects to `origin`, sends a request and reads the whole response within the timeout.
    async fn call(
        &self,
        origin: Uri,
        request: Request<Body>,
        request_timeout: Duration,
    ) -> Result<Response<Bytes>, TransportError> {
        let connecting = timeout(CONNECT_TIMEOUT, self.connector.clone().oneshot(origin));
        let timed_out =
            |_| TransportError::Connect(format!("connection timed out after {CONNECT_TIMEOUT:?}"));
        let stream = connecting
            .await
            .map_err(timed_out)?
            .map_err(|error| TransportError::Connect(root_cause(&*error)))?;
        timeout(request_timeout, exchange(stream, request))
            .await
            .map_err(|_| TransportError::TimedOut)?
    }

    /// Returns `host:port`.
    fn authority(&self) -> String {
        let (host, port) =
            (self.base.host_str().unwrap_or_default(), self.base.port_or_known_default());
        format!("{host}:{}", port.unwrap_or_default())
    }

    fn transport_failure(&self, error: &TransportError, timeout: Duration) -> CliError {
        let authority = self.authority();
        if matches!(error, TransportError::TimedOut) {
            return CliError::new(
                Exit::TimedOut,
                format!("{authority} did not respond within {timeout:?}"),
            );
        }
        let failure = CliError::new(
            Exit::Unreachable,
            format!("cannot reach the API at {authority}: {error}"),
        );
        if error.to_string().contains("certificate") {
            return failure.hint(
                "set SSL_CERT_FILE to the CA certificate that signed the server's certificate",
            );
        }
        failure.hint(
            "is `trued up` (or `trued serve`) running? use --url or TRUED_URL for another address",
        )
    }
}

/// A request body with its content type and timeout.
struct RequestBody {
    content_type: &'static str,
    body: Body,
    timeout: Duration,
}

impl RequestBody {
    fn empty(timeout: Duration) -> Self {
        Self { content_type: "", body: Body::empty(), timeout }
    }

    fn json(body: &impl Serialize, timeout: Duration) -> anyhow::Result<Self> {
        Ok(Self {
            content_type: "application/json",
            body: serde_json::to_vec(body)?.into(),
            timeout,
        })
    }
}

/// Reads the token from `--token-file` or the environment. Returns `None` if there is none, since
/// local clients may not need one.
fn read_token(global: &GlobalArgs) -> anyhow::Result<Option<String>> {
    let (text, source) = match &global.token_file {
        Some(path) => {
            let text = std::fs::read_to_string(path);
            let read_error = |error| {
                CliError::usage(format!("cannot read the token file {}: {error}", path.display()))
            };
            (text.map_err(read_error)?, path.display().to_string())
        }
        None => (std::env::var(TOKEN_ENV_VAR).unwrap_or_default(), TOKEN_ENV_VAR.to_owned()),
    };
    let token = text.trim();
    let is_printable = token.bytes().all(|byte| byte.is_ascii_graphic());
    if is_printable && (global.token_file.is_none() || !token.is_empty()) {
        return Ok((!token.is_empty()).then(|| token.to_owned()));
    }
    Err(CliError::usage(format!("{source} does not contain a valid token"))
        .hint("create one with `trued token create`")
        .into())
}

/// Reads the API URL that a running `trued up` recorded in its data directory.
fn url_from_data_directory(data: &Path) -> anyhow::Result<String> {
    let path = UpFile::path(data);
    let Ok(text) = std::fs::read_to_string(&path) else {
        let detail = if data.is_dir() { "" } else { ": no such directory" };
        let hint = match ancestor_data_directory(data) {
            _ if UpFile::path(Path::new("")).is_file() => {
                "the current directory is a data directory: pass --data .".to_owned()
            }
            Some(found) => format!(
                "found a data directory at {}: pass it with --data, or run this command in its \
                 parent",
                found.display()
            ),
            None => {
                "run this command in the directory that contains `trued-data`, or pass --data or \
                 --url; for `trued serve`, set TRUED_URL=http://127.0.0.1:7080 or its address; \
                 start a local fleet with `trued up`"
                    .to_owned()
            }
        };
        return Err(CliError::new(
            Exit::Unreachable,
            format!("no fleet is running in {}{detail}", data.display()),
        )
        .hint(hint)
        .into());
    };
    let file: UpFile = serde_json::from_str(&text)
        .map_err(|error| CliError::new(Exit::Failed, format!("{}: {error}", path.display())))?;
    if is_stale_up_file(data) {
        let message =
            format!("no fleet is running in {}: its `trued up` was killed", data.display());
        return Err(CliError::new(Exit::Unreachable, message)
            .hint("run `trued up` to resume with the existing data")
            .into());
    }
    Ok(file.url)
}

/// Whether `up.json` was left by a `trued up` that has died. Another fleet may be using its address
/// by now.
fn is_stale_up_file(data: &Path) -> bool {
    // If the lock file is missing or unreadable, try the address anyway.
    let Ok(lock) = File::open(data.join("lock")) else { return false };
    flock(&lock, FlockOperation::NonBlockingLockShared).is_ok()
}

/// Searches the ancestors of the working directory for a data directory with this name.
fn ancestor_data_directory(data: &Path) -> Option<PathBuf> {
    let cwd = std::env::current_dir().ok().filter(|_| data.is_relative())?;
    let name = data.file_name()?;
    cwd.ancestors()
        .skip(1)
        .map(|ancestor| ancestor.join(name))
        .find(|path| UpFile::path(path).is_file())
}

/// Converts an API error response to a command error with the matching exit code.
fn api_error(problem: ErrorBody) -> CliError {
    let exit = match problem.code.as_str() {
        "bad-request" | "not-found" | "unauthorized" | "forbidden" => Exit::Usage,
        "unsafe" => Exit::Unsafe,
        "unavailable" => Exit::Unreachable,
        _ => Exit::Failed,
    };
    CliError { exit, message: problem.message, hint: problem.hint }
}

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Reason why a request got no response.
#[derive(Debug, thiserror::Error)]
enum TransportError {
    /// The server is unreachable or its certificate is not trusted.
    #[error("{0}")]
    Connect(String),
    /// The connection closed before the response was complete.
    #[error("connection closed: {0}")]
    Closed(String),
    /// The request timed out.
    #[error("request timed out")]
    TimedOut,
}

/// Builds a connector for `url`. Root certificates are loaded only for HTTPS.
fn build_connector(url: &Url) -> anyhow::Result<HttpsConnector<HttpConnector>> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let config = TrustedRoots::default().tls_config(url)?;
    Ok(HttpsConnector::from((tcp, config)))
}

/// Sends one request over a new connection and reads the whole response.
async fn exchange(
    stream: MaybeHttpsStream<TokioIo<TcpStream>>,
    request: Request<Body>,
) -> Result<Response<Bytes>, TransportError> {
    let closed = |error: &(dyn Error + 'static)| TransportError::Closed(root_cause(error));
    let (mut sender, connection) =
        http1::handshake(stream).await.map_err(|error| closed(&error))?;
    let response_future = async {
        let response = sender.send_request(request).await.map_err(|error| closed(&error))?;
        let (parts, body) = response.into_parts();
        let body =
            to_bytes(Body::new(body), MAX_RESPONSE_BYTES).await.map_err(|error| closed(&error))?;
        Ok(Response::from_parts(parts, body))
    };
    let mut response_future = pin!(response_future);
    tokio::select! {
        // The response may arrive before the request body is fully sent. Dropping the connection
        // stops the upload, which a pooled client would continue in the background.
        response = &mut response_future => response,
        _ = connection => response_future.await,
    }
}

/// Returns the message of the error's root cause.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::super::args::{LogFormatArg, OutputFormat};
    use super::super::failure::exit_code_of;
    use super::*;

    fn global(url: Option<&str>, data: &Path) -> GlobalArgs {
        GlobalArgs {
            url: url.map(ToOwned::to_owned),
            token_file: None,
            data: data.to_owned(),
            output: OutputFormat::Table,
            log_level: None,
            log_format: LogFormatArg::Text,
            config: None,
        }
    }

    #[test]
    fn escapes_slashes_in_path_segments() {
        let client = ApiClient::new(&global(Some("http://127.0.0.1:1"), Path::new("."))).unwrap();
        let url = client.endpoint_url(&["repositories", "group/repo"], &[]).unwrap();
        assert_eq!(url.as_str(), "http://127.0.0.1:1/api/v1/repositories/group%2Frepo");
    }

    #[test]
    fn goal_queries_use_a_longer_timeout() {
        let client = ApiClient::new(&global(Some("http://127.0.0.1:1"), Path::new("."))).unwrap();
        assert_eq!(client.timeout, REQUEST_TIMEOUT);
        assert!(client.with_goal_timeout().timeout > 2 * REQUEST_TIMEOUT);
    }

    #[test]
    fn rejects_up_file_of_killed_process() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        std::fs::write(UpFile::path(data), r#"{"url":"http://127.0.0.1:1","pid":1}"#).unwrap();
        assert_eq!(url_from_data_directory(data).unwrap(), "http://127.0.0.1:1");
        let lock = File::create(data.join("lock")).unwrap();
        let error = url_from_data_directory(data).unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Unreachable);
        assert!(error.to_string().ends_with("its `trued up` was killed"), "{error}");
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        assert_eq!(url_from_data_directory(data).unwrap(), "http://127.0.0.1:1");
    }

    #[tokio::test]
    async fn unreachable_api_exits_5_and_invalid_url_exits_2() {
        let directory = tempfile::tempdir().unwrap();
        let error = ApiClient::new(&global(None, directory.path())).unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Unreachable);
        let client = ApiClient::new(&global(Some("http://127.0.0.1:1"), directory.path())).unwrap();
        let error = client.get::<serde_json::Value>(&["status"], &[]).await.unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Unreachable);
        let error = ApiClient::new(&global(Some("ftp://x"), directory.path())).unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Usage);
    }
}
