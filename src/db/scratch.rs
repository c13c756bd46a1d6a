//! Private, migrated test databases on either engine.
//!
//! Always compiled, because integration tests are outside this crate. A scratch database is deleted
//! on drop, even if the test failed.
//!
//! Copying a template is much faster than running all migrations, and a test run needs over a
//! thousand databases.
//!
//! Repository IDs count from 1 instead of following the clock, so that tests can name them.
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use sqlx::{Connection, PgConnection};
use tempfile::TempDir;
use tokio::sync::Mutex;
use trued_model::grant::{Component, Role};
use trued_model::key::PublicKey;
use trued_runtime::clock;

use super::{Database, Result};
use crate::{Pools, SqlContext, fileservers, on_writer};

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
        let template = template(server).await?;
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

/// Location of a database that is deleted on drop. Holds no connections.
#[derive(Debug)]
enum ScratchLocation {
    /// A file in a temporary directory.
    File(TempDir),
    /// A named database on the server at this URL.
    Server { url: String, name: String },
}

/// Returns the migrated template: one for SQLite and one per server. It is deleted when the last
/// reference is dropped.
async fn template(server: Option<&str>) -> Result<Arc<ScratchLocation>> {
    static TEMPLATES: Mutex<BTreeMap<Option<String>, Weak<ScratchLocation>>> =
        Mutex::const_new(BTreeMap::new());
    let mut templates = TEMPLATES.lock().await;
    let key = server.map(str::to_owned);
    if let Some(location) = templates.get(&key).and_then(Weak::upgrade) {
        return Ok(location);
    }
    let location = Arc::new(match server {
        None => ScratchLocation::File(create_temp_dir()?),
        Some(url) => ScratchLocation::create(url, "template0").await?,
    });
    let database = Database::open(&location.url()).await?;
    let migrated = prepare_template(&database).await;
    // A database with open connections cannot be copied, nor can a file with pages still in its
    // log.
    database.close().await;
    migrated?;
    templates.insert(key, Arc::downgrade(&location));
    Ok(location)
}

async fn prepare_template(db: &Database) -> Result<()> {
    db.migrate().await?;
    on_writer!(db, p => sqlx::query(
        r"/* scratch::consecutive_ids */
          DELETE FROM counters
           WHERE name = 'repository_id_origin'",
    )
    .execute(p).await.map(drop))
    .sql_context("preparing a test database")
}

impl ScratchLocation {
    /// Copies a template that has no open connections.
    async fn copy_of(template: &Self) -> Result<Self> {
        match template {
            Self::Server { url, name } => Self::create(url, name).await,
            Self::File(_) => {
                let location = Self::File(create_temp_dir()?);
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
    fn server(&self) -> Option<&str> {
        match self {
            Self::File(_) => None,
            Self::Server { url, .. } => Some(url),
        }
    }

    fn url(&self) -> String {
        match self {
            Self::File(directory) => {
                format!("sqlite:{}", directory.path().join("trued.db").display())
            }
            Self::Server { url, name } => with_database_name(url, name),
        }
    }
}

fn create_temp_dir() -> Result<TempDir> {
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
    let context = "dropping a test database";
    let mut connection = PgConnection::connect(url).await.sql_context(context)?;
    let roles: Vec<String> = sqlx::query_scalar(
        "/* scratch::roles, postgres */ SELECT kind || oid FROM pg_database, \
           (VALUES ('trued_goals_'), ('trued_dashboards_')) AS k (kind) WHERE datname = $1",
    )
    .bind(name)
    .fetch_all(&mut connection)
    .await
    .sql_context(context)?;
    connection.close().await.sql_context(context)?;
    run(url, format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)")).await?;
    for role in roles {
        run(url, format!("DROP ROLE IF EXISTS {role}")).await?;
    }
    Ok(())
}

#[allow(
    clippy::disallowed_types,
    reason = "CREATE and DROP DATABASE take no parameters; the name is ours"
)]
async fn run(url: &str, statement: String) -> Result<()> {
    let context = "creating or dropping a test database";
    let mut connection = PgConnection::connect(url).await.sql_context(context)?;
    sqlx::query(sqlx::AssertSqlSafe(statement))
        .execute(&mut connection)
        .await
        .sql_context(context)?;
    connection.close().await.sql_context(context)
}

/// Replaces the database name in a URL.
fn with_database_name(url: &str, name: &str) -> String {
    let (base, query) =
        url.split_once('?').map_or((url, None), |(base, query)| (base, Some(query)));
    let host = base.find("://").map_or(0, |at| at + 3);
    let end = base[host..].find('/').map_or(base.len(), |at| host + at);
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    format!("{}/{name}{query}", &base[..end])
}

/// Size of a synthetic backlog.
///
/// A few set-based statements create it in seconds, where the regular functions would take hours.
#[derive(Debug, Clone, Copy)]
pub struct SyntheticBacklog {
    /// Number of online fileservers. Missing ones are added, three per rack.
    pub fileservers: i64,
    /// Open findings of the goal `copies-suffice`, with the repair `re-replicate`.
    pub open: i64,
    /// Number of findings that are due now and have a repository with two of three healthy
    /// replicas. The others are due in a day.
    pub due: i64,
}

/// Builds a dummy public key. It is never used for signatures.
fn dummy_public_key(number: i64) -> PublicKey {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    PublicKey(bytes)
}

impl SyntheticBacklog {
    /// Populates a database that contains nothing except fileservers.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn fill(self, db: &Database) -> Result<()> {
        let existing = i64::try_from(fileservers::all(db).await?.len()).unwrap_or(0);
        for number in existing + 1..=self.fileservers {
            let name = format!("fs-{number}");
            let component = Component {
                id: name.clone(),
                name: name.clone(),
                role: Role::Agent,
                public_key: dummy_public_key(number),
                next_public_key: None,
            };
            let rack = format!("rack-{}", number % (self.fileservers / 3).max(1));
            fileservers::add(db, &name, &rack, "https://127.0.0.1:1", &component).await?;
        }
        let context = "populating a test database";
        on_writer!(db, p => sqlx::query(
            "/* backlog::online */ UPDATE fileservers \
             SET health = 'online', counts_for_replication = TRUE, capacity = 1000000000000, \
             disk_free = 1000000000000, seen_at = (SELECT now FROM clock)",
        )
        .execute(p).await.map(drop))
        .sql_context(context)?;
        on_writer!(db, p => sqlx::query(
            "/* backlog::repositories */ INSERT INTO repositories (id, name, bytes, \
             replication_factor, voter_count, version, checksum, checksum_key, created_at) WITH \
             RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < $1) \
             SELECT i, 'crowd/' || CAST(i AS TEXT), 1000, 3, 3, 1, $2, 1, 0 FROM n",
        )
        .bind(self.due).bind(&[1_u8; 32][..]).execute(p).await.map(drop))
        .sql_context(context)?;
        for step in [0_i64, 4] {
            on_writer!(db, p => sqlx::query(
                "/* backlog::replicas */ INSERT INTO replicas (repository_id, fileserver_id, \
                 state, version, checksum, checksum_key, in_sync, bytes, verified_at, \
                 state_since) SELECT id, 1 + (id + $1) % $2, 'live', 1, checksum, 1, TRUE, 1000, \
                 0, 0 FROM repositories",
            )
            .bind(step).bind(self.fileservers).execute(p).await.map(drop))
            .sql_context(context)?;
        }
        self.insert_findings(db).await
    }

