//! The suspects, and the audit that they miss nothing.

use super::{evaluate, fileservers, make, number, on_each_engine, repository, repository_rows};
use crate::database::suspects::{Refreshed, audit, populations, refresh};
use crate::database::transaction::{Tx, within};
use crate::database::{Database, Engine, Pools, timeouts};
use crate::model::finding::Subject;
use crate::model::id::RepositoryId;

/// So many repositories whose copies are all well.
async fn all_well(db: &Database, many: u32) -> Vec<i64> {
    let on = fileservers(db, 3).await;
    let mut ids = Vec::new();
    for number in 1..=many {
        ids.push(repository(db, &format!("r{number}"), 3, &on).await.id.0);
    }
    ids
}

async fn suspect(db: &Database) -> i64 {
    number(db, "SELECT count(*) FROM suspect").await
}

async fn rotate(db: &Database, size: i64) -> audit::Slice {
    audit::rotate(db, size, 0).await.expect("rotated").expect("it was time")
}

async fn recount(db: &Database) -> i64 {
    populations::mend(db, &populations::count(db).await.expect("counted")).await.expect("mended")
}

on_each_engine! {
    async fn slices_go_round_and_each_id_is_in_one(db) {
        let ids = all_well(db, 5).await;
        assert_eq!(refresh(db).await.expect("refreshed"), Refreshed::default(), "no slice before the first");
        for (first, size) in [(0, 2), (2, 2), (4, 1), (0, 2)] {
            rotate(db, 2).await;
            refresh(db).await.expect("refreshed");
            assert_eq!(suspect(db).await, size);
            assert_eq!(number(db, "SELECT min(repository_id) FROM suspect").await, ids[first]);
        }
        let stands = audit::rotate(db, 2, 3_600_000).await.expect("rotated");
        assert_eq!(stands, None, "a slice stands for its period");
        make(db, "UPDATE counters SET value = value + 7200000 WHERE name = 'audit_at'").await;
        let moved = audit::rotate(db, 2, 3_600_000).await.expect("rotated");
        assert!(moved.is_some(), "and no longer where the clock went back");
    }

    async fn a_fleet_smaller_than_a_slice_is_all_suspect_and_nothing_is_written_for_it(db) {
        all_well(db, 3).await;
        rotate(db, 100).await;
        assert_eq!(refresh(db).await.expect("refreshed"), Refreshed { added: 3, removed: 0 });
        rotate(db, 100).await;
        assert_eq!(refresh(db).await.expect("refreshed"), Refreshed::default());
    }

    async fn counts_that_are_wrong_are_mended_and_counted(db) {
        let ids = all_well(db, 4).await;
        // As a bulk load leaves them that went past the triggers.
        make(db, "UPDATE repositories SET replica_count = 3, rack_count = 1, wanted = 2 WHERE name = 'r2'").await;
        make(db, "UPDATE repositories SET replica_count = 9 WHERE name = 'r3'").await;
        make(db, "UPDATE counters SET value = value + 7 WHERE name IN ('replicas', 'repositories', 'replicas@1')").await;
        let first = rotate(db, 2).await;
        assert_eq!((first.after, first.until, first.mended), (0, ids[1], 1));
        assert_eq!(recount(db).await, 3);
        let held = crate::database::fileservers::replica_counts(db).await.expect("counts");
        assert_eq!(held.iter().map(|(_, replicas)| *replicas).collect::<Vec<_>>(), [4, 4, 4]);
        assert_eq!(number(db, "SELECT value FROM counters WHERE name = 'replicas'").await, 12);
        assert_eq!(number(db, "SELECT value FROM counters WHERE name = 'repositories'").await, 4);
        assert_eq!(number(db, "SELECT replica_count FROM repositories WHERE name = 'r3'").await, 9, "later");
        assert_eq!(rotate(db, 2).await.mended, 1);
        assert_eq!(number(db, "SELECT count(*) FROM repositories WHERE replica_count = 3 AND rack_count = 3").await, 4);
        assert_eq!(audit::drift(db).await.expect("drift"), 5);
        rotate(db, 2).await;
        assert_eq!((rotate(db, 2).await.mended, recount(db).await), (0, 0));
        assert_eq!(audit::drift(db).await.expect("drift"), 5, "what is right is not counted again");
    }

    async fn of_two_who_counted_at_once_one_mends(db) {
        all_well(db, 2).await;
        make(db, "UPDATE counters SET value = value + 7 WHERE name IN ('replicas', 'repositories')").await;
        let late = populations::count(db).await.expect("counted");
        assert_eq!(recount(db).await, 2);
        assert_eq!(populations::mend(db, &late).await.expect("asked"), 0, "both would take the difference away");
        assert_eq!(number(db, "SELECT value FROM counters WHERE name = 'replicas'").await, 6);
    }

    async fn counting_all_waits_for_nobody_who_changes_placements(db) {
        all_well(db, 2).await;
        if db.engine() == Engine::Sqlite {
            return; // whoever writes there has the whole file
        }
        let mut placing = Tx::begin(db).await.expect("a transaction");
        within!(&mut placing, c => sqlx::query(
            "UPDATE counters SET value = value + 1 WHERE name IN ('fileservers', 'replicas', 'repositories')",
        )
        .execute(c).await.map(drop))
        .expect("counted, and not yet committed");
        assert_eq!(recount(db).await, 0);
        placing.commit().await.expect("committed");
        assert_eq!(recount(db).await, 3, "now they are wrong");
    }

    async fn a_lost_copy_behind_a_wrong_count_is_a_suspect_once_the_audit_came_by(db) {
        let ids = all_well(db, 3).await;
        make(db, "DELETE FROM replicas WHERE fileserver_id = 1 AND repository_id = (SELECT max(id) FROM repositories)").await;
        make(db, "UPDATE repositories SET replica_count = 3, rack_count = 3").await;
        refresh(db).await.expect("refreshed");
        assert_eq!(suspect(db).await, 0, "the view is blind to it");
        while rotate(db, 1).await.mended == 0 {}
        rotate(db, 1).await;
        refresh(db).await.expect("refreshed");
        let of_view = "SELECT repository_id FROM suspects";
        assert_eq!(number(db, of_view).await, ids[2], "and it stays one when the slice has moved on");
    }

    async fn a_finding_that_the_view_would_not_give_is_drift_until_it_is_closed(db) {
        let ids = all_well(db, 4).await;
        rotate(db, 2).await;
        refresh(db).await.expect("refreshed");
        // A goal whose exceptions are not among the suspects: its scope is wrong.
        let merged = evaluate(db, "a", &repository_rows([ids[1]])).await;
        let slice = audit::slice(db).await.expect("a slice");
        let missed = audit::missed(db, "a", merged.evaluation, slice, false, 10).await.expect("missed");
        assert_eq!(missed, [Subject::Repository(RepositoryId(ids[1]))]);
        audit::record(db, &[ids[1]]).await.expect("recorded");
        assert_eq!(audit::drift(db).await.expect("drift"), 1);
        rotate(db, 2).await;
        refresh(db).await.expect("refreshed");
        assert_eq!((suspect(db).await, number(db, "SELECT min(repository_id) FROM suspect").await), (3, ids[1]));
        let merged = evaluate(db, "a", &repository_rows([ids[1]])).await;
        assert_eq!((merged.opened, merged.closed), (0, 0), "it does not flap with the slices");
        evaluate(db, "a", &[]).await;
        refresh(db).await.expect("refreshed");
        assert_eq!(suspect(db).await, 2);
    }

    async fn a_suspect_is_slight_while_one_replica_is_amiss_and_the_audit_is_elsewhere(db) {
        let ids = all_well(db, 2).await;
        let slight = async || {
            refresh(db).await.expect("refreshed");
            number(db, "SELECT count(*) FROM suspect WHERE slight").await
        };
        make(db, "UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
        assert_eq!(slight().await, 2);
        make(db, "UPDATE fileservers SET counts = FALSE WHERE id = 2").await;
        assert_eq!(slight().await, 0, "two are amiss");
        make(db, "UPDATE fileservers SET counts = TRUE WHERE id = 2").await;
        assert_eq!(slight().await, 2);
        assert_eq!(refresh(db).await.expect("refreshed"), Refreshed::default());
        let slice = rotate(db, 1).await;
        assert_eq!(slight().await, 1, "every goal looks at the slice");
        let evaluation = evaluate(db, "a", &repository_rows([ids[0]])).await.evaluation;
        let missed = async |skips| audit::missed(db, "a", evaluation, slice, skips, 10).await.expect("missed").len();
        assert_eq!((missed(false).await, missed(true).await), (0, 1), "drift of a goal that leaves it out");
        audit::record(db, &[ids[0]]).await.expect("recorded");
        make(db, "UPDATE fileservers SET health = 'online'").await;
        rotate(db, 1).await;
        assert_eq!((slight().await, suspect(db).await), (0, 2), "well again, and in the slice");
        make(db, "UPDATE fileservers SET health = 'offline' WHERE id = 1").await;
        assert_eq!(slight().await, 0, "nor is drift slight");
    }

    async fn a_runaway_statement_times_out_and_the_default_timeout_returns(db) {
        let endless = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
        let mut tx = timeouts::begin(db, std::time::Duration::from_millis(100)).await.expect("begun");
        let error = within!(&mut tx, c => sqlx::query(endless).execute(c).await.map(drop)).unwrap_err().to_string();
        assert!(error.contains("statement timeout") || error.contains("interrupted"), "{error}");
        drop(tx);
        make(db, "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) SELECT count(*) FROM n").await;
        if db.engine() == Engine::Postgres {
            let setting = "SELECT CAST(setting AS BIGINT) FROM pg_settings WHERE name = 'statement_timeout'";
            assert_eq!(number(db, setting).await, 120_000);
        }
    }

    // A quadratic plan exceeds the statement timeout at this size.
    async fn the_drift_check_completes_when_statistics_predate_a_flood_of_findings(db) {
        let evaluation = evaluate(db, "a", &[]).await.evaluation;
        make(db, "ANALYZE").await;
        make(db, "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) \
            INSERT INTO repositories (id, name, object_format, wanted, seats, version, created_at) \
            SELECT i, 'r' || i, 'sha1', 3, 3, 1, 1 FROM n").await;
        make(db, "INSERT INTO findings (goal, subject, repository_id, lane, priority, hints, evidence, opened_at, \
                opened_evaluation, state, next_at) \
            SELECT 'a', 'repository:' || id, id, 0, 1, '{}', '{}', 1, (SELECT max(id) FROM evaluations), 'waiting', 1 \
              FROM repositories").await;
        make(db, "UPDATE repositories SET replica_count = 3, rack_count = 3 WHERE id = 7").await;
        let slice = audit::Slice { after: 0, until: i64::MAX, mended: 0 };
        let missed = audit::missed(db, "a", evaluation, slice, false, 100).await.expect("completed");
        assert_eq!(missed, [Subject::Repository(RepositoryId(7))]);
    }

    async fn what_the_view_gives_is_not_drift(db) {
        let ids = all_well(db, 2).await;
        make(db, "UPDATE repositories SET wanted = 4 WHERE name = 'r1'").await;
        rotate(db, 5).await;
        refresh(db).await.expect("refreshed");
        let merged = evaluate(db, "a", &repository_rows([ids[0]])).await;
        let slice = audit::slice(db).await.expect("a slice");
        assert!(audit::missed(db, "a", merged.evaluation, slice, false, 10).await.expect("missed").is_empty());
    }
}

/// Where all is well, the set costs nothing, however many copies there are.
#[tokio::test]
async fn the_view_looks_copies_up_by_their_fileserver_and_never_reads_all_on_sqlite() {
    let scratch = crate::database::scratch::Scratch::sqlite().await.expect("a scratch database");
    let Pools::Sqlite(pools) = scratch.database().pools() else { panic!("another engine") };
    let plan: Vec<(i64, i64, i64, String)> =
        sqlx::query_as("EXPLAIN QUERY PLAN SELECT repository_id FROM suspects")
            .fetch_all(&pools.read)
            .await
            .expect("a plan");
    let steps: Vec<_> = plan.iter().map(|row| &row.3).filter(|step| step.contains("by_fileserver")).collect();
    assert!(steps.len() == 1 && steps[0].starts_with("SEARCH"), "{plan:#?}");
    scratch.close().await;
}
