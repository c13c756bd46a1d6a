//! Goal and repair files of a program: where they are, loaded and watched, and shared between its parts.

use super::super::args::Global;
use super::super::failure::Failure;
use super::super::settings;
use crate::config::{Config, Layers};
use crate::controller::known::follow;
use crate::database::Database;
use crate::goal::Goal;
use crate::goal::library::{Entry, Fallbacks, Library};
use crate::goal::session::{Problem, Rechecks, Source};
use crate::goal::setting::{self, Setting};
use crate::http;
use crate::model::finding::Subject;
use crate::repair::library::LibraryError;
use crate::repair::{self, Current, Repairs};
use crate::worker::Recheck;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

/// The longest that an answer about goals waits for a look at their files.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Where goals and repairs are read.
#[derive(Debug, Clone)]
pub struct Directories {
    /// Goal files.
    pub goals: PathBuf,
    /// Repair files; none: those that the program carries with it.
    pub repairs: Option<PathBuf>,
}

/// The directories that the configuration names. Goals must be somewhere; repairs that nobody placed
/// are those that the program carries with it.
#[must_use]
pub fn directory(layers: &Layers, config: &Config) -> Directories {
    let repairs = settings::shipped(layers, "repairs.directory", &config.goals.repairs);
    let repairs = (!layers.is_default("repairs.directory") || repairs.is_dir()).then_some(repairs);
    Directories { goals: settings::shipped(layers, "goals.directory", &config.goals.directory), repairs }
}

impl Directories {
    /// All repairs.
    ///
    /// # Errors
    /// When a file is not one.
    pub fn repairs(&self) -> anyhow::Result<Repairs> {
        let loaded = match &self.repairs {
            Some(directory) => repair::library::load(directory),
            None => repair::library::shipped(),
        };
        loaded.map_err(refused)
    }

    /// The repairs of a start that finds a wrong file: those that ran before it, by their texts in `kept`.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn resumed(&self, kept: &BTreeMap<String, String>) -> anyhow::Result<Repairs> {
        let resumed = match &self.repairs {
            Some(directory) => repair::library::resume(directory, kept),
            None => repair::library::shipped(),
        };
        resumed.map_err(refused)
    }
}

fn refused(error: LibraryError) -> anyhow::Error {
    Failure::usage(super::super::failure::sentence(&error.into())).into()
}

/// The repairs that the configuration names.
///
/// # Errors
/// When the configuration or a file is wrong.
pub fn repairs(global: &Global) -> anyhow::Result<Repairs> {
    let (layers, config) = settings::with_flags(global, &[])?;
    directory(&layers, &config).repairs()
}

/// The repair files that the configuration names; none where the program's own are used.
///
/// # Errors
/// When the configuration is wrong, or the directory cannot be read.
pub fn repair_files(global: &Global) -> anyhow::Result<Vec<PathBuf>> {
    let (layers, config) = settings::with_flags(global, &[])?;
    Ok(directory(&layers, &config)
        .repairs
        .map(|path| repair::library::files_of(&path))
        .transpose()?
        .unwrap_or_default())
}

/// The goals of a process as they are loaded now; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Shared(Arc<RwLock<Loaded>>);

#[derive(Debug, Default)]
struct Loaded {
    /// As their files say.
    plain: Vec<Entry>,
    /// With what was set over them when they were looked at last.
    set: Vec<Entry>,
}

impl Shared {
    /// All of them, as their files say.
    #[must_use]
    pub fn plain(&self) -> Vec<Entry> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).plain.clone()
    }

    /// The version of a goal that runs, with what is set over it.
    fn running(&self, goal: &str) -> Option<Arc<Goal>> {
        let loaded = self.0.read().unwrap_or_else(PoisonError::into_inner);
        loaded.set.iter().find(|entry| entry.name == goal).and_then(|entry| entry.running.clone())
    }

    fn set(&self, loaded: Loaded) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = loaded;
    }
}

/// A directory of goals that is looked at again and again, for all parts of the process but the
/// controller: it has a library of its own, and is the one that tells people and SQL. Which version of an edited
/// goal runs is what SQL says that controllers found out.
#[derive(Debug)]
pub struct Files {
    library: Library,
    repairs: Current,
    shared: Shared,
    over: Over,
    /// What the configuration sets over goals that there are not, as it was told.
    strangers: Vec<String>,
}

/// What is set over goals' files.
#[derive(Debug, Clone)]
pub struct Over {
    /// Where people set it.
    pub db: Database,
    /// What the configuration sets.
    pub configured: Arc<Vec<Setting>>,
    /// What edits gave way to, in the controller of this process.
    pub fallbacks: Fallbacks,
}

impl Files {
    /// Loads a directory for the first time.
    ///
    /// # Errors
    /// When it is missing or cannot be read.
    pub async fn open(
        directory: &Path,
        source: Source,
        repairs: Current,
        shared: Shared,
        over: Over,
    ) -> anyhow::Result<Self> {
        let library = load(directory, source, &repairs.now()).await?.with(&over.fallbacks);
        let mut files = Self { library, repairs, shared, over, strangers: Vec::new() };
        files.share().await;
        Ok(files)
    }

