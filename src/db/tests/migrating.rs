//! Tests of migrations on a PostgreSQL server that is in use.

use super::{execute, query_i64, postgres};
use crate::{Database, Pools, SchemaState};
use std::time::Duration;

/// Reverts a migration that creates a table and an index on another table.
async fn revert_migration(db: &Database) {
    execute(db, "DROP INDEX IF EXISTS findings_held_by_goal").await;
    execute(db, "DROP TABLE goal_settings").await;
    execute(db, "DELETE FROM _sqlx_migrations WHERE version = 5").await;
    assert_eq!(db.schema().await.expect("state"), SchemaState::Behind(1));
}

#[tokio::test]
async fn superuser_migration_assigns_objects_to_fleet_role() {
    const WRONG_OWNER: &str = "SELECT count(*) FROM pg_class c JOIN pg_class f ON f.oid = to_regclass('fleet') \
                           WHERE c.relnamespace = f.relnamespace AND c.relkind IN ('r', 'v') \
                             AND c.relowner <> f.relowner";
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    // Roles are server-wide and tests run concurrently, so name the role after the database.
    execute(
        db,
        "DO $$ DECLARE called text := current_database() || '_owner'; BEGIN \
           EXECUTE format('CREATE ROLE %I', called); \
           EXECUTE format('ALTER TABLE fleet OWNER TO %I', called); END $$",
    )
    .await;
    assert!(query_i64(db, WRONG_OWNER).await > 0);
    assert_eq!(db.migrate().await.expect("migrated"), 0);
    assert_eq!(query_i64(db, WRONG_OWNER).await, 0, "existing objects are reassigned");
    revert_migration(db).await;
    assert_eq!(db.migrate().await.expect("migrated"), 1);
    assert_eq!(query_i64(db, WRONG_OWNER).await, 0);
    execute(
        db,
        "DO $$ DECLARE called text := current_database() || '_owner'; BEGIN \
           EXECUTE format('DROP OWNED BY %I CASCADE', called); \
           EXECUTE format('DROP ROLE %I', called); END $$",
    )
    .await;
    scratch.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_migration_does_not_block_writers() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    revert_migration(db).await;
    let Pools::Postgres(server) = db.pools() else { panic!("expected PostgreSQL") };
    let mut holder = server.pool().begin().await.expect("a transaction");
    sqlx::query("LOCK TABLE findings IN ROW EXCLUSIVE MODE").execute(&mut *holder).await.expect("locked");
    let others = async {
        let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = to_regclass('findings')";
        while query_i64(db, waits).await == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let lock = execute(db, "UPDATE findings SET priority = priority WHERE FALSE");
        tokio::time::timeout(Duration::from_secs(20), lock).await.expect("the writer is not blocked");
        holder.commit().await.expect("committed");
    };
    let (migrated, ()) = tokio::join!(db.migrate(), others);
    assert_eq!(migrated.expect("migrated"), 1);
    scratch.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_index_is_rebuilt_without_blocking_pushes() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    execute(db, "DELETE FROM _sqlx_migrations WHERE version = 28").await;
    let broken =
        "UPDATE pg_index SET indisvalid = FALSE WHERE indexrelid = to_regclass('repositories_by_name')";
    execute(db, broken).await;
    let Pools::Postgres(server) = db.pools() else { panic!("expected PostgreSQL") };
    let mut push = server.pool().begin().await.expect("a transaction");
    sqlx::query("LOCK TABLE repositories IN ROW EXCLUSIVE MODE").execute(&mut *push).await.expect("locked");
    let others = async {
        let waits = "SELECT count(*) FROM pg_stat_activity \
                      WHERE datname = current_database() AND wait_event_type = 'Lock'";
        let waiting = async {
            while query_i64(db, waits).await == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), waiting).await.expect("the migration waits for the push");
        // Fails immediately if a writer would be blocked.
        let lock = "DO $$ BEGIN LOCK TABLE repositories IN ROW EXCLUSIVE MODE NOWAIT; END $$";
        execute(db, lock).await;
        push.commit().await.expect("committed");
    };
    let (migrated, ()) = tokio::join!(db.migrate(), others);
    assert_eq!(migrated.expect("migrated"), 1);
    assert_eq!(db.schema().await.expect("state"), SchemaState::Current);
    let valid = "SELECT count(*) FROM pg_index \
                  WHERE indexrelid = to_regclass('repositories_by_name') AND indisvalid";
    assert_eq!(query_i64(db, valid).await, 1);
    scratch.close().await;
}
