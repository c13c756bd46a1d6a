//! Tests that a candidate-scoped goal returns the same rows as it would for all repositories.

use crate::synthetic_fleet::SyntheticFleet;
use std::collections::BTreeSet;
use trued_db::Database;
use trued_db::reconcile::candidates;
use trued_db::testing::scratch_databases;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, builtin};
use trued_model::finding::Violation;

/// Faults use coprime moduli, so that each occurs both alone and combined with every other.
const FAULTS: [&str; 15] = [
    "UPDATE fileservers SET counts_for_replication = FALSE, health = 'offline' WHERE name = 'fs-6'",
    // Replace some of its replicas, in both used and unused racks.
    r"INSERT INTO replicas
             (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync,
              bytes, state_since)
      SELECT r.repository_id, f.id, 'live', r.version, r.checksum, 1, TRUE, r.bytes, r.state_since
        FROM replicas r, fileservers f
       WHERE f.name = 'fs-7'
         AND r.repository_id % 7 < 4
         AND r.fileserver_id IN (
               SELECT id
                 FROM fileservers
                WHERE name IN ('fs-1', 'fs-2', 'fs-6'))
          ON CONFLICT DO NOTHING",
    "UPDATE replicas SET out_of_sync_since = 1 WHERE NOT in_sync AND repository_id % 11 < 5",
    r"INSERT INTO replicas
             (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync,
              bytes, state_since)
      SELECT p.id, f.id, 'live', p.version, p.checksum, 1, TRUE, p.bytes, p.created_at
        FROM repositories p, fileservers f
       WHERE f.name = 'fs-8' AND p.id % 13 < 2
          ON CONFLICT DO NOTHING",
    "UPDATE repositories SET replication_factor = 4 WHERE id % 13 < 2",
    "UPDATE fileservers SET health = 'offline' WHERE name = 'fs-1'",
    r"UPDATE fileservers
         SET counts_for_replication = FALSE, intent = 'evacuate'
       WHERE name = 'fs-2'",
    "UPDATE fileservers SET counts_for_replication = FALSE, empty_since = 1 WHERE name = 'fs-3'",
    "UPDATE fileservers SET capacity = capacity * 100, disk_free = disk_free * 100",
    "UPDATE repositories SET replication_factor = 1 + id % 2 WHERE id % 5 = 0",
    "DELETE FROM replicas WHERE repository_id % 3 = 0 AND fileserver_id % 2 = 0",
    "UPDATE replicas SET state = 'leaving' WHERE (repository_id + fileserver_id) % 37 = 0",
    "UPDATE replicas SET state = 'removing' WHERE (repository_id + fileserver_id) % 41 = 0",
    "UPDATE fileservers SET rack_id = (SELECT max(id) FROM racks) WHERE name IN ('fs-4', 'fs-5')",
    r"UPDATE repositories
         SET rack_count = (
               SELECT count(DISTINCT f.rack_id)
                 FROM replicas r
                 JOIN fileservers f ON f.id = r.fileserver_id
                WHERE r.repository_id = repositories.id)",
];

async fn write(db: &Database, text: &'static str) {
    trued_db::testing::query(db, text).execute().await.unwrap();
}

#[allow(clippy::disallowed_types, reason = "the conditions are test constants")]
async fn count_single_fault(db: &Database, condition: &str) -> i64 {
    let text = format!("SELECT count(*) FROM candidates WHERE single_fault AND {condition}");
    trued_db::testing::query(db, sqlx::AssertSqlSafe(text.clone())).scalar().await.unwrap()
}

async fn violations(source: &GoalEvaluator, goals: &[Goal]) -> Vec<BTreeSet<String>> {
    let mut all = Vec::new();
    for goal in goals {
        let (rows, _) = source.collect(goal, 10_000).await.unwrap();
        let describe = |row: &Violation| {
            let Violation { subject, priority, reason, hints, evidence } = row;
            format!("{}: {subject} {priority} {reason:?} {hints:?} {evidence:?}", goal.name)
        };
        all.push(rows.iter().map(describe).collect());
    }
    all
}

#[tokio::test]
async fn builtin_goals_miss_no_violation_outside_candidates() {
    assert_candidates_suffice(0).await;
}

#[tokio::test]
async fn builtin_goals_miss_no_violation_outside_candidates_in_three_zones() {
    assert_candidates_suffice(3).await;
}

async fn assert_candidates_suffice(zones: i64) {
    for scratch in scratch_databases().await {
        let db = scratch.database();
        let source = GoalEvaluator::new(scratch.url()).unwrap();
        let fleet = SyntheticFleet {
            repositories: 900,
            fileservers: 24,
            racks: 12,
            zones,
            replication_factor: 3,
            stale_per_million: 100_000,
            seed: 1,
        };
        fleet.create(db, |_| {}).await.unwrap();
        for text in FAULTS {
            write(db, text).await;
        }
        candidates::refresh(db).await.unwrap();
        for (condition, min) in
            [("TRUE", 50), ("replica_count > replication_factor", 1), ("replication_factor = 4", 1)]
        {
            assert!(
                count_single_fault(db, condition).await >= min,
                "single-fault candidates where {condition}"
            );
        }
        let differences = r"
            SELECT count(*)
              FROM (SELECT *
                      FROM candidate_redundancy
                    EXCEPT
                    SELECT *
                      FROM repository_redundancy) AS d";
        let differences: i64 = trued_db::testing::query(db, differences).scalar().await.unwrap();
        assert_eq!(differences, 0, "the two redundancy views should agree in every column");
        let mut goals = builtin::builtin_goals(source.engine()).unwrap();
        goals.retain(|goal| goal.candidates_only);
        let among_candidates = violations(&source, &goals).await;
        for (goal, rows) in goals.iter().zip(&among_candidates) {
            let is_met = zones == 0 && goal.name == "zones-differ";
            assert_eq!(rows.is_empty(), is_met, "{}", goal.name);
        }
        write(db, "DELETE FROM candidates").await;
        write(db, "INSERT INTO candidates (repository_id) SELECT id FROM repositories").await;
        assert_eq!(among_candidates, violations(&source, &goals).await);
    }
}
