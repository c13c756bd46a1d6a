//! Tests the API against a scratch database, using the requests that the CLI sends.

use super::state::AuthConfig;
use super::{ApiState, router};
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::{Request, StatusCode};
use doubles::{AcceptingStorage, IdleSimulator, fixed_goals};
use ed25519_dalek::SigningKey;
use futures::FutureExt as _;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use tower::ServiceExt as _;
use trued_admin::Admin;
use trued_admin::state::GracePeriods;
use trued_api_types::ImportResult;
use trued_db::access::component_status::heartbeats;
use trued_db::access::components;
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::repositories::{self, Import};
use trued_db::topology::fileservers;
use trued_db::topology::fleet::FleetIdentity;
use trued_goals::Goal;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::{Checksum, ChecksumKey};
use trued_model::fleet::{Health, Inodes, ObjectFormat};
use trued_model::grant::Role;
use trued_model::key::PublicKey;
use trued_model::wire::AgentStatus;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_notify::ReconcileTrigger;
use trued_planner::placement::WeightedPlacement;
use trued_testkit::mtls::component;

mod auth;
mod branch_rules;
mod budgets;
mod connection_loss;
mod doubles;
mod dry_runs;
mod exceptions;
mod forms;
mod gate;
mod hostile;
mod imports;
mod inventory;
mod join;
mod lfs;
mod lfs_store;
mod pages;
mod policy;
mod policy_recovery;
mod policy_values;
mod replicas;
mod reporting;
mod revisions;
mod routing;
mod sql;
mod strict_rules;
mod top;
mod work;

const FLEET: &str = "fleet";
const EMPTY_LISTING: &str = "HEAD ref:refs/heads/main
";

struct ApiFixture {
    scratch: ScratchDatabase,
    /// Change it only through [`Self::api_mut`].
    api: ApiState,
    /// Building it costs far more than a request.
    router: std::sync::OnceLock<axum::Router>,
}

async fn fixture() -> ApiFixture {
    fixture_on(ScratchDatabase::sqlite().await.unwrap()).await
}

async fn fixture_on(scratch: ScratchDatabase) -> ApiFixture {
    let checksum_key = ChecksumKey { id: 1, secret: [1; 32] };
    let identity = FleetIdentity { fleet_id: FLEET.into(), checksum_key };
    trued_db::topology::fleet::ensure(scratch.database(), &identity).await.unwrap();
    let api = ApiState {
        admin: Admin {
            db: scratch.database().clone(),
            source: GoalEvaluator::new(scratch.url()).unwrap(),
            recovery_keys: trued_testkit::recovery_keys(),
            definitions: fixed_goals(&[]),
            grace: GracePeriods::default(),
            default_schedule: None,
            simulator: Arc::new(IdleSimulator),
            file_watcher: None,
            review_slots: Arc::default(),
            trigger: ReconcileTrigger::new(),
            storage: Arc::new(AcceptingStorage(scratch.database().clone())),
            fleet: FLEET.into(),
            component_id: "c-1".into(),
            checksum_key: identity.checksum_key,
            clone_base: "http://git.example".into(),
            ssh_base: "ssh://git@git.example".into(),
            lfs: None,
            max_utilization: 90,
            creator: doubles::creator(
                scratch.database().clone(),
                Arc::new(WeightedPlacement { max_utilization: 90 }),
            ),
            send_buffer: None,
            snapshot: Arc::default(),
            rankings: Arc::default(),
            stopping: tokio_util::sync::CancellationToken::new(),
        },
        sampler: Arc::default(),
        auth: AuthConfig { trusts_loopback: true, secure: false },
        local_admin: Arc::default(),
        issuers: Arc::default(),
        shutdown_requested: tokio_util::sync::CancellationToken::new(),
    };
    ApiFixture { scratch, api, router: std::sync::OnceLock::new() }
}

