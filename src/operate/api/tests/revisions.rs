//! Tests planning, applying and rolling back revisions through the API, on both database engines.

use super::ApiFixture;
use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};
use axum::http::StatusCode;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Semaphore;
use trued_admin::Simulator;
use trued_db::revisions;
use trued_model::Timestamp;
use trued_model::revision::{DefinitionFiles, PendingChange};
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_revisions::Definitions;

const PATH: &str = "goals/copies-are-many.sql";

/// Lowers the factor of one repository of [`seed_fleet`].
const LOWERING_GOAL: &str = "\
-- goal:    copies-are-many
-- summary: No repository has more than three replicas.
-- subject: repository
-- repair:  set-replication
--
SELECT id AS repository_id, 3 AS desired_replicas
  FROM repositories
 WHERE replication_factor > 3
   AND removed_at IS NULL
";

/// Returns seeded fleets whose revision 1 has only the built-in files.
async fn fleets() -> Vec<ApiFixture> {
    let mut fleets = fixtures().await;
    for fixture in &mut fleets {
        seed_fleet(fixture).await;
        fixture.install(&[]).await;
    }
    fleets
}

fn files(text: &str) -> Value {
    json!({ "files": { PATH: text } })
}

fn request(source: Value, base: i64) -> Value {
    let mut request = json!({ "base": base, "reason": "a test" });
    request["source"] = source;
    request
}

async fn apply(fixture: &ApiFixture, request: Value) -> (StatusCode, Value) {
    fixture.send("POST", "/api/v1/revisions", Some(request)).await
}

async fn apply_ok(fixture: &ApiFixture, source: Value) -> Value {
    let (status, response) = apply(fixture, request(source, latest(fixture).await)).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    response
}

async fn latest(fixture: &ApiFixture) -> i64 {
    revisions::latest_number(&fixture.api.admin.db).await.unwrap()
}

async fn get(fixture: &ApiFixture, path: &str) -> Value {
    fixture.send("GET", &format!("/api/v1{path}"), None).await.1
}

async fn post_as(fixture: &ApiFixture, token: &str, path: &str, body: &Value) -> StatusCode {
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
        assert!(error.starts_with("goals/copies-are-many.sql:9:"), "{error}");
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
        let rebuilt = "UPDATE fleet_settings SET rebuilt_at = 1";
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
        let text = RUNNING_GOAL.replace("copies-are-many", "replicas-suffice");
        apply_ok(&fixture, json!({ "edit": { "goals/replicas-suffice.sql": text } })).await;
        assert_eq!(origin("replicas-suffice").await, "overridden");
        assert_eq!(origin("copies-are-many").await, "operator");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn pending_change_is_reported_until_it_is_applied() {
    for fixture in fleets().await {
        let pending = PendingChange {
            base: 1,
            at: Timestamp::from_millis(1),
            files: DefinitionFiles::from([(PATH.to_owned(), LOWERING_GOAL.to_owned())]),
            summary: "adds copies-are-many".into(),
            errors: Vec::new(),
            confirmation: Some(1),
        };
        revisions::set_pending(&fixture.api.admin.db, Some(&pending)).await.unwrap();
        let codes = async || get(&fixture, "/status").await["health"]["codes"].clone();
        assert_eq!(codes().await, json!(["GOALS_PENDING"]));
        let missing = get(&fixture, "/goals/copies-are-many").await;
        assert_eq!(missing["hint"], "its file waits for `trued goal approve`");

        // An approval must state the files, because the pending ones can change at any time.
        let mut approval = request(json!("pending"), 1);
        approval["confirm"] = json!(1);
        assert!(
            post_as(&fixture, &fixture.token("ada", "admin").await, "/api/v1/revisions", &approval)
                .await
                .is_client_error()
        );
        let listed = get(&fixture, "/revisions").await;
        approval["source"] = json!({ "files": listed["pending"]["files"] });
        assert_eq!(apply(&fixture, approval).await.1["changed"], true);
        assert_eq!(codes().await, json!([]));
        fixture.scratch.close().await;
    }
}

/// Never finishes a scenario that loses something, and fails every other.
struct StuckSimulator {
    /// Gains a permit for each simulation that is stuck.
    stuck: Semaphore,
    error: SimulationError,
}

impl Simulator for StuckSimulator {
    fn run<'a>(
        &'a self,
        _current: Arc<Definitions>,
        _proposed: Option<Arc<Definitions>>,
        scenario: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>> {
        if scenario.lose.is_empty() {
            return std::future::ready(Err(self.error.clone())).boxed();
        }
        self.stuck.add_permits(1);
        std::future::pending().boxed()
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn rollback_needs_neither_a_slot_for_plans_nor_a_simulation() {
    for error in [SimulationError::Busy, SimulationError::Failed("no space".into())] {
        for mut fixture in fleets().await {
            let warning = json!(format!("not simulated: {error}"));
            let simulator =
                Arc::new(StuckSimulator { stuck: Semaphore::new(0), error: error.clone() });
            fixture.api.admin.simulator = Arc::<StuckSimulator>::clone(&simulator);
            apply_ok(&fixture, files(RUNNING_GOAL)).await;
            let send =
                |payload: Value| Box::pin(fixture.send("POST", "/api/v1/plan", Some(payload)));
            assert!(send(json!({ "source": { "revision": 1 } })).await.0.is_server_error());

            let rollback = json!({ "source": { "revision": 1 }, "before_apply": true });
            let viewer = fixture.token("vera", "viewer").await;
            let status = post_as(&fixture, &viewer, "/api/v1/plan", &rollback).await;
            assert_eq!(status, StatusCode::FORBIDDEN);

            let loss =
                json!({ "scenario": Scenario { lose: vec!["x".into()], ..Scenario::default() } });
            let apply = Box::pin(async {
                simulator.stuck.acquire_many(2).await.unwrap().forget();
                let (status, plan) = send(rollback).await;
                assert_eq!(status, StatusCode::OK, "{plan}");
                assert_eq!(plan["simulation"], Value::Null);
                assert!(
                    plan["review"]["warnings"].as_array().unwrap().contains(&warning),
                    "{plan}"
                );
                apply_ok(&fixture, json!({ "revision": 1 })).await
            });
            tokio::select! {
                ended = send(loss.clone()) => panic!("the plan should be stuck: {ended:?}"),
                ended = send(loss) => panic!("the plan should be stuck: {ended:?}"),
                applied = apply => assert_eq!(applied["revision"], 3),
            }
            fixture.scratch.close().await;
        }
    }
}
