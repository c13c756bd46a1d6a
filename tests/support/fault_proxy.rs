//! A TCP proxy in front of an agent that can block traffic, drop responses or delay checksum
//! requests.

use super::port::free_port;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Which traffic the proxy forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    /// Forwards everything.
    All,
    /// Closes all connections.
    Blocked,
    /// Forwards requests and drops responses.
    DropResponses,
    /// Delays checksum requests until more pushes finish, simulating a repository with very many
    /// refs.
    DelayChecksums,
}

/// A fault-injecting proxy on its own port.
pub struct FaultProxy {
    /// The proxy's listen address.
    pub address: String,
    mode: watch::Sender<ProxyMode>,
    /// Number of finished pushes.
    pushes: watch::Sender<u64>,
    _runtime: Runtime,
}

impl FaultProxy {
    /// Starts a proxy to the given agent address.
    pub fn to(agent: &str) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("build runtime");
        let address = format!("127.0.0.1:{}", free_port());
        let listener = runtime.block_on(TcpListener::bind(&address)).expect("bind port");
        let (mode, mode_rx) = watch::channel(ProxyMode::All);
        let (pushes, pushes_rx) = watch::channel(0);
        let agent = agent.to_owned();
        runtime.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                connections.spawn(connection(
                    caller,
                    agent.clone(),
                    mode_rx.clone(),
                    pushes_rx.clone(),
                ));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, mode, pushes, _runtime: runtime }
    }

    pub fn set(&self, mode: ProxyMode) {
        self.mode.send_replace(mode);
    }

    /// Records that a push finished, successfully or not.
    pub fn push_ended(&self) {
        self.pushes.send_modify(|count| *count += 1);
    }
}

async fn connection(
    caller: TcpStream,
    agent: String,
    mode_rx: watch::Receiver<ProxyMode>,
    pushes: watch::Receiver<u64>,
) {
    if *mode_rx.borrow() == ProxyMode::Blocked {
        return;
    }
    let Ok(agent) = TcpStream::connect(agent).await else { return };
    let (_, _) = (caller.set_nodelay(true), agent.set_nodelay(true));
    let ((from_caller, to_caller), (from_agent, to_agent)) =
        (caller.into_split(), agent.into_split());
    tokio::select! {
        () = forward(from_caller, to_agent, Some(pushes), mode_rx.clone()) => {}
        () = forward(from_agent, to_caller, None, mode_rx) => {}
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
    mut pushes: Option<watch::Receiver<u64>>,
    mut mode_rx: watch::Receiver<ProxyMode>,
) {
    let (mut buffer, mut lost) = (vec![0; 64 << 10], false);
    loop {
        let read = tokio::select! {
            read = from.read(&mut buffer) => read,
            changed = mode_rx.changed() => {
                if changed.is_err() || lost || *mode_rx.borrow_and_update() == ProxyMode::Blocked {
                    return;
                }
                continue;
            }
        };
        let Ok(count @ 1..) = read else { return };
        let is_slow = *mode_rx.borrow() == ProxyMode::DelayChecksums;
        if let Some(pushes) = pushes.as_mut().filter(|_| is_slow)
            && buffer[..count].windows(10).any(|window| window == b"/checksum ")
        {
            wait_for_pushes(pushes, &mut mode_rx).await;
        }
        let mode = *mode_rx.borrow();
        if mode == ProxyMode::DropResponses && pushes.is_none() {
            lost = true;
        } else if lost
            || mode == ProxyMode::Blocked
            || to.write_all(&buffer[..count]).await.is_err()
        {
            return;
        }
    }
}
