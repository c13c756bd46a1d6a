//! Tests exceptions through the API.

use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};
use super::reporting::merge;
use super::{ApiFixture, fixture};
use axum::http::StatusCode;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Notify;
use trued_admin::state::UnappliedEdit;
use trued_admin::{ErrorKind, FileWatcher, Simulator};
use trued_db::policy::exceptions;
use trued_db::testing;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_revisions::Definitions;

const GOAL: &str = "copies-are-many";
const HOUR: i64 = 3_600_000;

fn request(effect: &Value) -> Value {
    json!({ "effect": effect, "for_ms": HOUR, "reason": "a rack moves" })
}

fn pause(goal: &str) -> Value {
    request(&json!({ "kind": "pause", "goal": goal }))
}

fn mute(code: &str) -> Value {
    request(&json!({ "kind": "mute", "code": code }))
}

fn limit(name: &str, value: &str) -> Value {
    request(&json!({ "kind": "limit", "name": name, "value": value }))
}

fn quota(dimension: &str, name: &str, percent: u8) -> Value {
    request(&json!({ "kind": "quota", "dimension": dimension, "name": name, "percent": percent }))
}

fn debug(key: &str, value: impl Into<Value>) -> Value {
    let rule = with(json!({ "action": "fail", "percent": 5 }), key, value);
    request(&json!({ "kind": "debug", "rule": rule }))
}

fn with(mut object: Value, key: &str, value: impl Into<Value>) -> Value {
    object[key] = value.into();
    object
}

fn endless(request: Value) -> Value {
    with(request, "for_ms", Value::Null)
}

async fn try_add(fixture: &ApiFixture, request: Value) -> (StatusCode, Value) {
    fixture.send("POST", "/api/v1/exceptions", Some(request)).await
}

/// Returns the message.
async fn add(fixture: &ApiFixture, request: Value) -> String {
    let (_, response) = try_add(fixture, request).await;
    assert_eq!(response["changed"], true, "{response}");
    response["message"].to_string()
}

async fn end(fixture: &ApiFixture, name: &str, dry_run: bool) -> Value {
    let request = json!({ "name": name, "dry_run": dry_run });
    fixture.send("POST", "/api/v1/exceptions/end", Some(request)).await.1
}

async fn get(fixture: &ApiFixture, path: &str) -> Value {
    fixture.send("GET", &format!("/api/v1{path}"), None).await.1
}

async fn list(fixture: &ApiFixture) -> Value {
    get(fixture, "/exceptions").await["exceptions"].take()
}

async fn assert_shows(fixture: &ApiFixture, path: &str, expected: &str) {
    let (_, text) = fixture.send("GET", path, None).await;
    assert!(text.as_str().unwrap().contains(expected), "{expected}: {text}");
}

async fn expire(fixture: &ApiFixture) {
    let sql = "UPDATE exceptions SET until = 1 WHERE until IS NOT NULL";
    testing::query(&fixture.api.admin.db, sql).execute().await.unwrap();
}

// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn every_kind_is_validated_shown_audited_and_ended() {
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
        for (request, target) in [
            (pause(GOAL), GOAL),
            (mute("redis_down"), "REDIS_DOWN"),
            (limit("resync.bytes_per_second", "20MiB"), "resync.bytes_per_second"),
            (quota("repository", "a", 5), "repository:a"),
            (quota("address", "::ffff:192.0.2.1", 5), "address:192.0.2.1"),
            (quota("address", "2001:db8::1", 5), "address:2001:db8::"),
            (debug("repository", "a"), "fail 5% of reads of a"),
        ] {
            for (key, value, expected) in [
                ("reason", json!(" "), 400),
                ("for_ms", json!(0), 400),
                ("for_ms", json!(i64::MAX), 400),
                ("dry_run", json!(true), 200),
            ] {
                let (status, body) = try_add(&fixture, with(request.clone(), key, value)).await;
                assert_eq!(status, expected, "{target} {key}: {body}");
            }
            assert_eq!(list(&fixture).await, json!([]));

            add(&fixture, with(request.clone(), "reason", "replaced")).await;
            add(&fixture, request).await;
            let listed = list(&fixture).await;
            assert_eq!(listed[0]["reason"], "a rack moves");
            assert_eq!(listed[0]["author"], "local");
            assert_eq!(get(&fixture, "/status").await["exceptions"], listed);
            let (_, plan) = fixture.send("POST", "/api/v1/plan", Some(json!({}))).await;
            assert_eq!(plan["exceptions"], listed);
            assert_shows(&fixture, "/", "(local: a rack moves)").await;
            let entry = &get(&fixture, "/audit").await["changes"][0];
            assert_eq!(entry["action"], "exception.add");
            assert_eq!(entry["subject"], target);

            let id = listed[0]["id"].to_string();
            assert_eq!(end(&fixture, &id, true).await["changed"], false);
            assert_eq!(end(&fixture, target, false).await["changed"], true);
            assert_eq!(end(&fixture, &id, false).await["changed"], false);
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn invalid_exception_is_explained_and_not_stored() {
    let mut fixture = fixture().await;
    fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
    let suggestion = "`trued exception mute GOAL_UNMET:copies-are-many --for 2h";
    for (request, expected, text) in [
        (pause("copies-are-mny"), 404, "did you mean copies-are-many?"),
        (with(endless(pause(GOAL)), "until", 5), 400, "in the future"),
        (endless(mute("REDIS_DOWN")), 400, "needs an expiry"),
        (mute("REDIS_DOWNN"), 404, "did you mean REDIS_DOWN?"),
        (mute("LAST_REPLICA"), 409, "cannot be muted"),
        (mute("HEALING_PAUSED"), 409, "cannot be muted"),
        (mute(GOAL), 404, suggestion),
        (mute("copies-are-mny"), 404, suggestion),
        (mute("GOAL_UNMET=copies-are-many"), 404, suggestion),
        (mute("GOAL_UNMET"), 404, "GOAL_UNMET:NAME"),
        (mute("GOAL_UNMET:copies-are-mny"), 404, "did you mean copies-are-many?"),
        (mute("zorkmid"), 404, "for an unmet goal: GOAL_UNMET:NAME"),
        (mute("headroom-remains"), 404, "GOAL_UNMET:headroom-remains"),
        (limit("resync.per_rak", "1"), 404, "did you mean resync.per_rack?"),
        (limit("resync.in_flight", "0"), 400, "not within"),
        (limit("purge.in_flight", "100000"), 409, "can delete data"),
        (quota("user", "ci", 101), 400, "0 to 100%"),
        (quota("user", "", 5), 400, "empty"),
        (quota("address", "ci", 5), 400, "not an IP address"),
        (quota("repository", "missing", 5), 404, "missing"),
        (with(quota("user", "ci", 5), "for_ms", 720 * HOUR + 1), 400, "within 30d"),
        (with(debug("user", "ci"), "for_ms", HOUR + 1), 400, "within 1h"),
        (debug("percent", 0), 400, "1 to 100%"),
        (debug("percent", 101), 400, "1 to 100%"),
        (debug("action", "delay"), 400, "needs a delay"),
        (debug("delay_ms", 5), 400, "takes no delay"),
        (debug("user", ""), 400, "empty"),
        (debug("repository", "missing"), 404, "missing"),
        (debug("fileserver", "missing"), 404, "missing"),
    ] {
        let (status, body) = try_add(&fixture, request.clone()).await;
        assert!(status == expected && body.to_string().contains(text), "{request}: {body}");
    }
    assert_eq!(list(&fixture).await, json!([]));
}

#[tokio::test]
async fn count_is_bounded_without_expired_and_replaced_exceptions() {
    let fixture = fixture().await;
    for percent in (1..=16).chain([1]) {
        add(&fixture, debug("percent", percent)).await;
    }
    for dry_run in [true, false] {
        let (_, body) = try_add(&fixture, with(debug("percent", 17), "dry_run", dry_run)).await;
        assert_eq!(body["message"], "the limit of 16 debug exceptions is reached");
    }
    expire(&fixture).await;
    add(&fixture, debug("percent", 17)).await;
}

#[tokio::test]
async fn mute_silences_a_warning_until_it_expires() {
    let mut fixture = fixture().await;
    let goal = fixture
        .declare(
            "copies-are-many",
            &RUNNING_GOAL.replace("repair:  re-replicate", "severity: high"),
        )
        .await;
    merge(&fixture, &goal, 1).await;
    assert!(add(&fixture, pause(GOAL)).await.contains("no repair, so the pause has no effect"));
    let status = get(&fixture, "/status").await;
    assert_eq!(status["goals"][0]["paused"]["no_effect"], true);
    assert_eq!(status["health"]["level"], "HEALTH_WARN");

    add(&fixture, mute("goal_unmet:copies-are-many")).await;
    let health = get(&fixture, "/status").await["health"].take();
    assert_eq!(health["level"], "HEALTH_OK", "{health}");
    assert_eq!(health["muted"][0]["code"], "GOAL_UNMET:copies-are-many");
    assert_shows(&fixture, "/metrics", "trued_goal_muted{goal=\"copies-are-many\"} 1").await;
    assert_shows(&fixture, "/metrics", "trued_goals_paused 1").await;
    expire(&fixture).await;
    assert_eq!(get(&fixture, "/status").await["health"]["level"], "HEALTH_WARN");
}

#[tokio::test]
async fn pause_outlives_revisions_and_never_expires_once_its_goal_deletes() {
    for mut fixture in fixtures().await {
        fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
        add(&fixture, pause(GOAL)).await;
        fixture.install(&[]).await;
        assert!(list(&fixture).await[0]["until"].is_i64());

        fixture
            .install(&[(
                "copies-are-many",
                &RUNNING_GOAL.replace("re-replicate", "remove-repository"),
            )])
            .await;
        expire(&fixture).await;
        assert_eq!(list(&fixture).await[0]["effect"]["goal"], GOAL);
        assert!(add(&fixture, pause(GOAL)).await.contains("never expires"));
        expire(&fixture).await;

        fixture.install(&[]).await;
        let misspelled = end(&fixture, "copies-are-mny", false).await;
        assert_eq!(misspelled["hint"], "did you mean copies-are-many?");
        assert_eq!(end(&fixture, GOAL, false).await["changed"], true);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn holding_back_healing_warns_and_needs_an_admin_beyond_a_day() {
    let mut fixture = fixture().await;
    fixture.install(&[("copies-are-many", RUNNING_GOAL)]).await;
    let admin = &fixture.api.admin;
    let operator = Operator { name: "ann".into(), role: OperatorRole::Operator };
    let refusal = async |request: Value| {
        let request = serde_json::from_value(request).unwrap();
        let result = trued_admin::exceptions::add(admin, operator.clone(), request).await;
        result.err().map(|error| error.kind)
    };
    for (request, hinders) in [
        (pause(GOAL), true),
        (pause("backups-current"), true),
        (limit("fleet.in_flight", "1"), true),
        (limit("resync.bytes_per_second", "64KiB"), true),
        (limit("resync.bytes_per_second", "0"), false),
        (limit("resync.in_flight", "100000"), false),
        (pause("disks-balance"), false),
        (limit("purge.in_flight", "1"), false),
    ] {
        let too_long = with(request.clone(), "for_ms", 24 * HOUR + 1);
        assert_eq!(refusal(too_long).await, hinders.then_some(ErrorKind::Forbidden), "{request}");
        assert_eq!(refusal(with(request.clone(), "for_ms", 24 * HOUR)).await, None);
        let codes = get(&fixture, "/status").await["health"]["codes"].to_string();
        assert_eq!(codes.contains("HEALING_PAUSED"), hinders, "{request}");
        expire(&fixture).await;
    }
    assert_eq!(refusal(endless(pause("removals-finish"))).await, None);
    assert_eq!(refusal(endless(pause(GOAL))).await, Some(ErrorKind::Forbidden));
    add(&fixture, endless(pause(GOAL))).await;

    assert_eq!(refusal(debug("percent", 5)).await, Some(ErrorKind::Forbidden));
    add(&fixture, debug("percent", 5)).await;
    let request = serde_json::from_value(json!({ "name": "fail 5% of reads" })).unwrap();
    let error = trued_admin::exceptions::end(admin, operator, request).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Forbidden);
}

// In another system, a limit of 100 million once hung a store for eight hours.
#[tokio::test]
async fn limit_override_is_range_checked() {
    let fixture = fixture().await;
    let name = "re-replicate.per_fileserver";
    let effective = async || {
        let row = &get(&fixture, "/repairs/re-replicate").await["limits"][1];
        json!([row["value"], row["owner"]])
    };
    add(&fixture, limit(name, "9")).await;
    let (_, problem) = try_add(&fixture, limit(name, "100000000")).await;
    assert_eq!(problem["message"], format!("{name}: 100000000 is not within 1 to 1000; keeping 9"));
    assert_eq!(effective().await, json!([9, "exception"]));
    expire(&fixture).await;
    assert_eq!(effective().await, json!([128, "file"]));
}

#[tokio::test]
async fn temporary_limit_never_lets_deletion_exceed_a_later_policy() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    add(&fixture, limit("purge.in_flight", "2")).await;
    let admin = &fixture.api.admin;
    trued_revisions::testing::set(&admin.db, &[("limits.purge.in_flight", "1")]).await;
    let definitions = admin.definitions.refresh().await.unwrap();
    assert_eq!(definitions.temporary_limits(&exceptions::all(&admin.db).await.unwrap()), []);
}

#[tokio::test]
async fn an_operator_cannot_release_deletions_that_someone_else_has_paused() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    let token = fixture.token("olga", "operator").await;
    add(&fixture, pause("removals-finish")).await;
    for (goal, expected) in
        [("removals-finish", StatusCode::FORBIDDEN), ("quarantine-purged", StatusCode::OK)]
    {
        for (path, body) in [
            ("/api/v1/exceptions", pause(goal)),
            ("/api/v1/exceptions/end", json!({ "name": goal })),
        ] {
            assert_eq!(
                super::revisions::post_as(&fixture, &token, path, &body).await,
                expected,
                "{path} {goal}"
            );
        }
    }
}

