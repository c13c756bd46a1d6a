//! Tests for which samples are cached and which are read again.

use super::*;
use trued_db::DatabaseError;
use trued_db::scratch::{ScratchDatabase, SyntheticBacklog};

#[tokio::test]
async fn caches_only_large_backlog_counts() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let sampler = MetricsSampler::default();
    sampler.background_refresh.store(true, Ordering::Relaxed);
    assert_eq!(sampler.backlog(db).await.unwrap().total(), 0);
    SyntheticBacklog { fileservers: 3, open: LARGE_BACKLOG, due: 10 }.fill(db).await.unwrap();
    assert_eq!(
        sampler.backlog(db).await.unwrap().total(),
        LARGE_BACKLOG,
        "the previous count was not large"
    );
    let requested_at = sampler.last_request_at.load(Ordering::Relaxed);
    // Alter the cached value, so that a recount would be detected.
    if let Some((_, counts)) = sampler.backlog_cache.lock().as_mut() {
        counts.states.push((FindingState::Stuck, 1));
    }
    assert_eq!(sampler.backlog(db).await.unwrap().total(), LARGE_BACKLOG + 1);
    assert!(
        sampler.last_request_at.load(Ordering::Relaxed) > requested_at,
        "a request keeps the background refresh running"
    );
}

#[test]
fn scrape_fails_after_one_minute_of_errors() {
    let mut sample_state = SampleState::default();
    let failed = || {
        Err::<(), _>(DatabaseError::Sql { context: "reading", source: sqlx::Error::PoolTimedOut })
    };
    for now in [5, 60_004] {
        assert!(sample_state.tolerate_failure(failed(), now).is_ok());
    }
    assert!(sample_state.tolerate_failure(failed(), 60_005).is_err());
    assert!(
        sample_state.tolerate_failure(Ok(()), 60_006).is_ok()
            && sample_state.tolerate_failure(failed(), 60_007).is_ok()
    );
}

#[test]
fn stuck_refresh_eventually_fails_scrape() {
    let sampler = MetricsSampler::default();
    sampler.last_locked_at.store(1_000, Ordering::Relaxed);
    assert!(sampler.previous_sample(1_000 + MAX_REFRESH_STALL - 1).is_ok());
    assert!(sampler.previous_sample(1_000 + MAX_REFRESH_STALL).is_err());
}

#[tokio::test]
async fn removes_metrics_of_deleted_goal() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let (sampler, mut sample_state) = (MetricsSampler::default(), SampleState::default());
    for (names, exported) in [(&["kept", "gone"][..], true), (&["kept"], false)] {
        let declared = names.iter().map(|name| goals::GoalRegistration {
            goal: (*name).to_owned(),
            digest: None,
            definition: None,
            file_error: Some("bad".to_owned()),
            rolled_back_digest: None,
        });
        goals::register(db, &declared.collect::<Vec<_>>()).await.unwrap();
        sampler.export_goals(&goals::states(db).await.unwrap(), &mut sample_state);
        let text = sampler.metrics.text().unwrap();
        assert!(text.contains("trued_goal_state{goal=\"kept\",state=\"unknown\"} 1"), "{text}");
        assert_eq!(text.contains("goal=\"gone\""), exported, "{text}");
    }
    scratch.close().await;
}

#[tokio::test]
async fn caches_usage_of_large_fileserver() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let (db, sampler) = (scratch.database(), MetricsSampler::default());
    SyntheticBacklog { fileservers: 3, open: 1, due: 16_000 }.fill(db).await.unwrap();
    let (held, bytes) = sampler.usage(db, FileserverId(1)).await.unwrap();
    assert!(held > 10_000 && bytes == held * 1_000, "{held} {bytes}");
    // Alter the cached value, so that a recount would be detected.
    if let Some((_, _, bytes)) = sampler.usage_cache.lock().get_mut(&FileserverId(1)) {
        *bytes *= 2;
    }
    assert_eq!(sampler.usage(db, FileserverId(1)).await.unwrap(), (held, bytes * 2));
}

#[tokio::test]
async fn caches_slow_blocker_scans() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let (db, sampler) = (scratch.database(), MetricsSampler::default());
    let found = DrainBlocker {
        repository: "big".into(),
        goal: "g".into(),
        state: "stuck".into(),
        deferral: None,
        failure: None,
    };
    let cache_for = |ttl| {
        let entry = (Instant::now() + ttl, vec![found.clone()]);
        sampler.blocker_cache.lock().insert(FileserverId(1), entry);
    };
    cache_for(blocker_cache_ttl(Duration::from_secs(2)));
    assert_eq!(
        sampler.blocking(db, FileserverId(1), &[], 9).await.unwrap(),
        std::slice::from_ref(&found)
    );
    assert!(
        sampler.blocking(db, FileserverId(2), &[], 9).await.unwrap().is_empty(),
        "the cache is per fileserver"
    );
    cache_for(blocker_cache_ttl(Duration::from_millis(2)));
    assert!(sampler.blocking(db, FileserverId(1), &[], 9).await.unwrap().is_empty());
    assert_eq!(blocker_cache_ttl(Duration::from_secs(9)), MAX_BLOCKER_CACHE_TTL);
}
