//! Mutual TLS from this agent to other agents, for its own HTTP requests and for `git fetch`.

use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::time::Duration;
use trued_git::{GitCommand, Transport};
use trued_model::grant::{Credentials, Endpoint};
use trued_rpc::ReadPool;
use trued_rpc::batch::Batches;
use trued_runtime::mtls::{Identity, PinnedClients, git_pin};

/// Timeout for the TCP and TLS handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of pooled connections. It is below the server's, so that no request races with the
/// server closing the connection.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects to other agents with this agent's identity.
#[derive(Debug)]
pub(crate) struct PeerConnector {
    clients: PinnedClients,
    pub(crate) batches: Batches,
    streams: ReadPool,
    /// The certificate and key for git. The file exists only in memory, which keeps the key out of
    /// the storage root and its snapshots.
    pem_file: File,
}

impl PeerConnector {
    pub(crate) fn new(credentials: &Credentials) -> anyhow::Result<Self> {
        let identity = Identity::of(credentials)?;
        let mut pem_file = File::from(memfd_create("identity.pem", MemfdFlags::CLOEXEC)?);
        pem_file.write_all(identity.pem().as_bytes())?;
        let clients = PinnedClients::new(identity, |builder| {
            builder.connect_timeout(CONNECT_TIMEOUT).pool_idle_timeout(POOL_IDLE_TIMEOUT)
        });
        Ok(Self { clients, batches: Batches::default(), streams: ReadPool::default(), pem_file })
    }

    /// Returns the agent's identity, which it also presents as a server.
    pub(crate) const fn identity(&self) -> &Identity {
        self.clients.identity()
    }

    /// Returns an HTTP client that accepts only `peer`.
    pub(crate) fn client(&self, peer: &Endpoint) -> anyhow::Result<reqwest::Client> {
        self.clients.get(&peer.keys)
    }

    /// Sends a request of [`Self::client`] on a connection that is cheaper for a long response.
    pub(crate) async fn stream(
        &self,
        peer: &Endpoint,
        request: reqwest::RequestBuilder,
    ) -> std::io::Result<reqwest::Response> {
        let request = request.build().map_err(std::io::Error::other)?;
        self.streams.send(self.identity(), &peer.keys, request).await.map_err(std::io::Error::other)
    }

    /// Makes git present this agent's key and accept only `peer`.
    pub(crate) fn configure_git(&self, command: GitCommand, peer: &Endpoint) -> GitCommand {
        // Git does not inherit the descriptor, so it opens the file through the agent's process.
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.pem_file.as_raw_fd());
        command
            .allow_transport(Transport::Https)
            .setting("http.sslCert", &path)
            .setting("http.sslKey", &path)
            .setting("http.pinnedPubkey", git_pin(&peer.keys))
            // The pin replaces the check of issuer and name. Some versions of curl would still load
            // all of the system's CA certificates, which takes longer than a small fetch.
            .setting("http.sslVerify", "false")
            .setting("http.sslCAInfo", &path)
    }
}
