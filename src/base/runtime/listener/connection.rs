//! Serves one connection: the TLS handshake, then HTTP/1.1 requests.

use super::header_timer::HeaderTimer;
use super::send_buffer::{self, SendBuffer};
use super::shares::{Phase, Slot};
use super::{Server, Transport};
use crate::memory::{Account, MemoryError, Reservation};
use crate::mtls::certificate_key;
use crate::telemetry::with_causes;
use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::http::{HeaderValue, Request, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::net::sockopt;
use std::collections::HashSet;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;
use tower::Service as _;
use trued_model::key::PublicKey;

/// Maximum size of a request's headers in bytes.
const MAX_HEADER_BYTES: usize = 32 * 1024;
/// Header timeout for a peer with a trusted key, whose pool keeps an unused connection for 30 s.
const TRUSTED_HEADER_TIMEOUT: Duration = Duration::from_mins(1);
/// Encrypted bytes that may wait for room in the socket. Every slow reader holds this much memory.
const TLS_SEND_BUFFER: usize = 32 * 1024;
/// The same for a peer with a trusted key, so that a full frame of a read takes one write.
const TRUSTED_TLS_SEND_BUFFER: usize = 64 * 1024;
/// The same beside a large [`SendBuffer`], so that the largest block takes one write.
const LARGE_TLS_SEND_BUFFER: usize = 272 * 1024;
/// Memory of a connection in bytes: its task, a request's headers and a small response.
const CONNECTION_MEMORY: usize = 2 * MAX_HEADER_BYTES;
/// Further memory of a TLS connection in bytes. A handshake message may have 64 KiB.
const TLS_MEMORY: usize = 64 * 1024;
/// Size in bytes up to which the headers or the body of a response need no memory of their own.
const SMALL_RESPONSE: usize = 16 * 1024;
/// The `Retry-After` header of a request whose response does not fit in the memory budget.
const RETRY_AFTER_SECONDS: &str = "5";

/// Why a connection ended early.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("TLS handshake failed: {0}")]
    Handshake(io::Error),
    #[error(transparent)]
    Http(hyper::Error),
    #[error("displaced at the limit on connections or memory")]
    Displaced,
    #[error("the peer's key is no longer trusted")]
    Revoked,
}

/// State shared by a connection and its requests.
struct Connection {
    server: Arc<Server>,
    peer: SocketAddr,
    slot: Slot,
    account: Account,
    /// Covers the large responses that have not been flushed yet.
    unsent: Mutex<Reservation>,
    /// Number of live [`RequestGuard`]s.
    requests: AtomicUsize,
}

/// Prepares an accepted socket. It is closed if the client reads nothing for `send_timeout`.
pub fn configure_socket(stream: &TcpStream, send_timeout: Option<Duration>) {
    // The connection works without these options, so failures are ignored.
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_send_buffer_size(stream, send_buffer::SMALL);
    if let Some(timeout) = send_timeout {
        let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let _ = sockopt::set_tcp_user_timeout(stream, millis);
    }
}

/// Serves a connection until it closes or is displaced.
pub(super) async fn serve(
    server: Arc<Server>,
    mut stream: TcpStream,
    peer: SocketAddr,
    slot: Slot,
) {
    configure_socket(&stream, server.settings.send_timeout);
    let account = slot.open_account(&server.settings.memory, &stream, peer);
    let tls_memory = if matches!(server.transport, Transport::Plain) { 0 } else { TLS_MEMORY };
    let Ok(_buffers) = account.reserve(CONNECTION_MEMORY + tls_memory) else { return };
    let connection = Arc::new(Connection {
        server,
        peer,
        slot,
        unsent: Mutex::new(account.empty()),
        account,
        requests: AtomicUsize::new(0),
    });

    let result = tokio::select! {
        biased;
        () = connection.slot.displaced() => Err(ConnectionError::Displaced),
        result = Box::pin(connection.run(&mut stream)) => result,
    };
    let Err(error) = result else { return };
    tracing::debug!(%peer, error = with_causes(&error), "connection closed");

    let is_truncated = match error {
        ConnectionError::Http(error) => error.is_user(),
        _ => connection.slot.phase() == Phase::Running,
    };
    // An HTTP/1.0 client or proxy would take an orderly close for the end of a complete response.
    // Components use HTTP/1.1, and need the buffered data that a reset would discard.
    if is_truncated && !connection.slot.is_trusted() {
        // A linger time of zero makes the close send a reset.
        let _ = sockopt::set_socket_linger(&stream, Some(Duration::ZERO));
    }
}

