//! Limits, the backlog's verbs, and a backlog that stands still, as the commands ask for them.

use super::super::backlog::Asked;
use super::{Body, Fixture, Request, fixture, here, key, router, to_bytes};
use crate::database::{drains, fileservers};
use crate::model::fleet::{Health, Intent};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::time::Duration;
use tower::ServiceExt as _;

// Elsewhere a limit of a hundred million once hung a store for eight hours.
#[tokio::test]
async fn a_limit_is_set_within_its_bounds_and_refused_beyond_them() {
    let fixture = fixture().await;
    let path = "/api/v1/limits/re-replicate.per_fileserver";
    let set = async |value: Option<&str>| {
        let ask = json!({ "value": value, "reason": "night shift" });
        fixture.ask("PUT", path, Some(ask)).await
    };
    let held = async || {
        let (_, list) = fixture.ask("GET", "/api/v1/limits", None).await;
        let rows = list["limits"].as_array().unwrap().clone();
        let one = rows.into_iter().find(|row| row["name"] == "re-replicate.per_fileserver").unwrap();
        (one["value"].as_i64().unwrap(), one["owner"].as_str().unwrap().to_owned())
    };
    assert_eq!(held().await, (4, "file".to_owned()));
    let (status, problem) = set(Some("100000000")).await;
    assert_eq!((status, problem["code"].as_str()), (StatusCode::BAD_REQUEST, Some("bad-request")));
    let message = "re-replicate.per_fileserver: 100000000 is not within 1 to 1000; it stays 4";
    assert_eq!(problem["message"], message);
    assert_eq!(held().await, (4, "file".to_owned()));
    let (status, changed) = set(Some("9")).await;
    assert_eq!((status, changed["changed"].as_bool()), (StatusCode::OK, Some(true)));
    assert_eq!(changed["message"], "re-replicate.per_fileserver is 9 (run time); it was 4");
    assert_eq!(held().await, (9, "run time".to_owned()));
    let (_, row) = fixture.ask("GET", "/api/v1/repairs/re-replicate", None).await;
    assert_eq!(row["limits"][1]["value"], 9);
    set(None).await;
    assert_eq!(held().await, (4, "file".to_owned()));
    let ask = json!({ "value": "1", "reason": " " });
    assert_eq!(fixture.ask("PUT", path, Some(ask)).await.0, StatusCode::BAD_REQUEST);
    let ask = json!({ "value": "1", "reason": "x" });
    let (status, problem) = fixture.ask("PUT", "/api/v1/limits/re-replicate.per_rak", Some(ask)).await;
    assert_eq!(
        (status, problem["hint"].as_str()),
        (StatusCode::NOT_FOUND, Some("did you mean re-replicate.per_rack?"))
    );
}

#[tokio::test]
async fn the_backlogs_verbs_act_on_the_numbers_that_a_filter_gave() {
    let fixture = fixture().await;
    let crowd = crate::database::scratch::Crowd { fileservers: 9, open: 40, due: 3 };
    crowd.fill(&fixture.api.db).await.unwrap();
    let (_, page) =
        fixture.ask("GET", "/api/v1/backlog/ids?goal=copies-suffice&state=waiting&after=10", None).await;
    let ids = page["ids"].as_array().unwrap().clone();
    assert_eq!((ids.len(), &ids[0], page["next"].is_null()), (30, &json!(11), true));
    let ask = |more: Value| {
        let mut ask = json!({ "ids": ids, "reason": "the rack is back", "filter": "goal=copies-suffice" });
        ask.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Some(ask)
    };
    for (verb, more) in
        [("retry", json!({})), ("bump", json!({ "priority": 7 })), ("cancel", json!({ "wait_ms": 60_000 }))]
    {
        let (status, moved) = fixture.ask("POST", &format!("/api/v1/backlog/{verb}"), ask(more)).await;
        assert_eq!((status, moved["moved"].as_i64()), (StatusCode::OK, Some(30)), "{verb}: {moved}");
    }
    let (_, story) = fixture.ask("GET", "/api/v1/backlog/11", None).await;
    assert_eq!(story["open"]["priority"], 7);
    assert_eq!(story["open"]["waits"], "paused by local: the rack is back");
    assert_eq!(story["evidence"]["countable"], 2);
    assert_eq!(fixture.ask("GET", "/api/v1/backlog/999", None).await.0, StatusCode::NOT_FOUND);
    assert_eq!(
        fixture.ask("POST", "/api/v1/backlog/bump", ask(json!({ "priority": 1_000 }))).await.0,
        StatusCode::BAD_REQUEST
    );
    let cancel = Some(json!({ "reason": "x" }));
    assert_eq!(fixture.ask("POST", "/api/v1/attempts/5/cancel", cancel).await.0, StatusCode::NOT_FOUND);
    let (_, list) = fixture.ask("GET", "/api/v1/attempts", None).await;
    assert_eq!(list["attempts"], json!([]));
}

