//! Locates, loads and reloads goal and repair files, and shares them between the components of a
//! process.

use crate::error::{ServerError, format_chain};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use trued_admin::GoalFiles;
use trued_admin::reconciliation::loaded_goals::load_overrides;
use trued_config::Config;
use trued_controller::evaluate::goal_sync::restore_state;
use trued_db::Database;
use trued_goals::Goal;
use trued_goals::library::{GoalEntry, GoalLibrary};
use trued_goals::overrides::{self, GoalOverride};
use trued_goals::session::{GoalError, GoalEvaluator, RecheckBatcher};
use trued_model::finding::Subject;
use trued_planner::library::RepairLoadError;
use trued_planner::{RepairRegistry, RepairSet};
use trued_runtime::telemetry::EVENT;
use trued_worker::Recheck;

/// Maximum time that an API request about goals waits for a reload of their files.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Locations of goal and repair files.
#[derive(Debug, Clone)]
pub struct DefinitionDirectories {
    /// Directory of goal files, or `None` for the built-in goals.
    pub goals: Option<PathBuf>,
    /// Directory of repair files, or `None` for the built-in repairs.
    pub repairs: Option<PathBuf>,
}

pub fn locate(config: &Config) -> DefinitionDirectories {
    DefinitionDirectories {
        goals: config.goals.directory.clone(),
        repairs: config.repairs.directory.clone(),
    }
}

impl DefinitionDirectories {
    /// Loads all repairs, and fails if any file is invalid.
    pub fn repairs(&self) -> anyhow::Result<RepairSet> {
        let loaded = match &self.repairs {
            Some(directory) => trued_planner::library::load(directory),
            None => trued_planner::library::shipped(),
        };
        loaded.map_err(usage_error)
    }

    /// Loads repairs at startup when a file is invalid, falling back to the previously saved
    /// definitions in `saved`.
    pub fn repairs_with_fallback(
        &self,
        saved: &BTreeMap<String, String>,
    ) -> anyhow::Result<RepairSet> {
        let loaded = match &self.repairs {
            Some(directory) => trued_planner::library::load_with_fallback(directory, saved),
            None => trued_planner::library::shipped(),
        };
        loaded.map_err(usage_error)
    }
}

fn usage_error(error: RepairLoadError) -> anyhow::Error {
    ServerError::invalid(format_chain(&error.into())).into()
}

/// The currently loaded goals of a process. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct SharedGoals(Arc<RwLock<LoadedGoals>>);

/// The goals from one reload.
#[derive(Debug, Default)]
struct LoadedGoals {
    /// Goals as defined in their files.
    without_overrides: Vec<GoalEntry>,
    /// Goals with the overrides from the last reload applied.
    with_overrides: Vec<GoalEntry>,
}

impl SharedGoals {
    /// Returns all goals without overrides.
    pub fn without_overrides(&self) -> Vec<GoalEntry> {
        self.0.read().without_overrides.clone()
    }

    /// Returns the active version of a goal, with overrides applied.
    fn running(&self, goal: &str) -> Option<Arc<Goal>> {
        let loaded = self.0.read();
        loaded
            .with_overrides
            .iter()
            .find(|entry| entry.name == goal)
            .and_then(|entry| entry.running.clone())
    }

    fn replace(&self, loaded: LoadedGoals) {
        *self.0.write() = loaded;
    }
}

/// Reloads the goals directory for all components except the controller, which has its own library
/// and reports to operators and the database. The active version of an edited goal is the one that
/// controllers recorded in the database.
#[derive(Debug)]
pub struct GoalReloader {
    library: GoalLibrary,
    repairs: RepairRegistry,
    shared: SharedGoals,
    overrides: OverrideSources,
    /// Messages already logged about overrides of unknown goals.
    unknown_goals: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct OverrideSources {
    /// Database that stores run-time overrides.
    pub db: Database,
    /// Overrides from the configuration.
    pub configured: Arc<Vec<GoalOverride>>,
}

impl GoalReloader {
    /// Loads a goals directory, or the built-in goals, for the first time.
    pub async fn open(
        directory: Option<&Path>,
        evaluator: GoalEvaluator,
        repairs: RepairRegistry,
        shared: SharedGoals,
        overrides: OverrideSources,
    ) -> anyhow::Result<Self> {
        let loaded =
            GoalLibrary::load_or_builtin(directory, evaluator, repairs.snapshot().subjects()).await;
        let library = loaded.map_err(|problem| {
            ServerError::invalid(problem.message)
                .hint("set the goals directory with goals.directory (TRUED_GOALS__DIRECTORY)")
        })?;

        let mut reloader = Self { library, repairs, shared, overrides, unknown_goals: Vec::new() };
        reloader.publish().await;
        Ok(reloader)
    }

    /// Returns a copy of the library, so that a controller need not validate every goal again.
    pub fn library(&self) -> GoalLibrary {
        self.library.clone()
    }

    /// Reloads the goals. If the directory cannot be read, fails and keeps the loaded goals.
    pub async fn refresh(&mut self) -> Result<(), String> {
        self.reload().await.map_err(|problem| problem.message)?;
        self.publish().await;
        Ok(())
    }

    async fn reload(&mut self) -> Result<bool, GoalError> {
        self.library.set_repairs(self.repairs.snapshot().subjects());
        self.library.reload().await
    }

