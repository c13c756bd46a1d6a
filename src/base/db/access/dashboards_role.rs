//! The PostgreSQL role for dashboards. `trued migrate` creates and updates it, like the goals role.
//!
//! The role can read the published views, which run with their owner's privileges, but not the
//! underlying tables. It has no password until an operator sets one. A statement timeout and a
//! connection limit protect the database from expensive panels.

use trued_model::published::DASHBOARDS;

use crate::goals_role::{RoleStatus, error_message, execute_statements};
use crate::{Database, Pools, Result};

/// Generates the setup statements on the server, so that identifiers are quoted correctly. The
/// first column marks statements that must succeed.
const STATEMENTS: &str = r"/* dashboards_role::statements, postgres */
    WITH me AS (
      SELECT 'trued_dashboards_' || oid AS role,
             datname::text AS base,
             current_schema()::text AS place
        FROM pg_database
       WHERE datname = current_database()
    ),
    published AS (SELECT unnest(CAST($1 AS TEXT[])) AS relname)
    SELECT must, statement
      FROM (SELECT 1, TRUE, format('CREATE ROLE %I LOGIN CONNECTION LIMIT 20', role)
              FROM me
             WHERE NOT EXISTS (SELECT 1 FROM pg_roles WHERE rolname = role)
             UNION ALL
            SELECT 2, FALSE, format('ALTER ROLE %I SET default_transaction_read_only = on', role)
              FROM me
             UNION ALL
            SELECT 2, FALSE, format('ALTER ROLE %I SET statement_timeout = %L', role, '30s')
              FROM me
             UNION ALL
            SELECT 3, FALSE, format('GRANT CONNECT ON DATABASE %I TO %I', base, role)
              FROM me
             UNION ALL
            SELECT 3, FALSE, format('GRANT USAGE ON SCHEMA %I TO %I', place, role)
              FROM me
             UNION ALL
            SELECT 4, TRUE, format('REVOKE ALL ON ALL TABLES IN SCHEMA %I FROM %I', place, role)
              FROM me
             UNION ALL
            SELECT 4, TRUE,
                   format('REVOKE ALL ON ALL SEQUENCES IN SCHEMA %I FROM %I', place, role)
              FROM me
             UNION ALL
            SELECT 5, TRUE, format('GRANT SELECT ON %I.%I TO %I', place, relname, role)
              FROM me, published) AS s (step, must, statement)
     ORDER BY step, statement";

/// Creates the role or resets its privileges. Leaves its password unchanged.
pub async fn ensure(db: &Database) -> Result<RoleStatus> {
    let Pools::Postgres(server) = db.pools() else { return Ok(RoleStatus::Unsupported) };
    let pool = server.pool();
    Ok(match grant_privileges(&pool).await {
        Ok(role) => RoleStatus::Ready { role, extra_privileges: Vec::new() },
        Err(error) => RoleStatus::Unavailable { reason: error_message(&error) },
    })
}

/// Applies the privileges in one transaction and returns the role name.
async fn grant_privileges(pool: &sqlx::PgPool) -> std::result::Result<String, sqlx::Error> {
    let mut tx = pool.begin().await?;
    // Serializes concurrent callers.
    sqlx::query("/* dashboards_role::lock, postgres */ LOCK TABLE goals_role IN EXCLUSIVE MODE")
        .execute(&mut *tx)
        .await?;

    let views: Vec<String> = DASHBOARDS.iter().map(|name| (*name).to_owned()).collect();
    let statements: Vec<(bool, String)> =
        sqlx::query_as(STATEMENTS).bind(views).fetch_all(&mut *tx).await?;
    execute_statements(&mut tx, statements).await?;

    let role = sqlx::query_scalar(
        r"/* dashboards_role::name, postgres */
          SELECT 'trued_dashboards_' || oid
            FROM pg_database
           WHERE datname = current_database()",
    )
    .fetch_one(&mut *tx)
    .await?;
    tx.commit().await?;
    Ok(role)
}
