//! Tests what a change needs before it is applied. The simulator is a double, so these tests also
//! show what is stopped when a simulation overlooks it.

use super::ApiFixture;
use super::dry_runs::RUNNING_GOAL;
use super::revisions::{apply, apply_ok, files, fleets, latest, post_as, request};
use axum::http::StatusCode;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Semaphore;
use trued_admin::Simulator;
use trued_db::testing::query;
use trued_model::revision::{ChangeReview, RiskKind};
use trued_model::simulation::{
    AffectedRepositories, Cost, Fault, GoalConflict, Regression, Sample, Scenario, SimulationError,
    SimulationReport, SubjectGroup,
};
use trued_revisions::Definitions;
use trued_testkit::goals::builtin;

const REVISIONS: &str = "/api/v1/revisions";

const EU_RULE: &str = "\
-- summary: Repositories under eu/ are stored only in the EU.
-- kind:    strict-placement
SELECT repository_id, fileserver_id
  FROM placements
 WHERE repository LIKE 'eu/%'
   AND fileserver_id NOT IN (SELECT fileserver_id FROM fileserver_labels
                              WHERE key = 'region' AND value = 'eu');
";

enum FakeSimulator {
    Returns(Box<Result<SimulationReport, SimulationError>>),
    /// Never finishes, and adds a permit for each simulation.
    Stuck(Arc<Semaphore>),
}

impl Simulator for FakeSimulator {
    fn run<'a>(
        &'a self,
        _current: Arc<Definitions>,
        _proposed: Option<Arc<Definitions>>,
        _scenario: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>> {
        match self {
            Self::Returns(result) => std::future::ready(Result::clone(result)).boxed(),
            Self::Stuck(stuck) => {
                stuck.add_permits(1);
                std::future::pending().boxed()
            }
        }
    }
}

fn edit(goal: &str, text: &str) -> Value {
    json!({ "edit": { format!("goals/{goal}.sql"): text } })
}

fn edit_builtin(goal: &str, from: &str, to: &str) -> Value {
    let text = builtin(&format!("goals/{goal}.sql"));
    assert!(text.contains(from), "{goal}: {from}");
    edit(goal, &text.replace(from, to))
}

fn set(key: &str, value: &str) -> Value {
    json!({ "set": { key: value } })
}

async fn empty_fleet() -> ApiFixture {
    let mut fixture = super::fixture().await;
    fixture.install(&[]).await;
    fixture
}

