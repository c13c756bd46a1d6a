//! Errors that several operations return.

use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};
use trued_runtime::fair_share::LimitReached;
use trued_runtime::memory::MemoryError;

pub(crate) fn cancelled() -> RpcError {
    RpcError::new(RpcErrorCode::Cancelled, "the operation was cancelled")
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
