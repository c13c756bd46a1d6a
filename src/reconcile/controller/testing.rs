//! Test fixtures: fileserver rows, and a controller with a real database and in-memory fake agents.

use super::metrics::ControllerMetrics;
use super::{Controller, ControllerSettings, HeartbeatSettings};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::Checksum;
use trued_model::fleet::{Fileserver, Health, Inodes, Intent};
use trued_model::grant::Role;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::revision::{DefinitionFiles, RevisionFiles};
use trued_model::rng::Rng;
use trued_model::wire::InventoryEntry;
use trued_model::{ByteSize, Millis, Timestamp};
use trued_notify::{AttemptNotifier, ReconcileTrigger};
use trued_planner::RepairSet;
use trued_revisions::{ActiveDefinitions, Definitions};
use trued_rpc::AgentClient;
use trued_testkit::agent::status::{AgentState, StatusAgent};
use trued_testkit::agent::{add_repository, start_fileserver};
use trued_testkit::mtls::{credentials, identity};
use trued_testkit::{secs, wait_until_async};

/// Seed of the controller's key. The agent `fs-N` has seed N.
pub(super) const CONTROLLER_SEED: u8 = 200;

/// Returns the time that many milliseconds after the epoch.
pub(crate) const fn at(millis: i64) -> Timestamp {
    Timestamp::from_millis(millis)
}

/// Builds a serving, online, countable fileserver in its own rack.
pub(crate) fn fileserver(id: i64) -> Fileserver {
    Fileserver {
        id: FileserverId(id),
        name: format!("fs-{id}"),
        rack_id: RackId(id),
        rack: format!("rack-{id}"),
        zone: None,
        url: format!("https://127.0.0.1:{}", 10_000 + id),
        keys: Vec::new(),
        intent: Intent::Serve,
        health: Health::Online,
        health_since: Timestamp::EPOCH,
        offline_ms: Millis::ZERO,
        counts_for_replication: true,
        empty_since: None,
        compared_start_id: Some("start-1".into()),
        start_id: Some("start-1".into()),
        root_id: Some("root-1".into()),
        root: Some("/root-1".into()),
        capacity: ByteSize::gib(1_024),
        disk_used: ByteSize::ZERO,
        disk_free: ByteSize::gib(1_024),
        inodes: Inodes::default(),
        load: 0,
        processes: 0,
        long_reads: 0,
        weight: 100,
        agent_version: None,
        git_version: None,
        disk_state: trued_model::fleet::DiskState::Ok,
        self_test_error: None,
        inventory_generation: 0,
        first_scan_percent: None,
        seen_at: Some(Timestamp::EPOCH),
    }
}

/// A real database, goal files, and fake agents that serve status and inventory.
pub(super) struct ControllerFixture {
    scratch: ScratchDatabase,
    /// The built-in repairs and the goals that the test wrote.
    files: Mutex<DefinitionFiles>,
    /// Files that are stored as the operator's, whose goals are paced.
    pub(super) operator: DefinitionFiles,
    pub(crate) agents: BTreeMap<String, StatusAgent>,
    pub(super) ids: Vec<FileserverId>,
    pub(super) trigger: ReconcileTrigger,
    pub(super) metrics: Arc<ControllerMetrics>,
    running: JoinSet<()>,
    /// Repair definitions for the controllers.
    pub(super) repairs: RepairSet,
    /// Lowers the number of findings that each goal stores.
    pub(super) max_rows: Option<u64>,
}

/// Settings with short intervals.
pub(super) fn fast_settings() -> ControllerSettings {
    let heartbeat = HeartbeatSettings {
        interval: Duration::from_millis(100),
        suspect: Duration::from_millis(50),
        offline: Duration::from_millis(50),
        timeout: Duration::from_secs(5),
        ..HeartbeatSettings::default()
    };
    let mut settings = ControllerSettings { heartbeat, ..ControllerSettings::default() };
    settings.goals.poll_interval = Duration::from_millis(200);
    settings.goals.concurrency = 8;
    settings.dispatch.interval = Duration::from_millis(50);
    settings.fleet.grace = Duration::from_secs(1);
    settings
}

pub(super) fn fast_settings_with_grace(grace: Duration) -> ControllerSettings {
    let mut settings = fast_settings();
    settings.fleet.grace = grace;
    settings
}

pub(super) async fn setup(scratch: ScratchDatabase, count: u8) -> ControllerFixture {
    let mut agents = BTreeMap::new();
    let mut running = JoinSet::new();
    let mut ids = Vec::new();
    for number in 1..=count {
        let name = format!("fs-{number}");
        let agent = StatusAgent::new(&name, number);
        agent.state().controller_key = Some(identity(CONTROLLER_SEED).public_key());
        ids.push(start_fileserver(scratch.database(), &mut running, number, agent.routes()).await);
        agents.insert(name, agent);
    }
    let mut files = trued_revisions::builtin_files();
    files.retain(|path, _| path.starts_with("repairs/"));
    let files = Mutex::new(files);
    let trigger = ReconcileTrigger::new();
    let metrics = Arc::new(ControllerMetrics::default());
    let repairs = trued_planner::library::shipped().unwrap();
    let operator = DefinitionFiles::new();
    ControllerFixture {
        scratch,
        files,
        operator,
        agents,
        ids,
        trigger,
        metrics,
        running,
        repairs,
        max_rows: None,
    }
}

impl ControllerFixture {
    pub(super) fn db(&self) -> &Database {
        self.scratch.database()
    }

    /// Adds or replaces a goal. A running controller sees it after [`Self::apply`].
    pub(super) fn write_goal(&self, name: &str, text: &str) {
        self.files.lock().insert(format!("goals/{name}.sql"), text.to_owned());
    }

