//! Tests that the goals and the planner agree in fleets with zones: nothing stays blocked, and no
//! replica is copied twice.

use trued_db::topology::maintenance_leases;

use super::*;

/// Creates a fleet in which fileservers n, n + 3 and n + 6 share a zone.
pub(super) async fn three_zones(servers: u8, repositories: usize) -> Fleet {
    let fleet = fleet(servers, repositories).await;
    for index in 0..servers {
        let racks = [format!("rack-{}", index + 1)];
        let zone = format!("zone-{}", index % 3 + 1);
        fileservers::set_zone(fleet.fixture.db(), &racks, Some(&zone)).await.unwrap();
    }
    fleet
}

async fn add_verified(fleet: &Fleet, name: &str, factor: u32, replicas: usize) {
    fleet.fixture.repository(name, factor, replicas).await;
    fleet.fixture.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
}

fn strict(name: &str, forbidden: &str) -> (String, String) {
    let (path, text) = rule(name, forbidden);
    (path, text.replace("kind: placement", "kind: strict-placement"))
}

#[track_caller]
fn assert_converges(report: &SimulationReport, expected: [u64; 3]) {
    assert_eq!(counts(report), expected, "{report:#?}");
    assert!(report.blocked.is_empty() && report.conflicts.is_empty(), "{report:#?}");
}

#[tokio::test]
async fn lost_zone_leaves_a_quorum_and_is_replaced_in_the_others() {
    let scenario = Scenario { lose: names(&["zone-1"]), ..Scenario::default() };
    let report = three_zones(6, 4).await.what_if(scenario).await;
    assert_converges(&report, [4, 0, 0]);
    assert_eq!((report.lost.count, report.read_only.count), (0, 0), "{report:#?}");
}

#[tokio::test]
async fn returned_zone_costs_one_trim_and_no_copy() {
    let fleet = three_zones(6, 0).await;
    add_verified(&fleet, "replaced", 3, 4).await;
    let report = fleet.what_if(Scenario::default()).await;
    assert_eq!(report.pending_anyway, 1, "{report:#?}");
}

