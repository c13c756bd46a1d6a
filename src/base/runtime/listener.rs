//! The HTTP listener of every server: router, API, agent and probe endpoints.
//!
//! It limits the time that a client may spend in each protocol stage, shares its connections among
//! clients, and tracks every connection task. Each request has these extensions:
//!
//! - [`ClientAddress`], the client's address after trusted proxies;
//! - the connection's memory [`Account`](crate::memory::Account), to which handlers charge what
//!   they buffer, and which they assign to the client that they authenticate;
//! - `ConnectInfo<SocketAddr>`, the address of the TCP peer;
//! - with mutual TLS, the peer's [`PublicKey`].
//!
//! Other protocols share connections in the same way through [`serve_connections`].

mod address;
mod connection;
mod header_timer;
mod send_buffer;
mod shares;
#[cfg(test)]
mod tests;
mod upload;

pub use address::{ClientAddress, TrustedProxies};
pub use connection::configure_socket;
pub use shares::{Phase, Shares, Slot};
pub use upload::UploadLimit;

use crate::memory::MemoryBudget;
use crate::shutdown::{Shutdown, failpoint, supervise};
use crate::tls::ServerCertificate;
use axum::Router;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use trued_model::key::PublicKey;

/// Length of the kernel's accept queue. With a short queue, a burst from one client makes the
/// kernel drop the connection attempts of others.
const BACKLOG: i32 = 4_096;
/// File descriptors budgeted per connection. The others are for pipes, files, outgoing connections
/// and the process's other listeners.
const DESCRIPTORS_PER_CONNECTION: u64 = 4;
/// The soft limit on file descriptors is raised to at least this, if the hard limit allows.
const MIN_DESCRIPTORS: u64 = 65_536;
/// Maximum number of displaced connections whose sockets are not closed yet.
const MAX_CLOSING: usize = 32;
/// Minimum interval between warnings about the connection limit.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// Accepting usually fails for lack of file descriptors, so an immediate retry would fail too.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The protocol below HTTP.
#[derive(Debug)]
pub enum Transport {
    /// Unencrypted TCP.
    Plain,
    /// TLS with a server certificate that is reloaded when its files change.
    Tls(Arc<ServerCertificate>),
    /// TLS in which the client proves possession of a key. Handlers must authorize that key.
    MutualTls {
        /// From [`Identity::server_config`](crate::mtls::Identity::server_config).
        config: Arc<ServerConfig>,
        /// Keys of the fleet's components. A connection is closed when its key leaves the set or
        /// the sender is dropped. A connection with another key is closed after a 4xx response.
        trusted: watch::Receiver<HashSet<PublicKey>>,
    },
}

impl From<Option<Arc<ServerCertificate>>> for Transport {
    fn from(certificate: Option<Arc<ServerCertificate>>) -> Self {
        certificate.map_or(Self::Plain, Self::Tls)
    }
}

/// Limits and trusted proxies of a listener.
#[derive(Debug, Clone)]
pub struct ListenerSettings {
    /// Maximum number of concurrent connections. One client may use all of them until another
    /// client connects. Reduced if the process cannot open enough files.
    pub connections: usize,
    /// Time allowed for the TLS handshake, and then for the headers of each request. The idle time
    /// after a response has its own limit. Peers with a trusted key get at least a minute.
    pub header_timeout: Duration,
    /// A connection is closed if the client reads nothing of its response for this long. With
    /// `None`, handlers must limit stalled responses.
    pub send_timeout: Option<Duration>,
    /// Minimum rate of request bodies, except from peers with a trusted key. With `None`, handlers
    /// must limit stalled bodies.
    pub upload: Option<UploadLimit>,
    /// Proxies whose `X-Forwarded-For` header is used.
    pub trusted_proxies: TrustedProxies,
    /// The budget to which connections are charged.
    pub memory: MemoryBudget,
}

impl Default for ListenerSettings {
    fn default() -> Self {
        Self {
            connections: 1_024,
            header_timeout: Duration::from_secs(10),
            send_timeout: Some(Duration::from_mins(1)),
            upload: Some(UploadLimit::default()),
            trusted_proxies: TrustedProxies::default(),
            memory: MemoryBudget::process(),
        }
    }
}

/// State shared by the connections of a listener.
struct Server {
    transport: Transport,
    settings: ListenerSettings,
    routes: Router,
    tasks: Shutdown,
}

