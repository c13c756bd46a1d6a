//! Tests that on PostgreSQL the most urgent findings of a flood are committed before the rest.

use trued_model::ByteSize;
use trued_model::circuit_breaker::BreakerThreshold;
use trued_model::event::FleetEventKind;
use trued_model::finding::Violation;

use super::{evaluate, execute, merge, merge_target, postgres, query_i64, repository_rows};
use crate::Database;
use crate::reconcile::findings::MergeParams;

const ROWS: i64 = 50_100;
const FIRST_BATCH: i64 = 100;
const ESTIMATED_ROWS: &str =
    "SELECT CAST(reltuples AS BIGINT) FROM pg_class WHERE relname = 'findings'";
const TRANSACTIONS: &str = "SELECT count(DISTINCT CAST(xmin AS TEXT)) FROM findings";

/// Builds a flood whose urgent rows come last.
fn flood() -> Vec<Violation> {
    let mut rows = repository_rows(1..=ROWS);
    rows.iter_mut().rev().take(10).for_each(|row| row.priority = 900);
    rows
}

/// Simulates a controller or database failure between the two transactions.
async fn fail_second_transaction(db: &Database) {
    let text = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                IF EXISTS (SELECT FROM findings) THEN RAISE 'not now'; END IF; RETURN NULL; END $$";
    execute(db, text).await;
    execute(db, "CREATE TRIGGER refuse BEFORE INSERT ON findings EXECUTE FUNCTION refuse()").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn flood_is_written_in_two_transactions() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    execute(db, "ALTER TABLE findings SET (autovacuum_enabled = off)").await;
    super::webhook_events::subscribe(db, "chat", FleetEventKind::ALL).await;
    assert_eq!(evaluate(db, "a", &flood()).await.opened, ROWS);
    let announced = "SELECT CAST(CAST(payload AS JSONB)->>'count' AS BIGINT) FROM webhook_events";
    assert_eq!(db.read(announced).scalars::<i64>().await.unwrap(), [ROWS]);
    assert_eq!(query_i64(db, ESTIMATED_ROWS).await, ROWS, "statistics cover the whole flood");
    assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, ROWS);
    assert_eq!(query_i64(db, "SELECT opened FROM evaluations").await, ROWS);
    assert_eq!(query_i64(db, TRANSACTIONS).await, 2);
    scratch.close().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn urgent_findings_survive_failure_of_second_transaction() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    execute(db, "ALTER TABLE findings SET (autovacuum_enabled = off)").await;
    fail_second_transaction(db).await;
    let merged = evaluate(db, "a", &flood()).await;
    assert_eq!((merged.returned, merged.opened), (ROWS, FIRST_BATCH));
    assert_eq!(
        query_i64(db, ESTIMATED_ROWS).await,
        FIRST_BATCH,
        "statistics are updated before the second transaction"
    );
    assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE priority = 900").await, 10);
    assert_eq!(query_i64(db, "SELECT findings FROM goal_states").await, ROWS);
    // Repeat, so that a connection that still has the temporary table is reused.
    for _ in 0..20 {
        assert_eq!(evaluate(db, "b", &[]).await.returned, 0);
    }
    execute(db, "DROP TRIGGER refuse ON findings").await;
    assert_eq!(evaluate(db, "a", &flood()).await.opened, ROWS - FIRST_BATCH);
    scratch.close().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn held_flood_is_written_in_one_transaction() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let breaker = Some(BreakerThreshold { count: Some(10_000), share: None });
    merge(db, MergeParams { breaker, ..merge_target("a", db.now().await.unwrap()) }, &flood())
        .await;
    assert_eq!(query_i64(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, ROWS);
    assert_eq!(query_i64(db, TRANSACTIONS).await, 1);
    scratch.close().await;
}

#[tokio::test]
async fn rows_keep_their_own_hints_and_evidence() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let mut rows = repository_rows(1..=1_200);
    for (id, row) in (1_u64..).zip(&mut rows) {
        row.hints.bytes = Some(ByteSize::new(id / 7 % 2));
        row.evidence.insert("copies".to_owned(), (id / 3).into());
    }
    evaluate(db, "a", &rows).await;
    let matching = r"
        SELECT count(*)
          FROM findings
         WHERE CAST(hints->>'bytes' AS BIGINT) = repository_id / 7 % 2
           AND CAST(evidence->>'copies' AS BIGINT) = repository_id / 3";
    assert_eq!(query_i64(db, matching).await, 1_200);
    scratch.close().await;
}
