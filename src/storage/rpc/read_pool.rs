//! Connections for Git reads and for copies between agents, with a limited receive buffer.
//!
//! reqwest lets that buffer grow to 400 KiB and has no setting for it. A response to a slow client
//! holds up to three such buffers, and a router streams thousands of responses. But each filling of
//! the buffer passes between two tasks, so a small one costs CPU time. A few responses at a time
//! therefore get a large buffer, and the others a small one.

mod buffered_socket;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Request, Uri, header};
use futures::StreamExt as _;
use hashlink::LruCache;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tower::timeout::Timeout;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt};
use trued_model::key::PublicKey;
use trued_runtime::USER_AGENT;
use trued_runtime::mtls::Identity;

use crate::connection::{CONNECT_TIMEOUT, POOL_IDLE_TIMEOUT, TCP_KEEPALIVE};
use buffered_socket::BufferedSocket;

/// Maximum number of idle connections to one agent. Each keeps its buffer.
const MAX_IDLE_CONNECTIONS: usize = 32;

/// Size of a small receive buffer in bytes: one TLS record.
const SMALL_BUFFER: usize = 16 * 1024;
/// Size of a large receive buffer in bytes: what an agent's socket holds.
const LARGE_BUFFER: usize = 256 * 1024;
/// Limit on concurrent responses with a large buffer.
const MAX_LARGE_BUFFERS: usize = 32;
/// Time without an acknowledgement after which a connection is closed. Same as in reqwest.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on cached clients, larger than any fleet.
const MAX_CLIENTS: usize = 4_096;

type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<BufferedSocket>>, BoxError>;
type ReadClient = Client<Connector, reqwest::Body>;

/// One connection pool for each set of agent keys, so that a connection that was verified for one
/// agent never carries a request for another.
pub struct ReadPool {
    /// Indexed by agent keys and buffer size.
    clients: Mutex<LruCache<(Vec<PublicKey>, usize), ReadClient>>,
    large_buffers: Arc<Semaphore>,
}

impl Default for ReadPool {
    fn default() -> Self {
        Self {
            clients: Mutex::new(LruCache::new(MAX_CLIENTS)),
            large_buffers: Semaphore::new(MAX_LARGE_BUFFERS).into(),
        }
    }
}

impl std::fmt::Debug for ReadPool {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReadPool").finish_non_exhaustive()
    }
}

impl ReadPool {
    /// Sends a request to an agent that has one of `keys`.
    pub async fn send(
        &self,
        identity: &Identity,
        keys: &[PublicKey],
        request: reqwest::Request,
    ) -> anyhow::Result<reqwest::Response> {
        let mut request = Request::<reqwest::Body>::try_from(request)?;
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        let permit = Arc::clone(&self.large_buffers).try_acquire_owned().ok();
        let buffer_size = if permit.is_some() { LARGE_BUFFER } else { SMALL_BUFFER };
        let response = self.client(identity, keys, buffer_size)?.request(request);
        let response = response.await?.map(|body| {
            let blocks = Body::new(body).into_data_stream();
            reqwest::Body::wrap_stream(blocks.map(move |block| {
                // The permit lives as long as the body.
                let _ = permit.as_ref();
                block
            }))
        });
        Ok(response.into())
    }

    fn client(
        &self,
        identity: &Identity,
        keys: &[PublicKey],
        buffer_size: usize,
    ) -> anyhow::Result<ReadClient> {
        let index = (keys.to_vec(), buffer_size);
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(&index) {
            return Ok(client.clone());
        }

        // The TLS connector passes its `https` URLs to this one, which must accept them.
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE));
        tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
        let tcp = ServiceExt::<Uri>::map_response(tcp, move |socket: TokioIo<_>| {
            TokioIo::new(BufferedSocket::new(socket.into_inner(), buffer_size / 4))
        });
        let mut tls = HttpsConnector::from((tcp, identity.client_config(keys)?));
        tls.enforce_https();
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .http1_max_buf_size(buffer_size)
            .build(Connector::new(Timeout::new(tls, CONNECT_TIMEOUT)));

        clients.insert(index, client.clone());
        Ok(client)
    }
}
