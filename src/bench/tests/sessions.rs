//! Evaluations on PostgreSQL use one session after each other, and meet nothing of the one before.

use crate::database::on;
use crate::database::tests::postgres;
use crate::goal::session::Source;
use crate::goal::{Engine, Goal};
use std::path::Path;

/// What a goal with this one value returns, as if its text had got past the check of functions.
async fn ask(source: &Source, value: &str) -> String {
    let text = "-- goal: x\n-- summary: X.\n-- subject: key\n--\nSELECT 'a' AS key;\n";
    let mut goal = Goal::parse(Path::new("x.sql"), text, Engine::Postgres).unwrap();
    goal.query.text = format!("SELECT CAST({value} AS TEXT) AS key");
    source.collect(&goal, 1).await.unwrap().0[0].subject.to_string()
}

#[tokio::test]
async fn a_session_is_used_again_without_what_a_goal_left_in_it_and_replaced_when_it_is_gone() {
    let Some(scratch) = postgres().await else { return };
    let source = Source::new(scratch.url()).unwrap().reusing();
    let (process, memory) = (ask(&source, "pg_backend_pid()").await, "current_setting('work_mem')");
    let before = ask(&source, memory).await;
    ask(&source, "set_config('work_mem', '77MB', FALSE) || CAST(pg_try_advisory_lock(7) AS TEXT)").await;
    assert_eq!(ask(&source, memory).await, before);
    let locks = "(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())";
    assert_eq!(ask(&source, locks).await, ask(&source, "0").await);
    assert_eq!(ask(&source, "pg_backend_pid()").await, process);

    let end = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity \
               WHERE datname = current_database() AND application_name = 'trued goal' AND state = 'idle'";
    assert_eq!(
        on!(scratch.database(), p => sqlx::query_scalar::<_, i64>(end).fetch_one(p).await).unwrap(),
        1
    );
    assert_ne!(ask(&source, "pg_backend_pid()").await, process);
    scratch.close().await;
}
