//! Test databases: always SQLite, plus PostgreSQL if a server is configured.

use std::process::Command;
use trued_db::scratch::with_database_name;
use trued_db::testing::BulkTransaction;
use trued_db::{Database, Engine};

/// Turns each `async fn NAME(scratch)` into the tests `NAME::on_sqlite` and `NAME::on_postgres`,
/// which pass it a `ScratchDatabase`. The second is always marked `#[ignore]`, and the first if the
/// function is.
#[macro_export]
macro_rules! on_each_engine {
    ($($(#[$marker:meta])? async fn $name:ident($scratch:ident) $body:block)+) => { $(
        mod $name {
            use super::*;

            async fn run_test($scratch: ::trued_db::scratch::ScratchDatabase) $body

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$marker])?
            async fn on_sqlite() {
                run_test(::trued_db::scratch::ScratchDatabase::sqlite().await.unwrap()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "runs with --full"]
            async fn on_postgres() {
                if let Some(scratch) = ::trued_db::testing::postgres().await {
                    run_test(scratch).await;
                }
            }
        }
    )+ };
}

/// An empty database for the processes of one test, which migrate it themselves.
pub struct TestDatabase {
    /// Value for `--database-url`.
    pub url: String,
    /// `None` for SQLite.
    on_server: Option<ServerDatabase>,
}

struct ServerDatabase {
    server: String,
    name: String,
}

impl TestDatabase {
    /// Uses a SQLite file in the given directory.
    pub fn sqlite(directory: &std::path::Path) -> Self {
        Self {
            url: format!("sqlite:{}", directory.join("trued.sqlite").display()),
            on_server: None,
        }
    }

    /// Creates an empty database on the server.
    pub fn postgres(server: &str, name: &str) -> Self {
        let name = format!("it_{name}_{}", std::process::id());
        remove(server, &name);
        psql(server, &format!("CREATE DATABASE {name}"));
        Self {
            url: with_database_name(server, &name),
            on_server: Some(ServerDatabase { server: server.to_owned(), name }),
        }
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        if let Some(ServerDatabase { server, name }) = &self.on_server {
            remove(server, name);
        }
    }
}

/// Drops the database and its roles, which are server-wide.
fn remove(server: &str, name: &str) {
    let oid = psql(server, &format!("SELECT oid FROM pg_database WHERE datname = '{name}'"));
    psql(server, &format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"));
    for kind in ["goals", "dashboards"].iter().filter(|_| !oid.trim().is_empty()) {
        psql(server, &format!("DROP ROLE IF EXISTS trued_{kind}_{}", oid.trim()));
    }
}

/// Makes the database's clock run so many seconds ahead of the machine's. Fails if the database is
/// unavailable or busy.
#[allow(clippy::disallowed_types, reason = "the statements are the test's own")]
pub fn set_clock_error(url: &str, seconds: i64) -> Result<(), String> {
    let set = async {
        let db = Database::open(url).await?;
        let mut tx = BulkTransaction::begin(&db).await?;
        let [prepare, create, now] = match tx.engine() {
            Engine::Sqlite => ["DROP VIEW clock", "CREATE", "unixepoch('subsec')"],
            Engine::Postgres => [
                "SET LOCAL lock_timeout = 500",
                "CREATE OR REPLACE",
                "extract(epoch FROM clock_timestamp())",
            ],
        };
        let view = format!(
            "{create} VIEW clock AS SELECT CAST(({now} + {seconds}) * 1000 AS BIGINT) AS now"
        );
        tx.query(prepare).execute().await?;
        tx.query(sqlx::AssertSqlSafe(view)).execute().await?;
        tx.commit().await?;
        db.close().await;
        Ok::<_, trued_db::DatabaseError>(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("build runtime").block_on(set).map_err(|error| error.to_string())
}

/// Runs a statement on a database of either engine. It takes no repository locks, so it can lose a
/// deadlock with a running fleet, and is then repeated.
#[allow(clippy::disallowed_types, reason = "the statements are the test's own")]
pub fn execute(url: &str, statement: String) {
    let run = async move || {
        let db = Database::open(url).await?;
        let mut tx = BulkTransaction::begin(&db).await?;
        tx.query(sqlx::AssertSqlSafe(statement.clone())).execute().await?;
        tx.commit().await?;
        db.close().await;
        Ok::<_, trued_db::DatabaseError>(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("build runtime");
    super::wait_until("the statement commits", super::secs(60), || match runtime.block_on(run()) {
        Ok(()) => Ok(()),
        Err(error) if error.is_conflict() => Err(format!("{error:?}")),
        Err(error) => panic!("{error:?}"),
    });
}

/// Runs a statement with `psql` and returns its output.
pub fn psql(server: &str, statement: &str) -> String {
    let output = Command::new("psql")
        .args(["-X", "-q", "-A", "-t", "-d", server, "-c", statement])
        .output()
        .expect("run psql");
    assert!(output.status.success(), "psql: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