    /// Records a current heartbeat for every fileserver.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn record_heartbeats(db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query("/* backlog::record_heartbeats */ UPDATE fileservers SET seen_at = (SELECT now \
             FROM clock)")
            .execute(p).await.map(drop))
        .sql_context("recording test heartbeats")
    }

    /// Adds a distinctive finding for each of the first twenty repositories: goal `replicas-match`,
    /// on `fs-1`, stuck, and with the lowest priority.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_rare_findings(db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query(
            "/* backlog::add_rare_findings */ INSERT INTO findings (goal, subject, repository_id, \
             fileserver_id, repair, priority_class, priority, hints, evidence, opened_at, \
             opened_evaluation, state, next_at) \
             SELECT 'replicas-match', 'replica:' || CAST(r.id AS TEXT) || ':' || CAST(f.id AS \
             TEXT), r.id, f.id, 'resync', f.id, 1, '{}', '{}', c.now, 1, 'stuck', c.now \
             FROM repositories r, fileservers f, clock c WHERE r.id <= 20 AND f.name = 'fs-1'",
        )
        .execute(p).await.map(drop))
        .sql_context("populating a test database")
    }

    /// Skews the backlog to the worst case for filters. One `copies-suffice` finding in twenty
    /// moves to the end of the backlog, and becomes a held finding of `low-priority` on `fs-3`. All
    /// others are about `fs-2`.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn skew(db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query(
            "/* backlog::skew */ UPDATE findings SET \
             goal = CASE WHEN id % 20 = 0 THEN 'low-priority' ELSE goal END, \
             priority = CASE WHEN id % 20 = 0 THEN 2 ELSE priority END, \
             state = CASE WHEN id % 20 = 0 THEN 'held' ELSE state END, \
             held_by = CASE WHEN id % 20 = 0 THEN 'goal:low-priority' END, \
             fileserver_id = (SELECT f.id FROM fileservers f \
             WHERE f.name = CASE WHEN findings.id % 20 = 0 THEN 'fs-3' ELSE 'fs-2' END) \
             WHERE goal = 'copies-suffice'",
        )
        .execute(p).await.map(drop))
        .sql_context("populating a test database")
    }

    /// Gives `fs-4` a replica of the first half of the repositories, and starts its evacuation.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_evacuation(self, db: &Database) -> Result<()> {
        let context = "populating a test database";
        on_writer!(db, p => sqlx::query(
            "/* backlog::evacuated_replicas */ INSERT INTO replicas (repository_id, \
             fileserver_id, state, version, checksum, checksum_key, in_sync, bytes, verified_at, \
             state_since) SELECT p.id, f.id, 'live', 1, p.checksum, 1, TRUE, 1000, 0, 0 \
             FROM repositories p, fileservers f WHERE p.id <= $1 AND f.name = 'fs-4' \
             ON CONFLICT DO NOTHING",
        )
        .bind(self.due / 2).execute(p).await.map(drop))
        .sql_context(context)?;
        on_writer!(db, p => sqlx::query(
            "/* backlog::evacuate */ UPDATE fileservers SET intent = 'evacuate', \
             counts_for_replication = FALSE, drain_since = (SELECT now FROM clock), \
             drain_moved_at = (SELECT now FROM clock), drain_replicas = $1, drain_left = $1 \
             WHERE name = 'fs-4'",
        )
        .bind(self.due / 2).execute(p).await.map(drop))
        .sql_context(context)
    }

    /// Adds an hour of traffic for the first `busy` fileservers. Each reports 20 repositories, 20
    /// users, 20 addresses and 7 operations per minute.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_traffic(db: &Database, busy: i64) -> Result<()> {
        let minute = db.now().await? / 60_000;
        for age in (0..60_i64).rev() {
            on_writer!(db, p => sqlx::query(
                "/* backlog::add_traffic */ INSERT INTO traffic_minutes (minute, fileserver_id, \
                 dimension, name, bucket, repository_id, requests, cpu_ms, bytes, wait_ms, \
                 cache_hits, queued, shed) WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL \
                 SELECT i + 1 FROM n WHERE i < 66) SELECT CAST($1 AS BIGINT) * 60000, id, \
                 CASE i / 20 WHEN 0 THEN 'repository' WHEN 1 THEN 'user' WHEN 2 THEN 'address' \
                 ELSE 'operation' END, CAST(CASE WHEN i < 60 THEN account ELSE i END AS TEXT), 1, \
                 CASE WHEN i < 20 THEN account END, 100 + i, 5000 + account, 1000000, 10, 5, 1, 0 \
                 FROM (SELECT f.id, n.i, 1 + (f.id * 20 + n.i + $1) % 6000 AS account \
                 FROM fileservers f CROSS JOIN n WHERE f.id <= $2) AS s",
            )
            .bind(minute - age).bind(busy).execute(p).await.map(drop))
            .sql_context("populating a test database")?;
        }
        if let Pools::Postgres(server) = db.pools() {
            let text = "/* backlog::analyze_traffic, postgres */ VACUUM (ANALYZE) traffic_minutes";
            server.execute_unbounded(text).await.sql_context("analyzing synthetic data")?;
        }
        Ok(())
    }

    async fn insert_findings(self, db: &Database) -> Result<()> {
        on_writer!(db, p => sqlx::query(
            "/* backlog::insert_findings */ INSERT INTO findings (goal, subject, repository_id, \
             repair, priority_class, priority, hints, evidence, opened_at, opened_evaluation, \
             state, next_at) WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
             WHERE i < $1) SELECT 'copies-suffice', 'repository:' || CAST(i AS TEXT), i, \
             're-replicate', 1 + i % $3, CAST(200 + i % 5 AS INTEGER), '{}', '{\"countable\": \
             2}', c.now - i, 1, 'waiting', CASE WHEN i <= $2 THEN c.now ELSE c.now + 86400000 END \
             FROM n, clock c",
        )
        .bind(self.open).bind(self.due).bind(self.fileservers).execute(p).await.map(drop))
        .sql_context("populating a test database")
    }
}

