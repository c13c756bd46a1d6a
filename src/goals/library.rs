//! Loads and reloads the goals in a directory, keeping the last valid version of each.
//!
//! A definition becomes active only if it parses, its repair exists and accepts its subject, and
//! the database can prepare it. An invalid or partly written file only sets the goal's error.
//! Changed files are read twice with a short delay, so that a file being saved is neither loaded
//! nor considered missing. Hidden files, editor backups and other extensions are ignored.

use super::file::{Goal, MAX_FILE_BYTES, stem, too_long};
use super::lint;
use super::session::{GoalError, GoalEvaluator};
use super::overrides::{self, GoalOverride};
use super::sqlstate::{FILE, HEADER};
use super::diagnostic::{whole_file_error, utf8};
use trued_model::goal::{GoalStatus, SubjectKind};
use futures::stream::{self, StreamExt as _};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

mod fallbacks;
mod truncation;
mod repairs;
mod restore;
pub mod strays;

pub use super::builtin::{builtin_goals, write_builtin};
pub use fallbacks::FallbackVersions;

/// Maximum number of goal files in a directory. A typical fleet has dozens.
const MAX_FILES: usize = 1_000;
/// Number of goals validated concurrently.
const VALIDATION_CONCURRENCY: usize = 4;
/// Delay between the two reads of changed files.
const REREAD_DELAY: Duration = Duration::from_millis(200);
/// Time for which a goal keeps running after its file disappears. Removing a goal closes all its
/// findings, and a partial edit, a directory swap or a mistake looks the same as an intended
/// removal.
pub const REMOVAL_GRACE_PERIOD: Duration = Duration::from_mins(10);

/// The known repairs and the subject kind that each accepts.
pub type RepairSubjects = BTreeMap<String, SubjectKind>;

/// The state of one goal file: its active version and any error in the latest text.
#[derive(Debug, Clone, Default)]
pub struct GoalEntry {
    /// Goal name.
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
    #[must_use]
    pub fn with_overrides(&self, overrides: &[GoalOverride]) -> Self {
        let running = self.running.as_ref().map(|goal| Arc::new(overrides::apply_overrides(goal, overrides).0));
        Self { running, ..self.clone() }
    }
}

/// The goals loaded from one directory.
#[derive(Debug)]
pub struct GoalLibrary {
    dir: PathBuf,
    source: GoalEvaluator,
    repairs: RepairSubjects,
    slots: BTreeMap<String, Slot>,
    fallbacks: FallbackVersions,
    removal_grace: Duration,
    resumed: bool,
    /// When this process first loaded the directory.
    loaded_at: Instant,
}

