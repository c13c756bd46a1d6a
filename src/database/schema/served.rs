//! Migrating on a server where others go on working: as the tables' owner, and in nobody's way for long.
//!
//! Whoever wants a table after a migration that waits for it waits behind it. So a migration
//! waits for a short time, lets the others through, and tries again. An index takes minutes
//! over millions of rows: a migration that is one index alone is built while others write.

use super::{POSTGRES, readable};
use crate::database::goals_role::carry_out;
use crate::database::server::Server;
use crate::database::{DatabaseError, Doing as _, Result};
use crate::model::published::{DASHBOARDS, PRIVATE, PUBLISHED};
use sqlx::migrate::Migrate as _;
use sqlx::{ConnectOptions as _, Connection as _, PgConnection};
use std::time::Duration;

/// Tries and the time between two: together with the waiting some five minutes, longer than a goal may take.
const TRIES: u32 = 60;
const PAUSE: Duration = Duration::from_secs(2);

const DOING: &str = "migrating the database";

const PATIENCE: &str = "/* schema::patience, postgres */ SELECT set_config('lock_timeout', '3s', FALSE)";

/// An index that is built while others write holds nobody up, however long it waits for those who began before it.
const FOREVER: &str = "/* schema::forever, postgres */ SELECT set_config('lock_timeout', '0', FALSE)";

/// Shorter than the server's `deadlock_timeout`, a second: an index that another migration builds waits for whoever has
/// looked at the database before, and that one waits for the other's turn to end.
const BRIEFLY: &str = "/* schema::briefly, postgres */ SELECT set_config('lock_timeout', '400ms', FALSE)";
const BETWEEN_TURNS: Duration = Duration::from_millis(100);

/// Whether an index that is there is whole, and what takes it away: where its building broke off, it is not.
const THERE: &str = "/* schema::there, postgres */ \
    SELECT indisvalid, format('DROP INDEX CONCURRENTLY %s', indexrelid::regclass) FROM pg_index \
     WHERE indexrelid = to_regclass($1)";

/// What another role made of ours, such as a superuser that migrated: the fleet's role could not use it. Only a superuser
/// can give it away.
const STRAYS: &str = "/* schema::strays, postgres */ \
    WITH fleet AS (SELECT relowner, relnamespace, pg_get_userbyid(relowner) AS owner FROM pg_class \
                    WHERE oid = to_regclass('fleet') \
                      AND (SELECT rolsuper FROM pg_roles WHERE rolname = current_user)), \
         ours AS (SELECT c.oid, c.relowner FROM pg_class c JOIN fleet f ON f.relnamespace = c.relnamespace \
                   WHERE c.relkind IN ('r', 'v') AND c.relname = ANY($1)) \
    SELECT TRUE, format('ALTER TABLE %s OWNER TO %I', o.oid::regclass, f.owner) \
      FROM ours o JOIN fleet f ON f.relowner <> o.relowner \
    UNION SELECT TRUE, format('ALTER FUNCTION %s OWNER TO %I', p.oid::regprocedure, f.owner) \
      FROM ours o JOIN pg_trigger t ON t.tgrelid = o.oid AND NOT t.tgisinternal \
           JOIN pg_proc p ON p.oid = t.tgfoid JOIN fleet f ON f.relowner <> p.proowner \
    UNION SELECT TRUE, format('GRANT CREATE, USAGE ON SCHEMA %s TO %I', relnamespace::regnamespace, owner) \
      FROM fleet WHERE NOT has_schema_privilege(relowner, relnamespace, 'CREATE')";

/// What is made from here on is the owner's.
const AS_OWNER: &str = "/* schema::as_owner, postgres */ \
    SELECT set_config('role', pg_get_userbyid(relowner)::text, FALSE) FROM pg_class \
     WHERE oid = to_regclass('fleet') AND pg_has_role(relowner, 'MEMBER')";

/// The oldest transaction that holds a table of ours: most often the one that is waited for.
const HOLDER: &str = "/* schema::holder, postgres */ \
    SELECT format('process %s of role %s (%s)', a.pid, a.usename, a.application_name) FROM pg_stat_activity a \
     WHERE a.datname = current_database() AND a.pid <> pg_backend_pid() \
       AND EXISTS (SELECT 1 FROM pg_locks l JOIN pg_class c ON c.oid = l.relation \
                    WHERE l.pid = a.pid AND l.granted AND c.relnamespace = current_schema()::regnamespace) \
     ORDER BY a.xact_start LIMIT 1";

/// Applies what is missing, if anything is, and gives the fleet's role what is its.
pub(super) async fn migrate(server: &Server, behind: bool) -> Result<()> {
    // A session of its own: with it go the role, the patience, and sqlx's lock, which a migration that fails keeps.
    let options = server.address(server.at());
    let mut connection = Box::pin(options.connect()).await.doing(DOING)?;
    take_turn(&mut connection).await?;
    let mut tried = 1;
    loop {
        // An index whose building broke off has left the session without a limit.
        sqlx::query(PATIENCE).execute(&mut connection).await.doing(DOING)?;
        let attempted = attempt(&mut connection, behind).await;
        match attempted {
            Err(error) if is_held_up(&error) && tried < TRIES => {
                tried += 1;
                tell(&mut connection).await?;
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error),
            Ok(()) => return connection.close().await.doing(DOING),
        }
    }
}

