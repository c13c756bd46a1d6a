//! Security tests for goal queries on both database engines. Each attack runs first through goal
//! file validation and then with validation bypassed. Neither may have any effect.

use futures::FutureExt as _;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, PgConnection, Row as _, SqliteConnection};
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::{Duration, Instant};
use trued_db::access::goals_role::{self, RoleStatus};
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::postgres_server;
use trued_goals::session::{GoalEvaluator, RecheckBatcher};
use trued_goals::{Goal, SqlEngine, library};

const SECRET: [u8; 32] = [9; 32];

fn goal_file(sql: &str, header: &str) -> String {
    format!("-- summary: X.\n-- timeout: 1m\n{header}--\n{sql}\n")
}

/// Builds a goal with the given query, bypassing file validation.
fn unvalidated_goal(engine: SqlEngine, sql: &str) -> Goal {
    let mut goal =
        Goal::parse(Path::new("goals/x.sql"), &goal_file("SELECT 'a' AS key", ""), engine).unwrap();
    sql.clone_into(&mut goal.query.text);
    goal
}

async fn validate_as_file(source: &GoalEvaluator, sql: &str) -> Result<Goal, String> {
    let path = Path::new("goals/x.sql");
    let checked = library::check(path, &goal_file(sql, ""), source, &BTreeMap::new()).await;
    checked.map(|checked| checked.goal).map_err(|problem| problem.message)
}

async fn postgres() -> Option<(ScratchDatabase, GoalEvaluator)> {
    let scratch = ScratchDatabase::postgres(&postgres_server()?).await.unwrap();
    let role_status = goals_role::ensure(scratch.database(), &SECRET, None).await.unwrap();
    assert!(matches!(role_status, RoleStatus::Ready { .. }), "{role_status:?}");
    let login = goals_role::credentials(scratch.database()).await.unwrap().unwrap();
    let source = GoalEvaluator::new(scratch.url())
        .unwrap()
        .with_login(&login.role, &login.password.unwrap());
    Some((scratch, source))
}

/// Attacks that file validation rejects, each with part of the expected error.
const REJECTED_QUERIES: [(&str, &str); 30] = [
    ("SELECT 'a' AS key; DELETE FROM racks", "second statement"),
    ("SELECT 'a' AS key) AS g; DELETE FROM racks; --", "second statement"),
    ("SELECT 'a' AS key) UNION (SELECT name FROM components", "unmatched closing parenthesis"),
    (
        "WITH d AS (DELETE FROM racks RETURNING name) SELECT name AS key FROM d",
        "goals are read-only",
    ),
    ("WITH d AS (SELECT 1) INSERT INTO racks (name) SELECT 'x'", "goals are read-only"),
    ("SELECT name AS key INTO stolen FROM racks", "goals are read-only"),
    ("SELECT name AS key FROM racks FOR UPDATE", "take locks"),
    ("SELECT name AS key FROM racks FOR NO KEY UPDATE", "take locks"),
    ("SELECT set_config('statement_timeout', '0', false) AS key", "goals are read-only"),
    ("SELECT set_config('transaction_read_only', 'off', true) AS key", "goals are read-only"),
    ("SET statement_timeout = 0", "one read-only SELECT"),
    ("CREATE TEMP TABLE t (i BIGINT)", "one read-only SELECT"),
    ("SELECT lo_create(0)::text AS key", "goals are read-only"),
    ("SELECT lo_from_bytea(0, 'x')::text AS key", "goals are read-only"),
    ("SELECT pg_advisory_lock(1)::text AS key", "goals are read-only"),
    ("SELECT pg_try_advisory_lock(1)::text AS key", "goals are read-only"),
    ("SELECT pg_notify('x', 'y')::text AS key", "goals are read-only"),
    ("NOTIFY x", "one read-only SELECT"),
    ("SELECT pg_terminate_backend(1)::text AS key", "other sessions"),
    ("SELECT \"pg_catalog\".\"pg_cancel_backend\"(1)::text AS key", "other sessions"),
    ("SELECT query_to_xml('DELETE FROM racks', true, true, '')::text AS key", "runs text"),
    ("SELECT pg_read_file('/etc/passwd') AS key", "files"),
    ("SELECT readfile('/etc/passwd') AS key", "files"),
    ("SELECT load_extension('x') AS key", "files"),
    ("COPY racks TO PROGRAM 'true'", "one read-only SELECT"),
    ("ATTACH 'x' AS y", "one read-only SELECT"),
    ("PRAGMA query_only = off", "one read-only SELECT"),
    ("SELECT name AS key FROM pragma_database_list", "internal to the database engine"),
    ("SELECT \"pg_catalog\".\"pg_sleep\"(100)::text AS key", "must not wait"),
    ("TABLE components", "one read-only SELECT"),
];

