//! Tests bulk backlog actions and stall detection through the API.

use super::{ApiFixture, fixture, public_key};
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;
use trued_admin::reconciliation::backlog::database_filter;
use trued_api_types::BacklogQuery;
use trued_db::topology::{drains, fileservers};
use trued_model::fleet::{Health, Intent};
use trued_model::{ByteSize, Millis, Timestamp};

#[tokio::test]
async fn bulk_actions_apply_to_snapshot_ids() {
    let fixture = fixture().await;
    let synthetic =
        trued_db::testing::backlog::SyntheticBacklog { fileservers: 9, open: 40, due: 3 };
    synthetic.fill(&fixture.api.admin.db).await.unwrap();
    let (_, page) = fixture
        .send("GET", "/api/v1/backlog/ids?goal=copies-suffice&state=waiting&after=10", None)
        .await;
    let ids = page["ids"].as_array().unwrap().clone();
    assert_eq!(ids.len(), 30);
    assert_eq!(ids[0], json!(11));
    assert!(page["next"].is_null());
    let payload = |more: Value| {
        let mut payload =
            json!({ "ids": ids, "reason": "the rack is back", "filter": "goal=copies-suffice" });
        payload.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Some(payload)
    };
    for (verb, more) in [
        ("retry", json!({})),
        ("bump", json!({ "priority": 7 })),
        ("cancel", json!({ "wait_ms": 60_000 })),
    ] {
        let (status, moved) =
            fixture.send("POST", &format!("/api/v1/backlog/{verb}"), payload(more)).await;
        assert_eq!(status, StatusCode::OK, "{verb}: {moved}");
        assert_eq!(moved["moved"].as_i64(), Some(30), "{verb}: {moved}");
    }
    let (_, details) = fixture.send("GET", "/api/v1/backlog/11", None).await;
    assert_eq!(details["open"]["priority"], 7);
    let waits = details["open"]["wait_reason"].as_str().unwrap();
    assert!(waits.starts_with("cancelled by local until a retry or 20"), "{waits}");
    assert!(waits.ends_with(" UTC: the rack is back"), "{waits}");
    assert_eq!(details["evidence"]["countable"], 2);
    assert_eq!(fixture.send("GET", "/api/v1/backlog/999", None).await.0, StatusCode::NOT_FOUND);
    assert_eq!(
        fixture.send("POST", "/api/v1/backlog/bump", payload(json!({ "priority": 1_000 }))).await.0,
        StatusCode::BAD_REQUEST
    );
    let (_, list) = fixture.send("GET", "/api/v1/attempts", None).await;
    assert_eq!(list["attempts"], json!([]));
}

// In another system, 351,424 ready jobs made no progress for a week.
#[tokio::test]
async fn stalled_backlog_names_bottleneck() {
    for fixture in super::dry_runs::fixtures().await {
        assert_reports_stall(&fixture).await;
        fixture.scratch.close().await;
    }
}

async fn assert_reports_stall(fixture: &ApiFixture) {
    let synthetic =
        trued_db::testing::backlog::SyntheticBacklog { fileservers: 9, open: 40, due: 30 };
    synthetic.fill(&fixture.api.admin.db).await.unwrap();
    let db = &fixture.api.admin.db;
    trued_db::reconcile::findings::promote_due(db, 100).await.unwrap();
    let register = r"INSERT INTO goal_states (goal, state)
                     VALUES ('copies-suffice', 'unmet')";
    trued_db::testing::query(db, register).execute().await.unwrap();
    let stall_message = async || {
        let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
        let details = status["health"]["details"].as_array().unwrap().clone();
        details
            .into_iter()
            .find(|item| item["code"] == "BACKLOG_STALLED")
            .map(|item| item["message"].to_string())
    };
    assert_eq!(stall_message().await, None, "the findings only just became ready");
    fixture.scratch.age_ready(Duration::from_mins(11)).await.unwrap();
    let head =
        trued_db::testing::class_head(db, trued_model::finding::PriorityClass::from_sql(2), 9, 0)
            .await
            .unwrap();
    let repair = "re-replicate".into();
    let limit =
        trued_model::finding::Deferral::RepairAtLimit { repair, limit: 400, per_minute: false };
    trued_db::reconcile::findings::defer(
        db,
        &[trued_db::reconcile::findings::DeferredFinding {
            id: head[0].id,
            deferral: limit,
            until: None,
        }],
    )
    .await
    .unwrap();
    let message = stall_message().await.unwrap();
    assert!(
        message.contains("no progress on 30 findings ready for re-replicate in 11 minutes"),
        "{message}"
    );
    assert!(message.contains("repair re-replicate is at its limit of 400 attempts"), "{message}");

    let by_rule = r#"
        UPDATE findings
           SET deferral = '{"why": "no_destination", "causes": [["excluded by goal pair", 3]]}'"#;
    trued_db::testing::query(db, by_rule).execute().await.unwrap();
    assert_eq!(stall_message().await, None, "what a rule prevents is policy");
}

