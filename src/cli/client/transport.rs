//! HTTP transport for the API client.
//!
//! Each request uses its own connection, because a command sends few requests and they can be far
//! apart. TLS trusts the system's certificate authorities, or those in `SSL_CERT_FILE`.

use anyhow::Context as _;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use reqwest::Url;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// Reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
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

/// Connection settings for one server.
#[derive(Clone)]
pub struct ApiTransport {
    host: String,
    port: u16,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl std::fmt::Debug for ApiTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiTransport {{ {}:{} }}", self.host, self.port)
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl ApiTransport {
    /// Creates a transport for the server at `url`.
    ///
    /// # Errors
    /// Fails if the URL has no host.
    pub fn new(url: &Url) -> anyhow::Result<Self> {
        let host = url.host_str().context("the URL has no host")?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = url.port_or_known_default().context("the URL has no port")?;
        let tls = if url.scheme() == "https" { Some((connector()?, host.clone().try_into()?)) } else { None };
        Ok(Self { host, port, tls })
    }

    /// Sends a request and reads the whole response within the timeout.
    ///
    /// # Errors
    /// See [`TransportError`].
    pub async fn call(
        &self,
        request: Request<Body>,
        request_timeout: Duration,
    ) -> Result<Response<Bytes>, TransportError> {
        let connecting = timeout(CONNECT_TIMEOUT, self.connect()).await;
        let timed_out = |_| TransportError::Connect(format!("connection timed out after {CONNECT_TIMEOUT:?}"));
        let stream = connecting.map_err(timed_out)?.map_err(|error| TransportError::Connect(root_cause(&error)))?;
        timeout(request_timeout, exchange(stream, request)).await.map_err(|_| TransportError::TimedOut)?
    }

    async fn connect(&self) -> std::io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        Ok(match &self.tls {
            Some((connector, name)) => Box::new(connector.connect(name.clone(), stream).await?),
            None => Box::new(stream),
        })
    }
}

fn connector() -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

async fn exchange(stream: Box<dyn Stream>, request: Request<Body>) -> Result<Response<Bytes>, TransportError> {
    let closed = |error: &(dyn Error + 'static)| TransportError::Closed(root_cause(error));
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| closed(&error))?;
    let response_future = async {
        let response = sender.send_request(request).await.map_err(|error| closed(&error))?;
        let (parts, body) = response.into_parts();
        let body = to_bytes(Body::new(body), MAX_RESPONSE_BYTES).await.map_err(|error| closed(&error))?;
        Ok(Response::from_parts(parts, body))
    };
    let mut response_future = pin!(response_future);
    tokio::select! {
        // The response may arrive before the request body is fully sent. Do not wait for the rest.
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
