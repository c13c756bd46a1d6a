//! Tests operators' own queries and the list of views, on both database engines.

use super::ApiFixture;
use super::dry_runs::fixtures;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use trued_goals::SqlEngine;
use trued_model::published::PUBLISHED;

const ENDLESS: &str =
    "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers)";

async fn run(fixture: &ApiFixture, request: Value) -> Value {
    let (status, reply) = fixture.send("POST", "/api/v1/sql", Some(request)).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
    reply
}

/// Returns an expression for a blob of `length` spaces.
fn blob(fixture: &ApiFixture, length: usize) -> String {
    match fixture.api.admin.source.engine() {
        SqlEngine::Sqlite => format!("CAST(printf('%{length}s', '') AS BLOB)"),
        SqlEngine::Postgres => format!("CAST(repeat(' ', {length}) AS BYTEA)"),
    }
}

#[tokio::test]
async fn query_returns_any_columns_and_binds_parameters() {
    for fixture in fixtures().await {
        let query = format!(
            "-- Just a comment.
             SELECT 1 AS a, NULL AS a, 1.5 AS key, sum(9007199254740993) AS b, 'é' AS c,
                    {} AS d, :now > 0 AS e",
            blob(&fixture, 2000)
        );
        let is_sqlite = fixture.api.admin.source.engine() == SqlEngine::Sqlite;
        let truth = if is_sqlite { json!(1) } else { json!(true) };
        let hex = format!("\\x{}", "20".repeat(2000));
        let expected = json!({
            "columns": ["a", "a", "key", "b", "c", "d", "e"],
            "rows": [[1, null, 1.5, 9_007_199_254_740_993_i64, "é", hex, truth]],
            "truncated": false,
        });
        assert_eq!(run(&fixture, json!({ "query": query })).await, expected);

        let query = "-- kind: placement\n-- param: size = 2KiB\nSELECT :size, :goal;";
        for (path, name) in [("goals/small.sql", "small"), ("a */ é *.sql", "query")] {
            let reply = run(&fixture, json!({ "query": query, "path": path })).await;
            assert_eq!(reply["rows"], json!([[2048, name]]));
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_listed_view_has_the_listed_columns() {
    for fixture in fixtures().await {
        let (_, list) = fixture.send("GET", "/api/v1/sql", None).await;
        let views = list["views"].as_array().unwrap();
        assert_eq!(views.len(), PUBLISHED.len());
        for view in views {
            let query = format!("SELECT * FROM {} LIMIT 0", view["name"]);
            let expected = json!({ "columns": view["columns"], "rows": [], "truncated": false });
            assert_eq!(run(&fixture, json!({ "query": query })).await, expected, "{query}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn query_is_bounded_in_rows_bytes_and_time() {
    for fixture in fixtures().await {
        for (select, limit, rows, truncated) in [
            ("n FROM numbers LIMIT 3", 3, 3, false),
            ("n FROM numbers", 3, 3, true),
            ("n FROM numbers", usize::MAX, 10_000, true),
            (&format!("'{}' FROM numbers", "x".repeat(60_000)), 1000, 279, true),
        ] {
            let query = format!("{ENDLESS} SELECT {select}");
            let source = &fixture.api.admin.source;
            let result = source.query(Path::new("q"), &query, limit, Duration::from_mins(1)).await;
            let result = result.unwrap();
            assert_eq!((result.rows.len(), result.truncated), (rows, truncated));
        }

        let query = format!("-- timeout: 1h\n{ENDLESS} SELECT count(*) FROM numbers");
        let slow =
            fixture.api.admin.source.query(Path::new("q"), &query, 1, Duration::from_secs(1));
        let message = slow.await.unwrap_err().message;
        assert_eq!(message, "q:2:1: timed out after 1s (57014); narrow the WHERE clause");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn invalid_query_is_rejected_with_position_and_hint() {
    for fixture in fixtures().await {
        for (query, position, hint) in [
            ("SELECT :now,\n  nmae FROM racks", "2:3", "did you mean \"name\"?"),
            ("SELECT * FROM placments", "1:15", "did you mean \"placements\"?"),
            ("SELECT :size", "1:8", "-- param: size"),
            ("DELETE FROM racks", "1:1", "read-only"),
            ("SELECT 1; SELECT 2", "1:11", "second statement"),
            ("", "1:1", "there is no query"),
            (&format!("SELECT {}", blob(&fixture, 100_000)), "1:1", "(54000)"),
        ] {
            let request = json!({ "query": query });
            let (status, reply) = fixture.send("POST", "/api/v1/sql", Some(request)).await;
            assert!(status.is_client_error(), "{query}: {reply}");
            let message = reply["message"].as_str().unwrap();
            assert!(message.starts_with(&format!("query:{position}: ")), "{message}");
            assert!(message.contains(hint), "{message}");
        }
        fixture.scratch.close().await;
    }
}
