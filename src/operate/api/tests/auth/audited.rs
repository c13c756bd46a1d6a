//! Checks that every mutating route records the user and reason in the audit log.

use super::*;
use crate::tests::doubles::fixed_goals;
use crate::tests::dry_runs;
use std::collections::BTreeSet;
use std::time::Duration;
use trued_api_types::operation::Method;
use trued_db::reconcile::{attempts, circuit_breakers, findings};
use trued_db::testing::permit;
use trued_model::attempt::Assignment;
use trued_model::checksum::RefTarget;
use trued_model::circuit_breaker::{BreakerObservation, PARTITIONED};
use trued_model::id::RepositoryId;
use trued_model::step::Step;
use trued_model::wire::push::{RefCommand, RefName};
use trued_model::write_gate::{LfsWrite, RefWrite};
use trued_model::{ByteSize, Millis, Timestamp};

const REASON: &str = "because";

/// Non-`GET` routes that change nothing: they check, preview, compare or trigger an early
/// evaluation. An LFS upload only adds content, and is part of an import or restore that is
/// audited. Forks and imports need agents, so `tests/it/commands.rs` checks their entries. A
/// worker audits each change of a restore, which `tests/it/restore_by_worker.rs` checks.
const UNAUDITED_ROUTES: [&str; 14] = [
    "/restores",
    "/restores/{id}/follow",
    "/imports/{id}/adopt",
    "/inventory/verify",
    "/repositories/{name}/import",
    "/repositories/{name}/forks",
    "/repositories/{name}/lfs-objects",
    "/repositories/{name}/lfs-objects/missing",
    "/goals/check",
    "/goals/evaluate",
    "/plan",
    "/sql",
    "/mirrors/{name}/sync",
    "/repositories/{name}/compare",
];

/// Sends changes one at a time and checks the audit log after each.
struct AuditChecker {
    fixture: ApiFixture,
    /// ID of the last audit entry seen.
    last: i64,
    covered: BTreeSet<(&'static str, &'static str)>,
}

impl AuditChecker {
    async fn change(
        &mut self,
        method: &'static str,
        route: &'static str,
        about: &str,
        payload: Value,
    ) -> Value {
        let path = format!("/api/v1{}", route.replace("{name}", about).replace("{id}", about));
        let reason = payload["reason"].clone();
        let (status, response) = self.fixture.send(method, &path, Some(payload)).await;
        assert_eq!(status, StatusCode::OK, "{method} {path}: {response}");
        self.assert_audited(method, route, &reason).await;
        response
    }

    async fn assert_audited(&mut self, method: &'static str, route: &'static str, reason: &Value) {
        let latest = self.latest().await;
        let id = latest["id"].as_i64().unwrap_or(0);
        assert!(id > self.last, "{method} {route} was not audited: {latest}");
        assert_eq!(latest["actor"], json!("local"), "{method} {route}: {latest}");
        assert_eq!(&latest["reason"], reason, "{method} {route}: {latest}");
        self.last = id;
        self.covered.insert((method, route));
    }

    async fn latest(&self) -> Value {
        self.fixture.send("GET", "/api/v1/audit?limit=1", None).await.1["changes"][0].clone()
    }
}