/// An entry and its last validated file contents. `validated` is `None` if the file must be
/// validated again.
#[derive(Debug)]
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
    ///
    /// # Errors
    /// Fails if the directory is missing or unreadable.
    pub async fn load(dir: &Path, source: GoalEvaluator, repairs: RepairSubjects) -> Result<Self, GoalError> {
        let (slots, fallbacks) = (BTreeMap::new(), FallbackVersions::default());
        let (dir, removal_grace, resumed) = (dir.to_owned(), REMOVAL_GRACE_PERIOD, false);
        let loaded_at = Instant::now();
        let mut library = Self { dir, source, repairs, slots, fallbacks, removal_grace, resumed, loaded_at };
        let found = library.read().await?;
        library.validate_changed(found).await;
        Ok(library)
    }

    /// Reloads the directory and returns whether any entry changed. The last valid version of each
    /// goal stays active. A goal whose file is missing is removed after [`REMOVAL_GRACE_PERIOD`].
    ///
    /// # Errors
    /// Fails without changing anything if the directory is missing or unreadable.
    pub async fn reload(&mut self) -> Result<bool, GoalError> {
        let found = self.read().await?;
        if self.is_unchanged(&found) {
            return Ok(false);
        }
        tokio::time::sleep(REREAD_DELAY).await;
        let mut reread = self.read().await?;
        let missed = self.handle_missing(|name| !found.contains_key(name) && !reread.contains_key(name));
        reread.retain(|name, read| found.get(name) == Some(read));
        let changed = self.validate_changed(reread).await;
        Ok(changed || missed)
    }

    /// Handles missing files and returns whether any entry changed. The last valid version keeps
    /// running with an error for the grace period. A goal without a valid version is removed
    /// immediately. [`Self::sync_states`] removes goals that never completed an evaluation.
    fn handle_missing(&mut self, is_missing: impl Fn(&str) -> bool) -> bool {
        let (now, previous) = (Instant::now(), self.slots.len());
        let mut changed = false;
        for (_, slot) in self.slots.iter_mut().filter(|(name, _)| is_missing(name)) {
            changed |= slot.mark_missing(now, self.removal_grace);
        }
        let keep = |slot: &Slot| slot.missing_since.is_none_or(|since| now - since < self.removal_grace);
        self.slots.retain(|_, slot| slot.missing_since.is_none() || (slot.entry.running.is_some() && keep(slot)));
        changed || self.slots.len() != previous
    }

    /// Shares fallback versions with the other libraries in this process.
    #[must_use]
    pub fn with_fallbacks(self, fallbacks: &FallbackVersions) -> Self {
        Self { fallbacks: fallbacks.clone(), ..self }
    }

    /// Whether goal states from the database could change an entry, because a version is unproven
    /// or a file is missing.
    #[must_use]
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
    #[must_use]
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
    #[must_use]
    pub fn previous(&self, name: &str) -> Option<&Arc<Goal>> {
        self.slots.get(name).and_then(|slot| slot.previous.as_ref())
    }

    /// Rolls back a version that has never completed an evaluation, because no static check detects
    /// an endless query. Returns whether it rolled back. The rollback lasts until the file changes.
    pub fn roll_back(&mut self, name: &str, digest: &str, reason: &str) -> bool {
        let Some(slot) = self.slots.get_mut(name).filter(|slot| slot.runs(digest)) else { return false };
        let rolled_back = slot.roll_back(format!("{reason}; this version never completed an evaluation"));
        if let Some(running) = slot.entry.running.as_ref().filter(|_| rolled_back) {
            self.fallbacks.put(running);
        }
        rolled_back
    }

    /// Returns the goals directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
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
        let new = |(name, read): &(String, GoalFile)| {
            self.slots.get(name).is_none_or(|slot| slot.validated.as_ref() != Some(read))
        };
        let new: Vec<_> = found.into_iter().filter(new).collect();
        // Validate concurrently, so that one unresponsive database does not delay other goals.
        let (source, repairs) = (&self.source, &self.repairs);
        let validations: Vec<_> = new.iter().map(|(_, read)| validate_file(read, source, repairs)).collect();
        let results: Vec<_> = stream::iter(validations).buffered(VALIDATION_CONCURRENCY).collect().await;
        for ((name, read), result) in new.into_iter().zip(results) {
            if let Some(slot) = self.slots.get_mut(&name) {
                (slot.missing_since, slot.entry.file_missing) = (None, false);
            }
            let entry = GoalEntry { name: name.clone(), ..GoalEntry::default() };
            let slot =
                self.slots.entry(name).or_insert(Slot { entry, validated: None, previous: None, missing_since: None });
            if slot.entry.running.is_none() {
                changed |= slot.activate_unvalidated(&read, &self.source, &result);
            }
            let result = truncation::reject_truncated(result, slot.entry.running.as_deref());
            changed |= slot.apply_result(read, result);
        }
        changed
    }

    async fn read(&self) -> Result<BTreeMap<String, GoalFile>, GoalError> {
        let files = list(&self.dir).await.map_err(|error| GoalError {
            message: format!("goals directory {}: {error}", self.dir.display()),
            is_definition_error: false,
            timed_out: false,
        })?;
        let engine = self.source.engine();
        let mut found = BTreeMap::new();
        for path in files {
            let Some((name, variant)) = stem(&path).map(|(name, variant)| (name.to_owned(), variant)) else {
                continue;
            };
            match variant {
                Some(other) if other != engine => {
                    let what = format!("there is no variant for {}", engine.as_str());
                    let hint = format!("{name}.sql or {name}.{}.sql is needed", engine.as_str());
                    let reason = whole_file_error(&path, &what, FILE, &hint).to_string();
                    found.entry(name).or_insert(GoalFile::Unreadable { path, reason });
                }
                Some(_) => {
                    found.insert(name, open(path).await);
                }
                None => {
                    let own = self.dir.join(format!("{name}.{}.sql", engine.as_str()));
                    if !matches!(tokio::fs::try_exists(&own).await, Ok(true)) {
                        found.insert(name, open(path).await);
                    }
                }
            }
        }
        Ok(found)
    }
}

