//! Tests the lints that read query plans, on both engines.

use std::path::Path;
use trued_db::testing::scratch_databases;
use trued_goals::lint::lint;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine, library};

#[tokio::test]
async fn plan_reports_full_scans_of_large_tables() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let goal = |sql: &str| {
            let text = format!("-- summary: X.\n-- param: n = 4\n--\n{sql}\n");
            Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap()
        };
        let scans = async |sql: &str| {
            let plan = source.plan(&goal(sql)).await.unwrap();
            assert!(!plan.lines.is_empty());
            assert_eq!(plan.cost.is_some(), source.engine() == SqlEngine::Postgres);
            plan.scans.into_iter().map(|scan| scan.table).collect::<Vec<_>>()
        };
        let full_scan =
            "SELECT id AS repository_id FROM repositories WHERE replication_factor < :n";
        assert_eq!(scans(full_scan).await, ["repositories"]);
        let view = r"
            SELECT repository_id
              FROM countable_replicas
             GROUP BY repository_id
            HAVING count(*) < :n";
        assert_eq!(scans(view).await, ["replicas"], "scans through a view must be reported");
        let marked = r"
            SELECT id AS repository_id
              FROM repositories
             WHERE miscounted AND replication_factor < :n";
        assert!(scans(marked).await.is_empty());
        let by_id = "SELECT id AS repository_id FROM repositories WHERE id = :n";
        assert!(scans(by_id).await.is_empty());
        tables.close().await;
    }
}

#[tokio::test]
async fn plan_reports_full_scans_in_recheck() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let scans = async |more: &str, sql: &str| {
            let text = format!("-- summary: X.\n{more}--\n{sql}\n");
            let goal = Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap();
            let plan = source.plan(&goal).await.unwrap();
            plan.recheck_scans.into_iter().map(|scan| scan.table).collect::<Vec<_>>()
        };
        let repair = "-- repair: recover-push\n";
        let plain = "SELECT id AS repository_id FROM repositories WHERE replication_factor < 4";
        assert!(scans(repair, plain).await.is_empty(), "a lookup by ID needs no scan");
        let counted =
            "SELECT id + 0 AS repository_id FROM repositories WHERE replication_factor < 4";
        assert_eq!(scans(repair, counted).await, ["repositories"]);
        assert!(scans("", counted).await.is_empty(), "a goal without a repair is never rechecked");
        tables.close().await;
    }
}

#[tokio::test]
async fn builtin_goals_pass_lint() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        for goal in library::builtin_goals(source.engine()).unwrap() {
            let plan = source.plan(&goal).await.unwrap();
            assert_eq!(plan.recheck_scans, [], "{}: recheck scans a table", goal.name);
            assert_eq!(lint(&goal, source.engine(), Some(&plan)), []);
        }
        tables.close().await;
    }
}
