//! Every route that changes something keeps who did it, and why.

use super::*;
use crate::database::{attempts, brakes, findings};
use crate::http::tests::trials;
use crate::model::attempt::{Plan, Step};
use crate::model::brake::{BLIND, Look};
use crate::model::id::RepositoryId;
use std::collections::BTreeSet;

const WHY: &str = "because";

/// What changes nothing: it checks, tries, compares, or has what is due anyway looked at sooner.
const QUIET: [&str; 4] = ["/goals/check", "/goals/evaluate", "/goals/diff", "/repositories/{name}/compare"];

/// Whoever asks for one change after the other, and looks into the audit after each.
struct Asker {
    fixture: Fixture,
    /// The latest line that was seen.
    last: i64,
    asked: BTreeSet<(&'static str, &'static str)>,
}

impl Asker {
    async fn change(&mut self, method: &'static str, route: &'static str, about: &str, ask: Value) -> Value {
        let path = format!("/api/v1{}", route.replace("{name}", about).replace("{id}", about));
        let why = ask["reason"].clone();
        let (status, answer) = self.fixture.ask(method, &path, Some(ask)).await;
        assert_eq!(status, StatusCode::OK, "{method} {path}: {answer}");
        self.is_kept(method, route, &why).await;
        answer
    }

    async fn is_kept(&mut self, method: &'static str, route: &'static str, why: &Value) {
        let latest = self.latest().await;
        let id = latest["id"].as_i64().unwrap_or(0);
        assert!(id > self.last, "{method} {route} is not kept: {latest}");
        assert_eq!((&latest["who"], &latest["reason"]), (&json!("local"), why), "{method} {route}: {latest}");
        self.last = id;
        self.asked.insert((method, route));
    }

    async fn latest(&self) -> Value {
        self.fixture.ask("GET", "/api/v1/audit?limit=1", None).await.1["changes"][0].clone()
    }
}

async fn of_fileservers(one: &mut Asker) {
    let public_key = STANDARD.encode(key(9).verifying_key().as_bytes());
    let url = "http://127.0.0.1:1";
    let new = json!({ "name": "fs-9", "rack": "r", "url": url, "public_key": public_key, "reason": WHY });
    one.change("POST", "/fileservers", "", new).await;
    let ask = json!({ "url": "http://127.0.0.1:2", "reason": WHY });
    one.change("PUT", "/fileservers/{name}/url", "fs-9", ask).await;
    let ask = json!({ "intent": "quiesce", "reason": WHY });
    one.change("PUT", "/fileservers/{name}/intent", "fs-9", ask).await;
    let ask = json!({ "fileservers": ["fs-9"], "keep_ms": 60_000, "reason": WHY });
    one.change("POST", "/stops", "", ask).await;
    one.change("POST", "/stops/release", "", json!({ "fileservers": ["fs-9"] })).await;

    let all = fileservers::all(&one.fixture.api.db).await.unwrap();
    let verdict = fileservers::Verdict {
        id: all.iter().find(|one| one.name == "fs-9").unwrap().id,
        health: Health::Offline,
        health_since: 1,
        offline_ms: 0,
        counts: false,
        empty_since: Some(1),
    };
    fileservers::record_verdicts(&one.fixture.api.db, &[verdict]).await.unwrap();
    let why = json!({ "reason": WHY });
    one.change("POST", "/fileservers/{name}/accept-empty", "fs-9", why.clone()).await;
    one.change("POST", "/drains", "", json!({ "fileservers": ["fs-9"], "reason": WHY })).await;
    one.change("POST", "/fileservers/{name}/lost", "fs-9", why).await;
}

async fn of_repositories(one: &mut Asker) {
    let goal = crate::database::scrubs::GOAL.into();
    let declared = Declared { goal, digest: Some("1".into()), text: None, file_error: None, gave_way: None };
    goals::declare(&one.fixture.api.db, &[declared]).await.unwrap();
    one.change("POST", "/repositories/{name}/scrub", "a", json!({ "reason": WHY })).await;
    let ask = json!({ "wanted": 3, "reason": WHY });
    one.change("PUT", "/repositories/{name}/wanted", "a", ask).await;
    let ask = json!({ "name": "another", "reason": WHY });
    one.change("PUT", "/repositories/{name}/name", "a", ask).await;
    let ask = json!({ "branch": "main", "reason": WHY });
    one.change("PUT", "/repositories/{name}/head", "b", ask).await;
    let new = json!({ "name": "refs/heads/x", "old": null, "new": "0".repeat(39) + "1" });
    let ask = json!({ "changes": [new], "reason": WHY });
    one.change("POST", "/repositories/{name}/references", "b", ask).await;
    let (_, shown) = one.fixture.ask("GET", "/api/v1/repositories/b", None).await;
    let ask = json!({ "from": shown["replicas"][0]["fileserver"], "reason": WHY });
    one.change("POST", "/repositories/{name}/adopt", "b", ask).await;
    for route in ["/repositories/{name}/remove", "/repositories/{name}/undelete"] {
        one.change("POST", route, "c", json!({ "reason": WHY })).await;
    }

    let list = "HEAD ref:refs/heads/main\n";
    let asked = format!("object_format=sha1&references={}&reason={WHY}", list.len());
    let request = Request::post(format!("/api/v1/repositories/b/populate?{asked}")).extension(here());
    let request = request.header("content-type", "application/octet-stream").body(Body::from(list)).unwrap();
    let answer = router(one.fixture.api.clone()).oneshot(request).await.unwrap();
    assert_eq!(answer.status(), StatusCode::OK);
    one.is_kept("POST", "/repositories/{name}/populate", &json!(WHY)).await;
}

