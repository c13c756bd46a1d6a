//! Tests planning, applying and rolling back revisions through the API, on both database engines.

use super::ApiFixture;
use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_db::reconcile::revisions;
use trued_db::testing::query;

const PATH: &str = "goals/copies-are-many.sql";

/// Lowers the factor of one repository of [`seed_fleet`].
const LOWERING_GOAL: &str = "\
-- summary: No repository has more than three replicas.
-- repair:  set-replication
--
SELECT id AS repository_id, 3 AS desired_replicas
  FROM repositories
 WHERE replication_factor > 3
   AND removed_at IS NULL
";

/// Returns seeded fleets whose revision 1 has only the built-in files.
pub(super) async fn fleets() -> Vec<ApiFixture> {
    let mut fleets = fixtures().await;
    for fixture in &mut fleets {
        seed_fleet(fixture).await;
        fixture.install(&[]).await;
    }
    fleets
}

pub(super) fn files(text: &str) -> Value {
    json!({ "files": { PATH: text } })
}

pub(super) fn request(source: Value, base: i64) -> Value {
    let mut request = json!({ "base": base, "reason": "a test" });
    request["source"] = source;
    request
}

pub(super) async fn apply(fixture: &ApiFixture, request: Value) -> (StatusCode, Value) {
    fixture.send("POST", "/api/v1/revisions", Some(request)).await
}

pub(super) async fn apply_ok(fixture: &ApiFixture, source: Value) -> Value {
    let (status, response) = apply(fixture, request(source, latest(fixture).await)).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    response
}

pub(super) async fn latest(fixture: &ApiFixture) -> i64 {
    revisions::latest_number(&fixture.api.admin.db).await.unwrap()
}

async fn get(fixture: &ApiFixture, path: &str) -> Value {
    fixture.send("GET", &format!("/api/v1{path}"), None).await.1
}

pub(super) async fn post_as(
    fixture: &ApiFixture,
    token: &str,
    path: &str,
    body: &Value,
) -> StatusCode {
    let bearer = format!("Bearer {token}");
    let headers = [("content-type", "application/json"), ("authorization", bearer.as_str())];
    fixture.send_remote("POST", path, &headers, &body.to_string()).await.status()
}

