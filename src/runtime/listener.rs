//! HTTP listener shared by all servers. It limits the number of connections and the size and read
//! time of request headers, and tracks every connection task. Handlers get the client address from
//! `ConnectInfo<SocketAddr>`.

use crate::shutdown::{Shutdown, failpoint, supervise};
use crate::tls::ServerCertificate;
use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower::Service as _;

/// Maximum size of a request's headers in bytes.
const MAX_HEADER_BYTES: usize = 32 * 1024;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Socket send buffer in bytes. Limits the kernel memory that a slow client holds.
const SEND_BUFFER: usize = 256 * 1024;

/// Connection limits of a listener.
#[derive(Debug, Clone, Copy)]
pub struct ListenerLimits {
    /// Maximum number of concurrent connections.
    pub connections: usize,
    /// A connection is closed if the client reads nothing of its response for this long.
    pub send_timeout: Duration,
}

/// Accepts connections until shutdown, then lets running requests finish. Uses TLS if a certificate
/// is given.
pub async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<ServerCertificate>>,
    limits: ListenerLimits,
    routes: Router,
    tasks: Shutdown,
) {
    if let Some(certificate) = &certificate {
        let certificate = Arc::clone(certificate);
        tasks.spawn("certificate", move |stop| Arc::clone(&certificate).watch(stop));
    }
    let (listener, connections) =
        (Arc::new(listener), Arc::new(Semaphore::new(limits.connections)));
    let stop = tasks.token();
    let accept = move |stop: CancellationToken| {
        let (listener, connections) = (Arc::clone(&listener), Arc::clone(&connections));
        let (certificate, routes, tasks) = (certificate.clone(), routes.clone(), tasks.clone());
        async move {
            loop {
                let Ok(permit) = Arc::clone(&connections).acquire_owned().await else { return };
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    () = stop.cancelled() => return,
                };
                failpoint("client.accepted");
                match accepted {
                    Ok((stream, peer)) => {
                        let (certificate, routes, connection_tasks) =
                            (certificate.clone(), routes.clone(), tasks.clone());
                        tasks.spawn_once(async move {
                            handle_connection(
                                (stream, peer),
                                certificate,
                                limits.send_timeout,
                                routes,
                                connection_tasks,
                            )
                            .await;
                            drop(permit);
                        });
                    }
                    Err(error) => {
                        // Usually out of file descriptors, so an immediate retry would fail too.
                        tracing::warn!(%error, "cannot accept a connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
    };
    supervise("connections", stop, accept).await;
}

/// Sets the socket options, performs the TLS handshake if needed and serves the connection.
async fn handle_connection(
    (mut stream, peer): (TcpStream, SocketAddr),
    certificate: Option<Arc<ServerCertificate>>,
    send_timeout: Duration,
    routes: Router,
    tasks: Shutdown,
) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER);
    // A client that does not read its response would otherwise hold a request slot.
    let _ = sockopt::set_tcp_user_timeout(
        &stream,
        u32::try_from(send_timeout.as_millis()).unwrap_or(u32::MAX),
    );
    if let Some(certificate) = certificate {
        match certificate.accept(stream).await {
            Ok(mut stream) => {
                let result = serve_requests(&mut stream, peer, routes, tasks).await;
                prepare_close(stream.get_ref().0, result);
            }
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        }
    } else {
        let result = serve_requests(&mut stream, peer, routes, tasks).await;
        prepare_close(&stream, result);
    }
}

/// Makes closing the socket reset the connection if a response body failed. An HTTP/1.0 client or
/// proxy would take an orderly close for the end of a complete response.
fn prepare_close(stream: &TcpStream, result: hyper::Result<()>) {
    let Err(error) = result else { return };
    tracing::debug!(%error, "client connection failed");
    if error.is_user() {
        let _ = sockopt::set_socket_linger(stream, Some(Duration::ZERO));
    }
}

async fn serve_requests<S>(
    stream: &mut S,
    peer: SocketAddr,
    routes: Router,
    tasks: Shutdown,
) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    // HTTP/1.1 only: an HTTP/2 client could stall its response forever while its connection looks
    // alive.
    let mut builder = Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        routes.clone().call(request)
    });
    let served = builder.serve_connection(TokioIo::new(stream), service);
    let mut served = std::pin::pin!(served);
    let stop = tasks.token();
    tokio::select! {
        result = served.as_mut() => result,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    }
}