async fn change_fileservers(checker: &mut AuditChecker) {
    let public_key = public_key(9);
    let url = "https://127.0.0.1:1";
    let new = json!({
        "name": "fs-9",
        "rack": "r",
        "url": url,
        "public_key": public_key,
        "reason": REASON,
    });
    checker.change("POST", "/fileservers", "", new).await;
    let payload = json!({ "url": "https://127.0.0.1:2", "reason": REASON });
    checker.change("PUT", "/fileservers/{name}/url", "fs-9", payload).await;
    let payload = json!({ "weight": 50, "reason": REASON });
    checker.change("PUT", "/fileservers/{name}/weight", "fs-9", payload).await;
    let payload = json!({ "racks": ["r"], "zone": "z", "reason": REASON });
    checker.change("POST", "/racks/zone", "", payload).await;
    let payload = json!({ "names": ["fs-9"], "set": { "disk": "hdd" }, "reason": REASON });
    checker.change("POST", "/labels/fileservers", "", payload).await;
    let payload = json!({ "intent": "quiesce", "reason": REASON });
    checker.change("PUT", "/fileservers/{name}/intent", "fs-9", payload).await;
    let payload = json!({ "fileservers": ["fs-9"], "lease_ms": 60_000, "reason": REASON });
    checker.change("POST", "/maintenance-leases", "", payload).await;
    let payload = json!({ "fileservers": ["fs-9"], "reason": REASON });
    checker.change("POST", "/maintenance-leases/release", "", payload).await;

    let all = fileservers::all(&checker.fixture.api.admin.db).await.unwrap();
    let verdict = fileservers::HealthAssessment {
        id: all.iter().find(|checker| checker.name == "fs-9").unwrap().id,
        health: Health::Offline,
        health_since: Timestamp::from_millis(1),
        offline_ms: Millis::ZERO,
        counts: false,
        empty_since: Some(Timestamp::from_millis(1)),
    };
    fileservers::record_assessments(&checker.fixture.api.admin.db, &[verdict]).await.unwrap();
    let reason = json!({ "reason": REASON });
    checker.change("POST", "/fileservers/{name}/accept-empty", "fs-9", reason.clone()).await;
    checker
        .change("POST", "/drains", "", json!({ "fileservers": ["fs-9"], "reason": REASON }))
        .await;
    checker.change("POST", "/fileservers/{name}/lost", "fs-9", reason).await;
}

/// Commits a push that changes nothing.
pub(super) async fn record_push(fixture: &ApiFixture, repository: RepositoryId) {
    use trued_db::serving::pushes::{self, OpenOutcome, OpenPushRequest, PushEntry, PushHandle};
    let db = &fixture.api.admin.db;
    let row = trued_db::storage::repositories::by_id(db, repository).await.unwrap().unwrap();
    let replicas = pushes::replicas(db, repository).await.unwrap();
    let ready: Vec<_> = replicas.iter().map(|replica| replica.id).collect();
    let created = RefCommand {
        name: RefName("refs/heads/main".into()),
        old: None,
        new: Some(RefTarget::Object("1".repeat(40))),
    };
    let request = OpenPushRequest {
        permit: permit(RefWrite::Grow, repository),
        router: "r",
        base_version: row.version,
        push: PushEntry { pusher: "ann", origin: None, key: None, commands: &[created] },
        batched: &[],
        new: row.checksum.unwrap(),
        ready: &ready,
        lease: std::time::Duration::from_mins(1),
        min_epoch: 0,
    };
    let OpenOutcome::Open(open) = pushes::open(db, &request).await.unwrap() else {
        panic!("the push did not open")
    };
    let handle =
        PushHandle { repository, id: open.id, epoch: open.epoch, base_version: row.version };
    assert!(pushes::commit(db, handle, &open.new, &ready, ByteSize::ZERO).await.unwrap());
}

