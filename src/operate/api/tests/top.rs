//! Tests the traffic report on both database engines.

use super::ApiFixture;
use super::dry_runs::fixtures;
use axum::http::StatusCode;
use serde_json::Value;
use std::time::Duration;
use trued_admin::monitoring::trends;
use trued_api_types::Period;
use trued_api_types::TrafficReport;

/// Stores one row of traffic. The measures are requests, CPU time, bytes and wait.
async fn record(fixture: &ApiFixture, age: i64, fileserver: i64, key: &str, measures: [i64; 4]) {
    let db = &fixture.api.admin.db;
    let minute = (db.now().await.unwrap().as_millis() / 60_000 - age) * 60_000;
    let (dimension, name) = key.split_once(' ').unwrap();
    let [requests, cpu_ms, bytes, wait_ms] = measures;
    trued_db::testing::query(
        db,
        r"
        INSERT INTO traffic
               (minute, fileserver_id, dimension, name, bucket, requests, cpu_ms, bytes,
                wait_ms, cache_hits, queued, shed)
        VALUES ($1, $2, $3, $4, 1, $5, $6, $7, $8, 3, 2, 1)",
    )
    .bind(minute)
    .bind(fileserver)
    .bind(dimension)
    .bind(name)
    .bind(requests)
    .bind(cpu_ms)
    .bind(bytes)
    .bind(wait_ms)
    .execute()
    .await
    .unwrap();
}

async fn get(fixture: &ApiFixture, query: &str) -> (StatusCode, Value) {
    fixture.send("GET", &format!("/api/v1/top?{query}"), None).await
}

async fn report(fixture: &ApiFixture, query: &str) -> TrafficReport {
    serde_json::from_value(get(fixture, query).await.1).unwrap()
}

/// Checks the series and pages for the traffic that the test below records.
async fn assert_trends_and_pages(fixture: &ApiFixture) {
    let admin = &fixture.api.admin;
    let minute = admin.db.now().await.unwrap().floor(Duration::from_mins(1));
    record(fixture, 90, 1, "operation clone", [1_000, 0, 0, 0]).await;
    let evaluations: [(u64, i64, i64, i64); 3] = [(7_200, 1, 1, 0), (58, 5, 4, 0), (57, 3, 0, 2)];
    for (age, findings, opened, closed) in evaluations {
        trued_db::testing::query(
            &admin.db,
            r"
            INSERT INTO evaluations
                   (goal, started_at, duration_ms, findings, opened, closed, changed)
            VALUES ('a', $1, 1, $2, $3, $4, 0)",
        )
        .bind(minute - Duration::from_secs(age))
        .bind(findings)
        .bind(opened)
        .bind(closed)
        .execute()
        .await
        .unwrap();
    }
    let found = trends::read(admin, Period::Hour).await.unwrap();
    let served = trends::fleet_traffic(admin, &found).await.unwrap();
    let requests: Vec<_> = served.points.iter().map(|minute| minute.value.requests).collect();
    assert_eq!(requests.len(), 11, "{requests:?}");
    assert_eq!(requests.iter().sum::<i64>(), 15, "{requests:?}");
    for (path, text) in [
        // The overview shows only what routers counted.
        ("/?period=day", ">0 requests in 2 h"),
        ("/traffic", ">15 requests in 10 min"),
        ("/traffic?period=day", ">1,015 requests in 2 h"),
        ("/traffic?sort=bytes", "10.0.0.1"),
        ("/fileservers/fs-2", ">5 requests in 10 min"),
        ("/fileservers/fs-1?period=day", ">1,010 requests in "),
    ] {
        let (_, page) = fixture.send("GET", path, None).await;
        assert!(page.as_str().unwrap().contains(text), "{page}");
    }
}

#[tokio::test]
async fn ranks_recent_traffic_and_names_repositories() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        let plan = fixture.add_repository("team/site", 3).await;
        assert_eq!(report(&fixture, "limit=5").await.total.requests, 0);
        for (age, fileserver, key, measures) in [
            (0, 1, format!("repository {}", plan.id).as_str(), [1, 9, 1, 0]),
            (0, 1, "repository 999", [1, 1, 1, 0]),
            (0, 1, "user ci", [1, 30, 1, 2]),
            (1, 2, "user ci", [1, 30, 1, 2]),
            (0, 1, "user ann", [9, 50, 1, 1]),
            (0, 1, "user 999", [3, 1, 7, 5]),
            (30, 1, "user earlier", [1, 99, 1, 0]),
            (0, 1, "address 10.0.0.1", [1, 1, 1, 0]),
            (0, 1, "operation clone", [10, 100, 20, 8]),
            (1, 2, "operation list", [5, 40, 2, 4]),
        ] {
            record(&fixture, age, fileserver, key, measures).await;
        }
        for (query, expected, cpu_ms) in [
            ("sort=cpu", "team/site @999 ci ann 999 10.0.0.1", 140),
            ("limit=1", "team/site ci 10.0.0.1", 140),
            ("by=user&sort=requests", "ann 999 ci", 140),
            ("by=user&sort=bytes", "999 ci ann", 140),
            ("by=user&sort=wait&limit=1", "999", 140),
            ("by=user&window_ms=3600000", "earlier ci ann 999", 140),
            ("by=user&fileserver=fs-1", "ann ci 999", 100),
            ("by=operation", "clone list", 140),
        ] {
            let found = report(&fixture, query).await;
            let names: Vec<_> = found.top.iter().map(|entry| entry.name.as_str()).collect();
            assert_eq!(names.join(" ").as_str(), expected, "{query}");
            assert_eq!(found.total.cpu_ms.0, cpu_ms, "{query}");
        }
        let expected = serde_json::json!({
            "requests": 15, "cpu_ms": 140, "bytes": 22, "wait_ms": 12,
            "cache_hits": 6, "queued": 4, "shed": 2, "failed": 0, "duration_ms": 0,
        });
        assert_eq!(get(&fixture, "by=user").await.1["total"], expected);
        assert_trends_and_pages(&fixture).await;
        for (query, status) in [
            ("window_ms=0", StatusCode::BAD_REQUEST),
            ("window_ms=86400001", StatusCode::BAD_REQUEST),
            ("by=rack", StatusCode::BAD_REQUEST),
            ("fileserver=fs-9", StatusCode::NOT_FOUND),
        ] {
            assert_eq!(get(&fixture, query).await.0, status, "{query}");
        }
        fixture.scratch.close().await;
    }
}