    /// Looks again.
    ///
    /// # Errors
    /// When the directory cannot be read; then everything stays as it was.
    pub async fn look(&mut self) -> Result<(), String> {
        self.reload().await.map_err(|problem| problem.message)?;
        self.share().await;
        Ok(())
    }

    async fn reload(&mut self) -> Result<bool, Problem> {
        self.library.know(self.repairs.now().subjects());
        self.library.reload().await
    }

    /// Looks again for somebody who asks about goals now, perhaps a moment after an edit, and waits for it for
    /// [`CATCH_UP`] at most. What runs goes on where the directory cannot be read: the next [`Self::look`] says so.
    pub async fn catch_up(files: Arc<Mutex<Self>>, tasks: TaskTracker) {
        let look = async move {
            let Ok(mut files) = timeout(CATCH_UP, files.lock()).await else { return };
            if files.reload().await.unwrap_or_default() {
                files.share().await;
            }
        };
        // A task of its own: who asks may go away, and what was read by then must be shared all the same.
        drop(timeout(CATCH_UP, tasks.spawn(look)).await);
    }

    /// Says loudly what is set over goals that there are not. A start does not fail of it: the goal may have been
    /// removed while everything ran.
    fn tell_strangers(&mut self) {
        let names: Vec<&str> = self.library.entries().map(|entry| entry.name.as_str()).collect();
        let strangers = setting::strangers(&self.over.configured, &names);
        for one in strangers.iter().filter(|one| !self.strangers.contains(one)) {
            tracing::error!(
                target: "trued::event", kind = "setting.unfit", directory = %self.library.dir().display(),
                "{one}; what is set over it does nothing",
            );
        }
        self.strangers = strangers;
    }

    /// Shares what runs, with what is set over it; when SQL is away, without what people set there.
    async fn share(&mut self) {
        self.tell_strangers();
        if let Err(error) = follow(&self.over.db, &mut self.library).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "which versions of goals run could not be read"
            );
        }
        let over = http::steering::over(&self.over.db, &self.over.configured).await;
        let over = over.unwrap_or_else(|error| {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "what is set over goals could not be read"
            );
            self.over.configured.to_vec()
        });
        let plain: Vec<_> = self.library.entries().cloned().collect();
        let set = plain.iter().map(|entry| entry.set(&over)).collect();
        self.shared.set(Loaded { plain, set });
    }
}

/// Loads a directory of goals.
///
/// # Errors
/// When it is missing or cannot be read.
pub async fn load(directory: &Path, source: Source, repairs: &Repairs) -> anyhow::Result<Library> {
    let loaded = Library::load(directory, source, repairs.subjects()).await;
    loaded.map_err(|problem| {
        Failure::usage(problem.message)
            .hint("goals.directory (TRUED_GOALS__DIRECTORY) names the directory of goal files")
            .into()
    })
}

/// Asks the goals of this process again.
#[derive(Debug)]
pub struct Asking {
    /// Who asks them.
    pub rechecks: Rechecks,
    /// Which they are.
    pub goals: Shared,
}

impl Recheck for Asking {
    fn holds<'a>(&'a self, goal: &'a str, subject: &'a Subject) -> BoxFuture<'a, Option<bool>> {
        async move {
            let running = self.goals.running(goal)?;
            match self.rechecks.holds(&running, subject).await {
                Ok(holds) => Some(holds),
                Err(problem) => {
                    tracing::warn!(goal.name = goal, subject = %subject, "recheck: {}", problem.message);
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
    use crate::database::scratch::Scratch;
    use tokio::time::sleep;

    fn goal(called: &str) -> String {
        format!(
            "-- goal: probe\n-- summary: None is called so.\n-- subject: repository\n--\n\
             SELECT id AS repository_id FROM repositories WHERE name = '{called}'\n"
        )
    }

    #[tokio::test]
    async fn what_was_read_for_somebody_who_went_away_is_shared_all_the_same() {
        let scratch = Scratch::sqlite().await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("probe.sql");
        std::fs::write(&file, goal("before")).unwrap();
        let (db, shared) = (scratch.database().clone(), Shared::default());
        let over = Over { db: db.clone(), configured: Arc::default(), fallbacks: Fallbacks::default() };
        let repairs = Arc::new(repair::library::shipped().unwrap()).into();
        let files =
            Files::open(directory.path(), Source::new(scratch.url()).unwrap(), repairs, shared.clone(), over)
                .await
                .unwrap();
        let files = Arc::new(Mutex::new(files));
        let shows =
            |called: &str| shared.plain()[0].running.as_ref().is_some_and(|goal| goal.sql.contains(called));
        assert!(shows("'before'"));

        std::fs::write(&file, goal("asked")).unwrap();
        Files::catch_up(Arc::clone(&files), TaskTracker::new()).await;
        assert!(shows("'asked'"), "an answer is about the text of now");

        std::fs::write(&file, goal("left")).unwrap();
        timeout(Duration::from_millis(1), Files::catch_up(files, TaskTracker::new())).await.unwrap_err();
        let seen = timeout(Duration::from_secs(30), async {
            while !shows("'left'") {
                sleep(Duration::from_millis(10)).await;
            }
        });
        seen.await.unwrap();
        scratch.close().await;
    }
}
