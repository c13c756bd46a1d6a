//! Tests for which parts of the status are reused and which are read again.

use super::*;
use trued_db::scratch::ScratchDatabase;
use trued_db::testing::backlog::SyntheticBacklog;
use trued_db::topology::fileservers::{HealthAssessment, record_assessments};
use trued_model::finding::FindingState;
use trued_model::fleet::Health;
use trued_model::{Millis, Timestamp};

#[tokio::test]
async fn large_outage_is_unknown_until_counted_in_the_background() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let snapshot = StatusSnapshot::default();
    snapshot.start_refreshing();
    assert_eq!(snapshot.repository_counts(db).await.unwrap().unwrap().total(), 0);
    SyntheticBacklog { fileservers: 3, open: 1, due: 4_000 }.fill(db).await.unwrap();
    let offline = HealthAssessment {
        id: FileserverId(1),
        health: Health::Offline,
        health_since: Timestamp::from_millis(1),
        offline_ms: Millis::ZERO,
        counts: true,
        empty_since: None,
    };
    record_assessments(db, &[offline]).await.unwrap();
    assert_eq!(snapshot.repository_counts(db).await.unwrap(), None);
    snapshot.count_repositories(db).await;
    let counts = snapshot.repository_counts(db).await.unwrap().unwrap();
    assert!(counts.total() == 4_000 && counts.healthy < 2_000, "{counts:?}");
}

#[tokio::test]
async fn caches_only_large_backlog_counts() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let snapshot = StatusSnapshot::default();
    snapshot.start_refreshing();
    assert_eq!(snapshot.backlog(db).await.unwrap().total(), 0);
    SyntheticBacklog { fileservers: 3, open: LARGE_BACKLOG, due: 10 }.fill(db).await.unwrap();
    assert_eq!(
        snapshot.backlog(db).await.unwrap().total(),
        LARGE_BACKLOG,
        "the previous count was not large"
    );
    assert!(!snapshot.is_in_demand());
    // Alter the cached value, so that a recount would be detected.
    if let Some(reading) = snapshot.0.lock().backlog.as_mut() {
        reading.value.goals[0].count += 1;
    }
    assert_eq!(snapshot.backlog(db).await.unwrap().total(), LARGE_BACKLOG + 1);
    assert!(snapshot.is_in_demand(), "a request keeps the background refresh running");
}

#[tokio::test]
async fn caches_usage_of_large_fileserver() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let snapshot = StatusSnapshot::default();
    SyntheticBacklog { fileservers: 3, open: 1, due: 16_000 }.fill(db).await.unwrap();
    let ReplicaUsage { replicas, bytes } = snapshot.usage(db, FileserverId(1)).await.unwrap();
    assert!(replicas > 10_000, "{replicas}");
    assert_eq!(bytes.as_i64(), replicas * 1_000);
    // Alter the cached value, so that a recount would be detected.
    if let Some(reading) = snapshot.0.lock().usage.get_mut(&FileserverId(1)) {
        reading.value.bytes += bytes;
    }
    assert_eq!(
        snapshot.usage(db, FileserverId(1)).await.unwrap(),
        ReplicaUsage { replicas, bytes: bytes + bytes }
    );
}

#[tokio::test]
async fn caches_slow_blocker_scans() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let snapshot = StatusSnapshot::default();
    let found = DrainBlocker {
        repository: "big".into(),
        goal: "g".into(),
        state: FindingState::Stuck,
        deferral: None,
        failure: None,
    };
    let cache_for = |ttl| {
        let entry = Reading::new(vec![found.clone()], clock::now(), ttl);
        snapshot.0.lock().blockers.insert(FileserverId(1), entry);
    };
    cache_for(max_blocker_age(Duration::from_secs(2)));
    assert_eq!(
        snapshot.blockers(db, FileserverId(1), &[], 9).await.unwrap(),
        std::slice::from_ref(&found)
    );
    assert!(
        snapshot.blockers(db, FileserverId(2), &[], 9).await.unwrap().is_empty(),
        "the cache is per fileserver"
    );
    cache_for(max_blocker_age(Duration::from_millis(2)));
    assert!(snapshot.blockers(db, FileserverId(1), &[], 9).await.unwrap().is_empty());
    assert_eq!(max_blocker_age(Duration::from_secs(9)), MAX_BLOCKER_AGE);
}
