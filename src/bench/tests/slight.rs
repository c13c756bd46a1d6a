//! A goal over suspects says what it would say if it looked at every repository.

use super::engines;
use crate::database::sample::Sample;
use crate::database::{Database, on, on_writer, suspects};
use crate::goal::session::Source;
use crate::goal::{Goal, shipped};
use crate::model::finding::Exception;
use std::collections::BTreeSet;

/// By remainders that have nothing in common, so that each trouble comes alone and with each other.
const DAMAGE: [&str; 15] = [
    "UPDATE fileservers SET counts = FALSE, health = 'offline' WHERE name = 'fs-6'",
    // Some of its copies were replaced, in a rack that has one already or in another.
    "INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync, bytes, state_since) \
     SELECT r.repository_id, f.id, 'live', r.version, r.checksum, 1, TRUE, r.bytes, r.state_since FROM replicas r, fileservers f \
      WHERE f.name = 'fs-7' AND r.repository_id % 7 < 4 \
        AND r.fileserver_id IN (SELECT id FROM fileservers WHERE name IN ('fs-1', 'fs-2', 'fs-6')) ON CONFLICT DO NOTHING",
    "UPDATE replicas SET out_of_sync_since = 1 WHERE NOT in_sync AND repository_id % 11 < 5",
    "INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync, bytes, state_since) \
     SELECT p.id, f.id, 'live', p.version, p.checksum, 1, TRUE, p.bytes, p.created_at FROM repositories p, fileservers f \
      WHERE f.name = 'fs-8' AND p.id % 13 < 2 ON CONFLICT DO NOTHING",
    "UPDATE repositories SET wanted = 4 WHERE id % 13 < 2",
    "UPDATE fileservers SET health = 'offline' WHERE name = 'fs-1'",
    "UPDATE fileservers SET counts = FALSE, intent = 'evacuate' WHERE name = 'fs-2'",
    "UPDATE fileservers SET counts = FALSE, empty_since = 1 WHERE name = 'fs-3'",
    "UPDATE fileservers SET capacity = capacity * 100, disk_free = disk_free * 100",
    "UPDATE repositories SET wanted = 1 + id % 2 WHERE id % 5 = 0",
    "DELETE FROM replicas WHERE repository_id % 3 = 0 AND fileserver_id % 2 = 0",
    "UPDATE replicas SET state = 'leaving' WHERE (repository_id + fileserver_id) % 37 = 0",
    "UPDATE replicas SET state = 'removing' WHERE (repository_id + fileserver_id) % 41 = 0",
    "UPDATE fileservers SET rack_id = (SELECT max(id) FROM racks) WHERE name IN ('fs-4', 'fs-5')",
    "UPDATE repositories SET rack_count = (SELECT count(DISTINCT f.rack_id) FROM replicas r \
       JOIN fileservers f ON f.id = r.fileserver_id WHERE r.repository_id = repositories.id)",
];

async fn write(db: &Database, text: &'static str) {
    on_writer!(db, p => sqlx::query(text).execute(p).await.map(drop)).unwrap();
}

#[allow(clippy::disallowed_types, reason = "conditions of this test")]
async fn slight(db: &Database, kind: &str) -> i64 {
    let text = format!("SELECT count(*) FROM suspect WHERE slight AND {kind}");
    on!(db, p => sqlx::query_scalar(sqlx::AssertSqlSafe(text.clone())).fetch_one(p).await).unwrap()
}

async fn found(source: &Source, goals: &[Goal]) -> Vec<BTreeSet<String>> {
    let mut all = Vec::new();
    for goal in goals {
        let (rows, _) = source.collect(goal, 10_000).await.unwrap();
        let told = |row: &Exception| {
            let Exception { subject, priority, reason, hints, evidence } = row;
            format!("{}: {subject} {priority} {reason:?} {hints:?} {evidence:?}", goal.name)
        };
        all.push(rows.iter().map(told).collect());
    }
    all
}

#[tokio::test]
async fn no_shipped_goal_has_an_exception_among_those_that_it_leaves_out() {
    for scratch in engines().await {
        let (db, source) = (scratch.database(), Source::new(scratch.url()).unwrap());
        let fleet =
            Sample { repositories: 900, fileservers: 24, racks: 12, wanted: 3, stale: 100_000, seed: 1 };
        fleet.make(db, |_| {}).await.unwrap();
        for text in DAMAGE {
            write(db, text).await;
        }
        suspects::refresh(db).await.unwrap();
        for (kind, least) in [("TRUE", 50), ("replica_count > wanted", 1), ("wanted = 4", 1)] {
            assert!(slight(db, kind).await >= least, "slight suspects where {kind}");
        }
        let mut goals = shipped::shipped(source.engine()).unwrap();
        goals.retain(|goal| goal.suspects);
        let among_suspects = found(&source, &goals).await;
        assert!(among_suspects.iter().all(|rows| !rows.is_empty()), "each has something to find");
        write(db, "DELETE FROM suspect").await;
        write(db, "INSERT INTO suspect (repository_id) SELECT id FROM repositories").await;
        assert_eq!(among_suspects, found(&source, &goals).await);
    }
}
