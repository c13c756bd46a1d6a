//! Storage and templates for scratch databases. Copying a template is much faster than running all
//! migrations, and a test run needs over a thousand databases.
use trued_runtime::clock;
use crate::{Database, SqlContext, Result};
use sqlx::{Connection, PgConnection};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tempfile::TempDir;
use tokio::sync::Mutex;

/// Location of a database that is deleted on drop. Holds no connections.
#[derive(Debug)]
pub(super) enum ScratchLocation {
    /// A file in a temporary directory.
    File(TempDir),
    /// A named database on the server at this URL.
    Server { url: String, name: String },
}

/// Returns the migrated template: one for SQLite and one per server. It is deleted when the last
/// reference is dropped.
pub(super) async fn template(server: Option<&str>) -> Result<Arc<ScratchLocation>> {
    static TEMPLATES: Mutex<BTreeMap<Option<String>, Weak<ScratchLocation>>> = Mutex::const_new(BTreeMap::new());
    let mut templates = TEMPLATES.lock().await;
    let key = server.map(str::to_owned);
    if let Some(location) = templates.get(&key).and_then(Weak::upgrade) {
        return Ok(location);
    }
    let location = Arc::new(match server {
        None => ScratchLocation::File(directory()?),
        Some(url) => ScratchLocation::create(url, "template0").await?,
    });
    let database = Database::open(&location.url()).await?;
    let migrated = database.migrate().await;
    // A database with open connections cannot be copied, nor can a file with pages still in its
    // log.
    database.close().await;
    migrated?;
    templates.insert(key, Arc::downgrade(&location));
    Ok(location)
}

impl ScratchLocation {
    /// Copies a template that has no open connections.
    pub(super) async fn copy_of(template: &Self) -> Result<Self> {
        match template {
            Self::Server { url, name } => Self::create(url, name).await,
            Self::File(_) => {
                let location = Self::File(directory()?);
                if let (Some(from), Some(to)) = (template.file(), location.file()) {
                    std::fs::copy(from, to)
                        .map_err(sqlx::Error::Io)
                        .sql_context("copying a test database")?;
                }
                Ok(location)
            }
        }
    }

    async fn create(url: &str, template: &str) -> Result<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("trued_scratch_{}_{}_{number}", std::process::id(), clock::now());
        run(url, format!("CREATE DATABASE {name} TEMPLATE {template}")).await?;
        Ok(Self::Server { url: url.to_owned(), name })
    }

    fn file(&self) -> Option<PathBuf> {
        match self {
            Self::File(directory) => Some(directory.path().join("trued.db")),
            Self::Server { .. } => None,
        }
    }

    /// The server URL, or `None` for a file.
    pub(super) fn server(&self) -> Option<&str> {
        match self {
            Self::File(_) => None,
            Self::Server { url, .. } => Some(url),
        }
    }

    pub(super) fn url(&self) -> String {
        match self {
            Self::File(directory) => format!("sqlite:{}", directory.path().join("trued.db").display()),
            Self::Server { url, name } => with_database_name(url, name),
        }
    }
}

fn directory() -> Result<TempDir> {
    tempfile::tempdir().map_err(sqlx::Error::Io).sql_context("creating a test directory")
}

impl Drop for ScratchLocation {
    /// Uses a separate thread, because the drop happens inside a runtime that may be shutting down.
    fn drop(&mut self) {
        let Self::Server { url, name } = self else { return };
        let (url, owned_name) = (url.clone(), name.clone());
        let removed = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.is_ok_and(|runtime| runtime.block_on(remove(&url, &owned_name)).is_ok())
        });
        if !removed.join().unwrap_or_default() {
            tracing::warn!(database.name = name, "failed to drop a scratch database");
        }
    }
}

/// Drops the database and the roles created for it, which are server-wide.
async fn remove(url: &str, name: &str) -> Result<()> {
    let doing = "dropping a test database";
    let mut connection = PgConnection::connect(url).await.sql_context(doing)?;
    let roles: Vec<String> = sqlx::query_scalar(
        "/* scratch::roles, postgres */ SELECT kind || oid FROM pg_database, \
           (VALUES ('trued_goals_'), ('trued_dashboards_')) AS k (kind) WHERE datname = $1",
    )
    .bind(name)
    .fetch_all(&mut connection)
    .await
    .sql_context(doing)?;
    connection.close().await.sql_context(doing)?;
    run(url, format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)")).await?;
    for role in roles {
        run(url, format!("DROP ROLE IF EXISTS {role}")).await?;
    }
    Ok(())
}

#[allow(clippy::disallowed_types, reason = "CREATE and DROP DATABASE take no parameters; the name is ours")]
async fn run(url: &str, statement: String) -> Result<()> {
    let doing = "creating or dropping a test database";
    let mut connection = PgConnection::connect(url).await.sql_context(doing)?;
    sqlx::query(sqlx::AssertSqlSafe(statement)).execute(&mut connection).await.sql_context(doing)?;
    connection.close().await.sql_context(doing)
}

/// Replaces the database name in a URL.
fn with_database_name(url: &str, name: &str) -> String {
    let (base, query) = url.split_once('?').map_or((url, None), |(base, query)| (base, Some(query)));
    let host = base.find("://").map_or(0, |at| at + 3);
    let end = base[host..].find('/').map_or(base.len(), |at| host + at);
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    format!("{}/{name}{query}", &base[..end])
}

#[cfg(test)]
mod tests {
    use super::with_database_name;

    #[test]
    fn replaces_only_database_name() {
        for (url, expected) in [
            (
                "postgres://me:pw@host:5433/old?sslmode=disable",
                "postgres://me:pw@host:5433/new?sslmode=disable",
            ),
            ("postgres://host", "postgres://host/new"),
            ("postgres:///old?host=/run/pg", "postgres:///new?host=/run/pg"),
        ] {
            assert_eq!(with_database_name(url, "new"), expected);
        }
    }
}
