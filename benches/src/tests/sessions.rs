//! Tests of session reuse and row decoding for evaluations on PostgreSQL.

use std::path::Path;
use trued_db::testing::postgres;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine};

/// Builds a goal with this query, bypassing the check for forbidden functions.
fn unchecked(query: String) -> Goal {
    let text = "-- summary: X.\n--\nSELECT 'a' AS key;\n";
    let mut goal = Goal::parse(Path::new("x.sql"), text, SqlEngine::Postgres).unwrap();
    goal.query.text = query;
    goal
}

/// Evaluates a single SQL expression as a goal.
async fn eval(source: &GoalEvaluator, value: &str) -> String {
    let goal = unchecked(format!("SELECT CAST({value} AS TEXT) AS key"));
    source.collect(&goal, 1).await.unwrap().0[0].subject.to_string()
}

#[tokio::test]
async fn session_is_reset_reused_and_replaced_when_closed() {
    let Some(scratch) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap().with_session_reuse();
    let process = eval(&source, "pg_backend_pid()").await;
    let memory = "current_setting('work_mem')";
    let before = eval(&source, memory).await;
    eval(&source, "set_config('work_mem', '77MB', FALSE) || CAST(pg_try_advisory_lock(7) AS TEXT)")
        .await;
    assert_eq!(eval(&source, memory).await, before);
    let locks =
        "(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())";
    assert_eq!(eval(&source, locks).await, eval(&source, "0").await);
    assert_eq!(eval(&source, "pg_backend_pid()").await, process);

    let end = r"
        SELECT count(pg_terminate_backend(pid, 5000))
          FROM pg_stat_activity
         WHERE datname = current_database()
           AND application_name = 'trued goal'
           AND state = 'idle'";
    assert_eq!(trued_db::testing::query(scratch.database(), end).scalar::<i64>().await.unwrap(), 1);
    assert_ne!(eval(&source, "pg_backend_pid()").await, process);
    scratch.close().await;
}

#[tokio::test]
async fn evidence_matches_server_json_for_all_types() {
    let Some(scratch) = postgres().await else { return };
    let columns = r#"
        CAST(-2 AS SMALLINT) AS small, -3 AS whole, -9223372036854775807 AS big,
        CAST(NULL AS INT) AS none, NULL AS unknown, 'ä"\' AS "c1",
        CAST('v' AS VARCHAR(9)) AS "Odd ""name", CAST('c' AS CHAR(3)) AS padded, '' AS empty,
        TRUE AS yes, 1.50 AS exact, CAST('NaN' AS FLOAT8) AS nan, DATE '2026-12-26' AS day,
        ARRAY[1, 2] AS list, CAST('ab' AS BYTEA) AS raw, CAST('{"a": [null]}' AS JSONB) AS document,
        ROW(1, 'a') AS pair, CAST(7 AS information_schema.cardinal_number) AS domain,
        CAST(NULL AS DATE) AS never"#;
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let (rows, _) =
        source.collect(&unchecked(format!("SELECT 'a' AS key, {columns}")), 1).await.unwrap();
    let written = unchecked(format!(
        "SELECT 'a' AS key, (SELECT row_to_json(g) FROM (SELECT {columns}) g) AS whole"
    ));
    let (written, _) = source.collect(&written, 1).await.unwrap();
    assert_eq!(rows[0].evidence.len(), 19);
    assert_eq!(rows[0].evidence["small"], -2);
    assert_eq!(Some(&rows[0].evidence), written[0].evidence["whole"].as_object());
    scratch.close().await;
}

#[tokio::test]
async fn oversized_row_is_rejected() {
    let Some(scratch) = postgres().await else { return };
    let source = GoalEvaluator::new(scratch.url()).unwrap();
    let goal = unchecked(
        "SELECT 'a' AS key, repeat('x', 40000) AS text, ARRAY[repeat('y', 40000)] AS list".into(),
    );
    let message = source.collect(&goal, 1).await.unwrap_err().message;
    assert!(message.contains("row 1: its values exceed the limit of 65536 bytes"), "{message}");
    scratch.close().await;
}
