//! Applies changes as `trued apply --yes` does for an operator, with the real review and simulator.

mod data;
#[allow(dead_code, reason = "only the storage is a stand-in here")]
#[path = "../../src/operate/api/tests/doubles.rs"]
mod doubles;
mod harmless;
mod labels;
mod mutations;
mod recipes;

use futures::future::BoxFuture;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use trued_admin::Admin;
use trued_admin::error::AdminError;
use trued_admin::reconciliation::revisions::apply;
use trued_admin::state::GracePeriods;
use trued_api_types::{ApplyRequest, ApplyResponse, ChangeSource};
use trued_controller::ControllerSettings;
use trued_db::scratch::ScratchDatabase;
use trued_goals::session::GoalEvaluator;
use trued_model::checksum::{Checksum, ChecksumKey};
use trued_model::id::FileserverId;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_notify::ReconcileTrigger;
use trued_revisions::{Definitions, builtin_files};
use trued_simulator::Simulator;
use trued_testkit::agent::add_repository;
use trued_testkit::placement::FirstAvailable;
use trued_testkit::recipes::recipe;

/// Eight fileservers in separate racks. The first five are in the EU, and the last four have HDDs.
const FILESERVERS: [&str; 3] = [
    "INSERT INTO racks (name) VALUES ('1'), ('2'), ('3'), ('4'), ('5'), ('6'), ('7'), ('8')",
    r"INSERT INTO fileservers
             (id, name, rack_id, url, health, health_since, counts_for_replication, capacity,
              disk_free, seen_at)
      SELECT id, 'fs-' || name, id, 'https://unused', 'online', 0, TRUE, 1099511627776,
             1099511627776, now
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
        Self::in_database(ScratchDatabase::sqlite().await.unwrap(), max_repositories).await
    }

    async fn in_database(scratch: ScratchDatabase, max_repositories: u64) -> Self {
        let db = scratch.database();
        let source = GoalEvaluator::new(db.url()).unwrap();
        let settings = ControllerSettings::default();
        let mut simulator = Simulator::new(db.clone(), source.clone(), settings);
        simulator.max_repositories = max_repositories;
        let admin = Admin {
            db: db.clone(),
            source,
            recovery_keys: trued_testkit::recovery_keys(),
            definitions: trued_revisions::testing::install(db, [].into()).await,
            grace: GracePeriods::default(),
            default_schedule: None,
            simulator: Arc::new(RealSimulator(simulator)),
            file_watcher: None,
            review_slots: Arc::default(),
            trigger: ReconcileTrigger::new(),
            storage: Arc::new(doubles::AcceptingStorage(db.clone())),
            fleet: "fleet".into(),
            component_id: "c".into(),
            checksum_key: ChecksumKey { id: 1, secret: [7; 32] },
            clone_base: String::new(),
            ssh_base: String::new(),
            lfs: None,
            max_utilization: 90,
            creator: doubles::creator(db.clone(), Arc::new(FirstAvailable)),
            send_buffer: None,
            snapshot: Arc::default(),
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
        fleet.populate().await;
        fleet
    }

    async fn populate(&self) {
        for (name, holders) in REPOSITORIES {
            let holders: Vec<_> = holders.iter().copied().map(FileserverId).collect();
            let checksum = Checksum { key: 1, sum: [1; 32] };
            add_repository(&self.admin.db, name, 3, &checksum, &holders).await;
        }
        self.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
        self.execute("UPDATE repositories SET bytes = 2147483648 WHERE owner = 'large'").await;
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
        self.try_apply_as(OperatorRole::Operator, source).await
    }

    async fn try_apply_as(
        &self,
        role: OperatorRole,
        source: ChangeSource,
    ) -> Result<ApplyResponse, AdminError> {
        let base = self.admin.definitions.refresh().await.unwrap().revision;
        let mut request = ApplyRequest::new(source, base, "test".into());
        request.dry_run = true;
        let operator = Operator { name: "olga".into(), role };
        apply(&self.admin, operator, request).await
    }
}

fn path_of(goal: &str) -> String {
    format!("goals/{goal}.sql")
}

/// Returns a recipe of the cookbook, or a built-in goal.
fn text_of(goal: &str) -> String {
    builtin_files().remove(&path_of(goal)).unwrap_or_else(|| recipe(goal).text)
}