async fn change_repositories(checker: &mut AuditChecker) {
    let text = "-- summary: C.\n-- repair: scrub\n\
                SELECT repository_id, fileserver_id FROM replicas WHERE scrubbed_at = 0;\n";
    let purging = text.replace("repair: scrub", "repair: purge-unreachable");
    let restoring = text.replace("repair: scrub", "repair: restore").replace(", fileserver_id", "");
    let goals = [("checked", text), ("pruned", &purging), ("restored", &restoring)]
        .map(|(name, text)| checker.fixture.parse(name, text));
    let admin = &mut checker.fixture.api_mut().admin;
    admin.definitions = fixed_goals(&goals.each_ref());
    trued_db::storage::backups::publish_store(&admin.db, Some("/backups")).await.unwrap();
    checker.change("POST", "/repositories/{name}/backup", "a", json!({ "reason": REASON })).await;
    let payload = json!({ "point": "1/1-v1", "reason": REASON });
    checker.change("POST", "/repositories/{name}/restore-in-place", "a", payload).await;
    checker.change("POST", "/repositories/{name}/scrub", "a", json!({ "reason": REASON })).await;
    let payload = json!({ "reason": REASON });
    checker.change("POST", "/repositories/{name}/purge-unreachable", "a", payload).await;
    let (_, details) = checker.fixture.send("GET", "/api/v1/repositories/a", None).await;
    let id = RepositoryId(details["id"].as_i64().unwrap());
    let oid = "a".repeat(64);
    trued_db::storage::lfs::record_stored(
        &checker.fixture.api.admin.db,
        permit(LfsWrite::Add, id),
        &oid,
        ByteSize::new(1),
    )
    .await
    .unwrap();
    let db = &checker.fixture.api.admin.db;
    trued_db::storage::lfs::choice::choose_external(db, "/lfs").await.unwrap();
    let payload = json!({ "store": "fileservers", "reason": REASON });
    checker.change("PUT", "/lfs/store", "", payload).await;
    let payload = json!({ "oids": [oid], "reason": REASON });
    checker.change("POST", "/repositories/{name}/purge-lfs", "a", payload).await;
    let payload = json!({ "replication_factor": 3, "reason": REASON });
    checker.change("PUT", "/repositories/{name}/replication-factor", "a", payload).await;
    let payload = json!({ "names": ["a"], "set": { "tier": "prod" }, "reason": REASON });
    checker.change("POST", "/labels/repositories", "", payload).await;
    let payload = json!({ "name": "another", "reason": REASON });
    checker.change("PUT", "/repositories/{name}/name", "a", payload).await;
    let payload = json!({ "branch": "main", "reason": REASON });
    checker.change("PUT", "/repositories/{name}/head", "b", payload).await;
    let new = json!({ "name": "refs/heads/x", "old": null, "new": "0".repeat(39) + "1" });
    let payload = json!({ "changes": [new], "reason": REASON });
    checker.change("POST", "/repositories/{name}/refs", "b", payload).await;
    let (_, details) = checker.fixture.send("GET", "/api/v1/repositories/b", None).await;
    record_push(&checker.fixture, RepositoryId(details["id"].as_i64().unwrap())).await;
    checker.change("POST", "/repositories/{name}/undo", "b", json!({ "reason": REASON })).await;
    let (_, log) = checker.fixture.send("GET", "/api/v1/pushes", None).await;
    let payload = json!({ "pushes": [log["pushes"][0]["id"]], "reason": REASON });
    checker.change("POST", "/pushes/undo", "", payload).await;
    let fileserver = &details["replicas"][0]["fileserver"];
    let payload =
        json!({ "repository": "b", "fileserver": fileserver, "for_ms": 1_000, "reason": REASON });
    checker.change("POST", "/routing/overrides", "", payload).await;
    let payload = json!({ "from": details["replicas"][0]["fileserver"], "reason": REASON });
    checker.change("POST", "/repositories/{name}/adopt", "b", payload).await;
    for route in ["/repositories/{name}/remove", "/repositories/{name}/undelete"] {
        checker.change("POST", route, "c", json!({ "reason": REASON })).await;
    }

    let list = "HEAD ref:refs/heads/main\n";
    let query = format!("object_format=sha1&refs={}&reason={REASON}", list.len());
    let request = Request::post(format!("/api/v1/repositories/b/populate?{query}"))
        .extension(loopback_peer());
    let request =
        request.header("content-type", "application/octet-stream").body(Body::from(list)).unwrap();
    let response = checker.fixture.router().oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    checker.assert_audited("POST", "/repositories/{name}/populate", &json!(REASON)).await;
}

async fn change_mirrors(checker: &mut AuditChecker) {
    let url = "https://example.org/b.git";
    let credentials = json!({ "token": "s3cret" });
    let payload = json!({
        "name": "b", "url": url, "credentials": credentials, "overwrite": true, "reason": REASON,
    });
    checker.change("POST", "/mirrors", "", payload).await;
    let payload = json!({ "credentials": credentials, "reason": REASON });
    checker.change("PUT", "/mirrors/{name}", "b", payload).await;
    checker.change("POST", "/mirrors/{name}/remove", "b", json!({ "reason": REASON })).await;
    let (_, log) = checker.fixture.send("GET", "/api/v1/audit", None).await;
    assert!(!log.to_string().contains("s3cret"), "{log}");
}

