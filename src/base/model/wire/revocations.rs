//! An agent's log of signed [revocations](crate::revocation), which are opaque to it.

use serde::{Deserialize, Serialize};

use crate::Millis;

/// The most entries in one request or response.
pub const REVOCATIONS_PER_CALL: usize = 500;
/// Exceeds any signed revocation.
pub const MAX_REVOCATION_BYTES: usize = 4096;

/// Identifies the first entries of a log. The default is the start of every log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub entries: usize,
    /// Covers all of those entries, so it shows a log that was damaged, replaced or rewound.
    pub digest: u64,
}

/// What an agent's status says about its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationLogStatus {
    pub end: LogPosition,
    /// Time since the last entry that may revoke something was stored, or `None` if there is none.
    /// Unlike a date, it needs no agreement between clocks.
    pub newest_age: Option<Millis>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationExchange {
    /// Entries to store, each of one line. Those that the log has are skipped.
    pub append: Vec<String>,
    /// Whether all of them are creations, for which no router must drop its cached credentials.
    #[serde(default)]
    pub revokes_nothing: bool,
    /// How far the caller has read.
    pub after: LogPosition,
}

/// Entries of a log, read after the new ones were stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationPage {
    /// Whether the log has the requested position. Otherwise the page starts at its beginning.
    pub continues: bool,
    pub entries: Vec<String>,
    /// The position after `entries`.
    pub through: LogPosition,
    pub more: bool,
}
