//! Test fixtures: fileserver rows, and a controller with a real database and in-memory fake agents.

use super::{Controller, ControllerMetrics, ControllerSettings, HeartbeatConfig};
use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, put};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::scratch::ScratchDatabase;
use trued_db::{Database, fileservers, repositories};
use trued_goals::library::GoalLibrary;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::Checksum;
use trued_model::fleet::{Fileserver, Health, Intent, ObjectFormat};
use trued_model::grant::Role;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::key::PublicKey;
use trued_model::rng::Rng;
use trued_model::traffic::{Operation, TrafficMinute, TrafficTotals};
use trued_model::wire::{
    AgentStatus, InventoryEntry, InventoryPage, SignedKeyList, TrustedComponents,
};
use trued_planner::RepairSet;
use trued_queue::{AttemptNotifier, ReconcileTrigger};
use trued_rpc::AgentClient;
use trued_runtime::testing::{component, credentials, identity, stub_agent};

/// Seed of the controller's key. The agent `fs-N` has seed N.
pub(super) const CONTROLLER_SEED: u8 = 200;

/// Builds a serving, online, countable fileserver in its own rack.
pub(crate) fn fileserver(id: i64) -> Fileserver {
    Fileserver {
        id: FileserverId(id),
        name: format!("fs-{id}"),
        rack_id: RackId(id),
        rack: format!("rack-{id}"),
        url: format!("https://127.0.0.1:{}", 10_000 + id),
        keys: Vec::new(),
        intent: Intent::Serve,
        health: Health::Online,
        health_since: 0,
        offline_ms: 0,
        counts_for_replication: true,
        empty_since: None,
        compared_start_id: Some("start-1".into()),
        start_id: Some("start-1".into()),
        root_id: Some("root-1".into()),
        root: Some("/root-1".into()),
        capacity: 1 << 40,
        disk_used: 0,
        disk_free: 1 << 40,
        load: 0,
        processes: 0,
        long_reads: 0,
        weight: 100,
        agent_version: None,
        git_version: None,
        disk_state: trued_model::fleet::DiskState::Ok,
        self_test_error: None,
        inventory_generation: 0,
        seen_at: Some(0),
    }
}

/// State of one fake agent.
#[derive(Clone)]
struct FakeAgent {
    dead: bool,
    /// Problem that the agent reports.
    problem: Option<String>,
    start: String,
    root: String,
    generation: i64,
    /// Number of clones served, all in one minute.
    clones: i64,
    /// Whether requests for traffic totals fail.
    traffic_fails: bool,
    traffic_requests: usize,
    entries: BTreeMap<RepositoryId, InventoryEntry>,
    /// The key that the agent reports.
    public_key: PublicKey,
    /// The last key list that the agent accepted, and its version.
    trusted: TrustedComponents,
    components_version: u64,
}

type FakeAgents = Arc<Mutex<BTreeMap<String, FakeAgent>>>;

/// A real database, a goal directory, and fake agents that serve status and inventory.
pub(super) struct ControllerFixture {
    scratch: ScratchDatabase,
    directory: tempfile::TempDir,
    agents: FakeAgents,
    pub(super) ids: Vec<FileserverId>,
    pub(super) trigger: ReconcileTrigger,
    pub(super) metrics: Arc<ControllerMetrics>,
    running: JoinSet<()>,
    /// Repair definitions for the controllers.
    pub(super) repairs: RepairSet,
    /// Additional databases that goals may reference.
    pub(super) databases: Vec<(String, String)>,
    /// Backpressure rate of the controllers, in percent.
    pub(super) rate: Arc<AtomicU32>,
}

/// Settings with short intervals.
pub(super) fn fast_settings() -> ControllerSettings {
    let heartbeat = HeartbeatConfig {
        online: Duration::from_millis(100),
        suspect: Duration::from_millis(50),
        offline: Duration::from_millis(50),
        timeout: Duration::from_secs(5),
        ..HeartbeatConfig::default()
    };
    ControllerSettings {
        reload_interval: Duration::from_millis(200),
        dispatch_interval: Duration::from_millis(50),
        grace_period: Duration::from_secs(1),
        heartbeat,
        ..ControllerSettings::default()
    }
}

