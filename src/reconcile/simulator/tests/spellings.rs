//! However a relational rule is written, it takes one move per violation.

use trued_model::simulation::Scenario;

use super::{Fleet, complete, counts, fleet, goal, names, rule};

const ONE_ON_FS_4: &str = r"
    SELECT repository_id
      FROM placements
     GROUP BY repository_id
    HAVING count(*) FILTER (WHERE fileserver = 'fs-4') = 0";

fn relational(sql: &str) -> (String, String) {
    goal("rule", "-- kind: placement", sql)
}

async fn assert_moves(fleet: &Fleet, sql: &str, moves: u64) {
    let report = fleet.plan(&[relational(sql)]).await;
    assert_eq!(counts(&report), [0, moves, 0], "{sql}\n{report:#?}");
    assert!(report.blocked.is_empty() && report.conflicts.is_empty(), "{sql}\n{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn only_one_replica_of_a_pair_moves() {
    let fleet = fleet(6, 2).await;
    for sql in [
        r"SELECT repository_id, fileserver_id
            FROM placements
           WHERE repository = 'r00'
             AND fileserver_id IN (SELECT fileserver_id
                                     FROM placements
                                    WHERE repository = 'r01')",
        r"SELECT repository_id, fileserver_id
            FROM (SELECT *, count(*) OVER (PARTITION BY fileserver_id) AS replicas
                    FROM placements) AS counted
           WHERE replicas > 1",
    ] {
        assert_moves(&fleet, sql, 3).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn replica_with_two_partners_is_one_violation() {
    let sql = r"
        SELECT a.repository_id, a.fileserver_id
          FROM placements a
          JOIN placements b ON b.fileserver_id = a.fileserver_id
         WHERE b.repository_id <> a.repository_id";
    assert_moves(&fleet(9, 3).await, sql, 6).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn limit_per_fileserver_displaces_no_other_replica() {
    let sql = r"
        SELECT repository_id, fileserver_id
          FROM (SELECT *, row_number() OVER (PARTITION BY fileserver_id
                                             ORDER BY repository_id) AS place
                  FROM placements) AS ranked
         WHERE place > 2";
    assert_moves(&fleet(9, 5).await, sql, 9).await;
}

#[tokio::test]
async fn replica_in_the_rack_of_the_wanted_fileserver_is_the_one_that_moves() {
    let fleet = fleet(5, 2).await;
    fleet.fixture.execute("UPDATE fileservers SET rack_id = 3 WHERE id = 4").await;
    assert_moves(&fleet, ONE_ON_FS_4, 2).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_good_destination_is_found_among_many() {
    assert_moves(&fleet(24, 2).await, ONE_ON_FS_4, 2).await;
}

#[tokio::test]
async fn trim_spares_the_replica_that_a_rule_needs() {
    let fleet = fleet(4, 0).await;
    fleet.fixture.repository("surplus", 4, 4).await;
    fleet.fixture.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
    let report = fleet.plan(&[relational(ONE_ON_FS_4), super::factor("three", 3)]).await;
    assert_eq!(counts(&report), [0, 0, 1], "{report:#?}");
}

#[tokio::test]
async fn rules_that_leave_no_place_conflict() {
    let rules = [relational(ONE_ON_FS_4), rule("not-4", "fileserver = 'fs-4'")];
    let report = fleet(5, 1).await.plan(&rules).await;
    assert_eq!((report.moved, report.conflicts.len()), (0, 1), "{report:#?}");
    assert!(report.blocked[0].reason.contains("1 excluded by goal not-4"), "{report:#?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn ordinary_rule_without_a_spare_fileserver_does_not_stop_healing() {
    let fleet = fleet(4, 1).await;
    let scenario = Scenario { lose: names(&["fs-1"]), ..Scenario::default() };
    for condition in ["fileserver_id = 4", "fileserver_id > (SELECT count(*) FROM placements)"] {
        let report = complete(fleet.try_plan(&[rule("rule", condition)], &scenario).await.unwrap());
        assert_eq!(report.created, 1, "{condition}\n{report:#?}");
    }
}