#[tokio::test]
async fn evacuation_copies_each_replica_once_within_its_zone() {
    let scenario = Scenario { evacuate: names(&["fs-1"]), ..Scenario::default() };
    let report = three_zones(6, 24).await.what_if(scenario).await;
    assert_converges(&report, [24, 0, 24]);
    let changed: Vec<_> = report.disks.iter().map(|disk| disk.fileserver.as_str()).collect();
    assert!(changed.iter().all(|name| ["fs-1", "fs-4"].contains(name)), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn first_zones_spread_every_factor_with_the_fewest_copies() {
    let fleet = fleet(5, 0).await;
    for factor in 2..=5 {
        add_verified(&fleet, &format!("factor-{factor}"), factor, factor as usize).await;
    }
    let mut scenario = Scenario::default();
    for (zone, copies) in [("b", 1 + 1 + 2 + 2), ("c", 1 + 2 + 2 + 3)] {
        for rack in 1..=2 {
            scenario.add.push(format!("{zone}{rack},zone={zone}").parse().unwrap());
        }
        assert_converges(&fleet.what_if(scenario.clone()).await, [copies, 0, copies]);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn rules_move_each_forbidden_replica_once() {
    let fleet = three_zones(9, 2).await;
    let two_zones = strict("eu", "zone = 'zone-3'");
    let tier = rule("cold", "fileserver IN ('fs-1', 'fs-2', 'fs-3')");
    for (rules, moves) in [
        (vec![two_zones.clone()], 2),
        (vec![rule("eu", "zone <> 'zone-1'")], 4),
        (vec![two_zones, tier], 6),
    ] {
        assert_converges(&fleet.plan(&rules).await, [0, moves, 0]);
    }
}

#[tokio::test]
async fn evacuation_waits_if_a_strict_rule_leaves_no_destination() {
    let rules = [strict("eu", "fileserver NOT IN ('fs-1', 'fs-2', 'fs-3')")];
    let scenario = Scenario { evacuate: names(&["fs-1"]), ..Scenario::default() };
    let report = complete(three_zones(6, 2).await.try_plan(&rules, &scenario).await.unwrap());
    assert_eq!(counts(&report), [0, 0, 0], "{report:#?}");
    let [blocked] = report.blocked.as_slice() else { panic!("{report:#?}") };
    assert_eq!(blocked.count, 2, "{report:#?}");
    assert!(blocked.reason.contains("excluded by goal eu"), "{report:#?}");
}

#[tokio::test]
async fn one_zone_may_stop_at_a_time() {
    let fleet = three_zones(6, 2).await;
    let db = fleet.fixture.db();
    let servers = fileservers::all(db).await.unwrap();
    for (zone, is_granted) in [("zone-1", true), ("zone-2", false)] {
        let members = servers.iter().filter(|server| server.zone.as_deref() == Some(zone));
        let ids: Vec<_> = members.map(|server| server.id).collect();
        let lease = Duration::from_mins(30);
        let anna = maintenance_leases::Requester { actor: "anna", reason: None, holder: None };
        let impact = maintenance_leases::request(db, &ids, lease, anna).await.unwrap();
        assert_eq!(impact.until.is_some(), is_granted, "{impact:?}");
    }
}

/// Adds repositories on the first three fileservers, with the IDs 1 to `count`.
async fn add_many(fleet: &Fleet, count: i64) {
    let repositories = r"
        WITH RECURSIVE n (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n WHERE id < $1)
        INSERT INTO repositories (id, name, bytes, checksum, checksum_key, created_at)
        SELECT id, 'r' || id, 100, zeroblob(32), 1, 0
          FROM n";
    let db = fleet.fixture.db();
    trued_db::testing::query(db, repositories).bind(count).execute().await.unwrap();
    let replicas = r"
        INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key,
                              in_sync, bytes, verified_at, state_since)
        SELECT p.id, f.id, 'live', 0, p.checksum, 1, TRUE, 100, now, 0
          FROM repositories p, fileservers f, clock
         WHERE f.id <= 3";
    fleet.fixture.execute(replicas).await;
}

async fn assert_sample_finds_ten_that_lose_a_zone(repositories: i64) {
    let mut fleet = three_zones(6, 0).await;
    fleet.simulator.max_repositories = 30;
    add_many(&fleet, repositories).await;
    let ten = "zone = 'zone-3' AND repository_id BETWEEN 102 AND 111";
    for (forbidden, weakened) in [(ON_FS_1.to_owned(), 0), (format!("{ON_FS_1} OR ({ten})"), 10)] {
        let report = fleet.plan(&[rule("rule", &forbidden)]).await;
        let unexamined = report.sample.unwrap().unexamined;
        assert_eq!((report.weakened.count, unexamined), (weakened, 0), "{report:#?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn sample_finds_the_few_repositories_that_lose_a_zone() {
    assert_sample_finds_ten_that_lose_a_zone(500).await;
}

#[tokio::test]
#[ignore = "runs with --full"]
async fn sample_finds_ten_of_100_000_repositories_that_lose_a_zone() {
    assert_sample_finds_ten_that_lose_a_zone(100_000).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn sample_does_not_vouch_for_the_zones_under_a_relational_rule() {
    let mut fleet = three_zones(6, 0).await;
    fleet.simulator.max_repositories = 30;
    add_many(&fleet, 100).await;
    let sql = r"
        SELECT repository_id
          FROM placements
         GROUP BY repository_id
        HAVING max(fileserver_id) < 4";
    let report = fleet.plan(&[goal("rule", "-- kind: placement", sql)]).await;
    assert_eq!(report.sample.unwrap().unexamined, 100, "{report:#?}");
}

#[tokio::test]
async fn zone_counts_as_lost_although_the_rule_lets_go_of_an_unused_repository() {
    let fleet = three_zones(6, 2).await;
    let recently_used = "last_used_at > :now - 6 * 3600000 AND zone = 'zone-3'";
    let report = fleet.plan(&[rule("hot", recently_used)]).await;
    assert_eq!(report.weakened.names, ["r00", "r01"], "{report:#?}");
}