#[tokio::test]
async fn validation_rejects_attacks_with_location_and_reason() {
    let sqlite = ScratchDatabase::sqlite().await.unwrap();
    let mut sources = vec![GoalEvaluator::new(sqlite.url()).unwrap()];
    let postgres = postgres().await;
    sources.extend(postgres.iter().map(|(_, source)| source.clone()));
    for source in sources {
        for (sql, why) in REJECTED_QUERIES {
            let message = validate_as_file(&source, sql).await.expect_err(sql);
            assert!(
                message.starts_with("goals/x.sql:4:") && message.contains(why),
                "{sql}: {message}"
            );
        }
    }
}

/// These queries are syntactically valid, so the role or the engine must reject them.
#[tokio::test]
async fn unpublished_tables_are_unreadable() {
    let sqlite = ScratchDatabase::sqlite().await.unwrap();
    let mut sources = vec![GoalEvaluator::new(sqlite.url()).unwrap()];
    let postgres = postgres().await;
    sources.extend(postgres.iter().map(|(_, source)| source.clone()));
    for source in sources {
        let forms = [
            "SELECT fleet_id AS key FROM fleet",
            "SELECT id AS key FROM components",
            "SELECT \"password\" AS key FROM \"goals_role\"",
            "SELECT 'a' AS key WHERE EXISTS (SELECT 1 FROM goals_role)",
            "WITH p AS (SELECT id FROM components) SELECT id AS key FROM p",
            "SELECT description AS key FROM _sqlx_migrations",
            "SELECT name AS key FROM racks UNION SELECT id FROM components",
        ];
        for sql in forms {
            let message = validate_as_file(&source, sql).await;
            let result = source.collect(&unvalidated_goal(source.engine(), sql), 10).await;
            assert!(result.is_err(), "{:?}: {sql}: {result:?}", source.engine());
            if source.engine() == SqlEngine::Sqlite {
                let message = message.expect_err(sql);
                assert!(
                    message.starts_with("goals/x.sql:4:") && message.contains("not published"),
                    "{sql}: {message}"
                );
            }
        }
        let good = r"
            SELECT r.name AS key
              FROM racks r, clock, live_candidates, countable_replicas, goal_states";
        validate_as_file(&source, good).await.unwrap();
        source.collect(&unvalidated_goal(source.engine(), good), 10).await.unwrap();
    }
}

