//! Follows the revision in force.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use trued_db::reconcile::revisions;
use trued_db::{Database, Engine, Result};
use trued_goals::SqlEngine;

use crate::Definitions;

/// The definitions in force, as last read from the database. Clones share them.
#[derive(Debug, Clone)]
pub struct ActiveDefinitions(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// `None` if the definitions are fixed.
    db: Option<Database>,
    current: watch::Sender<Arc<Definitions>>,
    /// When this process read the revision in force.
    loaded_at: watch::Sender<Instant>,
    /// Held from reading a change until publishing it, so that a slow reader cannot publish an
    /// older state. Comparing numbers would not do: restoring the database lowers the revision.
    updating: Mutex<()>,
}

impl ActiveDefinitions {
    /// Reads the revision in force. A database without one gets the built-in definitions.
    pub async fn load(db: &Database) -> Result<Self> {
        let definitions = read(db, revisions::latest_number(db).await?).await?;
        Ok(Self::new(Some(db.clone()), definitions))
    }

    /// Returns definitions that never change, for simulations and tests.
    pub fn fixed(definitions: Definitions) -> Self {
        Self::new(None, definitions)
    }

    fn new(db: Option<Database>, definitions: Definitions) -> Self {
        let current = watch::Sender::new(Arc::new(definitions));
        let loaded_at = watch::Sender::new(Instant::now());
        Self(Arc::new(Shared { db, current, loaded_at, updating: Mutex::new(()) }))
    }

    pub fn current(&self) -> Arc<Definitions> {
        Arc::clone(&self.0.current.borrow())
    }

    /// Returns for how long this process has had the revision in force.
    pub fn age(&self) -> Duration {
        self.0.loaded_at.borrow().elapsed()
    }

    /// Returns definitions that are at least as new as the database was at the call. Costs one
    /// small query if nothing changed.
    pub async fn refresh(&self) -> Result<Arc<Definitions>> {
        let Some(db) = &self.0.db else { return Ok(self.current()) };
        let revision = revisions::latest_number(db).await?;
        let current = self.current();
        if revision == current.revision {
            return Ok(current);
        }
        // Boxed to keep the callers' futures small; this path is rare.
        Box::pin(self.update(db)).await
    }

    async fn update(&self, db: &Database) -> Result<Arc<Definitions>> {
        let _updating = self.0.updating.lock().await;
        let revision = revisions::latest_number(db).await?;
        let current = self.current();
        if revision == current.revision {
            return Ok(current);
        }
        let next = Arc::new(read(db, revision).await?);
        self.0.loaded_at.send_replace(Instant::now());
        self.0.current.send_replace(Arc::clone(&next));
        Ok(next)
    }

    /// Returns a receiver that is notified when any caller's refresh finds a change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Definitions>> {
        self.0.current.subscribe()
    }
}

async fn read(db: &Database, revision: i64) -> Result<Definitions> {
    let engine = sql_engine(db);
    if revision == 0 {
        return Ok(Definitions::builtin(engine));
    }
    Ok(Definitions::parse(revision, revisions::files(db, revision).await?, engine))
}

/// Returns the engine for which the goals of this database are parsed.
pub const fn sql_engine(db: &Database) -> SqlEngine {
    match db.engine() {
        Engine::Sqlite => SqlEngine::Sqlite,
        Engine::Postgres => SqlEngine::Postgres,
    }
}
