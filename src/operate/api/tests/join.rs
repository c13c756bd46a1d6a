//! Tests of join tokens and of the join listener.

use super::*;
use trued_admin::access::join::{join, pinned_keys};
use trued_api_types::{FleetMembership, JoinRequest, JoiningFileserver};
use trued_testkit::mtls::identity;

/// Key seed of the controller `c-1`.
const CONTROLLER: u8 = 100;

async fn fleet() -> ApiFixture {
    let fixture = fixture().await;
    let controller = component("c-1", Role::Controller, CONTROLLER);
    components::add(&fixture.api.admin.db, &controller).await.unwrap();
    fixture
}

async fn create_token(fixture: &ApiFixture, name: &str, role: Role) -> String {
    let request = json!({ "name": name, "kind": "join", "role": role });
    let (status, created) = fixture.send("POST", "/api/v1/tokens", Some(request)).await;
    assert_eq!(status, StatusCode::OK, "{created}");
    created["token"].as_str().unwrap().to_owned()
}

fn request(token: &str, name: &str, role: Role) -> JoinRequest {
    let location =
        JoiningFileserver { rack: "r1".into(), zone: None, url: "https://fs:7090".into() };
    let fileserver = (role == Role::Agent).then_some(location);
    JoinRequest { token: token.to_owned(), name: name.to_owned(), role, fileserver, fleet: None }
}

/// Joins with the key of `seed`. Returns the message of a refusal.
async fn join_as(
    fixture: &ApiFixture,
    seed: u8,
    request: JoinRequest,
) -> Result<FleetMembership, String> {
    let joined = join(&fixture.api.admin, identity(seed).public_key(), request).await;
    joined.map(|response| response.membership).map_err(|error| error.message)
}

