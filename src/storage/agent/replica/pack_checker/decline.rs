//! The reasons for which git answers a request instead, as metrics name them.

use serde::{Deserialize, Serialize};
use trued_pack::Declined;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeclineReason {
    /// The request uses a feature that only git has.
    Unsupported,
    Unindexed,
    Limit,
    /// An object is missing, damaged or unusual.
    Objects,
    /// No child, memory or quota is free.
    Busy,
    /// The child died or hung.
    Failed,
}

impl DeclineReason {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Unsupported => "unsupported",
            Self::Unindexed => "unindexed",
            Self::Limit => "limit",
            Self::Objects => "objects",
            Self::Busy => "busy",
            Self::Failed => "failed",
        }
    }
}

impl From<&Declined> for DeclineReason {
    fn from(declined: &Declined) -> Self {
        match declined {
            Declined::Unindexed => Self::Unindexed,
            Declined::Limit(_) => Self::Limit,
            Declined::Unsupported(_) => Self::Unsupported,
            Declined::Missing(_) | Declined::Unusual(_) | Declined::Unreadable(_) => Self::Objects,
        }
    }
}
