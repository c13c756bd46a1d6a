//! Applies the goal and repair files that are saved in the data directory of `trued up`.
//!
//! Only the files that changed since the last apply are applied, on top of the revision in force,
//! so the watcher does not undo `trued goal apply` or `trued goal rollback`. A change that is
//! invalid or needs confirmation becomes the pending change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;
use trued_admin::FileWatcher;
use trued_db::{Database, fleet_settings, revisions};
use trued_goals::session::GoalEvaluator;
use trued_model::Timestamp;
use trued_model::revision::{DefinitionFiles, PendingChange, RevisionFiles};
use trued_revisions::{ActiveDefinitions, ApplyError, Author, Definitions};
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::EVENT;

use super::directory::write_atomically;
use crate::error::format_chain;

const DIRECTORIES: [&str; 2] = ["goals", "repairs"];
const APPLIED_FILE: &str = "applied.json";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two reads that must agree. An editor that saves by renaming leaves the file missing
/// for a moment, which must not remove the goal.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Interval between reviews of a pending change, whose errors may be due to a slow database.
const REVIEW_INTERVAL: Duration = Duration::from_mins(5);
/// Maximum time that an API request waits for saved files.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The files in the data directory, or why they cannot be read.
type SavedFiles = Result<DefinitionFiles, String>;

/// The files as they were last applied. Stored in [`APPLIED_FILE`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct Applied {
    /// Number and time of the revision then in force. A rebuilt or restored database lacks it.
    revision: i64,
    at: Option<Timestamp>,
    files: DefinitionFiles,
}

/// Saved files that became the pending change.
#[derive(Debug)]
struct Held {
    saved: SavedFiles,
    change: PendingChange,
    reviewed_at: Instant,
}

#[derive(Debug)]
struct State {
    applied: Applied,
    held: Option<Held>,
    /// Whether what an earlier run left has been compared with the database.
    is_resumed: bool,
}

pub(super) struct DirectoryWatcher {
    data: PathBuf,
    db: Database,
    evaluator: GoalEvaluator,
    definitions: ActiveDefinitions,
    state: Mutex<State>,
}

impl DirectoryWatcher {
    /// Creates the watched directories if they are missing.
    pub(super) fn open(
        data: &Path,
        db: Database,
        evaluator: GoalEvaluator,
        definitions: ActiveDefinitions,
    ) -> anyhow::Result<Self> {
        for path in DIRECTORIES.map(|name| data.join(name)) {
            std::fs::create_dir_all(&path)
                .with_context(|| format!("creating {}", path.display()))?;
        }
        // Without a readable record, every file counts as new and none as deleted.
        let text = std::fs::read_to_string(data.join(APPLIED_FILE)).unwrap_or_default();
        let applied = serde_json::from_str(&text).unwrap_or_default();
        let state = Mutex::new(State { applied, held: None, is_resumed: false });
        Ok(Self { data: data.to_owned(), db, evaluator, definitions, state })
    }

    pub(super) fn start(self: &Arc<Self>, shutdown: &Shutdown) {
        let watcher = Arc::clone(self);
        shutdown.spawn("files", move |stop| {
            let watcher = Arc::clone(&watcher);
            async move {
                stop.run_until_cancelled(watcher.watch()).await;
            }
        });
    }