    /// Reloads the goals for an API request that may closely follow an edit, waiting at most
    /// [`RELOAD_TIMEOUT`]. If the directory is unreadable, the active goals stay and the next
    /// [`Self::refresh`] reports the error.
    pub async fn catch_up(reloader: Arc<Mutex<Self>>, tasks: TaskTracker) {
        let refresh = async move {
            let Ok(mut reloader) = timeout(RELOAD_TIMEOUT, reloader.lock()).await else { return };
            let has_changed = reloader.reload().await.unwrap_or(false);
            if has_changed {
                reloader.publish().await;
            }
        };
        // Use a separate task, so that the result is published even if the request is cancelled.
        drop(timeout(RELOAD_TIMEOUT, tasks.spawn(refresh)).await);
    }

    /// Logs an error for each override of an unknown goal. Startup does not fail, because the goal
    /// may have been removed at run time.
    fn log_unknown_goals(&mut self) {
        let names: Vec<&str> = self.library.entries().map(|entry| entry.name.as_str()).collect();
        let unknown_goals = overrides::unknown_goal_errors(&self.overrides.configured, &names);
        for message in unknown_goals.iter().filter(|message| !self.unknown_goals.contains(message))
        {
            tracing::error!(
                target: EVENT,
                kind = "override.invalid",
                directory = %self.library.dir().display(),
                "{message}; its overrides have no effect",
            );
        }
        self.unknown_goals = unknown_goals;
    }

    /// Publishes the active goals with their overrides. Run-time overrides are omitted if the
    /// database is down.
    async fn publish(&mut self) {
        self.log_unknown_goals();
        if let Err(error) = restore_state(&self.overrides.db, &mut self.library).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot read the active goal versions"
            );
        }

        let overrides = load_overrides(&self.overrides.db, &self.overrides.configured).await;
        let overrides = overrides.unwrap_or_else(|error| {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot read goal overrides");
            self.overrides.configured.to_vec()
        });

        let without_overrides: Vec<_> = self.library.entries().cloned().collect();
        let with_overrides =
            without_overrides.iter().map(|entry| entry.with_overrides(&overrides)).collect();
        self.shared.replace(LoadedGoals { without_overrides, with_overrides });
    }
}

/// The goal files of a process, as admin operations see them.
pub(crate) struct WatchedGoalFiles {
    pub(crate) goals: SharedGoals,
    pub(crate) reloader: Arc<Mutex<GoalReloader>>,
    pub(crate) tasks: TaskTracker,
}

impl GoalFiles for WatchedGoalFiles {
    fn entries(&self) -> Vec<GoalEntry> {
        self.goals.without_overrides()
    }

    fn reload(&self) -> BoxFuture<'_, ()> {
        GoalReloader::catch_up(Arc::clone(&self.reloader), self.tasks.clone()).boxed()
    }
}

/// Re-runs this process's goals to confirm that a finding still applies.
#[derive(Debug)]
pub struct GoalRechecker {
    pub rechecks: RecheckBatcher,
    pub goals: SharedGoals,
}

impl Recheck for GoalRechecker {
    fn is_still_violated<'a>(
        &'a self,
        goal: &'a str,
        subject: &'a Subject,
    ) -> BoxFuture<'a, Option<bool>> {
        async move {
            let running = self.goals.running(goal)?;
            match self.rechecks.is_violated(&running, subject).await {
                Ok(is_violated) => Some(is_violated),
                Err(problem) => {
                    let message = problem.message;
                    tracing::warn!(goal.name = goal, %subject, "recheck failed: {message}");
                    None
                }
            }
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::scratch::ScratchDatabase;

    fn goal(name: &str) -> String {
        format!(
            "-- goal: probe\n-- summary: None is called so.\n-- subject: repository\n--\n\
             SELECT id AS repository_id FROM repositories WHERE name = '{name}'\n"
        )
    }

    #[tokio::test]
    async fn reload_is_published_after_request_is_cancelled() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("probe.sql");
        std::fs::write(&file, goal("before")).unwrap();
        let db = scratch.database().clone();
        let shared = SharedGoals::default();
        let overrides = OverrideSources { db: db.clone(), configured: Arc::default() };
        let repairs = Arc::new(trued_planner::library::shipped().unwrap()).into();
        let files = GoalReloader::open(
            Some(directory.path()),
            GoalEvaluator::new(scratch.url()).unwrap(),
            repairs,
            shared.clone(),
            overrides,
        )
        .await
        .unwrap();
        let files = Arc::new(Mutex::new(files));
        let shows = |name: &str| {
            shared.without_overrides()[0]
                .running
                .as_ref()
                .is_some_and(|goal| goal.sql.contains(name))
        };
        assert!(shows("'before'"));

        std::fs::write(&file, goal("asked")).unwrap();
        GoalReloader::catch_up(Arc::clone(&files), TaskTracker::new()).await;
        assert!(shows("'asked'"), "the response must reflect the current file");

        std::fs::write(&file, goal("left")).unwrap();
        timeout(Duration::from_millis(1), GoalReloader::catch_up(files, TaskTracker::new()))
            .await
            .unwrap_err();
        let is_published = async || shows("'left'");
        trued_testkit::wait_until_async(
            "the file is published",
            Duration::from_secs(30),
            is_published,
        )
        .await;
        scratch.close().await;
    }
}
