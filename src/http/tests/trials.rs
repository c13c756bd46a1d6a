//! Trying a change of a goal through the API, and believing one that looks at nothing, on both engines.

use super::{Fixture, fixture_on};
use crate::database::goals::Declared;
use crate::database::scratch::Scratch;
use crate::database::{brakes, goals, repositories};
use crate::goal::library::Entry;
use crate::goal::{Engine, Goal};
use crate::model::brake::Look;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;

pub(super) const RUNNING: &str = "\
-- goal:       copies-are-many
-- summary:    Every repository asks for enough copies.
-- subject:    repository
-- repair:     re-replicate
-- brake:      1
-- population: repositories
--
-- An example, which no index helps.
SELECT id AS repository_id, 'few' AS reason FROM repositories WHERE 0 + wanted < 3
";

pub(super) async fn fixtures() -> Vec<Fixture> {
    let mut all = vec![fixture_on(Scratch::sqlite().await.unwrap())];
    if let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") {
        all.push(fixture_on(Scratch::postgres(&url).await.unwrap()));
    }
    all
}

fn parsed(fixture: &Fixture) -> Goal {
    let engine: Engine = fixture.api.source.engine();
    Goal::parse(Path::new("goals/copies-are-many.sql"), RUNNING, engine).unwrap()
}

/// Four repositories of ten bytes that want 2, 3, 3 and 4 copies, and the goal that runs.
pub(super) async fn fleet(fixture: &mut Fixture) {
    fixture.fleet(4).await;
    for (name, wanted) in [("a", 2), ("b", 3), ("c", 3), ("d", 4)] {
        let plan = fixture.plan(name).await;
        let finish = format!("/api/v1/imports/{}/finish", plan.id);
        fixture.ask("POST", &finish, Some(Fixture::receipts(&plan, &[7, 7, 7]))).await;
        repositories::set_wanted(&fixture.api.db, plan.id, wanted).await.unwrap();
    }
    let running = Arc::new(parsed(fixture));
    fixture.api.hooks.goals = Arc::new(move || vec![entry(&running)]);
}

pub(super) fn entry(goal: &Arc<Goal>) -> Entry {
    Entry { name: goal.name.clone(), running: Some(Arc::clone(goal)), ..Entry::default() }
}

pub(super) fn edited(text: &str) -> Value {
    json!({ "path": "edit/copies-are-many.sql", "text": text })
}