// Responding before the body arrives would close the connection that the client reuses for its next
// request.
#[tokio::test]
async fn waits_for_late_body_and_keeps_connection() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let fixture = fixture().await;
    let listener = super::bind_anywhere("127.0.0.1:0".parse().unwrap(), "--listen").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = trued_runtime::shutdown::Shutdown::new();
    let list = b"HEAD ref:refs/heads/main\n";
    let client = async {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let head = format!(
            "POST /api/v1/repositories/nothing/compare?object_format=sha1 HTTP/1.1\r\n\
             host: localhost\r\ncontent-type: application/octet-stream\r\ncontent-length: {}\r\n\
             \r\n",
            list.len()
        );
        for _ in 0..2 {
            stream.write_all(head.as_bytes()).await.unwrap();
            let early =
                tokio::time::timeout(std::time::Duration::from_millis(300), stream.read_u8()).await;
            assert!(early.is_err(), "responded before the ref list arrived");
            stream.write_all(list).await.unwrap();
            let mut response = vec![0; 4_096];
            let length = stream.read(&mut response).await.unwrap();
            let response = String::from_utf8_lossy(&response[..length]).into_owned();
            assert!(
                response.starts_with("HTTP/1.1 200") && response.contains("\"exists\":false"),
                "{response}"
            );
        }
    };
    let proxies = trued_runtime::listener::TrustedProxies::default();
    let server = super::serve(listener, None, proxies, fixture.api.clone(), tasks.clone());
    tokio::select! {
        () = server => panic!("the server stopped"),
        () = client => {}
    }
    assert!(tasks.finish(std::time::Duration::from_secs(20)).await);
    fixture.scratch.close().await;
}

fn goal_path(name: &str) -> String {
    format!("goals/{name}.sql")
}

/// Returns a loopback peer address.
fn loopback_peer() -> ConnectInfo<SocketAddr> {
    ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 9)))
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn public_key(number: u8) -> PublicKey {
    PublicKey::from(&key(number))
}

impl ApiFixture {
    /// Stores a revision with the built-in files and these goals, given as name and text, and
    /// follows the database from then on.
    async fn install(&mut self, goals: &[(&str, &str)]) {
        let files = goals.iter().map(|&(name, text)| (goal_path(name), text.to_owned())).collect();
        let admin = &mut self.api_mut().admin;
        admin.definitions = trued_revisions::testing::install(&admin.db, files).await;
    }

    /// Applies a change on top of the revision in force.
    async fn change_policy(&self, source: Value, confirm: Option<u64>) -> (StatusCode, Value) {
        let base = trued_db::reconcile::revisions::latest_number(&self.api.admin.db).await.unwrap();
        let request = json!({ "source": source, "base": base, "confirm": confirm, "reason": "x" });
        self.send("POST", "/api/v1/revisions", Some(request)).await
    }

    /// Sets values by key, and unsets those that are null.
    async fn set_values(&self, values: Value) -> (StatusCode, Value) {
        self.change_policy(json!({ "set": values }), None).await
    }

    /// Makes this the only goal, without a revision.
    async fn declare(&mut self, name: &str, text: &str) -> Goal {
        let goal = self.parse(name, text);
        self.register(&goal.name, &goal.digest).await;
        self.api_mut().admin.definitions = fixed_goals(&[&goal]);
        goal
    }

    fn parse(&self, name: &str, text: &str) -> Goal {
        Goal::parse(goal_path(name).as_ref(), text, self.api.admin.source.engine()).unwrap()
    }

    /// Gives a goal its row in the database, as storing a revision does.
    async fn register(&self, goal: &str, digest: &str) {
        let sql = r"
            INSERT INTO goal_states (goal, state, digest)
            VALUES ($1, 'unknown', $2)
                ON CONFLICT (goal) DO UPDATE SET digest = excluded.digest";
        let query = trued_db::testing::query(&self.api.admin.db, sql);
        query.bind(goal).bind(digest).execute().await.unwrap();
    }

