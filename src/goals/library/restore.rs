//! Restores the goal versions that ran before a restart, for goals whose file is invalid or
//! missing.

use super::{GoalEntry, Goal, GoalLibrary, GoalError, GoalFile, RepairSubjects, Slot, GoalEvaluator, validate_goal};
use crate::sqlstate::FILE;
use trued_model::goal::GoalStatus;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

impl GoalLibrary {
    /// Whether stored versions have yet to be restored with [`Self::restore`].
    #[must_use]
    pub const fn needs_restore(&self) -> bool {
        !self.resumed
    }

    /// Returns the goals that have no active version.
    #[must_use]
    pub fn inactive(&self) -> Vec<String> {
        self.entries().filter(|entry| entry.running.is_none()).map(|entry| entry.name.clone()).collect()
    }

    /// Returns the goals that are in the database but have no file.
    #[must_use]
    pub fn goals_without_file(&self, known: &[GoalStatus]) -> Vec<String> {
        let names = known.iter().map(|state| &state.goal);
        names.filter(|name| !self.slots.contains_key(*name)).cloned().collect()
    }

    /// Restores the definitions that ran before the restart, given by name in `stored`.
    ///
    /// A goal without an active version uses its stored definition and keeps its error. For other
    /// goals the stored definition becomes the fallback for [`Self::heed`]. A goal without a file
    /// gets the usual grace period. Definitions that are no longer valid are skipped. If the
    /// database is unavailable, the restore must be repeated.
    pub async fn restore(&mut self, stored: &BTreeMap<String, String>) {
        let mut complete = true;
        for (name, text) in stored {
            let path = self.slots.get(name).and_then(Slot::path);
            let path = path.unwrap_or_else(|| self.dir.join(format!("{name}.sql")));
            // Boxed to keep the startup future small.
            let result = Box::pin(validate_stored(&path, text, &self.source, &self.repairs)).await;
            let goal = match result {
                Ok(goal) => Arc::new(goal),
                Err(GoalError { is_definition_error: true, .. }) => continue,
                Err(_) => {
                    complete = false;
                    // Keep the goal, because declaring the goals without it would close its
                    // findings.
                    match Goal::parse_stored(&path, text, self.source.engine_of(text)) {
                        Ok(goal) if !self.slots.contains_key(name) => Arc::new(goal),
                        _ => continue,
                    }
                }
            };
            match self.slots.get_mut(name) {
                Some(slot) if slot.entry.running.is_none() => slot.entry.running = Some(goal),
                Some(_) => self.fallbacks.put(&goal),
                // Any later, the file disappeared while this process ran and its grace period is
                // over.
                None if self.loaded_at.elapsed() < self.removal_grace => {
                    self.slots.insert(name.clone(), Slot::without_file(goal, self.removal_grace));
                }
                None => {}
            }
        }
        self.resumed = complete;
    }
}

/// Returns the error for a goal whose file is missing.
fn missing_file_error(running: Option<&Goal>, after: Duration) -> String {
    let path = running.map_or(Path::new(""), |goal| &goal.path);
    let minutes = after.as_secs() / 60;
    let hint = format!(
        "the goal will be removed after {minutes} minutes; if that is intended, no action is needed"
    );
    crate::diagnostic::whole_file_error(path, "the file is missing", FILE, &hint).to_string()
}

async fn validate_stored(path: &Path, text: &str, source: &GoalEvaluator, repairs: &RepairSubjects) -> Result<Goal, GoalError> {
    validate_goal(Goal::parse_stored(path, text, source.engine_of(text))?, source, repairs).await
}

impl Slot {
    /// Creates the slot for a goal that ran before the restart and no longer has a file.
    fn without_file(goal: Arc<Goal>, removal_grace: Duration) -> Self {
        let entry = GoalEntry { name: goal.name.clone(), running: Some(goal), ..GoalEntry::default() };
        let mut slot = Self { entry, validated: None, previous: None, missing_since: None };
        slot.mark_missing(Instant::now(), removal_grace);
        slot
    }

    /// Marks the file as missing. Returns `false` if it was already marked.
    pub(super) fn mark_missing(&mut self, now: Instant, removal_grace: Duration) -> bool {
        self.validated = None;
        if self.missing_since.is_some() {
            return false;
        }
        (self.missing_since, self.entry.file_missing) = (Some(now), true);
        self.entry.error = Some(missing_file_error(self.entry.running.as_deref(), removal_grace));
        true
    }

    /// Returns the path of the last validated file.
    fn path(&self) -> Option<PathBuf> {
        let path = |read: &GoalFile| match read {
            GoalFile::Text { path, .. } | GoalFile::Unreadable { path, .. } => path.clone(),
        };
        self.validated.as_ref().map(path)
    }
}
