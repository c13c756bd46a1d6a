//! What a plan reports to the gate of an apply.

use trued_db::testing::exceptions::pause;
use trued_model::simulation::{Fault, SimulationReport};

use super::{ON_FS_1, factor, fleet, fleet_in, rule};

fn policy(text: &str) -> (String, String) {
    ("policy.toml".to_owned(), text.to_owned())
}

fn edited(goal: &str, from: &str, to: &str) -> (String, String) {
    let path = format!("goals/{goal}.sql");
    let text = trued_revisions::builtin_files()[&path].replacen(from, to, 1);
    (path, text)
}

fn faults(report: &SimulationReport) -> Vec<Fault> {
    report.regressions.iter().map(|regression| regression.fault).collect()
}

#[tokio::test]
async fn every_standard_fault_heals_until_its_goal_stops_even_without_a_fleet() {
    let goals = [
        "replicas-match",
        "replicas-suffice",
        "last-replicas-safe",
        "inventory-matches",
        "pushes-finish",
        "lfs-objects-intact",
        "lfs-objects-replicated",
        "backups-current",
    ];
    let stopped = goals.map(|goal| format!("goals.{goal}.mode = 'observe'\n")).concat();
    let report = fleet(0, 0).await.plan(&[policy(&stopped)]).await;
    assert_eq!(faults(&report), Fault::ALL);
}

#[tokio::test]
#[ignore = "slow"]
async fn each_lfs_goal_heals_a_fault_of_its_own() {
    let fleet = fleet(0, 0).await;
    for (goal, fault) in [
        ("lfs-objects-intact", Fault::MissingLfsObject),
        ("lfs-objects-replicated", Fault::MissingLfsCopy),
    ] {
        let report = fleet.plan(&[policy(&format!("goals.{goal}.mode = 'observe'"))]).await;
        assert_eq!(faults(&report), [fault]);
    }
}

trued_testkit::on_each_engine! {
    #[ignore = "slow"]
    async fn goal_that_overlooks_real_repositories_stops_healing_even_if_paused(scratch) {
        let fleet = fleet_in(scratch, 3, 1).await;
        pause(fleet.fixture.db(), "replicas-suffice").await;
        let goal = edited("replicas-suffice", "WHERE ", "WHERE repository NOT LIKE 'r0%' AND ");
        let report = fleet.plan(&[goal]).await;
        assert_eq!(faults(&report), [Fault::MissingReplica, Fault::LostFileserver]);
    }
}

#[tokio::test]
async fn pause_neither_blocks_a_change_nor_hides_what_it_blocks() {
    let fleet = fleet(4, 2).await;
    pause(fleet.fixture.db(), "rule").await;
    let report = fleet.plan(&[rule("rule", &format!("{ON_FS_1} OR repository = 'r00'"))]).await;
    assert_eq!((report.moved, report.notes.len()), (1, 1), "{report:#?}");
    let blocked: Vec<_> = report.blocked.iter().flat_map(|group| &group.subjects).collect();
    assert_eq!(blocked, ["r00 on fs-1", "r00 on fs-2", "r00 on fs-3"]);
}

#[tokio::test]
async fn proposed_minimum_factor_is_in_force() {
    let files = [factor("two", 2), policy("replication.minimum = 3")];
    let report = fleet(3, 1).await.plan(&files).await;
    assert_eq!((report.lowered, report.blocked.len()), (0, 1), "{report:#?}");
}

#[tokio::test]
async fn comment_is_not_simulated() {
    let fleet = fleet(3, 0).await;
    fleet.fixture.repository("incomplete", 3, 2).await;
    let report = fleet.plan(&[edited("replicas-suffice", "WHERE", "WHERE /* few */")]).await;
    assert_eq!(report, SimulationReport::default());
}

#[tokio::test]
#[ignore = "slow"]
async fn goal_that_rests_for_days_does_not_heal() {
    let fleet = fleet(0, 0).await;
    for (timing, expected) in [
        ("schedule = '0 0 0 29 2 *'", &[Fault::OutdatedBackup][..]),
        ("window = 'SUN 01:00-05:00 UTC'", &[Fault::OutdatedBackup]),
        ("window = '01:00-05:00 Europe/Berlin'", &[]),
    ] {
        let report = fleet.plan(&[policy(&format!("goals.backups-current.{timing}"))]).await;
        assert_eq!(faults(&report), expected, "{timing}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn reading_is_priced_by_how_soon_a_goal_returns_a_replica_again() {
    let fleet = fleet(3, 1).await;
    for (schedule, condition, per_day) in [
        ("", "last_scrubbed < :now - 6 * 3600000", 4),
        ("", "last_used_at > :now - 1800000", 24),
        ("-- schedule: 0 0 3 * * *", "online", 1),
    ] {
        let sql =
            format!("SELECT repository_id, fileserver_id FROM replica_details WHERE {condition}");
        let scrubs = super::goal("scrubs", &format!("-- repair: scrub\n{schedule}"), &sql);
        let cost = fleet.plan(&[scrubs]).await.cost;
        assert_eq!(cost.read_daily.as_u64(), per_day * cost.fleet.as_u64(), "{condition}");
    }
}