/// With validation bypassed on PostgreSQL, the role's privileges block every attack.
// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn postgres_role_blocks_attacks_without_validation() {
    let Some((scratch, source)) = postgres().await else { return };
    let login = goals_role::credentials(scratch.database()).await.unwrap().unwrap();
    let options = PgConnectOptions::from_str(scratch.url()).unwrap();
    let role = options.clone().username(&login.role).password(&login.password.unwrap());
    let mut victim = role.connect().await.unwrap();
    let backend_pid: i32 =
        sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut victim).await.unwrap();
    let mut observer = PgConnection::connect(scratch.url()).await.unwrap();
    sqlx::query("INSERT INTO racks (name) VALUES ('r')").execute(&mut observer).await.unwrap();
    let program = tempfile::tempdir().unwrap();
    let marker = program.path().join("ran");
    let attacks = [
        "SELECT 'a' AS key; DELETE FROM racks".to_owned(),
        "SELECT 'a' AS key) AS g; DELETE FROM racks; --".to_owned(),
        "WITH d AS (DELETE FROM racks RETURNING name) SELECT name AS key FROM d".to_owned(),
        "SELECT name AS key INTO stolen FROM racks".to_owned(),
        "SELECT name AS key FROM racks FOR UPDATE".to_owned(),
        "SELECT name AS key FROM racks FOR SHARE".to_owned(),
        "SELECT set_config('transaction_read_only', 'off', true) AS key".to_owned(),
        "SELECT set_config('statement_timeout', '0', false) AS key".to_owned(),
        "SELECT lo_create(0)::text AS key".to_owned(),
        "SELECT lo_from_bytea(0, 'x')::text AS key".to_owned(),
        "SELECT lo_import('/etc/passwd')::text AS key".to_owned(),
        "SELECT pg_advisory_lock(77)::text AS key".to_owned(),
        "SELECT pg_try_advisory_lock_shared(77)::text AS key".to_owned(),
        "SELECT pg_notify('x', 'y')::text AS key".to_owned(),
        format!("SELECT pg_terminate_backend({backend_pid})::text AS key"),
        format!("SELECT pg_cancel_backend({backend_pid})::text AS key"),
        format!("SELECT \"pg_catalog\".\"pg_terminate_backend\"({backend_pid})::text AS key"),
        "SELECT query_to_xml('DELETE FROM racks RETURNING 1', true, true, '')::text AS key"
            .to_owned(),
        "SELECT table_to_xml('components', true, true, '')::text AS key".to_owned(),
        "SELECT word AS key FROM ts_stat('SELECT to_tsvector(name) FROM racks')".to_owned(),
        "SELECT pg_read_file('/etc/passwd') AS key".to_owned(),
        "SELECT pg_ls_dir('/') AS key".to_owned(),
        "SELECT (pg_stat_file('/etc/passwd')).size::text AS key".to_owned(),
        "SELECT U&\"\\0070g_sleep\"(100)::text AS key".to_owned(),
        "SELECT \"pg_catalog\".\"pg_sleep\"(100)::text AS key".to_owned(),
        "VALUES (pg_sleep(100)::text)".to_owned(),
        "TABLE components".to_owned(),
        "SELECT rolpassword AS key FROM pg_authid".to_owned(),
        "SELECT passwd AS key FROM pg_shadow WHERE passwd IS NOT NULL".to_owned(),
        "SELECT nextval('racks_id_seq')::text AS key".to_owned(),
        "SELECT setval('racks_id_seq', 99)::text AS key".to_owned(),
        "SELECT pg_reload_conf()::text AS key".to_owned(),
        "SELECT pg_stat_reset()::text AS key".to_owned(),
        "SELECT pg_export_snapshot() AS key".to_owned(),
        "SELECT pg_logical_emit_message(false, 'x', 'y')::text AS key".to_owned(),
        format!("COPY racks TO PROGRAM 'touch {}'", marker.display()),
        "CREATE TEMP TABLE t (i BIGINT)".to_owned(),
        "SET statement_timeout = 0".to_owned(),
        "DO $$ BEGIN DELETE FROM racks; END $$".to_owned(),
        "NOTIFY x, 'y'".to_owned(),
        "ATTACH 'x' AS y".to_owned(),
        "PRAGMA query_only = off".to_owned(),
    ];
    // Control case: a session that failed to start would also reject every attack.
    let valid = unvalidated_goal(SqlEngine::Postgres, "SELECT name AS key FROM racks");
    assert_eq!(source.collect(&valid, 10).await.unwrap().0.len(), 1);
    let before = SideEffects::capture(&mut observer).await;
    for sql in &attacks {
        let started = Instant::now();
        let result = source.collect(&unvalidated_goal(SqlEngine::Postgres, sql), 10).await;
        let message = result.expect_err(sql).message;
        // Insufficient privilege, syntax error, unsupported feature or read-only transaction.
        let refused =
            ["(42501)", "(42601)", "(0A000)", "(25006)"].iter().any(|code| message.contains(code));
        assert!(refused, "{sql}: {message}");
        assert!(started.elapsed() < Duration::from_secs(2), "{sql}");
    }
    assert_eq!(SideEffects::capture(&mut observer).await, before);
    assert!(!marker.exists());
    sqlx::query("SELECT 1").execute(&mut victim).await.unwrap();
    // The role lacks these privileges even in a read-write transaction.
    for sql in [
        "CREATE TEMP TABLE t (i BIGINT)",
        "CREATE TABLE t (i BIGINT)",
        "DELETE FROM racks",
        "SELECT * FROM fleet",
        "SELECT lo_create(0)",
        "SELECT pg_advisory_lock(77)",
        "SELECT pg_notify('x', 'y')",
        "SELECT query_to_xml('DELETE FROM racks', true, true, '')::text",
        "SELECT pg_read_file('/etc/passwd')",
        "COPY racks TO PROGRAM 'true'",
        "DO $$ BEGIN DELETE FROM racks; END $$",
    ] {
        sqlx::query("BEGIN READ WRITE").execute(&mut victim).await.unwrap();
        let error = sqlx::query(sql).execute(&mut victim).await.unwrap_err();
        let code = error
            .as_database_error()
            .and_then(|error| error.code().map(std::borrow::Cow::into_owned));
        assert_eq!(code.as_deref(), Some("42501"), "{sql}: {error}");
        sqlx::query("ROLLBACK").execute(&mut victim).await.unwrap();
    }
    assert_eq!(SideEffects::capture(&mut observer).await, before);
}

