//! Reloads repair files periodically, so that edits apply without a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trued_db::{Database, repairs};
use trued_planner::{RepairRegistry, RepairSet};

use crate::error::format_chain;
use crate::files::DefinitionDirectories;

/// Delay between two reads of a changed file. A partially written file can look valid.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);

/// Loads the repairs at startup. If a file is invalid, reports it and uses the previous
/// definitions, so that a restart does not fail.
pub async fn load_initial(
    directories: &DefinitionDirectories,
    db: &Database,
) -> anyhow::Result<RepairRegistry> {
    let error = match directories.repairs() {
        Ok(loaded) => return Ok(RepairRegistry::from(Arc::new(loaded))),
        Err(error) => format_chain(&error),
    };
    let saved = repairs::definitions(db).await?;
    let current = RepairRegistry::from(Arc::new(directories.repairs_with_fallback(&saved)?));
    tracing::error!(error, "invalid repair files; using the definitions from before this start");
    current.set_load_error(Some(error));
    Ok(current)
}

/// Watches repair files for all components of the process.
#[derive(Debug)]
pub struct RepairWatcher {
    directories: DefinitionDirectories,
    current: RepairRegistry,
    store: Option<Database>,
    /// The definitions that this process last saved to the database.
    saved: BTreeMap<String, String>,
}

impl RepairWatcher {
    /// Creates a watcher without reading any files. Controllers pass a `store` to save the active
    /// definitions, because their decisions depend on them.
    pub fn new(
        directories: DefinitionDirectories,
        current: RepairRegistry,
        store: Option<Database>,
    ) -> Self {
        Self { directories, current, store, saved: BTreeMap::new() }
    }

