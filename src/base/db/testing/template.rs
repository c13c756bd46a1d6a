//! Scratch databases that are copied from a migrated template.
//!
//! A test run needs over a thousand databases, and copying is much faster than migrating. All test
//! processes share one template per engine, which is named by a hash of the migrations and is never
//! deleted. It is built under a lock that ends with its holder, and gets its name only once it is
//! complete, so a killed creator leaves nothing that others would use.

use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;

use sqlx::{Connection as _, PgConnection};

use crate::engine::schema;
use crate::error::SqlContext as _;
use crate::scratch::{self, Location, ScratchDatabase};
use crate::{Database, Engine, Result};

impl ScratchDatabase {
    /// Copies the template to a temporary file.
    pub async fn sqlite() -> Result<Self> {
        // Cargo's directory is private to the user, and `cargo clean` empties it.
        let test = std::env::current_exe().expect("locate the test executable");
        let template = test.with_file_name(template_name(Engine::Sqlite));
        if !template.exists() {
            build_file(&template).await?;
        }
        let directory = tempfile::tempdir().expect("create a directory");
        std::fs::copy(&template, Location::file_in(&directory)).expect("copy the template");
        Self::open(Location::File(directory)).await
    }

    /// Copies the template on a PostgreSQL server. `url` must name an existing database and a role
    /// that can create others.
    pub async fn postgres(url: &str) -> Result<Self> {
        let template = template_name(Engine::Postgres);
        let mut connection = scratch::connect(url).await?;
        if !exists(&mut connection, &template).await? {
            build_on_server(url, &template).await?;
        }
        // Copying files avoids writing every page to the log, but needs two checkpoints. Those are
        // cheap only on a server that does not sync.
        let strategy: String = sqlx::query_scalar(
            "SELECT CASE current_setting('fsync') WHEN 'off' THEN 'FILE_COPY' ELSE 'WAL_LOG' END",
        )
        .fetch_one(&mut connection)
        .await
        .sql_context("reading the server's settings")?;
        let options = format!("TEMPLATE {template} STRATEGY {strategy}");
        let location = Location::on_server(url, &mut connection, &options).await?;
        connection.close().await.sql_context("copying the template")?;
        Self::open(location).await
    }
}

fn template_name(engine: Engine) -> String {
    let mut hasher = DefaultHasher::new();
    for migration in schema::migrator(engine).iter() {
        migration.version.hash(&mut hasher);
        migration.description.hash(&mut hasher);
        migration.sql.as_str().hash(&mut hasher);
    }
    for step in trued_model::step::Step::ALL {
        format!("{step} {:?}", step.properties()).hash(&mut hasher);
    }
    format!("trued_template_{:016x}", hasher.finish())
}

async fn build_file(template: &Path) -> Result<()> {
    let lock = File::create(template.with_extension("lock")).expect("create the lock file");
    let locking = trued_runtime::blocking::run(move || lock.lock().map(|()| lock));
    let _lock = locking.await.expect("join the task").expect("lock the template");
    if template.exists() {
        return Ok(());
    }
    let directory = tempfile::tempdir().expect("create a directory");
    let built = Location::file_in(&directory);
    migrate(&format!("sqlite:{}", built.display())).await?;
    let unfinished = template.with_extension("new");
    std::fs::copy(&built, &unfinished).expect("copy the template");
    std::fs::rename(&unfinished, template).expect("rename the template");
    Ok(())
}

async fn build_on_server(url: &str, template: &str) -> Result<()> {
    let mut connection = scratch::connect(url).await?;
    sqlx::query("SELECT pg_advisory_lock(hashtext($1))")
        .bind(template)
        .execute(&mut connection)
        .await
        .sql_context("locking the template")?;
    if !exists(&mut connection, template).await? {
        let unfinished = format!("{template}_new");
        for statement in [
            format!("DROP DATABASE IF EXISTS {unfinished} WITH (FORCE)"),
            format!("CREATE DATABASE {unfinished} TEMPLATE template0"),
        ] {
            scratch::run(&mut connection, statement).await?;
        }
        migrate(&scratch::with_database_name(url, &unfinished)).await?;
        for statement in [
            // A session on the template would make every copy fail.
            format!("ALTER DATABASE {unfinished} ALLOW_CONNECTIONS false"),
            format!("ALTER DATABASE {unfinished} RENAME TO {template}"),
        ] {
            scratch::run(&mut connection, statement).await?;
        }
    }
    connection.close().await.sql_context("unlocking the template")
}

async fn exists(connection: &mut PgConnection, name: &str) -> Result<bool> {
    sqlx::query_scalar("SELECT EXISTS (SELECT 1 FROM pg_database WHERE datname = $1)")
        .bind(name)
        .fetch_one(connection)
        .await
        .sql_context("looking for the template")
}

async fn migrate(url: &str) -> Result<()> {
    let db = Database::open(url).await?;
    let prepared = prepare_for_copying(&db).await;
    // A database with open connections cannot be copied.
    db.close().await;
    prepared
}

/// Prepares the database. On SQLite, also moves the log's pages into the file that will be copied.
async fn prepare_for_copying(db: &Database) -> Result<()> {
    scratch::prepare(db).await?;
    if db.engine() == Engine::Sqlite {
        let checkpoint = db.write("PRAGMA wal_checkpoint(TRUNCATE)");
        let is_busy: bool = checkpoint.scalar().await?;
        assert!(!is_busy, "a reader blocked the template's checkpoint");
    }
    Ok(())
}
