//! Delivers to agents what the database decides for them: trusted keys, quota overrides, branch
//! rules, removal markers and readiness.

pub mod branch_rules;
pub(crate) mod expected;
pub(crate) mod keys;
pub(crate) mod quotas;
pub(crate) mod readiness;
pub mod removal_markers;
