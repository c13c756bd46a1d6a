//! Loads and reloads the goals in a directory, keeping the last valid version of each.
//!
//! A definition becomes active only if it passes [`check`], which `trued goal check` also uses. An
//! invalid or partly written file only sets the goal's error.
//! Changed files are read twice with a short delay, so that a file being saved is neither loaded
//! nor considered missing. Hidden files, editor backups and other extensions are ignored.
//!
//! Fallback versions of rolled-back goals are shared by all clones of a library. A clone that
//! never saw the previous version on disk would otherwise have nothing to roll back to.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use trued_model::attempt::RepairSignature;
use trued_model::goal::GoalStatus;

use super::builtin::FILES;
use super::diagnostic::whole_file_error;
use super::file::{Goal, stem};
use super::lint;
use super::overrides::{self, GoalOverride};
use super::session::{GoalError, GoalEvaluator};
use super::sqlstate::{self, FILE, SYNTAX};

use check::check_variant;
use directory::{list_goal_files, read_goal_file};

pub use super::builtin::{builtin_goals, write_builtin};
pub use check::{CheckedGoal, check};
pub use directory::{is_goal_file, read_text};

mod check;
mod directory;
mod repairs;

/// Number of goals validated concurrently.
const VALIDATION_CONCURRENCY: usize = 4;
/// Delay between the two reads of changed files.
const REREAD_DELAY: Duration = Duration::from_millis(200);
/// Time for which a goal keeps running after its file disappears. Removing a goal closes all its
/// findings, and a partial edit, a directory swap or a mistake looks the same as an intended
/// removal.
pub const REMOVAL_GRACE_PERIOD: Duration = Duration::from_mins(10);

/// The known repairs and the subject kind and step of each.
pub type RepairSubjects = BTreeMap<String, RepairSignature>;

/// The state of one goal file: its active version and any error in the latest text.
#[derive(Debug, Clone, Default)]
pub struct GoalEntry {
    pub name: String,
    /// The active version, or `None` if no valid version was ever loaded.
    pub running: Option<Arc<Goal>>,
    /// Why the file on disk is not active, such as `goals/x.sql:7:12: …`.
    pub error: Option<String>,
    /// Digest of the file on disk, if it never completed an evaluation and was rolled back to the
    /// previous version.
    pub rolled_back: Option<String>,
    /// Whether the file is missing. The goal is removed after [`REMOVAL_GRACE_PERIOD`].
    pub file_missing: bool,
}

impl GoalEntry {
    /// Returns the entry with overrides applied to its active version.
    pub fn with_overrides(&self, overrides: &[GoalOverride]) -> Self {
        let running = self
            .running
            .as_ref()
            .map(|goal| Arc::new(overrides::apply_overrides(goal, overrides).goal));
        Self { running, ..self.clone() }
    }
}

/// The goals loaded from one directory, or the built-in goals.
#[derive(Debug, Clone)]
pub struct GoalLibrary {
    /// `None` for the built-in goals.
    dir: Option<PathBuf>,
    evaluator: GoalEvaluator,
    repairs: RepairSubjects,
    slots: BTreeMap<String, Slot>,
    fallbacks: FallbackVersions,
    removal_grace: Duration,
    restored: bool,
    /// When this process first loaded the directory.
    loaded_at: Instant,
}

/// An entry and its last validated file contents. `validated` is `None` if the file must be
/// validated again.
#[derive(Debug, Clone)]
struct Slot {
    entry: GoalEntry,
    validated: Option<GoalFile>,
    /// The previous version, kept until the active one completes an evaluation.
    previous: Option<Arc<Goal>>,
    /// When the file disappeared.
    missing_since: Option<Instant>,
}

/// The result of reading one goal file. `reason` is the complete user-facing message.
#[derive(Debug, Clone, PartialEq, Eq)]
enum GoalFile {
    Text { path: PathBuf, text: String },
    Unreadable { path: PathBuf, reason: String },
}

impl GoalLibrary {
    /// Loads a directory. Invalid files become entries with an error.
    pub async fn load(
        dir: &Path,
        evaluator: GoalEvaluator,
        repairs: RepairSubjects,
    ) -> Result<Self, GoalError> {
        Self::load_or_builtin(Some(dir), evaluator, repairs).await
    }