    pub(super) fn remove_goal(&self, name: &str) {
        self.files.lock().remove(&format!("goals/{name}.sql"));
    }

    /// Stores the files as a revision. They take the place of the built-ins, which would otherwise
    /// run too.
    pub(super) async fn apply(&self) -> ActiveDefinitions {
        let builtin = self.files.lock().clone();
        let files = RevisionFiles { builtin, operator: self.operator.clone() };
        trued_revisions::testing::install_files(self.db(), files).await
    }

    /// Creates a repository with replicas on the first few fileservers.
    pub(super) async fn repository(
        &self,
        name: &str,
        replication_factor: u32,
        replicas: usize,
    ) -> RepositoryId {
        let checksum = Checksum { key: 1, sum: [1; 32] };
        let holders = &self.ids[..replicas];
        let created = add_repository(self.db(), name, replication_factor, &checksum, holders).await;
        for number in 1..=replicas {
            self.set_present(&format!("fs-{number}"), created.id, true);
        }
        created.id
    }

    fn set_present(&self, agent: &str, repository: RepositoryId, present: bool) {
        let mut agent = self.agents[agent].state();
        agent.generation += 1;
        let generation = agent.generation;
        let entry = InventoryEntry {
            repository,
            generation,
            present,
            changed: false,
            bytes: ByteSize::new(100),
            version: 0,
            record_version: 0,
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

    fn update_agent(&self, agent: &str, change: impl FnOnce(&mut AgentState)) {
        change(&mut self.agents[agent].state());
    }

    pub(super) fn kill(&self, agent: &str) {
        self.update_agent(agent, |agent| agent.dead = true);
    }

    /// Makes the agent report a problem from now on.
    pub(super) fn report_problem(&self, agent: &str, message: &str) {
        self.update_agent(agent, |agent| agent.problem = Some(message.to_owned()));
    }

    pub(super) fn revive(&self, agent: &str) {
        self.update_agent(agent, |agent| {
            agent.dead = false;
            agent.start = "start-2".into();
        });
    }

    pub(super) fn replace_root(&self, agent: &str) {
        self.update_agent(agent, |agent| {
            agent.start = "start-2".into();
            agent.root = "another".into();
            agent.entries.clear();
        });
    }

    /// Builds a controller without starting it.
    pub(super) async fn controller(&self, settings: ControllerSettings) -> Controller {
        let source = GoalEvaluator::new(self.scratch.url()).unwrap();
        let mut definitions = self.apply().await;
        let stored = definitions.current();
        // No file describes what a test changed in memory.
        if stored.repairs.by_name != self.repairs.by_name || self.max_rows.is_some() {
            let files = stored.files.clone();
            let mut changed = Definitions::parse(stored.revision, files, source.engine());
            changed.repairs = Arc::new(self.repairs.clone());
            for goal in changed.goals.values_mut().map(Arc::make_mut) {
                goal.max_rows = self.max_rows.unwrap_or(goal.max_rows);
            }
            definitions = ActiveDefinitions::fixed(changed);
        }
        Controller {
            name: "c".into(),
            settings,
            database: self.db().clone(),
            source,
            recovery_keys: trued_testkit::recovery_keys(),
            definitions,
            agents: AgentClient::new(&credentials("c", Role::Controller, CONTROLLER_SEED)).unwrap(),
            previous_agents: None,
            notifier: AttemptNotifier::in_process(),
            trigger: self.trigger.clone(),
            metrics: Arc::clone(&self.metrics),
            rng: Arc::new(Rng::new(self.running.len() as u64)),
        }
    }

    /// Starts a controller and returns the token that stops it.
    pub(super) async fn run(&mut self, settings: ControllerSettings) -> CancellationToken {
        // In production, a fileserver that is online has reported its disk. Dispatch does not wait
        // for the last first heartbeat, and would place replicas as if that disk did not exist.
        self.execute(
            r"UPDATE fileservers
                 SET capacity = 1099511627776, disk_free = 1099511627776
               WHERE capacity = 0 AND health = 'online'",
        )
        .await;
        let controller = self.controller(settings).await;
        let stop = CancellationToken::new();
        let token = stop.clone();
        self.running.spawn(async move { controller.run(token).await });
        stop
    }

    /// Sets an agent's start ID, its clone count, and whether requests for its traffic fail.
    pub(super) fn set_traffic(&self, name: &str, start: &str, clones: i64, fails: bool) {
        let mut agent = self.agents[name].state();
        start.clone_into(&mut agent.start);
        agent.clones = clones;
        agent.traffic_fails = fails;
    }

    pub(super) fn traffic_requests(&self, name: &str) -> usize {
        self.agents[name].state().traffic_requests
    }

    pub(super) fn rounds(&self) -> u64 {
        self.metrics.rounds.load(Ordering::Relaxed)
    }

    pub(super) fn heartbeats(&self) -> u64 {
        self.metrics.heartbeats.load(Ordering::Relaxed)
    }

    pub(super) async fn query_i64(&self, text: &'static str) -> i64 {
        trued_db::testing::query(self.db(), text).scalar().await.unwrap()
    }

    /// Executes raw SQL to create a state that the database API cannot.
    pub(super) async fn execute(&self, text: &'static str) {
        trued_db::testing::query(self.db(), text).execute().await.unwrap();
    }

    /// Polls until the condition is true, with a timeout generous enough for a busy machine.
    pub(super) async fn wait_until(
        &self,
        description: &str,
        condition: impl AsyncFn(&Self) -> bool,
    ) {
        wait_until_async(description, secs(90), async || condition(self).await).await;
    }
}
