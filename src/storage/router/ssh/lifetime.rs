//! The lifetime of one connection: login timeout, idle timeout, displacement and shutdown.

use super::Server;
use super::connection::Connection;
use super::handler::ClientHandler;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trued_runtime::listener::{self, Phase, Slot};

/// Time allowed for authentication, including a user's confirmation of the host key.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(1);
/// How long an authenticated connection may run no command.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// Time that a client gets during shutdown to read its last output and disconnect. Closing the
/// socket first could discard that output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Memory of a connection in bytes. russh allocates up to 256 KiB as soon as a client announces a
/// packet, even before the key exchange. Output needs as much again.
const CONNECTION_MEMORY: usize = 512 * 1024;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("closed by the client")]
    Client,
    #[error(transparent)]
    Protocol(russh::Error),
    #[error("displaced at the limit on connections or memory")]
    Displaced,
    #[error("the client did not authenticate in time")]
    LoginTimeout,
    #[error("idle for too long")]
    Idle,
    #[error("the router is shutting down")]
    Shutdown,
}

/// Serves a connection until it closes. Its commands are then cancelled.
pub(super) async fn serve(server: Arc<Server>, stream: TcpStream, peer: SocketAddr, slot: Slot) {
    let Some(login_slot) = server.logins.accept_address(peer.ip()) else { return };
    let memory = slot.open_account(&server.settings.memory, &stream, peer);
    let Ok(_buffers) = memory.reserve(CONNECTION_MEMORY) else { return };
    listener::configure_socket(&stream, Some(server.settings.send_timeout));
    server.metrics.adjust_connections(1);

    let connection = Arc::new(Connection {
        server: Arc::clone(&server),
        address: peer.ip().to_canonical(),
        memory,
        authenticated: CancellationToken::new(),
        is_uploading: AtomicBool::new(false),
        commands: watch::Sender::new(0),
        slot,
    });
    let config = server.current_config().await;
    let handler = ClientHandler::new(Arc::clone(&connection));
    let session = Box::pin(async move {
        let (_, session) = russh::server::start_stream(config, stream, handler).await?;
        session.await
    });

    let reason = tokio::select! {
        () = connection.slot.displaced() => CloseReason::Displaced,
        reason = wait_for_expiry(&connection, login_slot) => reason,
        result = session => result.err().map_or(CloseReason::Client, CloseReason::Protocol),
    };

    tracing::debug!(%peer, %reason, "SSH connection closed");
    if !connection.authenticated.is_cancelled() {
        server.metrics.count_login("failed");
    }
    server.metrics.adjust_connections(-1);
}

/// Completes when the router must close the connection. Never interrupts a command.
async fn wait_for_expiry(connection: &Connection, login_slot: Slot) -> CloseReason {
    let stop = connection.server.tasks.token();
    tokio::select! {
        () = connection.authenticated.cancelled() => {}
        () = login_slot.displaced() => return CloseReason::Displaced,
        () = sleep(LOGIN_TIMEOUT) => return CloseReason::LoginTimeout,
        () = stop.cancelled() => return CloseReason::Shutdown,
    }
    drop(login_slot);

    let mut commands = connection.commands.subscribe();
    loop {
        let is_idle = *commands.borrow_and_update() == 0;
        connection.slot.set_phase(if is_idle { Phase::Waiting } else { Phase::Running });
        let closing = async {
            stop.cancelled().await;
            sleep(CLOSE_TIMEOUT).await;
        };
        tokio::select! {
            _ = commands.changed() => {}
            () = sleep(IDLE_TIMEOUT), if is_idle => return CloseReason::Idle,
            () = closing, if is_idle => return CloseReason::Shutdown,
        }
    }
}