    /// Like [`Self::load`], but loads the built-in goals if there is no directory.
    pub async fn load_or_builtin(
        dir: Option<&Path>,
        evaluator: GoalEvaluator,
        repairs: RepairSubjects,
    ) -> Result<Self, GoalError> {
        let mut library = Self {
            dir: dir.map(Path::to_owned),
            evaluator,
            repairs,
            slots: BTreeMap::new(),
            fallbacks: FallbackVersions::default(),
            removal_grace: REMOVAL_GRACE_PERIOD,
            restored: false,
            loaded_at: Instant::now(),
        };
        let found = library.read_files().await?;
        library.validate_changed(found).await;
        Ok(library)
    }

    /// Reloads the directory and returns whether any entry changed. The last valid version of each
    /// goal stays active. A goal whose file is missing is removed after [`REMOVAL_GRACE_PERIOD`].
    ///
    /// # Errors
    /// Fails without changing anything if the directory is missing or unreadable.
    pub async fn reload(&mut self) -> Result<bool, GoalError> {
        let found = self.read_files().await?;
        if self.is_unchanged(&found) {
            return Ok(false);
        }

        // A file may be in the middle of a save, so act only on what both reads agree on.
        tokio::time::sleep(REREAD_DELAY).await;
        let mut reread = self.read_files().await?;
        let missed =
            self.handle_missing(|name| !found.contains_key(name) && !reread.contains_key(name));
        reread.retain(|name, read| found.get(name) == Some(read));
        let changed = self.validate_changed(reread).await;
        Ok(changed || missed)
    }

    /// Handles missing files and returns whether any entry changed. The last valid version keeps
    /// running with an error for the grace period. A goal without a valid version is removed
    /// immediately. [`Self::sync_states`] removes goals that never completed an evaluation.
    fn handle_missing(&mut self, is_missing: impl Fn(&str) -> bool) -> bool {
        let now = Instant::now();
        let count_before = self.slots.len();
        let mut changed = false;
        for (_, slot) in self.slots.iter_mut().filter(|(name, _)| is_missing(name)) {
            changed |= slot.mark_missing(now, self.removal_grace);
        }
        self.slots.retain(|_, slot| match slot.missing_since {
            None => true,
            Some(since) => slot.entry.running.is_some() && now - since < self.removal_grace,
        });
        changed || self.slots.len() != count_before
    }

    /// Whether goal states from the database could change an entry, because a version is unproven
    /// or a file is missing.
    pub fn needs_sync(&self) -> bool {
        let needs_sync = |slot: &Slot| slot.previous.is_some() || slot.missing_since.is_some();
        !self.fallbacks.is_empty() || self.slots.values().any(needs_sync)
    }

    /// Applies goal states that any controller has stored in the database. A version that completed
    /// an evaluation drops its fallback, and a version rolled back elsewhere is rolled back here. A
    /// goal with a missing file and no completed evaluation has no findings to lose and is removed
    /// immediately.
    pub fn sync_states(&mut self, states: &[GoalStatus]) {
        self.slots.retain(|name, slot| {
            let state = states.iter().find(|state| state.goal == *name);
            let never_completed = state.is_none_or(|state| state.finished_at.is_none());
            if let Some(state) = state {
                slot.sync_states(state, self.fallbacks.get(name));
            }
            !(slot.missing_since.is_some() && never_completed)
        });
    }

    /// Returns all entries, sorted by name.
    pub fn entries(&self) -> impl Iterator<Item = &GoalEntry> {
        self.slots.values().map(|slot| &slot.entry)
    }

    /// Returns the active goals, sorted by name.
    pub fn running(&self) -> impl Iterator<Item = &Arc<Goal>> {
        self.entries().filter_map(|entry| entry.running.as_ref())
    }

    /// Returns the entry for a goal name.
    pub fn get(&self, name: &str) -> Option<&GoalEntry> {
        self.slots.get(name).map(|slot| &slot.entry)
    }

