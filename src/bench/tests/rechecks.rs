//! Subjects that are rechecked together get the answers that each would get alone.

use super::engines;
use crate::database::sample::Sample;
use crate::database::tests::postgres;
use crate::database::{on, on_writer, suspects};
use crate::goal::session::{Rechecks, Source};
use crate::goal::{Goal, shipped};
use crate::model::finding::Subject;
use crate::model::goal::SubjectKind;
use crate::model::id::{FileserverId, RepositoryId};
use futures::future::join_all;
use std::path::Path;
use std::sync::Arc;

const DAMAGE: [&str; 2] = [
    "UPDATE fileservers SET counts = FALSE, health = 'offline' WHERE name = 'fs-1'",
    "UPDATE replicas SET verified_at = repository_id, scrubbed_at = repository_id WHERE repository_id % 2 = 0",
];

fn about_keys(source: &Source, rest: &str) -> Arc<Goal> {
    let text = format!("-- goal: x\n-- summary: X.\n-- subject: key\n{rest}\n");
    Arc::new(Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap())
}

fn key(text: &str) -> Subject {
    Subject::Key(text.to_owned())
}

/// The answers of common questions. On a machine that is very busy one may take longer than it may.
async fn together(rechecks: &Rechecks, goal: &Arc<Goal>, subjects: &[Subject]) -> Vec<bool> {
    for _ in 0..60 {
        let answers = join_all(subjects.iter().map(|one| rechecks.together(goal, one))).await;
        if let Some(all) = answers.into_iter().collect() {
            return all;
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    panic!("{} cannot be asked about several subjects at once", goal.name);
}

#[tokio::test]
async fn each_shipped_goal_says_of_many_subjects_at_once_what_its_evaluation_says() {
    for scratch in engines().await {
        let (db, source) = (scratch.database(), Source::new(scratch.url()).unwrap());
        let fleet = Sample { repositories: 12, fileservers: 6, racks: 6, wanted: 3, stale: 200_000, seed: 1 };
        fleet.make(db, |_| {}).await.unwrap();
        for text in DAMAGE {
            on_writer!(db, p => sqlx::query(text).execute(p).await.map(drop)).unwrap();
        }
        suspects::refresh(db).await.unwrap();
        let (rechecks, mut unmet) = (Rechecks::new(source.clone()), 0);
        for goal in
            shipped::shipped(source.engine()).unwrap().into_iter().filter(|goal| goal.repair.is_some())
        {
            let ids = (1..=12).map(RepositoryId);
            let subjects: Vec<_> = match goal.subject {
                SubjectKind::Repository => ids.map(Subject::Repository).collect(),
                _ => ids.flat_map(|id| [2, 3].map(|on| Subject::Replica(id, FileserverId(on)))).collect(),
            };
            let (goal, (rows, _)) = (Arc::new(goal.clone()), source.collect(&goal, 1_000).await.unwrap());
            let returned: Vec<_> =
                subjects.iter().map(|one| rows.iter().any(|row| row.subject == *one)).collect();
            assert_eq!(together(&rechecks, &goal, &subjects).await, returned, "{}", goal.name);
            unmet += usize::from(returned.contains(&true) && returned.contains(&false));
        }
        assert!(unmet >= 4, "only {unmet} goals told some subjects from others");
    }
}

#[tokio::test]
async fn an_answer_is_of_the_present_rows_and_of_the_version_that_is_asked() {
    for scratch in engines().await {
        let source = Source::new(scratch.url()).unwrap();
        let (rechecks, keys) = (Rechecks::new(source.clone()), ["a", " $1 ", "c"].map(key));
        let goal = about_keys(&source, "SELECT name AS key FROM racks");
        assert_eq!(together(&rechecks, &goal, &keys).await, [false; 3]);
        let add = "INSERT INTO racks (name) VALUES ('c')";
        on_writer!(scratch.database(), p => sqlx::query(add).execute(p).await.map(drop)).unwrap();
        assert_eq!(together(&rechecks, &goal, &keys).await, [false, false, true]);
        let edit =
            about_keys(&source, "-- recheck: SELECT 1 WHERE :key = ' $1 ' OR :key = 'a'\nSELECT 'a' AS key");
        assert_eq!(together(&rechecks, &edit, &keys).await, [true, true, false]);
    }
}

#[tokio::test]
async fn a_subject_whose_recheck_fails_spoils_nothing_for_those_beside_it() {
    let Some(scratch) = postgres().await else { return };
    let source = Source::new(scratch.url()).unwrap();
    let goal = about_keys(&source, "-- recheck: SELECT 1 WHERE CAST(:key AS INTEGER) > 1\nSELECT '2' AS key");
    let (rechecks, keys) = (Rechecks::new(source), ["1", "no number", "2"].map(key));
    let answers = join_all(keys.iter().map(|one| rechecks.holds(&goal, one))).await;
    assert_eq!((&answers[0], &answers[2]), (&Ok(false), &Ok(true)));
    assert!(answers[1].as_ref().is_err_and(|problem| problem.message.contains("22P02")), "{answers:?}");
}

#[tokio::test]
async fn a_hundred_rechecks_have_one_session_and_are_answered_after_it_was_ended() {
    let Some(scratch) = postgres().await else { return };
    let source = Source::new(scratch.url()).unwrap();
    let (goal, rechecks) = (about_keys(&source, "SELECT 'a' AS key"), Rechecks::new(source));
    let end = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity \
                WHERE datname = current_database() AND application_name = 'trued goal' AND query LIKE '%ROLLBACK'";
    let mut ended: i64 = 0;
    // Where this test stood still for seconds, the session was closed for being idle.
    for _ in 0..5 {
        assert_eq!(together(&rechecks, &goal, &vec![key("a"); 100]).await, [true; 100]);
        ended = on!(scratch.database(), p => sqlx::query_scalar(end).fetch_one(p).await).unwrap();
        if ended > 0 {
            break;
        }
    }
    assert_eq!(ended, 1);
    assert_eq!(rechecks.holds(&goal, &key("a")).await, Ok(true));
}