impl ScratchDatabase {
    /// Adds backed-off `copies-suffice` findings with three failed attempts for the repositories
    /// `first..=last`.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn add_failed_findings(&self, first: i64, last: i64) -> Result<()> {
        on_writer!(self.database(), p => sqlx::query(
            "/* backlog::add_failed_findings */ INSERT INTO findings (goal, subject, \
             repository_id, repair, priority_class, priority, hints, evidence, opened_at, \
             opened_evaluation, state, tries, next_at) WITH RECURSIVE n (i) AS (SELECT CAST($1 AS \
             BIGINT) UNION ALL SELECT i + 1 FROM n WHERE i < $2) \
             SELECT 'copies-suffice', 'repository:' || CAST(i AS TEXT), i, 're-replicate', 1, \
             200, '{}', '{}', c.now, 1, 'waiting', 3, c.now + 3600000 FROM n, clock c",
        )
        .bind(first).bind(last).execute(p).await.map(drop))
        .sql_context("setting up test findings")
    }

    /// Moves back the time at which the ready findings became ready.
    ///
    /// # Errors
    /// Fails on a database error.
    pub async fn age_ready(&self, by: trued_model::DurationMs) -> Result<()> {
        on_writer!(self.database(), p => sqlx::query(
            "/* backlog::age_ready */ UPDATE findings SET next_at = next_at - $1 \
             WHERE state = 'ready'",
        )
        .bind(by).execute(p).await.map(drop))
        .sql_context("setting up test findings")
    }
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