    /// Records that a version completed an evaluation, so that its fallback is no longer needed.
    pub fn mark_completed(&mut self, name: &str, digest: &str) {
        if let Some(slot) = self.slots.get_mut(name).filter(|slot| slot.runs(digest)) {
            slot.previous = None;
        }
    }

    /// Returns the fallback version while the active one has not completed an evaluation.
    pub fn previous(&self, name: &str) -> Option<&Arc<Goal>> {
        self.slots.get(name).and_then(|slot| slot.previous.as_ref())
    }

    /// Rolls back a version that has never completed an evaluation, because no static check detects
    /// an endless query. Returns whether it rolled back. The rollback lasts until the file changes.
    pub fn roll_back(&mut self, name: &str, digest: &str, reason: &str) -> bool {
        let Some(slot) = self.slots.get_mut(name).filter(|slot| slot.runs(digest)) else {
            return false;
        };
        let rolled_back =
            slot.roll_back(format!("{reason}; this version never completed an evaluation"));
        if let Some(running) = &slot.entry.running
            && rolled_back
        {
            self.fallbacks.put(running);
        }
        rolled_back
    }

    /// Whether stored versions have yet to be restored with [`Self::restore`].
    pub const fn needs_restore(&self) -> bool {
        !self.restored
    }

    /// Returns the goals that have no active version.
    pub fn inactive(&self) -> Vec<String> {
        self.entries()
            .filter(|entry| entry.running.is_none())
            .map(|entry| entry.name.clone())
            .collect()
    }

    /// Returns the goals that are in the database but have no file.
    pub fn goals_without_file(&self, known: &[GoalStatus]) -> Vec<String> {
        let names = known.iter().map(|state| &state.goal);
        names.filter(|name| !self.slots.contains_key(*name)).cloned().collect()
    }

    /// Restores the definitions that ran before the restart, given by name in `stored`.
    ///
    /// A goal without an active version uses its stored definition and keeps its error. For other
    /// goals the stored definition becomes the fallback for [`Self::sync_states`]. A goal without a
    /// file gets the usual grace period. Definitions that are no longer valid are skipped. If the
    /// database is unavailable, the restore must be repeated.
    pub async fn restore(&mut self, stored: &BTreeMap<String, String>) {
        let mut complete = true;
        for (name, text) in stored {
            let path = match self.slots.get(name).and_then(Slot::path) {
                Some(path) if check_variant(&path, self.evaluator.engine()).is_ok() => path,
                _ => self.dir().join(format!("{name}.sql")),
            };
            // Boxed to keep the startup future small.
            let result = Box::pin(check(&path, text, &self.evaluator, &self.repairs)).await;
            let goal = match result {
                Ok(checked) => Arc::new(checked.goal),
                Err(GoalError { is_definition_error: true, .. }) => continue,
                Err(_) => {
                    complete = false;
                    // Keep the goal, because declaring the goals without it would close its
                    // findings.
                    match Goal::parse(&path, text, self.evaluator.engine()) {
                        Ok(goal) if !self.slots.contains_key(name) => Arc::new(goal),
                        _ => continue,
                    }
                }
            };

            match self.slots.get_mut(name) {
                Some(slot) if slot.entry.running.is_none() => slot.entry.running = Some(goal),
                Some(_) => self.fallbacks.put(&goal),
                // After this time, the file must have disappeared while this process was running,
                // and its grace period is over.
                None if self.loaded_at.elapsed() < self.removal_grace => {
                    self.slots.insert(name.clone(), Slot::without_file(goal, self.removal_grace));
                }
                None => {}
            }
        }
        self.restored = complete;
    }

    /// Returns the goals directory, or `built-in`.
    pub fn dir(&self) -> &Path {
        self.dir.as_deref().unwrap_or(Path::new("built-in"))
    }

    fn is_unchanged(&self, found: &BTreeMap<String, GoalFile>) -> bool {
        self.slots.len() == found.len()
            && found.iter().all(|(name, read)| {
                self.slots.get(name).is_some_and(|slot| slot.validated.as_ref() == Some(read))
            })
    }