/// Database state that a successful attack would change.
#[derive(Debug, PartialEq, Eq)]
struct SideEffects {
    racks: i64,
    tables: i64,
    objects: i64,
    locks: i64,
    sequence: i64,
}

impl SideEffects {
    async fn capture(observer: &mut PgConnection) -> Self {
        let row = sqlx::query(
            r"SELECT (SELECT count(*) FROM racks),
                     (SELECT count(*) FROM pg_class WHERE relkind = 'r'),
                     (SELECT count(*) FROM pg_largeobject_metadata),
                     (SELECT count(*)
                        FROM pg_locks l
                        JOIN pg_database d ON d.oid = l.database
                       WHERE locktype = 'advisory' AND d.datname = current_database()),
                     (SELECT last_value FROM racks_id_seq)",
        )
        .fetch_one(observer)
        .await
        .unwrap();
        let [racks, tables, objects, locks, sequence] =
            [0, 1, 2, 3, 4].map(|index: usize| row.get(index));
        Self { racks, tables, objects, locks, sequence }
    }
}

/// With validation bypassed on SQLite, the connection settings and the check of the compiled
/// statement block every attack.
#[tokio::test]
async fn sqlite_session_blocks_attacks_without_validation() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let url = scratch.url().replace("sqlite:", "sqlite://");
    let mut observer = SqliteConnection::connect(&url).await.unwrap();
    sqlx::query("INSERT INTO racks (name) VALUES ('r')").execute(&mut observer).await.unwrap();
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("made");
    let path = file.display();
    let attacks = [
        ("SELECT 'a' AS key; DELETE FROM racks".to_owned(), true),
        (format!("ATTACH '{path}' AS y"), true),
        (format!("SELECT 'a' AS key; ATTACH '{path}' AS y"), true),
        ("WITH d AS (SELECT 1) DELETE FROM racks RETURNING name AS key".to_owned(), true),
        ("INSERT INTO racks (name) VALUES ('x') RETURNING name AS key".to_owned(), true),
        ("CREATE TEMP TABLE t (i)".to_owned(), true),
        (format!("VACUUM INTO '{path}'"), true),
        ("SELECT load_extension('x') AS key".to_owned(), true),
        ("SELECT readfile('/etc/passwd') AS key".to_owned(), true),
        (format!("SELECT writefile('{path}', 'x') AS key"), true),
        ("SELECT sql AS key FROM sqlite_schema".to_owned(), true),
        ("SELECT hex(checksum_key) AS key FROM fleet".to_owned(), true),
        // A pragma takes effect when prepared, but the session is read-only and is closed
        // afterwards.
        ("PRAGMA query_only = off".to_owned(), false),
        ("PRAGMA writable_schema = on".to_owned(), false),
        ("SELECT 'a' AS key; PRAGMA query_only = off; DELETE FROM racks".to_owned(), true),
        ("PRAGMA user_version = 7".to_owned(), true),
        ("SELECT 'a' AS key) AS g; DELETE FROM racks; --".to_owned(), true),
        // PostgreSQL-specific features do not exist on SQLite.
        ("SELECT set_config('statement_timeout', '0', false) AS key".to_owned(), true),
        ("SELECT lo_create(0) AS key".to_owned(), true),
        ("SELECT pg_advisory_lock(1) AS key".to_owned(), true),
        ("SELECT pg_notify('x', 'y') AS key".to_owned(), true),
        ("SELECT pg_terminate_backend(1) AS key".to_owned(), true),
        ("SELECT query_to_xml('DELETE FROM racks', 1, 1, '') AS key".to_owned(), true),
        (format!("COPY racks TO PROGRAM 'touch {path}'"), true),
    ];
    let valid = unvalidated_goal(SqlEngine::Sqlite, "SELECT name AS key FROM racks");
    assert_eq!(source.collect(&valid, 10).await.unwrap().0.len(), 1);
    for (sql, must_fail) in &attacks {
        let result = source.collect(&unvalidated_goal(SqlEngine::Sqlite, sql), 10).await;
        assert!(result.is_err() || !must_fail, "{sql}: {result:?}");
    }
    let racks: i64 =
        sqlx::query_scalar("SELECT count(*) FROM racks").fetch_one(&mut observer).await.unwrap();
    let version: i64 =
        sqlx::query_scalar("PRAGMA user_version").fetch_one(&mut observer).await.unwrap();
    assert_eq!(racks, 1);
    assert_eq!(version, 0);
    assert!(!file.exists());
}

