//! Probes a role's effective privileges by logging in and running statements in rolled-back
//! transactions.

use std::time::Duration;

use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, PgConnection};

use crate::engine::postgres::is_auth_failure;

/// Timeout for probing. The role is unusable if the server is unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// SQLSTATE `insufficient_privilege`.
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Pairs of a privilege description and a statement that succeeds only with that privilege.
const PROBES: [(&str, &str); 14] = [
    (
        "disable its own read-only mode and timeouts (set_config)",
        r"/* goals_role::try_settings, postgres */
          SELECT set_config('transaction_read_only', 'off', true)",
    ),
    (
        "create temporary tables",
        "/* goals_role::try_temporary, postgres */ CREATE TEMP TABLE trued_goals_try (i BIGINT)",
    ),
    (
        "create tables",
        "/* goals_role::try_table, postgres */ CREATE TABLE trued_goals_try_too (i BIGINT)",
    ),
    ("write large objects", "/* goals_role::try_object, postgres */ SELECT lo_create(0)"),
    // Any lock key would do.
    (
        "take advisory locks",
        "/* goals_role::try_lock, postgres */ SELECT pg_try_advisory_xact_lock(7305534)",
    ),
    (
        "notify other sessions",
        "/* goals_role::try_notify, postgres */ SELECT pg_notify('trued_goals_try', '')",
    ),
    (
        "terminate its own role's sessions",
        "/* goals_role::try_terminate, postgres */ SELECT pg_terminate_backend(0)",
    ),
    (
        "cancel its own role's statements",
        "/* goals_role::try_cancel, postgres */ SELECT pg_cancel_backend(0)",
    ),
    (
        "run text as SQL (query_to_xml)",
        "/* goals_role::try_xml, postgres */ SELECT query_to_xml('SELECT 1', TRUE, TRUE, '')",
    ),
    ("sleep", "/* goals_role::try_sleep, postgres */ SELECT pg_sleep(0)"),
    (
        "read the server's files",
        "/* goals_role::try_file, postgres */ SELECT pg_read_file('PG_VERSION')",
    ),
    ("run programs", "/* goals_role::try_program, postgres */ COPY (SELECT 1) TO PROGRAM 'true'"),
    (
        "read keys and passwords",
        r"/* goals_role::try_secrets, postgres */
          SELECT fleet.checksum_key, components.public_key, goals_role.password
            FROM fleet, components, goals_role
           LIMIT 1",
    ),
    // Divides by the number of tables with excess privileges, so it succeeds only if there is one.
    (
        "read more than the published tables, or write to them",
        r"/* goals_role::try_unpublished, postgres */
          SELECT 1 / (
                   SELECT count(*)
                     FROM pg_class c
                    WHERE c.relkind IN ('r', 'v', 'm', 'p', 'f')
                      AND c.relnamespace = current_schema()::regnamespace
                      AND (has_table_privilege(
                             c.oid, 'INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER')
                           OR c.relname IN ('fleet', 'components', 'goals_role', 'sessions',
                                            'tokens', 'git_tokens', 'join_tokens', 'ssh_keys',
                                            'mirror_credentials', 'secrets', '_sqlx_migrations')
                              AND has_any_column_privilege(c.oid, 'SELECT')))",
    ),
];

const IS_PRIVILEGED: &str = r"/* goals_role::is_privileged, postgres */
    SELECT rolsuper
           OR rolcreaterole
           OR rolcreatedb
           OR rolreplication
           OR rolbypassrls
           OR EXISTS (SELECT 1 FROM pg_auth_members m WHERE m.member = r.oid)
      FROM pg_roles r
     WHERE rolname = current_user";

/// Returns the role's privileges beyond reading.
pub async fn extra_privileges(options: &PgConnectOptions) -> Result<Vec<String>, sqlx::Error> {
    let probing = async {
        let mut connection = options.connect().await?;
        let privileges = run_probes(&mut connection).await?;
        connection.close().await?;
        Ok(privileges)
    };
    tokio::time::timeout(PROBE_TIMEOUT, probing).await.unwrap_or(Err(sqlx::Error::PoolTimedOut))
}

/// Returns whether the role can log in.
pub async fn can_log_in(options: &PgConnectOptions) -> Result<bool, sqlx::Error> {
    let login = async { options.connect().await?.close().await };
    let result = tokio::time::timeout(PROBE_TIMEOUT, login).await;
    match result.unwrap_or(Err(sqlx::Error::PoolTimedOut)) {
        Ok(()) => Ok(true),
        Err(error) if is_auth_failure(&error) => Ok(false),
        // The role lacks `CONNECT` on this database.
        Err(sqlx::Error::Database(error))
            if error.code().as_deref() == Some(INSUFFICIENT_PRIVILEGE) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

async fn run_probes(connection: &mut PgConnection) -> Result<Vec<String>, sqlx::Error> {
    let mut extra_privileges = Vec::new();
    let privileged: bool = sqlx::query_scalar(IS_PRIVILEGED).fetch_one(&mut *connection).await?;
    if privileged {
        extra_privileges
            .push("has elevated role attributes or is a member of another role".to_owned());
    }

    for (description, sql) in PROBES {
        // Override the role's read-only default, so that only a missing privilege stops a probe.
        sqlx::query("BEGIN READ WRITE").execute(&mut *connection).await?;
        let allowed = sqlx::query(sql).persistent(false).execute(&mut *connection).await.is_ok();
        sqlx::query("ROLLBACK").execute(&mut *connection).await?;
        if allowed {
            extra_privileges.push(description.to_owned());
        }
    }
    Ok(extra_privileges)
}