#[tokio::test]
async fn plan_names_subjects_and_changes_nothing() {
    for fixture in fleets().await {
        let payload = json!({ "source": files(RUNNING_GOAL) });
        let (status, plan) = fixture.send("POST", "/api/v1/plan", Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{plan}");
        assert_eq!(plan["review"]["base"], 1, "{plan}");
        assert_eq!(plan["review"]["goals"][0]["rows"], 1, "{plan}");
        assert_eq!(plan["names"], json!({ "repository:1": "a" }));
        assert!(plan["simulation"].is_object(), "{plan}");
        assert_eq!(latest(&fixture).await, 1);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn invalid_file_is_reported_and_never_applied() {
    for fixture in fleets().await {
        let source = files(&RUNNING_GOAL.replace("FROM repositories", "FROM repository"));
        let payload = json!({ "source": source });
        let (status, plan) = fixture.send("POST", "/api/v1/plan", Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{plan}");
        let error = plan["review"]["errors"][0].as_str().unwrap();
        assert!(error.starts_with("goals/copies-are-many.sql:6:"), "{error}");
        assert!(error.contains("(42P01); did you mean"), "{error}");
        assert_eq!(plan["simulation"], Value::Null);

        let (status, response) = apply(&fixture, request(source, 1)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
        assert_eq!(response["message"], error);
        assert_eq!(latest(&fixture).await, 1);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn repeated_or_concurrent_request_applies_once() {
    for fixture in fleets().await {
        let change = request(files(RUNNING_GOAL), 1);
        let (first, second) =
            tokio::join!(apply(&fixture, change.clone()), apply(&fixture, change.clone()));
        let mut statuses = [first.0, second.0];
        statuses.sort();
        assert_eq!(statuses, [StatusCode::OK, StatusCode::CONFLICT], "{first:?} {second:?}");
        assert_eq!(apply(&fixture, change).await.0, StatusCode::CONFLICT);
        assert_eq!(apply_ok(&fixture, files(RUNNING_GOAL)).await["changed"], false);
        assert_eq!(get(&fixture, "/status").await["revision"], 2);
        fixture.scratch.close().await;
    }
}

// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn destructive_change_needs_an_admin_and_the_number_of_subjects() {
    for fixture in fleets().await {
        let operator = fixture.token("olga", "operator").await;
        let mut change = request(files(LOWERING_GOAL), 1);
        for wrong in [json!(null), json!(0), json!(1_000)] {
            change["confirm"] = wrong;
            assert_eq!(apply(&fixture, change.clone()).await.1["code"], "unsafe");
        }
        change["confirm"] = json!(1);
        let status = post_as(&fixture, &operator, "/api/v1/revisions", &change).await;
        assert_eq!(status, StatusCode::FORBIDDEN);
        change["dry_run"] = json!(true);
        assert_eq!(apply(&fixture, change.clone()).await.1["changed"], false);
        assert_eq!(latest(&fixture).await, 1);

        change["dry_run"] = json!(false);
        assert_eq!(apply(&fixture, change).await.1["revision"], 2);
        let harmless = request(files(RUNNING_GOAL), 2);
        let status = post_as(&fixture, &operator, "/api/v1/revisions", &harmless).await;
        assert_eq!(status, StatusCode::OK);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn only_an_admin_confirms_the_goals_after_a_rebuild() {
    for fixture in fleets().await {
        let operator = fixture.token("olga", "operator").await;
        let rebuilt = "UPDATE fleet_settings SET recovery_hold = 'policy'";
        trued_db::testing::query(&fixture.api.admin.db, rebuilt).execute().await.unwrap();
        let builtin = request(json!({ "files": {} }), 1);
        let status = post_as(&fixture, &operator, "/api/v1/revisions", &builtin).await;
        assert_eq!(status, StatusCode::FORBIDDEN);
        let edit = request(json!({ "edit": { PATH: RUNNING_GOAL } }), 1);
        assert_eq!(apply(&fixture, edit).await.0, StatusCode::CONFLICT);
        assert_eq!(apply(&fixture, builtin).await.1["changed"], true);
        assert_eq!(apply_ok(&fixture, json!({ "files": {} })).await["changed"], false);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn rollback_stores_earlier_files_as_a_new_revision() {
    for fixture in fleets().await {
        let edited = RUNNING_GOAL.replace("< 3", "< 4");
        apply_ok(&fixture, files(RUNNING_GOAL)).await;
        apply_ok(&fixture, files(&edited)).await;
        assert_eq!(apply_ok(&fixture, json!({ "revision": 2 })).await["revision"], 4);
        assert_eq!(get(&fixture, "/goals/copies-are-many").await["text"], RUNNING_GOAL);
        let changes = json!([{ "path": PATH, "before": edited, "after": RUNNING_GOAL }]);
        assert_eq!(get(&fixture, "/revisions/4").await["changes"], changes);

        let page = get(&fixture, "/revisions?limit=3").await;
        assert_eq!(page["revisions"][0]["number"], 4, "{page}");
        assert_eq!(page["next"], 2, "{page}");
        assert_eq!(get(&fixture, "/revisions?before=2").await["next"], Value::Null);
        let unknown = request(json!({ "revision": 9 }), 4);
        assert_eq!(apply(&fixture, unknown).await.0, StatusCode::NOT_FOUND);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn edit_keeps_other_files_and_goals_show_their_origin() {
    for fixture in fleets().await {
        let origin =
            async |goal: &str| get(&fixture, &format!("/goals/{goal}")).await["origin"].clone();
        apply_ok(&fixture, files(RUNNING_GOAL)).await;
        assert_eq!(origin("replicas-suffice").await, "built-in");
        let text = trued_testkit::goals::builtin("goals/replicas-suffice.sql") + "-- Ours.\n";
        apply_ok(&fixture, json!({ "edit": { "goals/replicas-suffice.sql": text } })).await;
        assert_eq!(origin("replicas-suffice").await, "overridden");
        assert_eq!(origin("copies-are-many").await, "operator");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn finding_of_an_earlier_version_does_not_end_the_wait() {
    let mut fixture = super::fixture().await;
    seed_fleet(&mut fixture).await;
    fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
    let db = &fixture.api.admin.db;
    let stuck = r"
        INSERT INTO findings
               (goal, subject, repository_id, repair, priority_class, priority, hints, evidence,
                opened_at, opened_evaluation, state, next_at)
        VALUES ('copies-are-many', 'repository:1', 1, 're-replicate', 0, 1, '{}', '{}', 1, 1,
                'stuck', 1)";
    query(db, stuck).execute().await.unwrap();
    let evaluated = "UPDATE goal_states SET completed_digest = digest, state = 'unmet'";
    query(db, evaluated).execute().await.unwrap();

    apply_ok(&fixture, files(&RUNNING_GOAL.replace("< 3", "< 0"))).await;
    let left = get(&fixture, "/revisions/2/convergence").await;
    assert_eq!(left["waiting"], json!(["copies-are-many: its next evaluation"]), "{left}");

    query(db, evaluated).execute().await.unwrap();
    let blocked = json!({ "waiting": [], "blocked": ["copies-are-many: stuck"], "evaluate": [] });
    assert_eq!(get(&fixture, "/revisions/2/convergence").await, blocked);
}