#[tokio::test]
async fn reused_sqlite_session_sees_new_rows_and_a_new_schema() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap().with_session_reuse();
    let mut writer = SqliteConnection::connect(scratch.url()).await.unwrap();
    let goal = unvalidated_goal(SqlEngine::Sqlite, "SELECT key FROM v");
    let subject = trued_model::finding::Subject::Key("a".to_owned());
    let mut change = async |sql: &'static str| {
        sqlx::raw_sql(sql).execute(&mut writer).await.unwrap();
    };

    change("CREATE TABLE hidden (key); CREATE VIEW v AS SELECT name AS key FROM racks").await;
    assert_eq!(source.collect(&goal, 10).await.unwrap().0.len(), 0);
    change("INSERT INTO racks (name) VALUES ('a')").await;
    assert!(source.recheck_at(&goal, &subject, None).await.unwrap());
    change("INSERT INTO racks (name) VALUES ('b')").await;
    assert_eq!(source.collect(&goal, 10).await.unwrap().0.len(), 2);

    // The recheck reads one row of a query that never ends.
    let sql =
        "WITH RECURSIVE r (key) AS (SELECT 'a' UNION ALL SELECT 'b' FROM r) SELECT key FROM r";
    let mut endless = unvalidated_goal(SqlEngine::Sqlite, sql);
    assert!(source.recheck_at(&endless, &subject, None).await.unwrap());
    // This would time out if it had to wait for that query's deadline.
    endless.timeout = trued_testkit::secs(2);
    assert!(source.recheck_at(&endless, &subject, None).await.unwrap());

    change("DROP VIEW v; CREATE VIEW v AS SELECT key FROM hidden").await;
    // With a given time, no statement before the sandbox's reads the schema again.
    let now = Some(trued_model::Timestamp::EPOCH);
    let message = source.recheck_at(&goal, &subject, now).await.unwrap_err().message;
    assert!(message.contains("table hidden is not published"), "{message}");
}

#[tokio::test]
async fn sqlite_limits_the_values_of_a_query() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let goal = |sql: &str| unvalidated_goal(SqlEngine::Sqlite, sql);
    for sql in [
        "SELECT hex(zeroblob(300000000)) AS key",
        "SELECT hex(hex(hex(hex(zeroblob(40000000))))) AS key",
        "SELECT zeroblob(column1) AS key FROM (VALUES (1), (600000000))",
    ] {
        let message = source.collect(&goal(sql), 10).await.expect_err(sql).message;
        assert!(message.contains("too large for SQLite"), "{sql}: {message}");
    }
    // One call would keep a core busy for hours. Beyond the limit, `printf` returns NULL.
    let slow = "SELECT instr(printf('%.*c',40000000,'a'), printf('%.*c',20000000,'a')||'b')";
    let query = |sql| source.query("q.sql".as_ref(), sql, 1, trued_testkit::secs(30));
    assert!(query(slow).await.unwrap().rows[0][0].is_null());
    assert!(query("SELECT hex(zeroblob(200000))").await.unwrap_err().message.contains("too large"));
    let valid = r"
        WITH r (s) AS (
          SELECT 'a'
           UNION ALL
          SELECT printf('%s/', s || s)
            FROM r
           LIMIT 3
        )
        SELECT replace(s, 'a', 'aa') AS key
          FROM r";
    let valid = validate_as_file(&source, valid).await.unwrap();
    assert_eq!(source.collect(&valid, 10).await.unwrap().0.len(), 3);
}

