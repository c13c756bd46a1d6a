//! Errors that several operations on replicas return.

use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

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
