//! Tests goal dry runs and approving an empty population through the API, on both database engines.

use super::{ApiFixture, fixture_on};
use crate::tests::doubles::fixed_goals;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use trued_db::goals::GoalRegistration;
use trued_db::{circuit_breakers, goals, repositories};
use trued_goals::library::GoalEntry;
use trued_goals::{Goal, SqlEngine};
use trued_model::Timestamp;
use trued_model::circuit_breaker::BreakerObservation;

pub(super) const RUNNING_GOAL: &str = "\
-- goal:       copies-are-many
-- summary:    Every repository asks for enough copies.
-- subject:    repository
-- repair:     re-replicate
-- breaker:    1
-- population: repositories
--
-- An example, which no index helps.
SELECT id AS repository_id, 'few' AS reason FROM repositories WHERE 0 + replication_factor < 3
";

pub(super) async fn fixtures() -> Vec<ApiFixture> {
    trued_db::testing::scratch_databases().await.into_iter().map(fixture_on).collect()
}

fn parsed(fixture: &ApiFixture) -> Goal {
    let engine: SqlEngine = fixture.api.admin.source.engine();
    Goal::parse(Path::new("goals/copies-are-many.sql"), RUNNING_GOAL, engine).unwrap()
}

/// Creates four ten-byte repositories with replication factors 2, 3, 3 and 4, and the running goal.
pub(super) async fn seed_fleet(fixture: &mut ApiFixture) {
    fixture.add_fileservers(4).await;
    for (name, replication_factor) in [("a", 2), ("b", 3), ("c", 3), ("d", 4)] {
        let plan = fixture.plan(name).await;
        let finish = format!("/api/v1/imports/{}/finish", plan.id);
        fixture.send("POST", &finish, Some(ApiFixture::receipts(&plan, &[7, 7, 7]))).await;
        repositories::set_replication_factor(&fixture.api.admin.db, plan.id, replication_factor)
            .await
            .unwrap();
    }
    let running = Arc::new(parsed(fixture));
    fixture.api.admin.goal_files = fixed_goals(vec![entry(&running)]);
}

pub(super) fn entry(goal: &Arc<Goal>) -> GoalEntry {
    GoalEntry { name: goal.name.clone(), running: Some(Arc::clone(goal)), ..GoalEntry::default() }
}

pub(super) fn edited(text: &str) -> Value {
    json!({ "path": "edit/copies-are-many.sql", "text": text })
}