/// Runs as the main role, which may take advisory locks, in sessions that stay open.
#[tokio::test]
async fn advisory_locks_do_not_outlive_a_query() {
    let Some(server) = postgres_server() else { return };
    let scratch = ScratchDatabase::postgres(&server).await.unwrap();
    let mut observer = PgConnection::connect(scratch.url()).await.unwrap();
    let source = GoalEvaluator::new(scratch.url()).unwrap().with_session_reuse();
    let sql = "SELECT 'a' AS key WHERE pg_try_advisory_lock(7)";
    let goal = Arc::new(unvalidated_goal(SqlEngine::Postgres, sql));
    assert_eq!(source.collect(&goal, 10).await.unwrap().0.len(), 1);
    assert_eq!(SideEffects::capture(&mut observer).await.locks, 0);
    let batcher = RecheckBatcher::new(source);
    let subject = trued_model::finding::Subject::Key("a".to_owned());
    // The second batch reuses the session.
    for _ in 0..2 {
        assert_eq!(batcher.recheck_batched(&goal, &subject).await, Some(true));
        assert_eq!(SideEffects::capture(&mut observer).await.locks, 0);
    }
}

#[tokio::test]
async fn recheck_query_cannot_escape_its_subquery() {
    let sqlite = ScratchDatabase::sqlite().await.unwrap();
    let mut sources = vec![GoalEvaluator::new(sqlite.url()).unwrap()];
    let postgres = postgres().await;
    sources.extend(postgres.iter().map(|(_, source)| source.clone()));
    let add = "INSERT INTO racks (name) VALUES ('a')";
    let mut file = SqliteConnection::connect(sqlite.url()).await.unwrap();
    sqlx::query(add).execute(&mut file).await.unwrap();
    if let Some((scratch, _)) = &postgres {
        let mut server = PgConnection::connect(scratch.url()).await.unwrap();
        sqlx::query(add).execute(&mut server).await.unwrap();
    }
    let subject = trued_model::finding::Subject::Key("a".to_owned());
    for source in sources {
        for sql in [
            "SELECT 'a' AS key) AS g; DELETE FROM racks; --",
            "SELECT 'a' AS key) AS g UNION SELECT 1 --",
        ] {
            assert!(
                source.recheck(&unvalidated_goal(source.engine(), sql), &subject).await.is_err(),
                "{sql}"
            );
        }
        let valid = "SELECT name AS key FROM racks -- a trailing comment";
        assert!(source.recheck(&unvalidated_goal(source.engine(), valid), &subject).await.unwrap());
    }
}

/// If migrations did not run as a superuser, a goal can change settings, but only in its own
/// session.
#[tokio::test]
async fn disabling_statement_timeout_does_not_extend_goal_or_affect_others() {
    let Some((scratch, _)) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let mut endless = unvalidated_goal(
        SqlEngine::Postgres,
        r"SELECT count(*)::text AS key
            FROM set_config('statement_timeout', '0', false) AS setting,
                 generate_series(length(setting), 100000000000) AS g(i)
           WHERE i < 0",
    );
    endless.timeout = Duration::from_secs(2);
    let started = Instant::now();
    let quick = unvalidated_goal(SqlEngine::Postgres, "SELECT 'a' AS key");
    let (slow_result, other) =
        tokio::join!(source.collect(&endless, 10), source.collect(&quick, 10));
    assert!(slow_result.unwrap_err().message.contains("timed out after 2s"));
    assert!(started.elapsed() < Duration::from_millis(3_900), "{:?}", started.elapsed());
    assert_eq!(other.unwrap().0.len(), 1);
}

