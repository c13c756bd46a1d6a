//! A TCP proxy in front of an agent or a database that can block traffic, drop responses or delay
//! checksum requests.
//!
//! An agent's connections are encrypted. Dropping responses must spare the handshake, and delaying
//! checksums must read the requests, so the proxy terminates TLS on connections that open in those
//! modes. It uses the fleet's credentials files for both sides. Other connections pass through
//! unchanged, which also serves callers with an ephemeral key, such as `trued repo import`.

use super::mtls::{client_config, read_credentials, server_name};
use super::port::free_port;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use trued_model::grant::Credentials;
use trued_runtime::mtls::{Identity, certificate_key};

/// Which traffic the proxy forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    /// Forwards everything.
    All,
    /// Closes all connections.
    Blocked,
    /// Delays checksum requests until more pushes finish, simulating a repository with very many
    /// refs.
    DelayChecksums,
}

/// A fault-injecting proxy on its own port.
pub struct FaultProxy {
    /// The proxy's listen address.
    pub address: String,
    mode: watch::Sender<ProxyMode>,
    /// Number of finished pushes. Only delayed checksum requests subscribe to it.
    pushes: watch::Sender<u64>,
    _runtime: Runtime,
}

/// The location of the keys for terminating TLS.
#[derive(Clone)]
struct FleetKeys {
    /// Contains every component's credentials file.
    directory: PathBuf,
    /// Name of the fileserver behind the proxy.
    fileserver: String,
}

impl FleetKeys {
    /// Accepts `caller` as the agent, and connects to `agent` as the caller. Returns `None` if a
    /// handshake fails or the caller has no credentials file.
    async fn intercept(
        &self,
        caller: TcpStream,
        agent: TcpStream,
    ) -> Option<(server::TlsStream<TcpStream>, client::TlsStream<TcpStream>)> {
        let agent_credentials = read_credentials(&self.directory, &self.fileserver);
        let identity = Identity::of(&agent_credentials).expect("create identity");
        let acceptor = TlsAcceptor::from(identity.server_config().expect("configure TLS"));
        let caller = acceptor.accept(caller).await.ok()?;
        let key = certificate_key(caller.get_ref().1.peer_certificates()?.first()?).ok()?;
        let caller_credentials = std::fs::read_dir(&self.directory)
            .ok()?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| path.extension().is_some_and(|extension| extension == "json"))
            .filter_map(|path| serde_json::from_slice(&std::fs::read(path).ok()?).ok())
            .find(|credentials: &Credentials| credentials.component.public_key == key)?;
        let connector = TlsConnector::from(client_config(&caller_credentials, &agent_credentials));
        Some((caller, connector.connect(server_name(), agent).await.ok()?))
    }
}

impl FaultProxy {
    /// Starts a proxy to a server that does not use TLS.
    pub fn to(server: &str) -> Self {
        Self::start(server, None)
    }

    /// Starts a proxy to a fileserver's agent. `directory` contains the fleet's credentials files.
    pub fn to_agent(agent: &str, directory: &Path, fileserver: &str) -> Self {
        let keys = FleetKeys { directory: directory.to_owned(), fileserver: fileserver.to_owned() };
        Self::start(agent, Some(keys))
    }

    fn start(server: &str, keys: Option<FleetKeys>) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("build runtime");
        let address = format!("127.0.0.1:{}", free_port());
        let listener = runtime.block_on(TcpListener::bind(&address)).expect("bind port");
        let (mode, mode_rx) = watch::channel(ProxyMode::All);
        let pushes = watch::Sender::new(0);
        let shared_pushes = pushes.clone();
        let server = server.to_owned();
        runtime.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                connections.spawn(connection(
                    caller,
                    server.clone(),
                    keys.clone(),
                    mode_rx.clone(),
                    shared_pushes.clone(),
                ));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, mode, pushes, _runtime: runtime }
    }

    pub fn set(&self, mode: ProxyMode) {
        self.mode.send_replace(mode);
    }

    /// Whether a checksum request is waiting for pushes.
    pub fn is_delaying_checksum(&self) -> bool {
        self.pushes.receiver_count() > 0
    }

    /// Records that a push finished, successfully or not.
    pub fn push_ended(&self) {
        self.pushes.send_modify(|count| *count += 1);
    }
}

async fn connection(
    caller: TcpStream,
    server: String,
    keys: Option<FleetKeys>,
    mode_rx: watch::Receiver<ProxyMode>,
    pushes: watch::Sender<u64>,
) {
    let mode = *mode_rx.borrow();
    if mode == ProxyMode::Blocked {
        return;
    }
    let Ok(server) = TcpStream::connect(server).await else { return };
    let _ = caller.set_nodelay(true);
    let _ = server.set_nodelay(true);
    match keys {
        Some(keys) if mode != ProxyMode::All => {
            if let Some((caller, agent)) = keys.intercept(caller, server).await {
                relay(caller, agent, false, mode_rx, pushes).await;
            }
        }
        _ => relay(caller, server, keys.is_some(), mode_rx, pushes).await,
    }
}

/// Forwards both directions until one of them ends.
async fn relay(
    caller: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    is_encrypted: bool,
    mode_rx: watch::Receiver<ProxyMode>,
    pushes: watch::Sender<u64>,
) {
    let (from_caller, to_caller) = tokio::io::split(caller);
    let (from_server, to_server) = tokio::io::split(server);
    tokio::select! {
        () = forward(from_caller, to_server, is_encrypted, Some(pushes), mode_rx.clone()) => {}
        () = forward(from_server, to_caller, is_encrypted, None, mode_rx) => {}
    }
}

/// Waits until two pushes finish, so that at least one started after this call, or until the mode
/// changes.
async fn wait_for_pushes(
    pushes: &mut watch::Receiver<u64>,
    mode_rx: &mut watch::Receiver<ProxyMode>,
) {
    let before = *pushes.borrow();
    while *pushes.borrow() < before + 2 && *mode_rx.borrow() == ProxyMode::DelayChecksums {
        let changed = tokio::select! {
            changed = pushes.changed() => changed,
            changed = mode_rx.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Forwards bytes until either side closes or data has been dropped. `pushes` is set for the
/// request direction, where checksum requests may be delayed.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_encrypted: bool,
    pushes: Option<watch::Sender<u64>>,
    mut mode_rx: watch::Receiver<ProxyMode>,
) {
    // Encrypted requests cannot be inspected, so the caller has to reconnect.
    let must_close = |mode: ProxyMode| {
        mode == ProxyMode::Blocked || (is_encrypted && mode == ProxyMode::DelayChecksums)
    };
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = tokio::select! {
            read = from.read(&mut buffer) => read,
            changed = mode_rx.changed() => {
                if changed.is_err() || must_close(*mode_rx.borrow_and_update()) {
                    return;
                }
                continue;
            }
        };
        let Ok(count @ 1..) = read else { return };
        let is_slow = *mode_rx.borrow() == ProxyMode::DelayChecksums;
        if let Some(pushes) = pushes.as_ref().filter(|_| is_slow)
            && buffer[..count].windows(9).any(|window| window == b"/checksum")
        {
            wait_for_pushes(&mut pushes.subscribe(), &mut mode_rx).await;
        }
        let mode = *mode_rx.borrow();
        if must_close(mode)
            || to.write_all(&buffer[..count]).await.is_err()
            || to.flush().await.is_err()
        {
            return;
        }
    }
}
