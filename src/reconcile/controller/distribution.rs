//! Delivers to agents what the database decides for them: trusted keys, quota overrides, branch
//! rules and removal markers.

pub mod branch_rules;
pub(crate) mod keys;
pub(crate) mod quotas;
pub mod removal_markers;
