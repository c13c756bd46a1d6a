//! Tests goals on an unreachable database, and that cancelled writes leave no transaction open.

use futures::FutureExt as _;
use sqlx::{Connection as _, PgConnection};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use trued_db::policy::exceptions;
use trued_db::scratch::ScratchDatabase;
use trued_goals::library;
use trued_goals::session::GoalEvaluator;

#[tokio::test]
async fn unreachable_database_is_not_a_goal_file_error() {
    let text = "-- summary: X.\n--\n\
                SELECT name AS key FROM repositories WHERE bytes > 0\n";
    for url in ["sqlite:/nowhere/fleet.db", "postgres://nobody@127.0.0.1:1/none"] {
        let source = GoalEvaluator::new(url).unwrap();
        let checked =
            library::check(Path::new("goals/x.sql"), text, &source, &BTreeMap::new()).await;
        assert!(checked.is_err_and(|error| !error.is_definition_error), "{url}");
    }
}

// A write can be cancelled at any point, for example by a client disconnect or lease expiry. Its
// connection must not return to the pool with an open transaction, or later writes on that
// connection would be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_write_leaves_no_open_transaction() {
    let Some(server) = trued_db::testing::postgres_server() else {
        return;
    };
    let scratch = ScratchDatabase::postgres(&server).await.unwrap();
    let mut observer = PgConnection::connect(scratch.url()).await.unwrap();
    let open = r"
        SELECT count(*)
          FROM pg_stat_activity
         WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
    let effect = trued_model::exception::Effect::Pause { goal: "any".to_owned() };
    for polls in (0..2_000).step_by(20) {
        let mut change =
            Box::pin(exceptions::put(scratch.database(), &effect, "somebody", "a test", None));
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