// Case 1: elsewhere 351,424 jobs were ready, and nothing drained for a week.
#[tokio::test]
async fn work_that_could_go_on_and_does_not_is_named_with_what_binds_it() {
    for fixture in super::trials::fixtures().await {
        stands_still(&fixture).await;
        fixture.scratch.close().await;
    }
}

async fn stands_still(fixture: &Fixture) {
    let crowd = crate::database::scratch::Crowd { fileservers: 9, open: 40, due: 30 };
    crowd.fill(&fixture.api.db).await.unwrap();
    let db = &fixture.api.db;
    crate::database::findings::promote_due(db, 100).await.unwrap();
    let said = async || {
        let (_, status) = fixture.ask("GET", "/api/v1/status", None).await;
        let details = status["health"]["details"].as_array().unwrap().clone();
        details
            .into_iter()
            .find(|one| one["code"] == "BACKLOG_STALLED")
            .map(|one| one["sentence"].to_string())
    };
    assert_eq!(said().await, None, "it could only now");
    fixture.scratch.age_ready(11 * 60_000).await.unwrap();
    let head = crate::database::findings::lane_head(db, crate::model::finding::Lane::from_sql(2), 9, 0)
        .await
        .unwrap();
    let repair = "re-replicate".into();
    let limit = crate::model::finding::Deferral::RepairAtLimit { repair, limit: 400, per_minute: false };
    crate::database::findings::defer(db, &[(head[0].id, limit, None)]).await.unwrap();
    let sentence = said().await.unwrap();
    assert!(sentence.contains("30 findings could be repaired by re-replicate for 11 minutes"), "{sentence}");
    assert!(sentence.contains("repair re-replicate is at its limit of 400 attempts"), "{sentence}");
}

