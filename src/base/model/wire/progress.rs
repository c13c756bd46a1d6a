//! The response stream of a long-running operation.

use serde::{Deserialize, Serialize};

use super::RpcError;
use crate::ByteSize;

/// One line in the response stream of a long-running operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamMessage<T> {
    Progress(OperationProgress),
    Done(T),
    Error(RpcError),
}

/// Progress of a long-running operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationProgress {
    /// Human-readable phase, such as `copying packs` or `checking connectivity`.
    pub phase: String,
    /// Bytes transferred so far.
    pub bytes: ByteSize,
    /// Expected total bytes, or 0 if unknown.
    pub total: ByteSize,
}
