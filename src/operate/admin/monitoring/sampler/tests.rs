//! Tests for failed and stalled samples, and for the series of deleted goals.

use super::*;
use trued_db::DatabaseError;
use trued_db::scratch::ScratchDatabase;

#[test]
fn scrape_fails_after_one_minute_of_errors() {
    let mut sample_state = SampleState::default();
    let failed = || {
        Err::<(), _>(DatabaseError::Sql {
            context: "reading".into(),
            source: sqlx::Error::PoolTimedOut,
        })
    };
    let at = Timestamp::from_millis;
    for now in [at(5), at(60_004)] {
        assert!(sample_state.tolerate_failure(failed(), now).is_ok());
    }
    assert!(sample_state.tolerate_failure(failed(), at(60_005)).is_err());
    assert!(sample_state.tolerate_failure(Ok(()), at(60_006)).is_ok());
    assert!(sample_state.tolerate_failure(failed(), at(60_007)).is_ok());
}

#[test]
fn stuck_refresh_eventually_fails_scrape() {
    let sampler = MetricsSampler::default();
    sampler.last_locked_at.store(1_000, Ordering::Relaxed);
    let deadline = Timestamp::from_secs(1) + MAX_REFRESH_STALL;
    assert!(sampler.previous_sample(deadline - Duration::from_millis(1)).is_ok());
    assert!(sampler.previous_sample(deadline).is_err());
}

#[tokio::test]
async fn removes_metrics_of_deleted_goal() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let sampler = MetricsSampler::default();
    let mut sample_state = SampleState::default();
    for exported in [true, false] {
        let sql = if exported {
            "INSERT INTO goal_states (goal, state) VALUES ('kept', 'unknown'), ('gone', 'unknown')"
        } else {
            "DELETE FROM goal_states WHERE goal = 'gone'"
        };
        trued_db::testing::query(db, sql).execute().await.unwrap();
        sampler.export_goals(&goals::states(db).await.unwrap(), &mut sample_state);
        let text = sampler.registry.text();
        assert!(text.contains("trued_goal_state{goal=\"kept\",state=\"unknown\"} 1"), "{text}");
        assert_eq!(text.contains("goal=\"gone\""), exported, "{text}");
    }
    scratch.close().await;
}
