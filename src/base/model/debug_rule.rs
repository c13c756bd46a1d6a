//! Debug rules: temporary rules that log, delay or fail a share of reads.

use crate::{Millis, keyword_enum};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

keyword_enum!(
    /// A kind of read, as far as a router distinguishes them.
    ReadKind, "kind" {
        /// A ref advertisement or `ls-refs`.
        List = "list",
        /// A clone or fetch, or one round of its negotiation.
        Fetch = "fetch",
        /// `git archive --remote`.
        Archive = "archive",
        /// A read by the content API.
        Content = "content",
    }
);

keyword_enum!(
    /// What a debug rule does with a read. Every action logs the read.
    DebugAction, "action" {
        /// Only log the request and its outcome.
        Log = "log",
        /// Wait before sending the request to a fileserver.
        Delay = "delay",
        /// Skip the fileserver as if the request had failed there.
        Fail = "fail",
    }
);

/// The conditions and action of a debug rule. A condition that is null matches every read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DebugRuleDefinition {
    /// What to do with the selected reads.
    pub action: DebugAction,
    /// Length of the delay. Required for `delay`, and null for other actions.
    pub delay_ms: Option<Millis>,
    /// Share of the matching reads to select, 1 to 100.
    pub percent: u8,
    /// The repository's name.
    pub repository: Option<String>,
    /// The user. `anonymous` is all clients without credentials.
    pub user: Option<String>,
    /// The name of the fileserver that the read is sent to.
    pub fileserver: Option<String>,
    /// The kind of read.
    pub kind: Option<ReadKind>,
}

impl std::fmt::Display for DebugRuleDefinition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}% of ", self.action, self.percent)?;
        if let Some(kind) = self.kind {
            write!(f, "{kind} ")?;
        }
        f.write_str("reads")?;
        if let Some(repository) = &self.repository {
            write!(f, " of {repository}")?;
        }
        if let Some(user) = &self.user {
            write!(f, " by user {user}")?;
        }
        if let Some(fileserver) = &self.fileserver {
            write!(f, " on {fileserver}")?;
        }
        if let Some(Millis(delay)) = self.delay_ms {
            write!(f, " by {delay} ms")?;
        }
        Ok(())
    }
}