    /// Adds online fileservers `fs-1`, `fs-2`, … with free space.
    async fn add_fileservers(&self, count: u8) {
        for number in 1..=count {
            let name = format!("fs-{number}");
            let component = component(&name, Role::Agent, number);
            let rack = format!("rack-{number}");
            let id = fileservers::add(
                &self.api.admin.db,
                &name,
                &rack,
                "https://127.0.0.1:1",
                &component,
            )
            .await
            .unwrap();
            let status = status(&name, number);
            fileservers::record_status(&self.api.admin.db, id, &status, Timestamp::from_millis(1))
                .await
                .unwrap();
            let verdict = fileservers::HealthAssessment {
                id,
                health: Health::Online,
                health_since: Timestamp::from_millis(1),
                offline_ms: Millis::ZERO,
                counts: true,
                empty_since: None,
            };
            fileservers::record_assessments(&self.api.admin.db, &[verdict]).await.unwrap();
        }
    }

    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> (StatusCode, Value) {
        let request = Request::builder().method(method).uri(path).extension(loopback_peer());
        let request = match body {
            Some(body) => request
                .header("content-type", "application/json")
                .body(Body::from(body.to_string())),
            None => request.body(Body::empty()),
        };
        self.respond(request.unwrap()).await
    }

    fn api_mut(&mut self) -> &mut ApiState {
        self.router.take();
        &mut self.api
    }

    fn router(&self) -> axum::Router {
        self.router.get_or_init(|| router(self.api.clone())).clone()
    }

    async fn respond(&self, request: Request<Body>) -> (StatusCode, Value) {
        let response = self.router().oneshot(request).await.unwrap();
        let status = response.status();
        let bytes = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
    }

    /// Requests an import without refs. `options` are further query parameters.
    async fn import(&self, name: &str, options: &str, pack: &str) -> (StatusCode, Value) {
        let name = name.replace('/', "%2F");
        let query = format!("object_format=sha1&refs={}&{options}", EMPTY_LISTING.len());
        let request = Request::post(format!("/api/v1/repositories/{name}/import?{query}"))
            .extension(loopback_peer())
            .header("content-type", "application/octet-stream")
            .body(Body::from(format!("{EMPTY_LISTING}{pack}")));
        self.respond(request.unwrap()).await
    }

    async fn preview_import(&self, name: &str) -> ImportResult {
        let (status, plan) = self.import(name, "replication_factor=3&dry_run=true", "").await;
        assert_eq!(status, StatusCode::OK, "{plan}");
        serde_json::from_value(plan).unwrap()
    }

    /// Records an unfinished import on `fs-1`, `fs-2` and `fs-3`.
    async fn begin_import(&self, name: &str) -> Import {
        let db = &self.api.admin.db;
        let all = fileservers::all(db).await.unwrap();
        let on: Vec<_> = all.iter().take(3).map(|fileserver| fileserver.id).collect();
        let size = ByteSize::new(10);
        repositories::plan_import(db, name, ObjectFormat::Sha1, 3, size, &on).await.unwrap()
    }

    /// Records a repository that has the first `replicas` of its three.
    async fn add_repository(&self, name: &str, replicas: usize) -> Import {
        let import = self.begin_import(name).await;
        let on = import.fileservers.iter().take(replicas);
        let sizes: Vec<_> = on.map(|id| (*id, import.bytes)).collect();
        let checksum = Checksum { key: 1, sum: [7; 32] };
        let db = &self.api.admin.db;
        repositories::finish_import(db, import.id, &checksum, &sizes).await.unwrap();
        import
    }

    /// Asserts that the evaluation of exactly these goals was requested since the last call.
    fn assert_evaluation_requested(&self, goals: &[&str]) {
        let expected = ReconcileTrigger::new();
        for goal in goals {
            expected.evaluate(Some(goal));
        }
        assert_eq!(
            self.api.admin.trigger.next_evaluation_request().now_or_never(),
            expected.next_evaluation_request().now_or_never()
        );
    }
}