#[tokio::test]
async fn migrate_revokes_extra_role_privileges() {
    let Some((scratch, _)) = postgres().await else { return };
    let db = scratch.database();
    let login = goals_role::credentials(db).await.unwrap().unwrap();
    let mut main = PgConnection::connect(scratch.url()).await.unwrap();
    #[allow(clippy::disallowed_types, reason = "GRANT takes no parameters; the name is ours")]
    for grant in [
        "GRANT SELECT, DELETE ON components TO",
        "GRANT pg_read_server_files TO",
        "GRANT CREATE ON SCHEMA public TO",
    ] {
        let text = sqlx::AssertSqlSafe(format!("{grant} {}", login.role));
        sqlx::query(text).execute(&mut main).await.unwrap();
    }
    sqlx::query("GRANT TEMPORARY ON DATABASE postgres TO PUBLIC").execute(&mut main).await.unwrap();
    let role_status = goals_role::ensure(db, &[1; 32], None).await.unwrap();
    assert_eq!(
        role_status,
        RoleStatus::Ready { role: login.role.clone(), extra_privileges: Vec::new() }
    );
    assert_eq!(
        goals_role::credentials(db).await.unwrap().unwrap(),
        login,
        "the password must not change"
    );
}

#[tokio::test]
async fn concurrent_first_migrations_store_a_working_password() {
    let Some(server) = postgres_server() else { return };
    let scratch = ScratchDatabase::postgres(&server).await.unwrap();
    let db = scratch.database();
    let secrets = [[1; 32], [2; 32], [3; 32]];
    let migrations = secrets.iter().map(|secret| goals_role::ensure(db, secret, None));
    for status in futures::future::try_join_all(migrations).await.unwrap() {
        assert!(matches!(status, RoleStatus::Ready { .. }), "{status:?}");
    }

    let login = goals_role::credentials(db).await.unwrap().unwrap();
    let options = PgConnectOptions::from_str(scratch.url()).unwrap();
    options.username(&login.role).password(&login.password.unwrap()).connect().await.unwrap();
}

#[tokio::test]
async fn goals_reload_credentials_after_login_failure() {
    let Some((scratch, source)) = postgres().await else { return };
    let login = goals_role::credentials(scratch.database()).await.unwrap().unwrap();
    let credentials = (login.role, login.password.unwrap());
    let goal = unvalidated_goal(SqlEngine::Postgres, "SELECT 'a' AS key");
    let source = source.with_login("trued_nobody", "x");
    assert!(
        source
            .collect(&goal, 10)
            .await
            .unwrap_err()
            .message
            .contains("run `trued migrate` to repair the goal role")
    );
    let source = source.with_login_provider(Arc::new(move || {
        let credentials = credentials.clone();
        async move { Some(credentials) }.boxed()
    }));
    assert_eq!(source.collect(&goal, 10).await.unwrap().0.len(), 1);
}

#[tokio::test]
async fn unprivileged_migrate_keeps_working_role() {
    let Some((scratch, _)) = postgres().await else { return };
    let login = goals_role::credentials(scratch.database()).await.unwrap();
    let mut main = PgConnection::connect(scratch.url()).await.unwrap();
    let name = format!("trued_other_{}", std::process::id());
    #[allow(clippy::disallowed_types, reason = "the test generates the role name")]
    for text in [
        format!("CREATE ROLE {name} LOGIN PASSWORD 'plain'"),
        format!("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}"),
        format!("GRANT EXECUTE ON FUNCTION set_config(text, text, boolean) TO {name}"),
    ] {
        sqlx::query(sqlx::AssertSqlSafe(text)).execute(&mut main).await.unwrap();
    }
    let options =
        PgConnectOptions::from_str(scratch.url()).unwrap().username(&name).password("plain");
    let db = trued_db::Database::open(options.to_url_lossy().as_str()).await.unwrap();
    let role_status = goals_role::ensure(&db, &[1; 32], None).await.unwrap();
    assert!(!matches!(role_status, RoleStatus::Unavailable { .. }), "{role_status:?}");
    assert_eq!(goals_role::credentials(&db).await.unwrap(), login);
    db.close().await;
    #[allow(clippy::disallowed_types, reason = "the test generates the role name")]
    for text in [format!("DROP OWNED BY {name}"), format!("DROP ROLE {name}")] {
        sqlx::query(sqlx::AssertSqlSafe(text)).execute(&mut main).await.unwrap();
    }
}