pub(super) async fn setup(scratch: ScratchDatabase, count: u8) -> ControllerFixture {
    let (agents, mut running, mut ids) = (FakeAgents::default(), JoinSet::new(), Vec::new());
    for number in 1..=count {
        let name = format!("fs-{number}");
        let (start, root) = ("start-1".to_owned(), format!("root-{number}"));
        let agent = FakeAgent {
            dead: false,
            problem: None,
            start,
            root,
            generation: 1,
            clones: 0,
            traffic_fails: false,
            traffic_requests: 0,
            entries: BTreeMap::new(),
            public_key: identity(number).public_key(),
            trusted: TrustedComponents { components: Vec::new() },
            components_version: 0,
        };
        agents.lock().unwrap().insert(name.clone(), agent);
        let router = Router::new()
            .route("/v1/status", get(status))
            .route("/v1/inventory", get(inventory))
            .route("/v1/traffic", get(traffic))
            .route("/v1/trusted-keys", put(replace_keys))
            .with_state((name.clone(), Arc::clone(&agents)));
        let (url, server) = stub_agent(number, router).await;
        running.spawn(server);
        ids.push(add(scratch.database(), &name, number, &url).await);
    }
    let directory = tempfile::tempdir().unwrap();
    let (trigger, metrics) = (ReconcileTrigger::new(), Arc::new(ControllerMetrics::default()));
    let repairs = trued_planner::library::shipped().unwrap();
    let (databases, rate) = (Vec::new(), Arc::new(AtomicU32::new(100)));
    ControllerFixture {
        scratch,
        directory,
        agents,
        ids,
        trigger,
        metrics,
        running,
        repairs,
        databases,
        rate,
    }
}

async fn add(db: &Database, name: &str, number: u8, url: &str) -> FileserverId {
    let component = component(name, Role::Agent, number);
    let id = fileservers::add(db, name, &format!("rack-{number}"), url, &component).await.unwrap();
    let health = Health::Online;
    let assessment = fileservers::HealthAssessment {
        id,
        health,
        health_since: 1,
        offline_ms: 0,
        counts: true,
        empty_since: None,
    };
    fileservers::record_assessments(db, &[assessment]).await.unwrap();
    id
}

impl ControllerFixture {
    pub(super) fn db(&self) -> &Database {
        self.scratch.database()
    }

    pub(super) fn write_goal(&self, name: &str, text: &str) {
        std::fs::write(self.directory.path().join(format!("{name}.sql")), text).unwrap();
    }

    /// Path of a file in the goal directory.
    pub(super) fn goal_dir_path(&self, file: &str) -> std::path::PathBuf {
        self.directory.path().join(file)
    }

    pub(super) fn remove_goal(&self, name: &str) {
        std::fs::remove_file(self.directory.path().join(format!("{name}.sql"))).unwrap();
    }

    /// Creates a repository with replicas on the first few fileservers.
    pub(super) async fn repository(
        &self,
        name: &str,
        replication_factor: u32,
        replicas: usize,
    ) -> RepositoryId {
        let on = &self.ids[..replicas];
        let db = self.db();
        let import =
            repositories::plan_import(db, name, ObjectFormat::Sha1, replication_factor, 10, on)
                .await
                .unwrap();
        let holders: Vec<_> = on.iter().map(|id| (*id, 100)).collect();
        let checksum = Checksum { key: 1, sum: [1; 32] };
        let created =
            repositories::finish_import(db, import.id, &checksum, &holders).await.unwrap();
        for number in 1..=replicas {
            self.set_present(&format!("fs-{number}"), created.id, true);
        }
        created.id
    }

    fn set_present(&self, agent: &str, repository: RepositoryId, present: bool) {
        let mut agents = self.agents.lock().unwrap();
        let agent = agents.get_mut(agent).unwrap();
        agent.generation += 1;
        let generation = agent.generation;
        let entry = InventoryEntry {
            repository,
            generation,
            present,
            changed: false,
            bytes: 100,
            version: 0,
        };
        agent.entries.insert(repository, entry);
    }

    pub(super) fn add_replica(&self, agent: &str, repository: RepositoryId) {
        self.set_present(agent, repository, true);
    }

    pub(super) fn remove_replica(&self, agent: &str, repository: RepositoryId) {
        self.set_present(agent, repository, false);
    }

    /// Sets a replica's journalled version.
    pub(super) fn set_version(&self, agent: &str, repository: RepositoryId, version: i64) {
        self.update_agent(agent, |agent| {
            agent.entries.get_mut(&repository).unwrap().version = version;
        });
    }

