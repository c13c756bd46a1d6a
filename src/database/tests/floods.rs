//! A flood of new findings on a server: the most urgent stand before the others are written.

use super::{evaluate, goal, make, merge, number, postgres, repository_rows};
use crate::database::Database;
use crate::database::findings::{BrakeAt, MergeInto};
use crate::model::brake::Bound;
use crate::model::finding::Exception;

const ROWS: i64 = 50_100;
const FIRST: i64 = 100;
const BELIEVED: &str = "SELECT CAST(reltuples AS BIGINT) FROM pg_class WHERE relname = 'findings'";
const TRANSACTIONS: &str = "SELECT count(DISTINCT CAST(xmin AS TEXT)) FROM findings";

/// The urgent ones come last.
fn flood() -> Vec<Exception> {
    let mut rows = repository_rows(1..=ROWS);
    rows.iter_mut().rev().take(10).for_each(|row| row.priority = 900);
    rows
}

/// Stands for a controller that dies, or a database that goes away, between the two.
async fn refuse_the_rest(db: &Database) {
    let text = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
                IF EXISTS (SELECT FROM findings) THEN RAISE 'not now'; END IF; RETURN NULL; END $$";
    make(db, text).await;
    make(db, "CREATE TRIGGER refuse BEFORE INSERT ON findings EXECUTE FUNCTION refuse()").await;
}

#[tokio::test]
async fn a_flood_opens_whole_in_two_steps() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    make(db, "ALTER TABLE findings SET (autovacuum_enabled = off)").await;
    assert_eq!(evaluate(db, "a", &flood()).await.opened, ROWS);
    assert_eq!(number(db, BELIEVED).await, ROWS, "plans for the first few are gone");
    assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, ROWS);
    assert_eq!(number(db, "SELECT opened FROM evaluations").await, ROWS);
    assert_eq!(number(db, TRANSACTIONS).await, 2);
    scratch.close().await;
}

#[tokio::test]
async fn where_the_second_step_fails_the_most_urgent_stand_and_the_next_evaluation_opens_the_others() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    make(db, "ALTER TABLE findings SET (autovacuum_enabled = off)").await;
    refuse_the_rest(db).await;
    let merged = evaluate(db, "a", &flood()).await;
    assert_eq!((merged.returned, merged.opened), (ROWS, FIRST));
    assert_eq!(number(db, BELIEVED).await, FIRST, "plans for an empty table are gone before the others come");
    assert_eq!(number(db, "SELECT count(*) FROM findings WHERE priority = 900").await, 10);
    assert_eq!(number(db, "SELECT findings FROM goal_states").await, ROWS);
    // Whichever connection still has that table of rows, it has its turn among these.
    for _ in 0..20 {
        assert_eq!(evaluate(db, "b", &[]).await.returned, 0);
    }
    make(db, "DROP TRIGGER refuse ON findings").await;
    assert_eq!(evaluate(db, "a", &flood()).await.opened, ROWS - FIRST);
    scratch.close().await;
}

#[tokio::test]
async fn nothing_of_a_flood_that_a_brake_holds_gets_ahead() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let brake = Some(BrakeAt { bound: Bound { count: Some(10_000), share: None }, population: Some(ROWS) });
    merge(db, MergeInto { brake, ..goal("a", db.now().await.expect("the clock")) }, &flood()).await;
    assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, ROWS);
    assert_eq!(number(db, TRANSACTIONS).await, 1);
    scratch.close().await;
}

#[tokio::test]
async fn each_row_has_its_own_documents_whether_or_not_they_repeat_those_before() {
    let Some(scratch) = postgres().await else { return };
    let db = scratch.database();
    let mut rows = repository_rows(1..=1_200);
    for (id, row) in (1..).zip(&mut rows) {
        row.hints.bytes = Some(id / 7 % 2);
        row.evidence.insert("copies".to_owned(), (id / 3).into());
    }
    evaluate(db, "a", &rows).await;
    let right = "SELECT count(*) FROM findings WHERE CAST(hints->>'bytes' AS BIGINT) = repository_id / 7 % 2 \
                    AND CAST(evidence->>'copies' AS BIGINT) = repository_id / 3";
    assert_eq!(number(db, right).await, 1_200);
    scratch.close().await;
}