fn status(name: &str, number: u8) -> AgentStatus {
    AgentStatus {
        fileserver: name.into(),
        start_id: "s".into(),
        root_id: name.into(),
        root: format!("/{name}"),
        capacity: ByteSize::new(1 << 40),
        disk_used: ByteSize::ZERO,
        disk_free: ByteSize::new(1 << 40),
        inodes: Inodes::default(),
        load: 0,
        processes: 0,
        long_reads: 0,
        whole_disk: false,
        agent_version: "1".into(),
        git_version: "2".into(),
        disk_state: trued_model::fleet::DiskState::Ok,
        inventory_generation: 1,
        replicas: None,
        inventory_complete: true,
        first_scan_percent: 100,
        catching_up: false,
        components_digest: String::new(),
        components_version: 0,
        quotas_digest: String::new(),
        description_digest: None,
        revocations: None,
        public_key: public_key(number),
        locks_removed: 0,
        bytes_per_second: 0,
        highest_repository: trued_model::id::RepositoryId(0),
        time: None,
        saturation: None,
        traffic: trued_model::traffic::TrafficStatus::default(),
        self_test_error: None,
    }
}

#[tokio::test]
async fn lists_under_replicated_repositories() {
    let fixture = fixture().await;
    fixture.add_fileservers(4).await;
    fixture.add_repository("group/repo", 2).await;
    let (_, again) = fixture.send("GET", "/api/v1/repositories/group%2Frepo", None).await;
    assert_eq!(again["voter_count"], json!(3));
    assert_eq!(again["replicas"].as_array().unwrap().len(), 2);
    let (_, list) = fixture.send("GET", "/api/v1/repositories", None).await;
    let row = &list["repositories"][0];
    assert_eq!(row["healthy"], json!(2));
    assert_eq!(row["under_replicated"], json!(true));
    let filtered = "/api/v1/repositories?under_replicated=true&limit=1";
    let (_, first) = fixture.send("GET", filtered, None).await;
    assert_eq!(first["repositories"], list["repositories"]);
    let next = format!("{filtered}&after={}", first["next"].as_str().unwrap());
    let (_, next_page) = fixture.send("GET", &next, None).await;
    assert_eq!(next_page, json!({ "repositories": [], "next": null }));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn responses_have_exactly_the_documented_fields() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    fixture.add_repository("repo", 3).await;
    let (_, details) = fixture.send("GET", "/api/v1/repositories/repo", None).await;
    let keys =
        |value: &Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ");
    assert_eq!(
        keys(&details),
        "availability checksum clone_url created_at id labels last_pushed_at last_read_at \
         last_used_at name replicas replication_factor ssh_url version voter_count"
    );
    assert!(details["ssh_url"].as_str().unwrap().starts_with("ssh://git@git.example/"));
    assert_eq!(
        keys(&details["replicas"][0]),
        "checksum corruption fileserver in_sync path rack scrub_pending scrubbed_at state \
         verified_at"
    );
    let (_, list) = fixture.send("GET", "/api/v1/fileservers", None).await;
    assert_eq!(keys(&list), "fileservers");
    assert_eq!(
        keys(&list["fileservers"][0]),
        "counts_for_replication disk_free disk_used health intent labels name rack replicas weight"
    );
    let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
    let all = "backlog backpressure breakers capacity components drains exceptions fileservers \
               fleet_id forecasts goals health notes refused_owners repositories revision \
               revision_is_new roles traffic";
    assert_eq!(keys(&status), all);
    let backlog = "held oldest_seconds ready routine running stuck total waiting";
    assert_eq!(keys(&status["backlog"]), backlog);
    fixture.scratch.close().await;
}