    fn update_agent(&self, agent: &str, change: impl FnOnce(&mut FakeAgent)) {
        change(self.agents.lock().unwrap().get_mut(agent).unwrap());
    }

    pub(super) fn kill(&self, agent: &str) {
        self.update_agent(agent, |agent| agent.dead = true);
    }

    /// Makes the agent report a problem from now on.
    pub(super) fn report_problem(&self, agent: &str, message: &str) {
        self.update_agent(agent, |agent| agent.problem = Some(message.to_owned()));
    }

    pub(super) fn revive(&self, agent: &str) {
        self.update_agent(agent, |agent| (agent.dead, agent.start) = (false, "start-2".into()));
    }

    pub(super) fn replace_root(&self, agent: &str) {
        self.update_agent(agent, |agent| {
            (agent.start, agent.root) = ("start-2".into(), "another".into());
            agent.entries.clear();
        });
    }

    /// Builds a controller without starting it.
    pub(super) async fn controller(&self, settings: ControllerSettings) -> Controller {
        let repairs = Arc::new(self.repairs.clone());
        let subjects = repairs.subjects();
        let mut source = GoalEvaluator::new(self.scratch.url()).unwrap();
        for (name, url) in &self.databases {
            source = source.with_database(name, url).unwrap();
        }
        let goals =
            GoalLibrary::load(self.directory.path(), source.clone(), subjects).await.unwrap();
        Controller {
            name: "c".into(),
            settings,
            database: self.db().clone(),
            source,
            goals,
            repairs: repairs.into(),
            agents: AgentClient::new(&credentials("c", Role::Controller, CONTROLLER_SEED)).unwrap(),
            previous_agents: None,
            notifier: AttemptNotifier::in_process(),
            rate: Arc::clone(&self.rate),
            trigger: self.trigger.clone(),
            metrics: Arc::clone(&self.metrics),
            rng: Arc::new(Rng::new(self.running.len() as u64)),
        }
    }

    /// Starts a controller and returns the token that stops it.
    pub(super) async fn run(&mut self, settings: ControllerSettings) -> CancellationToken {
        let controller = self.controller(settings).await;
        let stop = CancellationToken::new();
        let token = stop.clone();
        self.running.spawn(async move { controller.run(token).await });
        stop
    }

    /// Sets an agent's start ID, its clone count, and whether requests for its traffic fail.
    pub(super) fn set_traffic(&self, name: &str, start: &str, clones: i64, fails: bool) {
        let mut agents = self.agents.lock().unwrap();
        let agent = agents.get_mut(name).unwrap();
        (agent.start, agent.clones, agent.traffic_fails) = (start.to_owned(), clones, fails);
    }

    pub(super) fn traffic_requests(&self, name: &str) -> usize {
        self.agents.lock().unwrap()[name].traffic_requests
    }

    pub(super) fn rounds(&self) -> u64 {
        self.metrics.rounds.load(Ordering::Relaxed)
    }

    pub(super) fn heartbeats(&self) -> u64 {
        self.metrics.heartbeats.load(Ordering::Relaxed)
    }

    pub(super) async fn query_i64(&self, text: &'static str) -> i64 {
        if self.scratch.url().starts_with("sqlite:") {
            let pool = sqlx::SqlitePool::connect(self.scratch.url()).await.unwrap();
            return sqlx::query_scalar(text).fetch_one(&pool).await.unwrap();
        }
        let pool = sqlx::PgPool::connect(self.scratch.url()).await.unwrap();
        sqlx::query_scalar(text).fetch_one(&pool).await.unwrap()
    }

    /// Executes raw SQL to create a state that the database API cannot.
    pub(super) async fn execute(&self, text: &'static str) {
        if self.scratch.url().starts_with("sqlite:") {
            let pool = sqlx::SqlitePool::connect(self.scratch.url()).await.unwrap();
            sqlx::query(text).execute(&pool).await.unwrap();
            return;
        }
        let pool = sqlx::PgPool::connect(self.scratch.url()).await.unwrap();
        sqlx::query(text).execute(&pool).await.unwrap();
    }

