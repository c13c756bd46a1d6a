//! Delivers to agents what the database decides for them: trusted keys, quota overrides, the fleet
//! description and records.

pub mod description;
pub(crate) mod expected;
pub(crate) mod keys;
pub(crate) mod quotas;
pub mod records;