impl Slot {
    fn runs(&self, digest: &str) -> bool {
        self.entry.running.as_ref().is_some_and(|goal| goal.digest == digest)
    }

    fn sync_states(&mut self, state: &GoalStatus, fallback: Option<Arc<Goal>>) {
        let runs = |digest: &Option<String>| digest.as_ref().is_some_and(|digest| self.runs(digest));
        let matches_state = |goal: &Arc<Goal>| state.digest.as_ref() == Some(&goal.digest);
        if runs(&state.completed_digest) {
            self.previous = None;
        } else if runs(&state.rolled_back_digest)
            && let Some(previous) = self.previous.clone().filter(matches_state).or_else(|| fallback.filter(matches_state))
        {
            self.previous = Some(previous);
            self.roll_back(state.file_error.clone().unwrap_or_default());
        }
    }

    fn roll_back(&mut self, error: String) -> bool {
        let Some(previous) = self.previous.take() else { return false };
        self.entry.error = Some(error);
        self.entry.rolled_back = self.entry.running.replace(previous).map(|edit| edit.digest.clone());
        true
    }

    /// Activates a goal whose external database has been unavailable since startup. Its evaluations
    /// then report it as unknown instead of leaving a stale state. It is validated when the
    /// database returns.
    fn activate_unvalidated(&mut self, read: &GoalFile, source: &GoalEvaluator, result: &Result<Goal, GoalError>) -> bool {
        let (Err(GoalError { is_definition_error: false, .. }), GoalFile::Text { path, text }) = (result, read) else {
            return false;
        };
        let Ok(goal) = Goal::parse(path, text, source.engine_of(text)) else { return false };
        if goal.uses_fleet_database() {
            return false;
        }
        self.entry.running = Some(Arc::new(goal));
        true
    }

    /// Applies a validation result. If the database was unavailable, the file is validated again on
    /// the next reload.
    fn apply_result(&mut self, read: GoalFile, result: Result<Goal, GoalError>) -> bool {
        self.entry.rolled_back = None;
        let (error, running) = match result {
            Ok(goal) => (None, Some(Arc::new(goal))),
            Err(problem) => {
                self.validated = problem.is_definition_error.then_some(read);
                let changed = self.entry.error.as_ref() != Some(&problem.message);
                self.entry.error = Some(problem.message);
                return changed;
            }
        };
        self.validated = Some(read);
        let changed = self.entry.error != error || self.entry.running != running;
        let digest = |goal: &Option<Arc<Goal>>| goal.as_ref().map(|goal| goal.digest.clone());
        if digest(&self.entry.running) != digest(&running) {
            self.previous = self.previous.take().or_else(|| self.entry.running.take());
        }
        self.entry.error = error;
        self.entry.running = running;
        changed
    }
}

