//! Tests goals that query an external database, such as a forge's, on both engines. Also checks
//! that cancelled writes leave no transaction open.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use sqlx::{Connection as _, PgConnection, SqliteConnection};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use trued_db::limits;
use trued_db::scratch::ScratchDatabase;
use trued_goals::Goal;
use trued_goals::library;
use trued_goals::session::{GoalError, GoalEvaluator, RepositoryResolver};
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;

/// Name resolver for a fleet with two repositories.
struct TwoRepositories;

impl RepositoryResolver for TwoRepositories {
    fn ids<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<BTreeMap<String, RepositoryId>, String>> {
        let known =
            [("a/one", 1), ("a/two", 2)].map(|(name, id)| (name.to_owned(), RepositoryId(id)));
        let ids = known.into_iter().filter(|(name, _)| names.contains(name)).collect();
        async { Ok(ids) }.boxed()
    }

    fn name(&self, id: RepositoryId) -> BoxFuture<'_, Result<Option<String>, String>> {
        let name = [(1, "a/one"), (2, "a/two")].into_iter().find(|(known_id, _)| *known_id == id.0);
        async move { Ok(name.map(|(_, name)| name.to_owned())) }.boxed()
    }
}

/// Creates an external forge database and a source for it on each available engine.
async fn forges() -> Vec<(GoalEvaluator, ScratchDatabase)> {
    let mut forges = vec![ScratchDatabase::sqlite().await.unwrap()];
    if let Some(server) =
        std::env::var("TRUED_TEST_POSTGRES_URL").ok().filter(|url| !url.is_empty())
    {
        forges.push(ScratchDatabase::postgres(&server).await.unwrap());
    }
    let mut sources = Vec::new();
    for forge in forges {
        let table = "CREATE TABLE projects (path TEXT, bytes BIGINT, archived BOOLEAN)";
        let rows = "INSERT INTO projects (path, bytes, archived) \
             VALUES ('a/one', 5, FALSE), ('a/two', 50, FALSE), ('b', 1, TRUE)";
        if forge.url().starts_with("sqlite:") {
            let url = forge.url().replace("sqlite:", "sqlite://");
            let mut connection = SqliteConnection::connect(&url).await.unwrap();
            for text in [table, rows, "DROP VIEW clock"] {
                sqlx::query(text).execute(&mut connection).await.unwrap();
            }
        } else {
            let mut connection = PgConnection::connect(forge.url()).await.unwrap();
            for text in [table, rows, "DROP VIEW clock CASCADE"] {
                sqlx::query(text).execute(&mut connection).await.unwrap();
            }
        }
        // These tests never query the fleet database.
        let source = GoalEvaluator::new("sqlite:/nowhere/fleet.db")
            .unwrap()
            .with_names(Arc::new(TwoRepositories));
        sources.push((source.with_database("forge", forge.url()).unwrap(), forge));
    }
    sources
}

async fn goal(source: &GoalEvaluator, header: &str, sql: &str) -> Result<Goal, GoalError> {
    let text = format!("-- goal: x\n-- summary: X.\n{header}\n--\n{sql}\n");
    library::check(Path::new("goals/x.sql"), &text, source, &BTreeMap::new())
        .await
        .map(|checked| checked.goal)
}

async fn subjects(source: &GoalEvaluator, goal: &Goal) -> Result<Vec<String>, GoalError> {
    let (rows, _) = source.collect(goal, 100).await?;
    Ok(rows.iter().map(|row| row.subject.to_string()).collect())
}