    /// Saves the active definitions as a fallback for the next start. A failed write is retried on
    /// the next call.
    pub async fn save(&mut self) {
        let Some(db) = &self.store else { return };
        let texts = self.current.snapshot().texts();
        if texts == self.saved {
            return;
        }
        if let Err(error) = repairs::store(db, &texts).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot save repair definitions"
            );
            return;
        }
        self.saved = texts;
    }

    /// Reloads once. If any file is invalid, nothing changes and the error is logged once.
    pub async fn reload(&self) {
        if self.directories.repairs.is_none() {
            return; // Built-in repairs never change.
        }
        let Some(loaded) = self.read().await else { return };
        if loaded.as_ref().is_ok_and(|loaded| self.current.is_up_to_date(loaded)) {
            self.current.set_load_error(None);
            return;
        }

        tokio::time::sleep(DEBOUNCE_DELAY).await;
        if self.read().await.as_ref() != Some(&loaded) {
            return;
        }

        match loaded {
            Ok(loaded) => self.apply(&loaded),
            Err(error) if self.current.load_error().as_ref() != Some(&error) => {
                tracing::error!(error, "invalid repair files; using the previous definitions");
                self.current.set_load_error(Some(error));
            }
            // This error has already been logged.
            Err(_) => {}
        }
    }

    fn apply(&self, loaded: &RepairSet) {
        self.current.set_load_error(None);
        let changed = self.current.changed_names(loaded);
        let deleted_before = self.current.deleted();
        self.current.update(loaded);
        if !changed.is_empty() {
            tracing::info!("repair files changed: {}", changed.join(", "));
        }
        let deleted: Vec<String> =
            self.current.deleted().difference(&deleted_before).cloned().collect();
        if !deleted.is_empty() {
            tracing::warn!(
                "repair files were deleted: {}; these repairs stay active until the next restart",
                deleted.join(", ")
            );
        }
    }

    async fn read(&self) -> Option<Result<RepairSet, String>> {
        let directories = self.directories.clone();
        let read = move || directories.repairs().map_err(|error| format_chain(&error));
        tokio::task::spawn_blocking(read).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{GoalReloader, OverrideSources, SharedGoals};
    use trued_db::scratch::ScratchDatabase;
    use trued_goals::session::GoalEvaluator;
    use trued_planner::library::write_shipped;

    const GOAL: &str = "-- goal: probe\n-- summary: None is called so.\n-- subject: repository\n\
         -- repair: again\n--\nSELECT id AS repository_id FROM repositories WHERE name = 'x'\n";

    #[tokio::test]
    async fn reloads_edited_repair_and_ignores_invalid_one() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let goals = directory.path().join("goals");
        let repairs = directory.path().join("repairs");
        write_shipped(&repairs).unwrap();
        std::fs::create_dir(&goals).unwrap();
        std::fs::write(goals.join("probe.sql"), GOAL).unwrap();
        let directories =
            DefinitionDirectories { goals: Some(goals.clone()), repairs: Some(repairs.clone()) };
        let current = RepairRegistry::from(Arc::new(directories.repairs().unwrap()));
        let db = scratch.database().clone();
        let shared = SharedGoals::default();
        let overrides = OverrideSources { db, configured: Arc::default() };
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let mut files = GoalReloader::open(
            Some(goals.as_path()),
            source,
            current.clone(),
            shared.clone(),
            overrides,
        )
        .await
        .unwrap();
        let runs = || shared.without_overrides()[0].running.is_some();
        assert!(!runs(), "its repair does not exist yet");

        let watcher = RepairWatcher::new(directories, current.clone(), None);
        let in_flight =
            |name: &str| current.snapshot().get(name).map(|repair| repair.throttle.in_flight);
        let text = std::fs::read_to_string(repairs.join("re-replicate.toml")).unwrap();
        std::fs::write(repairs.join("again.toml"), text.replace("= 400", "= 7")).unwrap();
        watcher.reload().await;
        assert_eq!(in_flight("again"), Some(7));
        assert_eq!(in_flight("re-replicate"), Some(400));
        files.refresh().await.unwrap();
        assert!(runs(), "its repair now exists");

        std::fs::write(repairs.join("again.toml"), text.replace("= 400", "= 0")).unwrap();
        watcher.reload().await;
        assert_eq!(in_flight("again"), Some(7));
        assert!(
            current.load_error().is_some_and(|message| message.contains("in_flight")),
            "{watcher:?}"
        );

        std::fs::remove_file(repairs.join("again.toml")).unwrap();
        watcher.reload().await;
        assert_eq!(in_flight("again"), Some(7), "findings may still refer to it");
        assert_eq!(current.load_error(), None, "findings may still refer to it");
        assert_eq!(current.deleted().into_iter().collect::<Vec<_>>(), ["again"]);
        std::fs::write(repairs.join("again.toml"), text.replace("= 400", "= 7")).unwrap();
        watcher.reload().await;
        assert!(current.deleted().is_empty(), "the file was restored");
        scratch.close().await;
    }

    #[tokio::test]
    async fn startup_with_invalid_file_uses_saved_definitions() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let db = scratch.database();
        let repairs_directory = directory.path().join("repairs");
        write_shipped(&repairs_directory).unwrap();
        let directories =
            DefinitionDirectories { goals: None, repairs: Some(repairs_directory.clone()) };
        let file = repairs_directory.join("trim.toml");
        let text = std::fs::read_to_string(&file).unwrap();
        let in_flight = |current: &RepairRegistry| {
            current.snapshot().get("trim").map(|repair| repair.throttle.in_flight)
        };
        std::fs::write(&file, text.replace("= 40 ", "= 7 ")).unwrap();
        let before = load_initial(&directories, db).await.unwrap();
        assert_eq!(in_flight(&before), Some(7));
        assert_eq!(before.load_error(), None);
        RepairWatcher::new(directories.clone(), before, Some(db.clone())).save().await;

        std::fs::write(&file, "half").unwrap();
        let after = load_initial(&directories, db).await.unwrap();
        let mut watcher = RepairWatcher::new(directories, after.clone(), Some(db.clone()));
        watcher.reload().await;
        assert_eq!(in_flight(&after), Some(7));
        assert!(
            after.load_error().is_some_and(|message| message.contains("trim.toml:1")),
            "{:?}",
            after.load_error()
        );

        std::fs::write(&file, &text).unwrap();
        watcher.reload().await;
        assert_eq!(in_flight(&after), Some(40));
        assert_eq!(after.load_error(), None);
        watcher.save().await;
        assert_eq!(repairs::definitions(db).await.unwrap().get("trim"), Some(&text));
        scratch.close().await;
    }
}
