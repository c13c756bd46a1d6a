//! Delivers to agents what the database decides for them: trusted keys, quota overrides and removal
//! markers.

pub(crate) mod keys;
pub(crate) mod quotas;
pub mod removal_markers;
