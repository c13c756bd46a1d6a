//! The timeouts of connections to agents, and the HTTP clients for all calls but Git reads.

use std::sync::Arc;
use std::time::Duration;

use trued_runtime::mtls::{Identity, PinnedClients};

/// Idle timeout of pooled connections. It is below the agent's, so that no call races with the
/// agent closing the connection, and above the heartbeat interval, which avoids handshakes.
pub(super) const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the TCP and TLS handshakes together.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of idle connections to one agent in a pool. As many copies may end together, and
/// the next ones should need no handshakes.
const MAX_IDLE_CONNECTIONS: usize = 128;
/// Idle time before the first TCP keepalive probe.
pub(super) const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// Returns the HTTP clients that present `identity` to agents.
pub(super) fn clients(identity: Identity) -> Arc<PinnedClients> {
    Arc::new(PinnedClients::new(identity, |builder| {
        builder
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .tcp_keepalive(TCP_KEEPALIVE)
            .tcp_nodelay(true)
    }))
}