#[tokio::test]
async fn resolves_repository_names_to_ids() {
    for (source, _forge) in forges().await {
        let header = "-- subject: repository\n-- database: forge\n-- param: most = 10";
        let sql = "SELECT path AS repository_name, bytes, :now AS asked FROM projects \
             WHERE bytes > :most ORDER BY path";
        let large = goal(&source, header, sql).await.unwrap();
        assert_eq!(subjects(&source, &large).await.unwrap(), ["repository:2"]);
        assert!(source.recheck(&large, &Subject::Repository(RepositoryId(2))).await.unwrap());
        assert!(!source.recheck(&large, &Subject::Repository(RepositoryId(1))).await.unwrap());
        assert!(
            !source.recheck(&large, &Subject::Repository(RepositoryId(3))).await.unwrap(),
            "the repository no longer exists"
        );
        let all = goal(&source, header, &sql.replace("bytes > :most", "bytes < :most OR archived"))
            .await
            .unwrap();
        let error = subjects(&source, &all).await.unwrap_err();
        assert_eq!(
            error.message,
            "goals/x.sql:7:16: row 2: the fleet has no repository \"b\" (23503); exclude it, or \
             use `-- subject: key` for names that may not exist"
        );
        let keys = "-- subject: key\n-- database: forge\n-- population: SELECT count(*) AS n \
             FROM projects";
        let keys =
            goal(&source, keys, "SELECT path AS key FROM projects ORDER BY path").await.unwrap();
        assert_eq!(subjects(&source, &keys).await.unwrap(), ["key:a/one", "key:a/two", "key:b"]);
        assert_eq!(source.collect(&keys, 10).await.unwrap().1.population, Some(3));
    }
}

#[tokio::test]
async fn invalid_external_database_header_reports_location() {
    for (source, _forge) in forges().await {
        for (header, expected) in [
            (
                "-- subject: key\n-- database: fogre",
                "unknown database \"fogre\"; did you mean \"forge\"?",
            ),
            ("-- subject: key\n-- database: other", "add [databases.other] with a url"),
            ("-- subject: key\n-- database: forge\n-- population: replicas", "write a query"),
            (
                "-- subject: key\n-- database: forge\n-- scope: candidates",
                "candidates exist only in the fleet database",
            ),
        ] {
            let error =
                goal(&source, header, "SELECT path AS key FROM projects").await.unwrap_err();
            assert!(
                error.is_definition_error && error.message.starts_with("goals/x.sql:"),
                "{error}"
            );
            assert!(error.message.contains(expected), "{error}");
        }
    }
}

#[tokio::test]
async fn unreachable_database_is_not_a_goal_file_error() {
    for url in ["sqlite:/nowhere/forge.db", "postgres://nobody@127.0.0.1:1/none"] {
        let source = GoalEvaluator::new("sqlite:/nowhere/fleet.db")
            .unwrap()
            .with_database("forge", url)
            .unwrap();
        let error = goal(
            &source,
            "-- subject: key\n-- database: forge",
            "SELECT path AS key FROM projects",
        )
        .await;
        assert!(!error.unwrap_err().is_definition_error);
    }
    assert!(GoalEvaluator::new("sqlite:x").unwrap().with_database("fleet", "sqlite:y").is_err());
}

// A write can be cancelled at any point, for example by a client disconnect or lease expiry. Its
// connection must not return to the pool with an open transaction, or later writes on that
// connection would be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_write_leaves_no_open_transaction() {
    let Some(server) = std::env::var("TRUED_TEST_POSTGRES_URL").ok().filter(|url| !url.is_empty())
    else {
        return;
    };
    let scratch = ScratchDatabase::postgres(&server).await.unwrap();
    let mut observer = PgConnection::connect(scratch.url()).await.unwrap();
    let open = "SELECT count(*) FROM pg_stat_activity \
                WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
    for polls in (0..2_000).step_by(20) {
        let mut change =
            Box::pin(limits::set(scratch.database(), "any", Some(polls), "somebody", "a test"));
        for _ in 0..polls {
            if change.as_mut().now_or_never().is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(change);
        // The server would end an idle transaction after a minute.
        let started = Instant::now();
        while sqlx::query_scalar::<_, i64>(open).fetch_one(&mut observer).await.unwrap() > 0 {
            assert!(
                started.elapsed() < Duration::from_secs(40),
                "transaction still open after cancelling at poll {polls}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
