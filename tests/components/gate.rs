//! Applies changes as `trued apply --yes` does for an operator, with the real review and simulator.

#[allow(dead_code, reason = "only the storage is a stand-in here")]
#[path = "../../src/operate/api/tests/doubles.rs"]
mod doubles;
mod harmless;
mod mutations;

use ed25519_dalek::SigningKey;
use futures::future::BoxFuture;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use trued_admin::Admin;
use trued_admin::error::AdminError;
use trued_admin::monitoring::health_checks::GracePeriods;
use trued_admin::reconciliation::revisions::apply;
use trued_api_types::{ApplyRequest, ApplyResponse, ChangeSource};
use trued_controller::ControllerSettings;
use trued_controller::simulate::Simulator;
use trued_db::scratch::ScratchDatabase;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::{Checksum, ChecksumKey};
use trued_model::grant::Role;
use trued_model::id::FileserverId;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_notify::ReconcileTrigger;
use trued_revisions::{Definitions, builtin_files};
use trued_rpc::AgentClient;
use trued_testkit::agent::add_repository;
use trued_testkit::mtls::credentials;
use trued_testkit::placement::FirstAvailable;

use crate::recipes::policies;

/// Eight fileservers in separate racks. The first five are in the EU, and the last four have HDDs.
const FILESERVERS: [&str; 3] = [
    "INSERT INTO racks (name) VALUES ('1'), ('2'), ('3'), ('4'), ('5'), ('6'), ('7'), ('8')",
    r"INSERT INTO fileservers
             (id, name, rack_id, url, health, health_since, counts_for_replication, capacity,
              disk_free, seen_at)
      SELECT id, 'fs-' || name, id, 'https://unused', 'online', 0, TRUE, 1 << 40, 1 << 40, now
        FROM racks, clock",
    r"INSERT INTO fileserver_labels (fileserver_id, key, value)
      SELECT id, 'region', 'eu' FROM fileservers WHERE id <= 5
       UNION ALL
      SELECT id, 'disk', 'hdd' FROM fileservers WHERE id >= 5",
];

/// Repositories with their fileservers.
const REPOSITORIES: [(&str, &[i64]); 7] = [
    ("eu/shop", &[1, 2, 3]),
    ("archive/2019", &[5, 6, 7]),
    ("app/site", &[1, 3, 8]),
    ("prod/api", &[2, 3, 4]),
    ("tmp/build", &[1, 2, 4]),
    ("large/new", &[1, 2, 4]),
    ("team/docs", &[2, 4, 6]),
];

struct RealSimulator(Simulator);

impl trued_admin::Simulator for RealSimulator {
    fn run<'a>(
        &'a self,
        current: Arc<Definitions>,
        proposed: Option<Arc<Definitions>>,
        scenario: &'a Scenario,
    ) -> BoxFuture<'a, Result<SimulationReport, SimulationError>> {
        Box::pin(self.0.run(current, proposed, scenario))
    }
}

struct Fleet {
    admin: Admin,
    _scratch: ScratchDatabase,
}

impl Fleet {
    /// Creates a fleet without repositories. Plans sample it above `max_repositories`.
    async fn new(max_repositories: u64) -> Self {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let source = GoalEvaluator::new(db.url()).unwrap();
        let agents = AgentClient::new(&credentials("c", Role::Controller, 1)).unwrap();
        let settings = ControllerSettings::default();
        let mut simulator = Simulator::new(db.clone(), source.clone(), settings, agents);
        simulator.max_repositories = max_repositories;
        let admin = Admin {
            db: db.clone(),
            source,
            definitions: trued_revisions::testing::install(db, [].into()).await,
            grace: GracePeriods::default(),
            default_schedule: None,
            simulator: Arc::new(RealSimulator(simulator)),
            file_watcher: None,
            review_slots: Arc::default(),
            trigger: ReconcileTrigger::new(),
            storage: Arc::new(doubles::AcceptingStorage),
            fleet: "fleet".into(),
            component_id: "c".into(),
            signing_key: Arc::new(SigningKey::from_bytes(&[1; 32])),
            checksum_key: ChecksumKey { id: 1, secret: [7; 32] },
            clone_base: String::new(),
            ssh_base: String::new(),
            lfs: None,
            max_utilization: 90,
            placement: Arc::new(FirstAvailable),
            outbox: None,
            snapshot: Arc::default(),
            drain_history: Arc::default(),
            rankings: Arc::default(),
            stopping: CancellationToken::new(),
        };
        let fleet = Self { admin, _scratch: scratch };
        for sql in FILESERVERS {
            fleet.execute(sql).await;
        }
        fleet
    }

    async fn populated(max_repositories: u64) -> Self {
        let fleet = Self::new(max_repositories).await;
        for (name, holders) in REPOSITORIES {
            let holders: Vec<_> = holders.iter().copied().map(FileserverId).collect();
            let checksum = Checksum { key: 1, sum: [1; 32] };
            add_repository(&fleet.admin.db, name, 3, &checksum, &holders).await;
        }
        fleet.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
        fleet.execute("UPDATE repositories SET bytes = 2 << 30 WHERE name LIKE 'large/%'").await;
        fleet
    }

    async fn execute(&self, sql: &'static str) {
        trued_db::testing::query(&self.admin.db, sql).execute().await.unwrap();
    }

    /// Puts these recipes in force, without a review.
    async fn install(&self, recipes: &[&str]) {
        let files = recipes.iter().map(|name| (path_of(name), text_of(name)));
        trued_revisions::testing::install(&self.admin.db, files.collect()).await;
    }

    /// A dry run passes the same gate, and leaves the policy as it is for the next change.
    async fn try_apply(&self, source: ChangeSource) -> Result<ApplyResponse, AdminError> {
        let base = self.admin.definitions.refresh().await.unwrap().revision;
        let mut request = ApplyRequest::new(source, base, "test".into());
        request.dry_run = true;
        let operator = Operator { name: "olga".into(), role: OperatorRole::Operator };
        Box::pin(apply(&self.admin, operator, request)).await
    }
}

fn path_of(goal: &str) -> String {
    format!("goals/{goal}.sql")
}

/// Returns a recipe of the cookbook, or a built-in goal.
fn text_of(goal: &str) -> String {
    let recipe = policies().find(|text| text.lines().next().unwrap().ends_with(goal));
    recipe.map_or_else(|| builtin_files()[&path_of(goal)].clone(), str::to_owned)
}

/// Replaces the first `from` in a goal.
fn edit(goal: &str, from: &str, to: &str) -> ChangeSource {
    let text = text_of(goal);
    assert!(text.contains(from), "{goal} has no {from:?}");
    ChangeSource::Edit([(path_of(goal), text.replacen(from, to, 1))].into())
}
