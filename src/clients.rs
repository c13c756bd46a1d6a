//! Clients' connections, for whoever serves HTTP: bounded in number, in the size of a head and the time that it may
//! take; each has an owner. Handlers find out where a client is from `ConnectInfo<SocketAddr>`.

use crate::shutdown::{Shutdown, kept, reached};
use crate::tls::Certificate;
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

/// A request's head.
const LARGEST_HEAD: usize = 32 * 1024;
const HEAD_WITHIN: Duration = Duration::from_secs(10);
/// Socket send buffer in bytes. Limits the kernel memory that a slow client holds.
const SEND_BUFFER: usize = 256 * 1024;

/// What clients may take.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Connections at a time.
    pub connections: usize,
    /// One that takes nothing of its answer for so long is over.
    pub gone_after: Duration,
}

/// Takes connections until it is stopped; requests that run then may end. With a certificate, clients speak TLS.
pub async fn serve(
    listener: TcpListener,
    certificate: Option<Arc<Certificate>>,
    bounds: Bounds,
    routes: Router,
    tasks: Shutdown,
) {
    if let Some(certificate) = &certificate {
        let certificate = Arc::clone(certificate);
        tasks.spawn("certificate", move |stop| Arc::clone(&certificate).watch(stop));
    }
    let (listener, connections) = (Arc::new(listener), Arc::new(Semaphore::new(bounds.connections)));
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
                reached("client.accepted");
                match accepted {
                    Ok((stream, from)) => {
                        let (certificate, routes, own) = (certificate.clone(), routes.clone(), tasks.clone());
                        tasks.spawn_once(async move {
                            connection((stream, from), certificate, bounds.gone_after, routes, own).await;
                            drop(permit);
                        });
                    }
                    Err(error) => {
                        // Out of descriptors, mostly: the next accept would fail as well.
                        tracing::warn!(%error, "cannot take a connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
    };
    kept("connections", stop, accept).await;
}

async fn connection(
    (mut stream, from): (TcpStream, SocketAddr),
    certificate: Option<Arc<Certificate>>,
    gone_after: Duration,
    routes: Router,
    tasks: Shutdown,
) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER);
    // A client that takes nothing of its answer holds a place among the requests that run.
    let _ = sockopt::set_tcp_user_timeout(&stream, u32::try_from(gone_after.as_millis()).unwrap_or(u32::MAX));
    if let Some(certificate) = certificate {
        match certificate.accept(stream).await {
            Ok(mut stream) => {
                let result = requests(&mut stream, from, routes, tasks).await;
                prepare_close(stream.get_ref().0, result);
            }
            Err(error) => tracing::debug!(%error, "a client did not come to speak TLS"),
        }
    } else {
        let result = requests(&mut stream, from, routes, tasks).await;
        prepare_close(&stream, result);
    }
}

/// Makes closing the socket reset the connection if a response body failed. An HTTP/1.0 client or proxy would take an
/// orderly close for the end of a complete response.
fn prepare_close(stream: &TcpStream, result: hyper::Result<()>) {
    let Err(error) = result else { return };
    tracing::debug!(%error, "client connection failed");
    if error.is_user() {
        let _ = sockopt::set_socket_linger(stream, Some(Duration::ZERO));
    }
}

async fn requests<S>(stream: &mut S, from: SocketAddr, routes: Router, tasks: Shutdown) -> hyper::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    // HTTP/1.1 alone: a client of HTTP/2 could take no byte of its answer for ever, and its connection would look alive.
    let mut builder = Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN).max_buf_size(LARGEST_HEAD);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(from));
        routes.clone().call(request)
    });
    let served = builder.serve_connection(TokioIo::new(stream), service);
    let mut served = std::pin::pin!(served);
    let stop = tasks.token();
    tokio::select! {
        ended = served.as_mut() => ended,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    }
}