/// A simulator and a watcher that never finish.
#[derive(Default)]
struct Busy {
    started: Notify,
}

impl Simulator for Busy {
    fn run<'a>(
        &'a self,
        _: Arc<Definitions>,
        _: Option<Arc<Definitions>>,
        _: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>> {
        self.started.notify_one();
        Box::pin(std::future::pending())
    }
}

impl FileWatcher for Busy {
    fn sync(&self) -> BoxFuture<'_, ()> {
        panic!("waited for the watcher")
    }

    fn saved(&self) -> BoxFuture<'_, trued_model::revision::DefinitionFiles> {
        panic!("waited for the watcher")
    }

    fn unapplied(&self) -> Option<UnappliedEdit> {
        None
    }
}

#[tokio::test]
async fn pause_waits_for_neither_the_simulator_nor_the_watcher() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    let busy = Arc::new(Busy::default());
    fixture.api_mut().admin.simulator = Arc::<Busy>::clone(&busy);
    let mut plans = tokio::task::JoinSet::new();
    // More requests than there are review slots of either kind.
    for before_apply in [true, false].repeat(8) {
        let admin = fixture.api.admin.clone();
        let request = trued_api_types::PlanRequest { before_apply, ..Default::default() };
        plans.spawn(async move {
            trued_admin::reconciliation::plans::plan(&admin, Operator::local(), request).await
        });
    }
    busy.started.notified().await;
    fixture.api_mut().admin.file_watcher = Some(busy);
    add(&fixture, pause("removals-finish")).await;
    assert!(plans.try_join_next().is_none());
}