    async fn watch(&self) {
        let mut last_error = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let error = self.check().boxed().await.err().map(|error| format_chain(&error));
            if error.is_some() && error != last_error {
                tracing::warn!(error, "cannot apply the saved goal and repair files; retrying");
            }
            last_error = error;
        }
    }

    /// Applies or holds the files that changed. May be cancelled at any point: a change that was
    /// stored but not recorded is found to be empty by the next check.
    pub(super) async fn check(&self) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        if !state.is_resumed {
            let revision = revisions::get(&self.db, state.applied.revision).await?;
            if revision.map(|revision| revision.at) != state.applied.at {
                state.applied = Applied::default();
            }
            revisions::set_pending(&self.db, None).await?;
            state.is_resumed = true;
        }
        self.notice_approval(&mut state).await?;

        let saved = self.read().await?;
        if saved.as_ref() == Ok(&state.applied.files) {
            return self.release(&mut state).await;
        }
        if let Some(held) = &state.held
            && held.saved == saved
            && held.reviewed_at.elapsed() < REVIEW_INTERVAL
            && held.change.base == revisions::latest_number(&self.db).await?
        {
            return Ok(());
        }
        self.act_if_settled(&mut state, saved).await
    }

    /// Applies or holds `saved` if a second read agrees with it.
    async fn act_if_settled(&self, state: &mut State, saved: SavedFiles) -> anyhow::Result<()> {
        tokio::time::sleep(SETTLE_TIME).await;
        if self.read().await? != saved {
            return Ok(());
        }

        let current = self.definitions.refresh().await?;
        let change = match &saved {
            Ok(files) => self.apply(state, current, files).await?,
            Err(error) => Some(PendingChange {
                base: current.revision,
                at: self.db.now().await?,
                files: current.files.operator.clone(),
                summary: "the saved files cannot be read".to_owned(),
                errors: vec![error.clone()],
                confirmation: None,
            }),
        };
        match change {
            Some(change) => self.hold(state, saved, change).await,
            None => self.release(state).await,
        }
    }

    async fn read(&self) -> anyhow::Result<SavedFiles> {
        let data = self.data.clone();
        Ok(trued_runtime::blocking::run(move || read_saved(&data)).await?)
    }

    /// Stores the change as a revision, or returns it if it must wait for an operator.
    async fn apply(
        &self,
        state: &mut State,
        current: Arc<Definitions>,
        saved: &DefinitionFiles,
    ) -> anyhow::Result<Option<PendingChange>> {
        let files = merge(&current.files.operator, &state.applied.files, saved);
        if is_same(&current.files, &files) {
            self.record(state, current.revision, saved.clone()).await?;
            return Ok(None);
        }

        let review = trued_revisions::review(&self.db, &self.evaluator, current, files.clone());
        let proposal = review.boxed().await?;
        let review = &proposal.review;
        // A revision would end the hold after a rebuild, which is an admin's decision.
        let is_rebuilt = fleet_settings::awaits_goals(&self.db).await?;
        if is_rebuilt || !review.errors.is_empty() || review.confirmation.is_some() {
            return Ok(Some(PendingChange {
                base: review.base,
                at: self.db.now().await?,
                files,
                summary: review.summary.clone(),
                errors: review.errors.clone(),
                confirmation: review.confirmation,
            }));
        }

        let author = Author { actor: "trued up", reason: "saved in the data directory" };
        let revision = match trued_revisions::apply(&self.db, &proposal, author, None).await {
            Ok(revision) => revision,
            // The next check reviews the change against the newer revision.
            Err(ApplyError::Superseded { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        tracing::info!(
            target: EVENT, kind = "goal.apply",
            "revision {} {}", revision.number, revision.summary,
        );
        for warning in &review.warnings {
            tracing::warn!(target: EVENT, "{warning}");
        }
        self.record(state, revision.number, saved.clone()).await?;
        self.definitions.refresh().await?;
        Ok(None)
    }

    /// Records the held files as applied if `trued goal approve` stored them. Looks at the revision
    /// after their base, because a rollback may already have followed.
    async fn notice_approval(&self, state: &mut State) -> anyhow::Result<()> {
        let Some(Held { saved: Ok(saved), change, .. }) = &state.held else { return Ok(()) };
        let next = change.base + 1;
        if revisions::latest_number(&self.db).await? >= next
            && is_same(&revisions::files(&self.db, next).await?, &change.files)
        {
            let saved = saved.clone();
            self.record(state, next, saved).await?;
            state.held = None;
        }
        Ok(())
    }

    async fn record(
        &self,
        state: &mut State,
        revision: i64,
        files: DefinitionFiles,
    ) -> anyhow::Result<()> {
        let at = revisions::get(&self.db, revision).await?.map(|revision| revision.at);
        state.applied = Applied { revision, at, files };
        let text = serde_json::to_string_pretty(&state.applied)?;
        let path = self.data.join(APPLIED_FILE);
        trued_runtime::blocking::run(move || write_atomically(&path, &text)).await?
    }

    /// Stores the pending change, and logs it unless it was logged before.
    async fn hold(
        &self,
        state: &mut State,
        saved: SavedFiles,
        mut change: PendingChange,
    ) -> anyhow::Result<()> {
        let same = state.held.as_ref().filter(|held| held.saved == saved);
        change.at = same.map_or(change.at, |held| held.change.at);
        let is_logged = same.is_some_and(|held| held.change.errors == change.errors);
        revisions::set_pending(&self.db, Some(&change)).await?;
        if !is_logged {
            log_pending(&change);
        }
        state.held = Some(Held { saved, change, reviewed_at: Instant::now() });
        Ok(())
    }

    async fn release(&self, state: &mut State) -> anyhow::Result<()> {
        if state.held.is_some() {
            revisions::set_pending(&self.db, None).await?;
            state.held = None;
        }
        Ok(())
    }
}

impl FileWatcher for DirectoryWatcher {
    fn sync(&self) -> BoxFuture<'_, ()> {
        // The background task finishes a slow review, and reports errors.
        tokio::time::timeout(SYNC_TIMEOUT, self.check()).map(drop).boxed()
    }
}

fn read_saved(data: &Path) -> SavedFiles {
    // A directory that was moved or unmounted must not remove all of its goals.
    if let Some(path) = DIRECTORIES.iter().map(|name| data.join(name)).find(|path| !path.is_dir()) {
        return Err(format!("{} is not a directory", path.display()));
    }
    // An SQL file next to the database is not a goal.
    trued_revisions::read_subdirectories(data).map_err(|error| error.to_string())
}

/// Applies the difference between `applied` and `saved` to the operator's files in force.
fn merge(
    active: &DefinitionFiles,
    applied: &DefinitionFiles,
    saved: &DefinitionFiles,
) -> DefinitionFiles {
    let mut merged = active.clone();
    merged.retain(|path, _| saved.contains_key(path) || !applied.contains_key(path));
    let changed = saved.iter().filter(|(path, text)| applied.get(*path) != Some(*text));
    merged.extend(changed.map(|(path, text)| (path.clone(), text.clone())));
    merged
}

/// Whether these operator's files would change nothing in a revision.
fn is_same(revision: &RevisionFiles, operator: &DefinitionFiles) -> bool {
    let proposed = RevisionFiles { builtin: revision.builtin.clone(), operator: operator.clone() };
    trued_revisions::changes(revision, &proposed).is_empty()
}

fn log_pending(change: &PendingChange) {
    let base = change.base;
    for error in &change.errors {
        tracing::error!(
            target: EVENT, kind = "goal.file", error,
            "{error}; revision {base} stays in force",
        );
    }
    if change.errors.is_empty() {
        tracing::warn!(
            target: EVENT, kind = "goal.pending",
            "a change that {} needs confirmation; review it with `trued goal approve`",
            change.summary,
        );
    }
}

#[cfg(test)]
mod tests {
    use trued_db::scratch::ScratchDatabase;

    use super::*;

    const PATH: &str = "goals/probe.sql";
    const GOAL: &str = "-- goal: probe\n-- summary: None is called so.\n-- subject: repository\n--\n\
                        SELECT id AS repository_id FROM repositories WHERE name = 'x'\n";

    const DESTRUCTIVE_GOAL: &str = "\
-- goal: probe
-- summary: Two replicas suffice.
-- subject: repository
-- repair: set-replication
-- budget: 1
--
SELECT id AS repository_id, 2 AS desired_replicas
  FROM repositories
 WHERE replication_factor > 2 AND removed_at IS NULL
";

    /// Stores a revision as `trued goal approve` or `trued goal rollback` does.
    async fn apply_as_operator(watcher: &DirectoryWatcher, files: DefinitionFiles) {
        let current = watcher.definitions.refresh().await.unwrap();
        let review = trued_revisions::review(&watcher.db, &watcher.evaluator, current, files);
        let proposal = review.boxed().await.unwrap();
        let author = Author { actor: "anna", reason: "a test" };
        let confirmed = proposal.review.confirmation;
        trued_revisions::apply(&watcher.db, &proposal, author, confirmed).boxed().await.unwrap();
    }

    async fn open(data: &Path, scratch: &ScratchDatabase) -> DirectoryWatcher {
        let db = scratch.database();
        crate::database::migrate(db).await.unwrap();
        let definitions = ActiveDefinitions::load(db).await.unwrap();
        let evaluator = GoalEvaluator::new(scratch.url()).unwrap();
        DirectoryWatcher::open(data, db.clone(), evaluator, definitions).unwrap()
    }

    async fn text_after_check(watcher: &DirectoryWatcher) -> Option<String> {
        watcher.check().boxed().await.unwrap();
        watcher.definitions.refresh().await.unwrap().files.operator.get(PATH).cloned()
    }

    fn files(entries: &[(&str, &str)]) -> DefinitionFiles {
        entries.iter().map(|&(path, text)| (path.to_owned(), text.to_owned())).collect()
    }

    #[test]
    fn merges_only_what_changed_on_disk() {
        let active = files(&[("other", "1"), ("kept", "api"), ("edited", "1"), ("deleted", "1")]);
        let applied = files(&[("undone", "1"), ("kept", "1"), ("edited", "1"), ("deleted", "1")]);
        let saved = files(&[("undone", "1"), ("kept", "1"), ("edited", "2"), ("new", "1")]);
        assert_eq!(
            merge(&active, &applied, &saved),
            files(&[("other", "1"), ("kept", "api"), ("edited", "2"), ("new", "1")])
        );
    }

    #[tokio::test]
    async fn invalid_edit_is_pending_until_it_is_reverted() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let data = tempfile::tempdir().unwrap();
        let watcher = open(data.path(), &scratch).await;
        for (text, is_pending) in [(GOAL, false), ("SELECT FROM", true), (GOAL, false)] {
            std::fs::write(data.path().join(PATH), text).unwrap();
            assert_eq!(text_after_check(&watcher).await.as_deref(), Some(GOAL));
            assert_eq!(revisions::pending(scratch.database()).await.unwrap().is_some(), is_pending);
        }
        std::fs::remove_file(data.path().join(PATH)).unwrap();
        assert_eq!(text_after_check(&watcher).await, None);
        scratch.close().await;
    }

    #[tokio::test]
    async fn file_that_is_missing_for_one_read_stays_in_force() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let data = tempfile::tempdir().unwrap();
        let watcher = open(data.path(), &scratch).await;
        std::fs::write(data.path().join(PATH), GOAL).unwrap();
        assert_eq!(text_after_check(&watcher).await.as_deref(), Some(GOAL));
        let revision = revisions::latest_number(scratch.database()).await.unwrap();

        let during_save = Ok(DefinitionFiles::new());
        let mut state = watcher.state.lock().await;
        watcher.act_if_settled(&mut state, during_save).boxed().await.unwrap();
        drop(state);
        assert_eq!(revisions::latest_number(scratch.database()).await.unwrap(), revision);
        scratch.close().await;
    }

    #[tokio::test]
    async fn misplaced_file_is_pending_and_removes_nothing() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let data = tempfile::tempdir().unwrap();
        let watcher = open(data.path(), &scratch).await;
        std::fs::write(data.path().join(PATH), GOAL).unwrap();
        std::fs::write(data.path().join("dump.sql"), [0xff_u8]).unwrap();
        assert_eq!(text_after_check(&watcher).await.as_deref(), Some(GOAL));

        std::fs::rename(data.path().join(PATH), data.path().join("repairs/probe.sql")).unwrap();
        assert_eq!(text_after_check(&watcher).await.as_deref(), Some(GOAL));
        let pending = revisions::pending(scratch.database()).await.unwrap().unwrap();
        assert!(pending.errors[0].contains("repairs/probe.sql:1:1: misplaced"), "{pending:?}");
        scratch.close().await;
    }

    #[tokio::test]
    async fn approved_change_is_not_proposed_again_after_a_rollback() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let data = tempfile::tempdir().unwrap();
        let watcher = open(data.path(), &scratch).await;
        std::fs::write(data.path().join(PATH), DESTRUCTIVE_GOAL).unwrap();
        assert_eq!(text_after_check(&watcher).await, None);
        let pending = revisions::pending(scratch.database()).await.unwrap().unwrap();
        assert_eq!(pending.confirmation, Some(0), "{pending:?}");

        // Both happen before the watcher looks again.
        apply_as_operator(&watcher, pending.files).await;
        apply_as_operator(&watcher, DefinitionFiles::new()).await;
        assert_eq!(text_after_check(&watcher).await, None);
        assert_eq!(revisions::pending(scratch.database()).await.unwrap(), None);
        scratch.close().await;
    }

    #[tokio::test]
    async fn another_database_receives_all_files() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("goals")).unwrap();
        std::fs::write(data.path().join(PATH), GOAL).unwrap();
        for _ in 0..2 {
            let scratch = ScratchDatabase::sqlite().await.unwrap();
            let watcher = open(data.path(), &scratch).await;
            assert_eq!(text_after_check(&watcher).await.as_deref(), Some(GOAL));
            drop(watcher);
            scratch.close().await;
        }
    }
}