/// State of an accept loop.
struct Acceptor<F> {
    listener: TcpListener,
    serve: F,
    tasks: Shutdown,
    shares: Shares,
    /// Counts open sockets. A displaced connection leaves `shares` before its task closes the
    /// socket, so a flood could otherwise exhaust the file descriptors.
    sockets: Arc<Semaphore>,
}

/// Accepts connections until shutdown. Running requests then finish in `tasks`.
pub async fn serve(
    listener: TcpListener,
    transport: Transport,
    settings: ListenerSettings,
    routes: Router,
    tasks: Shutdown,
) {
    if let Transport::Tls(certificate) = &transport {
        let certificate = Arc::clone(certificate);
        tasks.spawn("certificate", move |stop| Arc::clone(&certificate).watch(stop));
    }
    let connections = settings.connections;
    let server = Arc::new(Server { transport, settings, routes, tasks: tasks.clone() });
    serve_connections(listener, connections, tasks, move |stream, peer, slot| {
        connection::serve(Arc::clone(&server), stream, peer, slot)
    })
    .await;
}

/// Accepts up to `connections` concurrent connections until shutdown, and runs `serve` for each in
/// `tasks`. `serve` must return when its [`Slot`] is displaced.
pub async fn serve_connections<F, C>(
    listener: TcpListener,
    connections: usize,
    tasks: Shutdown,
    serve: F,
) where
    F: Fn(TcpStream, SocketAddr, Slot) -> C,
    C: Future<Output = ()> + Send + 'static,
{
    // Listening again only changes the length of the queue.
    let _ = rustix::net::listen(&listener, BACKLOG);
    let capacity = fit_capacity(connections, raise_descriptor_limit(connections));
    let shares = Shares::new(capacity);
    let sockets = Semaphore::new(capacity + MAX_CLOSING).into();

    let stop = tasks.token();
    let acceptor = &Acceptor { listener, serve, tasks, shares, sockets };
    supervise("connections", stop, move |stop| async move {
        stop.run_until_cancelled(accept(acceptor)).await;
    })
    .await;
}

/// Accepts connections even at the limit. Leaving them in the kernel's queue would make every
/// client wait for the one that holds the connections.
async fn accept<F, C>(acceptor: &Acceptor<F>)
where
    F: Fn(TcpStream, SocketAddr, Slot) -> C,
    C: Future<Output = ()> + Send + 'static,
{
    let Acceptor { listener, serve, tasks, shares, sockets } = acceptor;
    let mut next_warning = Instant::now();
    while let Ok(permit) = Arc::clone(sockets).acquire_owned().await {
        let accepted = listener.accept().await;
        failpoint("client.accepted");
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        if Instant::now() >= next_warning
            && let Some((largest, connections)) = shares.largest_if_full()
        {
            tracing::warn!(client = %largest, connections, "connection limit reached");
            next_warning = Instant::now() + WARNING_INTERVAL;
        }

        let Some(slot) = shares.accept_address(peer.ip()) else { continue };
        let connection = serve(stream, peer, slot);
        tasks.spawn_once(async move {
            connection.await;
            drop(permit);
        });
    }
}

/// Raises the soft limit on file descriptors as far as needed and allowed. Returns the limit.
pub fn raise_descriptor_limit(connections: usize) -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let needed = (connections as u64).saturating_mul(DESCRIPTORS_PER_CONNECTION);
    let target = needed.max(MIN_DESCRIPTORS).min(maximum.unwrap_or(u64::MAX));
    let raised = Rlimit { current: Some(target), maximum };
    if target > current && setrlimit(Resource::Nofile, raised).is_ok() { target } else { current }
}

/// Returns how many of `connections` fit into a limit on file descriptors.
fn fit_capacity(connections: usize, descriptors: u64) -> usize {
    let fitting = usize::try_from(descriptors / DESCRIPTORS_PER_CONNECTION).unwrap_or(usize::MAX);
    if fitting < connections {
        let message = format!(
            "the limit of {descriptors} open files allows only {fitting} of {connections} \
             connections; raise the hard limit (LimitNOFILE)"
        );
        if fitting < connections.div_ceil(2) {
            tracing::warn!("{message}");
        } else {
            tracing::info!("{message}");
        }
    }
    fitting.min(connections)
}
