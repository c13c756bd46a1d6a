//! Connections for Git reads, with a small receive buffer.
//!
//! reqwest lets that buffer grow to 400 KiB and has no setting for it. A response to a slow client
//! holds up to three such buffers, and a router streams thousands of responses.

use std::collections::HashMap;
use std::time::Duration;

use axum::http::{Request, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tower::BoxError;
use tower::timeout::Timeout;
use tower::util::BoxCloneSyncService;
use trued_model::key::PublicKey;
use trued_runtime::mtls::Identity;

use crate::request::{CONNECT_TIMEOUT, MAX_IDLE_CONNECTIONS, POOL_IDLE_TIMEOUT, TCP_KEEPALIVE};

/// Size of the receive buffer in bytes: one TLS record.
const BUFFER_SIZE: usize = 16 * 1024;
/// Time without an acknowledgement after which a connection is closed. Same as in reqwest.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on cached clients, larger than any fleet.
const MAX_CLIENTS: usize = 4_096;

type Connector = BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>;
type ReadClient = Client<Connector, reqwest::Body>;

/// One connection pool for each set of agent keys, so that a connection that was verified for one
/// agent never carries a request for another.
#[derive(Default)]
pub(super) struct ReadPool(Mutex<HashMap<Vec<PublicKey>, ReadClient>>);

impl ReadPool {
    /// Sends a request to an agent that has one of `keys`.
    pub(super) async fn send(
        &self,
        identity: &Identity,
        keys: &[PublicKey],
        request: reqwest::Request,
    ) -> anyhow::Result<reqwest::Response> {
        let request = Request::<reqwest::Body>::try_from(request)?;
        let response = self.client(identity, keys)?.request(request);
        Ok(response.await?.map(reqwest::Body::wrap).into())
    }

    fn client(&self, identity: &Identity, keys: &[PublicKey]) -> anyhow::Result<ReadClient> {
        let mut clients = self.0.lock();
        if let Some(client) = clients.get(keys) {
            return Ok(client.clone());
        }

        // The TLS connector passes its `https` URLs to this one, which must accept them.
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE));
        tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
        let mut tls = HttpsConnector::from((tcp, identity.client_config(keys)?));
        tls.enforce_https();
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .http1_max_buf_size(BUFFER_SIZE)
            .build(Connector::new(Timeout::new(tls, CONNECT_TIMEOUT)));

        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }
        clients.insert(keys.to_vec(), client.clone());
        Ok(client)
    }
}