#[tokio::test]
async fn a_difference_says_what_would_start_move_and_be_held() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let ask = edited(&RUNNING.replace("wanted < 3", "wanted = 3"));
        let (status, diff) = fixture.ask("POST", "/api/v1/goals/diff", Some(ask)).await;
        assert_eq!(status, StatusCode::OK, "{diff}");
        assert_eq!((&diff["before"], &diff["after"]), (&json!(1), &json!(2)));
        assert_eq!((&diff["added"], &diff["removed"], &diff["changed"]), (&json!(2), &json!(1), &json!(0)));
        let name = |row: &Value| {
            let subject = format!("repository:{}", row["subject"]["repository"]);
            format!("{} {}", row["sign"].as_str().unwrap(), diff["names"][subject].as_str().unwrap())
        };
        let rows: Vec<_> = diff["rows"].as_array().unwrap().iter().map(name).collect();
        assert_eq!(rows, ["- a", "+ b", "+ c"]);
        assert_eq!((&diff["attempts"], &diff["bytes"]), (&json!(2), &json!(20)), "{diff}");
        assert!(diff["held"][0].as_str().unwrap().contains("goal:copies-are-many"), "{diff}");
        // Nothing was written: no finding, no evaluation.
        assert!(goals::states(&fixture.api.db).await.unwrap().is_empty());
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_difference_names_the_brakes_that_an_evaluation_would_find() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let held = async |text: &str| {
            let (status, diff) = fixture.ask("POST", "/api/v1/goals/diff", Some(edited(text))).await;
            assert_eq!(status, StatusCode::OK, "{diff}");
            diff["held"].clone()
        };
        // A share is of all repositories where the goal does not say what it looks at.
        let half =
            RUNNING.replace("-- population: repositories\n", "").replace("brake:      1", "brake: 50%");
        assert_eq!(held(&half).await, json!([]));
        let all = half.replace("< 3", "< 5");
        let said = "held by the brake goal:copies-are-many, until a person approves, unless a fileserver that is lost \
                    or leaving explains all but 2";
        assert_eq!(held(&all).await, json!([said]));
        assert_eq!(held(&all.replace("-- brake:", "-- lane: last-copies\n-- brake:")).await, json!([]));
        let look = Look { cause: Some("many".into()), at: 1, looks: 3, patience: 0 };
        let name = "goal:copies-are-many".to_owned();
        brakes::look(&fixture.api.db, &[(name.clone(), look)]).await.unwrap();
        let already = "held by the brake goal:copies-are-many, until 3 evaluations in a row are below it";
        assert_eq!(held(&half).await, json!([already]));
        brakes::approve(&fixture.api.db, &[name], "ann", "right").await.unwrap();
        assert_eq!(held(&all).await, json!([]));
        let other =
            "INSERT INTO goal_states (goal, state, ended) VALUES ('copies-are-many', 'unmet', 'before')";
        let db = &fixture.api.db;
        crate::database::on_writer!(db, p => sqlx::query(other).execute(p).await.map(drop)).unwrap();
        assert_eq!(held(&all).await, json!([said]), "another text was approved");
        let many = "SELECT 100 * a.id + 10 * b.id + c.id AS repository_id, f.id AS fileserver_id, 'many' AS reason \
                    FROM repositories a, repositories b, repositories c, fileservers f WHERE f.id = 1";
        let header = "-- goal: copies-are-many\n-- summary: None.\n-- subject: replica\n-- repair: trim\n-- brake: none\n";
        let removals = held(&format!("{header}--\n{many}\n")).await;
        assert!(removals[0].as_str().unwrap().contains("the brake removals:copies-are-many"), "{removals}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn an_edit_in_observe_mode_starts_nothing_and_a_bad_one_is_an_answer() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let text = RUNNING.replace("-- brake:      1", "-- mode:       observe").replace("< 3", "< 5");
        let (_, diff) = fixture.ask("POST", "/api/v1/goals/diff", Some(edited(&text))).await;
        assert_eq!((&diff["added"], &diff["attempts"], &diff["bytes"]), (&json!(3), &json!(0), &json!(0)));
        assert_eq!((&diff["repair"], &diff["held"]), (&Value::Null, &json!([])), "{diff}");
        let bad = edited(&RUNNING.replace("FROM repositories", "FROM repository"));
        let (status, diff) = fixture.ask("POST", "/api/v1/goals/diff", Some(bad)).await;
        let problem = diff["problem"].as_str().unwrap_or_default();
        assert_eq!(status, StatusCode::OK);
        assert!(
            problem.starts_with("edit/copies-are-many.sql:9:") && problem.contains("(42P01); did you mean"),
            "{diff}"
        );
        let on_postgres = fixture.api.source.engine() == Engine::Postgres;
        let other = if on_postgres { "sqlite" } else { "postgres" };
        let ask = json!({ "path": format!("edit/copies-are-many.{other}.sql"), "text": RUNNING });
        let (_, diff) = fixture.ask("POST", "/api/v1/goals/diff", Some(ask)).await;
        let said = format!("edit/copies-are-many.{other}.sql: it is for {other}, and here");
        assert!(diff["problem"].as_str().unwrap().starts_with(&said), "{diff}");
        fixture.scratch.close().await;
    }
}

