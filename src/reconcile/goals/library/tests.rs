//! Tests of what makes a goal file valid.

use std::path::Path;

use sqlx::{ConnectOptions as _, Connection as _, SqliteConnection};
use trued_model::goal::SubjectKind;
use trued_model::step::Step;

use super::*;
use crate::file::MAX_FILE_BYTES;
use crate::session::{GoalError, GoalEvaluator};
use crate::{Goal, SqlEngine};

const VALID: &str = "-- summary: One.\n-- repair: copy\n--\n\
     SELECT id AS repository_id FROM racks WHERE id > 0\n";

struct TestDir {
    dir: tempfile::TempDir,
    source: GoalEvaluator,
}

async fn env() -> TestDir {
    let dir = tempfile::tempdir().unwrap();
    let options = sqlx::sqlite::SqliteConnectOptions::new()
        .filename(dir.path().join("db"))
        .create_if_missing(true);
    let mut connection: SqliteConnection = options.connect().await.unwrap();
    sqlx::raw_sql(
        r"CREATE TABLE racks (id BIGINT, name TEXT);
          CREATE TABLE counters (name TEXT, value BIGINT)",
    )
    .execute(&mut connection)
    .await
    .unwrap();
    connection.close().await.unwrap();
    let source =
        GoalEvaluator::new(&format!("sqlite:{}", dir.path().join("db").display())).unwrap();
    TestDir { dir, source }
}

impl TestDir {
    async fn check(&self, text: &str) -> Result<CheckedGoal, GoalError> {
        let signature = |step| RepairSignature { subject: Some(SubjectKind::Repository), step };
        let repairs = [("copy", Step::Replicate), ("resize", Step::SetReplication)];
        let repairs = repairs.map(|(name, step)| (name.to_owned(), signature(step))).into();
        check(Path::new("one.sql"), text, &self.source, &repairs).await
    }
}

#[test]
fn ignores_non_goal_files() {
    for name in ["one.sql~", ".one.sql.swp", ".#one.sql", "#one.sql", "README.md", ".hidden.sql"] {
        assert!(!is_goal_file(Path::new(name)), "{name}");
    }
    assert!(is_goal_file(Path::new("one.sql")));
}

#[tokio::test]
async fn invalid_definition_is_refused_with_its_position() {
    let env = env().await;
    let edit = |from: &str, to: &str| VALID.replace(from, to);
    let directive = |line: &str| edit("--\n", &format!("-- lint: {line}\n--\n"));
    let refused = [
        (edit(" WHERE id > 0", ""), "4:1: the query has no condition: "),
        (edit("id > 0", "true"), "4:39: the condition is always true: "),
        (edit(" WHERE id > 0", "").replace("--\n", "-- breaker: none\n--\n"), "no condition"),
        (edit("id > 0", "id > 0 LIMIT 5"), "4:52: the goal ends in a LIMIT: "),
        (directive("off"), "3:1: `lint: off` is not of the form"),
        (directive("ignore large-scam nightly"), "3:1: unknown rule"),
        (directive("ignore select-star"), "3:1: `ignore select-star` gives no reason"),
        (edit("copy", "cpoy"), "2:4: unknown repair \"cpoy\"; did you mean \"copy\"?"),
        (edit("copy", "cpoy"), "; without this line, findings are only listed"),
        (edit("AS repository_id", "AS key"), "applies to a repository, so the query must return"),
        (edit("id AS", "ident AS"), "4:8: no such column"),
        ("-".repeat(MAX_FILE_BYTES + 1), "1:1: the file is longer than"),
        (String::new(), "the file is empty (42601); "),
    ];
    for (text, expected) in refused {
        let refusal = env.check(&text).await.unwrap_err();
        assert!(refusal.is_definition_error && refusal.message.contains(expected), "{refusal}");
    }
    let every_row = directive("ignore no-condition all are due").replace(" WHERE id > 0", "");
    env.check(&every_row).await.unwrap();
}

#[tokio::test]
async fn definition_is_not_blamed_for_database_outage() {
    let env = env().await;
    std::fs::remove_file(env.dir.path().join("db")).unwrap();
    assert!(!env.check(VALID).await.unwrap_err().is_definition_error);
}

#[tokio::test]
async fn set_replication_requires_desired_replicas() {
    let env = env().await;
    let text = VALID.replace("copy", "resize");
    let error = env.check(&text).await.unwrap_err().message;
    assert!(error.contains("one.sql:2:"), "{error}");
    assert!(error.contains("repair resize requires column \"desired_replicas\""), "{error}");
    env.check(&text.replace(" FROM", ", 4 AS desired_replicas FROM")).await.unwrap();
}

#[test]
fn kind_and_repair_must_agree_on_moves() {
    let check = |kind: &str, step| {
        let text = format!(
            "-- summary: X.\n-- kind: {kind}\n-- repair: r\n\
             SELECT repository_id, fileserver_id FROM placements WHERE rack = 'a';"
        );
        let goal = Goal::parse(Path::new("x.sql"), &text, SqlEngine::Sqlite).unwrap();
        let signature = RepairSignature { subject: Some(SubjectKind::Replica), step };
        check_repair(&goal, &[("r".to_owned(), signature)].into()).map_err(|error| error.message)
    };
    assert_eq!(check("placement", Step::Move), Ok(()));
    assert_eq!(check("plain", Step::Scrub), Ok(()));
    assert!(check("plain", Step::Move).unwrap_err().contains("add `-- kind: placement`"));
    assert!(check("placement", Step::Remove).unwrap_err().contains("repair r does not"));
}

#[test]
fn goal_that_notifies_cannot_have_a_batch() {
    let text = VALID.replace("-- repair:", "-- batch: 10 order by repository_id\n-- repair:");
    let goal = Goal::parse(Path::new("one.sql"), &text, SqlEngine::Sqlite).unwrap();
    let check = |step| {
        let signature = RepairSignature { subject: None, step };
        check_repair(&goal, &[("copy".to_owned(), signature)].into()).map_err(|error| error.message)
    };
    assert_eq!(check(Step::Replicate), Ok(()));
    assert!(check(Step::Notify).unwrap_err().contains("remove `-- batch:`"));
}
