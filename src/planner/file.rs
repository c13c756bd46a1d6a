//! A repair definition, as read from its file.
//!
//! Parsing is strict, because running with an unintended limit is worse than not starting. Errors
//! for unknown keys, unknown steps and out-of-range limits name the line, the key and the allowed
//! values.

use trued_model::Millis;
use trued_model::attempt::Step;
use trued_model::goal::SubjectKind;
use std::sync::Arc;

mod parser;

/// A repair definition.
#[derive(Debug, Clone, PartialEq)]
pub struct Repair {
    /// Repair name, taken from the file stem.
    pub name: String,
    /// One-sentence description.
    pub summary: String,
    /// The kind of subject that the repair applies to.
    pub subject: SubjectKind,
    /// The step to perform.
    pub step: Step,
    /// The program and its arguments for an `exec` repair. Otherwise empty.
    pub exec: Vec<String>,
    /// Concurrency and rate limits.
    pub throttle: Throttle,
    /// Progress deadline.
    pub deadline: ProgressDeadline,
    /// Retry policy.
    pub retry: RetryPolicy,
    /// The file's source text.
    pub text: Arc<str>,
}

/// Concurrency and rate limits. A copy counts against both its source and its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Throttle {
    /// Maximum concurrent attempts in the fleet.
    pub in_flight: u32,
    /// Maximum concurrent attempts involving one fileserver.
    pub per_fileserver: u32,
    /// Maximum concurrent attempts involving one rack.
    pub per_rack: u32,
    /// Maximum attempts admitted per minute.
    pub starts_per_minute: u32,
    /// Bandwidth limit of one copy. 0 means unlimited.
    pub bytes_per_second: i64,
}

/// Maximum time that an attempt may go without progress: `base + per_gib × size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProgressDeadline {
    /// Base time in milliseconds.
    pub base_ms: Millis,
    /// Additional milliseconds per GiB.
    pub per_gib_ms: Millis,
}

/// Exponential backoff from `first` to `max`, with full jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Initial backoff in milliseconds.
    pub first_ms: Millis,
    /// Maximum backoff in milliseconds.
    pub max_ms: Millis,
    /// Ineffective attempts before the next takes the write lock.
    pub lock_after: i32,
    /// Ineffective attempts before the finding is marked stuck.
    pub stuck_after: i32,
}

/// An error in a repair file, with its location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {message}")]
pub struct RepairFileError {
    /// The file name given to the parser.
    pub file: String,
    /// Line number, starting at 1.
    pub line: usize,
    /// The error, including the key and the allowed values.
    pub message: String,
}

/// Returns the subject kind that a step requires, or `None` if it accepts any.
#[must_use]
pub const fn subject_of(step: Step) -> Option<SubjectKind> {
    match step {
        Step::Replicate | Step::RecoverPush => Some(SubjectKind::Repository),
        Step::Resync
        | Step::Verify
        | Step::Move
        | Step::Scrub
        | Step::Repack
        | Step::Resume
        | Step::Remove
        | Step::Purge => Some(SubjectKind::Replica),
        Step::Exec => None,
    }
}

impl Repair {
    /// Parses a repair file. `name` is the file stem, and `file` is the name used in errors.
    ///
    /// # Errors
    /// Returns the first error found.
    pub fn parse(name: &str, file: &str, text: &str) -> Result<Self, RepairFileError> {
        parser::parse(name, file, text)
    }

    /// Returns whether attempts may be cancelled for a more urgent finding. True for checks and
    /// maintenance.
    #[must_use]
    pub const fn is_preemptible(&self) -> bool {
        matches!(self.step, Step::Verify | Step::Scrub | Step::Repack)
    }

    /// Returns whether the repair is non-urgent maintenance.
    #[must_use]
    pub const fn is_maintenance(&self) -> bool {
        matches!(self.step, Step::Scrub | Step::Repack)
    }

    /// Returns whether the repair applies to this kind of subject.
    #[must_use]
    pub fn applies_to(&self, subject: SubjectKind) -> bool {
        self.subject == subject
    }
}

impl ProgressDeadline {
    /// Returns the progress deadline in milliseconds for a transfer of `bytes`.
    #[must_use]
    pub fn for_bytes(&self, bytes: i64) -> Millis {
        let transfer_ms = i128::from(self.per_gib_ms) * i128::from(bytes.max(0)) / i128::from(1_i64 << 30);
        self.base_ms.saturating_add(Millis::try_from(transfer_ms).unwrap_or(Millis::MAX))
    }
}

impl RetryPolicy {
    /// Returns the maximum backoff after attempt `n`, counted from 1, before jitter.
    #[must_use]
    pub fn ceiling(&self, n: i32) -> Millis {
        let doublings = u32::try_from(n.saturating_sub(1)).unwrap_or(0).min(40);
        self.first_ms.saturating_mul(1_i64 << doublings).min(self.max_ms)
    }

    /// Returns a random backoff between zero and [`RetryPolicy::ceiling`] after attempt `n`, so
    /// that simultaneous failures do not retry together.
    #[must_use]
    pub fn backoff(&self, n: i32, random: u64) -> Millis {
        let wait = (u128::from(random) * (u128::from(self.ceiling(n).unsigned_abs()) + 1)) >> 64;
        Millis::try_from(wait).unwrap_or(self.max_ms)
    }
}

#[cfg(test)]
mod tests;