/// Takes sqlx's lock, however long another one migrates.
async fn take_turn(connection: &mut PgConnection) -> Result<()> {
    sqlx::query(BRIEFLY).execute(&mut *connection).await.doing(DOING)?;
    loop {
        let taken = connection.lock().await.map_err(readable);
        if !taken.as_ref().is_err_and(is_held_up) {
            return taken;
        }
        tokio::time::sleep(BETWEEN_TURNS).await;
    }
}

async fn attempt(connection: &mut PgConnection, behind: bool) -> Result<()> {
    let ours = PUBLISHED.iter().chain(&PRIVATE).chain(&DASHBOARDS);
    let ours: Vec<String> = ours.map(|name| (*name).to_owned()).collect();
    let mut tx = connection.begin().await.doing(DOING)?;
    let strays: Vec<(bool, String)> =
        sqlx::query_as(STRAYS).bind(ours).fetch_all(&mut *tx).await.doing(DOING)?;
    carry_out(&mut tx, strays).await.doing(DOING)?;
    tx.commit().await.doing(DOING)?;
    if !behind {
        return Ok(());
    }
    // A member that may not act as the owner goes on as itself: the server says what it may not do.
    if let Err(error) = sqlx::query(AS_OWNER).execute(&mut *connection).await {
        tracing::debug!(%error, "migrating as another role than the tables' owner");
    }
    for migration in POSTGRES.iter() {
        let Some(index) = Index::alone_in(migration.sql.as_str()) else { continue };
        let version = migration.version;
        POSTGRES.run_direct(Some(version - 1), &mut *connection, false).await.map_err(readable)?;
        let applied = connection.list_applied_migrations(&POSTGRES.table_name).await.map_err(readable)?;
        if applied.iter().all(|one| one.version != version) {
            index.build(connection).await?;
            // All before it are there: this notes that it is, too.
            POSTGRES.run_direct(Some(version), &mut *connection, true).await.map_err(readable)?;
        }
    }
    POSTGRES.run_direct(None, &mut *connection, false).await.map_err(readable)
}

/// An index that is a migration of its own.
#[derive(Debug, PartialEq, Eq)]
struct Index<'a> {
    name: &'a str,
    /// What builds it while others write.
    beside: String,
}

impl<'a> Index<'a> {
    /// The index, where a migration's text is comments and that alone.
    fn alone_in(text: &'a str) -> Option<Self> {
        let mut rest = text.trim();
        while rest.starts_with("--") {
            rest = rest.split_once('\n')?.1.trim_start();
        }
        let (making, index) = rest.strip_suffix(';')?.split_once(" INDEX ")?;
        let (name, _) = index.split_once(' ')?;
        let alone = making == "CREATE" && !index.contains(';');
        alone.then(|| Self { name, beside: format!("{making} INDEX CONCURRENTLY {index}") })
    }

    /// Builds it while others write. What a try that broke off has left is taken away first.
    async fn build(self, connection: &mut PgConnection) -> Result<()> {
        let there: Option<(bool, String)> =
            sqlx::query_as(THERE).bind(self.name).fetch_optional(&mut *connection).await.doing(DOING)?;
        let left = match there {
            Some((true, _)) => return Ok(()),
            Some((false, removal)) => Some(removal),
            None => None,
        };
        let name = self.name;
        tracing::info!("the index {name} is built while others go on: on a large fleet that takes minutes");
        sqlx::query(FOREVER).execute(&mut *connection).await.doing(DOING)?;
        for statement in left.into_iter().chain([self.beside]) {
            run(connection, statement).await?;
        }
        sqlx::query(PATIENCE).execute(connection).await.doing(DOING).map(drop)
    }
}

/// Runs one statement that no transaction may be around.
#[allow(clippy::disallowed_types, reason = "an index takes no parameters; its text is a migration's")]
async fn run(connection: &mut PgConnection, statement: String) -> Result<()> {
    sqlx::raw_sql(sqlx::AssertSqlSafe(statement)).execute(connection).await.doing(DOING).map(drop)
}

/// Whether a table was not to be had in time, or the server ended a wait in a circle.
fn is_held_up(error: &DatabaseError) -> bool {
    let DatabaseError::Sql { source: sqlx::Error::Database(error), .. } = error else { return false };
    matches!(error.code().as_deref(), Some("55P03" | "40P01"))
}

async fn tell(connection: &mut PgConnection) -> Result<()> {
    let holder: Option<String> =
        sqlx::query_scalar(HOLDER).fetch_optional(connection).await.doing("looking who holds a table")?;
    let holder = holder.unwrap_or_else(|| "a transaction that is over now".to_owned());
    tracing::warn!("a migration waits for a table, and tries again; what holds it is probably {holder}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_built_while_others_write_where_it_is_a_migration_of_its_own() {
        let alone = "-- Why.\n-- CREATE INDEX x ON y;\nCREATE INDEX a ON b (c COLLATE \"C\") WHERE d;\n";
        let beside = "CREATE INDEX CONCURRENTLY a ON b (c COLLATE \"C\") WHERE d".to_owned();
        assert_eq!(Index::alone_in(alone), Some(Index { name: "a", beside }));
        for other in [
            "-- A comment alone.",
            "CREATE INDEX a ON b (c); CREATE INDEX d ON e (f);",
            "DROP INDEX a;\nCREATE INDEX a ON b (c);",
            "CREATE UNIQUE INDEX a ON b (c);",
        ] {
            assert_eq!(Index::alone_in(other), None, "{other}");
        }
        let such = POSTGRES.iter().filter(|one| Index::alone_in(one.sql.as_str()).is_some());
        assert_eq!(such.map(|one| one.version).collect::<Vec<_>>(), [28, 30, 32, 33, 37]);
    }
}