async fn change_imports(checker: &mut AuditChecker) {
    let id = checker.fixture.begin_import("e").await.id;
    let db = &checker.fixture.api.admin.db;
    // No agent would respond.
    trued_db::storage::repositories::replan_import(db, id, &[]).await.unwrap();
    trued_db::reconcile::recovery_hold::begin_restore(db).await.unwrap();
    checker.change("POST", "/restore/finish", "", json!({})).await;
    let payload = json!({ "reason": REASON });
    checker.change("POST", "/imports/{id}/abandon", &id.to_string(), payload).await;
}

async fn change_goals(checker: &mut AuditChecker) {
    let goal = "copies-are-many";
    checker.fixture.install(&[]).await;
    checker.last = checker.latest().await["id"].as_i64().unwrap();
    let source = json!({ "files": { "goals/copies-are-many.sql": dry_runs::RUNNING_GOAL } });
    let payload = json!({ "source": source, "base": 1, "reason": REASON });
    checker.change("POST", "/revisions", "", payload).await;
    let effect = json!({ "kind": "pause", "goal": goal });
    checker.change("POST", "/exceptions", "", json!({ "effect": effect, "reason": REASON })).await;
    checker.change("POST", "/exceptions/end", "", json!({ "name": goal, "reason": REASON })).await;
    let lowered = r"
        INSERT INTO destructive_actions
               (finding_id, goal, digest, revision, subject, repository_id, step, previous_factor,
                confirmed, at)
        SELECT id, 'gone', 'd', 1, 'repository:' || id, id, 'set-replication',
               replication_factor + 1, TRUE, 1
          FROM repositories";
    trued_db::testing::query(&checker.fixture.api.admin.db, lowered).execute().await.unwrap();
    checker.change("POST", "/goals/{name}/undo", "gone", json!({ "reason": REASON })).await;
    let observation = BreakerObservation {
        cause: Some("4 of 4 fell silent".into()),
        at: Timestamp::from_millis(1),
        reset_count: 3,
        reset_delay: Duration::ZERO,
    };
    circuit_breakers::observe(
        &checker.fixture.api.admin.db,
        &[(PARTITIONED.to_owned(), observation)],
    )
    .await
    .unwrap();
    checker
        .change(
            "POST",
            "/breakers/approve",
            "",
            json!({ "breaker": PARTITIONED, "reason": REASON }),
        )
        .await;
    let payload = json!({ "name": "r", "definition": { "refs": ["refs/x"] }, "reason": REASON });
    checker.change("POST", "/branch-rules/set", "", payload).await;
    let payload = json!({ "name": "r", "reason": REASON });
    checker.change("POST", "/branch-rules/remove", "", payload).await;
}

async fn change_backlog(checker: &mut AuditChecker) {
    checker.fixture.scratch.add_failed_findings(101, 103).await.unwrap();
    let (_, page) =
        checker.fixture.send("GET", "/api/v1/backlog/ids?goal=copies-suffice", None).await;
    let chosen = json!({ "ids": page["ids"], "reason": REASON });
    checker.change("POST", "/backlog/retry", "", chosen.clone()).await;
    let db = &checker.fixture.api.admin.db;
    let repository = RepositoryId(101);
    findings::promote_due(db, 10).await.unwrap();
    let finding = trued_db::testing::findings_of(db, repository).await.unwrap().remove(0);
    let assignment = Assignment {
        step: Step::Replicate,
        repository_id: Some(repository),
        source_id: None,
        destination_id: None,
        bytes: ByteSize::new(1),
        deadline_ms: Millis(60_000),
        bytes_per_second: 0,
        write_lock: false,
        path: None,
        factor_change: None,
        moved_from: None,
        program: None,
    };
    attempts::enqueue(db, &[(finding, assignment)]).await.unwrap();
    checker.change("POST", "/backlog/bump", "", chosen.clone()).await;
    checker.change("POST", "/backlog/cancel", "", chosen).await;
}