impl Connection {
    async fn run(self: &Arc<Self>, stream: &mut TcpStream) -> Result<(), ConnectionError> {
        match &self.server.transport {
            Transport::Plain => self.serve_requests(stream, None).await,
            Transport::Tls(certificate) => {
                let stream = self.handshake(certificate.config(), stream).await?;
                self.serve_requests(stream, None).await
            }
            Transport::MutualTls { config, trusted } => {
                let stream = self.handshake(Arc::clone(config), stream).await?;
                let key = peer_key(&stream).map_err(ConnectionError::Handshake)?;
                let mut trusted = trusted.clone();
                if trusted.borrow_and_update().contains(&key) {
                    self.trust(key);
                }
                tokio::select! {
                    biased;
                    () = self.wait_for_revocation(key, trusted) => Err(ConnectionError::Revoked),
                    result = self.serve_requests(stream, Some(key)) => result,
                }
            }
        }
    }

    fn trust(&self, key: PublicKey) {
        self.slot.trust(key);
        self.account.exempt();
    }

    /// Charges a complete response until it is flushed, because the client may read it slowly. The
    /// handler of a streamed response reserves its own buffers.
    fn reserve_response(&self, response: &mut Response<Body>) -> Result<(), MemoryError> {
        let headers: usize = response.headers().values().map(HeaderValue::len).sum();
        if headers > SMALL_RESPONSE {
            // hyper's buffer for headers never shrinks.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let body = usize::try_from(response.body().size_hint().lower()).unwrap_or(usize::MAX);
        self.unsent.lock().grow(headers.saturating_add(body).saturating_sub(SMALL_RESPONSE))
    }

    /// Records that every response has been flushed.
    fn become_idle(&self) {
        self.unsent.lock().shrink_to(0);
        self.account.unassign();
        if self.slot.phase() == Phase::Running {
            self.set_phase(Phase::Idle);
        }
    }

    /// The limits on connections and on memory both displace idle connections first.
    fn set_phase(&self, phase: Phase) {
        let is_idle = phase == Phase::Idle;
        if is_idle || self.slot.phase() == Phase::Idle {
            self.account.set_idle(is_idle);
        }
        self.slot.set_phase(phase);
    }

    async fn handshake<'a>(
        &self,
        config: Arc<ServerConfig>,
        stream: &'a mut TcpStream,
    ) -> Result<TlsStream<&'a mut TcpStream>, ConnectionError> {
        let stop = self.server.tasks.token();
        let accept = TlsAcceptor::from(config).accept(stream);
        let result = tokio::select! {
            result = accept => result,
            () = tokio::time::sleep(self.server.settings.header_timeout) => {
                Err(io::ErrorKind::TimedOut.into())
            }
            () = stop.cancelled() => Err(io::ErrorKind::Interrupted.into()),
        };
        result.map_err(ConnectionError::Handshake)
    }

    /// Completes when `key` stops being trusted. It may first become trusted, because a new
    /// component can connect before its key has been distributed.
    async fn wait_for_revocation(
        &self,
        key: PublicKey,
        mut trusted: watch::Receiver<HashSet<PublicKey>>,
    ) {
        while trusted.changed().await.is_ok() {
            if trusted.borrow_and_update().contains(&key) {
                self.trust(key);
            } else if self.slot.is_trusted() {
                return;
            }
        }
    }

    async fn serve_requests<S>(
        self: &Arc<Self>,
        stream: S,
        key: Option<PublicKey>,
    ) -> Result<(), ConnectionError>
    where
        S: Socket + AsyncRead + Send,
    {
        let mut timeout = self.server.settings.header_timeout;
        if self.slot.is_trusted() {
            timeout = timeout.max(TRUSTED_HEADER_TIMEOUT);
        }

        let timer = HeaderTimer::default();
        // HTTP/1.1 only: an HTTP/2 client could stall its response forever while its connection
        // looks alive.
        let mut builder = Builder::new();
        builder.timer(timer.clone()).header_read_timeout(timeout).max_buf_size(MAX_HEADER_BYTES);

        let connection = Arc::clone(self);
        let service = service_fn(move |request: Request<Incoming>| {
            RequestGuard::new(Arc::clone(&connection)).respond(request, key)
        });
        let connection = Arc::clone(self);
        let buffer = SendBuffer::new();
        let stream = TokioIo::new(TrackedStream { stream, connection, timer, buffer });
        let mut served = pin!(builder.serve_connection(stream, service));

        let stop = self.server.tasks.token();
        let result = tokio::select! {
            result = served.as_mut() => result,
            () = stop.cancelled() => {
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        result.map_err(ConnectionError::Http)
    }
}

fn peer_key(stream: &TlsStream<&mut TcpStream>) -> io::Result<PublicKey> {
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default();
    let certificate = chain.first().ok_or_else(|| io::Error::other("no client certificate"))?;
    certificate_key(certificate).map_err(io::Error::other)
}

/// Marks a connection as running, from a request's headers to the end of its response body.
struct RequestGuard(Arc<Connection>);

impl RequestGuard {
    fn new(connection: Arc<Connection>) -> Self {
        connection.requests.fetch_add(1, Ordering::Relaxed);
        connection.set_phase(Phase::Running);
        Self(connection)
    }

    /// Adds the extensions and the upload limit to a request, and passes it to the routes.
    async fn respond(
        self,
        request: Request<Incoming>,
        key: Option<PublicKey>,
    ) -> Result<Response<GuardedBody>, Infallible> {
        let Connection { server, peer, slot, account, .. } = &*self.0;
        let mut request = request.map(|body| match server.settings.upload {
            Some(limit) if !slot.is_trusted() => limit.apply(Body::new(body)),
            _ => Body::new(body),
        });
        let client = server.settings.trusted_proxies.client_address(peer.ip(), request.headers());
        request.extensions_mut().insert(client);
        request.extensions_mut().insert(account.clone());
        request.extensions_mut().insert(ConnectInfo(*peer));
        if let Some(key) = key {
            request.extensions_mut().insert(key);
        }

        let mut response = server.routes.clone().call(request).await?;
        if let Err(error) = self.0.reserve_response(&mut response) {
            let retry = [(header::RETRY_AFTER, RETRY_AFTER_SECONDS)];
            response =
                (StatusCode::SERVICE_UNAVAILABLE, retry, format!("{error}\n")).into_response();
        }
        // A key with neither trust nor a valid grant has no reason to keep its connection.
        if key.is_some() && !slot.is_trusted() && response.status().is_client_error() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response.map(|body| GuardedBody { body, _guard: self }))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that holds its request's guard.
struct GuardedBody {
    body: Body,
    _guard: RequestGuard,
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Marks a connection as idle once its response is flushed. The end of the body would be too
/// early: displacing the connection would then discard the last bytes of a slow download.
struct TrackedStream<S> {
    stream: S,
    connection: Arc<Connection>,
    timer: HeaderTimer,
    buffer: SendBuffer,
}

/// A TCP connection, with or without TLS.
trait Socket: AsyncWrite + Unpin {
    fn tcp(&self) -> &TcpStream;

    fn limit_encrypted_bytes(&mut self, _limit: usize) {}
}

impl Socket for &mut TcpStream {
    fn tcp(&self) -> &TcpStream {
        self
    }
}

impl Socket for TlsStream<&mut TcpStream> {
    fn tcp(&self) -> &TcpStream {
        self.get_ref().0
    }

    fn limit_encrypted_bytes(&mut self, limit: usize) {
        self.get_mut().1.set_buffer_limit(Some(limit));
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            self.timer.count_read();
            if self.connection.slot.phase() == Phase::Idle {
                self.connection.set_phase(Phase::Waiting);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, buffer, connection, .. } = self.get_mut();
        stream.limit_encrypted_bytes(if buffer.is_large() {
            LARGE_TLS_SEND_BUFFER
        } else if connection.slot.is_trusted() {
            TRUSTED_TLS_SEND_BUFFER
        } else {
            TLS_SEND_BUFFER
        });
        let written = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, buffers))?;
        buffer.record_write(stream.tcp(), written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        if self.connection.requests.load(Ordering::Relaxed) == 0 {
            self.connection.become_idle();
            let Self { stream, buffer, .. } = self.get_mut();
            buffer.reset(stream.tcp());
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
