//! The SSH front end. It authenticates clients and passes their commands to the bridge, which
//! turns each into requests to the Git service.

pub(crate) mod bridge;
mod channel;
mod command;
mod connection;
mod handler;
mod host_keys;
mod lifetime;
#[cfg(test)]
mod tests;

pub use host_keys::{HostKeyError, HostKeys};

use crate::RouterSettings;
use crate::authorize::Authorizer;
use crate::metrics::SshMetrics;
use crate::service::{GitService, RejectionCounter};
use parking_lot::Mutex;
use russh::keys::Algorithm;
use russh::server::Config;
use russh::{MethodKind, MethodSet, SshId, kex};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use trued_db::Database;
use trued_db::access::secrets::{self, Secret};
use trued_model::ByteSize;
use trued_runtime::listener::{self, Shares};
use trued_runtime::shutdown::Shutdown;

/// Connections allowed per request slot. The surplus is for logins and idle connections.
const CONNECTIONS_PER_REQUEST: usize = 2;
/// Maximum number of connections that have not authenticated yet.
const MAX_LOGINS: usize = 512;
/// Maximum number of rejected keys per connection. An agent offers all of its keys.
const MAX_AUTH_ATTEMPTS: usize = 20;
/// Maximum number of channels per connection.
const MAX_CHANNELS: usize = 8;
/// Bytes that a client may send ahead on a channel, until it has proved that it may push.
const INITIAL_WINDOW: u32 = 128 * 1024;
/// Unread messages per channel. Consecutive data counts as one message.
const CHANNEL_MESSAGES: usize = 32;
/// Outgoing packets of up to 32 KiB that may wait per connection.
const OUTGOING_MESSAGES: usize = 4;
/// Silence after which a client is probed. The connection closes after three unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Age at which a new connection reads the fleet's host key again. A recovery can replace it.
const HOST_KEY_MAX_AGE: Duration = Duration::from_secs(5);
/// Short, because routers serve reads without the database.
const HOST_KEY_TIMEOUT: Duration = Duration::from_millis(500);

/// The socket and identity of an SSH server.
#[derive(Debug)]
pub struct SshListener {
    pub listener: TcpListener,
    /// The keys with which the server proves its identity.
    pub host_keys: HostKeys,
    /// The database that has their seed, unless they are from files.
    pub key_source: Option<Database>,
}

/// What the SSH server takes from its router.
pub(crate) struct SshFrontend {
    pub(crate) settings: Arc<RouterSettings>,
    /// The value of `push.max_inflated_size`.
    pub(crate) max_inflated_size: ByteSize,
    pub(crate) service: GitService,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) metrics: SshMetrics,
    pub(crate) rejections: Arc<RejectionCounter>,
}

/// State shared by all connections.
struct Server {
    config: Mutex<Arc<Config>>,
    key_source: Option<Database>,
    keys_expire_at: Mutex<Instant>,
    settings: Arc<RouterSettings>,
    max_inflated_size: ByteSize,
    service: GitService,
    authorizer: Arc<Authorizer>,
    metrics: SshMetrics,
    rejections: Arc<RejectionCounter>,
    /// Connections that have not authenticated yet.
    logins: Shares,
    tasks: Shutdown,
}

impl Server {
    /// Returns the configuration for a new connection.
    async fn current_config(&self) -> Arc<Config> {
        if let Some(db) = &self.key_source
            && self.claim_key_refresh()
        {
            let read = secrets::find(db, Secret::SshHostKey);
            if let Ok(Ok(Some(seed))) = tokio::time::timeout(HOST_KEY_TIMEOUT, read).await {
                *self.config.lock() = Arc::new(config(HostKeys::from_seed(&seed)));
            }
        }
        Arc::clone(&self.config.lock())
    }

    fn claim_key_refresh(&self) -> bool {
        let now = Instant::now();
        let mut expire_at = self.keys_expire_at.lock();
        let is_due = *expire_at <= now;
        if is_due {
            *expire_at = now + HOST_KEY_MAX_AGE;
        }
        is_due
    }
}

/// Accepts connections until shutdown. Running commands then finish in `tasks`.
pub(crate) async fn serve(ssh: SshListener, frontend: SshFrontend, tasks: Shutdown) {
    let SshListener { listener, host_keys, key_source } = ssh;
    let SshFrontend { settings, max_inflated_size, service, authorizer, metrics, rejections } =
        frontend;
    let connections = settings.max_concurrent_requests * CONNECTIONS_PER_REQUEST;
    let server = Arc::new(Server {
        config: Mutex::new(Arc::new(config(host_keys))),
        key_source,
        keys_expire_at: Mutex::new(Instant::now()),
        settings,
        max_inflated_size,
        service,
        authorizer,
        metrics,
        rejections,
        logins: Shares::new(MAX_LOGINS),
        tasks: tasks.clone(),
    });
    listener::serve_connections(listener, connections, tasks, move |stream, peer, slot| {
        lifetime::serve(Arc::clone(&server), stream, peer, slot)
    })
    .await;
}

fn config(host_keys: HostKeys) -> Config {
    let mut config = Config::default();
    config.server_id = SshId::Standard("SSH-2.0-trued".into());

    // FIPS clients and old versions of JGit have no other key exchange in common with russh.
    let nist_curves = [kex::ECDH_SHA2_NISTP256, kex::ECDH_SHA2_NISTP384, kex::ECDH_SHA2_NISTP521];
    config.preferred.kex.to_mut().extend(nist_curves);
    // `ssh-rsa` signs with SHA-1. RSA keys remain usable with SHA-2.
    config.preferred.key.to_mut().retain(|algorithm| *algorithm != Algorithm::Rsa { hash: None });
    config.keys = host_keys.into_keys();

    config.methods = MethodSet::from(&[MethodKind::PublicKey, MethodKind::KeyboardInteractive][..]);
    // Keys cannot be guessed, and a delay would apply to every key that a client tries first.
    config.auth_rejection_time = Duration::ZERO;
    config.max_auth_attempts = MAX_AUTH_ATTEMPTS;

    config.max_channels = MAX_CHANNELS;
    config.window_size = INITIAL_WINDOW;
    config.channel_buffer_size = CHANNEL_MESSAGES;
    config.event_buffer_size = OUTGOING_MESSAGES;
    config.keepalive_interval = Some(KEEPALIVE_INTERVAL);
    config
}
