//! Who may ask what: from this machine, from others, with tokens of each role, with a browser.

mod audited;

use super::super::v1;
use super::*;
use crate::model::operator::OperatorRole;
use axum::response::Response;

/// Whoever asks from another machine.
fn elsewhere() -> ConnectInfo<SocketAddr> {
    ConnectInfo(SocketAddr::from(([10, 0, 0, 9], 9)))
}

impl Fixture {
    async fn token(&self, name: &str, role: &str) -> String {
        let ask = json!({ "name": name, "role": role, "reason": "a test" });
        let (status, made) = self.ask("POST", "/api/v1/tokens", Some(ask)).await;
        assert_eq!(status, StatusCode::OK, "{made}");
        made["token"].as_str().unwrap().to_owned()
    }

    async fn ask_from_elsewhere(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response {
        let request = Request::builder().method(method).uri(path).extension(elsewhere());
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        router(self.api.clone()).oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap()
    }
}

/// A path of a route, with something in the place of its names.
fn filled(path: &str) -> String {
    format!("/api/v1{}", path.replace("{name}", "x").replace("{id}", "1"))
}

#[tokio::test]
async fn each_role_may_what_its_routes_say_and_whoever_is_unknown_nothing() {
    let fixture = fixture().await;
    let mut tokens = Vec::new();
    for role in OperatorRole::ALL {
        tokens.push((*role, fixture.token(&format!("a-{role}"), role.as_str()).await));
    }
    let routes = v1::routes();
    assert!(routes.all().len() > 50);
    for route in routes.all() {
        let path = filled(route.path);
        let json = ("content-type", "application/json");
        let unknown = fixture.ask_from_elsewhere(route.method, &path, &[json], "nonsense").await;
        assert_eq!(unknown.status(), StatusCode::UNAUTHORIZED, "{} {path}", route.method);
        for (role, token) in &tokens {
            let bearer = format!("Bearer {token}");
            let asked = [json, ("authorization", bearer.as_str())];
            let answer = fixture.ask_from_elsewhere(route.method, &path, &asked, "nonsense").await;
            let refused = answer.status() == StatusCode::FORBIDDEN;
            assert_eq!(refused, *role < route.needs, "{role}: {} {path}: {}", route.method, answer.status());
            assert_ne!(answer.status(), StatusCode::UNAUTHORIZED, "{role}: {} {path}", route.method);
        }
    }
    fixture.scratch.close().await;
}

#[test]
fn no_viewer_changes_anything_and_only_admins_change_tokens_and_parts() {
    let routes = v1::routes();
    let changing = || routes.all().iter().filter(|route| route.method != "GET");
    let mut open: Vec<_> =
        changing().filter(|route| route.needs == OperatorRole::Viewer).map(|route| route.path).collect();
    open.sort_unstable();
    assert_eq!(open, ["/goals/check", "/repositories/{name}/compare"], "these only look");
    for below in ["/tokens", "/parts"] {
        let least = changing().filter(|route| route.path.starts_with(below)).map(|route| route.needs).min();
        assert_eq!(least, Some(OperatorRole::Admin), "{below}");
    }
}

#[tokio::test]
async fn only_whether_it_lives_and_is_ready_is_told_to_everybody() {
    let fixture = fixture().await;
    for (path, open) in
        [("/livez", true), ("/readyz", true), ("/healthz", false), ("/metrics", false), ("/nothing", false)]
    {
        let answer = fixture.ask_from_elsewhere("GET", path, &[], "").await;
        assert_eq!(answer.status() == StatusCode::OK, open, "{path}");
        assert_eq!(answer.status() == StatusCode::UNAUTHORIZED, !open, "{path}");
    }
    let page = fixture.ask_from_elsewhere("GET", "/backlog?goal=x", &[("accept", "text/html")], "").await;
    assert_eq!(page.headers()["location"], "/login?next=%2Fbacklog%3Fgoal%3Dx");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_change_is_kept_with_the_tokens_name_and_a_revoked_token_is_good_for_nothing() {
    let fixture = fixture().await;
    let token = format!("Bearer {}", fixture.token("ann", "admin").await);
    let headers = [("content-type", "application/json"), ("authorization", token.as_str())];
    let ask = json!({ "name": "bob", "role": "viewer" }).to_string();
    let made = fixture.ask_from_elsewhere("POST", "/api/v1/tokens", &headers, &ask).await;
    assert_eq!(made.status(), StatusCode::OK);
    let (_, list) = fixture.ask("GET", "/api/v1/tokens", None).await;
    assert_eq!(
        (&list["tokens"][1]["name"], &list["tokens"][1]["created_by"]),
        (&json!("bob"), &json!("ann"))
    );
    assert!(list["tokens"][0]["used_at"].is_i64() && list["tokens"][1]["used_at"].is_null());
    let revoke = json!({ "reason": "left" });
    for changed in [true, false] {
        let (_, answer) = fixture.ask("POST", "/api/v1/tokens/ann/revoke", Some(revoke.clone())).await;
        assert_eq!(answer["changed"], changed, "{answer}");
    }
    let refused = fixture.ask_from_elsewhere("GET", "/api/v1/status", &headers, "").await;
    assert_eq!(refused.status(), StatusCode::UNAUTHORIZED);
    let again = json!({ "name": "ann", "role": "viewer" });
    let (status, _) = fixture.ask("POST", "/api/v1/tokens", Some(again)).await;
    assert_eq!(status, StatusCode::CONFLICT, "a name is given once");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_browser_logs_in_with_a_token_and_its_forms_are_its_own() {
    let fixture = fixture().await;
    let token = fixture.token("ann", "operator").await;
    let form = ("content-type", "application/x-www-form-urlencoded");
    let wrong = fixture.ask_from_elsewhere("POST", "/login", &[form], "token=no&next=/backlog").await;
    assert_eq!(wrong.headers()["location"], "/login?failed=1&next=%2Fbacklog");
    let right =
        fixture.ask_from_elsewhere("POST", "/login", &[form], &format!("token={token}&next=/backlog")).await;
    assert_eq!(right.headers()["location"], "/backlog");
    let cookie = right.headers()["set-cookie"].to_str().unwrap().to_owned();
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict") && !cookie.contains(&token));
    let cookie = ("cookie", cookie.split(';').next().unwrap());
    let seen = fixture.ask_from_elsewhere("GET", "/api/v1/backlog", &[cookie], "").await;
    assert_eq!(seen.status(), StatusCode::OK);
    let bare = fixture.ask_from_elsewhere("POST", "/logout", &[cookie, form], "").await;
    assert_eq!(bare.status(), StatusCode::FORBIDDEN, "a form needs its token");
    let value = cookie.1.split_once('=').unwrap().1;
    let body = format!("form_token={}", super::super::access::form::token_of(value.as_bytes()));
    let site = ("sec-fetch-site", "cross-site");
    let other = fixture.ask_from_elsewhere("POST", "/logout", &[cookie, form, site], &body).await;
    assert_eq!(other.status(), StatusCode::FORBIDDEN, "another site's page sent it");
    let out = fixture.ask_from_elsewhere("POST", "/logout", &[cookie, form], &body).await;
    assert_eq!(out.status(), StatusCode::SEE_OTHER);
    let gone = fixture.ask_from_elsewhere("GET", "/api/v1/backlog", &[cookie], "").await;
    assert_eq!(gone.status(), StatusCode::UNAUTHORIZED);
    fixture.scratch.close().await;
}

// One function of SQLite's over large values cannot be interrupted: whoever only looks may not choose what is run.
#[tokio::test]
async fn whoever_only_looks_runs_no_query_of_their_own() {
    let fixture = fixture().await;
    // What forms carry of whoever shows a token.
    let form_token = super::super::access::form::token_of(&fixture.api.checksum_key.secret);
    let text = "SELECT 1";
    for (role, refused) in [("viewer", true), ("operator", false)] {
        let token = format!("Bearer {}", fixture.token(&format!("a-{role}"), role).await);
        let bearer = ("authorization", token.as_str());
        let json = ("content-type", "application/json");
        let ask = json!({ "path": "x.sql", "text": text }).to_string();
        let api = fixture.ask_from_elsewhere("POST", "/api/v1/goals/diff", &[json, bearer], &ask).await;
        let form = ("content-type", "application/x-www-form-urlencoded");
        let ask = format!("form_token={form_token}&text={text}");
        let page = fixture.ask_from_elsewhere("POST", "/goals/x/diff", &[form, bearer], &ask).await;
        for answer in [api, page] {
            assert_eq!(answer.status() == StatusCode::FORBIDDEN, refused, "{role}: {}", answer.status());
        }
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn a_change_that_asks_for_a_word_is_done_with_its_own_word_alone() {
    let fixture = fixture().await;
    let token = format!("Bearer {}", fixture.token("bot", "operator").await);
    let path = "/api/v1/limits/fleet.in_flight";
    let set = async |value: &str, word: &str| {
        let headers = [
            ("content-type", "application/json"),
            ("authorization", token.as_str()),
            ("trued-confirm", word),
        ];
        let ask = json!({ "value": value, "reason": "said in the chat" }).to_string();
        let answer = fixture.ask_from_elsewhere("PUT", path, &headers, &ask).await;
        let word = answer.headers().get("trued-confirm").map(|word| word.to_str().unwrap().to_owned());
        (answer.status(), word)
    };
    let (status, word) = set("1000", "ask").await;
    assert_eq!(status, StatusCode::CONFLICT);
    let word = word.unwrap();
    assert_eq!(set("9999", &word).await.0, StatusCode::CONFLICT, "it is another change's word");
    let (_, limits) = fixture.ask("GET", "/api/v1/limits", None).await;
    assert_eq!(limits["limits"][0]["value"], 2_000, "nothing was done yet");
    assert_eq!(set("1000", &word.to_uppercase()).await, (StatusCode::OK, None));
    let (_, limits) = fixture.ask("GET", "/api/v1/limits", None).await;
    assert_eq!((&limits["limits"][0]["value"], &limits["limits"][0]["who"]), (&json!(1_000), &json!("bot")));
    fixture.scratch.close().await;
}

// PostgreSQL keeps no such text: the change was done, and its line in the audit was not.
#[tokio::test]
async fn a_change_with_a_text_that_cannot_be_kept_is_refused_before_anything_is_done() {
    for fixture in super::trials::fixtures().await {
        fixture.fleet(1).await;
        let ask = json!({ "intent": "quiesce", "reason": "a disk\0" });
        let (status, answer) = fixture.ask("PUT", "/api/v1/fileservers/fs-1/intent", Some(ask)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{answer}");
        let (_, list) = fixture.ask("GET", "/api/v1/fileservers", None).await;
        assert_eq!(list["fileservers"][0]["intent"], "serve");
        fixture.scratch.close().await;
    }
}

// A crash between the two would leave a change that nobody made.
#[tokio::test]
async fn a_change_that_the_audit_cannot_keep_is_not_made() {
    for fixture in super::trials::fixtures().await {
        fixture.fleet(1).await;
        let (db, away) = (&fixture.api.db, "ALTER TABLE audit RENAME TO away");
        let verdict = fileservers::Verdict {
            id: fileservers::all(db).await.unwrap()[0].id,
            health: Health::Online,
            health_since: 1,
            offline_ms: 0,
            counts: true,
            empty_since: Some(1),
        };
        fileservers::record_verdicts(db, &[verdict]).await.unwrap();
        crate::database::on_writer!(db, p => sqlx::query(away).execute(p).await.map(drop)).unwrap();
        let key = STANDARD.encode(key(9).verifying_key().as_bytes());
        for (method, path, ask) in [
            ("PUT", "fileservers/fs-1/intent", json!({ "intent": "quiesce" })),
            ("PUT", "fileservers/fs-1/url", json!({ "url": "http://10.0.0.7:7100" })),
            ("POST", "fileservers/fs-1/accept-empty", json!({})),
            ("POST", "drains", json!({ "fileservers": ["fs-1"] })),
            ("POST", "parts", json!({ "name": "w-1", "role": "worker", "public_key": key })),
        ] {
            let (status, answer) = fixture.ask(method, &format!("/api/v1/{path}"), Some(ask)).await;
            assert!(!status.is_success(), "{path}: {answer}");
        }
        let (_, shown) = fixture.ask("GET", "/api/v1/fileservers/fs-1", None).await;
        assert_eq!([&shown["intent"], &shown["url"]], ["serve", "http://127.0.0.1:1"], "{shown}");
        assert_eq!(fileservers::all(db).await.unwrap()[0].empty_since, Some(1), "its root is no other yet");
        let (_, list) = fixture.ask("GET", "/api/v1/parts", None).await;
        assert_eq!(list["parts"].as_array().unwrap().len(), 1, "{list}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn a_change_that_is_not_json_is_refused() {
    let fixture = fixture().await;
    let request = Request::post("/api/v1/goals/evaluate")
        .extension(here())
        .header("content-type", "text/plain")
        .body(Body::from("{\"goals\":[]}"))
        .unwrap();
    let answer = router(fixture.api.clone()).oneshot(request).await.unwrap();
    assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
    assert!(fixture.nudged.lock().unwrap().is_empty());
    for (method, path) in [("PUT", "/api/v1/status"), ("POST", "/api/v1/status"), ("POST", "/healthz")] {
        let request = Request::builder().method(method).uri(path).extension(here());
        let answer = router(fixture.api.clone()).oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(answer.status(), StatusCode::METHOD_NOT_ALLOWED, "{method}");
    }
    assert_eq!(fixture.ask("TRACE", "/api/v1/goals", None).await.0, StatusCode::METHOD_NOT_ALLOWED);
    let (status, answer) = fixture.ask("GET", "/api/v1/nonsense", None).await;
    assert_eq!((status, answer["code"].as_str()), (StatusCode::NOT_FOUND, Some("not-found")));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn no_route_of_the_api_takes_a_form_even_with_its_visitors_token() {
    let (fixture, v1) = (fixture().await, crate::http::v1::routes());
    let token = crate::http::access::form::token_of(&fixture.api.checksum_key.secret);
    let served = router(fixture.api.clone());
    for route in v1.all().iter().filter(|route| route.method != "GET") {
        let path = format!("/api/v1{}", route.path.replace(['{', '}', '*'], ""));
        let request = Request::builder().method(route.method).uri(&path).extension(here());
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let request = request.body(Body::from(format!("reason=x&form_token={token}"))).unwrap();
        let answer = served.clone().oneshot(request).await.unwrap();
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST, "{path}");
        let said = axum::body::to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        assert!(String::from_utf8_lossy(&said).contains("needs content-type application/json"), "{path}");
    }
}
