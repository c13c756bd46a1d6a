//! Tests that the subject which is derived from a query's text is the one that the engines return.

use std::path::Path;

use trued_db::testing::scratch_databases;
use trued_goals::library;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine};
use trued_model::goal::SubjectKind::{self, Fileserver, Key, Owner, Replica, Repository};
use trued_model::published;

const QUERIES: &[(&str, Option<SubjectKind>)] = &[
    ("SELECT DISTINCT r.repository_id FROM replicas r", Some(Repository)),
    ("SELECT 1 AS REPOSITORY_ID, 'a' AS Reason", Some(Repository)),
    ("SELECT 1 \"repository_id\", abs(2) fileserver_id", Some(Replica)),
    ("SELECT 1 IS DISTINCT FROM 2 AS differs, 3 AS fileserver_id", Some(Fileserver)),
    ("SELECT repository_id, 1 + r.fileserver_id FROM replicas r", Some(Repository)),
    ("SELECT repository_id, fileserver_id AS disk FROM replicas", Some(Repository)),
    ("SELECT repository_id, min(fileserver_id) FROM replicas GROUP BY 1", Some(Repository)),
    ("SELECT 1 AS repository_id UNION SELECT 2 AS fileserver_id", Some(Repository)),
    ("SELECT m.* FROM replicas r JOIN mirrors AS m USING (repository_id)", Some(Repository)),
    ("SELECT * FROM clock, fileserver_labels", Some(Fileserver)),
    ("WITH replicas (key) AS (SELECT 'a' AS owner) SELECT * FROM replicas", Some(Key)),
    ("SELECT 'a' AS owner, 5 AS bytes", Some(Owner)),
    ("SELECT owner, name FROM repositories", None),
    ("SELECT count(*) FROM replicas", None),
    ("SELECT 'repository_id' AS a UNION ALL SELECT 'repository_id'", None),
];

/// Ways to write a query that do not change its columns.
const WRAPPERS: [&str; 4] = [
    "-- Note: a report.\n{}",
    "SELECT * FROM ({}) AS q",
    "SELECT q.* FROM replicas, ({}) q",
    "WITH a AS ({}), b AS MATERIALIZED (SELECT a.* FROM a) SELECT DISTINCT * FROM b",
];

async fn check(evaluator: &GoalEvaluator, text: &str) -> Result<Goal, String> {
    let repairs = trued_planner::library::shipped().unwrap().subjects();
    let checked =
        library::check(Path::new("x.sql"), &format!("{text}\n"), evaluator, &repairs).await;
    checked.map(|checked| checked.goal).map_err(|error| format!("{text}: {error}"))
}

#[tokio::test]
#[ignore = "slow"]
async fn any_query_is_a_report_about_the_subject_that_it_returns() {
    for tables in scratch_databases().await {
        let evaluator = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        for (query, subject) in QUERIES {
            for text in WRAPPERS.map(|wrapper| wrapper.replace("{}", query)) {
                let goal = check(&evaluator, &text).await.unwrap();
                assert_eq!(goal.names_subject.then_some(goal.subject), *subject, "{text}");
                let (rows, _) = evaluator.collect(&goal, 10).await.unwrap();
                assert!(rows.windows(2).all(|pair| pair[0].subject != pair[1].subject), "{text}");
                for row in rows {
                    assert!(evaluator.recheck(&goal, &row.subject).await.unwrap(), "{text}");
                }
            }
        }

        let mut errors = Vec::new();
        for name in published::names() {
            let text = format!("SELECT * FROM {name};");
            let goal = Goal::parse(Path::new("x.sql"), &text, evaluator.engine()).unwrap();
            errors.extend(evaluator.check(&goal).await.err().map(|error| (name, error)));
        }
        assert!(errors.is_empty(), "{errors:#?}");
        tables.close().await;
    }
}

#[tokio::test]
async fn ambiguous_subject_is_refused() {
    for tables in scratch_databases().await {
        let evaluator = GoalEvaluator::new(tables.url()).unwrap();
        let mut cases = vec![
            ("remove-repository", "*", "must return repository_id without fileserver_id"),
            ("remove-repository", "repository_id, (fileserver_id)", "does not show which subject"),
            ("remove-repository", "repository_id, 1 AS fileservr_id", "mean \"fileserver_id\""),
            ("remove-repository", "1 AS id", "`id AS repository_id`"),
            ("notify", "'a' AS name", "`name AS key`"),
        ];
        if evaluator.engine() == SqlEngine::Postgres {
            cases.push(("notify", "repository_id, fileserver_id::int", "does not show which"));
        }
        for (repair, columns, expected) in cases {
            let text = format!("-- repair: {repair}\nSELECT {columns} FROM replicas WHERE in_sync");
            let error = check(&evaluator, &text).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        tables.close().await;
    }
}
