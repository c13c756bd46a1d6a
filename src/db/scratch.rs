//! Private, migrated test databases on either engine.
//!
//! Always compiled, because integration tests are outside this crate. A scratch database is deleted
//! on drop, even if the test failed.
use super::{Database, Result};
use std::sync::Arc;

mod backlog;
mod location;

pub use backlog::SyntheticBacklog;
use location::ScratchLocation;

/// A private, migrated database.
#[derive(Debug)]
pub struct ScratchDatabase {
    database: Database,
    location: ScratchLocation,
    /// The template that this database was copied from. It is deleted with its last copy.
    _template: Arc<ScratchLocation>,
}

impl ScratchDatabase {
    /// Creates a database in a temporary file.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub async fn sqlite() -> Result<Self> {
        Self::from_template(None).await
    }

    /// Creates a database on a PostgreSQL server. `url` must name an existing database and a role
    /// that can create others.
    ///
    /// # Errors
    /// Fails if the server rejects the request.
    pub async fn postgres(url: &str) -> Result<Self> {
        Self::from_template(Some(url)).await
    }

    async fn from_template(server: Option<&str>) -> Result<Self> {
        let template = location::template(server).await?;
        // From here on, dropping the value deletes the database.
        let location = ScratchLocation::copy_of(&template).await?;
        let database = Database::open(&location.url()).await?;
        Ok(Self { database, location, _template: template })
    }

    /// Creates another scratch database on the same engine.
    ///
    /// # Errors
    /// Fails if it cannot be created.
    pub async fn sibling(&self) -> Result<Self> {
        Self::from_template(self.location.server()).await
    }

    /// The database handle.
    #[must_use]
    pub const fn database(&self) -> &Database {
        &self.database
    }

    /// Connection URL, for child processes.
    #[must_use]
    pub fn url(&self) -> &str {
        self.database.url()
    }

    /// Closes the connections and deletes the database. Dropping it also deletes it, terminating
    /// its connections.
    pub async fn close(self) {
        self.database.close().await;
    }
}