async fn change_components_and_tokens(checker: &mut AuditChecker) {
    for (name, number) in [("w-1", 7), ("w-2", 8)] {
        let public_key = public_key(number);
        let payload =
            json!({ "name": name, "role": "worker", "public_key": public_key, "reason": REASON });
        checker.change("POST", "/components", "", payload).await;
    }
    let public_key = trued_model::key::PublicKey::from(&key(77));
    let payload = json!({ "public_key": public_key, "reason": REASON });
    checker.change("POST", "/components/{name}/rotate", "w-2", payload).await;
    checker.change("POST", "/components/{name}/revoke", "w-1", json!({ "reason": REASON })).await;
    checker
        .change("POST", "/tokens", "", json!({ "name": "ann", "role": "viewer", "reason": REASON }))
        .await;
    checker.change("POST", "/tokens/{name}/revoke", "ann", json!({ "reason": REASON })).await;
    let payload = json!({ "name": "ci", "kind": "git", "read": ["**"], "reason": REASON });
    checker.change("POST", "/tokens", "", payload).await;
    checker.change("POST", "/tokens/{name}/revoke", "ci", json!({ "reason": REASON })).await;
    let controller = component("c-join", Role::Controller, 78);
    components::add(&checker.fixture.api.admin.db, &controller).await.unwrap();
    let payload = json!({ "name": "r4", "kind": "join", "role": "agent", "reason": REASON });
    checker.change("POST", "/tokens", "", payload).await;
    checker.change("POST", "/tokens/{name}/revoke", "r4", json!({ "reason": REASON })).await;
    let key = super::SSH_KEY;
    let payload = json!({ "user": "ann", "public_key": key, "read": ["**"], "reason": REASON });
    checker.change("POST", "/ssh-keys", "", payload).await;
    let payload = json!({ "fingerprint": super::SSH_FINGERPRINT, "reason": REASON });
    checker.change("POST", "/ssh-keys/remove", "", payload).await;
    let push = trued_model::event::FleetEventKind::Push;
    let min_severity = trued_model::goal::Severity::Low;
    let filter = trued_model::event::GoalFilter { goals: Vec::new(), min_severity };
    let db = &checker.fixture.api.admin.db;
    trued_db::webhook_events::subscriptions::subscribe(db, "ci", &[push], &filter).await.unwrap();
    let payload = json!({ "name": "ci", "reason": REASON });
    checker.change("POST", "/webhooks/unsubscribe", "", payload).await;
}

// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn every_mutating_route_is_audited() {
    let mut fixture = fixture().await;
    dry_runs::seed_fleet(&mut fixture).await;
    let mut checker = AuditChecker { fixture, last: 0, covered: BTreeSet::new() };
    let latest = checker.latest().await;
    checker.last = latest["id"].as_i64().unwrap_or(0);
    change_imports(&mut checker).await;
    change_repositories(&mut checker).await;
    change_mirrors(&mut checker).await;
    change_fileservers(&mut checker).await;
    change_goals(&mut checker).await;
    change_backlog(&mut checker).await;
    change_components_and_tokens(&mut checker).await;
    // This needs a fleet without repositories, so `policy_recovery` checks its entry.
    checker.covered.insert(("POST", "/policy/restore"));
    let routes = routes();
    let changes = routes
        .iter()
        .filter(|route| route.method != Method::Get && !UNAUDITED_ROUTES.contains(&route.path));
    let uncovered: Vec<_> = changes
        .map(|route| (route.method.as_str(), route.path))
        .filter(|route| !checker.covered.contains(route))
        .collect();
    assert!(uncovered.is_empty(), "mutating routes not covered by this test: {uncovered:?}");
    checker.fixture.scratch.close().await;
}
