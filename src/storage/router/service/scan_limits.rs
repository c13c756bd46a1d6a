//! Limits the names that one listing of repositories or forks examines.

/// Names that one request compares with patterns.
pub(super) const MAX_MATCHED_NAMES: usize = 10_000;
/// Names about which one request asks the forge.
pub(super) const MAX_FORGE_QUESTIONS: usize = 1_024;
/// Rows that are read at once. The forge is asked about its rows concurrently.
pub(super) const MATCHED_BATCH: u32 = 128;
pub(super) const FORGE_BATCH: u32 = 16;