#[tokio::test]
async fn only_controllers_and_workers_get_the_recovery_key() {
    let fixture = fleet().await;
    let admin = &fixture.api.admin;
    for (&role, seed) in Role::ALL.iter().zip(1..) {
        let token = create_token(&fixture, role.as_str(), role).await;
        let request = request(&token, &format!("new-{role}"), role);
        let joined = join(admin, identity(seed).public_key(), request).await.unwrap();
        let is_entitled = matches!(role, Role::Controller | Role::Worker);
        assert_eq!(joined.recovery_keys, is_entitled.then(|| admin.recovery_keys.to_file()));
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn retry_takes_no_use_and_only_agents_get_the_checksum_key() {
    let fixture = fleet().await;
    for (seed, name, role) in [(1, "fs-1", Role::Agent), (2, "w-1", Role::Worker)] {
        let token = create_token(&fixture, name, role).await;
        for _ in 0..2 {
            let joined = join_as(&fixture, seed, request(&token, name, role)).await.unwrap();
            assert!(joined.components.contains(&component(name, role, seed)));
            assert_eq!(joined.checksum_key.is_some(), role == Role::Agent);
        }
        let (_, listed) = fixture.send("GET", "/api/v1/tokens", None).await;
        assert_eq!(listed["tokens"].as_array().unwrap().last().unwrap()["uses"], 1);
        let (_, audit) = fixture.send("GET", "/api/v1/audit?action=component.join", None).await;
        assert_eq!(audit["changes"].as_array().unwrap().len(), usize::from(seed));
        assert_eq!(audit["changes"][0]["actor"], format!("join-token:{name}"));
        assert!(!format!("{listed}{audit}").contains(&token));
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn refusals_name_their_cause_and_change_nothing() {
    let fixture = fleet().await;
    let db = &fixture.api.admin.db;
    let used = create_token(&fixture, "used", Role::Worker).await;
    join_as(&fixture, 1, request(&used, "w-1", Role::Worker)).await.unwrap();
    let revoked = create_token(&fixture, "revoked", Role::Worker).await;
    fixture.send("POST", "/api/v1/tokens/revoked/revoke", Some(json!({ "reason": "x" }))).await;
    let valid = create_token(&fixture, "valid", Role::Agent).await;
    let at = |url: &str| JoinRequest {
        fileserver: Some(JoiningFileserver { rack: "r1".into(), zone: None, url: url.to_owned() }),
        ..request(&valid, "fs-1", Role::Agent)
    };
    let before = components::list(db).await.unwrap();
    for (seed, refused, expected) in [
        (2, request(&valid[..valid.len() - 1], "fs-1", Role::Agent), "is not known to this fleet"),
        (2, request(&used, "w-2", Role::Worker), "join token used has no uses left"),
        (2, request(&used, "w-1", Role::Worker), "join token used has no uses left"),
        (2, request(&revoked, "w-2", Role::Worker), "join token revoked was revoked"),
        (2, request(&valid, "c-2", Role::Controller), "is for role agent, not controller"),
        (2, request(&valid, "w-1", Role::Agent), "never replaces a component"),
        (1, request(&valid, "w-1", Role::Agent), "has already joined as w-1"),
        (2, request(&valid, "FS 1", Role::Agent), "is not a valid name"),
        (2, JoinRequest { fileserver: None, ..at("") }, "needs a rack and a URL"),
        (2, JoinRequest { fleet: Some("other".into()), ..at("https://fs") }, "to another fleet"),
        (2, at("https://fs:0"), "invalid agent URL"),
        (2, at("https://fs\n"), "invalid agent URL"),
    ] {
        let message = join_as(&fixture, seed, refused).await.unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!(components::list(db).await.unwrap(), before);
    join_as(&fixture, 2, request(&valid, "fs-1", Role::Agent)).await.expect("no use was taken");
    for (rack, url) in [("r2", "https://fs:7090"), ("r1", "https://fs:7091")] {
        let fileserver = Some(JoiningFileserver { rack: rack.into(), zone: None, url: url.into() });
        let message = join_as(&fixture, 2, JoinRequest { fileserver, ..at("") }).await.unwrap_err();
        assert!(message.ends_with("joined in rack r1 with the URL https://fs:7090"), "{message}");
    }
    let repeated = JoinRequest { fleet: Some(FLEET.into()), ..at("https://fs:7090/") };
    join_as(&fixture, 2, repeated).await.expect("the location is the same");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn token_for_a_fileserver_replaces_its_key_and_keeps_its_location() {
    let fixture = fleet().await;
    let first = create_token(&fixture, "first", Role::Agent).await;
    join_as(&fixture, 1, request(&first, "fs-1", Role::Agent)).await.unwrap();
    let create = async |role: &str, fileserver: &str, uses: u16| {
        let body = json!({
            "name": "disk", "kind": "join",
            "role": role, "fileserver": fileserver, "max_uses": uses,
            "ttl_ms": 3_600_000,
        });
        fixture.send("POST", "/api/v1/tokens", Some(body)).await
    };
    assert_eq!(create("agent", "fs-1", 2).await.0, StatusCode::BAD_REQUEST);
    assert_eq!(create("worker", "fs-1", 1).await.0, StatusCode::BAD_REQUEST);
    assert_eq!(create("agent", "c-1", 1).await.0, StatusCode::NOT_FOUND);
    let (_, created) = create("agent", "fs-1", 1).await;
    assert_eq!(created["last_replicas"], 0);
    let token = created["token"].as_str().unwrap();

    let message = join_as(&fixture, 2, request(token, "fs-2", Role::Agent)).await.unwrap_err();
    assert!(message.ends_with("is only for fileserver fs-1"), "{message}");
    for _ in 0..2 {
        let elsewhere =
            JoiningFileserver { rack: "r2".into(), zone: None, url: "https://other:7090".into() };
        let again =
            JoinRequest { fileserver: Some(elsewhere), ..request(token, "fs-1", Role::Agent) };
        let joined = join_as(&fixture, 2, again).await.unwrap();
        assert!(joined.components.contains(&component("fs-1", Role::Agent, 2)));
        assert!(joined.checksum_key.is_some());
    }
    let message = join_as(&fixture, 1, request(token, "fs-1", Role::Agent)).await.unwrap_err();
    assert!(message.ends_with("has no uses left"), "{message}");
    let all = trued_db::topology::fileservers::all(&fixture.api.admin.db).await.unwrap();
    assert_eq!(all.iter().find(|row| row.name == "fs-1").unwrap().url, "https://fs:7090");
    let (_, audit) = fixture.send("GET", "/api/v1/audit?action=component.rotate", None).await;
    assert_eq!(audit["changes"].as_array().unwrap().len(), 1);
    assert_eq!(audit["changes"][0]["actor"], "join-token:disk");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn token_for_a_fileserver_waits_until_its_agent_has_stopped() {
    let fixture = fleet().await;
    let admin = &fixture.api.admin;
    let running = component("fs-1", Role::Agent, 1);
    let url = doubles::RUNNING_AGENT;
    let id = fileservers::add(&admin.db, "fs-1", "r1", url, &running).await.unwrap();
    let body = json!({ "name": "disk", "kind": "join", "fileserver": "fs-1" });
    let (_, created) = fixture.send("POST", "/api/v1/tokens", Some(body)).await;
    let token = created["token"].as_str().unwrap();

    let refused = join(admin, identity(2).public_key(), request(token, "fs-1", Role::Agent)).await;
    let error = crate::error::ApiError::from(refused.err().unwrap());
    assert!(error.body.message.contains("fs-1 is still running"), "{}", error.body.message);
    assert_eq!(error.body.code, "unavailable", "the client retries");
    assert!(components::list(&admin.db).await.unwrap().contains(&running));

    fileservers::set_url(&admin.db, id, "https://stopped:7090").await.unwrap();
    join_as(&fixture, 2, request(token, "fs-1", Role::Agent)).await.expect("no use was taken");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn abandoning_a_disk_warns_unless_another_copy_responds() {
    let fixture = fleet().await;
    let db = &fixture.api.admin.db;
    let mut ids = Vec::new();
    for (name, seed) in [("fs-1", 1), ("fs-2", 2)] {
        let agent = component(name, Role::Agent, seed);
        ids.push(fileservers::add(db, name, name, "https://fs:7090", &agent).await.unwrap());
    }
    let mut assessments =
        [ids[0], ids[1]].map(|id| trued_testkit::agent::assessment(id, Health::Online));
    fileservers::record_assessments(db, &assessments).await.unwrap();
    let checksum = Checksum { key: 1, sum: [1; 32] };
    trued_testkit::agent::add_repository(db, "r", 2, &checksum, &ids).await;
    assessments[0].health = Health::Offline;
    assessments[0].empty_since = Some(Timestamp::from_millis(5));
    fileservers::record_assessments(db, &assessments).await.unwrap();

    for action in ["accept-empty", "lost"] {
        let path = format!("/api/v1/fileservers/fs-1/{action}");
        let (_, preview) = fixture.send("POST", &path, Some(json!({ "dry_run": true }))).await;
        let message = preview["message"].as_str().unwrap_or_default();
        assert!(message.ends_with("has a healthy copy of 1 replica"), "{preview}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn token_pins_every_current_and_next_controller_key() {
    let fixture = fleet().await;
    let db = &fixture.api.admin.db;
    for (name, role, seed) in
        [("c-2", Role::Controller, 2), ("c-3", Role::Controller, 3), ("w-1", Role::Worker, 4)]
    {
        components::add(db, &component(name, role, seed)).await.unwrap();
    }
    components::rotate(db, "c-2", identity(5).public_key(), components::OldKey::Keep)
        .await
        .unwrap();
    components::revoke(db, "c-3").await.unwrap();
    let pinned = pinned_keys(&create_token(&fixture, "t", Role::Router).await).unwrap();
    assert_eq!(pinned, [CONTROLLER, 2, 5].map(|seed| identity(seed).public_key()));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn listener_registers_the_tls_key_and_serves_nothing_else() {
    let fixture = fleet().await;
    let token = create_token(&fixture, "t", Role::Worker).await;
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", socket.local_addr().unwrap());
    let tasks = trued_runtime::shutdown::Shutdown::new();
    crate::join::start(socket, &identity(CONTROLLER), fixture.api.admin.clone(), &tasks).unwrap();
    let builder = identity(7).client_builder(&pinned_keys(&token).unwrap()).unwrap();
    let client = builder.build().unwrap();

    let api = client.get(format!("{url}/api/v1/status")).send().await.unwrap();
    assert_eq!(api.status(), StatusCode::NOT_FOUND);
    let send = |name: &str| {
        client.post(format!("{url}/join")).json(&request(&token, name, Role::Worker)).send()
    };
    // The server may close the connection before the client has read the response.
    if let Ok(oversized) = send(&"w".repeat(20_000)).await {
        assert!(oversized.text().await.unwrap_or_default().len() < 1_000);
    }
    let joined: FleetMembership = send("w-1").await.unwrap().json().await.unwrap();
    assert!(joined.components.contains(&component("w-1", Role::Worker, 7)));
    tasks.finish(std::time::Duration::from_secs(30)).await;
    fixture.scratch.close().await;
}
