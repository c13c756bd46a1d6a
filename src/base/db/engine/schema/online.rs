//! Online PostgreSQL migrations, run as the table owner without blocking other sessions for long.
//!
//! A migration that waits for a table lock blocks every later query on that table, so it uses a
//! short lock timeout and retries. Indexing millions of rows takes minutes, so a migration that
//! consists of a single index is built concurrently.

use std::time::Duration;

use sqlx::migrate::{Migrate as _, Migrator};
use sqlx::{Connection as _, PgConnection};
use trued_model::published::{self, PRIVATE};

use super::map_migrate_error;
use crate::engine::postgres::PostgresBackend;
use crate::error::SqlContext as _;
use crate::{DatabaseError, Result};

/// Attempt limit and delay between attempts. Including lock waits, they total about five minutes,
/// longer than any goal may run.
const MAX_ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_secs(2);

const CONTEXT: &str = "migrating the database";

/// Values of the `skip` argument of [`Migrator::run_direct`].
const APPLY: bool = false;
const MARK_APPLIED: bool = true;

/// SQLSTATE `lock_not_available`, which a lock timeout raises.
const LOCK_NOT_AVAILABLE: &str = "55P03";
/// SQLSTATE `deadlock_detected`.
const DEADLOCK_DETECTED: &str = "40P01";

/// Every attempt whose number is a multiple of this uses the long lock timeout.
const LONG_ATTEMPT_INTERVAL: u32 = 5;

/// Longer than `deadlock_timeout`, after which the server cancels an autovacuum that is in the way.
const SET_LONG_LOCK_TIMEOUT: &str = r"/* schema::long_lock_timeout, postgres */
    SELECT set_config('lock_timeout', '3s', FALSE)";

/// Disables the lock timeout. A concurrent index build blocks no other session while it waits for
/// older transactions.
const DISABLE_LOCK_TIMEOUT: &str =
    "/* schema::no_lock_timeout, postgres */ SELECT set_config('lock_timeout', '0', FALSE)";

/// Shorter than the server's default `deadlock_timeout` of one second, so that this session gives
/// way before the server aborts the other one. That may be a push that locks two tables in the
/// opposite order, or an index build that waits for this session's snapshot.
const SET_SHORT_LOCK_TIMEOUT: &str = r"/* schema::short_lock_timeout, postgres */
    SELECT set_config('lock_timeout', '400ms', FALSE)";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether an existing index is valid, and the statement that drops it. An interrupted
/// build leaves an invalid index.
const INDEX_STATUS: &str = r"/* schema::index_status, postgres */
    SELECT indisvalid, format('DROP INDEX CONCURRENTLY %s', indexrelid::regclass)
      FROM pg_index
     WHERE indexrelid = to_regclass($1)";

/// Generates statements that return objects created by another role, such as a superuser who ran a
/// migration, to the main role. Only a superuser can transfer them.
const FIX_OWNERSHIP: &str = r"/* schema::fix_ownership, postgres */
    WITH fleet AS (
      SELECT relowner, relnamespace, pg_get_userbyid(relowner) AS owner
        FROM pg_class
       WHERE oid = to_regclass('fleet')
         AND (SELECT rolsuper FROM pg_roles WHERE rolname = current_user)
    ),
    ours AS (
      SELECT c.oid, c.relowner
        FROM pg_class c
        JOIN fleet f ON f.relnamespace = c.relnamespace
       WHERE c.relkind IN ('r', 'v') AND c.relname = ANY($1)
    )
    SELECT format('ALTER TABLE %s OWNER TO %I', o.oid::regclass, f.owner)
      FROM ours o
      JOIN fleet f ON f.relowner <> o.relowner
     UNION
    SELECT format('ALTER FUNCTION %s OWNER TO %I', p.oid::regprocedure, f.owner)
      FROM ours o
      JOIN pg_trigger t ON t.tgrelid = o.oid AND NOT t.tgisinternal
      JOIN pg_proc p ON p.oid = t.tgfoid
      JOIN fleet f ON f.relowner <> p.proowner
     UNION
    SELECT format('GRANT CREATE, USAGE ON SCHEMA %s TO %I', relnamespace::regnamespace, owner)
      FROM fleet
     WHERE NOT has_schema_privilege(relowner, relnamespace, 'CREATE')";

/// Switches to the table owner's role, so that it owns new objects.
const AS_OWNER: &str = r"/* schema::as_owner, postgres */
    SELECT set_config('role', pg_get_userbyid(relowner)::text, FALSE)
      FROM pg_class
     WHERE oid = to_regclass('fleet') AND pg_has_role(relowner, 'MEMBER')";