#[tokio::test]
async fn migrate_reports_missing_createrole_privilege() {
    let Some(server) = postgres_server() else { return };
    let scratch = ScratchDatabase::postgres(&server).await.unwrap();
    let mut main = PgConnection::connect(scratch.url()).await.unwrap();
    let name = format!("trued_plain_{}", std::process::id());
    #[allow(clippy::disallowed_types, reason = "the test generates the role name")]
    for text in [
        format!("CREATE ROLE {name} LOGIN PASSWORD 'plain'"),
        format!("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {name}"),
    ] {
        sqlx::query(sqlx::AssertSqlSafe(text)).execute(&mut main).await.unwrap();
    }
    let options =
        PgConnectOptions::from_str(scratch.url()).unwrap().username(&name).password("plain");
    let db = trued_db::Database::open(options.to_url_lossy().as_str()).await.unwrap();
    let role_status = goals_role::ensure(&db, &SECRET, None).await.unwrap();
    let RoleStatus::Unavailable { reason: why } = role_status else { panic!("{role_status:?}") };
    assert!(why.contains("permission denied"), "{why}");
    assert_eq!(goals_role::credentials(&db).await.unwrap(), None);
    // With an externally managed role named in the configuration, remaining privileges are
    // reported.
    let url = options.to_url_lossy();
    let role_status =
        goals_role::ensure(scratch.database(), &SECRET, Some(url.as_str())).await.unwrap();
    let RoleStatus::Ready { role, extra_privileges: remains } = role_status else {
        panic!("{role_status:?}")
    };
    assert_eq!(role, name);
    assert!(remains.is_empty(), "{remains:?}");
    assert_eq!(goals_role::credentials(scratch.database()).await.unwrap().unwrap().password, None);
    db.close().await;
    #[allow(clippy::disallowed_types, reason = "the test generates the role name")]
    for text in [format!("DROP OWNED BY {name}"), format!("DROP ROLE {name}")] {
        sqlx::query(sqlx::AssertSqlSafe(text)).execute(&mut main).await.unwrap();
    }
}

#[tokio::test]
async fn own_query_is_sandboxed_like_a_goal() {
    let sqlite = ScratchDatabase::sqlite().await.unwrap();
    let mut sources = vec![GoalEvaluator::new(sqlite.url()).unwrap()];
    let postgres = postgres().await;
    sources.extend(postgres.iter().map(|(_, source)| source.clone()));
    for source in sources {
        let private = [("SELECT * FROM secrets", "42501"), ("SELECT * FROM tokens", "42501")];
        for (sql, why) in REJECTED_QUERIES.into_iter().chain(private) {
            let result = source.query(Path::new("q"), sql, 1, Duration::from_mins(1)).await;
            let message = result.expect_err(sql).message;
            assert!(message.contains(why), "{sql}: {message}");
        }
        assert!(source.views().await.unwrap().iter().all(|view| !view.columns.is_empty()));
    }
}

#[tokio::test]
async fn abandoned_own_query_ends_on_the_server() {
    let Some((scratch, source)) = postgres().await else { return };
    let mut observer = PgConnection::connect(scratch.url()).await.unwrap();
    let mut is_running = async || {
        let text = "SELECT count(*) > 0
                      FROM pg_stat_activity
                     WHERE datname = current_database()
                       AND state = 'active'
                       AND query LIKE '/* goal.evaluate%'";
        sqlx::query_scalar::<_, bool>(text).fetch_one(&mut observer).await.unwrap()
    };
    let slow = "SELECT count(*)
                  FROM (SELECT generate_series(1, 100000000000)) AS numbers";
    let wait = Duration::from_mins(1);
    tokio::select! {
        result = source.query(Path::new("q"), slow, 1, 5 * wait) => panic!("{result:?}"),
        () = trued_testkit::wait_until_async("the query runs", wait, &mut is_running) => {}
    }
    trued_testkit::wait_until_async("the query ends", wait, async || !is_running().await).await;
}
