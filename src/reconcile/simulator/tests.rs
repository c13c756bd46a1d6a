//! Tests of plans on small fleets with the built-in goals.

use std::sync::Arc;
use std::time::Duration;

use trued_controller::ControllerSettings;
use trued_db::reconcile::circuit_breakers;
use trued_db::reconcile::programs;
use trued_db::reconcile::recovery_hold;
use trued_db::scratch::ScratchDatabase;
use trued_db::simulation::{SimulationDatabase, Snapshot, random_repositories};
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_goals::session::GoalEvaluator;
use trued_model::circuit_breaker::{BreakerObservation, REBUILT};
use trued_model::event::{FleetEventKind, GoalFilter};
use trued_model::goal::Severity;
use trued_model::recovery_hold::RecoveryHold;
use trued_model::revision::DefinitionFiles;
use trued_model::simulation::{Scenario, SimulationError, SimulationReport};
use trued_model::traffic::MAX_BACKGROUND_SLOWDOWN;
use trued_revisions::Definitions;
use trued_testkit::on_each_engine;

use super::Simulator;
use fixture::Fixture;

mod fixture;
mod gate;
mod lfs;
mod relational;
mod spellings;
mod zones;

const ON_FS_1: &str = "fileserver = 'fs-1'";

struct Fleet {
    fixture: Fixture,
    simulator: Simulator,
}

/// Creates fileservers in separate racks, and repositories on the first three.
async fn fleet_in(scratch: ScratchDatabase, servers: u8, repositories: usize) -> Fleet {
    let fixture = Fixture::new(scratch, servers).await;
    let report_disks = r"
        UPDATE fileservers
           SET capacity = 1099511627776, disk_free = 1099511627776, disk_used = 100000,
               seen_at = (SELECT now FROM clock)";
    fixture.execute(report_disks).await;
    for number in 0..repositories {
        fixture.repository(&format!("r{number:02}"), 3, 3).await;
    }
    fixture.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
    let simulator = Simulator::new(
        fixture.db().clone(),
        GoalEvaluator::new(fixture.db().url()).unwrap(),
        ControllerSettings::default(),
    );
    Fleet { fixture, simulator }
}

async fn fleet(servers: u8, repositories: usize) -> Fleet {
    fleet_in(ScratchDatabase::sqlite().await.unwrap(), servers, repositories).await
}

impl Fleet {
    async fn try_plan(
        &self,
        goals: &[(String, String)],
        scenario: &Scenario,
    ) -> Result<SimulationReport, SimulationError> {
        let engine = self.simulator.evaluator.engine();
        let current = Definitions::builtin(engine);
        let mut files = current.files.clone();
        files.operator = goals.iter().cloned().collect::<DefinitionFiles>();
        let proposed = Definitions::parse(current.revision + 1, files, engine);
        assert!(proposed.errors.is_empty(), "{:?}", proposed.errors);
        self.simulator.run(Arc::new(current), Some(Arc::new(proposed)), scenario).await
    }

    async fn plan(&self, goals: &[(String, String)]) -> SimulationReport {
        complete(self.try_plan(goals, &Scenario::default()).await.unwrap())
    }

    async fn what_if(&self, scenario: Scenario) -> SimulationReport {
        let current = Arc::new(Definitions::builtin(self.simulator.evaluator.engine()));
        complete(self.simulator.run(current, None, &scenario).await.unwrap())
    }
}

fn complete(report: SimulationReport) -> SimulationReport {
    assert!(report.incomplete.is_empty(), "{report:#?}");
    report
}

fn goal(name: &str, header: &str, sql: &str) -> (String, String) {
    let text = format!("-- summary: A test.\n{header}\n\n{sql}\n");
    (format!("goals/{name}.sql"), text)
}

fn rule(name: &str, forbidden: &str) -> (String, String) {
    let sql = format!("SELECT repository_id, fileserver_id FROM placements WHERE {forbidden}");
    goal(name, "-- kind: placement\n-- repair: relocate", &sql)
}