async fn of_imports(one: &mut Asker) {
    let ask = json!({ "name": "e", "object_format": "sha1", "wanted": 3, "bytes": 10 });
    let plan = one.change("POST", "/imports", "", ask).await;
    one.change("POST", "/imports/{id}/abandon", &plan["id"].to_string(), json!({})).await;
    let plan = one.fixture.plan("f").await;
    let mut ask = Fixture::receipts(&plan, &[7, 7, 7]);
    ask["reason"] = json!(WHY);
    one.change("POST", "/imports/{id}/finish", &plan.id.to_string(), ask).await;
}

async fn of_goals(one: &mut Asker) {
    let goal = "copies-are-many";
    let declared = Declared {
        goal: goal.into(),
        digest: Some("1".into()),
        text: None,
        file_error: None,
        gave_way: None,
    };
    goals::declare(&one.fixture.api.db, &[declared]).await.unwrap();
    let (for_a_while, why) = (json!({ "for_ms": 60_000, "reason": WHY }), json!({ "reason": WHY }));
    one.change("POST", "/goals/{name}/pause", goal, for_a_while.clone()).await;
    one.change("POST", "/goals/{name}/resume", goal, why.clone()).await;
    let ask = json!({ "set": [["mode", "observe"]], "reason": WHY });
    one.change("PUT", "/goals/{name}/settings", goal, ask).await;
    one.change("POST", "/health/{name}/mute", "SETTING_UNFIT", for_a_while).await;
    one.change("POST", "/health/{name}/unmute", "SETTING_UNFIT", why).await;
    let look = Look { cause: Some("4 of 4 fell silent".into()), at: 1, looks: 3, patience: 0 };
    brakes::look(&one.fixture.api.db, &[(BLIND.to_owned(), look)]).await.unwrap();
    one.change("POST", "/brakes/approve", "", json!({ "brake": BLIND, "reason": WHY })).await;
    let ask = json!({ "value": "1000", "reason": WHY });
    one.change("PUT", "/limits/{name}", "fleet.in_flight", ask).await;
}

async fn of_the_backlog(one: &mut Asker) {
    one.fixture.scratch.failed(101, 103).await.unwrap();
    let (_, page) = one.fixture.ask("GET", "/api/v1/backlog/ids?goal=copies-suffice", None).await;
    let chosen = json!({ "ids": page["ids"], "reason": WHY });
    one.change("POST", "/backlog/retry", "", chosen.clone()).await;
    let (db, repository) = (&one.fixture.api.db, RepositoryId(101));
    findings::promote_due(db, 10).await.unwrap();
    let finding = findings::of_repository(db, repository).await.unwrap().remove(0);
    let plan = Plan {
        step: Step::Replicate,
        repository_id: Some(repository),
        source_id: None,
        destination_id: None,
        bytes: 1,
        deadline_ms: 60_000,
        bytes_per_second: 0,
        write_lock: false,
        path: None,
    };
    let attempt = attempts::admit(db, &[(finding, plan)]).await.unwrap()[0].0.to_string();
    one.change("POST", "/attempts/{id}/cancel", &attempt, json!({ "reason": WHY })).await;
    one.change("POST", "/backlog/bump", "", chosen.clone()).await;
    one.change("POST", "/backlog/cancel", "", chosen).await;
}

async fn of_parts_and_tokens(one: &mut Asker) {
    for (name, number) in [("w-1", 7), ("w-2", 8)] {
        let public_key = STANDARD.encode(key(number).verifying_key().as_bytes());
        let ask = json!({ "name": name, "role": "worker", "public_key": public_key, "reason": WHY });
        one.change("POST", "/parts", "", ask).await;
    }
    one.change("POST", "/parts/{name}/withdraw", "w-1", json!({ "reason": WHY })).await;
    one.change("POST", "/tokens", "", json!({ "name": "ann", "role": "viewer", "reason": WHY })).await;
    one.change("POST", "/tokens/{name}/revoke", "ann", json!({ "reason": WHY })).await;
}

#[tokio::test]
async fn every_route_that_changes_something_keeps_who_did_it_and_why() {
    let mut fixture = fixture().await;
    trials::fleet(&mut fixture).await;
    let mut one = Asker { fixture, last: 0, asked: BTreeSet::new() };
    let latest = one.latest().await;
    one.last = latest["id"].as_i64().unwrap();
    of_imports(&mut one).await;
    of_repositories(&mut one).await;
    of_fileservers(&mut one).await;
    of_goals(&mut one).await;
    of_the_backlog(&mut one).await;
    of_parts_and_tokens(&mut one).await;
    let routes = v1::routes();
    let changes = routes.all().iter().filter(|route| route.method != "GET" && !QUIET.contains(&route.path));
    let forgotten: Vec<_> =
        changes.map(|route| (route.method, route.path)).filter(|route| !one.asked.contains(route)).collect();
    assert!(forgotten.is_empty(), "each is tried here, to see that it is kept: {forgotten:?}");
    one.fixture.scratch.close().await;
}
