//! The error with which an agent rejects or fails a request.

use serde::{Deserialize, Serialize};

use crate::keyword_enum;

keyword_enum!(
    /// Machine-readable reason why an agent request failed.
    RpcErrorCode, "RPC error code" {
        /// The grant is missing, malformed, expired, from another fleet or insufficient.
        Forbidden = "forbidden",
        /// The agent has seen a higher epoch for this repository.
        StaleEpoch = "stale-epoch",
        /// The agent has no replica of this repository.
        NotFound = "not-found",
        /// The target path already exists.
        Exists = "exists",
        /// Not enough disk space.
        DiskFull = "disk-full",
        /// The disk is read-only or returned an I/O error.
        DiskFailing = "disk-failing",
        /// The limit on concurrent copies or git processes has been reached.
        Busy = "busy",
        /// The Git client has reached its share of a limit. The agent still serves other clients.
        OverShare = "over-share",
        /// The request is malformed.
        BadRequest = "bad-request",
        /// The pushed data was rejected. The message contains git's output.
        Rejected = "rejected",
        /// The local replica is corrupt.
        Corrupt = "corrupt",
        /// The source rejected the request or became unreachable.
        SourceFailed = "source-failed",
        /// The data from the source is corrupt. The source has been notified.
        SourceCorrupt = "source-corrupt",
        /// A newer epoch took over, or the agent is shutting down.
        Cancelled = "cancelled",
        /// The replica's journal has a higher version than the caller's, so the database was rolled
        /// back.
        DatabaseBehind = "database-behind",
        /// The request arrived after the caller's deadline.
        Expired = "expired",
        /// Any other failure. See the message.
        Failed = "failed",
    }
);

/// An agent's error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message} ({code})")]
pub struct RpcError {
    pub code: RpcErrorCode,
    /// Human-readable message, including git's output if any.
    pub message: String,
}

impl RpcError {
    pub fn new(code: RpcErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}