/// Describes the oldest transaction with a lock on a trued table, which is the likely blocker.
const FIND_BLOCKER: &str = r"/* schema::find_blocker, postgres */
    SELECT format('process %s of role %s (%s)', a.pid, a.usename, a.application_name)
      FROM pg_stat_activity a
     WHERE a.datname = current_database()
       AND a.pid <> pg_backend_pid()
       AND EXISTS (SELECT 1
                     FROM pg_locks l
                     JOIN pg_class c ON c.oid = l.relation
                    WHERE l.pid = a.pid
                      AND l.granted
                      AND c.relnamespace = quote_ident(current_schema())::regnamespace)
     ORDER BY a.xact_start
     LIMIT 1";

/// Fixes object ownership and applies any pending migrations.
pub(super) async fn migrate(
    server: &PostgresBackend,
    migrator: &Migrator,
    has_pending: bool,
) -> Result<()> {
    // Use a dedicated session. Closing it discards the role, the lock timeout and sqlx's lock,
    // which a failed migration does not release.
    let mut connection = Box::pin(server.connect_unbounded()).await.sql_context(CONTEXT)?;
    acquire_migration_lock(&mut connection).await?;

    let mut attempts: u32 = 1;
    loop {
        let is_long = attempts.is_multiple_of(LONG_ATTEMPT_INTERVAL);
        let timeout = if is_long { SET_LONG_LOCK_TIMEOUT } else { SET_SHORT_LOCK_TIMEOUT };
        sqlx::query(timeout).execute(&mut connection).await.sql_context(CONTEXT)?;
        let result = try_migrate(&mut connection, migrator, has_pending).await;
        match result {
            Err(error) if is_lock_failure(&error) && attempts < MAX_ATTEMPTS => {
                attempts += 1;
                log_blocker(&mut connection).await?;
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
            Ok(()) => return connection.close().await.sql_context(CONTEXT),
        }
    }
}

/// Acquires sqlx's migration lock, waiting indefinitely for other migrators.
async fn acquire_migration_lock(connection: &mut PgConnection) -> Result<()> {
    sqlx::query(SET_SHORT_LOCK_TIMEOUT).execute(&mut *connection).await.sql_context(CONTEXT)?;
    loop {
        let result = connection.lock().await.map_err(map_migrate_error);
        if !result.as_ref().is_err_and(is_lock_failure) {
            return result;
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
}

async fn try_migrate(
    connection: &mut PgConnection,
    migrator: &Migrator,
    has_pending: bool,
) -> Result<()> {
    fix_ownership(connection).await?;
    if !has_pending {
        return Ok(());
    }

    // If switching roles fails, continue as the current role. The server reports any missing
    // privilege.
    if let Err(error) = sqlx::query(AS_OWNER).execute(&mut *connection).await {
        tracing::debug!(%error, "migrating as a role other than the table owner");
    }

    // sqlx runs these migrations in transactions, where no index can be built concurrently.
    for migration in migrator.iter() {
        let Some(index) = IndexMigration::parse(migration.sql.as_str()) else { continue };
        let version = migration.version;
        migrator
            .run_direct(Some(version - 1), &mut *connection, APPLY)
            .await
            .map_err(map_migrate_error)?;
        let applied = connection
            .list_applied_migrations(&migrator.table_name)
            .await
            .map_err(map_migrate_error)?;
        if applied.iter().all(|entry| entry.version != version) {
            index.build(connection).await?;
            // All earlier migrations are applied, so this only marks the index migration as
            // applied.
            migrator
                .run_direct(Some(version), &mut *connection, MARK_APPLIED)
                .await
                .map_err(map_migrate_error)?;
        }
    }
    migrator.run_direct(None, &mut *connection, APPLY).await.map_err(map_migrate_error)
}

async fn fix_ownership(connection: &mut PgConnection) -> Result<()> {
    let relations: Vec<String> = published::names().chain(PRIVATE).map(str::to_owned).collect();
    let mut tx = connection.begin().await.sql_context(CONTEXT)?;
    let statements: Vec<String> = sqlx::query_scalar(FIX_OWNERSHIP)
        .bind(relations)
        .fetch_all(&mut *tx)
        .await
        .sql_context(CONTEXT)?;
    for statement in statements {
        execute_raw(&mut tx, statement).await?;
    }
    tx.commit().await.sql_context(CONTEXT)
}

/// An index that is the only statement of a migration.
#[derive(Debug, PartialEq, Eq)]
struct IndexMigration<'a> {
    name: &'a str,
    /// The `CREATE INDEX CONCURRENTLY` statement.
    create_sql: String,
}

impl<'a> IndexMigration<'a> {
    /// Parses a migration that consists only of comments and one `CREATE INDEX`.
    fn parse(text: &'a str) -> Option<Self> {
        let mut rest = text.trim();
        while rest.starts_with("--") {
            rest = rest.split_once('\n')?.1.trim_start();
        }
        let (verb, index) = rest.strip_suffix(';')?.split_once(" INDEX ")?;
        let (name, _) = index.split_once(' ')?;
        let single_index = verb.trim_end_matches(" UNIQUE") == "CREATE" && !index.contains(';');
        single_index
            .then(|| Self { name, create_sql: format!("{verb} INDEX CONCURRENTLY {index}") })
    }

    /// Builds the index concurrently, first dropping any invalid index from an interrupted build.
    async fn build(self, connection: &mut PgConnection) -> Result<()> {
        let existing: Option<(bool, String)> = sqlx::query_as(INDEX_STATUS)
            .bind(self.name)
            .fetch_optional(&mut *connection)
            .await
            .sql_context(CONTEXT)?;
        let cleanup = match existing {
            Some((true, _)) => return Ok(()),
            Some((false, drop_sql)) => Some(drop_sql),
            None => None,
        };

        let name = self.name;
        tracing::info!(
            "building index {name} concurrently; this can take minutes on a large fleet"
        );
        sqlx::query(DISABLE_LOCK_TIMEOUT).execute(&mut *connection).await.sql_context(CONTEXT)?;
        for statement in cleanup.into_iter().chain([self.create_sql]) {
            execute_raw(connection, statement).await?;
        }
        sqlx::query(SET_SHORT_LOCK_TIMEOUT).execute(connection).await.sql_context(CONTEXT)?;
        Ok(())
    }
}

/// Runs a statement that cannot be part of a transaction.
#[allow(
    clippy::disallowed_types,
    reason = "`CREATE INDEX` takes no parameters; the text comes from a migration"
)]
async fn execute_raw(connection: &mut PgConnection, statement: String) -> Result<()> {
    sqlx::raw_sql(sqlx::AssertSqlSafe(statement)).execute(connection).await.sql_context(CONTEXT)?;
    Ok(())
}

