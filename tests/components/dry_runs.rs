//! Tests dry runs of goal edits on both engines: result differences and query plans.

use std::path::Path;
use trued_db::testing::scratch_databases;
use trued_goals::dry_run::compare;
use trued_goals::fixture::{self, Fixture, FixtureDatabase};
use trued_goals::lint::lint;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine, library};

const FLEET: &str = "[[case]]\nname = 'x'\n\
     repositories = [{ name = 'p', on = ['a', 'b', 'c'] }, { name = 'q', on \
     = ['a', 'b', 'c'] }, { name = 'r', on = ['a', 'b', 'c'] }]\n\
     replicas = [{ repository = 'p', fileserver = 'a', out_of_sync = '1m' }, { repository = 'q', \
     fileserver = 'b', state = 'leaving', out_of_sync = '1m' }, { repository = 'r', fileserver = \
     'c', state = 'creating' }]\nexpect = ['p@a', 'q@b']\n";

fn shipped(name: &str, engine: SqlEngine) -> Goal {
    library::builtin_goals(engine).unwrap().into_iter().find(|goal| goal.name == name).unwrap()
}

fn edited(goal: &Goal, from: &str, to: &str, engine: SqlEngine) -> Goal {
    assert!(goal.text.contains(from), "{from}");
    Goal::parse(Path::new(&format!("{}.sql", goal.name)), &goal.text.replace(from, to), engine)
        .unwrap()
}

#[tokio::test]
async fn edited_condition_reports_differing_subjects() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let engine = source.engine();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let fixture = Fixture::parse(Path::new("x.toml"), FLEET).unwrap();
        let running = shipped("replicas-match", engine);
        assert_eq!(
            fixture::run(&mut scratch, &source, &running, &fixture.case[0]).await.unwrap(),
            None
        );
        let states = "r.state IN ('live', 'leaving') AND f.health";
        for (to, expected) in [
            (states, vec![]),
            ("r.state IN ('live') AND f.health", vec!["- replica:2:2"]),
            (
                "r.state IN ('leaving', 'creating') AND f.health",
                vec!["- replica:1:1", "+ replica:3:3"],
            ),
        ] {
            let edit = edited(&running, states, to, engine);
            let comparison = compare(&source, Some(&running), &edit, 10).await.unwrap();
            let shown: Vec<_> =
                comparison.rows.iter().map(|row| format!("{} {}", row.sign, row.subject)).collect();
            assert_eq!(shown, expected, "{engine:?}");
            assert_eq!(comparison.before, Some(2));
            assert_eq!(comparison.added + comparison.removed, expected.len() as u64);
            assert_eq!(comparison.changed, 0);
        }
        let higher_priority = edited(
            &running,
            "THEN 500 ELSE 300 END AS priority",
            "THEN 500 ELSE 301 END AS priority",
            engine,
        );
        let comparison = compare(&source, Some(&running), &higher_priority, 10).await.unwrap();
        assert_eq!(comparison.added, 0);
        assert_eq!(comparison.removed, 0);
        assert_eq!(comparison.changed, 2);
        assert_eq!(comparison.rows[0].was_priority, Some(300));
        assert_eq!(comparison.rows[0].priority, 301);
        let comparison = compare(&source, None, &running, 1).await.unwrap();
        assert_eq!(comparison.before, None);
        assert_eq!(comparison.added, 2);
        assert_eq!(comparison.rows.len(), 1);
        drop(scratch);
        tables.close().await;
    }
}

#[tokio::test]
async fn comparison_succeeds_when_running_version_times_out() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let goal = |sql: &str| {
            let text =
                format!("-- goal: x\n-- summary: X.\n-- subject: key\n-- timeout: 1s\n--\n{sql}\n");
            Goal::parse(Path::new("x.sql"), &text, source.engine()).unwrap()
        };
        let endless = goal(
            r"WITH RECURSIVE n (i) AS (
                SELECT 1
                 UNION ALL
                SELECT i + 1
                  FROM n
              )
              SELECT CAST(i AS TEXT) AS key
                FROM n
               WHERE i < 0",
        );
        let fixed = goal("SELECT 'a' AS key");
        let comparison = compare(&source, Some(&endless), &fixed, 10).await.unwrap();
        assert_eq!(comparison.before, None);
        assert_eq!(comparison.added, 1);
        assert_eq!(comparison.rows.len(), 1);
        let unfinished = comparison.active_error.unwrap();
        assert!(unfinished.starts_with("x.sql:6:1: timed out after 1s (57014); "), "{unfinished}");
        assert!(
            compare(&source, Some(&fixed), &endless, 10).await.is_err(),
            "the edited goal must finish"
        );
        tables.close().await;
    }
}

#[tokio::test]
async fn plan_reports_full_scans_of_large_tables() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let goal = |sql: &str| {
            let text = format!(
                "-- goal: x\n-- summary: X.\n-- subject: repository\n-- param: n = 4\n--\n{sql}\n"
            );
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
        let counting = "-- goal: x\n-- summary: X.\n-- subject: key\n\
             -- population: SELECT count(*) AS n \
             FROM replicas\n--\nSELECT 'a' AS key\n";
        let counting = Goal::parse(Path::new("x.sql"), counting, source.engine()).unwrap();
        let plan = source.plan(&counting).await.unwrap();
        let full_scan: Vec<_> =
            plan.population_scans.iter().map(|scan| scan.table.as_str()).collect();
        assert_eq!(plan.scans.len(), 0, "scans in the population query must be reported");
        assert_eq!(full_scan, vec!["replicas"], "scans in the population query must be reported");
        tables.close().await;
    }
}

#[tokio::test]
async fn plan_reports_full_scans_in_recheck() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let scans = async |more: &str, sql: &str| {
            let text =
                format!("-- goal: x\n-- summary: X.\n-- subject: repository\n{more}--\n{sql}\n");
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
        let custom_recheck = format!(
            "{repair}-- recheck: SELECT 1 FROM repositories WHERE id = :subject \
             AND replication_factor < 4\n"
        );
        assert!(scans(&custom_recheck, counted).await.is_empty());
        let custom_recheck = custom_recheck.replace("id = :subject", "id + 0 = :subject");
        assert_eq!(scans(&custom_recheck, plain).await, ["repositories"]);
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