#[tokio::test]
async fn intent_change_is_idempotent_and_honours_dry_run() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    let path = "/api/v1/fileservers/fs-1/intent";
    let payload =
        |dry_run| Some(json!({ "intent": "quiesce", "reason": "disk", "dry_run": dry_run }));
    let (_, dry) = fixture.send("PUT", path, payload(true)).await;
    let (_, first) = fixture.send("PUT", path, payload(false)).await;
    let (_, second) = fixture.send("PUT", path, payload(false)).await;
    assert_eq!([&dry["changed"], &first["changed"], &second["changed"]], [false, true, false]);
    let (status, response) = fixture.send("GET", "/api/v1/fileservers/fs1", None).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert_eq!(response["hint"], "did you mean fs-1?");
    fixture.scratch.close().await;
}

// An infeasible drain fails immediately and reports the totals.
#[tokio::test]
async fn evacuation_checks_feasibility_first() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    fixture.add_repository("a/b", 3).await;
    let evacuate =
        |dry_run| Some(json!({ "fileservers": ["fs-1"], "reason": "old", "dry_run": dry_run }));
    let (status, rejected) = fixture.send("POST", "/api/v1/drains", evacuate(false)).await;
    assert_eq!(status, StatusCode::CONFLICT);
    assert_eq!(rejected["code"], json!("unsafe"));
    assert_eq!(rejected["message"], "fs-1 cannot be evacuated: needs 3 other fileservers, has 2");
    let scenario = json!({ "scenario": { "lose": [], "evacuate": ["fs-1"], "add": [] } });
    let (_, planned) = fixture.send("POST", "/api/v1/plan", Some(scenario)).await;
    assert_eq!(planned["message"], rejected["message"], "a plan makes the same check");
    let retire = Some(json!({ "intent": "retire" }));
    let (_, rejected) = fixture.send("PUT", "/api/v1/fileservers/fs-1/intent", retire).await;
    assert_eq!(rejected["code"], json!("unsafe"));
    assert_eq!(rejected["message"], json!("fileserver fs-1 still stores 1 replica"));
    fixture.add_fileservers(4).await;
    let (_, dry) = fixture.send("POST", "/api/v1/drains", evacuate(true)).await;
    assert_eq!(dry["changed"], json!(false));
    assert_eq!(
        dry["message"],
        json!("fs-1 would be evacuated: 10 B to move, enough free space is available")
    );
    let (_, none) = fixture.send("GET", "/api/v1/drains", None).await;
    assert_eq!(none, json!({ "drains": [] }));
    let (_, accepted) = fixture.send("POST", "/api/v1/drains", evacuate(false)).await;
    assert_eq!(accepted["changed"], true);
    let (_, list) = fixture.send("GET", "/api/v1/drains?fileservers=fs-1", None).await;
    let drain = &list["drains"][0];
    assert_eq!(drain["name"], json!("fs-1"));
    assert_eq!(drain["left"], json!(1));
    assert_eq!(drain["done"], json!(false));
    let (_, details) = fixture.send("GET", "/api/v1/status", None).await;
    assert_eq!(details["drains"][0]["name"], json!("fs-1"));
    assert_eq!(details["drains"][0]["percent"], json!(0));
    let (_, second) =
        fixture.send("POST", "/api/v1/drains", Some(json!({ "fileservers": ["fs-2"] }))).await;
    assert_eq!(
        second["message"], "fs-2 cannot be evacuated: needs 3 other fileservers, has 2",
        "existing drains are taken into account"
    );
    fixture
        .send("PUT", "/api/v1/fileservers/fs-1/intent", Some(json!({ "intent": "serve" })))
        .await;
    let (_, none) = fixture.send("GET", "/api/v1/drains", None).await;
    assert_eq!(none, json!({ "drains": [] }), "a drain can be cancelled at any time");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn stop_takes_lease_and_online_fileserver_cannot_be_lost() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    fixture.add_repository("a/b", 3).await;
    let payload = |name| Some(json!({ "fileservers": [name], "lease_ms": 60_000 }));
    let (_, accepted) = fixture.send("POST", "/api/v1/maintenance-leases", payload("fs-1")).await;
    assert_eq!(accepted["ok"], json!(true));
    assert_eq!(accepted["below_quorum"], json!(0));
    assert_eq!(accepted["at_risk"], json!(1));
    let (_, rejected) = fixture.send("POST", "/api/v1/maintenance-leases", payload("fs-2")).await;
    assert_eq!(rejected["ok"], json!(false));
    assert_eq!(rejected["below_quorum"], json!(1));
    assert_eq!(rejected["stopped_by_others"], json!(["fs-1"]));
    let (status, _) = fixture
        .send(
            "POST",
            "/api/v1/maintenance-leases",
            Some(json!({ "fileservers": ["fs-2"], "lease_ms": 1 })),
        )
        .await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    let (_, rejected) =
        fixture.send("POST", "/api/v1/fileservers/fs-1/lost", Some(json!({}))).await;
    assert_eq!(rejected["code"], json!("unsafe"));
    assert_eq!(rejected["message"], json!("cannot mark fileserver fs-1 as lost: it is online"));
    let (_, rejected) =
        fixture.send("POST", "/api/v1/fileservers/fs-1/accept-empty", Some(json!({}))).await;
    assert_eq!(rejected["code"], "refused");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn health_metrics_and_why_work_on_empty_fleet() {
    let fixture = fixture().await;
    fixture.add_fileservers(1).await;
    for path in
        ["/livez", "/readyz", "/healthz?verbose", "/api/v1/why?subject=fs-1", "/api/v1/backlog"]
    {
        let (status, response) = fixture.send("GET", path, None).await;
        assert_eq!(status, StatusCode::OK, "{path}: {response}");
    }
    let (_, text) = fixture.send("GET", "/metrics", None).await;
    assert!(text.as_str().unwrap().contains("trued_fileservers{health=\"online\"} 1"), "{text}");
    let (status, _) = fixture.send("GET", "/api/v1/why?subject=nobody", None).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    fixture.scratch.close().await;
}

