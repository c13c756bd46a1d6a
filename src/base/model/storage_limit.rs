//! What a client is told while a storage limit has a finding for its repository or owner.

use crate::humanize::{escape_control_chars, truncate};
use crate::refusal::{Refusal, RefusalKind};

/// Starts the message of every [`refusal`].
pub const STORAGE_LIMIT: &str = "storage limit reached: ";
/// Describes a storage limit, or one of its findings, to an operator.
pub const REFUSES_GROWTH: &str = "refuses growth";

/// A push's report repeats the reason for each ref.
const MAX_REASON_CHARS: usize = 300;

/// A goal can return any text as its reason, but Git's report has room for only one line.
pub fn refusal(reason: &str) -> Refusal {
    let line = truncate(&escape_control_chars(&reason.replace('\n', " ")), MAX_REASON_CHARS);
    Refusal::new(RefusalKind::OverLimit, format!("{STORAGE_LIMIT}{line}"))
}