    /// Validates the files that changed since their last validation. Returns whether any entry
    /// changed.
    async fn validate_changed(&mut self, found: BTreeMap<String, GoalFile>) -> bool {
        let mut changed = false;
        let is_new = |(name, read): &(String, GoalFile)| {
            self.slots.get(name).is_none_or(|slot| slot.validated.as_ref() != Some(read))
        };
        let new: Vec<_> = found.into_iter().filter(is_new).collect();

        // Validate concurrently, so that one slow check does not delay other goals.
        let evaluator = &self.evaluator;
        let repairs = &self.repairs;
        let validations: Vec<_> =
            new.iter().map(|(_, read)| validate_file(read, evaluator, repairs)).collect();
        let results: Vec<_> =
            stream::iter(validations).buffered(VALIDATION_CONCURRENCY).collect().await;

        for ((name, read), result) in new.into_iter().zip(results) {
            let entry = GoalEntry { name: name.clone(), ..GoalEntry::default() };
            let slot = self.slots.entry(name).or_insert(Slot {
                entry,
                validated: None,
                previous: None,
                missing_since: None,
            });
            slot.missing_since = None;
            slot.entry.file_missing = false;
            let result = reject_truncated(result, slot.entry.running.as_deref());
            changed |= slot.apply_result(read, result);
        }
        changed
    }

    /// Reads the goal files by goal name. A variant for this engine replaces the generic file.
    async fn read_files(&self) -> Result<BTreeMap<String, GoalFile>, GoalError> {
        let Some(dir) = &self.dir else {
            let builtin = FILES.iter().map(|&(file, text)| {
                let read = GoalFile::Text { path: self.dir().join(file), text: text.to_owned() };
                (file.trim_end_matches(".sql").to_owned(), read)
            });
            return Ok(builtin.collect());
        };

        let files = list_goal_files(dir).await.map_err(|error| {
            GoalError::unavailable(format!("goals directory {}: {error}", dir.display()))
        })?;
        let engine = self.evaluator.engine();
        let mut found = BTreeMap::new();
        for path in files {
            let Some((name, variant)) = stem(&path) else { continue };
            let name = name.to_owned();
            let engine_variant = dir.join(format!("{name}.{}.sql", engine.as_str()));
            if let Err(error) = check_variant(&path, engine) {
                let reason = error.to_string();
                // A variant for another engine is an error only if the goal has no other file.
                found.entry(name).or_insert(GoalFile::Unreadable { path, reason });
            } else if variant.is_some()
                || !matches!(tokio::fs::try_exists(&engine_variant).await, Ok(true))
            {
                found.insert(name, read_goal_file(path).await);
            }
        }
        Ok(found)
    }
}

impl Slot {
    /// Creates the slot for a goal that ran before the restart and no longer has a file.
    fn without_file(goal: Arc<Goal>, removal_grace: Duration) -> Self {
        let entry =
            GoalEntry { name: goal.name.clone(), running: Some(goal), ..GoalEntry::default() };
        let mut slot = Self { entry, validated: None, previous: None, missing_since: None };
        slot.mark_missing(Instant::now(), removal_grace);
        slot
    }

    /// Marks the file as missing. Returns `false` if it was already marked.
    fn mark_missing(&mut self, now: Instant, removal_grace: Duration) -> bool {
        self.validated = None;
        if self.missing_since.is_some() {
            return false;
        }
        self.missing_since = Some(now);
        self.entry.file_missing = true;
        self.entry.error = Some(missing_file_error(self.entry.running.as_deref(), removal_grace));
        true
    }

    /// Returns the path of the last validated file.
    fn path(&self) -> Option<PathBuf> {
        match self.validated.as_ref()? {
            GoalFile::Text { path, .. } | GoalFile::Unreadable { path, .. } => Some(path.clone()),
        }
    }

    fn runs(&self, digest: &str) -> bool {
        self.entry.running.as_ref().is_some_and(|goal| goal.digest == digest)
    }