// In another system, "retry all" followed by "clear" deleted failures that had just arrived.
#[tokio::test]
async fn bulk_retry_ignores_later_failures() {
    let fixture = fixture().await;
    fixture.scratch.add_failed_findings(1, 10_000).await.unwrap();
    let (_, snapshot) = fixture.send("GET", "/api/v1/backlog/ids?goal=copies-suffice", None).await;
    fixture.scratch.add_failed_findings(10_001, 10_050).await.unwrap();
    let payload = json!({
        "ids": snapshot["ids"],
        "reason": "the rack is back",
        "filter": "goal=copies-suffice",
    });
    let started = std::time::Instant::now();
    let (status, moved) = fixture.send("POST", "/api/v1/backlog/retry", Some(payload)).await;
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(10), "10,000 findings were retried in {elapsed:?}");
    assert_eq!(status, StatusCode::OK);
    assert_eq!(moved["moved"], json!(10_000));
    let mut listed = 0;
    let mut failed = 0;
    let mut after = String::new();
    loop {
        let path = format!("/api/v1/backlog?limit=2000&after={after}");
        let (_, page) = fixture.send("GET", &path, None).await;
        let rows = page["findings"].as_array().unwrap();
        listed += rows.len();
        failed += rows.iter().filter(|row| row["tries"] == 3).count();
        let Some(next) = page["next"].as_str() else { break };
        next.clone_into(&mut after);
    }
    assert_eq!(listed, 10_050, "no finding is lost, and later ones still back off");
    assert_eq!(failed, 50, "no finding is lost, and later ones still back off");
    let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
    let entry = &audit["changes"][0];
    assert_eq!(entry["action"], json!("backlog.retry"));
    assert_eq!(entry["subject"], json!("10000 findings"));
    assert_eq!(entry["reason"], json!("the rack is back"));
    assert_eq!(entry["detail"]["count"], json!(10_000));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn goal_overridden_to_observe_mode_has_no_estimate() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    let db = fixture.api.admin.db.clone();
    for sql in [
        "UPDATE goal_states SET state = 'unmet', findings = 50 WHERE goal = 'replicas-suffice'",
        r"INSERT INTO evaluations
                 (goal, started_at, duration_ms, findings, opened, closed, changed)
          SELECT 'replicas-suffice', now - 9000, 1, 60, 60, 0, 0
            FROM clock
           UNION ALL
          SELECT 'replicas-suffice', now, 1, 50, 0, 10, 0
            FROM clock",
    ] {
        trued_db::testing::query(&db, sql).execute().await.unwrap();
    }
    let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
    assert!(status["forecasts"][0]["seconds"].is_i64(), "{status}");
    trued_revisions::testing::set(&db, &[("goals.replicas-suffice.mode", "observe")]).await;
    let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
    assert_eq!(status["forecasts"], json!([]));
    fixture.scratch.close().await;
}

