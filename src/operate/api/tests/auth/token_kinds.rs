//! Tests that the kinds of token, which share a table, never stand in for each other.

use super::*;
use trued_admin::access::join::join;
use trued_api_types::JoinRequest;
use trued_db::access::sessions;
use trued_model::token::digest;

const PATH: &str = "/api/v1/tokens";

/// Creates an API token, a Git token and a join token with one name, and returns their secrets.
async fn create_each_kind(fixture: &ApiFixture, name: &str) -> Vec<String> {
    components::add(&fixture.api.admin.db, &component("c-1", Role::Controller, 1)).await.unwrap();
    let mut secrets = Vec::new();
    for request in [
        json!({ "name": name, "kind": "api", "role": "admin" }),
        json!({ "name": name, "kind": "git", "admin": ["**"] }),
        json!({ "name": name, "kind": "join", "role": "worker" }),
    ] {
        let (status, created) = fixture.send("POST", PATH, Some(request)).await;
        assert_eq!(status, StatusCode::OK, "{created}");
        secrets.push(created["token"].as_str().unwrap().to_owned());
    }
    secrets
}

/// Returns the value of the session cookie.
async fn log_in(fixture: &ApiFixture, secret: &str) -> Option<String> {
    let form = ("content-type", "application/x-www-form-urlencoded");
    let response = fixture.send_remote("POST", "/login", &[form], &format!("token={secret}")).await;
    let cookie = response.headers().get("set-cookie")?.to_str().unwrap();
    cookie.split(['=', ';']).nth(1).map(str::to_owned)
}

/// Returns the places that accept `secret`. The lookups skip the check of its prefix.
async fn accepted_by(fixture: &ApiFixture, secret: &str) -> Vec<&'static str> {
    let db = &fixture.api.admin.db;
    let hash = digest(secret);
    let accepts_header = async |name: &str, value: String| {
        fixture.send_remote("GET", PATH, &[(name, &value)], "").await.status() == StatusCode::OK
    };
    let joining = JoinRequest {
        token: secret.to_owned(),
        name: "w-1".to_owned(),
        role: Role::Worker,
        fileserver: None,
        fleet: None,
    };
    let worker_key = component("w-1", Role::Worker, 2).public_key;
    let places = [
        ("bearer", accepts_header("authorization", format!("Bearer {secret}")).await),
        ("login", log_in(fixture, secret).await.is_some()),
        ("API lookup", tokens::authenticate_operator(db, &hash).await.unwrap().is_some()),
        ("Git lookup", tokens::authenticate_git(db, &hash).await.unwrap().is_some()),
        ("join", join(&fixture.api.admin, worker_key, joining).await.is_ok()),
        ("cookie", accepts_header("cookie", format!("trued_login={secret}")).await),
        ("session lookup", sessions::authenticate(db, &hash).await.unwrap().is_some()),
    ];
    places.into_iter().filter_map(|(place, accepts)| accepts.then_some(place)).collect()
}

#[tokio::test]
async fn each_secret_works_only_in_its_place_and_until_its_own_token_is_revoked() {
    for fixture in dry_runs::fixtures().await {
        let secrets = create_each_kind(&fixture, "ci").await;
        let cookie = log_in(&fixture, &secrets[0]).await.unwrap();
        let matrix = [
            ("api", &secrets[0], vec!["bearer", "login", "API lookup"]),
            ("api", &cookie, vec!["cookie", "session lookup"]),
            ("git", &secrets[1], vec!["Git lookup"]),
            ("join", &secrets[2], vec!["join"]),
        ];

        let mut revoked = Vec::new();
        for kind in [None, Some("git"), Some("api"), Some("join")] {
            let request = json!({ "kind": kind, "reason": "leaked" });
            let (status, _) = fixture.send("POST", "/api/v1/tokens/ci/revoke", Some(request)).await;
            assert_eq!(status.is_success(), kind.is_some(), "the name alone is ambiguous");
            revoked.extend(kind);
            for (kind, secret, places) in &matrix {
                let expected = if revoked.contains(kind) { &[] } else { places.as_slice() };
                assert_eq!(accepted_by(&fixture, secret).await, expected, "revoked: {revoked:?}");
            }
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn pages_list_each_token_once() {
    let fixture = fixture().await;
    create_each_kind(&fixture, "b").await;
    create_each_kind(&fixture, "a").await;
    for (filter, expected) in [("", "ababab"), ("&kind=git", "ab")] {
        for limit in 1..=6 {
            let mut names = String::new();
            let mut next = Some(String::new());
            while let Some(after) = next {
                let path = format!("{PATH}?limit={limit}&after={after}{filter}");
                let (_, page) = fixture.send("GET", &path, None).await;
                let listed = page["tokens"].as_array().unwrap();
                names.extend(listed.iter().map(|token| token["name"].as_str().unwrap()));
                next = page["next"].as_str().map(str::to_owned);
            }
            assert_eq!(names, expected, "{limit}");
        }
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn rejects_fields_and_roles_of_another_kind() {
    let fixture = fixture().await;
    for request in [
        json!({ "name": "x" }),
        json!({ "name": "x", "role": "agent" }),
        json!({ "name": "x", "role": "admin", "read": ["a"] }),
        json!({ "name": "x", "role": "admin", "max_uses": 1 }),
        json!({ "name": "x", "kind": "git", "write": ["a"], "role": "viewer" }),
        json!({ "name": "x", "kind": "git", "write": ["a"], "fileserver": "fs-1" }),
        json!({ "name": "x", "kind": "join", "role": "admin" }),
        json!({ "name": "x", "kind": "join", "role": "agent", "user": "ann" }),
    ] {
        let (status, response) = fixture.send("POST", PATH, Some(request)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
    }
    fixture.scratch.close().await;
}