fn is_lock_failure(error: &DatabaseError) -> bool {
    let DatabaseError::Sql { source: sqlx::Error::Database(error), .. } = error else {
        return false;
    };
    matches!(error.code().as_deref(), Some(LOCK_NOT_AVAILABLE | DEADLOCK_DETECTED))
}

async fn log_blocker(connection: &mut PgConnection) -> Result<()> {
    let holder: Option<String> = sqlx::query_scalar(FIND_BLOCKER)
        .fetch_optional(connection)
        .await
        .sql_context("finding the session that blocks a migration")?;
    let holder = holder.unwrap_or_else(|| "a transaction that has since ended".to_owned());
    tracing::warn!(
        "migration timed out waiting for a table lock, probably held by {holder}; retrying"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_index_migrations_build_concurrently() {
        let single_index =
            "-- Why.\n-- CREATE INDEX x ON y;\nCREATE INDEX a ON b (c COLLATE \"C\") WHERE d;\n";
        let create_sql = "CREATE INDEX CONCURRENTLY a ON b (c COLLATE \"C\") WHERE d".to_owned();
        assert_eq!(
            IndexMigration::parse(single_index),
            Some(IndexMigration { name: "a", create_sql })
        );
        let unique = IndexMigration::parse("CREATE UNIQUE INDEX a ON b (c);").unwrap();
        assert_eq!(unique.create_sql, "CREATE UNIQUE INDEX CONCURRENTLY a ON b (c)");
        for other in [
            "-- A comment alone.",
            "CREATE INDEX a ON b (c); CREATE INDEX d ON e (f);",
            "DROP INDEX a;\nCREATE INDEX a ON b (c);",
        ] {
            assert_eq!(IndexMigration::parse(other), None, "{other}");
        }
        let baseline =
            crate::engine::schema::migrator(crate::Engine::Postgres).iter().next().unwrap();
        assert_eq!(IndexMigration::parse(baseline.sql.as_str()), None);
    }
}
