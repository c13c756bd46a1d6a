//! What a client is told while a storage limit has a finding for its repository or owner.

use crate::humanize::{escape_control_chars, truncate};

/// Starts the message of every [`GrowthRefusal`].
pub const STORAGE_LIMIT: &str = "storage limit reached: ";
/// Describes a storage limit, or one of its findings, to an operator.
pub const REFUSES_GROWTH: &str = "refuses growth";

/// A push's report repeats the reason for each ref.
const MAX_REASON_CHARS: usize = 300;

/// Why a repository or an owner may not grow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{STORAGE_LIMIT}{0}")]
pub struct GrowthRefusal(String);

impl GrowthRefusal {
    /// A goal can return any text as its reason, but Git's report has room for only one line.
    pub fn new(reason: &str) -> Self {
        Self(truncate(&escape_control_chars(&reason.replace('\n', " ")), MAX_REASON_CHARS))
    }
}
