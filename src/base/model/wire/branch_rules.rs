//! The copy of the branch rules that each agent keeps, so that they survive a loss of the database.

use serde::{Deserialize, Serialize};

use crate::branch_rules::BranchRules;

/// A fleet's branch rules. Agents do not interpret them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchRulesCopy {
    pub version: i64,
    /// See [`BranchRules::to_json`].
    pub rules: String,
    /// Covers the other fields. A damaged pattern could still parse, and would protect nothing.
    digest: String,
}

impl BranchRulesCopy {
    pub fn new(rules: &BranchRules) -> Self {
        let json = rules.to_json();
        Self { version: rules.version, digest: digest(rules.version, &json), rules: json }
    }

    pub fn is_intact(&self) -> bool {
        self.digest == digest(self.version, &self.rules)
    }
}

fn digest(version: i64, rules: &str) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&version.to_be_bytes()).update(rules.as_bytes());
    hasher.finalize().to_hex().to_string()
}