/// Returns what the plan demands, having checked that an apply demands exactly that.
async fn needs(fixture: &ApiFixture, operator: &str, source: Value) -> String {
    let (_, plan) = fixture.send("POST", "/api/v1/plan", Some(json!({ "source": source }))).await;
    assert_eq!(plan["review"]["errors"], json!([]), "{plan}");
    let review: ChangeReview = serde_json::from_value(plan["review"].clone()).unwrap();
    let flags = review.flags().join(" ");
    let mut change = request(source, review.base);
    if !flags.is_empty() {
        let (_, refusal) = apply(fixture, change.clone()).await;
        assert_eq!(refusal["code"], "unsafe", "{refusal}");
        assert!(refusal["message"].as_str().unwrap().contains(&flags), "{refusal}");
    }

    change["confirm"] = json!(review.confirmation);
    change["accept"] = review.risks.iter().map(|risk| risk.kind.as_str()).collect();
    change["dry_run"] = json!(true);
    let status = post_as(fixture, operator, REVISIONS, &change).await;
    if !review.needs_admin() {
        assert_eq!(status, StatusCode::OK);
        return flags;
    }
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert_eq!(apply(fixture, change).await.0, StatusCode::OK);
    format!("admin {flags}").trim_end().to_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn weakening_a_strict_rule_needs_an_admin_and_a_confirmed_number() {
    for fixture in fleets().await {
        let operator = fixture.token("olga", "operator").await;
        let db = &fixture.api.admin.db;
        let label = "INSERT INTO fileserver_labels (fileserver_id, key, value)
                     SELECT fileserver_id, 'region', 'eu' FROM replicas WHERE repository_id = 2";
        query(db, label).execute().await.unwrap();
        let misspelled = edit("eu", &EU_RULE.replace("'eu'", "'EU'"));
        // No repository is affected yet, but none could be created.
        assert_eq!(needs(&fixture, &operator, misspelled.clone()).await, "admin --confirm 0");
        query(db, "UPDATE repositories SET name = 'eu/b' WHERE id = 2").execute().await.unwrap();
        assert_eq!(needs(&fixture, &operator, misspelled).await, "admin --confirm 3");
        apply_ok(&fixture, edit("eu", EU_RULE)).await;

        for (source, expected) in [
            // One repository may leave the EU, and its three copies there are deleted.
            (edit("eu", &EU_RULE.replace("NOT IN", "IN")), "admin --confirm 4"),
            (edit("eu", &EU_RULE.replace("strict-", "")), "admin --confirm 1"),
            (edit("eu", &EU_RULE.replace("eu/%", "eu/b%")), "admin --confirm 0"),
            (edit("eu", &format!("-- mode: observe\n{EU_RULE}")), "admin --confirm 1"),
            (edit("eu", &format!("-- window: 01:00-05:00 UTC\n{EU_RULE}")), "admin"),
            (json!({ "revision": 1 }), "admin --confirm 1"),
            (edit("eu", &EU_RULE.replace("NOT IN", "not /* Outside. */ in")), ""),
        ] {
            assert_eq!(needs(&fixture, &operator, source.clone()).await, expected, "{source}");
        }

        let mut rollback = request(json!({ "revision": 1 }), 2);
        rollback["emergency"] = json!(true);
        assert_eq!(apply(&fixture, rollback).await.1["code"], "unsafe");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_change_that_would_refuse_clients_needs_an_admin_and_a_confirmation() {
    let rule = |condition| edit("eu", &EU_RULE.replace("repository LIKE 'eu/%'", condition));
    for fixture in fleets().await {
        let operator = fixture.token("olga", "operator").await;
        for source in [
            set("routing.rules", "/read => /rack/misspelled | /fail"),
            set("replication.default", "16"),
            rule("owner = 'asia'"),
            rule("repository LIKE '%-secret'"),
            rule(
                "repository_id IN (SELECT repository_id FROM repository_labels
                                     WHERE key = 'tier' AND value = 'gold')",
            ),
        ] {
            assert_eq!(
                needs(&fixture, &operator, source.clone()).await,
                "admin --confirm 0",
                "{source}"
            );
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn only_an_admin_changes_what_heals_backs_up_or_deletes() {
    let fixture = empty_fleet().await;
    let operator = fixture.token("olga", "operator").await;
    for (key, value, expected) in [
        ("goals.backups-current.mode", "observe", "admin"),
        ("goals.backups-current.param.delay", "500d", "admin"),
        ("goals.backups-current.breaker", "1", "admin"),
        ("goals.backups-current.schedule", "0 0 0 29 2 *", "admin"),
        ("goals.replicas-match.window", "01:00-01:30 UTC", "admin"),
        ("goals.removals-finish.mode", "observe", "admin"),
        ("goals.removals-finish.param.retention", "2s", "admin --confirm 0"),
        ("replication.default", "2", "admin --confirm 0"),
        ("goals.backups-current.param.delay", "1h", "admin"),
        ("goals.replicas-packed.window", "01:00-05:00 UTC", ""),
        ("goals.disks-balance.mode", "observe", ""),
        ("goals.backups-verified.mode", "observe", "admin"),
        ("goals.pushes-finish.param.after", "5h", "admin"),
        ("limits.re-replicate.in_flight", "1", "admin"),
        ("limits.fleet.in_flight", "1", "admin"),
        ("limits.purge.starts_per_minute", "1000000", "admin"),
        ("limits.purge.starts_per_minute", "1", ""),
        ("limits.rebalance.in_flight", "1", ""),
    ] {
        assert_eq!(needs(&fixture, &operator, set(key, value)).await, expected, "{key} {value}");
    }
    for key in ["limits.back-up.in_flight", "limits.resync.per_rack", "limits.fleet.in_flight"] {
        assert_eq!(apply(&fixture, request(set(key, "0"), 1)).await.0, StatusCode::BAD_REQUEST);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn inverted_healing_goal_fails_its_fixture_and_restoring_it_needs_no_flag() {
    let fixture = empty_fleet().await;
    let operator = fixture.token("olga", "operator").await;
    let inverted = edit_builtin("replicas-suffice", "count < repl", "count > repl");
    let needed = needs(&fixture, &operator, inverted.clone()).await;
    assert_eq!(needed, "admin --accept fixture");

    let mut change = request(inverted, 1);
    change["accept"] = json!([RiskKind::Blocked]);
    assert_eq!(apply(&fixture, change.clone()).await.1["code"], "unsafe");
    change["accept"] = json!(RiskKind::ALL);
    assert_eq!(apply(&fixture, change).await.1["revision"], 2);
    assert_eq!(needs(&fixture, &operator, files(RUNNING_GOAL)).await, "admin");
}

#[tokio::test]
async fn comments_need_nothing_and_keep_allowances_and_privileges() {
    let fixture = empty_fleet().await;
    query(&fixture.api.admin.db, "UPDATE goal_states SET budget_allowance = 5")
        .execute()
        .await
        .unwrap();
    let mut commented = trued_revisions::builtin_files();
    commented.retain(|path, _| path.starts_with("goals/"));
    for text in commented.values_mut() {
        *text = text.replace("-- summary:", "-- summary: Ours.").replace("\n  FROM", " -- x\nfrom");
    }
    let applied = apply_ok(&fixture, json!({ "files": commented })).await;
    assert_eq!(applied["plan"]["review"]["admin_reasons"], json!([]));
    let definitions = fixture.api.admin.definitions.current();
    assert_eq!(definitions.files.operator, commented);
    assert!(definitions.goals.keys().all(|goal| definitions.is_shipped(goal)));
    let revoked = "SELECT count(*) FROM goal_states WHERE budget_allowance IS NULL";
    let revoked: i64 = query(&fixture.api.admin.db, revoked).scalar().await.unwrap();
    assert_eq!(revoked, 0);
}

#[tokio::test]
async fn changed_goal_must_pass_its_fixture() {
    let fixture = empty_fleet().await;
    let narrower = "WHERE rack <> 'rack-3' AND accepts_replicas";
    apply_ok(&fixture, edit_builtin("disks-balance", "WHERE accepts_replicas", narrower)).await;

    let cases = "[[case]]\nname = \"enough\"\nrepositories = [{ name = \"x\" }]\nexpect = []\n";
    for (condition, is_applied) in [("< 9", false), ("< 3", true)] {
        let mut change = request(files(&RUNNING_GOAL.replace("< 3", condition)), 2);
        change["fixtures"] = json!({ "copies-are-many": cases });
        let (status, response) = apply(&fixture, change).await;
        assert_eq!(status.is_success(), is_applied, "{response}");
    }
}

#[tokio::test]
async fn simulated_outcome_decides_what_a_change_needs() {
    let mut fixture = empty_fleet().await;
    let operator = fixture.token("olga", "operator").await;
    let group = |goal: &str| {
        vec![SubjectGroup { goal: goal.into(), reason: "x".into(), count: 12, subjects: vec![] }]
    };
    let conflicts = vec![GoalConflict {
        goals: ["a".into(), "b".into()],
        repositories: 1,
        example: "x".into(),
    }];
    let regressions = vec![Regression { fault: Fault::OutdatedBackup, message: "x".into() }];
    let weakened = AffectedRepositories { count: 2, names: Vec::new() };
    let cost = Cost { stored: trued_model::ByteSize::gib(1), repositories: 7, ..Cost::default() };
    let sample = Sample { simulated: 10, repositories: 100, unexamined: 50 };
    let idle = SimulationReport::default;
    for (result, expected) in [
        (Ok(SimulationReport { blocked: group("x"), ..idle() }), "--accept blocked"),
        (Ok(SimulationReport { conflicts, ..idle() }), "--accept conflict"),
        (Ok(SimulationReport { regressions, ..idle() }), "admin --accept stops-backups"),
        (
            Ok(SimulationReport { deleted: group("orphans-removed"), ..idle() }),
            "admin --confirm 12",
        ),
        (Ok(SimulationReport { weakened, ..idle() }), "admin --confirm 2"),
        (Ok(SimulationReport { cost, ..idle() }), "--confirm 7"),
        (Ok(SimulationReport { sample: Some(sample), ..idle() }), "admin --confirm 50"),
        (Ok(SimulationReport { removed: 12, ..idle() }), ""),
        (Ok(SimulationReport { notes: vec!["sampled".into()], ..idle() }), ""),
        (
            Ok(SimulationReport { incomplete: vec!["x".into()], ..idle() }),
            "admin --accept incomplete",
        ),
        (Err(SimulationError::Failed("timed out".into())), "admin --accept incomplete"),
    ] {
        fixture.api_mut().admin.simulator = Arc::new(FakeSimulator::Returns(Box::new(result)));
        assert_eq!(needs(&fixture, &operator, files(RUNNING_GOAL)).await, expected);
    }
    assert_eq!(latest(&fixture).await, 1);
}

#[tokio::test]
async fn changes_do_not_wait_for_plans_nor_an_emergency_rollback_for_anything() {
    let mut fixture = empty_fleet().await;
    apply_ok(&fixture, files(RUNNING_GOAL)).await;
    let stuck = Arc::new(Semaphore::new(0));
    fixture.api_mut().admin.simulator = Arc::new(FakeSimulator::Stuck(Arc::clone(&stuck)));
    let plan = json!({ "source": { "revision": 1 } });
    let rollback = request(json!({ "revision": 1 }), 2);
    let slow = [("/api/v1/plan", &plan), (REVISIONS, &rollback)].repeat(2).into_iter();
    let slow = slow.map(|(path, body)| Box::pin(fixture.send("POST", path, Some(body.clone()))));

    let emergency = Box::pin(async {
        stuck.acquire_many(4).await.unwrap().forget();
        let planner = fixture.token("paul", "planner").await;
        let privileged = json!({ "source": { "revision": 1 }, "before_apply": true });
        let status = post_as(&fixture, &planner, "/api/v1/plan", &privileged).await;
        assert_eq!(status, StatusCode::FORBIDDEN);

        let mut change = request(json!({ "files": {} }), 2);
        change["emergency"] = json!(true);
        assert_eq!(apply(&fixture, change.clone()).await.0, StatusCode::BAD_REQUEST);
        change["source"] = json!({ "revision": 1 });
        let operator = fixture.token("olga", "operator").await;
        assert_eq!(post_as(&fixture, &operator, REVISIONS, &change).await, StatusCode::FORBIDDEN);
        apply(&fixture, change).await.1
    });
    tokio::select! {
        (ended, ..) = futures::future::select_all(slow) => panic!("not stuck: {ended:?}"),
        applied = emergency => assert_eq!(applied["revision"], 3, "{applied}"),
    }
}