    /// Polls until the condition is true, with a timeout generous enough for a busy machine.
    pub(super) async fn wait_until(
        &self,
        description: &str,
        condition: impl AsyncFn(&Self) -> bool,
    ) {
        let poll = async {
            let mut polled_at = tokio::time::Instant::now();
            while !condition(self).await {
                // Poll expensive conditions less often, because they take CPU time from the work
                // under test.
                let delay = (polled_at.elapsed() * 3)
                    .clamp(Duration::from_millis(20), Duration::from_millis(200));
                tokio::time::sleep(delay).await;
                polled_at = tokio::time::Instant::now();
            }
        };
        assert!(
            tokio::time::timeout(Duration::from_secs(90), poll).await.is_ok(),
            "timed out waiting for: {description}"
        );
    }
}

/// Accepts the next version of the key list if the fixture's controller signed it for this agent.
async fn replace_keys(
    State((name, agents)): State<(String, FakeAgents)>,
    axum::Json(signed): axum::Json<SignedKeyList>,
) -> StatusCode {
    let Ok(list) = signed.verify(|_| vec![identity(CONTROLLER_SEED).public_key()]) else {
        return StatusCode::FORBIDDEN;
    };
    let mut agents = agents.lock().unwrap();
    let agent = agents.get_mut(&name).unwrap();
    if list.fileserver != name || list.version != agent.components_version + 1 {
        return StatusCode::CONFLICT;
    }
    (agent.trusted, agent.components_version) = (list.trusted, list.version);
    StatusCode::NO_CONTENT
}

/// Returns the status of an idle agent `fs` with a nearly empty disk and an unfinished inventory.
pub(crate) fn idle_status(public_key: trued_model::key::PublicKey) -> AgentStatus {
    AgentStatus {
        fileserver: "fs".into(),
        start_id: "start".into(),
        root: "/root".into(),
        root_id: "root".into(),
        capacity: 1 << 40,
        disk_used: 1,
        disk_free: 1 << 40,
        load: 0,
        processes: 0,
        long_reads: 0,
        whole_disk: false,
        agent_version: "1".into(),
        git_version: "2".into(),
        disk_state: trued_model::fleet::DiskState::Ok,
        inventory_generation: 0,
        inventory_complete: false,
        components_digest: String::new(),
        components_version: 0,
        quotas_digest: String::new(),
        public_key,
        locks_removed: 0,
        bytes_per_second: 0,
        highest_repair_epoch: 0,
        highest_push_epoch: 0,
        highest_repository: RepositoryId(0),
        saturation: None,
        traffic: trued_model::traffic::TrafficStatus::default(),
        self_test_error: None,
    }
}

async fn status(State((name, agents)): State<(String, FakeAgents)>) -> Response {
    let agent = agents.lock().unwrap()[&name].clone();
    if agent.dead {
        return StatusCode::BAD_GATEWAY.into_response();
    }
    let mut status = AgentStatus {
        fileserver: name,
        start_id: agent.start,
        root: format!("/{}", agent.root),
        root_id: agent.root,
        inventory_generation: agent.generation,
        inventory_complete: true,
        components_digest: agent.trusted.digest(),
        components_version: agent.components_version,
        self_test_error: agent.problem,
        ..idle_status(agent.public_key)
    };
    status.traffic.totals.requests = agent.clones;
    axum::Json(status).into_response()
}

async fn traffic(State((name, agents)): State<(String, FakeAgents)>) -> Response {
    let mut agents = agents.lock().unwrap();
    let agent = agents.get_mut(&name).unwrap();
    agent.traffic_requests += 1;
    if agent.traffic_fails {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }
    let totals = TrafficTotals { requests: agent.clones, ..TrafficTotals::default() };
    let minute = TrafficMinute {
        minute: 60_000,
        bucket: i64::from(agent.start != "start-1"),
        accounts: Vec::new(),
        operations: vec![(Operation::Clone, totals)],
    };
    axum::Json([minute]).into_response()
}

#[derive(serde::Deserialize)]
struct InventoryQuery {
    since: i64,
    after: RepositoryId,
    limit: usize,
}

async fn inventory(
    State((name, agents)): State<(String, FakeAgents)>,
    Query(query): Query<InventoryQuery>,
) -> Response {
    let agent = agents.lock().unwrap()[&name].clone();
    let matches =
        |entry: &&InventoryEntry| entry.generation > query.since && entry.repository > query.after;
    let mut entries: Vec<_> =
        agent.entries.values().filter(matches).take(query.limit + 1).cloned().collect();
    let more = entries.len() > query.limit;
    entries.truncate(query.limit);
    let (start_id, generation) = (agent.start, agent.generation);
    axum::Json(InventoryPage { start_id, generation, entries, more }).into_response()
}