/// Validates a file: parses it, checks its repair and prepares it on the database.
async fn validate_file(read: &GoalFile, source: &GoalEvaluator, repairs: &RepairSubjects) -> Result<Goal, GoalError> {
    match read {
        GoalFile::Text { path, text } => check(path, text, source, repairs).await,
        GoalFile::Unreadable { reason, .. } => Err(GoalError { message: reason.clone(), is_definition_error: true, timed_out: false }),
    }
}

/// Validates a goal definition as the library does before activating it. Also used by the CLI.
///
/// # Errors
/// Returns the file, line and column. The definition is not blamed if the database was unavailable.
pub async fn check(path: &Path, text: &str, source: &GoalEvaluator, repairs: &RepairSubjects) -> Result<Goal, GoalError> {
    validate_goal(Goal::parse(path, text, source.engine_of(text))?, source, repairs).await
}

/// Checks a parsed goal against the known repairs and the database.
async fn validate_goal(goal: Goal, source: &GoalEvaluator, repairs: &RepairSubjects) -> Result<Goal, GoalError> {
    check_repair(&goal, repairs)?;
    if let Some(message) = lint::blocking_error(&goal, source.engine_of(&goal.text)) {
        return Err(GoalError { message, is_definition_error: true, timed_out: false });
    }
    source.check(&goal).await?;
    let engine = source.engine_of(&goal.text);
    Ok(lint::guard_unconditional(goal, engine))
}

/// Checks that the goal's repair exists and accepts its subject kind.
fn check_repair(goal: &Goal, repairs: &RepairSubjects) -> Result<(), GoalError> {
    let Some(repair) = &goal.repair else { return Ok(()) };
    let reject = |message: String| {
        let at = goal.text.find("repair:").unwrap_or(0);
        Err(GoalError { message: goal.format_error(at, format!("{message} ({HEADER})")), is_definition_error: true, timed_out: false })
    };
    match repairs.get(repair) {
        None => {
            let near = super::diagnostic::did_you_mean(repair, repairs.keys().map(String::as_str));
            let known = repairs.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            let without = "without this line, findings are only listed";
            reject(format!("unknown repair \"{repair}\"{near} (repairs: {known}); {without}"))
        }
        Some(subject) if *subject != goal.subject => reject(format!(
            "repair {repair} applies to a {subject}, but this goal's subject is a {}{}",
            goal.subject,
            repairs::repair_hint(repairs, goal.subject)
        )),
        Some(_) => Ok(()),
    }
}

/// Whether a path names a goal file, as opposed to a hidden file or editor backup.
#[must_use]
pub fn is_goal_file(path: &Path) -> bool {
    let Some(name) = path.file_name() else { return false };
    stem(path).is_some()
        && !name.as_encoded_bytes().starts_with(b".")
        && !name.as_encoded_bytes().starts_with(b"#")
}

/// Lists the goal files in a directory, sorted by name.
async fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = tokio::fs::read_dir(dir).await?;
    let mut files = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        if is_goal_file(Path::new(&entry.file_name())) && !entry.file_type().await?.is_dir() {
            files.push(entry.path());
        }
        if files.len() > MAX_FILES {
            return Err(io::Error::other(format!("more than {MAX_FILES} goals")));
        }
    }
    files.sort();
    Ok(files)
}

async fn open(path: PathBuf) -> GoalFile {
    let max_bytes = u64::try_from(MAX_FILE_BYTES).unwrap_or(u64::MAX);
    let io_error = |error: io::Error| {
        whole_file_error(&path, &error.to_string(), FILE, "check any symlink target and the file's permissions")
    };
    let read = async {
        if tokio::fs::metadata(&path).await.map_err(io_error)?.len() > max_bytes {
            return Err(too_long().in_file(&path, ""));
        }
        utf8(&path, tokio::fs::read(&path).await.map_err(io_error)?)
    };
    match read.await {
        Ok(text) => GoalFile::Text { path, text },
        Err(error) => GoalFile::Unreadable { path, reason: error.to_string() },
    }
}

#[cfg(test)]
mod tests;
