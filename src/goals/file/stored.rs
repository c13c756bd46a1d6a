//! Lenient parsing of stored goal definitions that predate a stricter rule.

use super::{GoalFileError, Goal, read};
use crate::SqlEngine;
use crate::sqlstate::HEADER;
use std::path::Path;

/// A parser for cron schedules.
pub(super) type ScheduleParser = fn(&str) -> Result<cron::Schedule, String>;

impl Goal {
    /// Parses a definition that has run before. Numeric weekdays, which new goals may not use, keep
    /// their original meaning.
    ///
    /// # Errors
    /// See [`Goal::parse`].
    pub fn parse_stored(path: &Path, text: &str, engine: SqlEngine) -> Result<Self, GoalFileError> {
        read(path, text, engine, trued_model::cron::parse_stored)
            .map_err(|error| error.or_code(HEADER).in_file(path, text))
    }
}
