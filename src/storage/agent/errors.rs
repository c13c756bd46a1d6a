//! The errors of startup, and those that several operations return.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use trued_model::id::RepositoryId;
use trued_model::wire::push::LIMIT_EXCEEDED;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::fair_share::LimitReached;
use trued_runtime::memory::MemoryError;

/// An error that prevents the agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The root directory belongs to another agent.
    #[error("{} is not this agent's root: {reason}", root.display())]
    WrongRoot { root: PathBuf, reason: String },
    /// The root was written by a newer version.
    #[error(
        "{} has format {found}, but this version supports formats up to {supported}",
        root.display()
    )]
    NewerRoot { root: PathBuf, found: u32, supported: u32 },
    #[error("{} is in use by another agent", root.display())]
    RootInUse { root: PathBuf },
    #[error("{address} is in use by another program")]
    PortInUse { address: SocketAddr },
    /// Binding the listen address failed for another reason.
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The credentials are for another role or lack a key.
    #[error("invalid credentials: {0}")]
    InvalidCredentials(String),
    /// Git is missing, too old or cannot be run.
    #[error("git is not usable: {0}")]
    GitUnusable(String),
    /// Git does not recognize an fsck message ID or severity.
    #[error("agent.fsck is invalid: {0}")]
    Fsck(String),
    /// A disk or network operation failed.
    #[error("{operation} failed")]
    Io {
        operation: String,
        #[source]
        source: io::Error,
    },
}

impl AgentError {
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let operation = operation.into();
        move |source| Self::Io { operation, source }
    }
}

pub(crate) fn cancelled() -> RpcError {
    RpcError::new(RpcErrorCode::Cancelled, "the operation was cancelled")
}

pub(crate) fn upload_error(error: &io::Error) -> RpcError {
    RpcError::new(RpcErrorCode::Cancelled, format!("the pack upload was interrupted: {error}"))
}

pub(super) fn bad_request(message: &str) -> RpcError {
    RpcError::new(RpcErrorCode::BadRequest, message)
}

pub(super) fn corrupt_error(message: String) -> RpcError {
    RpcError::new(RpcErrorCode::Corrupt, message)
}

pub(super) fn exists_error(id: RepositoryId) -> RpcError {
    let message = format!("repository {id} already exists on this fileserver");
    RpcError::new(RpcErrorCode::Exists, message)
}

pub(crate) fn rejected(reason: impl Into<String>) -> RpcError {
    RpcError::new(RpcErrorCode::Rejected, reason)
}

pub(crate) fn limit_exceeded(reason: &str) -> RpcError {
    rejected(format!("{LIMIT_EXCEEDED}{reason}"))
}

/// Converts the rejection of a client's request. Routers avoid a `Busy` fileserver for all clients,
/// so a client that has only reached its own share gets a different code.
pub(crate) fn limit_error(reached: &LimitReached) -> RpcError {
    let is_share = reached.share_of.is_some();
    let code = if is_share { RpcErrorCode::OverShare } else { RpcErrorCode::Busy };
    RpcError::new(code, reached.to_string())
}

/// Converts a refusal of memory. It is never `Busy`, because smaller requests may still fit.
pub(crate) fn memory_error(error: &MemoryError) -> RpcError {
    RpcError::new(RpcErrorCode::OverShare, error.to_string())
}