#[tokio::test]
async fn diff_reports_attempts_bytes_and_holds() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let payload =
            edited(&RUNNING_GOAL.replace("replication_factor < 3", "replication_factor = 3"));
        let (status, diff) = fixture.send("POST", "/api/v1/goals/diff", Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{diff}");
        assert_eq!(diff["before"], json!(1));
        assert_eq!(diff["after"], json!(2));
        assert_eq!(diff["added"], json!(2));
        assert_eq!(diff["removed"], json!(1));
        assert_eq!(diff["changed"], json!(0));
        let name = |row: &Value| {
            let subject = format!("repository:{}", row["subject"]["repository"]);
            format!(
                "{} {}",
                row["sign"].as_str().unwrap(),
                diff["names"][subject].as_str().unwrap()
            )
        };
        let rows: Vec<_> = diff["rows"].as_array().unwrap().iter().map(name).collect();
        assert_eq!(rows, ["- a", "+ b", "+ c"]);
        assert_eq!(diff["attempts"], json!(2), "{diff}");
        assert_eq!(diff["bytes"], json!(20), "{diff}");
        assert!(diff["held"][0].as_str().unwrap().contains("goal:copies-are-many"), "{diff}");
        // No finding or evaluation was stored.
        assert!(goals::states(&fixture.api.admin.db).await.unwrap().is_empty());
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn diff_predicts_circuit_breakers() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let held = async |text: &str| {
            let (status, diff) =
                fixture.send("POST", "/api/v1/goals/diff", Some(edited(text))).await;
            assert_eq!(status, StatusCode::OK, "{diff}");
            diff["held"].clone()
        };
        // Without a declared population, a percentage refers to all repositories.
        let half = RUNNING_GOAL
            .replace("-- population: repositories\n", "")
            .replace("breaker:    1", "breaker: 50%");
        assert_eq!(held(&half).await, json!([]));
        let all = half.replace("< 3", "< 5");
        let expected = "held by circuit breaker goal:copies-are-many, until an operator approves, \
             unless a lost or evacuating fileserver explains all but 2";
        assert_eq!(held(&all).await, json!([expected]));
        assert_eq!(
            held(&all.replace("-- breaker:", "-- class: last-replicas\n-- breaker:")).await,
            json!([])
        );
        let observation = BreakerObservation {
            cause: Some("many".into()),
            at: Timestamp::from_millis(1),
            reset_count: 3,
            reset_delay: Duration::ZERO,
        };
        let name = "goal:copies-are-many".to_owned();
        circuit_breakers::observe(&fixture.api.admin.db, &[(name.clone(), observation)])
            .await
            .unwrap();
        let already = "held by circuit breaker goal:copies-are-many, until 3 consecutive \
             evaluations are below its threshold";
        assert_eq!(held(&half).await, json!([already]));
        circuit_breakers::approve(&fixture.api.admin.db, &[name], "ann", "right").await.unwrap();
        assert_eq!(held(&all).await, json!([]));
        let other = r"
            INSERT INTO goal_states (goal, state, completed_digest)
            VALUES ('copies-are-many', 'unmet', 'before')";
        let db = &fixture.api.admin.db;
        trued_db::testing::query(db, other).execute().await.unwrap();
        assert_eq!(held(&all).await, json!([expected]), "the approval was for another version");
        let many = r"
            SELECT 100 * a.id + 10 * b.id + c.id AS repository_id,
                   f.id AS fileserver_id,
                   'many' AS reason
              FROM repositories a, repositories b, repositories c, fileservers f
             WHERE f.id = 1";
        let header = "-- goal: copies-are-many\n-- summary: None.\n-- subject: replica\n\
             -- repair: trim\n-- breaker: none\n";
        let removals = held(&format!("{header}--\n{many}\n")).await;
        assert!(
            removals[0].as_str().unwrap().contains("circuit breaker removals:copies-are-many"),
            "{removals}"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn diff_predicts_breaker_for_lowered_replication_only() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let more = r"
            INSERT INTO repositories
                   (id, name, bytes, replication_factor, voter_count, version, checksum,
                    checksum_key, created_at)
            WITH RECURSIVE n (i) AS (
              SELECT 101
               UNION ALL
              SELECT i + 1
                FROM n
               WHERE i < 220
            )
            SELECT i, 'r' || i, 1, 3, 3, 1, checksum, checksum_key, 1
              FROM n, repositories
             WHERE name = 'a'";
        let db = &fixture.api.admin.db;
        trued_db::testing::query(db, more).execute().await.unwrap();
        let held = async |breaker: &str, factor: u32| {
            let text = format!(
                "-- goal: copies-are-many\n-- summary: None.\n-- subject: repository\n\
                 -- repair: set-replication\n{breaker}--\n\
                 SELECT id AS repository_id, {factor} AS desired_replicas FROM repositories\n\
                 WHERE replication_factor <> {factor} AND removed_at IS NULL\n"
            );
            let (_, diff) = fixture.send("POST", "/api/v1/goals/diff", Some(edited(&text))).await;
            assert_eq!(diff["problem"], Value::Null, "{diff}");
            diff["held"].clone()
        };
        assert_eq!(held("", 4).await, json!([]));
        assert_eq!(held("-- breaker: 10\n", 4).await.as_array().unwrap().len(), 1);
        let lowering = "held by circuit breaker removals:copies-are-many, until an operator \
             approves, because it lowers more than 5 replication factors";
        assert_eq!(held("-- breaker: none\n", 1).await, json!([lowering]));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn diff_handles_observe_mode_and_invalid_edit() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let text = RUNNING_GOAL
            .replace("-- breaker:    1", "-- mode:       observe")
            .replace("< 3", "< 5");
        let (_, diff) = fixture.send("POST", "/api/v1/goals/diff", Some(edited(&text))).await;
        assert_eq!(diff["added"], json!(3));
        assert_eq!(diff["attempts"], json!(0));
        assert_eq!(diff["bytes"], json!(0));
        assert_eq!(diff["repair"], Value::Null, "{diff}");
        assert_eq!(diff["held"], json!([]), "{diff}");
        let bad = edited(&RUNNING_GOAL.replace("FROM repositories", "FROM repository"));
        let (status, diff) = fixture.send("POST", "/api/v1/goals/diff", Some(bad)).await;
        let problem = diff["problem"].as_str().unwrap_or_default();
        assert_eq!(status, StatusCode::OK);
        assert!(
            problem.starts_with("edit/copies-are-many.sql:9:")
                && problem.contains("(42P01); did you mean"),
            "{diff}"
        );
        let on_postgres = fixture.api.admin.source.engine() == SqlEngine::Postgres;
        let other = if on_postgres { "sqlite" } else { "postgres" };
        let payload =
            json!({ "path": format!("edit/copies-are-many.{other}.sql"), "text": RUNNING_GOAL });
        let (_, diff) = fixture.send("POST", "/api/v1/goals/diff", Some(payload)).await;
        let expected = format!(
            "edit/copies-are-many.{other}.sql:1:1: this file is for {other}, but this fleet runs"
        );
        assert!(diff["problem"].as_str().unwrap().starts_with(&expected), "{diff}");
        fixture.scratch.close().await;
    }
}

