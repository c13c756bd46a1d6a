//! Tests authentication and authorization for local and remote clients, each role and browser
//! sessions.

mod audited;
mod roles;
mod single_sign_on;
mod token_kinds;

use super::*;
use axum::response::Response;
use trued_api_types::operation::{Method, Route};
use trued_db::access::tokens;
use trued_model::operator::OperatorRole;
use trued_model::token::TokenKind;
use trued_model::{Millis, Timestamp};

/// Returns a non-loopback peer address.
fn remote_peer() -> ConnectInfo<SocketAddr> {
    ConnectInfo(SocketAddr::from(([10, 0, 0, 9], 9)))
}

impl ApiFixture {
    pub(super) async fn token(&self, name: &str, role: &str) -> String {
        let payload = json!({ "name": name, "role": role, "reason": "a test" });
        let (status, created) = self.send("POST", "/api/v1/tokens", Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{created}");
        created["token"].as_str().unwrap().to_owned()
    }

    pub(super) async fn send_remote(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response {
        let request = Request::builder().method(method).uri(path).extension(remote_peer());
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.router().oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap()
    }
}

/// Returns a route's path with dummy parameter values.
fn concrete_path(path: &str) -> String {
    format!("/api/v1{}", path.replace("{name}", "x").replace("{id}", "1").replace("{number}", "1"))
}

/// Returns the route of every operation that is served.
fn routes() -> Vec<Route> {
    crate::dispatch::endpoints().iter().map(|endpoint| endpoint.route).collect()
}

// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn enforces_required_role_on_every_route() {
    let fixture = fixture().await;
    let mut tokens = Vec::new();
    for role in OperatorRole::ALL {
        tokens.push((*role, fixture.token(&format!("a-{role}"), role.as_str()).await));
    }
    let routes = routes();
    assert!(routes.len() > 50);
    for route in &routes {
        let path = concrete_path(route.path);
        let json = ("content-type", "application/json");
        let unknown = fixture.send_remote(route.method.as_str(), &path, &[json], "nonsense").await;
        assert_eq!(unknown.status(), StatusCode::UNAUTHORIZED, "{} {path}", route.method.as_str());
        for (role, token) in &tokens {
            let bearer = format!("Bearer {token}");
            let headers = [json, ("authorization", bearer.as_str())];
            let response =
                fixture.send_remote(route.method.as_str(), &path, &headers, "nonsense").await;
            let rejected = response.status() == StatusCode::FORBIDDEN;
            assert_eq!(
                rejected,
                *role < route.role,
                "{role}: {} {path}: {}",
                route.method.as_str(),
                response.status()
            );
            assert_ne!(
                response.status(),
                StatusCode::UNAUTHORIZED,
                "{role}: {} {path}",
                route.method.as_str()
            );
        }
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn slow_request_changes_nothing_after_its_token_is_revoked() {
    let fixture = fixture().await;
    let token = fixture.token("leaving", "admin").await;
    let db = fixture.api.admin.db.clone();
    // The body is first polled once the request is authenticated.
    let body = futures::stream::once(async move {
        tokens::revoke(&db, TokenKind::Api, "leaving").await.unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let payload = json!({ "name": "backdoor", "role": "admin", "reason": "a test" });
        Ok::<_, std::io::Error>(payload.to_string())
    });
    let request = Request::post("/api/v1/tokens")
        .extension(remote_peer())
        .header("authorization", format!("Bearer {token}"))
        .header("content-type", "application/json")
        .body(Body::from_stream(body));
    let response = fixture.router().oneshot(request.unwrap()).await.unwrap();
    assert!(response.status().is_client_error());
    let text = to_bytes(response.into_body(), 4_096).await.unwrap();
    assert!(String::from_utf8_lossy(&text).contains("expired or revoked"), "{text:?}");
    let (_, tokens) = fixture.send("GET", "/api/v1/tokens", None).await;
    assert!(!tokens.to_string().contains("backdoor"), "{tokens}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn failed_logins_and_denials_are_logged_with_the_address() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let _logging = trued_testkit::log_to_file(&log);
    let fixture = fixture().await;
    let viewer = fixture.token("viewer", "viewer").await;
    let login = Request::post("/login").header("content-type", "application/x-www-form-urlencoded");
    let change = |token| {
        Request::post("/api/v1/tokens")
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json")
    };
    for (request, expected) in [
        (login, "web login failed"),
        (change("guess"), "no valid token"),
        (change(&viewer), "not permitted"),
    ] {
        let address = trued_runtime::listener::ClientAddress([192, 0, 2, 84].into());
        let request = request.extension(address).body(Body::from("token=guess")).unwrap();
        fixture.router().oneshot(request).await.unwrap();
        let log = std::fs::read_to_string(&log).unwrap();
        assert!(log.contains(&format!("{expected} client=192.0.2.84")), "{log}");
        assert!(!log.contains("guess"), "{log}");
    }
    fixture.scratch.close().await;
}

#[test]
fn viewers_cannot_mutate_and_only_admins_manage_credentials() {
    let routes = routes();
    let changing = || routes.iter().filter(|route| route.method != Method::Get);
    let mut open: Vec<_> = changing()
        .filter(|route| route.role <= OperatorRole::Planner)
        .map(|route| route.path)
        .collect();
    open.sort_unstable();
    assert_eq!(
        open,
        ["/goals/check", "/mirrors/{name}/sync", "/plan", "/repositories/{name}/compare", "/sql"],
        "only these routes are read-only"
    );
    for below in [
        "/tokens",
        "/repositories/{name}/purge-unreachable",
        "/repositories/{name}/purge-lfs",
        "/lfs/store",
        "/repositories/{name}/forks",
        "/imports",
        "/ssh-keys",
        "/branch-rules",
        "/components",
    ] {
        let least =
            changing().filter(|route| route.path.starts_with(below)).map(|route| route.role).min();
        assert_eq!(least, Some(OperatorRole::Admin), "{below}");
    }
}

#[tokio::test]
async fn only_an_admin_gives_a_repository_another_name() {
    let fixture = fixture().await;
    let bearer = format!("Bearer {}", fixture.token("ann", "operator").await);
    let headers = [("content-type", "application/json"), ("authorization", bearer.as_str())];
    for (method, action, body, expected) in [
        ("PUT", "name", r#"{"name":"public/x"}"#, StatusCode::FORBIDDEN),
        ("POST", "undelete", r#"{"name":"public/x"}"#, StatusCode::FORBIDDEN),
        ("POST", "undelete", "{}", StatusCode::NOT_FOUND),
    ] {
        let path = format!("/api/v1/repositories/x/{action}");
        let response = fixture.send_remote(method, &path, &headers, body).await;
        assert_eq!(response.status(), expected, "{action} {body}");
    }
    fixture.scratch.close().await;
}

const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKYSOHp2i2Ey3KqgJJRCu7yNkhJWryk/kn0Hhj5og/xa laptop";
const SSH_FINGERPRINT: &str = "SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ";

#[tokio::test]
async fn ssh_key_belongs_to_one_user_until_removed() {
    const PATH: &str = "/api/v1/ssh-keys";
    let fixture = fixture().await;
    let add = |user: &str, key: &str, dry_run: bool| {
        Some(json!({ "user": user, "public_key": key, "write": ["team/*"], "dry_run": dry_run }))
    };
    assert_eq!(fixture.send("POST", PATH, add("bob", SSH_KEY, true)).await.1["changed"], false);
    assert_eq!(fixture.send("POST", PATH, add("ann", SSH_KEY, false)).await.1["changed"], true);
    for (user, key, message) in [
        ("bob", SSH_KEY, "already belongs to ann"),
        ("anonymous", SSH_KEY, "reserved"),
        ("bob", "-----BEGIN OPENSSH PRIVATE KEY-----", "this is a private key"),
    ] {
        let (status, response) = fixture.send("POST", PATH, add(user, key, false)).await;
        assert!(status.is_client_error() && response.to_string().contains(message), "{response}");
    }
    let (_, list) = fixture.send("GET", PATH, None).await;
    assert_eq!(list["keys"][0]["fingerprint"], SSH_FINGERPRINT);
    assert_eq!(list["keys"][0]["write"], json!(["team/*"]));
    for (dry_run, expected) in
        [(true, StatusCode::OK), (false, StatusCode::OK), (false, StatusCode::NOT_FOUND)]
    {
        let remove = json!({ "fingerprint": SSH_FINGERPRINT, "reason": "x", "dry_run": dry_run });
        assert_eq!(fixture.send("POST", "/api/v1/ssh-keys/remove", Some(remove)).await.0, expected);
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn git_token_is_valid_until_revoked_and_grants_no_api_access() {
    const PATH: &str = "/api/v1/tokens";
    let fixture = fixture().await;
    for invalid in [
        json!({ "name": "ci", "kind": "git" }),
        json!({ "name": "ci", "kind": "git", "read": ["team/"] }),
        json!({ "name": "ci", "kind": "git", "read": ["**"], "user": "anonymous" }),
        json!({ "name": "ci", "kind": "git", "read": ["**"], "ttl_ms": 0 }),
    ] {
        let (status, response) = fixture.send("POST", PATH, Some(invalid)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
    }
    let preview = json!({ "name": "ci", "kind": "git", "read": ["**"], "dry_run": true });
    assert_eq!(fixture.send("POST", PATH, Some(preview)).await.1["token"], Value::Null);
    let request = json!({ "name": "ci", "kind": "git", "user": "ann", "write": ["team/*"] });
    let (_, created) = fixture.send("POST", PATH, Some(request.clone())).await;
    let secret = created["token"].as_str().unwrap();
    let db = fixture.scratch.database();
    let hash = TokenKind::Git.hash(secret).unwrap();
    let valid = tokens::authenticate_git(db, &hash).await.unwrap();
    assert_eq!(valid.unwrap().user_name, "ann");

    let (_, list) = fixture.send("GET", PATH, None).await;
    assert_eq!(list["tokens"][0]["scope"]["write"], json!(["team/*"]));
    let bearer = format!("Bearer {secret}");
    let response = fixture.send_remote("GET", PATH, &[("authorization", &bearer)], "").await;
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);

    for changed in [true, false] {
        let revoke = Some(json!({ "reason": "leaked" }));
        let (_, response) = fixture.send("POST", "/api/v1/tokens/ci/revoke", revoke).await;
        assert_eq!(response["changed"], changed);
    }
    assert_eq!(tokens::authenticate_git(db, &hash).await.unwrap(), None);
    let (status, response) = fixture.send("POST", PATH, Some(request)).await;
    assert!(status.is_client_error() && response.to_string().contains("already used"));
    let (_, audit) = fixture.send("GET", "/api/v1/audit?subject=ci", None).await;
    assert_eq!(audit["changes"].as_array().unwrap().len(), 2, "{audit}");
    assert!(!format!("{list}{audit}").contains(secret));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn only_liveness_and_readiness_are_public() {
    let fixture = fixture().await;
    for (path, open) in [
        ("/livez", true),
        ("/readyz", true),
        ("/healthz", false),
        ("/metrics", false),
        ("/nothing", false),
    ] {
        let response = fixture.send_remote("GET", path, &[], "").await;
        assert_eq!(response.status() == StatusCode::OK, open, "{path}");
        assert_eq!(response.status() == StatusCode::UNAUTHORIZED, !open, "{path}");
    }
    let page = fixture.send_remote("GET", "/backlog?goal=x", &[("accept", "text/html")], "").await;
    assert_eq!(page.headers()["location"], "/login?next=%2Fbacklog%3Fgoal%3Dx");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn records_token_name_and_rejects_revoked_token() {
    let fixture = fixture().await;
    let token = format!("Bearer {}", fixture.token("ann", "admin").await);
    let headers = [("content-type", "application/json"), ("authorization", token.as_str())];
    let payload = json!({ "name": "bob", "role": "viewer" }).to_string();
    let created = fixture.send_remote("POST", "/api/v1/tokens", &headers, &payload).await;
    assert_eq!(created.status(), StatusCode::OK);
    let (_, list) = fixture.send("GET", "/api/v1/tokens", None).await;
    assert_eq!(list["tokens"][1]["name"], json!("bob"));
    assert_eq!(list["tokens"][1]["created_by"], json!("ann"));
    assert!(list["tokens"][0]["used_at"].is_i64() && list["tokens"][1]["used_at"].is_null());
    let revoke = json!({ "reason": "left" });
    for changed in [true, false] {
        let (_, response) =
            fixture.send("POST", "/api/v1/tokens/ann/revoke", Some(revoke.clone())).await;
        assert_eq!(response["changed"], changed, "{response}");
    }
    let rejected = fixture.send_remote("GET", "/api/v1/status", &headers, "").await;
    assert_eq!(rejected.status(), StatusCode::UNAUTHORIZED);
    let again = json!({ "name": "ann", "role": "viewer" });
    let (status, _) = fixture.send("POST", "/api/v1/tokens", Some(again)).await;
    assert_eq!(status, StatusCode::CONFLICT, "a name cannot be reused");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn browser_session_requires_csrf_token() {
    let fixture = fixture().await;
    let token = fixture.token("ann", "operator").await;
    let form = ("content-type", "application/x-www-form-urlencoded");
    let wrong = fixture.send_remote("POST", "/login", &[form], "token=no&next=/backlog").await;
    assert_eq!(wrong.headers()["location"], "/login?failed=1&next=%2Fbacklog");
    let right = fixture
        .send_remote("POST", "/login", &[form], &format!("token={token}&next=/backlog"))
        .await;
    assert_eq!(right.headers()["location"], "/backlog");
    let cookie = right.headers()["set-cookie"].to_str().unwrap().to_owned();
    assert!(
        cookie.contains("HttpOnly")
            && cookie.contains("SameSite=Strict")
            && !cookie.contains(&token)
    );
    let cookie = ("cookie", cookie.split(';').next().unwrap());
    let authenticated = fixture.send_remote("GET", "/api/v1/backlog", &[cookie], "").await;
    assert_eq!(authenticated.status(), StatusCode::OK);
    let bare = fixture.send_remote("POST", "/logout", &[cookie, form], "").await;
    assert_eq!(bare.status(), StatusCode::FORBIDDEN, "a form needs its CSRF token");
    let value = cookie.1.split_once('=').unwrap().1;
    let body = format!("form_token={}", super::super::auth::csrf::derive_token(value.as_bytes()));
    let site = ("sec-fetch-site", "cross-site");
    let other = fixture.send_remote("POST", "/logout", &[cookie, form, site], &body).await;
    assert_eq!(other.status(), StatusCode::FORBIDDEN, "cross-site request");
    let out = fixture.send_remote("POST", "/logout", &[cookie, form], &body).await;
    assert_eq!(out.status(), StatusCode::SEE_OTHER);
    let rejected = fixture.send_remote("GET", "/api/v1/backlog", &[cookie], "").await;
    assert_eq!(rejected.status(), StatusCode::UNAUTHORIZED);
    fixture.scratch.close().await;
}

// A single SQLite function over large values cannot be interrupted, so viewers must not run their
// own queries.
#[tokio::test]
async fn viewers_cannot_run_custom_queries() {
    let fixture = fixture().await;
    // The CSRF token for clients that authenticate with a bearer token.
    let form_token = super::super::auth::csrf::derive_token(&fixture.api.admin.checksum_key.secret);
    let text = "SELECT 1";
    for (role, rejected) in [("viewer", true), ("planner", false), ("operator", false)] {
        let token = format!("Bearer {}", fixture.token(&format!("a-{role}"), role).await);
        let bearer = ("authorization", token.as_str());
        let json = ("content-type", "application/json");
        let payload = json!({ "source": { "edit": { "goals/x.sql": text } } }).to_string();
        let api = fixture.send_remote("POST", "/api/v1/plan", &[json, bearer], &payload).await;
        let form = ("content-type", "application/x-www-form-urlencoded");
        let payload = format!("form_token={form_token}&file=goals/x.sql&text={text}");
        let page = fixture.send_remote("POST", "/editor", &[form, bearer], &payload).await;
        let payload = json!({ "path": "goals/x.sql", "text": text }).to_string();
        let check =
            fixture.send_remote("POST", "/api/v1/goals/check", &[json, bearer], &payload).await;
        let payload = json!({ "source": { "set": { "goals.x.param.y": "1" } } }).to_string();
        let set = fixture.send_remote("POST", "/api/v1/plan", &[json, bearer], &payload).await;
        let views = fixture.send_remote("GET", "/api/v1/sql", &[bearer], "").await;
        assert_eq!(views.status(), StatusCode::OK, "{role}");
        let payload = json!({ "query": text }).to_string();
        let query = fixture.send_remote("POST", "/api/v1/sql", &[json, bearer], &payload).await;
        for response in [api, page, check, set, query] {
            assert_eq!(
                response.status() == StatusCode::FORBIDDEN,
                rejected,
                "{role}: {}",
                response.status()
            );
        }
    }
    fixture.scratch.close().await;
}

// Regression test: PostgreSQL cannot store NUL, so the change was applied without its audit entry.
#[tokio::test]
async fn rejects_nul_before_applying_change() {
    for fixture in super::dry_runs::fixtures().await {
        fixture.add_fileservers(1).await;
        let payload = json!({ "intent": "quiesce", "reason": "a disk\0" });
        let (status, response) =
            fixture.send("PUT", "/api/v1/fileservers/fs-1/intent", Some(payload)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
        let (_, list) = fixture.send("GET", "/api/v1/fileservers", None).await;
        assert_eq!(list["fileservers"][0]["intent"], "serve");
        fixture.scratch.close().await;
    }
}

// Otherwise a crash between the two writes would leave an unaudited change.
#[tokio::test]
async fn change_fails_if_audit_write_fails() {
    for fixture in super::dry_runs::fixtures().await {
        fixture.add_fileservers(1).await;
        let db = &fixture.api.admin.db;
        let break_audit_sql = "ALTER TABLE audit_log RENAME TO away";
        let verdict = fileservers::HealthAssessment {
            id: fileservers::all(db).await.unwrap()[0].id,
            health: Health::Online,
            health_since: Timestamp::from_millis(1),
            offline_ms: Millis::ZERO,
            counts: true,
            empty_since: Some(Timestamp::from_millis(1)),
        };
        fileservers::record_assessments(db, &[verdict]).await.unwrap();
        trued_db::testing::query(db, break_audit_sql).execute().await.unwrap();
        let key = public_key(9);
        for (method, path, payload) in [
            ("PUT", "fileservers/fs-1/intent", json!({ "intent": "quiesce" })),
            ("PUT", "fileservers/fs-1/url", json!({ "url": "https://10.0.0.7:7100" })),
            ("POST", "fileservers/fs-1/accept-empty", json!({})),
            ("POST", "drains", json!({ "fileservers": ["fs-1"] })),
            ("POST", "components", json!({ "name": "w-1", "role": "worker", "public_key": key })),
        ] {
            let (status, response) =
                fixture.send(method, &format!("/api/v1/{path}"), Some(payload)).await;
            assert!(!status.is_success(), "{path}: {response}");
        }
        let (_, shown) = fixture.send("GET", "/api/v1/fileservers/fs-1", None).await;
        assert_eq!([&shown["intent"], &shown["url"]], ["serve", "https://127.0.0.1:1"], "{shown}");
        assert_eq!(
            fileservers::all(db).await.unwrap()[0].empty_since,
            Some(Timestamp::from_millis(1)),
            "the new root was not accepted"
        );
        let (_, list) = fixture.send("GET", "/api/v1/components", None).await;
        assert_eq!(list["components"].as_array().unwrap().len(), 1, "{list}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn rejects_non_json_mutation() {
    let fixture = fixture().await;
    let request = Request::post("/api/v1/goals/evaluate")
        .extension(loopback_peer())
        .header("content-type", "text/plain")
        .body(Body::from("{\"goals\":[]}"))
        .unwrap();
    let response = fixture.router().oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    fixture.assert_evaluation_requested(&[]);
    for (method, path) in
        [("PUT", "/api/v1/status"), ("POST", "/api/v1/status"), ("POST", "/healthz")]
    {
        let request = Request::builder().method(method).uri(path).extension(loopback_peer());
        let response =
            fixture.router().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{method}");
    }
    assert_eq!(
        fixture.send("TRACE", "/api/v1/goals", None).await.0,
        StatusCode::METHOD_NOT_ALLOWED
    );
    let (status, response) = fixture.send("GET", "/api/v1/nonsense", None).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert_eq!(response["code"].as_str(), Some("not-found"));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn api_rejects_forms_even_with_csrf_token() {
    let fixture = fixture().await;
    let token = crate::auth::csrf::derive_token(&fixture.api.admin.checksum_key.secret);
    let served = fixture.router();
    for route in routes().iter().filter(|route| route.method != Method::Get) {
        let path = format!("/api/v1{}", route.path.replace(['{', '}', '*'], ""));
        let request =
            Request::builder().method(route.method.as_str()).uri(&path).extension(loopback_peer());
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let request = request.body(Body::from(format!("reason=x&form_token={token}"))).unwrap();
        let response = served.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::BAD_REQUEST, "{path}");
        let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.unwrap();
        assert!(
            String::from_utf8_lossy(&body).contains("needs content-type application/json"),
            "{path}"
        );
    }
}
