//! Brakes in the merge, their release, and findings that must last before they start.

use super::statements::{Statement, statements};
use super::{
    about, fileservers, goal, make, merge, next_moment, number, on_each_engine, repository, repository_rows,
};
use crate::database::findings::{self, BrakeAt, MergeInto};
use crate::database::scratch::Scratch;
use crate::database::{brakes, goals};
use crate::model::Millis;
use crate::model::brake::{Bound, CLEAR_AFTER};
use crate::model::finding::{Exception, Subject};
use crate::model::goal::SubjectKind;
use crate::model::id::{FileserverId, RepositoryId};
use sqlx::{Connection as _, Executor as _, Row as _, SqliteConnection};

fn braked(began_at: Millis) -> MergeInto {
    let bound = Bound { count: Some(10), share: Some(0.2) };
    MergeInto { brake: Some(BrakeAt { bound, population: Some(20) }), ..goal("a", began_at) }
}

/// The copies of twelve repositories on each of these.
fn copies_on(fileservers: &[FileserverId]) -> Vec<Exception> {
    let copies =
        fileservers.iter().flat_map(|one| (1..=12).map(move |id| Subject::Replica(RepositoryId(id), *one)));
    copies.map(|copy| about(copy, 100)).collect()
}

on_each_engine! {
    async fn a_flood_is_held_from_its_first_moment_and_released_by_approval(db) {
        merge(db, braked(next_moment(db).await), &repository_rows(1..=11)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held' AND held_by = 'goal:a'").await, 11);
        assert_eq!(brakes::held(db).await.expect("held"), [("goal:a".to_owned(), 11)]);
        // Who grows is held, too, and nothing comes out by itself.
        merge(db, braked(next_moment(db).await), &repository_rows(1..=12)).await;
        findings::promote_due(db, 100).await.expect("promoted");
        assert!(findings::ready_lanes(db).await.expect("lanes").is_empty());
        let names = ["goal:a".to_owned(), "removals:a".to_owned()];
        assert_eq!(brakes::approve(db, &names, "local", "a real flood").await.expect("approved"), ["goal:a"]);
        assert!(brakes::approve(db, &names, "local", "again").await.expect("approved").is_empty());
        let audited = "SELECT count(*) FROM audit WHERE what = 'brake.approve' AND reason = 'a real flood'";
        assert_eq!(number(db, audited).await, 1);
        assert_eq!(brakes::release(db, 5).await.expect("released"), 5, "in batches");
        brakes::release(db, 100).await.expect("released");
        assert_eq!(findings::promote_due(db, 100).await.expect("promoted"), 12);
        // It stays released while the flood lasts.
        merge(db, braked(next_moment(db).await), &repository_rows(1..=13)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, 13);
    }

    async fn the_audit_has_once_that_a_brake_began_to_hold_and_once_that_it_let_go(db) {
        for found in [11, 12, 1, 1, 1, 1, 1] {
            merge(db, braked(next_moment(db).await), &repository_rows(1..=found)).await;
        }
        let held = "SELECT count(*) FROM audit WHERE what = 'brake.hold' AND subject = 'goal:a' AND reason LIKE '11 %'";
        assert_eq!(number(db, held).await, 1);
        assert_eq!(number(db, "SELECT count(*) FROM audit WHERE what = 'brake.clear'").await, 1);
        assert_eq!(number(db, "SELECT count(*) FROM audit").await, 2);
        merge(db, braked(next_moment(db).await), &repository_rows(1..=11)).await;
        crate::database::goals::declare(db, &[]).await.expect("the goal goes");
        assert_eq!(number(db, "SELECT count(*) FROM audit WHERE what = 'brake.clear'").await, 2);
    }

    async fn what_was_approved_of_a_goals_text_does_not_hold_for_an_edit_of_it(db) {
        merge(db, braked(next_moment(db).await), &repository_rows(1..=11)).await;
        brakes::approve(db, &["goal:a".to_owned()], "local", "a real flood").await.expect("approved");
        brakes::release(db, 100).await.expect("released");
        let edit = |at| MergeInto { digest: "an edit".to_owned(), ..braked(at) };
        merge(db, edit(next_moment(db).await), &repository_rows(1..=30)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held' AND held_by = 'goal:a'").await, 30);
        brakes::approve(db, &["goal:a".to_owned()], "local", "it is meant").await.expect("approved");
        brakes::release(db, 100).await.expect("released");
        merge(db, edit(next_moment(db).await), &repository_rows(1..=30)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, 0);
    }

    async fn what_was_approved_does_not_hold_for_other_values_of_the_same_text(db) {
        let declared = goals::Declared {
            goal: "a".to_owned(),
            digest: Some("d".to_owned()),
            text: None,
            file_error: None,
            gave_way: None,
        };
        goals::declare(db, &[declared]).await.expect("declared");
        merge(db, braked(next_moment(db).await), &repository_rows(1..=11)).await;
        brakes::approve(db, &["goal:a".to_owned()], "local", "a real flood").await.expect("approved");
        let other = |at| MergeInto { digest: "d+values".to_owned(), ..braked(at) };
        merge(db, other(next_moment(db).await), &repository_rows(1..=30)).await;
        assert!(brakes::all(db).await.expect("brakes").iter().all(|brake| brake.holds));
        let state = goals::states(db).await.expect("states").remove(0);
        assert_eq!(state.ended.as_deref(), Some("d"), "the text came to its end, whatever the values");
    }

    async fn a_brake_lets_go_after_several_evaluations_without_its_cause(db) {
        merge(db, braked(next_moment(db).await), &repository_rows(1..=11)).await;
        for _ in 1..CLEAR_AFTER {
            merge(db, braked(next_moment(db).await), &repository_rows(1..=10)).await;
            brakes::release(db, 100).await.expect("released");
            assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, 10);
        }
        merge(db, braked(next_moment(db).await), &repository_rows(1..=10)).await;
        assert_eq!(brakes::release(db, 100).await.expect("released"), 10);
        brakes::release(db, 100).await.expect("forgotten");
        assert!(brakes::all(db).await.expect("brakes").is_empty());
    }

    async fn explained_findings_and_last_copies_are_not_counted(db) {
        let ids = fileservers(db, 3).await;
        for name in 1..=12 {
            repository(db, &format!("r{name}"), 3, &ids).await;
        }
        make(db, "UPDATE fileservers SET counts = FALSE, health = 'offline' WHERE name = 'fs2'").await;
        merge(db, braked(next_moment(db).await), &repository_rows(1..=12)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, 0);
        // The same is doubtful while too many fileservers are away at once.
        make(db, "INSERT INTO brakes (name, since, reason) VALUES ('offline', 1, 'x')").await;
        merge(db, braked(next_moment(db).await), &repository_rows(1..=12)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, 12);
        let last = MergeInto { goal: "last".to_owned(), last_copies: true, ..braked(next_moment(db).await) };
        merge(db, last, &repository_rows(1..=12)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE goal = 'last' AND state = 'ready'").await, 12);
    }

    async fn one_death_of_four_is_no_flood_below_an_empty_root_nor_while_that_is_refilled(db) {
        let ids = fileservers(db, 4).await;
        for name in 1..=12 {
            repository(db, &format!("r{name}"), 3, &ids[..3]).await;
        }
        let held = "SELECT count(*) FROM findings WHERE state = 'held'";
        make(db, "UPDATE fileservers SET counts = FALSE, empty_since = 1 WHERE name = 'fs2'").await;
        merge(db, braked(next_moment(db).await), &repository_rows(1..=12)).await;
        assert_eq!(number(db, held).await, 0, "its copies are made elsewhere");
        // Its root is accepted, and every copy made anew.
        make(db, "UPDATE fileservers SET counts = TRUE, empty_since = NULL WHERE name = 'fs2'").await;
        make(db, "UPDATE replicas SET in_sync = FALSE WHERE fileserver_id = (SELECT id FROM fileservers WHERE name = 'fs2')").await;
        let replicas = |at| MergeInto { goal: "b".to_owned(), subject: SubjectKind::Replica, ..braked(at) };
        merge(db, replicas(next_moment(db).await), &copies_on(&ids[1..2])).await;
        merge(db, braked(next_moment(db).await), &repository_rows(1..=12)).await;
        assert_eq!(number(db, held).await, 0, "nor is it held where that takes long");
        merge(db, replicas(next_moment(db).await), &copies_on(&ids[1..3])).await;
        assert_eq!(number(db, held).await, 24, "nothing explains the others");
    }

    async fn many_unexplained_removals_are_held_whatever_the_goals_own_brake(db) {
        let removing = |at| MergeInto { removes: true, ..goal("a", at) };
        merge(db, removing(next_moment(db).await), &repository_rows(1..=50)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'held'").await, 0);
        merge(db, removing(next_moment(db).await), &repository_rows(1..=51)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE held_by = 'removals:a'").await, 51);
    }

    async fn a_subject_must_be_returned_as_often_in_a_row_as_its_goal_asks(db) {
        let lasting = |at| MergeInto { in_a_row: 3, ..goal("a", at) };
        for _ in 1..=2 {
            merge(db, lasting(next_moment(db).await), &repository_rows(1..=2)).await;
            findings::promote_due(db, 100).await.expect("promoted");
            assert!(findings::ready_lanes(db).await.expect("lanes").is_empty());
        }
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE deferral IS NOT NULL AND ripe_at = 3").await, 2);
        // One goes away and comes again: it begins anew.
        merge(db, lasting(next_moment(db).await), &repository_rows(1..=1)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, 1);
        merge(db, lasting(next_moment(db).await), &repository_rows(1..=2)).await;
        assert_eq!(number(db, "SELECT count(*) FROM findings WHERE state = 'ready'").await, 1);
        assert_eq!(number(db, "SELECT ripe_at FROM findings WHERE repository_id = 2").await, 6);
    }
}

/// A flood has 500,000 rows, and a fleet 300 fileservers: one search for each of both is minutes under the write lock.
#[tokio::test]
#[allow(clippy::disallowed_types, reason = "texts of this room, read from its sources")]
async fn the_copies_of_a_flood_are_looked_up_by_repository_and_not_for_each_fileserver_on_sqlite() {
    let scratch = Scratch::sqlite().await.expect("a scratch database");
    let path = scratch.url().replace("sqlite:", "sqlite://");
    let mut connection = SqliteConnection::connect(&path).await.expect("a connection");
    for Statement { label, text } in statements() {
        // How often one fileserver is asked for; the second statement has one that is given.
        let given = match label.as_str() {
            "findings::collect, sqlite" => {
                connection.execute(sqlx::AssertSqlSafe(text)).await.expect("a table");
                continue;
            }
            "findings::refilled" => 0,
            "findings::unexplained, sqlite" => 1,
            _ => continue,
        };
        let asked = sqlx::query(sqlx::AssertSqlSafe(format!("EXPLAIN QUERY PLAN {text}")));
        let rows = asked.fetch_all(&mut connection).await.expect("a plan");
        let steps: Vec<String> = rows.iter().map(|row| row.get(3)).collect();
        let by_fileserver = steps.iter().filter(|step| step.contains("fileserver_id=?")).count();
        assert_eq!(by_fileserver, given, "{label}: {steps:#?}");
    }
    drop(connection);
    scratch.close().await;
}