/// Tells SQL that controllers run this text.
async fn runs(fixture: &Fixture, text: &str) {
    let goal =
        Goal::parse(Path::new("goals/copies-are-many.sql"), text, fixture.api.source.engine()).unwrap();
    let declared = Declared {
        goal: goal.name,
        digest: Some(goal.digest),
        text: Some(goal.text),
        file_error: None,
        gave_way: None,
    };
    goals::declare(&fixture.api.db, &[declared]).await.unwrap();
}

#[tokio::test]
async fn an_edit_is_compared_with_what_controllers_run_and_not_with_its_own_file() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        // The file has the edit already, and this process has read it.
        runs(&fixture, &RUNNING.replace("wanted < 3", "wanted = 3")).await;
        let diff = async || fixture.ask("POST", "/api/v1/goals/diff", Some(edited(RUNNING))).await.1;
        let before = diff().await;
        assert_eq!(
            (&before["before"], &before["added"], &before["removed"]),
            (&json!(2), &json!(1), &json!(2))
        );
        assert_eq!(before["same_text"], false, "{before}");
        runs(&fixture, RUNNING).await;
        let after = diff().await;
        assert_eq!(
            (&after["before"], &after["added"], &after["same_text"]),
            (&json!(1), &json!(0), &json!(true))
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn of_a_bad_file_the_version_that_controllers_run_is_shown_and_its_error_is_told_at_once() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let running = Arc::new(parsed(&fixture));
        // Between the version that runs and the bad text this process read a third.
        runs(&fixture, &RUNNING.replace("wanted < 3", "wanted = 3")).await;
        let error = || Some("goals/new.sql:5:1: no".to_owned());
        let new = Entry { name: "new".into(), error: error(), ..Entry::default() };
        let bad = Entry { error: error(), ..entry(&running) };
        fixture.api.hooks.goals = Arc::new(move || vec![bad.clone(), new.clone()]);
        // What controllers said of the text before is over.
        let before = Declared {
            goal: "copies-are-many".into(),
            digest: goals::states(&fixture.api.db).await.unwrap()[0].digest.clone(),
            text: None,
            file_error: Some("goals/copies-are-many.sql:1:1: mended".into()),
            gave_way: None,
        };
        goals::declare(&fixture.api.db, &[before]).await.unwrap();
        let (_, ran) = fixture.ask("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!(ran["other_version"]["why"], json!(error()), "{ran}");
        assert_eq!((&ran["total"], &ran["other_version"]["shown"]), (&json!(2), &json!(true)), "{ran}");
        let (_, status) = fixture.ask("GET", "/api/v1/status", None).await;
        let told: Vec<_> =
            status["goals"].as_array().unwrap().iter().map(|goal| &goal["file_error"]).collect();
        assert_eq!(told, [&json!(error()), &json!(error())], "{status}");
        assert_eq!(status["health"]["codes"], json!(["GOAL_INVALID"]), "{status}");
        let (_, shown) = fixture.ask("GET", "/api/v1/goals/new", None).await;
        assert_eq!((&shown["state"], &shown["no_version"]), (&json!("unknown"), &json!(true)), "{shown}");
        let ask = json!({ "goals": ["new"] });
        let (status, answer) = fixture.ask("POST", "/api/v1/goals/evaluate", Some(ask)).await;
        assert!(
            status == StatusCode::NOT_FOUND && answer.to_string().contains("new.sql:5:1: no"),
            "{answer}"
        );
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_bad_edit_of_a_goal_that_no_controller_has_read_yet_is_told() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let error = || Some("goals/copies-are-many.sql:5:1: no".to_owned());
        let edited = Entry { error: error(), ..entry(&Arc::new(parsed(&fixture))) };
        fixture.api.hooks.goals = Arc::new(move || vec![edited.clone()]);
        assert!(goals::states(&fixture.api.db).await.unwrap().is_empty());
        for verb in ["run", "explain"] {
            let path = format!("/api/v1/goals/copies-are-many/{verb}");
            let (_, answer) = fixture.ask("GET", &path, None).await;
            assert_eq!(answer["other_version"]["why"], json!(error()), "{answer}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn what_returns_other_rows_than_were_meant_is_doubted_where_it_is_run() {
    for mut fixture in fixtures().await {
        let text = RUNNING.replace("wanted < 3", "wanted = NULL");
        let goal = Goal::parse(Path::new("goals/copies-are-many.sql"), &text, fixture.api.source.engine());
        let goal = Arc::new(goal.unwrap());
        fixture.api.hooks.goals = Arc::new(move || vec![entry(&goal)]);
        let (_, run) = fixture.ask("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!((&run["total"], &run["remarks"][0]["id"]), (&json!(0), &json!("odd-condition")), "{run}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn what_is_run_shows_repositories_by_their_names() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let (_, run) = fixture.ask("GET", "/api/v1/goals/copies-are-many/run", None).await;
        assert_eq!((&run["names"]["repository:1"], &run["total"]), (&json!("a"), &json!(1)), "{run}");
        let (_, why) = fixture.ask("GET", "/api/v1/why?subject=copies-are-many", None).await;
        assert!(why.to_string().contains("`trued goal run copies-are-many` what it returns"), "{why}");
        let (_, plan) = fixture.ask("GET", "/api/v1/goals/copies-are-many/explain", None).await;
        assert!(!plan["lines"].as_array().unwrap().is_empty(), "{plan}");
        let (ask, path) = (edited(RUNNING), "/api/v1/goals/check");
        let (_, checked) = fixture.ask("POST", path, Some(ask)).await;
        let of_plan = |all: &Value| {
            let all = all["remarks"].as_array().unwrap().iter();
            all.filter(|one| one["id"] == "large-scan").map(|one| one["why"].clone()).collect::<Vec<_>>()
        };
        assert_eq!(of_plan(&plan), of_plan(&checked), "the plan is told as the check tells it");
        assert_eq!(of_plan(&plan).len(), 1, "{plan}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_goal_that_rightly_looks_at_nothing_is_approved_and_asked_again() {
    for fixture in fixtures().await {
        let db = &fixture.api.db;
        let declared = Declared {
            goal: "all-well".into(),
            digest: Some("d".into()),
            text: None,
            file_error: None,
            gave_way: None,
        };
        goals::declare(db, &[declared]).await.unwrap();
        goals::record_population(db, "all-well", Some(5)).await.unwrap();
        let approve = |dry_run| json!({ "goal": "all-well", "reason": "moved away", "dry_run": dry_run });
        let path = "/api/v1/brakes/approve";
        let (status, _) = fixture.ask("POST", path, Some(approve(false))).await;
        assert_eq!(status, StatusCode::NOT_FOUND, "nothing holds, and it is not dead");
        for ask in ["backlog?goal=all-wel", "backlog/ids?goal=all-wel"] {
            let (status, slip) = fixture.ask("GET", &format!("/api/v1/{ask}"), None).await;
            assert_eq!((status, &slip["hint"]), (StatusCode::NOT_FOUND, &json!("did you mean all-well?")));
        }
        let slip = json!({ "goal": "all-wel", "reason": "moved away" });
        let (status, slip) = fixture.ask("POST", path, Some(slip)).await;
        assert_eq!((status, &slip["hint"]), (StatusCode::NOT_FOUND, &json!("did you mean all-well?")));
        let (status, slip) = fixture.ask("GET", "/api/v1/backlog?fileserver=nowhere", None).await;
        assert_eq!(
            (status, &slip["message"]),
            (StatusCode::NOT_FOUND, &json!("there is no fileserver \"nowhere\""))
        );
        goals::record_failure(db, "all-well", 1, 1, "GOAL_DEAD: it looked at nothing").await.unwrap();
        let (_, told) = fixture.ask("GET", "/api/v1/status", None).await;
        assert!(told["health"]["codes"].as_array().unwrap().contains(&json!("GOAL_DEAD")), "{told}");
        let (_, dry) = fixture.ask("POST", path, Some(approve(true))).await;
        assert_eq!(dry["changed"], false);
        assert_eq!(goals::population(db, "all-well").await.unwrap(), Some(5));
        let (status, changed) = fixture.ask("POST", path, Some(approve(false))).await;
        assert_eq!((status, &changed["changed"]), (StatusCode::OK, &json!(true)), "{changed}");
        assert_eq!(goals::population(db, "all-well").await.unwrap(), None);
        assert_eq!(*fixture.nudged.lock().unwrap(), ["all-well"]);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn how_much_a_goal_matters_is_told_to_people_and_to_alerts() {
    for mut fixture in fixtures().await {
        let text = RUNNING.replace("-- subject:", "-- severity:   high\n-- subject:");
        let goal = Goal::parse(Path::new("goals/copies-are-many.sql"), &text, fixture.api.source.engine());
        let goal = Arc::new(goal.unwrap());
        let declared = Declared {
            goal: goal.name.clone(),
            digest: Some(goal.digest.clone()),
            text: None,
            file_error: None,
            gave_way: None,
        };
        goals::declare(&fixture.api.db, &[declared]).await.unwrap();
        fixture.api.hooks.goals = Arc::new(move || vec![entry(&goal)]);
        let (_, shown) = fixture.ask("GET", "/api/v1/goals/copies-are-many", None).await;
        assert_eq!(shown["severity"], "high", "{shown}");
        let (_, metrics) = fixture.ask("GET", "/metrics", None).await;
        let metrics = metrics.as_str().unwrap();
        for value in ["severity=\"high\"} 1", "severity=\"normal\"} 0"] {
            let line = format!("trued_goal_severity{{goal=\"copies-are-many\",{value}");
            assert!(metrics.contains(&line), "{line} is not in\n{metrics}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn an_answer_about_another_version_than_the_one_on_disk_says_so() {
    for mut fixture in fixtures().await {
        fleet(&mut fixture).await;
        let running = Arc::new(parsed(&fixture));
        let declared = |digest: &str, gave_way: Option<&str>| Declared {
            goal: running.name.clone(),
            digest: Some(digest.to_owned()),
            text: None,
            file_error: gave_way.map(|_| "copies-are-many.sql:9:1: timed out after 2s".to_owned()),
            gave_way: gave_way.map(str::to_owned),
        };
        let paths = ["", "/run", "/explain"].map(|end| format!("/api/v1/goals/copies-are-many{end}"));
        let told = async |path: &str| fixture.ask("GET", path, None).await.1["other_version"].clone();
        goals::declare(&fixture.api.db, &[declared(&running.digest, None)]).await.unwrap();
        for path in &paths {
            assert_eq!(told(path).await, Value::Null, "{path}");
        }
        // Its controllers found out what this process has not heard yet.
        goals::declare(&fixture.api.db, &[declared("before", Some(&running.digest))]).await.unwrap();
        for path in &paths {
            let other = told(path).await;
            assert_eq!(
                (&other["digest"], &other["shown"]),
                (&json!("before"), &json!(false)),
                "{path} {other}"
            );
            assert!(other["since"].as_i64() > Some(1_000_000), "{other}");
            assert_eq!(other["why"], "copies-are-many.sql:9:1: timed out after 2s");
        }
        // Now it has: what is shown is what runs.
        goals::declare(&fixture.api.db, &[declared(&running.digest, Some("edit"))]).await.unwrap();
        let error = Some("copies-are-many.sql:9:1: timed out after 2s".to_owned());
        let shown = Entry { error, gave_way: Some("edit".into()), ..entry(&running) };
        fixture.api.hooks.goals = Arc::new(move || vec![shown.clone()]);
        let told = async |path: &str| fixture.ask("GET", path, None).await.1["other_version"].clone();
        for path in &paths {
            let other = told(path).await;
            assert_eq!(
                (&other["digest"], &other["shown"]),
                (&json!(running.digest), &json!(true)),
                "{other}"
            );
        }
        fixture.scratch.close().await;
    }
}