/// Records in the database that controllers run this text.
async fn declare_running(fixture: &ApiFixture, text: &str) {
    let goal = Goal::parse(
        Path::new("goals/copies-are-many.sql"),
        text,
        fixture.api.admin.source.engine(),
    )
    .unwrap();
    let declared = GoalRegistration {
        goal: goal.name,
        digest: Some(goal.digest),
        definition: Some(goal.text),
        file_error: None,
        rolled_back_digest: None,
    };
    goals::register(&fixture.api.admin.db, &[declared]).await.unwrap();
}

#[tokio::test]
async fn diff_compares_with_running_version() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        // The file already contains the edit, and this process has loaded it.
        declare_running(
            &fixture,
            &RUNNING_GOAL.replace("replication_factor < 3", "replication_factor = 3"),
        )
        .await;
        let diff =
            async || fixture.send("POST", "/api/v1/goals/diff", Some(edited(RUNNING_GOAL))).await.1;
        let before = diff().await;
        assert_eq!(before["before"], json!(2));
        assert_eq!(before["added"], json!(1));
        assert_eq!(before["removed"], json!(2));
        assert_eq!(before["same_text"], false, "{before}");
        declare_running(&fixture, RUNNING_GOAL).await;
        let after = diff().await;
        assert_eq!(after["before"], json!(1));
        assert_eq!(after["added"], json!(0));
        assert_eq!(after["same_text"], json!(true));
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn invalid_file_shows_running_version_and_error() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let running = Arc::new(parsed(&fixture));
        // This process loaded a third version between the running one and the invalid one.
        declare_running(
            &fixture,
            &RUNNING_GOAL.replace("replication_factor < 3", "replication_factor = 3"),
        )
        .await;
        let error = || Some("goals/new.sql:5:1: no".to_owned());
        let new = GoalEntry { name: "new".into(), error: error(), ..GoalEntry::default() };
        let bad = GoalEntry { error: error(), ..entry(&running) };
        fixture.api.admin.goal_files = fixed_goals(vec![bad, new]);
        // The error that controllers reported for the previous text is out of date.
        let before = GoalRegistration {
            goal: "copies-are-many".into(),
            digest: goals::states(&fixture.api.admin.db).await.unwrap()[0].digest.clone(),
            definition: None,
            file_error: Some("goals/copies-are-many.sql:1:1: mended".into()),
            rolled_back_digest: None,
        };
        goals::register(&fixture.api.admin.db, &[before]).await.unwrap();
        let (_, ran) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(ran["other_version"]["reason"], json!(error()), "{ran}");
        assert_eq!(ran["total"], json!(2), "{ran}");
        assert_eq!(ran["other_version"]["shown"], json!(true), "{ran}");
        let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
        let reported: Vec<_> =
            status["goals"].as_array().unwrap().iter().map(|goal| &goal["file_error"]).collect();
        assert_eq!(reported, [&json!(error()), &json!(error())], "{status}");
        assert_eq!(status["health"]["codes"], json!(["GOAL_INVALID"]), "{status}");
        let (_, details) = fixture.send("GET", "/api/v1/goals/new", None).await;
        assert_eq!(details["state"], json!("unknown"), "{details}");
        assert_eq!(details["no_version"], json!(true), "{details}");
        let payload = json!({ "goals": ["new"] });
        let (status, response) =
            fixture.send("POST", "/api/v1/goals/evaluate", Some(payload)).await;
        assert!(
            status == StatusCode::NOT_FOUND && response.to_string().contains("new.sql:5:1: no"),
            "{response}"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn reports_invalid_edit_before_controller_loads_it() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let error = || Some("goals/copies-are-many.sql:5:1: no".to_owned());
        let edited = GoalEntry { error: error(), ..entry(&Arc::new(parsed(&fixture))) };
        fixture.api.admin.goal_files = fixed_goals(vec![edited]);
        assert!(goals::states(&fixture.api.admin.db).await.unwrap().is_empty());
        for verb in ["run", "explain"] {
            let path = format!("/api/v1/goals/copies-are-many/{verb}");
            let (_, response) = fixture.send("GET", &path, None).await;
            assert_eq!(response["other_version"]["reason"], json!(error()), "{response}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn run_returns_lint_warnings() {
    for mut fixture in fixtures().await {
        let text = RUNNING_GOAL.replace("0 + replication_factor < 3", "object_format = 'md5'");
        let goal = Goal::parse(
            Path::new("goals/copies-are-many.sql"),
            &text,
            fixture.api.admin.source.engine(),
        );
        let goal = Arc::new(goal.unwrap());
        fixture.api.admin.goal_files = fixed_goals(vec![entry(&goal)]);
        let (_, run) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(run["total"], json!(0), "{run}");
        assert_eq!(run["warnings"][0]["id"], json!("enum-value"), "{run}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn run_resolves_repository_names() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let (_, run) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(run["names"]["repository:1"], json!("a"), "{run}");
        assert_eq!(run["total"], json!(1), "{run}");
        let (_, why) = fixture.send("GET", "/api/v1/why?subject=copies-are-many", None).await;
        assert!(
            why.to_string().contains("`trued goal run copies-are-many` lists its violations"),
            "{why}"
        );
        let (_, plan) = fixture.send("GET", "/api/v1/goals/copies-are-many/explain", None).await;
        assert!(!plan["lines"].as_array().unwrap().is_empty(), "{plan}");
        let payload = edited(RUNNING_GOAL);
        let path = "/api/v1/goals/check";
        let (_, checked) = fixture.send("POST", path, Some(payload)).await;
        let scan_warnings = |all: &Value| {
            let all = all["warnings"].as_array().unwrap().iter();
            all.filter(|warning| warning["id"] == "large-scan")
                .map(|warning| warning["rationale"].clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            scan_warnings(&plan),
            scan_warnings(&checked),
            "explain and check report the same warnings"
        );
        assert_eq!(scan_warnings(&plan).len(), 1, "{plan}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn approving_empty_population_triggers_evaluation() {
    for fixture in fixtures().await {
        let db = &fixture.api.admin.db;
        let declared = GoalRegistration {
            goal: "all-well".into(),
            digest: Some("d".into()),
            definition: None,
            file_error: None,
            rolled_back_digest: None,
        };
        goals::register(db, &[declared]).await.unwrap();
        goals::record_population(db, "all-well", Some(5)).await.unwrap();
        let approve =
            |dry_run| json!({ "goal": "all-well", "reason": "moved away", "dry_run": dry_run });
        let path = "/api/v1/breakers/approve";
        let (status, _) = fixture.send("POST", path, Some(approve(false))).await;
        assert_eq!(
            status,
            StatusCode::NOT_FOUND,
            "no breaker is tripped and the population is not empty"
        );
        for payload in ["backlog?goal=all-wel", "backlog/ids?goal=all-wel"] {
            let (status, typo) = fixture.send("GET", &format!("/api/v1/{payload}"), None).await;
            assert_eq!(status, StatusCode::NOT_FOUND);
            assert_eq!(typo["hint"], json!("did you mean all-well?"));
        }
        let typo = json!({ "goal": "all-wel", "reason": "moved away" });
        let (status, typo) = fixture.send("POST", path, Some(typo)).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
        assert_eq!(typo["hint"], json!("did you mean all-well?"));
        let (status, typo) = fixture.send("GET", "/api/v1/backlog?fileserver=nowhere", None).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
        assert_eq!(typo["message"], json!("fileserver \"nowhere\" not found"));
        goals::record_failure(
            db,
            "all-well",
            Timestamp::from_millis(1),
            Duration::from_millis(1),
            "GOAL_NO_DATA: the population dropped from 1 to zero",
        )
        .await
        .unwrap();
        let (_, reported) = fixture.send("GET", "/api/v1/status", None).await;
        assert!(
            reported["health"]["codes"].as_array().unwrap().contains(&json!("GOAL_NO_DATA")),
            "{reported}"
        );
        let (_, dry) = fixture.send("POST", path, Some(approve(true))).await;
        assert_eq!(dry["changed"], false);
        assert_eq!(goals::population(db, "all-well").await.unwrap(), Some(5));
        let (status, changed) = fixture.send("POST", path, Some(approve(false))).await;
        assert_eq!(status, StatusCode::OK, "{changed}");
        assert_eq!(changed["changed"], json!(true), "{changed}");
        assert_eq!(goals::population(db, "all-well").await.unwrap(), None);
        fixture.assert_evaluation_requested(&["all-well"]);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn severity_appears_in_api_and_metrics() {
    for mut fixture in fixtures().await {
        let text = RUNNING_GOAL.replace("-- subject:", "-- severity:   high\n-- subject:");
        let goal = Goal::parse(
            Path::new("goals/copies-are-many.sql"),
            &text,
            fixture.api.admin.source.engine(),
        );
        let goal = Arc::new(goal.unwrap());
        let declared = GoalRegistration {
            goal: goal.name.clone(),
            digest: Some(goal.digest.clone()),
            definition: None,
            file_error: None,
            rolled_back_digest: None,
        };
        goals::register(&fixture.api.admin.db, &[declared]).await.unwrap();
        fixture.api.admin.goal_files = fixed_goals(vec![entry(&goal)]);
        let (_, details) = fixture.send("GET", "/api/v1/goals/copies-are-many", None).await;
        assert_eq!(details["severity"], "high", "{details}");
        let (_, metrics) = fixture.send("GET", "/metrics", None).await;
        let metrics = metrics.as_str().unwrap();
        for value in ["severity=\"high\"} 1", "severity=\"normal\"} 0"] {
            let line = format!("trued_goal_severity{{goal=\"copies-are-many\",{value}");
            assert!(metrics.contains(&line), "{line} is not in\n{metrics}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn reports_when_running_version_differs_from_file() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let running = Arc::new(parsed(&fixture));
        let declared = |digest: &str, rolled_back: Option<&str>| GoalRegistration {
            goal: running.name.clone(),
            digest: Some(digest.to_owned()),
            definition: None,
            file_error: rolled_back
                .map(|_| "copies-are-many.sql:9:1: timed out after 2s".to_owned()),
            rolled_back_digest: rolled_back.map(str::to_owned),
        };
        let paths =
            ["", "/run", "/explain"].map(|end| format!("/api/v1/goals/copies-are-many{end}"));
        let reported =
            async |path: &str| fixture.send("GET", path, None).await.1["other_version"].clone();
        goals::register(&fixture.api.admin.db, &[declared(&running.digest, None)]).await.unwrap();
        for path in &paths {
            assert_eq!(reported(path).await, Value::Null, "{path}");
        }
        // Controllers have fallen back to the previous version, but this process does not know yet.
        goals::register(&fixture.api.admin.db, &[declared("before", Some(&running.digest))])
            .await
            .unwrap();
        for path in &paths {
            let other = reported(path).await;
            assert_eq!(other["digest"], json!("before"), "{path} {other}");
            assert_eq!(other["shown"], json!(false), "{path} {other}");
            assert!(other["since"].as_i64() > Some(1_000_000), "{other}");
            assert_eq!(other["reason"], "copies-are-many.sql:9:1: timed out after 2s");
        }
        // Now this process knows, so the response describes the running version.
        goals::register(&fixture.api.admin.db, &[declared(&running.digest, Some("edit"))])
            .await
            .unwrap();
        let error = Some("copies-are-many.sql:9:1: timed out after 2s".to_owned());
        let details = GoalEntry { error, rolled_back: Some("edit".into()), ..entry(&running) };
        fixture.api.admin.goal_files = fixed_goals(vec![details]);
        let reported =
            async |path: &str| fixture.send("GET", path, None).await.1["other_version"].clone();
        for path in &paths {
            let other = reported(path).await;
            assert_eq!(other["digest"], json!(running.digest), "{other}");
            assert_eq!(other["shown"], json!(true), "{other}");
        }
        fixture.scratch.close().await;
    }
}