#[tokio::test]
async fn adds_component_once_by_public_key() {
    let fixture = fixture().await;
    let payload =
        |number| Some(json!({ "name": "w-1", "role": "worker", "public_key": public_key(number) }));
    let short_key = json!({ "name": "w-2", "role": "worker", "public_key": "AAAA" });
    let (status, error) = fixture.send("POST", "/api/v1/components", Some(short_key)).await;
    assert!(status.is_client_error() && error.to_string().contains("32-byte"), "{error}");
    let (status, enrolled) = fixture.send("POST", "/api/v1/components", payload(5)).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(enrolled["fleet"], json!(FLEET));
    assert_eq!(components::list(&fixture.api.admin.db).await.unwrap().len(), 1);
    let (_, status) = fixture.send("GET", "/api/v1/status", None).await;
    assert_eq!(status["components"][0]["down"], true, "it never started: {status}");
    heartbeats::record(&fixture.api.admin.db, "w-1", heartbeats::Heartbeat::First, None)
        .await
        .unwrap();
    assert_eq!(
        fixture.send("POST", "/api/v1/components", payload(6)).await.0,
        StatusCode::CONFLICT
    );
    let status = fixture.send("POST", "/api/v1/components", Some(json!({ "name": "A b" }))).await.0;
    assert!(status.is_client_error());
    fixture.scratch.close().await;
}

#[tokio::test]
async fn empty_history_says_why() {
    let fixture = fixture().await;
    fixture.register("all-well", "d").await;
    let (_, history) = fixture.send("GET", "/api/v1/goals/all-well/history", None).await;
    assert_eq!(history["evaluations"], json!([]));
    let note = "goal all-well has not been evaluated yet; run trued goal evaluate all-well";
    assert_eq!(history["note"], note);
}