    fn sync_states(&mut self, state: &GoalStatus, fallback: Option<Arc<Goal>>) {
        let runs =
            |digest: &Option<String>| digest.as_ref().is_some_and(|digest| self.runs(digest));
        let matches_state = |goal: &Arc<Goal>| state.digest.as_ref() == Some(&goal.digest);
        if runs(&state.completed_digest) {
            self.previous = None;
        } else if runs(&state.rolled_back_digest) {
            // Roll back only to the version that the other controller rolled back to.
            let mut known_versions = self.previous.clone().into_iter().chain(fallback);
            if let Some(previous) = known_versions.find(matches_state) {
                self.previous = Some(previous);
                self.roll_back(state.file_error.clone().unwrap_or_default());
            }
        }
    }

    fn roll_back(&mut self, error: String) -> bool {
        let Some(previous) = self.previous.take() else { return false };
        self.entry.error = Some(error);
        self.entry.rolled_back =
            self.entry.running.replace(previous).map(|edit| edit.digest.clone());
        true
    }

    /// Applies a validation result. If the database was unavailable, the file is validated again on
    /// the next reload.
    fn apply_result(&mut self, read: GoalFile, result: Result<Goal, GoalError>) -> bool {
        self.entry.rolled_back = None;
        let running = match result {
            Ok(goal) => Some(Arc::new(goal)),
            Err(problem) => {
                self.validated = problem.is_definition_error.then_some(read);
                let changed = self.entry.error.as_ref() != Some(&problem.message);
                self.entry.error = Some(problem.message);
                return changed;
            }
        };

        self.validated = Some(read);
        let changed = self.entry.error.is_some() || self.entry.running != running;
        let digest = |goal: &Option<Arc<Goal>>| goal.as_ref().map(|goal| goal.digest.clone());
        if digest(&self.entry.running) != digest(&running) {
            // Keep an older fallback, because the replaced version never completed an evaluation.
            self.previous = self.previous.take().or_else(|| self.entry.running.take());
        }
        self.entry.error = None;
        self.entry.running = running;
        changed
    }
}

/// Applies [`check`] to a file that was read from the directory.
async fn validate_file(
    read: &GoalFile,
    evaluator: &GoalEvaluator,
    repairs: &RepairSubjects,
) -> Result<Goal, GoalError> {
    match read {
        GoalFile::Text { path, text } => Ok(check(path, text, evaluator, repairs).await?.goal),
        GoalFile::Unreadable { reason, .. } => Err(GoalError::definition(reason.clone())),
    }
}

/// The latest fallback version of each goal. Clones share state.
#[derive(Debug, Clone, Default)]
struct FallbackVersions(Arc<Mutex<BTreeMap<String, Arc<Goal>>>>);

impl FallbackVersions {
    fn put(&self, goal: &Arc<Goal>) {
        let mut all = self.0.lock();
        all.insert(goal.name.clone(), Arc::clone(goal));
    }

    fn get(&self, name: &str) -> Option<Arc<Goal>> {
        self.0.lock().get(name).cloned()
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// Rejects a valid definition that has lost the previous version's ending. Without its `WHERE`
/// clause it would return everything.
fn reject_truncated(
    result: Result<Goal, GoalError>,
    previous: Option<&Goal>,
) -> Result<Goal, GoalError> {
    let goal = result?;
    if previous.is_some_and(|previous| is_truncated(&goal, previous)) {
        let problem = "the final semicolon is missing: the file may be truncated";
        let message = sqlstate::message(problem, SYNTAX, "end it with a semicolon");
        return Err(GoalError::definition(goal.format_error(goal.text.len(), message)));
    }
    Ok(goal)
}

fn is_truncated(goal: &Goal, previous: &Goal) -> bool {
    let has_semicolon = |goal: &Goal| goal.text.trim_end().ends_with(';');
    if has_semicolon(goal) || !has_semicolon(previous) {
        return false;
    }
    previous.text.starts_with(&*goal.text) || lint::has_unused_param(goal)
}

/// Returns the error for a goal whose file is missing.
fn missing_file_error(running: Option<&Goal>, after: Duration) -> String {
    let path = running.map_or(Path::new(""), |goal| &goal.path);
    let minutes = after.as_secs() / 60;
    let hint = format!(
        "the goal will be removed after {minutes} minutes; if that is intended, no action is \
         needed"
    );
    whole_file_error(path, "the file is missing", FILE, &hint).to_string()
}

#[cfg(test)]
mod tests;