fn factor(name: &str, factor: u32) -> (String, String) {
    let sql = format!(
        "SELECT id AS repository_id, {factor} AS desired_replicas FROM repositories \
         WHERE replication_factor <> {factor} AND removed_at IS NULL"
    );
    goal(name, "-- repair: set-replication", &sql)
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns the created, moved and removed replicas.
const fn counts(report: &SimulationReport) -> [u64; 3] {
    [report.created, report.moved, report.removed]
}

#[tokio::test]
async fn work_that_waits_for_a_weekly_window_is_planned_and_reported() {
    let fleet = fleet(4, 2).await;
    let now = fleet.fixture.db().now().await.unwrap();
    let window = ["MON 01:00-02:00 UTC", "THU 01:00-02:00 UTC"]
        .map(|text| text.parse::<trued_goals::window::Window>().unwrap())
        .into_iter()
        .max_by_key(|window| window.closed_until(now))
        .unwrap();
    let (path, text) = rule("not-first", "fileserver = 'fs-1'");
    let text = text.replace("-- repair:", &format!("-- window: {window}\n-- repair:"));
    let report = fleet.plan(&[(path, text)]).await;
    assert_eq!(counts(&report), [0, 2, 0], "{report:#?}");
    assert!(report.blocked.is_empty(), "{report:#?}");
    assert_eq!(report.windows, [format!("goal not-first is {}", window.deferral(now).unwrap())]);
}

on_each_engine! {
    async fn copy_has_the_same_rows(scratch) {
        let Fleet { fixture, .. } = fleet_in(scratch, 4, 0).await;
        let ids = [fixture.repository("a", 3, 3).await, fixture.repository("b", 3, 2).await];
        let declared = programs::Programs::from([("page".to_owned(), true)]);
        programs::replace(fixture.db(), "fs-1", &declared).await.unwrap();
        let copy = SimulationDatabase::create().await.unwrap();
        let snapshot = Snapshot::read(fixture.db(), &copy, None).await.unwrap();
        copy.restore(&snapshot).await.unwrap();
        let live = fixture.db();
        let copy = copy.database();
        assert_eq!(copy.now().await.unwrap(), snapshot.now);
        for id in ids {
            assert_eq!(
                repositories::by_id(copy, id).await.unwrap(),
                repositories::by_id(live, id).await.unwrap()
            );
            assert_eq!(
                repositories::replicas_of(copy, &[id]).await.unwrap(),
                repositories::replicas_of(live, &[id]).await.unwrap()
            );
        }
        assert_eq!(programs::all(copy).await.unwrap(), declared);
        let copied = fileservers::all(copy).await.unwrap();
        assert_eq!(copied.len(), 4);
        assert!(copied.iter().all(|server| server.keys.is_empty()), "components are private");
    }

    // Runs in CI.
    async fn placement_rule_moves_replicas_only_in_the_copy(scratch) {
        let fleet = fleet_in(scratch, 4, 6).await;
        let report = fleet.plan(&[rule("not-on-1", ON_FS_1)]).await;
        assert_eq!((counts(&report), report.repositories), ([0, 6, 0], 6), "{report:#?}");
        assert!(report.blocked.is_empty() && report.deleted.is_empty(), "{report:#?}");
        let shrinks = |name: &str| {
            let disk = report.disks.iter().find(|disk| disk.fileserver == name).unwrap();
            disk.after < disk.before
        };
        assert!(shrinks("fs-1") && !shrinks("fs-4"));
        assert!(report.lines().iter().any(|line| line.text == "fs-4 (6)"), "{report:#?}");

        let changes = r"
            SELECT (SELECT count(*) FROM findings) + (SELECT count(*) FROM attempt_history)
                   + (SELECT count(*) FROM evaluations)
                   + (SELECT count(*) FROM replicas WHERE fileserver_id = 4 OR state <> 'live')";
        assert_eq!(fleet.fixture.query_i64(changes).await, 0);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn moving_forks_transfers_and_frees_their_base_once() {
    let fleet = fleet(4, 6).await;
    let share =
        "UPDATE replicas SET base_id = '11111111111111111111111111111111', shared_bytes = 90";
    fleet.fixture.execute(share).await;
    let report = fleet.plan(&[rule("not-on-1", ON_FS_1)]).await;
    assert_eq!(counts(&report), [0, 6, 0], "{report:#?}");

    let bytes = 90 + 6 * 10;
    let growth = |name: &str| {
        let disk = report.disks.iter().find(|disk| disk.fileserver == name).unwrap();
        disk.after.as_i64() - disk.before.as_i64()
    };
    assert_eq!(report.bytes.as_i64(), bytes, "{report:#?}");
    assert_eq!([growth("fs-1"), growth("fs-4")], [-bytes, bytes], "{report:#?}");
}

#[tokio::test]
async fn impossible_rule_lists_the_blocked_replicas() {
    let report = fleet(3, 2).await.plan(&[rule("not-on-1", ON_FS_1)]).await;
    assert_eq!(counts(&report), [0, 0, 0]);
    assert_eq!(report.blocked.len(), 1, "{report:#?}");
    assert_eq!(report.blocked[0].subjects, ["r00 on fs-1", "r01 on fs-1"]);
}

#[tokio::test]
async fn removed_repositories_are_listed_as_deleted() {
    let fleet = fleet(3, 2).await;
    let expiry = goal(
        "expiry",
        "-- repair: remove-repository",
        "SELECT id AS repository_id FROM repositories WHERE name = 'r00' AND removed_at IS NULL",
    );
    let report = fleet.plan(&[expiry]).await;
    let removed = report.deleted.iter().find(|group| group.goal == "expiry").unwrap();
    assert_eq!((removed.reason.as_str(), removed.count), ("the repository is removed", 1));
    assert!(report.blocked.is_empty(), "{report:#?}");
    assert_eq!(fleet.fixture.query_i64("SELECT count(removed_at) FROM repositories").await, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn notifications_are_counted_if_a_webhook_matches_and_otherwise_blocked() {
    let fleet = fleet(3, 2).await;
    let header = "-- repair: notify";
    let goals = [goal("sizes", header, "SELECT id AS repository_id FROM repositories")];
    let unheard = fleet.plan(&goals).await;
    let [blocked] = unheard.blocked.as_slice() else { panic!("{unheard:#?}") };
    assert!(blocked.reason.starts_with("no webhook"), "{unheard:#?}");
    assert_eq!((unheard.notifications, blocked.count), (0, 2));

    let filter = GoalFilter { goals: Vec::new(), min_severity: Severity::Low };
    let kind = FleetEventKind::Notification;
    let db = fleet.fixture.db();
    trued_db::webhook_events::subscriptions::subscribe(db, "chat", &[kind], &filter).await.unwrap();
    let report = fleet.plan(&goals).await;
    assert_eq!(report.notifications, 2, "{report:#?}");
    assert!(report.blocked.is_empty() && report.deleted.is_empty(), "{report:#?}");
    assert_eq!(fleet.fixture.query_i64("SELECT count(*) FROM webhook_events").await, 0);
}

#[tokio::test]
async fn raised_factors_create_replicas() {
    let report = fleet(4, 5).await.plan(&[factor("four", 4)]).await;
    assert_eq!((report.raised, counts(&report)), (5, [5, 0, 0]), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn confirmed_lowering_exceeds_the_budget_and_trims_after_the_grace_period() {
    let report = fleet(3, 12).await.plan(&[factor("two", 2)]).await;
    assert_eq!((report.lowered, counts(&report)), (12, [0, 0, 12]), "{report:#?}");
    assert_eq!(report.weakened.count, 12);
    assert_eq!(report.delayed_removals, 12, "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn findings_beyond_the_budget_are_blocked() {
    // The goal finds nothing until the rule has moved replicas, so no subject is confirmed.
    let lowering = goal(
        "two-on-4",
        "-- repair: set-replication\n-- budget: 1",
        "SELECT id AS repository_id, 2 AS desired_replicas FROM repositories \
         WHERE replication_factor > 2 \
         AND id IN (SELECT repository_id FROM replicas WHERE fileserver_id = 4 AND state = 'live')",
    );
    let report = fleet(4, 3).await.plan(&[rule("not-on-1", ON_FS_1), lowering]).await;
    assert_eq!(report.lowered, 1, "{report:#?}");
    let [blocked] = report.blocked.as_slice() else { panic!("{report:#?}") };
    assert_eq!((blocked.goal.as_str(), blocked.count), ("two-on-4", 2), "{report:#?}");
    assert!(blocked.reason.contains("(1 a day) is spent"), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_plan_with_an_apply_lifts_the_hold_after_a_rebuild() {
    let fleet = fleet(4, 0).await;
    let db = fleet.fixture.db();
    fleet.fixture.repository("incomplete", 3, 2).await;
    fleet.fixture.execute("UPDATE fleet_settings SET recovery_hold = 'policy'").await;
    let tripped = BreakerObservation {
        cause: Some(RecoveryHold::Policy.cause().to_owned()),
        at: db.now().await.unwrap(),
        reset_count: 1,
        reset_delay: Duration::ZERO,
    };
    circuit_breakers::observe(db, &[(REBUILT.to_owned(), tripped)]).await.unwrap();

    let held = fleet.what_if(Scenario::default()).await;
    assert_eq!((counts(&held), held.pending_anyway), ([0, 0, 0], 0), "{held:#?}");

    let applied = fleet.plan(&[]).await;
    assert_eq!((counts(&applied), applied.pending_anyway), ([1, 0, 0], 0), "{applied:#?}");
    assert!(applied.blocked.is_empty(), "{applied:#?}");
    assert!(recovery_hold::awaits_policy(db).await.unwrap(), "the live database stays on hold");
}

#[tokio::test]
async fn evacuation_replaces_and_removes_replicas() {
    let scenario = Scenario { evacuate: names(&["fs-1"]), ..Scenario::default() };
    let report = fleet(4, 5).await.what_if(scenario).await;
    assert_eq!(counts(&report), [5, 0, 5], "{report:#?}");
    assert_eq!(report.delayed_removals, 0, "{report:#?}");
    assert!(report.deleted.is_empty());
}

#[test]
fn tight_limits_shorten_each_attempt() {
    let second = Duration::from_secs(1);
    assert_eq!(super::world::overhead([128, 1_280, 1_000, 2_000], second), second);
    assert_eq!(super::world::overhead([512, 1_280, 1_000, 2_000], second), second);
    assert_eq!(super::world::overhead([64, 1_280, 1_000, 2_000], second), second / 2);
    assert_eq!(super::world::overhead([128, 1_280, 1, 2_000], second).as_millis(), 300);
}

#[tokio::test]
async fn large_repositories_are_limited_by_bytes() {
    let fleet = fleet(4, 12).await;
    fleet.fixture.execute("UPDATE repositories SET bytes = 1048576000").await;
    let report =
        fleet.what_if(Scenario { evacuate: names(&["fs-1"]), ..Scenario::default() }).await;
    let limit = report.binding_limit.as_deref();
    assert_eq!(limit, Some("re-replicate.bytes_per_fileserver"), "{report:#?}");
    // Four transfers of ten seconds at a time, all to the same fileserver.
    assert!(report.duration_ms.to_duration() >= Duration::from_secs(30), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_extend_an_evacuation_but_not_the_replacement_of_a_lost_fileserver() {
    let fleet = fleet(4, 4).await;
    let report =
        fleet.what_if(Scenario { evacuate: names(&["fs-1"]), ..Scenario::default() }).await;
    let slowdown = report.busy_duration_ms.unwrap().0 / report.duration_ms.0;
    assert_eq!(slowdown, i64::from(MAX_BACKGROUND_SLOWDOWN), "{report:#?}");

    let report = fleet.what_if(Scenario { lose: names(&["fs-1"]), ..Scenario::default() }).await;
    assert_eq!((report.created, report.busy_duration_ms), (4, None), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_rack_is_blocked_until_a_fileserver_is_added() {
    let fleet = fleet(3, 4).await;
    let mut scenario = Scenario { lose: names(&["rack-1"]), ..Scenario::default() };
    let report = fleet.what_if(scenario.clone()).await;
    assert_eq!(report.created, 0);
    assert_eq!(report.blocked[0].count, 4, "{report:#?}");
    assert_eq!((report.lost.count, report.read_only.count), (0, 0), "{report:#?}");

    scenario.add.push("rack-9,disk=hdd".parse().unwrap());
    let report = fleet.what_if(scenario).await;
    assert_eq!(counts(&report), [4, 0, 0], "{report:#?}");
    assert!(report.blocked.is_empty(), "{report:#?}");
}

#[tokio::test]
async fn loss_names_repositories_without_a_copy_or_a_write_quorum() {
    let fleet = fleet(5, 2).await;
    fleet.fixture.repository("pair", 2, 2).await;
    let scenario = Scenario { lose: names(&["fs-1", "fs-2"]), ..Scenario::default() };
    let report = fleet.what_if(scenario).await;
    assert_eq!((report.lost.count, report.read_only.count), (1, 2), "{report:#?}");
    assert_eq!(report.lost.names, ["pair"]);
    assert_eq!(report.read_only.names, ["r00", "r01"]);
}

#[tokio::test]
async fn last_current_copy_is_lost_even_if_its_fileserver_is_already_offline() {
    let fleet = fleet(3, 1).await;
    let diverge = "UPDATE replicas SET in_sync = FALSE WHERE fileserver_id <> 1";
    fleet.fixture.execute(diverge).await;
    fleet.fixture.execute("UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
    let report = fleet.what_if(Scenario { lose: names(&["fs-1"]), ..Scenario::default() }).await;
    assert_eq!(report.lost.names, ["r00"], "{report:#?}");
}

#[tokio::test]
async fn loss_is_exact_in_a_sampled_plan() {
    let mut fleet = fleet(4, 40).await;
    fleet.simulator.max_repositories = 12;
    let scenario = Scenario { lose: names(&["fs-1", "fs-2", "fs-3"]), ..Scenario::default() };
    let report = fleet.what_if(scenario).await;
    assert!(report.sample.is_some(), "{report:#?}");
    assert_eq!(report.lost.names.len(), 40, "{report:#?}");
    assert_eq!(report.lost.count, 40, "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn pending_work_is_not_attributed_to_the_change() {
    let fleet = fleet(4, 0).await;
    fleet.fixture.repository("incomplete", 3, 2).await;
    fleet.fixture.repository("impossible", 5, 4).await;
    let report = fleet.plan(&[rule("unrelated", "repository = 'other'")]).await;
    assert_eq!((counts(&report), report.pending_anyway), ([0, 0, 0], 1), "{report:#?}");
    assert_eq!((report.blocked.len(), report.blocked_anyway), (0, 1), "{report:#?}");
}

#[tokio::test]
async fn goals_that_undo_each_other_are_named() {
    let report = fleet(5, 2).await.plan(&[factor("five", 5), factor("four", 4)]).await;
    let named = report.conflicts.iter().any(|conflict| conflict.goals == ["five", "four"]);
    assert!(named, "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn goal_that_the_change_removes_causes_no_conflict() {
    let fleet = fleet(3, 1).await;
    let two = factor("two", 2);
    fleet.fixture.install_goals(&[two.clone(), factor("three", 3)]).await;
    fleet.fixture.execute("UPDATE goal_states SET changed_at = 0").await;
    let lowered_and_raised = r#"
        INSERT INTO attempt_history
               (id, finding_id, goal, subject, repository_id, repair, step, number, outcome, plan,
                bytes, epoch, queued_at, finished_at, message)
        SELECT n, n, goal, 'repository:' || p.id, p.id, 'set-replication', 'set-replication', 1,
               'succeeded', plan, 0, 0, now - 10, now - 10 + n, 'done'
          FROM repositories p, clock,
               (SELECT 1 AS n, 'two' AS goal, '{"factor_change":{"from":3,"to":2}}' AS plan
                 UNION ALL
                SELECT 2, 'three', '{"factor_change":{"from":2,"to":3}}')"#;
    fleet.fixture.execute(lowered_and_raised).await;

    let report = fleet.plan(&[two]).await;
    assert!(report.conflicts.is_empty(), "{report:#?}");
    assert_eq!(report.lowered, 1, "{report:#?}");
}

#[tokio::test]
async fn sample_is_scaled_to_the_fleet() {
    let mut fleet = fleet(4, 40).await;
    fleet.simulator.max_repositories = 12;
    let report = fleet.plan(&[rule("not-on-1", ON_FS_1)]).await;
    assert!(report.sample.unwrap().simulated < 12);
    assert_eq!(report.moved, 40, "{report:#?}");
}

on_each_engine! {
    async fn sample_is_right_for_ids_in_a_burst(scratch) {
        let mut fleet = fleet_in(scratch, 5, 1).await;
        fleet.simulator.max_repositories = 45;
        // 500 large repositories within moments, and 99 small ones over a long time.
        for sql in [
            r"INSERT INTO repositories
                     (id, name, bytes, version, checksum, checksum_key, created_at)
              WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 599)
              SELECT id + CASE WHEN i <= 500 THEN i ELSE (i - 500) * 10000000 END, 'n' || i,
                     CASE WHEN i <= 500 THEN 100 * i ELSE 10 END,
                     version, checksum, checksum_key, created_at
                FROM n, repositories",
            r"INSERT INTO replicas
                     (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync,
                      bytes, verified_at, state_since)
              SELECT p.id, r.fileserver_id, r.state, r.version, r.checksum, r.checksum_key, TRUE,
                     p.bytes, r.verified_at, r.state_since
                FROM repositories p
                JOIN replicas r ON r.repository_id <> p.id",
            "UPDATE fileservers SET inodes_total = 1000000",
        ] {
            fleet.fixture.execute(sql).await;
        }
        let scenario = Scenario { lose: names(&["fs-1", "fs-2"]), ..Scenario::default() };
        let report = fleet.what_if(scenario).await;
        assert_eq!(report.created, 1_200, "{report:#?}");
        assert!(report.bytes.as_u64().abs_diff(25_050_000) < 500_000, "{report:#?}");
        assert_eq!(report.disks[0].inodes_after.used, 19_200, "{report:#?}");

        let on = Some(trued_model::id::FileserverId(1));
        let third = random_repositories(fleet.fixture.db(), on, 1, 3).await.unwrap();
        assert!(third.len().abs_diff(200) < 20, "{}", third.len());
    }
}

#[tokio::test]
async fn unknown_fileserver_is_refused() {
    let scenario = Scenario { lose: names(&["fs-9"]), ..Scenario::default() };
    let result = fleet(3, 0).await.try_plan(&[], &scenario).await;
    assert!(matches!(result, Err(SimulationError::Invalid(_))), "{result:?}");
}
