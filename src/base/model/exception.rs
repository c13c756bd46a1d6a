//! Exceptions: temporary departures from the policy, which need no revision.

use crate::debug_rule::DebugRuleDefinition;
use crate::finding::Deferral;
use crate::humanize::format_duration;
use crate::traffic::Dimension;
use crate::{Timestamp, keyword_enum};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

keyword_enum!(
    /// The variant of an [`Effect`].
    ExceptionKind, "kind" {
        Pause = "pause",
        Mute = "mute",
        Quota = "quota",
        Debug = "debug",
        Limit = "limit",
    }
);

/// What an exception does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Effect {
    /// The goal starts no repairs. It is still evaluated, and still restricts placements.
    Pause {
        /// Goal name.
        goal: String,
    },
    /// A warning raises no alert.
    Mute {
        /// A health code, or `GOAL_UNMET:<goal>`.
        code: String,
    },
    /// A repository, user or address gets another share of each fileserver.
    Quota {
        /// Whether `name` is a repository, user or address.
        dimension: Dimension,
        /// A repository's name or ID, a user, or an IP address. An IPv6 address stands for its /64.
        name: String,
        /// 0 to 100. 0 allows only idle capacity, and 100 removes the quota.
        percent: u8,
    },
    /// Routers log, delay or fail a share of reads.
    Debug {
        /// The conditions and action.
        rule: DebugRuleDefinition,
    },
    /// A limit on repairs has another value than in the policy.
    Limit {
        /// `REPAIR.KEY`, or `fleet.in_flight`.
        name: String,
        /// A number, or a size such as `20MiB` for a limit in bytes.
        value: String,
    },
}

impl Effect {
    pub const fn kind(&self) -> ExceptionKind {
        match self {
            Self::Pause { .. } => ExceptionKind::Pause,
            Self::Mute { .. } => ExceptionKind::Mute,
            Self::Quota { .. } => ExceptionKind::Quota,
            Self::Debug { .. } => ExceptionKind::Debug,
            Self::Limit { .. } => ExceptionKind::Limit,
        }
    }

    /// Names what the effect applies to. A target has at most one exception.
    pub fn target(&self) -> String {
        match self {
            Self::Pause { goal: name } | Self::Mute { code: name } | Self::Limit { name, .. } => {
                name.clone()
            }
            Self::Quota { dimension, name, .. } => format!("{dimension}:{name}"),
            Self::Debug { rule } => rule.to_string(),
        }
    }
}

impl std::fmt::Display for Effect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let target = self.target();
        match self {
            Self::Pause { .. } => write!(f, "goal {target} is paused"),
            Self::Mute { .. } => write!(f, "{target} is muted"),
            Self::Quota { percent, .. } => write!(f, "the quota of {target} is {percent}%"),
            Self::Debug { .. } => write!(f, "routers {target}"),
            Self::Limit { value, .. } => write!(f, "limit {target} is {value}"),
        }
    }
}

/// A temporary departure from the policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Exception {
    /// Exception ID.
    pub id: i64,
    /// What it does.
    pub effect: Effect,
    /// The operator who added it.
    pub author: String,
    /// The operator's reason.
    pub reason: String,
    /// When it was added.
    pub since: Timestamp,
    /// When it expires; null for a pause that lasts until it is ended.
    pub until: Option<Timestamp>,
}

impl Exception {
    pub fn paused_goal(&self) -> Option<&str> {
        if let Effect::Pause { goal } = &self.effect { Some(goal) } else { None }
    }

    pub fn muted_code(&self) -> Option<&str> {
        if let Effect::Mute { code } = &self.effect { Some(code) } else { None }
    }

    /// Returns why a finding waits for this pause.
    pub fn deferral(&self) -> Deferral {
        Deferral::Paused { by: self.author.clone(), until: self.until, reason: self.reason.clone() }
    }

    /// Describes the exception in one sentence, with the time that remains.
    pub fn describe(&self, now: Timestamp) -> String {
        let Self { effect, author, reason, .. } = self;
        let end = match self.until {
            Some(until) => format!("for {}", format_duration(until.since(now))),
            None => "until ended".to_owned(),
        };
        format!("{effect} {end} ({author}: {reason})")
    }
}