// Elsewhere "retry all" and then "clear" deleted failures that had just arrived.
#[tokio::test]
async fn ten_thousand_are_retried_in_one_call_and_what_fails_meanwhile_is_left_alone() {
    let fixture = fixture().await;
    fixture.scratch.failed(1, 10_000).await.unwrap();
    let (_, snapshot) = fixture.ask("GET", "/api/v1/backlog/ids?goal=copies-suffice", None).await;
    fixture.scratch.failed(10_001, 10_050).await.unwrap();
    let ask =
        json!({ "ids": snapshot["ids"], "reason": "the rack is back", "filter": "goal=copies-suffice" });
    let began = std::time::Instant::now();
    let (status, moved) = fixture.ask("POST", "/api/v1/backlog/retry", Some(ask)).await;
    let took = began.elapsed();
    assert!(took < Duration::from_secs(10), "10,000 findings were retried in {took:?}");
    assert_eq!((status, &moved["moved"]), (StatusCode::OK, &json!(10_000)));
    let (mut listed, mut failed, mut after) = (0, 0, String::new());
    loop {
        let path = format!("/api/v1/backlog?limit=2000&after={after}");
        let (_, page) = fixture.ask("GET", &path, None).await;
        let rows = page["findings"].as_array().unwrap();
        listed += rows.len();
        failed += rows.iter().filter(|row| row["tries"] == 3).count();
        let Some(next) = page["next"].as_str() else { break };
        next.clone_into(&mut after);
    }
    assert_eq!((listed, failed), (10_050, 50), "none is gone, and those that came later still back off");
    let (_, audit) = fixture.ask("GET", "/api/v1/audit", None).await;
    let kept = &audit["changes"][0];
    assert_eq!((&kept["what"], &kept["subject"]), (&json!("backlog.retry"), &json!("10000 findings")));
    assert_eq!((&kept["reason"], &kept["detail"]["count"]), (&json!("the rack is back"), &json!(10_000)));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_page_says_how_many_a_filter_matches_and_acts_on_those_alone() {
    let fixture = fixture().await;
    fixture.scratch.failed(1, 10_000).await.unwrap();
    let form_token = super::super::access::form::token_of(&fixture.api.checksum_key.secret);
    let send = async |confirmed: String| {
        let form = format!("form_token={form_token}&goal=copies-suffice&verb=retry&reason=back{confirmed}");
        let request = Request::post("/backlog/bulk").extension(here());
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let answer =
            router(fixture.api.clone()).oneshot(request.body(Body::from(form)).unwrap()).await.unwrap();
        String::from_utf8(to_bytes(answer.into_body(), 1 << 20).await.unwrap().to_vec()).unwrap()
    };
    let counted = |page: &str| {
        let field = page.split("name=\"counted\" value=\"").nth(1).expect(page);
        field.split('"').next().unwrap().to_owned()
    };
    let asked = send(String::new()).await;
    assert!(asked.contains("10,000 findings match"), "{asked}");
    fixture.scratch.failed(10_001, 10_050).await.unwrap();
    let others = send(format!("&counted={}&confirm=10000", counted(&asked))).await;
    assert!(others.contains("Meanwhile others match; nothing was done. 10,050 findings match"), "{others}");
    let wrong = send(format!("&counted={}&confirm=10000", counted(&others))).await;
    assert!(wrong.contains("10,050 findings match"), "that is another number: {wrong}");
    let (_, audit) = fixture.ask("GET", "/api/v1/audit", None).await;
    assert_eq!(audit["changes"], json!([]), "nothing was done yet");
    let done = send(format!("&counted={}&confirm=10050", counted(&others))).await;
    assert!(done.contains("10,050 of ") && done.contains("begun anew"), "{done}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_drain_says_that_copies_of_removed_repositories_wait_for_their_retention() {
    let fixture = fixture().await;
    fixture.fleet(3).await;
    let plan = fixture.plan("a/b").await;
    let path = format!("/api/v1/imports/{}/finish", plan.id);
    fixture.ask("POST", &path, Some(Fixture::receipts(&plan, &[1, 1, 1]))).await;
    crate::database::repositories::remove(&fixture.api.db, plan.id).await.unwrap();
    let why = "1 copy of removed repositories, kept until the retention of removals-finish is over";
    let dry = json!({ "fileservers": ["fs-1"], "dry_run": true });
    let (_, dry) = fixture.ask("POST", "/api/v1/drains", Some(dry)).await;
    let told = dry["message"].as_str().unwrap();
    assert!(told.ends_with(&format!("\nfs-1  in the way: fs-1: {why}")), "told before it is begun: {told}");
    let (_, begun) = fixture.ask("POST", "/api/v1/drains", Some(json!({ "fileservers": ["fs-1"] }))).await;
    assert_eq!(begun["changed"], true, "{begun}");
    let (_, list) = fixture.ask("GET", "/api/v1/drains", None).await;
    assert_eq!(list["drains"][0]["blockers"], json!([{ "subject": "fs-1", "why": why }]));
    fixture.scratch.close().await;
}

// Case 9: what a drain would wait for is listed before it is begun, a line for each.
#[tokio::test]
async fn a_dry_run_of_a_drain_names_everything_that_would_be_in_its_way() {
    let fixture = fixture().await;
    let crowd = crate::database::scratch::Crowd { fileservers: 9, open: 3, due: 3 };
    crowd.fill(&fixture.api.db).await.unwrap();
    let db = &fixture.api.db;
    crate::database::findings::promote_due(db, 10).await.unwrap();
    let lanes = crate::database::findings::ready_lanes(db).await.unwrap();
    let ready = crate::database::findings::heads(db, &lanes, 5, 0).await.unwrap();
    let full = crate::model::finding::Deferral::NotEnoughSpace { needed: 5, placeable: 1 };
    let waits: Vec<_> = ready.iter().map(|one| (one.id, full.clone(), None)).collect();
    crate::database::findings::defer(db, &waits).await.unwrap();
    // Of the three repositories the first has a copy on the one, the second on the other, the third on neither.
    let ask = json!({ "fileservers": ["fs-2", "fs-3"], "dry_run": true });
    let (status, dry) = fixture.ask("POST", "/api/v1/drains", Some(ask)).await;
    assert_eq!((status, &dry["changed"]), (StatusCode::OK, &json!(false)), "{dry}");
    let told: Vec<_> = dry["message"].as_str().unwrap().lines().skip(1).collect();
    let line = |fileserver, repository| {
        format!("{fileserver}  in the way: repository crowd/{repository}: needs 5 B, 1 B can be placed")
    };
    assert_eq!(told, [line("fs-2", 1), line("fs-3", 2)]);
    let (_, none) = fixture.ask("GET", "/api/v1/drains", None).await;
    assert_eq!(none, json!({ "drains": [] }));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn retired_and_lost_fileservers_are_not_counted_as_offline() {
    let fixture = fixture().await;
    fixture.fleet(4).await;
    let db = &fixture.api.db;
    let all = fileservers::all(db).await.unwrap();
    for one in &all[1..] {
        let verdict = fileservers::Verdict {
            id: one.id,
            health: Health::Offline,
            health_since: 2,
            offline_ms: 0,
            counts: true,
            empty_since: None,
        };
        fileservers::record_verdicts(db, &[verdict]).await.unwrap();
    }
    fileservers::set_intent(db, all[2].id, Intent::Retire).await.unwrap();
    drains::evacuate(db, &[all[3].id], true, true, |_, _| Ok::<_, ()>(())).await.unwrap().unwrap();
    let (_, text) = fixture.ask("GET", "/metrics", None).await;
    for line in ["trued_fileservers{health=\"online\"} 1", "trued_fileservers{health=\"offline\"} 1"] {
        assert!(text.as_str().unwrap().contains(line), "{text}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_part_is_withdrawn_for_good_and_never_the_last_of_its_role() {
    let fixture = fixture().await;
    fixture.fleet(1).await;
    let add = async |name: &str, number: u8| {
        let public_key = STANDARD.encode(key(number).verifying_key().as_bytes());
        let ask = json!({ "name": name, "role": "worker", "public_key": public_key });
        fixture.ask("POST", "/api/v1/parts", Some(ask)).await.0
    };
    let withdraw = async |name: &str| {
        let ask = json!({ "reason": "its key was seen" });
        fixture.ask("POST", &format!("/api/v1/parts/{name}/withdraw"), Some(ask)).await.1
    };
    assert_eq!(add("w-1", 7).await, StatusCode::OK);
    for (name, code) in [("w-1", "refused"), ("fs-1", "refused"), ("w-2", "not-found")] {
        let no = withdraw(name).await;
        assert_eq!(no["code"], code, "{name}: {no}");
    }
    assert_eq!(add("w-2", 8).await, StatusCode::OK);
    let (first, again) = (withdraw("w-1").await, withdraw("w-1").await);
    assert_eq!([&first["changed"], &again["changed"]], [true, false], "{first} {again}");
    let (_, list) = fixture.ask("GET", "/api/v1/parts", None).await;
    let left: Vec<_> = list["parts"].as_array().unwrap().iter().map(|part| part["id"].clone()).collect();
    assert_eq!(left, ["fs-1", "w-2"]);
    assert_eq!(add("w-1", 7).await, StatusCode::CONFLICT, "a name is given once");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn an_agent_that_moved_is_asked_elsewhere_and_nothing_else_changes() {
    let fixture = fixture().await;
    fixture.fleet(1).await;
    let path = "/api/v1/fileservers/fs-1/url";
    let set = |url: &str, dry_run| Some(json!({ "url": url, "reason": "moved", "dry_run": dry_run }));
    let (status, _) = fixture.ask("PUT", path, set("10.0.0.7:7100", false)).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    let (_, dry) = fixture.ask("PUT", path, set("http://10.0.0.7:7100", true)).await;
    let before = fileservers::all(&fixture.api.db).await.unwrap().remove(0);
    assert_eq!((&dry["changed"], before.url.as_str()), (&json!(false), "http://127.0.0.1:1"), "{dry}");
    let (_, first) = fixture.ask("PUT", path, set("http://10.0.0.7:7100/", false)).await;
    let (_, again) = fixture.ask("PUT", path, set("http://10.0.0.7:7100", false)).await;
    assert_eq!([&first["changed"], &again["changed"]], [true, false], "{first} {again}");
    let after = fileservers::all(&fixture.api.db).await.unwrap().remove(0);
    assert_eq!(after, crate::model::fleet::Fileserver { url: "http://10.0.0.7:7100".into(), ..before });
    let (_, audit) = fixture.ask("GET", "/api/v1/audit", None).await;
    assert_eq!(audit["changes"][0]["what"], "fileserver.set");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_fileserver_is_meant_by_its_name_before_another_is_by_its_number() {
    let fixture = fixture().await;
    for (number, name) in [(1, "0-a"), (2, "1")] {
        let public_key = STANDARD.encode(key(number).verifying_key().as_bytes());
        let ask = json!({ "name": name, "rack": "r", "url": "http://127.0.0.1:1", "public_key": public_key });
        let (status, added) = fixture.ask("POST", "/api/v1/fileservers", Some(ask)).await;
        assert_eq!(status, StatusCode::OK, "{added}");
    }
    for (asked, meant) in [("0-a", "0-a"), ("1", "1"), ("2", "1")] {
        let (_, shown) = fixture.ask("GET", &format!("/api/v1/fileservers/{asked}"), None).await;
        assert_eq!(shown["name"], meant, "{asked}: {shown}");
        let filter: Asked = serde_json::from_value(json!({ "fileserver": asked })).unwrap();
        let filter = filter.filter(&fixture.api).await.unwrap();
        assert_eq!(filter.fileserver.as_deref(), Some(meant), "findings are found by the name");
    }
    let (_, why) = fixture.ask("GET", "/api/v1/why?subject=fileserver:1", None).await;
    assert_eq!((&why["subject"], &why["id"]), (&json!("fileserver 0-a"), &json!("fileserver:1")), "{why}");
    let (_, page) = fixture.ask("GET", "/fileservers/0-a", None).await;
    assert!(page.as_str().unwrap().contains("<title>0-a"), "{page}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_blank_filter_is_rejected_instead_of_matching_everything() {
    let fixture = fixture().await;
    for filter in
        ["backlog/ids?goal", "backlog/ids?fileserver", "backlog?state", "audit?who", "drains?fileservers"]
    {
        for blank in ["", "=", "=+", "=%09"] {
            let (status, body) = fixture.ask("GET", &format!("/api/v1/{filter}{blank}"), None).await;
            assert_eq!(status, StatusCode::BAD_REQUEST, "{filter}{blank}: {body}");
        }
    }
    assert_eq!(fixture.ask("GET", "/api/v1/drains?fileservers=,", None).await.0, StatusCode::NOT_FOUND);
    fixture.scratch.close().await;
}