// A dry run lists a drain's blockers, one per line.
#[tokio::test]
async fn drain_dry_run_lists_all_blockers() {
    let fixture = fixture().await;
    let synthetic =
        trued_db::testing::backlog::SyntheticBacklog { fileservers: 9, open: 3, due: 3 };
    synthetic.fill(&fixture.api.admin.db).await.unwrap();
    let db = &fixture.api.admin.db;
    trued_db::reconcile::findings::promote_due(db, 10).await.unwrap();
    let classes = trued_db::reconcile::findings::ready_classes(db).await.unwrap();
    let ready = trued_db::reconcile::findings::class_heads(db, &classes, 5, 0).await.unwrap();
    let full = trued_model::finding::Deferral::NotEnoughSpace {
        needed: ByteSize::new(5),
        placeable: ByteSize::new(1),
    };
    let waits: Vec<_> = ready
        .iter()
        .map(|item| trued_db::reconcile::findings::DeferredFinding {
            id: item.id,
            deferral: full.clone(),
            until: None,
        })
        .collect();
    trued_db::reconcile::findings::defer(db, &waits).await.unwrap();
    // Repository 1 has a replica on `fs-2`, repository 2 on `fs-3`, and repository 3 on neither.
    let payload = json!({ "fileservers": ["fs-2", "fs-3"], "dry_run": true });
    let (status, dry) = fixture.send("POST", "/api/v1/drains", Some(payload)).await;
    assert_eq!(status, StatusCode::OK, "{dry}");
    assert_eq!(dry["changed"], json!(false), "{dry}");
    let output: Vec<_> = dry["message"].as_str().unwrap().lines().skip(1).collect();
    let line = |fileserver, repository| {
        format!(
            "{fileserver}  blocked by repository crowd/{repository}: needs 5 B, only 1 B available"
        )
    };
    assert_eq!(output, [line("fs-2", 1), line("fs-3", 2)]);
    let (_, none) = fixture.send("GET", "/api/v1/drains", None).await;
    assert_eq!(none, json!({ "drains": [] }));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn retired_and_lost_fileservers_are_not_offline() {
    let fixture = fixture().await;
    fixture.add_fileservers(4).await;
    let db = &fixture.api.admin.db;
    let all = fileservers::all(db).await.unwrap();
    for item in &all[1..] {
        let verdict = fileservers::HealthAssessment {
            id: item.id,
            health: Health::Offline,
            health_since: Timestamp::from_millis(2),
            offline_ms: Millis::ZERO,
            counts: true,
            empty_since: None,
        };
        fileservers::record_assessments(db, &[verdict]).await.unwrap();
    }
    fileservers::set_intent(db, all[2].id, Intent::Retire).await.unwrap();
    let evacuation = drains::Evacuation { fileservers: &[all[3].id], lost: true, dry_run: false };
    drains::evacuate(db, evacuation, |_, _| Ok::<_, ()>(())).await.unwrap().unwrap();
    let (_, text) = fixture.send("GET", "/metrics", None).await;
    for line in
        ["trued_fileservers{health=\"online\"} 1", "trued_fileservers{health=\"offline\"} 1"]
    {
        assert!(text.as_str().unwrap().contains(line), "{text}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn revocation_is_permanent_and_spares_last_of_role() {
    let fixture = fixture().await;
    fixture.add_fileservers(1).await;
    let add = async |name: &str, number: u8| {
        let public_key = public_key(number);
        let payload = json!({ "name": name, "role": "worker", "public_key": public_key });
        fixture.send("POST", "/api/v1/components", Some(payload)).await.0
    };
    let revoke = async |name: &str| {
        let payload = json!({ "reason": "its key was seen" });
        fixture.send("POST", &format!("/api/v1/components/{name}/revoke"), Some(payload)).await.1
    };
    assert_eq!(add("w-1", 7).await, StatusCode::OK);
    for (name, code) in [("w-1", "refused"), ("fs-1", "refused"), ("w-2", "not-found")] {
        let rejected = revoke(name).await;
        assert_eq!(rejected["code"], code, "{name}: {rejected}");
    }
    assert_eq!(add("w-2", 8).await, StatusCode::OK);
    let first = revoke("w-1").await;
    let again = revoke("w-1").await;
    assert_eq!([&first["changed"], &again["changed"]], [true, false], "{first} {again}");
    let (_, list) = fixture.send("GET", "/api/v1/components", None).await;
    let left: Vec<_> = list["components"]
        .as_array()
        .unwrap()
        .iter()
        .map(|component| component["id"].clone())
        .collect();
    assert_eq!(left, ["fs-1", "w-2"]);
    assert_eq!(add("w-1", 7).await, StatusCode::CONFLICT, "a name cannot be reused");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn set_url_changes_only_the_url() {
    let fixture = fixture().await;
    fixture.add_fileservers(1).await;
    let path = "/api/v1/fileservers/fs-1/url";
    let set =
        |url: &str, dry_run| Some(json!({ "url": url, "reason": "moved", "dry_run": dry_run }));
    for invalid in ["10.0.0.7:7100", "http://10.0.0.7:7100"] {
        let (status, _) = fixture.send("PUT", path, set(invalid, false)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{invalid}");
    }
    let (_, dry) = fixture.send("PUT", path, set("https://10.0.0.7:7100", true)).await;
    let before = fileservers::all(&fixture.api.admin.db).await.unwrap().remove(0);
    assert_eq!(dry["changed"], json!(false), "{dry}");
    assert_eq!(before.url.as_str(), "https://127.0.0.1:1", "{dry}");
    let (_, first) = fixture.send("PUT", path, set("https://10.0.0.7:7100/", false)).await;
    let (_, again) = fixture.send("PUT", path, set("https://10.0.0.7:7100", false)).await;
    assert_eq!([&first["changed"], &again["changed"]], [true, false], "{first} {again}");
    let after = fileservers::all(&fixture.api.admin.db).await.unwrap().remove(0);
    assert_eq!(
        after,
        trued_model::fleet::Fileserver { url: "https://10.0.0.7:7100".into(), ..before }
    );
    let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
    assert_eq!(audit["changes"][0]["action"], "fileserver.set");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn fileserver_name_takes_precedence_over_id() {
    let fixture = fixture().await;
    for (number, name) in [(1, "0-a"), (2, "1")] {
        let public_key = public_key(number);
        let payload = json!({
            "name": name,
            "rack": "r",
            "url": "https://127.0.0.1:1",
            "public_key": public_key,
        });
        let (status, added) = fixture.send("POST", "/api/v1/fileservers", Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{added}");
    }
    for (input, expected) in [("0-a", "0-a"), ("1", "1"), ("2", "1")] {
        let (_, details) = fixture.send("GET", &format!("/api/v1/fileservers/{input}"), None).await;
        assert_eq!(details["name"], expected, "{input}: {details}");
        let query = BacklogQuery { fileserver: Some(input.to_owned()), ..BacklogQuery::default() };
        let filter = database_filter(&fixture.api.admin, &query).await.unwrap();
        assert_eq!(filter.fileserver.as_deref(), Some(expected), "findings are filtered by name");
    }
    let (_, why) = fixture.send("GET", "/api/v1/why?subject=fileserver:1", None).await;
    assert_eq!(why["subject"], json!("fileserver 0-a"), "{why}");
    assert_eq!(why["id"], json!("fileserver:1"), "{why}");
    let (_, page) = fixture.send("GET", "/fileservers/0-a", None).await;
    assert!(page.as_str().unwrap().contains("<title>0-a"), "{page}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn rejects_blank_filter() {
    let fixture = fixture().await;
    for filter in [
        "backlog/ids?goal",
        "backlog/ids?fileserver",
        "backlog?state",
        "audit?actor",
        "drains?fileservers",
    ] {
        for blank in ["", "=", "=+", "=%09"] {
            let (status, body) =
                fixture.send("GET", &format!("/api/v1/{filter}{blank}"), None).await;
            assert_eq!(status, StatusCode::BAD_REQUEST, "{filter}{blank}: {body}");
        }
    }
    assert_eq!(
        fixture.send("GET", "/api/v1/drains?fileservers=,", None).await.0,
        StatusCode::NOT_FOUND
    );
    fixture.scratch.close().await;
}

#[tokio::test]
async fn backup_is_overdue_an_hour_after_its_delay() {
    for mut fixture in super::dry_runs::fixtures().await {
        fixture.install(&[]).await;
        let db = &fixture.api.admin.db;
        let synthetic =
            trued_db::testing::backlog::SyntheticBacklog { fileservers: 3, open: 1, due: 1 };
        synthetic.fill(db).await.unwrap();
        let is_behind = async |sql| {
            trued_db::testing::query(db, sql).execute().await.unwrap();
            let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
            status["health"]["codes"].to_string().contains("BACKUPS_BEHIND")
        };
        let never_saved = "UPDATE repositories SET backup_due_since = 0";
        assert!(!is_behind(never_saved).await, "backups are disabled");
        trued_db::storage::backups::publish_store(db, Some("/backups")).await.unwrap();
        assert!(is_behind(never_saved).await);
        let recent = "UPDATE repositories SET backup_due_since = (SELECT now FROM clock) - 3840000";
        assert!(!is_behind(recent).await);
        assert!(
            is_behind("UPDATE repositories SET backup_due_since = backup_due_since - 120000").await
        );
        fixture.scratch.close().await;
    }
}
