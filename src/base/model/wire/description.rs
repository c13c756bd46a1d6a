//! An agent's copy of the [fleet description](crate::fleet_description), which is opaque to it.

use serde::{Deserialize, Serialize};

/// Fits the largest revision and the most branch rules, after escaping.
pub const MAX_DESCRIPTION_BYTES: usize = 16 << 20;

/// Replaces the copy that the controller has read and found outdated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescriptionUpdate {
    /// The digest of that copy, or `None` if there was none.
    pub replaces: Option<String>,
    pub text: String,
}

pub fn description_digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}