/// Replaces the first `from` in a goal.
fn edit(goal: &str, from: &str, to: &str) -> ChangeSource {
    let text = text_of(goal);
    assert!(text.contains(from), "{goal} has no {from:?}");
    ChangeSource::Edit([(path_of(goal), text.replacen(from, to, 1))].into())
}

#[tokio::test]
async fn only_an_admin_adds_or_changes_a_storage_limit() {
    let fleet = Fleet::new(100).await;
    let error = fleet.try_apply(edit("owners-fit", "10GiB", "1GiB")).await.unwrap_err();
    assert!(error.message.contains("admin"), "{error:?}");

    fleet.install(&["owners-fit"]).await;
    let observe = edit("owners-fit", "-- param", "-- mode: observe\n-- param");
    let error = fleet.try_apply(observe).await.unwrap_err();
    assert!(error.message.contains("admin"), "{error:?}");
    fleet.try_apply(edit("owners-fit", "An owner", "A tenant")).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn plan_shows_times_and_refuses_much_longer_ones() {
    let fleet = Fleet::populated(100).await;
    for (key, value, expected) in [
        ("goals.replicas-scrubbed.param.age", "3000d", "scrub everything: 30d00h -> 3000d00h"),
        ("goals.pushes-finish.param.after", "5h", "finish an interrupted push: 6s -> 5h00m"),
        ("goals.backups-current.param.delay", "5h", "back up a change: 5m01s -> 5h00m"),
        ("limits.back-up.starts_per_minute", "1", "back up a change: 5m01s -> 1h45m"),
        ("limits.re-replicate.starts_per_minute", "6", "heal a lost fileserver: 30m"),
    ] {
        let source = ChangeSource::Set([(key.into(), Some(value.into()))].into());
        let message = fleet.try_apply_as(OperatorRole::Admin, source).await.unwrap_err().message;
        assert!(message.contains("--accept slower") && message.contains(expected), "{message}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn reworded_goal_stays_shipped_unless_its_wording_selects_rows() {
    let fleet = Fleet::new(100).await;
    for (goal, from, to) in [
        ("quarantine-purged", "'quarantined: ' || reason", "'set aside (' || reason || ')'"),
        ("fileservers-evacuate", "'unfinished removal'", "'removal was interrupted'"),
    ] {
        let review = fleet.try_apply(edit(goal, from, to)).await.unwrap().plan.review;
        assert!(review.goals.is_empty() && review.requirements().is_empty(), "{review:?}");
    }
    let error =
        fleet.try_apply(edit("quarantine-purged", "= 'quarantined'", "= 'untracked'")).await;
    assert!(error.unwrap_err().message.contains("an admin and --confirm 0"));

    let selecting = |message: &str| {
        let sql = format!("SELECT id AS repository_id, '{message}' AS reason FROM repositories");
        let text = format!("-- repair: remove-repository\n{sql} WHERE reason = 'old';");
        [(path_of("mine"), text)].into()
    };
    trued_revisions::testing::install(&fleet.admin.db, selecting("new")).await;
    let error = fleet.try_apply(ChangeSource::Edit(selecting("old"))).await;
    assert!(error.unwrap_err().message.contains("an admin and --confirm 0"));
}

#[tokio::test]
async fn repair_that_would_find_nothing_to_do_is_refused() {
    let fleet = Fleet::new(100).await;
    for (repair, columns, record) in [
        ("purge-unreachable", "repository_id, fileserver_id", "pending_prunes"),
        ("back-up", "DISTINCT repository_id", "due_backups"),
    ] {
        let text =
            format!("-- repair: {repair}\nSELECT {columns} FROM placements WHERE bytes > 0;");
        let error = fleet.try_apply(ChangeSource::Edit([(path_of("mine"), text)].into())).await;
        assert!(error.unwrap_err().message.contains(&format!("select from {record}")));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn goal_with_millions_of_rows_is_refused() {
    let fleet = Fleet::new(100).await;
    let text = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40000000)
                SELECT CAST(i AS TEXT) AS key, '' AS reason FROM n;";
    let text = format!("-- timeout: 5m\n{text}");
    let error = fleet.try_apply(ChangeSource::Edit([(path_of("mine"), text)].into())).await;
    assert!(error.unwrap_err().message.contains("returns more than 500000 rows"));
}
