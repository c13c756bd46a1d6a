//! What the handler and the channels of one connection share.

use super::Server;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trued_runtime::listener::Slot;
use trued_runtime::memory::Account;

/// State shared by a connection and its channels.
pub(super) struct Connection {
    pub(super) server: Arc<Server>,
    pub(super) address: IpAddr,
    /// Covers the connection and its channels. It belongs to the address until a command is
    /// authorized, because only then is the key's user known.
    pub(super) memory: Account,
    /// Cancelled when the client has authenticated.
    pub(super) authenticated: CancellationToken,
    /// Whether the router has accepted the start of a large push.
    pub(super) is_uploading: AtomicBool,
    /// Number of live [`CommandGuard`]s.
    pub(super) commands: watch::Sender<usize>,
    pub(super) slot: Slot,
}

impl Connection {
    /// Marks the connection as busy until the guard is dropped.
    pub(super) fn start_command(&self) -> CommandGuard<'_> {
        self.commands.send_modify(|count| *count += 1);
        CommandGuard(self)
    }
}

/// A running command.
pub(super) struct CommandGuard<'a>(&'a Connection);

impl Drop for CommandGuard<'_> {
    fn drop(&mut self) {
        self.0.commands.send_modify(|count| *count -= 1);
    }
}
